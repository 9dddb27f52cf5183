"""Renewal keeps key and names: what was signed before goes on counting, however long a federation lasts."""

import datetime
import random
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from support.seeds import seeds

from collective.core.errors import CollectiveError, Refused
from collective.identity import (
    ComponentKind,
    Credentials,
    MemberAuthority,
    RootAuthority,
    TrustStore,
    generate_leaf_key,
    is_due,
    load_certificate,
    load_trust_anchor,
    read_identity,
    renew_all,
    save_certificate,
    save_private_key,
)
from collective.identity.certificates import valid_until
from collective.identity.keys import CURRENT_ROOT
from collective.identity.renewal import renew_authorities, take_authorities

DAY = 86400.0
YEAR = 365.25 * DAY


def make_home(folder: Path, federation: Any, name: str) -> Path:
    """An identity folder with a member CA and two components."""
    folder.mkdir(mode=0o700)
    authority = federation.members[name]
    save_certificate(folder / "root-ca.crt", authority.root_certificate)
    save_certificate(folder / "member-ca.crt", authority.certificate)
    save_private_key(folder / "member-ca.key", authority.key)
    for part, kind in (("coord", ComponentKind.COORDINATOR), ("node-02", ComponentKind.NODE)):
        key = generate_leaf_key()
        certificate = authority.issue(
            kind, part, key.public_key(), federation.now, capabilities=frozenset({"read", part.partition("-")[0]})
        )
        Credentials(certificate, key, authority.certificate, authority.root_certificate).save(folder, part)
    return folder


@pytest.fixture
def home(tmp_path: Path, federation: Any) -> Path:
    return make_home(tmp_path / "alice", federation, "alice")


def der(certificate: x509.Certificate) -> bytes:
    return certificate.public_bytes(Encoding.DER)


def test_what_is_due_is_renewed_and_nothing_else(home: Path, federation: Any) -> None:
    """Not at 59 days of 90, but at 61, and long after the end; the CAs' files stay."""
    for name in ("._coord.crt", "._coord.key"):  # left by a Mac
        (home / name).write_bytes(b"\0\5\26\7")
    others = {path: path.read_bytes() for path in home.iterdir() if path.stem not in ("coord", "node-02")}
    assert renew_all(home, federation.now + 59 * DAY) == []
    for later in (61, 400):
        now = federation.now + later * DAY
        assert renew_all(home, now) == ["coord", "node-02"]
        assert renew_all(home, now) == []
        renewed = Credentials.load(home, "node-02")
        assert not is_due(renewed.certificate, now + 59 * DAY)
        assert read_identity(renewed.certificate).capabilities == {"read", "node"}
        federation.trust("alice").verify(renewed.certificate, now=now)
    assert others == {path: path.read_bytes() for path in others}


def test_what_was_made_while_the_clock_was_ahead_counts_when_it_is_right(home: Path, federation: Any) -> None:
    """Nothing begins later than the federation's root, and that before every clock."""
    renew_all(home, federation.now + 300 * DAY)
    assert Credentials.load(home, "coord").count(federation.now + DAY)


def test_what_an_earlier_version_made_while_the_clock_was_ahead(home: Path, federation: Any) -> None:
    """Its certificates begin when they were made: they are made anew, the root and the member's CA too."""

    def begin_later(certificate: x509.Certificate, issuer: Any) -> x509.Certificate:
        begins = datetime.datetime.fromtimestamp(federation.now + 2 * DAY, datetime.UTC)
        builder = x509.CertificateBuilder(
            certificate.issuer,
            certificate.subject,
            certificate.public_key(),
            7,
            begins,
            certificate.not_valid_after_utc,
            list(certificate.extensions),
        )
        return builder.sign(issuer, None)

    save_private_key(home / "root-ca.key", federation.root.key)
    for name, issuer in (("root-ca", federation.root.key), ("member-ca", federation.root.key)):
        save_certificate(home / f"{name}.crt", begin_later(load_certificate(home / f"{name}.crt"), issuer))
    leaf = begin_later(load_certificate(home / "coord.crt"), federation.members["alice"].key)
    save_certificate(home / "coord.crt", leaf)
    assert not Credentials.load(home, "coord").count(federation.now)
    assert renew_authorities(home, federation.now) == ["root-ca", "member-ca"]
    assert renew_all(home, federation.now) == ["coord"]
    assert Credentials.load(home, "coord").count(federation.now)


