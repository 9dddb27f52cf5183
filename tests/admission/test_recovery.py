"""A lost home's keys: a friend's home gives them out once while the lost one is silent, and they make it anew."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

import pytest
from support.catalogs import FEDERATION, TestFederation, operation_id
from support.memory import tmp_path as tmp_path

from collective.admission import AdmittingHome, RecoveryService, open_home_keys
from collective.admission.join_by_code import Offer, request_to_recover
from collective.admission.key_backup import (
    backed_up_keys,
    furnish_again,
    is_of,
    is_recovered_elsewhere,
    make_backup,
    open_backup,
)
from collective.admission.member_keys import furnish
from collective.catalog import datastores
from collective.catalog.enrolments import find_enrolment
from collective.catalog.key_backups import homes_with_backup, key_backup, recovery_notices
from collective.core.errors import Conflict, Corrupt, NotFound, Refused
from collective.core.observe import SILENT
from collective.daemon.config import DataStoreConfig
from collective.daemon.coordinator.maintenance import datastores_to_make
from collective.health.key_safety import other_homes_notes, stolen_homes
from collective.identity import MemberAuthority
from collective.identity.invite_code import invite_keys, parse_invite_code
from collective.identity.recovery_words import new_recovery_words, recovery_key
from collective.net.methods import Caller
from collective.wire import admission_pb2, feed_pb2

ALICE, BOB = f"alice.{FEDERATION}", f"bob.{FEDERATION}"


@dataclass
class World:
    """alice has words, and bob's home is asked for her keys."""

    folder: Path
    answers: bool = False
    federation: TestFederation = field(init=False)

    def __post_init__(self) -> None:
        self.federation = TestFederation(self.folder)
        self.alice, self.bob = self.federation.add("alice"), self.federation.add("bob")
        self.root, now = self.federation.authority, self.federation.clock.wall()
        self.identity = self.folder / "alice-identity"
        key, request = MemberAuthority.create_request(ALICE)
        self.ca = self.root.sign_member(ALICE, request, now)
        furnish(self.identity, MemberAuthority(self.ca, key, self.root.certificate), now)
        self.words = recovery_key(new_recovery_words())

    async def write(self, change: Callable[[], None]) -> None:
        await asyncio.to_thread(change)

    async def does_answer(self, domain: str) -> bool:
        return self.answers

    def back_up(self) -> None:
        public = self.words.public_key().public_bytes_raw()
        backup = make_backup(backed_up_keys(self.identity), public, ALICE)
        self.alice.writer.publish(backup)
        self.federation.sync()

    @property
    def service(self) -> RecoveryService:
        root = self.root.certificate
        home = AdmittingHome(self.folder / "bob", FEDERATION, root, list, SILENT, lambda: None)
        return RecoveryService(self.bob, home, self.does_answer)

    async def allow(self, name: str = "alice") -> str:
        request = admission_pb2.AllowRecoveryRequest(member=name)
        return (await self.service.allow(Caller(None), request)).code

    async def ask(self, code: str) -> admission_pb2.Recovery:
        keys = invite_keys(parse_invite_code(code))
        found = find_enrolment(self.bob.reader, keys.id)
        if found is None:
            raise NotFound("no such code")
        offer = Offer(found.terms, self.root.certificate, self.root.certificate, BOB)
        return await self.service.hand_out(found, request_to_recover(keys, offer), self.federation.clock.wall() * 1000)


@pytest.fixture
def world(tmp_path: Path) -> World:
    return World(tmp_path)


async def test_the_keys_are_given_out_once_and_make_the_same_member(world: World, tmp_path: Path) -> None:
    world.back_up()
    code = await world.allow()
    recovery = await world.ask(code)
    with pytest.raises(Refused, match="used up"):
        await world.ask(code)
    with pytest.raises(Corrupt):
        open_backup(recovery_key(new_recovery_words()), recovery.encrypted, ALICE)
    keys = open_backup(world.words, recovery.encrypted, ALICE)
    again, roots = tmp_path / "again", (world.root.certificate, world.root.certificate)
    furnish_again(again, keys, roots, world.ca, world.federation.clock.wall())
    before, after = open_home_keys(world.identity), open_home_keys(again)
    assert after.keys.signing_key.public_key() == before.keys.signing_key.public_key()
    assert after.keys.wrapping_key.public_key() == before.keys.wrapping_key.public_key()
    assert after.chunk_secret == before.chunk_secret
    assert after.coordinator.key.public_key() != before.coordinator.key.public_key()
    backup = key_backup(world.bob.reader, ALICE)
    assert backup is not None
    assert not is_of(backup, backed_up_keys(again)), "the new machine's keys are to be backed up too"


