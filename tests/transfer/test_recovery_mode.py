"""Writing to one's own DataStores in recovery mode: queued and shown at once, signed in order when the doubt is
over."""

import asyncio
from collections.abc import AsyncIterator, Callable
from functools import partial
from pathlib import Path

import pytest
from support.catalogs import TestFederation, put
from support.memory import tmp_path as tmp_path
from support.writing import FOLDER, World, WritingMember

from collective.catalog import Catalog, datastores, maintenance, rights
from collective.catalog.commit import inode_numbers, outbox
from collective.catalog.commit.batch import commit_operations
from collective.catalog.recovery.late_answers import MOST_DEFERRED_CALLS, note_late_answer
from collective.catalog.recovery.new_epochs import open_epochs
from collective.catalog.recovery.return_entries import superseded_entries
from collective.core.errors import Misconfigured, Unreachable
from collective.transfer.writes.reservation_service import ReservationService
from collective.wire import feed_pb2, submit_pb2

PATIENCE_SECONDS = 20.0
BOB = "bob@media.collective"


@pytest.fixture
async def members(tmp_path: Path) -> AsyncIterator[World]:
    """alice on yesterday's database: bob and carol have her file `told`, which gave out numbers that she forgot."""
    federation = TestFederation(tmp_path)
    for name in ("alice", "bob", "carol"):
        federation.add(name)
    alice = federation.catalogs["alice"]
    datastores.create_datastore(alice.writer, b"/media", 0, 0, {})
    datastores.grant(alice.writer, b"/media", [feed_pb2.READ], "*@*.collective")
    federation.sync()
    yesterday = federation.saved_database("alice")
    alice = federation.catalogs["alice"]
    inode_numbers.lease_numbers(alice.writer, alice.reader.datastores()[0].feed_id, "alice.media.collective", 1)
    put(alice, b"/media/told")
    federation.exchange("alice", "bob", "carol")
    federation.restart("alice", yesterday)
    made = World(federation)
    for name in ("alice", "bob", "carol"):
        made.add(name)
    try:
        yield made
    finally:
        await made.close()
        federation.close()


@pytest.fixture
def alice(members: World) -> WritingMember:
    return members.members["alice"]


@pytest.fixture
def media(alice: WritingMember) -> bytes:
    return alice.catalog.reader.datastores()[0].feed_id


def words(reply: submit_pb2.SubmitReply) -> list[str]:
    return [submit_pb2.Outcome.Name(outcome.outcome) for outcome in reply.outcomes]


async def settled(member: WritingMember, store_id: bytes) -> None:
    """Until nothing queued waits; the outbox sender goes on by itself."""
    async with asyncio.timeout(PATIENCE_SECONDS):
        while outbox.has_work(member.catalog.writer, store_id):
            await member.notifier.wait_past(member.catalog.reader.change_counter(), 0.05)


async def test_changes_in_doubt_are_kept_shown_and_signed_in_order(
    members: World, alice: WritingMember, media: bytes
) -> None:
    """A folder, files in it, a rename: alice sees them at once, bob when the doubt is over, under the same numbers."""
    folder = await alice.make(media, b"series", mode=FOLDER)
    number = folder.operation.create.inode
    files = [await alice.make(media, b"%03d" % n, b"x", parent=number) for n in range(300)]
    rename = alice.change(
        rename=feed_pb2.Rename(inode=number, from_parent=1, from_name=b"series", to_parent=1, to_name=b"shows")
    )
    heads = alice.catalog.reader.heads()
    for batch in ([folder], files, [rename]):
        reply = await alice.submit.submit(media, batch, compare_and_set=False)
        assert set(words(reply)) == {"STAGED"}
        assert "--without bob.media.collective" in reply.outcomes[0].reason
    assert alice.names(b"/media") == [b"shows"]
    assert len(outbox.pending(alice.catalog.writer)) == 302
    assert alice.catalog.reader.heads() == heads, "nothing is signed"

    members.federation.exchange("alice", "bob", "carol")
    await settled(alice, media)
    members.flow()
    assert outbox.pending(alice.catalog.writer) == []
    assert alice.names(b"/media") == members.members["bob"].names(b"/media") == [b"shows", b"told"]
    seen = members.members["bob"].catalog.reader.tree.resolve(b"/media/shows")
    assert seen.number == number, "what was shown in doubt keeps its number"
    assert len(members.members["bob"].names(b"/media/shows")) == 300