def test_another_machine_renews_nothing_by_itself(home: Path, federation: Any) -> None:
    """Without the member CA's key there is nothing to sign with."""
    (home / "member-ca.key").unlink()
    assert renew_all(home, federation.now + 100 * DAY) == []


def test_a_process_takes_over_its_renewed_certificate(home: Path, federation: Any) -> None:
    """Its own only: another component's, or one for another key, is refused and nothing changes."""
    credentials = Credentials.load(home, "coord")
    before = credentials.chain_pem
    with pytest.raises(Refused):
        credentials.take_over(load_certificate(home / "node-02.crt"))
    assert not credentials.reload(home)
    assert credentials.chain_pem is before
    renew_all(home, federation.now + 61 * DAY)
    assert credentials.reload(home)
    assert credentials.chain_pem != before
    assert valid_until(credentials.certificate) > federation.now + 150 * DAY


@pytest.mark.parametrize("seed", seeds(1, 8))
def test_homes_go_on_for_decades(tmp_path: Path, federation: Any, seed: int) -> None:
    """Whoever hears of the root home now and then is believed by all who did, and believes them, for thirty years."""
    chance, first_root = random.Random(seed), federation.root.certificate
    alice, bob = (make_home(tmp_path / name, federation, name) for name in ("alice", "bob"))
    save_private_key(alice / "root-ca.key", federation.root.key)
    now, heard = federation.now, federation.now
    while now < federation.now + 30 * YEAR:
        now += chance.uniform(1, 400) * DAY
        clock = now + chance.choice((0.0, 0.0, 0.0, 760 * DAY))  # of the root's home, now and then
        renew_authorities(alice, clock)
        if now - heard > chance.uniform(0, 2) * YEAR:  # else bob is out of reach
            heard = now
            root = RootAuthority.load(alice)
            known = load_certificate(bob / "member-ca.crt")
            ca = root.sign_again(known, clock) if root.outlives(known, clock) else known
            take_authorities(bob, der(root.certificate), der(ca))
        for home in (alice, bob):
            renew_all(home, now)
        homes = [Credentials.load(home, "coord") for home in (alice, bob)]
        for one, other in (homes, homes[::-1]):
            trust = TrustStore(one.root, one.identity.member_domain)
            trust.add_member(federation.members[other.identity.member_domain.partition(".")[0]].certificate)
            assert trust.verify(other.certificate, [other.member_ca], now=now)
    assert load_certificate(bob / "root-ca.crt") == first_root
    assert load_trust_anchor(bob).not_valid_after_utc.timestamp() > now


def test_only_what_the_root_signed_for_the_same_key_is_taken(home: Path, federation: Any) -> None:
    """Any stranger may answer a home that looks for its certificates."""
    later = federation.root.renewed(federation.now + 3 * YEAR)
    stranger = RootAuthority.create("collective.local", federation.now + 3 * YEAR)
    bob = later.sign_again(federation.members["bob"].certificate, federation.now)
    other_key = later.sign_member(
        "alice.collective.local", MemberAuthority.create_request("alice.collective.local")[1], federation.now
    )
    for root, ca in ((stranger.certificate, None), (None, bob), (None, other_key), (bob, None)):
        with pytest.raises(Refused):
            take_authorities(home, der(root) if root else b"", der(ca) if ca else b"")
    with pytest.raises(Refused):
        take_authorities(home, b"no certificate", b"")
    assert not (home / CURRENT_ROOT).exists()
    ca = later.sign_again(federation.members["alice"].certificate, federation.now)
    assert take_authorities(home, der(later.certificate), der(ca)) == ["root-ca", "member-ca"]
    assert take_authorities(home, der(federation.root.certificate), der(federation.members["alice"].certificate)) == []


@pytest.mark.parametrize("is_broken", [False, True], ids=["another member's", "broken"])
def test_a_certificate_that_cannot_be_renewed_holds_up_no_other(home: Path, federation: Any, is_broken: bool) -> None:
    """`federation ca sign-member` leaves such a one beside the root's key."""
    Credentials.load(make_home(home.parent / "bob", federation, "bob"), "coord").save(home, "bob-cert")
    if is_broken:
        (home / "bob-cert.crt").write_bytes(b"")
    now = federation.now + 61 * DAY
    with pytest.raises(CollectiveError, match="bob"):
        renew_all(home, now)
    assert not is_due(load_certificate(home / "coord.crt"), now)
