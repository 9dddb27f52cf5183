"""Joining with a code, both sides in one process: who is admitted, once, and what is said to everybody else."""

import asyncio
import errno
import threading
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import cast
from unittest.mock import AsyncMock, Mock

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from support.catalogs import FEDERATION, TestFederation, operation_id
from support.memory import tmp_path as tmp_path

from collective.admission import (
    AdmittingHome,
    DeputyService,
    EnrolmentService,
    InviteCommands,
    InviteService,
    OfflineJoinService,
    RecoveryService,
    RemovalService,
)
from collective.admission.admitting_home import check_holds_root, holds_root
from collective.admission.invite_commands import MAX_GRANTS
from collective.admission.join_by_code import Offer, judge_offer, question_about, request_to_join
from collective.catalog import datastores, maintenance
from collective.catalog.deleted_datastores import bring_datastore_back, delete_datastore
from collective.catalog.invites import invites_of
from collective.catalog.recovery.root_signing import deputy_for, root_key_of, take_over
from collective.cli.join_by_invite import _interrupted
from collective.core.disk_errors import disk_error
from collective.core.errors import CollectiveError, Conflict, Full, Misconfigured, NotFound, Refused, Unreachable
from collective.core.observe import SILENT
from collective.daemon import joining
from collective.daemon.coordinator.membership import Membership
from collective.daemon.founding import Reachability, admitted_home
from collective.daemon.home import Home
from collective.identity import (
    ComponentKind,
    Credentials,
    MemberAuthority,
    RootAuthority,
    generate_leaf_key,
    load_certificate,
    save_certificate,
    save_private_key,
)
from collective.identity.invite_code import InviteKeys, invite_keys, parse_invite_code
from collective.identity.keys import CURRENT_ROOT, FIRST_ROOT
from collective.net.data.guests import LENGTH, MAX_CONNECTIONS, GuestService, read_reply
from collective.net.methods import GUEST, Caller
from collective.wire import admission_pb2, control_pb2, feed_pb2

ALICE = f"alice.{FEDERATION}"
DAY = 86_400.0
Chain = tuple[x509.Certificate, list[x509.Certificate]]


@dataclass
class World:
    """alice holds the root; homes without a certificate talk to her service, or to another member's."""

    folder: Path
    federation: TestFederation = field(init=False)
    away: bool = False
    guests: int = 0

    def __post_init__(self) -> None:
        self.federation = TestFederation(self.folder)
        self.alice = self.federation.add("alice")
        save_certificate(self.folder / "alice" / "root-ca.crt", self.federation.authority.certificate)
        save_private_key(self.folder / "alice" / "root-ca.key", self.federation.authority.key)
        datastores.create_datastore(self.alice.writer, b"/media", 0, 0, {})
        datastores.create_datastore(self.alice.writer, b"/backups", 0, 0, {})

    async def write(self, change: Callable[[], None]) -> None:
        await asyncio.to_thread(change)

    def service(self, name: str = "alice") -> InviteService:
        catalog = self.federation.catalogs[name]

        async def forward(domain: str, request: admission_pb2.AdmitRequest) -> admission_pb2.AdmitReply:
            assert domain == ALICE
            if self.away:
                raise Unreachable("nobody answers")
            return await self.service().admit_for_member(Caller(None), request)

        async def take(who: str, feed: bytes, entries: Iterable[bytes]) -> int:
            return sum(catalog.receiver.receive(entry) for entry in entries)

        home = self.home(name)
        admission, enrolment = OfflineJoinService(catalog, home), EnrolmentService(catalog, home)
        recovery = cast(RecoveryService, None)  # tests/admission/test_recovery.py
        return InviteService(catalog, home, admission, enrolment, recovery, forward, take, AsyncMock())

    def home(self, name: str, *endpoints: feed_pb2.Endpoint) -> AdmittingHome:
        root = self.federation.authority.certificate
        return AdmittingHome(self.folder / name, FEDERATION, root, lambda: endpoints, SILENT, lambda: None)

    def inviter(self, name: str = "alice") -> InviteCommands:
        endpoint = feed_pb2.Endpoint(type="direct", grpc="192.0.2.1:8001", lane="192.0.2.1:8002")
        return InviteCommands(self.federation.catalogs[name], self.home(name, endpoint))

    async def invite(self, name: str = "alice", **settings: object) -> InviteKeys:
        request = admission_pb2.CreateInviteRequest(**settings)  # type: ignore[arg-type]
        reply = await self.inviter(name).create(Caller(None), request)
        self.federation.sync()
        return invite_keys(parse_invite_code(reply.code))

    def chain(self, member: str = "alice", kind: ComponentKind = ComponentKind.COORDINATOR) -> Chain:
        """What a home's data port shows."""
        now = self.federation.clock.wall()
        key, request = MemberAuthority.create_request(f"{member}.{FEDERATION}")
        ca = self.federation.authority.sign_member(f"{member}.{FEDERATION}", request, now)
        authority = MemberAuthority(ca, key, self.federation.authority.certificate)
        name = "coord" if kind is ComponentKind.COORDINATOR else "node-01"
        return authority.issue(kind, name, generate_leaf_key().public_key(), now), [ca]

    async def offer(self, keys: InviteKeys, service: InviteService | None = None, chain: Chain | None = None) -> Offer:
        answer = await (service or self.service()).answer(question_about(keys))
        return judge_offer(keys, answer, chain or self.chain(), self.federation.clock.wall())

    async def join(self, keys: InviteKeys, name: str, service: InviteService | None = None) -> admission_pb2.GuestReply:
        """Ask as a new home does, with a folder of its own. Raises: what it is told."""
        self.guests += 1
        offer = await self.offer(keys, service)
        return await self.ask(request_to_join(self.folder / f"guest-{self.guests}", keys, offer, name), service)

    async def ask(
        self, join: admission_pb2.SignedJoin, service: InviteService | None = None
    ) -> admission_pb2.GuestReply:
        question = admission_pb2.GuestRequest(join=join).SerializeToString()
        return read_reply(await (service or self.service()).answer(question))

    def members(self) -> set[str]:
        return {member.domain.partition(".")[0] for member in self.alice.reader.members() if not member.removed}