async def test_who_waits_for_the_answer_is_told_of_the_doubt(alice: WritingMember, media: bytes) -> None:
    """A compare-and-set change is done or not: in recovery mode it is not, whatever was queued before it."""
    film = await alice.make(media, b"film", b"x")
    with pytest.raises(Unreachable, match="being recovered") as caught:
        await alice.submit.submit(media, [film], compare_and_set=True)
    assert "--without" in str(caught.value.hint)
    assert outbox.pending(alice.catalog.writer) == []
    await alice.submit.submit(media, [film], compare_and_set=False)
    with pytest.raises(Unreachable, match="being recovered"):
        await alice.submit.submit(media, [await alice.make(media, b"other")], compare_and_set=True)
    assert alice.names(b"/media") == [b"film"]


async def test_later_changes_queue_behind_what_waits(members: World, alice: WritingMember, media: bytes) -> None:
    """When the doubt is over and the queued file is not signed yet, its removal goes behind it, never before."""
    film = await alice.make(media, b"film", b"x")
    await alice.submit.submit(media, [film], compare_and_set=False)
    members.federation.exchange("alice", "bob", "carol")
    assert alice.catalog.writer.unverified_feeds() == {}
    remove = alice.change(unlink=feed_pb2.Unlink(parent=1, name=b"film", inode=film.operation.create.inode))
    assert words(await alice.submit.submit(media, [remove], compare_and_set=True)) == ["APPLIED"]
    await settled(alice, media)
    assert alice.names(b"/media") == [b"told"]
    later = await alice.make(media, b"later", b"x")
    assert words(await alice.submit.submit(media, [later], compare_and_set=False)) == ["APPLIED"]


async def test_a_name_that_came_back_keeps_both(members: World, alice: WritingMember, media: bytes) -> None:
    """In doubt alice puts a name anew that the lost entries have: hers gets a conflict name, nothing is overwritten."""
    again = await alice.make(media, b"told", b"anew")
    await alice.submit.submit(media, [again], compare_and_set=False)
    members.federation.exchange("alice", "bob", "carol")
    await settled(alice, media)
    names = alice.names(b"/media")
    assert len(names) == 2
    assert b"told" in names
    assert any(name.startswith(b"told (conflict alice ") for name in names)


async def test_what_waits_survives_another_start(members: World, alice: WritingMember, media: bytes) -> None:
    """Queued is durable: the process that took it dies, the next one signs it."""
    film = await alice.make(media, b"film", b"x")
    await alice.submit.submit(media, [film], compare_and_set=False)
    await alice.close()
    members.federation.restart("alice")
    again = members.add("alice")
    assert again.names(b"/media") == [b"film"]
    members.federation.exchange("alice", "bob", "carol")
    await again.outbox_sender.tick()
    await settled(again, media)
    assert again.names(b"/media") == [b"film", b"told"]


