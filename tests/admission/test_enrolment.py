"""Machines of a home: one certificate for a code, and the next for who was off too long."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from support.catalogs import FEDERATION, TestFederation, operation_id
from support.memory import tmp_path as tmp_path

from collective.admission import AdmittingHome, EnrolmentService
from collective.admission.join_by_code import Offer, request_to_enrol, take_new_key
from collective.catalog.enrolments import forget_enrolment
from collective.core.errors import Conflict, Misconfigured, Refused
from collective.core.observe import SILENT
from collective.daemon import joining
from collective.daemon.home import Home
from collective.identity import (
    MemberAuthority,
    generate_leaf_key,
    load_private_key,
    read_identity,
    save_certificate,
    save_private_key,
)
from collective.identity.invite_code import InviteKeys, invite_keys, parse_invite_code
from collective.identity.renewal import sign_renewal
from collective.identity.trust import certified_key_hash
from collective.net.methods import Caller
from collective.wire import admission_pb2, feed_pb2

ALICE = f"alice.{FEDERATION}"
DAY = 86_400.0


async def write(change: Callable[[], None]) -> None:
    await asyncio.to_thread(change)


@pytest.fixture
def service(tmp_path: Path) -> EnrolmentService:
    """alice's, with her CA's key."""
    federation = TestFederation(tmp_path)
    catalog = federation.add("alice")
    key, request = MemberAuthority.create_request(ALICE)
    identity = tmp_path / "alice"
    save_private_key(identity / "member-ca.key", key)
    save_certificate(
        identity / "member-ca.crt", federation.authority.sign_member(ALICE, request, federation.clock.wall())
    )
    save_certificate(identity / "root-ca.crt", federation.authority.certificate)
    home = AdmittingHome(identity, FEDERATION, federation.authority.certificate, list, SILENT, lambda: None)
    return EnrolmentService(catalog, home)


async def code_for(service: EnrolmentService, name: str, kind: str = "node") -> InviteKeys:
    component = admission_pb2.ComponentTerms(name=name, kind=kind)
    reply = await service.create(Caller(None), admission_pb2.CreateTokenRequest(component=component))
    return invite_keys(parse_invite_code(reply.code))


async def enrol(service: EnrolmentService, keys: InviteKeys, folder: Path) -> x509.Certificate:
    found = service.find(keys.id)
    assert found is not None
    join = request_to_enrol(folder, keys, Offer(found.terms, service.home.root, service.home.root, ALICE))
    enrolment = await service.enrol(found, join, service.catalog.clock.wall() * 1000)
    return x509.load_der_x509_certificate(enrolment.certificate)


async def test_a_code_is_good_for_one_machine(service: EnrolmentService, tmp_path: Path) -> None:
    """The same may ask again; the name stays taken, and an unused code gives way to the next for its name."""
    await code_for(service, "node-02")
    keys = await code_for(service, "node-02")
    first = await enrol(service, keys, tmp_path / "one")
    assert str(read_identity(first).address) == f"node-02@{ALICE}"
    assert (await enrol(service, keys, tmp_path / "one")).public_key() == first.public_key()
    with pytest.raises(Refused, match="used up"):
        await enrol(service, keys, tmp_path / "two")
    with pytest.raises(Conflict):
        await code_for(service, "node-02")
    late = await code_for(service, "laptop", "client")
    service.catalog.clock.advance(3601)
    with pytest.raises(Refused, match="expired"):
        await enrol(service, late, tmp_path / "three")


async def test_a_machine_proves_that_it_has_its_key(service: EnrolmentService, tmp_path: Path) -> None:
    """A refused request does not use the code up."""
    keys = await code_for(service, "node-02")
    found = service.find(keys.id)
    join = request_to_enrol(tmp_path / "one", keys, Offer(found.terms, service.home.root, service.home.root, ALICE))
    request = admission_pb2.JoinRequest.FromString(join.request)
    forged = request.csr[:-1] + bytes([request.csr[-1] ^ 1])
    for request.csr in (forged, MemberAuthority.create_request(ALICE)[1].public_bytes(Encoding.DER)):
        raw = request.SerializeToString()
        with pytest.raises(Refused, match="not one of a machine's"):
            await service.enrol(found, admission_pb2.SignedJoin(request=raw, signature=keys.sign_join(raw)), 0)
    assert await enrol(service, keys, tmp_path / "two")


async def test_no_code_makes_a_coordinator_or_a_signing_key(service: EnrolmentService) -> None:
    for kind in ("coordinator", "signing"):
        with pytest.raises(Refused, match="enrolled as node or client"):
            await code_for(service, "second", kind)


async def test_a_machine_that_was_off_too_long(service: EnrolmentService, tmp_path: Path) -> None:
    """Its key brings the next certificate, after years too; nobody else's does."""
    certificate = await enrol(service, await code_for(service, "node-02"), tmp_path / "node")
    der, key = certificate.public_bytes(Encoding.DER), load_private_key(tmp_path / "node" / "node-02.key")
    service.catalog.clock.advance(200 * DAY)
    renewed = service.renew(admission_pb2.RenewEnded(certificate=der, signature=sign_renewal(der, key)))
    next_one = x509.load_der_x509_certificate(renewed.certificate)
    assert next_one.public_key() == certificate.public_key()
    assert next_one.not_valid_after_utc.timestamp() > service.catalog.clock.wall()
    for other in (sign_renewal(der, generate_leaf_key()), b""):
        with pytest.raises(Refused):
            service.renew(admission_pb2.RenewEnded(certificate=der, signature=other))
    service.catalog.clock.advance(1200 * DAY)
    assert service.renew(admission_pb2.RenewEnded(certificate=der, signature=sign_renewal(der, key))).certificate