@pytest.fixture
def world(tmp_path: Path) -> World:
    return World(tmp_path)


async def test_a_guest_gets_what_was_promised(world: World) -> None:
    """Both grants, once; what the inviter takes back later is not given again."""
    grants = [
        admission_pb2.InviteGrant(path=b"/media", rights=[feed_pb2.READ]),
        admission_pb2.InviteGrant(path=b"/backups", rights=[feed_pb2.READ, feed_pb2.WRITE]),
    ]
    keys = await world.invite(grants=grants)
    offer = await world.offer(keys)
    assert (offer.server, offer.terms.inviter, offer.terms.federation_domain) == (ALICE, ALICE, FEDERATION)
    assert [(one.path, one.rights) for one in offer.terms.grants] == [(one.path, one.rights) for one in grants]
    reply = await world.join(keys, "bob")
    assert admission_pb2.Bundle.FromString(reply.bundle).member_domain == f"bob.{FEDERATION}"
    maintenance.maintain(world.alice.writer, world.federation.clock.wall())
    stores = {store.path: store.feed_id for store in world.alice.reader.datastores()}
    given = {
        path: [(one.subject, list(one.rights)) for one in world.alice.reader.grants(id_)]
        for path, id_ in stores.items()
    }
    bob = f"bob@{FEDERATION}"
    assert given == {
        b"/media": [(bob, [feed_pb2.READ])],
        b"/backups": [(bob, [feed_pb2.READ, feed_pb2.WRITE])],
    }
    withdrawal = feed_pb2.GrantWithdrawal(grant_id=world.alice.reader.grants(stores[b"/media"])[0].id)
    world.alice.writer.append_member([feed_pb2.MemberOperation(id=operation_id(), grant_withdrawal=withdrawal)])
    maintenance.maintain(world.alice.writer, world.federation.clock.wall())
    assert world.alice.reader.grants(stores[b"/media"]) == []


async def test_what_was_promised_is_the_datastore_and_not_its_path(world: World) -> None:
    keys = await world.invite(grants=[admission_pb2.InviteGrant(path=b"/media", rights=[feed_pb2.READ])])
    promised = datastores.rename_datastore(world.alice.writer, b"/media", b"/films")
    private = datastores.create_datastore(world.alice.writer, b"/media", 0, 0, {})
    await world.join(keys, "bob")
    maintenance.maintain(world.alice.writer, world.federation.clock.wall())
    assert [one.subject for one in world.alice.reader.grants(promised.feed_id)] == [f"bob@{FEDERATION}"]
    assert not world.alice.reader.grants(private.feed_id)