async def test_numbers_of_a_doubt_are_nobody_elses(members: World, alice: WritingMember, media: bytes) -> None:
    """They lie in the gap that the new epoch leaves: apart from every lease there was and will be, leased when used."""
    catalog = alice.catalog
    first = await alice.numbers.take(media, 10)
    film = await alice.make(media, b"film", b"x")
    assert film.operation.create.inode not in first
    await alice.submit.submit(media, [film], compare_and_set=False)
    members.federation.exchange("alice", "bob", "carol")
    await settled(alice, media)
    leases = [
        range(a, a + n) for a, n in catalog.database.rows("SELECT first, count FROM number_leases ORDER BY first")
    ]  # type: ignore[operator, call-overload]
    assert any(film.operation.create.inode in lease for lease in leases)
    late = alice.change(create=feed_pb2.Create(parent=1, name=b"late", inode=first[0], mode=FOLDER))
    assert words(await alice.submit.submit(media, [late], compare_and_set=False)) == ["APPLIED"], (
        "a mount that had it in hand"
    )
    fresh = inode_numbers.lease_numbers(catalog.writer, media, "bob.media.collective", 1)
    assert all(fresh.start >= lease.stop for lease in leases)
    stolen = alice.change(create=feed_pb2.Create(parent=1, name=b"stolen", inode=fresh[0], mode=FOLDER))
    assert words(await alice.submit.submit(media, [stolen], compare_and_set=False)) == ["REFUSED"]


async def test_a_change_waits_for_an_owner_who_has_not_got_its_datastore_back(tmp_path: Path) -> None:
    """alice's database is older than the DataStore: that she does not know it is no refusal."""
    federation = TestFederation(tmp_path)
    for name in ("alice", "bob"):
        federation.add(name)
    federation.sync()
    yesterday = federation.saved_database("alice")
    owner, world = federation.catalogs["alice"].writer, World(federation, flows=False)
    media = datastores.create_datastore(owner, b"/media", 0, 0, {}).feed_id
    datastores.grant(owner, b"/media", [feed_pb2.READ, feed_pb2.WRITE], "bob@media.collective")
    bob = world.add("bob")
    inode_numbers.add_numbers(bob.catalog.writer, media, inode_numbers.lease_numbers(owner, media, bob.domain, 1))
    federation.sync()
    federation.restart("alice", yesterday)
    alice = world.add("alice")
    try:
        queued = await bob.submit.enqueue(bob.catalog.reader.store(media), [await bob.make(media, b"his", b"x")])
        async with asyncio.timeout(PATIENCE_SECONDS):
            while not (bob.events.named("forward.waiting") or bob.events.named("forward.refused")):
                await bob.notifier.wait_past(bob.catalog.reader.change_counter(), 0.01)
        assert words(await queued.reply()) == ["STAGED"]
        federation.exchange("alice", "bob")
        await settled(bob, media)
        assert alice.names(b"/media") == [b"his"]
    finally:
        await world.close()
        federation.close()


@pytest.fixture
async def writers(tmp_path: Path) -> AsyncIterator[World]:
    """bob may write in alice's /media, and has inode numbers for it. No home's services run yet."""
    federation = TestFederation(tmp_path)
    alice, bob, _ = (federation.add(name) for name in ("alice", "bob", "carol"))
    media = datastores.create_datastore(alice.writer, b"/media", 0, 0, {}).feed_id
    datastores.grant(alice.writer, b"/media", [feed_pb2.READ], "*@*.collective")
    datastores.grant(alice.writer, b"/media", [feed_pb2.WRITE], BOB)
    inode_numbers.add_numbers(bob.writer, media, inode_numbers.lease_numbers(alice.writer, media, bob.own_domain, 1))
    federation.sync()
    made = World(federation, flows=False)
    try:
        yield made
    finally:
        await made.close()
        federation.close()


def revoke(alice: Catalog) -> None:
    rights.revoke(alice.writer, b"/media", [feed_pb2.WRITE], BOB, now=alice.clock.wall())


def grant_to_carol(alice: Catalog) -> None:
    datastores.grant(alice.writer, b"/media", [feed_pb2.WRITE], "carol@media.collective")


def remove_bob(alice: Catalog) -> None:
    alice.writer.publish_root(feed_pb2.RemoveMember(member_domain="bob.media.collective"))


def forget(world: World, decide: Callable[[Catalog], None]) -> tuple[WritingMember, bytes]:
    """alice on a database from before a decision that carol alone received; and her DataStore, whose feed is whole."""
    federation = world.federation
    yesterday = federation.saved_database("alice")
    decide(federation.catalogs["alice"])
    federation.pull(federation.catalogs["alice"], federation.catalogs["carol"])
    alice = federation.restart("alice", yesterday)
    media = alice.reader.datastores()[0].feed_id
    assert len(alice.writer.unverified_feeds()) == 1
    assert not alice.writer.is_unverified(media)
    return world.add("alice"), media