async def test_a_revoked_machine_gets_no_further_certificate(service: EnrolmentService, tmp_path: Path) -> None:
    """However late it asks."""
    certificate = await enrol(service, await code_for(service, "node-02"), tmp_path / "node")
    der, key = certificate.public_bytes(Encoding.DER), load_private_key(tmp_path / "node" / "node-02.key")
    revocation = feed_pb2.Revocation(public_key_hash=certified_key_hash(certificate))
    service.catalog.writer.append_member([feed_pb2.MemberOperation(id=operation_id(), revocation=revocation)])
    service.catalog.clock.advance(200 * DAY)
    with pytest.raises(Refused, match="was revoked"):
        service.renew(admission_pb2.RenewEnded(certificate=der, signature=sign_renewal(der, key)))


async def test_a_machine_that_is_enrolled_anew_has_a_new_key(service: EnrolmentService, tmp_path: Path) -> None:
    """The one before was revoked for good. It stays until there is a certificate for the next."""
    folder = tmp_path / "laptop"
    first = await enrol(service, await code_for(service, "laptop", "client"), folder)
    save_certificate(folder / "laptop.crt", first)
    forget_enrolment(service.catalog.writer, "laptop")
    second = await enrol(service, await code_for(service, "laptop", "client"), folder)
    assert second.public_key() != first.public_key() == load_private_key(folder / "laptop.key").public_key()
    take_new_key(folder, "laptop")
    assert load_private_key(folder / "laptop.key").public_key() == second.public_key()
    assert [path.name for path in folder.iterdir()] == ["laptop.key"]


async def test_the_name_of_a_machine_that_was_certified_by_hand_is_free_after_its_revocation(
    service: EnrolmentService, tmp_path: Path
) -> None:
    """Its certificate still lies in the home."""
    certificate = await enrol(service, await code_for(service, "node-02"), tmp_path / "node")
    save_certificate(service.home.identity_directory / "node-04.crt", certificate)
    with pytest.raises(Conflict, match="is a machine of this home"):
        await code_for(service, "node-04")
    revocation = feed_pb2.Revocation(public_key_hash=certified_key_hash(certificate))
    service.catalog.writer.append_member([feed_pb2.MemberOperation(id=operation_id(), revocation=revocation)])
    assert await code_for(service, "node-04")


@pytest.mark.parametrize("name", ["member-ca", "root-ca", "root-ca-current"])
async def test_a_machine_cannot_have_the_name_of_an_authority(service: EnrolmentService, name: str) -> None:
    """Its certificate would overwrite the authority's file."""
    with pytest.raises(Conflict):
        await code_for(service, name)


@pytest.mark.parametrize(("first", "second"), [("client", "node"), ("node", "client")])
async def test_a_folder_serves_one_member(service: EnrolmentService, tmp_path: Path, first: str, second: str) -> None:
    """It has one member CA and one coordinator, so the first machine would stop working. The code stays unused."""
    home = Home(tmp_path / "machine")
    home.path.mkdir(0o700)
    save_certificate(
        home.identity / "one.crt", await enrol(service, await code_for(service, "one", first), home.identity)
    )
    name, text = ("client", "one") if first == "client" else ("node.json", f'{{"node": {{"address": "one@{ALICE}"}}}}')
    (home.path / name).write_text(text)
    terms = admission_pb2.InviteTerms(
        inviter=f"bob.{FEDERATION}", component=admission_pb2.ComponentTerms(name="two", kind=second)
    )
    offer = Offer(terms, service.home.root, service.home.root, terms.inviter)
    code = Mock(keys=await code_for(service, "two"), offer=offer, redeem=AsyncMock(side_effect=AssertionError))
    with pytest.raises(Misconfigured, match=f"belongs to one@{ALICE}") as refusal:
        await joining.enrol(home, code)
    code.redeem.side_effect = Refused("the code arrived")
    with pytest.raises(Refused, match="the code arrived"):
        await joining.enrol(home, code, displaces=True)  # a refused code costs no certificate
    Path(refusal.value.hint.rpartition(": rm ")[2]).unlink()  # as after `recover --stolen`, when both are to move
    with pytest.raises(Refused, match="the code arrived"):
        await joining.enrol(home, code)