async def test_an_invite_that_names_only_a_path_means_what_stood_there(world: World) -> None:
    """As earlier versions made them."""
    alice = world.alice
    datastores.rename_datastore(alice.writer, b"/media", b"/before")
    promised = datastores.create_datastore(alice.writer, b"/media", 0, 0, {})
    keys = await world.invite(grants=[admission_pb2.InviteGrant(path=b"/media", rights=[feed_pb2.READ])])
    (found,) = invites_of(alice.reader, ALICE)
    found.terms.grants[0].ClearField("feed_id")
    datastores.rename_datastore(alice.writer, b"/media", b"/films")
    datastores.create_datastore(alice.writer, b"/media", 0, 0, {})
    await world.join(keys, "bob")
    found.invite.terms = found.terms.SerializeToString()
    with alice.database.change():
        alice.database.execute("UPDATE invites SET invite = ?", found.invite.SerializeToString())
    maintenance.maintain(alice.writer, world.federation.clock.wall())
    assert [(one.feed_id, one.path) for one in alice.reader.grants_of(ALICE)] == [(promised.feed_id, b"/films")]


async def test_who_joined_while_a_datastore_was_deleted_gets_nothing_when_it_comes_back(world: World) -> None:
    keys = await world.invite(grants=[admission_pb2.InviteGrant(path=b"/media", rights=[feed_pb2.READ])])
    delete_datastore(world.alice.writer, b"/media")
    await world.join(keys, "bob")
    maintenance.maintain(world.alice.writer, world.federation.clock.wall())
    bring_datastore_back(world.alice.writer, b"/media")
    maintenance.maintain(world.alice.writer, world.federation.clock.wall())
    assert not world.alice.reader.grants_of(ALICE)


async def test_a_promised_datastore_is_not_moved_above_another(world: World) -> None:
    """Until the invite can give nothing any more."""
    datastores.create_datastore(world.alice.writer, b"/all/diary", 0, 0, {})
    await world.invite(grants=[admission_pb2.InviteGrant(path=b"/media", rights=[feed_pb2.READ])])
    with pytest.raises(Conflict, match="rights in /all/diary too"):
        datastores.rename_datastore(world.alice.writer, b"/media", b"/all")
    world.federation.clock.advance(3 * DAY)
    datastores.rename_datastore(world.alice.writer, b"/media", b"/all")


async def test_access_can_wait_until_the_inviter_confirms_who_joined(world: World) -> None:
    """Nothing is granted before, everything by the confirmation, once."""
    grants = [admission_pb2.InviteGrant(path=b"/media", rights=[feed_pb2.READ])]
    keys = await world.invite(grants=grants, confirm=True)
    assert (await world.offer(keys)).terms.confirm
    await world.join(keys, "bob")
    maintenance.maintain(world.alice.writer, world.federation.clock.wall())
    media = next(store.feed_id for store in world.alice.reader.datastores() if store.path == b"/media")
    assert world.alice.reader.grants(media) == []
    assert world.alice.reader.store(media).hosts == (), "nor is anything stored there"
    listed = await world.inviter().list(Caller(None), admission_pb2.ListInvitesRequest())
    assert list(listed.invites[0].unconfirmed) == [f"bob.{FEDERATION}"]
    with pytest.raises(NotFound):
        await world.inviter().confirm(Caller(None), admission_pb2.ConfirmMemberRequest(member_domain="carol"))
    asked = admission_pb2.ConfirmMemberRequest(member_domain=f"bob@{FEDERATION}")
    assert list((await world.inviter().confirm(Caller(None), asked)).grants) == grants
    with pytest.raises(NotFound):
        await world.inviter().confirm(Caller(None), asked)
    assert [one.subject for one in world.alice.reader.grants(media)] == [f"bob@{FEDERATION}"]
    maintenance.maintain(world.alice.writer, world.federation.clock.wall())
    assert world.alice.reader.store(media).hosts == (f"bob.{FEDERATION}",)


async def test_one_use_is_one_home(world: World) -> None:
    """However many ask at once; who was admitted and asks again gets the same answer."""
    keys = await world.invite()
    offer = await world.offer(keys)
    requests = [request_to_join(world.folder / f"home-{one}", keys, offer, f"home-{one}") for one in range(200)]
    answers = await asyncio.gather(*map(world.ask, requests), return_exceptions=True)
    admitted = [index for index, answer in enumerate(answers) if isinstance(answer, admission_pb2.GuestReply)]
    assert len(admitted) == 1
    assert world.members() == {"alice", f"home-{admitted[0]}"}
    refused = {answer.message for answer in answers if isinstance(answer, CollectiveError)}
    assert refused == {"this invite is used up"}
    again = admission_pb2.Bundle.FromString((await world.ask(requests[admitted[0]])).bundle)
    first = admission_pb2.Bundle.FromString(answers[admitted[0]].bundle)
    assert again.member_ca_certificate == first.member_ca_certificate