@pytest.mark.parametrize(("decide", "names"), [(revoke, []), (grant_to_carol, [b"his"])])
async def test_a_change_waits_for_the_rights_that_its_owner_forgot(
    writers: World, decide: Callable[[Catalog], None], names: list[bytes]
) -> None:
    """It is judged when they are back: refused if the right was revoked, else committed."""
    alice, media = forget(writers, decide)
    bob = writers.add("bob")
    queued = await bob.submit.enqueue(bob.catalog.reader.store(media), [await bob.make(media, b"his", b"x")])
    async with asyncio.timeout(PATIENCE_SECONDS):
        while outbox.has_work(bob.catalog.writer, media) and not bob.events.named("forward.waiting"):
            await bob.notifier.wait_past(bob.catalog.reader.change_counter(), 0.01)
    assert words(await queued.reply()) == ["STAGED"]
    assert alice.names(b"/media") == []
    writers.federation.exchange("alice", "bob", "carol")
    await settled(bob, media)
    assert alice.names(b"/media") == names
    assert [one.state for one in outbox.pending(bob.catalog.writer)] == ([] if names else [outbox.REFUSED])


@pytest.mark.parametrize("decide", [revoke, remove_bob, grant_to_carol])
async def test_old_rights_decide_nothing_for_other_members(writers: World, decide: Callable[[Catalog], None]) -> None:
    """Neither for bob, who has WRITE by them, nor for carol, who has not. The owner needs no right, and writes on."""
    alice, media = forget(writers, decide)
    for member in (writers.add("bob"), writers.add("carol")):
        change = member.change(create=feed_pb2.Create(parent=1, name=b"theirs", inode=2 << 16, mode=FOLDER))
        with pytest.raises(Misconfigured, match="older"):
            await alice.submit.receive(member.domain, submit_pb2.SubmitRequest(store_id=media, operations=[change]))
        with pytest.raises(Misconfigured, match="older"):
            await alice.numbers.lease(member.domain, submit_pb2.LeaseNumbersRequest(store_id=media))
        request = submit_pb2.ReserveNameRequest(store_id=media, operation=change.operation)
        assert not ReservationService(alice.submit).reserve(member.domain, request).granted
    assert words(await alice.submit.submit(media, [await alice.make(media, b"hers")], compare_and_set=True)) == [
        "APPLIED"
    ]


async def test_a_change_waits_until_a_returned_revocation_is_signed_again(writers: World) -> None:
    """The new epoch is open before that, and changes are committed between two rounds of signing."""
    alice, media = forget(writers, revoke)
    writer, carol = alice.catalog.writer, writers.federation.catalogs["carol"]
    feed_id = writer.own_member_feed()
    for entry in carol.writer.entries_beyond(feed_id, writer.reader.head(feed_id)):
        alice.catalog.receiver.take_returned(entry)
    writer.member_responses.excused.update(("bob", "carol"))
    assert open_epochs(writer)
    bob = writers.add("bob")
    change = await bob.make(media, b"his")
    commit = partial(commit_operations, writer, media, [change], actor_domain=bob.domain, now=0, compare_and_set=False)
    with pytest.raises(Misconfigured):
        commit()
    maintenance.maintain(writer, writer.clock.wall())
    assert commit()[0][0].outcome == submit_pb2.REFUSED