def test_only_another_machines_backup_shows_that_it_came_first(world: World, tmp_path: Path) -> None:
    """Revoked keys alone would shut out that machine itself, and all later ones if it renewed no backup."""
    world.back_up()
    keys = admission_pb2.BackedUpKeys.FromString(backed_up_keys(world.identity))
    machines, root = (tmp_path / "first", tmp_path / "second"), world.root.certificate
    for machine in machines:
        furnish_again(machine, keys, (root, root), world.ca, world.federation.clock.wall())

    def shut_out() -> list[bool]:
        return [is_recovered_elsewhere(world.alice.reader, machine, keys.machine_keys) for machine in machines]

    assert shut_out() == [False, False]
    world.alice.writer.publish(*(feed_pb2.Revocation(public_key_hash=key) for key in keys.machine_keys))
    assert shut_out() == [False, False]
    world.identity = machines[0]
    world.back_up()
    assert shut_out() == [False, True]


async def test_a_home_that_answers_is_not_lost(world: World) -> None:
    """No code, and all homes see that somebody asked."""
    world.back_up()
    world.answers = True
    with pytest.raises(Conflict, match="is not lost"):
        await world.allow()
    world.federation.sync()
    (notice,) = recovery_notices(world.alice.reader)
    assert (notice.asked, notice.notice.member_domain, notice.notice.refused) == (BOB, ALICE, True)


async def test_the_note_about_a_recovery_ends_with_the_removal_of_the_lost_home(world: World) -> None:
    world.back_up()
    await world.allow()
    now = world.federation.clock.wall()
    assert list(other_homes_notes(world.bob.reader, now))
    removal = feed_pb2.RemoveMember(member_domain=ALICE)
    world.alice.writer.append_root([feed_pb2.RootOperation(id=operation_id(), remove_member=removal)])
    world.federation.sync()
    assert not list(other_homes_notes(world.bob.reader, now))


async def test_what_cannot_be_recovered_is_named(world: World) -> None:
    with pytest.raises(NotFound, match="no recovery words"):
        await world.allow()
    with pytest.raises(Refused, match="cannot recover itself"):
        await world.allow("bob")
    with pytest.raises(NotFound, match="is no member"):
        await world.allow("dave")


async def test_a_code_ends_after_an_hour_and_with_the_words(world: World) -> None:
    world.back_up()
    late, before = await world.allow(), world.federation.clock.wall()
    world.federation.clock.advance(3601)
    assert world.federation.clock.wall() > before
    with pytest.raises(Refused, match="expired"):
        await world.ask(late)
    code = await world.allow()
    world.words = recovery_key(new_recovery_words())
    world.back_up()
    with pytest.raises(Refused, match="replaced"):
        await world.ask(code)


def test_the_removal_of_a_stolen_home_is_asked_for_when_its_successor_has_the_keys(world: World) -> None:
    """Nobody could open its private DataStores afterwards."""
    carol = world.federation.add("carol")
    datastores.create_datastore(world.bob.writer, b"/private", feed_pb2.MEDIA, 2, {})
    world.bob.writer.publish(feed_pb2.RecoveryNotice(member_domain=BOB, successor=carol.own_domain))
    world.federation.sync()
    for home in (world.alice, carol):
        (finding,) = stolen_homes(home.writer)
        assert "lacks the keys of 1 DataStore" in finding.message
        assert "federation remove" not in finding.mend
    datastores.grant(world.bob.writer, b"/private", [feed_pb2.READ], "carol@media.collective")
    world.federation.sync()
    (finding,) = stolen_homes(world.alice.writer)
    assert finding.mend.endswith("collective federation remove bob.media.collective")


def test_a_successor_does_not_make_the_stolen_homes_configured_datastores(world: World) -> None:
    """It will adopt them."""
    carol, configured = world.federation.add("carol"), [DataStoreConfig(path="/private"), DataStoreConfig(path="/new")]
    datastores.create_datastore(world.bob.writer, b"/private", feed_pb2.MEDIA, 2, {})
    world.bob.writer.publish(feed_pb2.RecoveryNotice(member_domain=BOB, successor=carol.own_domain))
    world.federation.sync()
    assert datastores_to_make(carol.reader, configured) == configured[1:]
    assert datastores_to_make(world.alice.reader, configured) == configured


def test_the_owner_sees_which_homes_have_the_backup(world: World) -> None:
    world.back_up()
    assert homes_with_backup(world.alice.writer, {}) == {}
    heads = [feed_pb2.FeedHead(feed_id=feed, head=head) for feed, head in world.bob.reader.heads().items()]
    world.alice.writer.member_responses.note_heads(BOB, heads)
    known = homes_with_backup(world.alice.writer, {})
    assert list(known) == [BOB]
    world.alice.writer.member_responses.heads.clear()  # as after a restart
    assert homes_with_backup(world.alice.writer, known) == known
    world.back_up()
    assert homes_with_backup(world.alice.writer, known) == {}


async def test_a_friend_without_a_public_address_is_told_so(world: World) -> None:
    world.back_up()
    reply = await world.service.allow(Caller(None), admission_pb2.AllowRecoveryRequest(member="alice"))
    assert "bring the new machine here" in reply.notes[0]