class _AtTheDoor(asyncio.Protocol):
    """A connection as the data port hands it over; the handshake before it is tested in tests/net."""

    def __init__(self, acceptor: GuestService) -> None:
        self._acceptor = acceptor

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._acceptor.take(transport)


async def _ask_from(address: str, port: int, question: bytes, places: asyncio.Semaphore) -> bytes:
    """Ask as soon as the door has a place."""
    async with places:
        reader, writer = await asyncio.open_connection("127.0.0.1", port, local_addr=(address, 0))
        writer.write(LENGTH.pack(len(question)) + question)
        (length,) = LENGTH.unpack(await reader.readexactly(LENGTH.size))
        answer = await reader.readexactly(length)
        await reader.read()  # the door has closed it: the place is free
        writer.close()
        return answer


async def test_homes_at_addresses_of_their_own_share_one_use(world: World) -> None:
    """200 homes at once, each from its own address: the limits of an address do not help, one is admitted."""
    keys = await world.invite()
    offer = await world.offer(keys)
    requests = [request_to_join(world.folder / f"home-{one}", keys, offer, f"home-{one}") for one in range(200)]
    questions = [admission_pb2.GuestRequest(join=request).SerializeToString() for request in requests]
    acceptor = GuestService(world.service().answer, world.federation.clock, SILENT)
    server = await asyncio.get_running_loop().create_server(lambda: _AtTheDoor(acceptor), "127.0.0.1", 0)
    async with server:
        port = server.sockets[0].getsockname()[1]
        places = asyncio.Semaphore(MAX_CONNECTIONS // 2)
        asked = [_ask_from(f"127.0.1.{one + 1}", port, question, places) for one, question in enumerate(questions)]
        answers = await asyncio.gather(*asked)
    await acceptor.close()
    refused = []
    for answer in answers:
        try:
            read_reply(answer)
        except Refused as error:
            refused.append(error.message)
    assert refused == ["this invite is used up"] * 199
    assert len(world.members()) == 2


async def test_guests_are_answered_only_what_the_table_names(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    question = admission_pb2.GuestRequest(authorities=ALICE).SerializeToString()
    assert read_reply(await world.service().answer(question)).member_ca_certificate
    monkeypatch.delitem(GUEST, "authorities")
    with pytest.raises(Refused, match="does not know this kind of request"):
        read_reply(await world.service().answer(question))


async def test_two_guests_choose_one_name(world: World) -> None:
    """The second is told; the first is not replaced, and the use is still there for another name."""
    keys = await world.invite(max_uses=2)
    offer = await world.offer(keys)
    requests = [request_to_join(world.folder / f"home-{one}", keys, offer, "bob") for one in range(2)]
    answers = await asyncio.gather(*map(world.ask, requests), return_exceptions=True)
    assert sorted(type(answer) for answer in answers if isinstance(answer, Exception)) == [Conflict]
    assert world.members() == {"alice", "bob"}
    await world.join(keys, "carol")
    assert world.members() == {"alice", "bob", "carol"}


async def test_why_an_invite_does_not_count(world: World) -> None:
    """Each cause has its own words."""
    withdrawn, expired, for_bob = await world.invite(), await world.invite(), await world.invite(for_domain="bob")
    await world.inviter().revoke(Caller(None), admission_pb2.RevokeInviteRequest(id=withdrawn.id[:4]))
    with pytest.raises(Refused, match="withdrawn"):
        await world.offer(withdrawn)
    with pytest.raises(Refused, match=f"is for bob.{FEDERATION}"):
        await world.join(for_bob, "carol")
    await world.join(for_bob, "bob")
    with pytest.raises(Refused, match="used up"):
        await world.offer(for_bob)
    unknown = invite_keys("0" * 16)
    with pytest.raises(NotFound, match="no such invite"):
        await world.offer(unknown)
    with pytest.raises(Conflict, match="member already") as taken:
        await world.join(expired, "bob")
    assert "if that home was lost, bring it back instead" in taken.value.hint
    offer = await world.offer(expired)
    late = request_to_join(world.folder / "late", expired, offer, "dora")
    world.federation.clock.advance(3 * DAY)
    with pytest.raises(Refused, match="expired"):
        await world.ask(late)
    states = [
        one.state for one in (await world.inviter().list(Caller(None), admission_pb2.ListInvitesRequest())).invites
    ]
    assert states == ["used up", "expired", "withdrawn"]


async def test_it_counts_when_it_arrived(world: World) -> None:
    """Through another member, while the root holder is away past the invite's end."""
    world.federation.add("bob")
    keys = await world.invite("bob")
    service = world.service("bob")
    request = request_to_join(world.folder / "carol", keys, await world.offer(keys, service), "carol")
    world.away = True
    assert (await world.ask(request, service)).waiting_for == f"alice@{FEDERATION}"
    world.federation.clock.advance(3 * DAY)
    world.away = False
    assert (await world.ask(request, service)).bundle
    assert world.members() == {"alice", "bob", "carol"}


async def test_a_removed_inviter_invites_nobody(world: World) -> None:
    bob = world.federation.add("bob")
    keys = await world.invite("bob")
    removal = feed_pb2.RemoveMember(member_domain=bob.own_domain)
    world.alice.writer.append_root([feed_pb2.RootOperation(id=operation_id(), remove_member=removal)])
    with pytest.raises(Refused, match="is none any more"):
        await world.join(keys, "carol")


async def test_an_invite_is_listed_as_withdrawn_once_a_guest_was_removed(world: World) -> None:
    async def listed() -> list[str]:
        reply = await world.inviter().list(Caller(None), admission_pb2.ListInvitesRequest())
        return [info.state for info in reply.invites]

    keys = await world.invite(max_uses=3)
    await world.join(keys, "bob")
    assert await listed() == ["open"]
    removal = feed_pb2.RemoveMember(member_domain=f"bob.{FEDERATION}")
    world.alice.writer.append_root([feed_pb2.RootOperation(id=operation_id(), remove_member=removal)])
    assert await listed() == ["withdrawn"]
    with pytest.raises(Refused):
        await world.join(keys, "carol")


async def test_only_the_code_admits(world: World) -> None:
    """A request signed without it, changed on its way or meant for another invite is refused."""
    keys, other = await world.invite(), await world.invite()
    offer = await world.offer(keys)
    good = request_to_join(world.folder / "bob", keys, offer, "bob")
    changed = admission_pb2.JoinRequest.FromString(good.request)
    changed.member_domain = f"mallory.{FEDERATION}"
    for join in (
        admission_pb2.SignedJoin(request=good.request, signature=other.sign_join(good.request)),
        admission_pb2.SignedJoin(request=changed.SerializeToString(), signature=good.signature),
    ):
        with pytest.raises(Refused, match="not signed"):
            await world.ask(join)
    assert world.members() == {"alice"}


async def test_whom_a_guest_believes(world: World) -> None:
    """Only a coordinator under the root that the invite names: no relay, no other component, no other federation."""
    keys = await world.invite()
    stranger = RootAuthority.create(FEDERATION, time.time())
    key, request = MemberAuthority.create_request(ALICE)
    ca = stranger.sign_member(ALICE, request, time.time())
    relay = MemberAuthority(ca, key, stranger.certificate)
    leaf = relay.issue(ComponentKind.COORDINATOR, "coord", generate_leaf_key().public_key(), time.time())
    node = world.chain(kind=ComponentKind.NODE)
    for chain in ((leaf, [ca]), (leaf, []), node):
        with pytest.raises(Refused, match="is no home of"):
            await world.offer(keys, chain=chain)
    answer = admission_pb2.GuestReply.FromString(await world.service().answer(question_about(keys)))
    answer.root_certificate = stranger.certificate.public_bytes(Encoding.DER)
    with pytest.raises(Refused, match="another federation"):
        judge_offer(keys, answer.SerializeToString(), (leaf, [ca]), world.federation.clock.wall())
    answer.invites[0].terms += b"\x30\x63"  # more uses
    with pytest.raises(NotFound):
        judge_offer(keys, answer.SerializeToString(), (leaf, [ca]), world.federation.clock.wall())


async def test_a_wrong_clock_is_named(world: World) -> None:
    keys = await world.invite()
    answer = await world.service().answer(question_about(keys))
    now = world.federation.clock.wall()
    for difference, words in ((-7 * 3600, "7 hours behind"), (600, "10 minutes ahead of")):
        with pytest.raises(Misconfigured, match=words):
            judge_offer(keys, answer, world.chain(), now + difference)


async def test_what_is_no_question(world: World) -> None:
    for raw in (b"", b"\xff" * 40, admission_pb2.GuestRequest(join=admission_pb2.SignedJoin()).SerializeToString()):
        with pytest.raises(CollectiveError):
            read_reply(await world.service().answer(raw))


async def test_what_cannot_be_promised(world: World) -> None:
    """Another's DataStore, no time at all, a month and a day, hundreds of homes, a name that is taken."""
    for settings in (
        {"grants": [admission_pb2.InviteGrant(path=b"/films", rights=[feed_pb2.READ])]},
        {"lifetime_seconds": 1},
        {"lifetime_seconds": 31 * 86400},
        {"max_uses": 200},
        {"for_domain": "alice"},
    ):
        with pytest.raises(CollectiveError):
            await world.invite(**settings)


@pytest.mark.parametrize("years", [3, 6])
async def test_a_home_joins_after_the_root_was_renewed(world: World, years: int) -> None:
    """The root feed is named by the first root certificate, also when that has expired."""
    clock, first = world.federation.clock, world.federation.authority
    clock.advance(years * 365 * DAY)
    renewed = first.renewed(clock.wall()).certificate
    save_certificate(world.folder / "alice" / CURRENT_ROOT, renewed)
    world.alice.writer.publish_root(feed_pb2.SuccessorRoot(certificate=renewed.public_bytes(Encoding.DER)))
    reply = await world.service().admission.bundle(Caller(None), control_pb2.BundleRequest(member="bob"))
    bob = Home(world.folder / "bob")
    admitted_home(bob, clock, reply.bundle, Reachability([]))
    assert load_certificate(bob.identity / FIRST_ROOT) == first.certificate
    assert Credentials.load(bob.identity, "coord").root == renewed
    assert Credentials.load(bob.identity, "coord").count(clock.wall())


async def test_a_guest_is_not_told_the_paths_of_a_full_disk(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    keys = await world.invite()
    full = disk_error(OSError(errno.ENOSPC, ""), "cannot write /home/alice/catalog.db")
    monkeypatch.setattr(world.alice.database, "change", Mock(side_effect=full))
    with pytest.raises(Full, match="the other home has no room left") as told:
        await world.join(keys, "bob")
    assert "/home/alice" not in str(told.value)


async def test_a_stolen_home_hands_over_more_datastores_than_an_invite_may_name(world: World) -> None:
    """Its owner cannot grant the others later."""
    bob = world.federation.add("bob")
    paths = [b"/store-%d" % number for number in range(MAX_GRANTS + 1)]
    for path in paths:
        datastores.create_datastore(bob.writer, path, 0, 0, {})
    with pytest.raises(Refused, match="DataStores at most"):
        await world.invite("bob", grants=[admission_pb2.InviteGrant(path=path) for path in paths])
    request = admission_pb2.HandOverRequest(successor="bob-2")
    reply = await world.inviter("bob").hand_over(Caller(None), request)
    world.federation.sync()
    await world.join(invite_keys(parse_invite_code(reply.code)), "bob-2")
    world.federation.sync()
    maintenance.maintain(bob.writer, world.federation.clock.wall())
    assert {grant.path for grant in bob.reader.grants_of(bob.own_domain)} == set(paths)


async def test_an_invite_names_what_every_member_may_do_also_for_a_domain_of_its_own(world: World) -> None:
    datastores.grant(world.alice.writer, b"/media", [feed_pb2.READ], f"*@{FEDERATION}")
    reply = await world.inviter().create(Caller(None), admission_pb2.CreateInviteRequest(for_domain="bob.example.org"))
    assert reply.notes[0] == f"alice@{FEDERATION} gives *@{FEDERATION} read in /media: the newcomer too"


async def test_an_invite_names_a_grant_to_all_once(world: World) -> None:
    """It also counts for the DataStores inside its own."""
    datastores.create_datastore(world.alice.writer, b"/media/films", feed_pb2.MEDIA, 2, {})
    datastores.grant(world.alice.writer, b"/media", [feed_pb2.READ], f"*@{FEDERATION}")
    assert len((await world.inviter().create(Caller(None), admission_pb2.CreateInviteRequest())).notes) == 1


async def test_a_deputy_does_not_take_over_from_another_that_answers(world: World) -> None:
    """carol learns that bob has taken over only when she fetches the root feed."""
    bob, carol = world.federation.add("bob"), world.federation.add("carol")
    world.alice.writer.publish_root(*(deputy_for(world.alice.writer, one.own_domain) for one in (bob, carol)))
    world.federation.sync()
    take_over(bob.writer, root_key_of(bob.writer))

    async def answers(domain: str) -> bool:
        return domain != ALICE

    async def collect() -> list[str]:
        world.federation.exchange("bob", "carol")
        return [ALICE]

    service = DeputyService(carol, world.home("carol"), answers, collect, lambda: None)
    with pytest.raises(Refused, match=f"bob@{FEDERATION}'s home answers"):
        await service.take_over(Caller(None), control_pb2.TakeOverRequest())


async def test_an_interrupted_removal_reaches_the_trust_store(world: World) -> None:
    """The writer thread goes on when the command ends, and a repetition is refused."""
    world.federation.add("bob")
    begun, interrupted, trusted = threading.Event(), threading.Event(), []

    def slowly(change: Callable[[], None]) -> None:
        begun.set()
        interrupted.wait()
        change()

    world.alice.write = lambda change: asyncio.to_thread(slowly, change)
    home = replace(world.home("alice"), after_change=lambda: trusted.append(world.members()))
    removal = RemovalService(world.alice, home, Mock(), AsyncMock(return_value=set()))
    request = control_pb2.RemoveMemberRequest(member="bob", really=True)
    command = asyncio.create_task(removal.remove_member(Caller(None), request))
    await asyncio.to_thread(begun.wait, 20)
    command.cancel()
    interrupted.set()
    await asyncio.wait([command])
    assert trusted == [{"alice"}]


async def test_a_deputy_takes_over_again_after_an_older_backup_was_restored(world: World) -> None:
    """The root feed names it as the signer, and its folder lacks the root key."""
    bob = world.federation.add("bob")
    world.alice.writer.publish_root(deputy_for(world.alice.writer, bob.own_domain))
    world.federation.sync()
    with pytest.raises(Refused) as before:
        check_holds_root(bob)
    assert "has left or is gone: collective federation take-over" in before.value.hint
    take_over(bob.writer, root_key_of(bob.writer))
    bob = world.federation.restart("bob")
    answers = AsyncMock(return_value=True)
    with pytest.raises(Refused) as refused:
        check_holds_root(bob)
    service = DeputyService(bob, world.home("bob"), answers, AsyncMock(return_value=[]), lambda: None)
    await service.take_over(Caller(None), control_pb2.TakeOverRequest())
    assert holds_root(bob)
    assert "take-over" in refused.value.hint


async def test_a_revoked_invite_gives_no_rights_without_a_confirmation(world: World) -> None:
    """alice admits eve before bob's revocation has reached her."""
    bob = world.federation.add("bob")
    store = datastores.create_datastore(bob.writer, b"/films", 0, 0, {}).feed_id
    keys = await world.invite("bob", grants=[admission_pb2.InviteGrant(path=b"/films", rights=[feed_pb2.READ])])
    reply = await world.inviter("bob").revoke(Caller(None), admission_pb2.RevokeInviteRequest(id=keys.id))
    await world.join(keys, "eve")
    world.federation.sync()
    maintenance.maintain(bob.writer, world.federation.clock.wall())
    assert bob.reader.grants(store) == []
    assert "works until alice@" in reply.notes[0]
    await world.inviter("bob").confirm(Caller(None), admission_pb2.ConfirmMemberRequest(member_domain="eve"))
    assert bob.reader.grants(store)


async def test_a_guest_waits_while_the_root_holder_recovers_its_database(world: World) -> None:
    """A refusal would end the request, and ask the guest to repair a database."""
    world.federation.add("bob")
    keys = await world.invite()
    world.alice.writer.is_unverified = lambda feed_id: True
    for asked in ("alice", "bob"):
        assert (await world.join(keys, "eve", world.service(asked))).waiting_for == f"alice@{FEDERATION}"


async def test_a_deputy_that_was_off_gets_the_key_from_another_member(world: World) -> None:
    """alice names bob while he is off, and is gone when he starts. Her removal then names what it does not end."""
    bob, carol = world.federation.add("bob"), world.federation.add("carol")
    world.federation.sync()

    async def collect() -> list[str]:
        world.federation.exchange("carol", "bob")
        return [ALICE]

    at_alice = DeputyService(world.alice, world.home("alice"), AsyncMock(return_value=False), collect, lambda: None)
    added = await at_alice.add(Caller(None), control_pb2.AddDeputyRequest(member="bob"))
    world.federation.exchange("alice", "carol")
    await replace(at_alice, catalog=bob, home=world.home("bob")).take_over(Caller(None), control_pb2.TakeOverRequest())
    assert holds_root(bob)
    assert added.not_reached
    removal = RemovalService(bob, world.home("bob"), Mock(), AsyncMock(return_value={ALICE, carol.own_domain}))
    means = (await removal.remove_member(Caller(None), control_pb2.RemoveMemberRequest(member="alice"))).means
    assert [line.partition("@")[0] for line in means if "may be off" in line] == ["carol"]
    assert any("root key" in line for line in means)


@pytest.mark.parametrize("before", ["jim", "the certificate cannot be read: "])
async def test_a_refusal_that_only_contains_the_own_name_prevents_no_take_over(before: str) -> None:
    """The removal of jimbob, or words from the certificate of whoever answers in the root holder's place."""
    membership = Mock(_answers=AsyncMock(side_effect=Refused(f"{before}bob.example was removed from the federation")))
    membership._context.catalog.own_domain = "bob.example"
    assert not await Membership._can_be_asked(membership, "jimbob.example")


async def begun(world: World, home: Home) -> tuple[InviteKeys, admission_pb2.PendingJoin]:
    """bob's request is kept, and not sent yet."""
    keys = await world.invite()
    code = joining.KnownCode(keys, await world.offer(keys), "127.0.0.1:1")
    return keys, joining.begin_joining(home, code, "bob", Reachability([]))


async def test_only_the_federation_of_the_code_is_joined(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """The request goes over another connection than the offer came, perhaps days later."""
    home = Home(world.folder / "bob")
    _, pending = await begun(world, home)
    other = World(world.folder / "other").service().admission
    reply = await other.bundle(Caller(None), control_pb2.BundleRequest(join_request=pending.join.request))
    monkeypatch.setattr(joining, "ask_first_as_guest", AsyncMock(return_value=reply))
    with pytest.raises(Refused, match="another federation"):
        await joining.finish_joining(home, pending, world.federation.clock, print)
    assert joining.kept_request(home) == pending


async def test_joining_goes_on_as_it_is_typed_again(world: World) -> None:
    """A second request would find the invite used up; and the inviter's address may be another by then."""
    home = Home(world.folder / "bob")
    keys, pending = await begun(world, home)
    with pytest.raises(Misconfigured, match="has not finished joining"):
        home.check()
    for name in ("", "Bob", f"bob@{FEDERATION}", f"bob.{FEDERATION}"):
        assert _interrupted(home, keys, name, ["127.0.0.1:1"]) == pending
    assert _interrupted(home, keys, "carol", []) is None
    pending.places.insert(0, "127.0.0.1:2")
    assert _interrupted(home, keys, "bob", ["127.0.0.1:2"]) == joining.kept_request(home) == pending


@pytest.mark.parametrize("via", ["127.0.0.1;8002", "127.0.0.1:2"])
async def test_a_wrong_address_does_not_cost_the_kept_request(
    world: World, monkeypatch: pytest.MonkeyPatch, via: str
) -> None:
    """A typing error, or a home that does not know the invite. The request may have used the invite up."""
    home = Home(world.folder / "bob")
    keys, pending = await begun(world, home)
    monkeypatch.setattr(joining, "ask_first_as_guest", AsyncMock(side_effect=NotFound("not known here")))
    with pytest.raises((Misconfigured, NotFound)):
        await joining.finish_joining(home, _interrupted(home, keys, "", [via]), world.federation.clock, print)
    reply = await world.service().answer(admission_pb2.GuestRequest(join=pending.join).SerializeToString())
    monkeypatch.setattr(joining, "ask_first_as_guest", AsyncMock(return_value=read_reply(reply)))
    await joining.finish_joining(home, _interrupted(home, keys, "", []), world.federation.clock, print)
    assert home.is_made


async def test_a_disk_that_refuses_heads_wastes_no_invite(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """Before the admission the newcomer is refused and the invite stays open; after it, the newcomer waits."""
    keys, heads = await world.invite(), world.alice.writer.heads_kept
    join = request_to_join(world.folder / "guest", keys, await world.offer(keys), "bob")
    with monkeypatch.context() as disk:
        disk.setattr(heads, "keep", Mock(side_effect=Full("no space for a head")))
        with pytest.raises(Full):
            await world.join(keys, "bob")
        assert world.members() == {"alice"}
        disk.setattr(heads, "keep", Mock(side_effect=[None, Full("no space for a head")]))
        assert (await world.ask(join)).waiting_for
    assert (await world.ask(join)).bundle