@pytest.mark.parametrize("confirms", [True, False])
async def test_a_change_does_not_overtake_the_entries_that_its_writer_returns(writers: World, confirms: bool) -> None:
    """alice went on without bob, who alone knows the folder of his file. A home that never confirms waits a while."""
    federation = writers.federation
    yesterday = federation.saved_database("alice")
    owner, bob = federation.catalogs["alice"], writers.add("bob")
    media = owner.reader.datastores()[0].feed_id
    folder = await bob.make(media, b"folder", mode=FOLDER)
    commit_operations(owner.writer, media, [folder], actor_domain=bob.domain, now=0.0, compare_and_set=False)
    federation.pull(owner, bob.catalog)
    file = await bob.make(media, b"file", parent=folder.operation.create.inode)
    assert open_epochs(federation.restart("alice", yesterday, "bob", "carol").writer)
    alice = writers.add("alice")
    send = partial(alice.submit.receive, bob.domain, submit_pb2.SubmitRequest(store_id=media, operations=[file]))
    await alice.submit.receive(bob.domain, submit_pb2.SubmitRequest(store_id=media, exact=True))  # a user waits for it
    for _ in range(1 if confirms else MOST_DEFERRED_CALLS - 1):
        with pytest.raises(Misconfigured, match="being returned"):
            await send()
    federation.pull(alice.catalog, bob.catalog)
    for entry in superseded_entries(bob.catalog.writer)[0].entries:
        alice.catalog.receiver.take_returned(entry)
    if confirms:
        note_late_answer(alice.catalog.writer, bob.domain)
    with pytest.raises(Misconfigured, match="being returned"):
        await send()
    maintenance.maintain_feeds(alice.catalog.writer, 0.0)
    assert words(await send()) == ["APPLIED"]
    assert alice.names(b"/media/folder") == [b"file"]
    await alice.close()
    assert words(await writers.add("alice").submit.receive(*send.args)) == ["APPLIED"], "not again after each start"


@pytest.mark.parametrize("compare_and_set", [False, True])
async def test_a_change_does_not_overtake_one_that_was_lost_with_its_owner(
    writers: World, compare_and_set: bool
) -> None:
    """alice answered the folder, and her entry reached no home. She is back before bob's next `tick`."""
    yesterday = writers.federation.saved_database("alice")
    alice, bob = writers.add("alice"), writers.add("bob")
    media = alice.catalog.reader.datastores()[0].feed_id
    folder = await bob.make(media, b"folder", mode=FOLDER)
    assert words(await bob.submit.submit(media, [folder], compare_and_set=False)) == ["APPLIED"]
    await alice.close()
    writers.federation.restart("alice", yesterday)
    writers.federation.exchange("alice", "bob", "carol")
    alice = writers.add("alice")
    bob.outbox_sender.reachable = lambda domain: 2
    file = await bob.make(media, b"file", parent=folder.operation.create.inode)
    assert words(await bob.submit.submit(media, [file], compare_and_set=compare_and_set)) == ["APPLIED"]
    assert alice.names(b"/media/folder") == [b"file"]


async def test_a_restored_writer_hands_out_no_number_twice(writers: World) -> None:
    """A mount's journal may still have changes of the first file."""
    yesterday = writers.federation.saved_database("bob")
    bob = writers.add("bob")
    media = bob.catalog.reader.datastores()[0].feed_id
    first = await bob.numbers.take(media, 1)
    await bob.close()
    writers.federation.restart("bob", yesterday)
    writers.add("alice")
    assert await writers.add("bob").numbers.take(media, 1) != first


async def test_a_writer_restored_from_a_nightly_backup_skips_the_numbers_in_use(writers: World) -> None:
    """It has signed nothing since the backup, so the restore is not detected."""
    last_night = writers.federation.saved_database("bob")
    bob, alice = writers.add("bob"), writers.add("alice")
    media = bob.catalog.reader.datastores()[0].feed_id
    bob.numbers._in_use.add(media)  # as if it ran on since the backup
    for name in (b"before", b"after"):
        request = submit_pb2.SubmitRequest(store_id=media, operations=[await bob.make(media, name)])
        assert words(await alice.submit.receive(bob.domain, request)) == ["APPLIED"]
        await bob.close()
        writers.federation.restart("bob", last_night)
        bob = writers.add("bob")
        writers.federation.exchange("alice", "bob")
