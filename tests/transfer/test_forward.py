"""Changes to another member's DataStore: queued while it is away, sent in order, never dropped, never done twice."""

import asyncio
import errno
import sqlite3
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, patch

import pytest
from support.writing import FOLDER, REFUSAL, SYSTEM, World, WritingMember

from collective.catalog import DataStore, Reader, datastores
from collective.catalog.commit import inode_numbers, outbox
from collective.catalog.commit.outbox import keep_refused
from collective.catalog.database.connection import database_error
from collective.catalog.rights import revoke
from collective.catalog.tree.operations import RENAME_EXCHANGE
from collective.catalog.tree.overlay import Overlay
from collective.core.disk_errors import unexpected_error
from collective.core.errors import CollectiveError, Full, Misconfigured, Refused, Unreachable
from collective.core.observe import SILENT
from collective.health.pending_changes import ChangesReport
from collective.mount.changes.committed_changes import CommittedChanges
from collective.mount.journal.directory import JournalFolder
from collective.mount.journal.journal import Journal
from collective.mount.journal.space import JournalSettings
from collective.transfer.writes import commit_service, outbox_sender
from collective.transfer.writes.number_stock import NumberStock
from collective.wire import feed_pb2, submit_pb2

PATIENCE_SECONDS = 20.0


def words(reply: submit_pb2.SubmitReply) -> list[str]:
    return [submit_pb2.Outcome.Name(outcome.outcome) for outcome in reply.outcomes]


async def settled(members: World, member: WritingMember) -> None:
    """Until nothing of it waits and everything has come back by the feed."""
    async with asyncio.timeout(PATIENCE_SECONDS):
        while outbox.stores_with_work(member.catalog.writer):
            await member.notifier.wait_past(member.catalog.reader.change_counter(), 0.05)
    members.flow()


@pytest.fixture
def media(members: World) -> DataStore:
    """alice's, in which bob may read and write."""
    alice = members.members["alice"].catalog
    store = datastores.create_datastore(alice.writer, b"/media", 0, 0, {})
    datastores.grant(alice.writer, b"/media", [feed_pb2.READ, feed_pb2.WRITE], "bob@media.collective")
    members.flow()
    return store


@pytest.fixture
async def bob(members: World, media: DataStore) -> WritingMember:
    """bob, with numbers in stock."""
    made = members.members["bob"]
    await made.numbers.tick()
    return made


async def test_an_owner_who_is_there_answers(members: World, media: DataStore, bob: WritingMember) -> None:
    """APPLIED is the owner's word; alice, bob and everybody see the same names."""
    operations = [await bob.make(media.feed_id, b"%d" % number, b"x") for number in range(5)]
    assert words(await bob.submit.submit(media.feed_id, operations, compare_and_set=False)) == ["APPLIED"] * 5
    assert bob.names(b"/media") == members.members["alice"].names(b"/media") == [b"%d" % n for n in range(5)]
    assert outbox.pending(bob.catalog.writer) == []


async def test_an_owner_who_is_away_gets_everything_later_in_order(
    members: World, media: DataStore, bob: WritingMember
) -> None:
    """Folders, files in them, renames, removals: visible at bob's at once, at alice's when she is back."""
    members.away.add("alice")
    folder = await bob.make(media.feed_id, b"series", mode=FOLDER)
    number = folder.operation.create.inode
    files = [await bob.make(media.feed_id, b"%03d" % n, b"x", parent=number) for n in range(300)]
    rename = bob.change(
        rename=feed_pb2.Rename(inode=number, from_parent=1, from_name=b"series", to_parent=1, to_name=b"shows")
    )
    remove = bob.change(unlink=feed_pb2.Unlink(parent=number, name=b"000", inode=files[0].operation.create.inode))
    for batch in ([folder], files, [rename, remove]):
        assert set(words(await bob.submit.submit(media.feed_id, batch, compare_and_set=False))) == {"STAGED"}
    assert bob.names(b"/media") == [b"shows"]
    assert len(bob.names(b"/media/shows")) == 299
    assert members.members["alice"].names(b"/media") == []
    assert len(outbox.pending(bob.catalog.writer)) == 303
    members.away.clear()
    await settled(members, bob)
    alice = members.members["alice"]
    assert alice.names(b"/media/shows") == bob.names(b"/media/shows") == [b"%03d" % n for n in range(1, 300)]
    assert outbox.pending(bob.catalog.writer) == []
    sent = [request for method, request in alice.calls if method == "Submit"]
    assert all(len(request.operations) <= 256 for request in sent)  # type: ignore[attr-defined]


async def test_an_answer_that_was_lost_does_nothing_twice(
    members: World, media: DataStore, bob: WritingMember, monkeypatch: pytest.MonkeyPatch
) -> None:
    """alice has committed it and bob did not hear: sent again, it is one file, and no conflict."""
    monkeypatch.setattr(outbox_sender, "ANSWER_SECONDS", 0.1)
    alice = members.members["alice"]
    alice.answer_lost = True
    film = await bob.make(media.feed_id, b"film", b"content")
    assert words(await bob.submit.submit(media.feed_id, [film], compare_and_set=False)) == ["STAGED"]
    async with asyncio.timeout(PATIENCE_SECONDS):
        while sum(method == "Submit" for method, _ in alice.calls) < 2:
            await asyncio.sleep(0.01)
    alice.answer_lost = False
    await settled(members, bob)
    assert alice.names(b"/media") == bob.names(b"/media") == [b"film"]


async def test_changes_wait_while_the_owners_database_fails(
    members: World, media: DataStore, bob: WritingMember, monkeypatch: pytest.MonkeyPatch
) -> None:
    """SQLite calls a database malformed whose disk answers a read with EIO."""
    monkeypatch.setattr(outbox_sender, "ANSWER_SECONDS", 0.1)
    alice = members.members["alice"]
    film = await bob.make(media.feed_id, b"film", b"content")

    def fail(*asked: object, **named: object) -> None:
        error = sqlite3.DatabaseError("database disk image is malformed")
        error.sqlite_errorcode = sqlite3.SQLITE_CORRUPT
        raise database_error(error, alice.catalog.database.path)

    with monkeypatch.context() as patch:
        patch.setattr(commit_service, "commit_operations", fail)
        assert words(await bob.submit.submit(media.feed_id, [film], compare_and_set=False)) == ["STAGED"]
    await settled(members, bob)
    assert alice.names(b"/media") == bob.names(b"/media") == [b"film"]


async def test_a_name_that_alice_took_meanwhile_is_a_conflict_and_told(
    members: World, media: DataStore, bob: WritingMember
) -> None:
    """Both files are there; bob's coordinator says which name his got."""
    alice = members.members["alice"]
    members.away.add("alice")
    mine = await bob.make(media.feed_id, b"film.mkv", b"bob's")
    assert words(await bob.submit.submit(media.feed_id, [mine], compare_and_set=False)) == ["STAGED"]
    hers = await alice.make(media.feed_id, b"film.mkv", b"alice's")
    await alice.submit.submit(media.feed_id, [hers], compare_and_set=True)
    members.away.clear()
    await settled(members, bob)
    names = alice.names(b"/media")
    assert names == bob.names(b"/media")
    assert len(names) == 2
    assert b"film.mkv" in names
    assert any(name.startswith(b"film (conflict bob ") for name in names)
    assert len(bob.events.named("forward.conflict")) == len(alice.events.named("submit.conflict")) == 1


async def test_what_is_refused_is_kept_until_it_is_discarded(
    members: World, media: DataStore, bob: WritingMember
) -> None:
    """The right was taken back meanwhile: listed with its reason, readable, later work goes on behind it."""
    members.away.add("alice")
    hers = await members.members["alice"].make(media.feed_id, b"hers", b"x")
    await members.members["alice"].submit.submit(media.feed_id, [hers], compare_and_set=True)
    members.flow()
    remove = bob.change(unlink=feed_pb2.Unlink(parent=1, name=b"hers", inode=hers.operation.create.inode))
    later = await bob.make(media.feed_id, b"later", b"x")
    await bob.submit.submit(media.feed_id, [remove, later], compare_and_set=False)
    members.away.clear()
    await settled(members, bob)
    (refused,) = outbox.pending(bob.catalog.writer)
    assert (refused.state, refused.change) == ("refused", "remove")
    assert "DELETE" in refused.reason
    assert members.members["alice"].names(b"/media") == [b"hers", b"later"]
    assert outbox.discard(bob.catalog.writer, [refused.number]) == 1
    assert bob.names(b"/media") == [b"hers", b"later"]


async def test_an_exact_change_is_asked_of_the_owner(members: World, media: DataStore, bob: WritingMember) -> None:
    """EEXIST from the owner; nothing is queued; away is Unreachable, at once the second time."""
    first, second = [await bob.make(media.feed_id, b"film", b"x") for _ in range(2)]
    assert words(await bob.submit.submit(media.feed_id, [first], compare_and_set=True)) == ["APPLIED"]
    assert bob.names(b"/media") == [b"film"]
    missed = await bob.submit.submit(media.feed_id, [second], compare_and_set=True)
    assert (words(missed), missed.outcomes[0].errno) == (["MISSED"], errno.EEXIST)
    members.away.add("alice")
    for _ in range(2):
        with pytest.raises(Unreachable):
            await bob.submit.submit(media.feed_id, [second], compare_and_set=True)
    assert outbox.pending(bob.catalog.writer) == []


async def test_an_exact_change_goes_behind_what_waits(members: World, media: DataStore, bob: WritingMember) -> None:
    """The folder is queued; the exact creation in it finds it there when the owner is back."""
    members.away.add("alice")
    folder = await bob.make(media.feed_id, b"new", mode=FOLDER)
    await bob.submit.submit(media.feed_id, [folder], compare_and_set=False)
    inside = await bob.make(media.feed_id, b"film", b"x", parent=folder.operation.create.inode)
    members.away.clear()
    assert words(await bob.submit.submit(media.feed_id, [inside], compare_and_set=True)) == ["APPLIED"]
    members.flow()
    assert members.members["alice"].names(b"/media/new") == [b"film"]


@pytest.mark.parametrize("error", [Misconfigured("its database is being recovered"), Full("its disk is full")])
async def test_an_owner_who_cannot_commit_counts_as_away(
    members: World, media: DataStore, bob: WritingMember, monkeypatch: pytest.MonkeyPatch, error: CollectiveError
) -> None:
    """Mounts and commands queue an exact change after Unreachable, and get that without a wait for the queue."""
    first, second = [await bob.make(media.feed_id, name, mode=FOLDER) for name in (b"first", b"second")]
    with monkeypatch.context() as patch:
        patch.setattr(bob, "call", AsyncMock(side_effect=error))
        async with asyncio.timeout(outbox_sender.COMPARE_AND_SET_SECONDS / 2):
            for folder in first, second:
                with pytest.raises(Unreachable):
                    await bob.submit.submit(media.feed_id, [folder], compare_and_set=True)
                reply = await bob.submit.submit(media.feed_id, [folder], compare_and_set=False)
                assert "cannot accept changes" in reply.outcomes[0].reason
        bob.catalog.database.execute("DELETE FROM number_stock")
        with pytest.raises(Unreachable, match="no inode numbers"):
            await bob.numbers.take(media.feed_id, 1)
    await settled(members, bob)
    await bob.submit.enqueue(media, [await bob.make(media.feed_id, b"third")])
    again = await bob.make(media.feed_id, b"third")
    assert words(await bob.submit.submit(media.feed_id, [again], compare_and_set=True)) == ["MISSED"]
    assert members.members["alice"].names(b"/media") == [b"first", b"second", b"third"]


async def test_the_queue_goes_on_after_an_exact_change_could_not_read_it(
    members: World, media: DataStore, bob: WritingMember, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*asked: object) -> None:
        raise Unreachable("the database is locked")

    first, second = [await bob.make(media.feed_id, name, b"x") for name in (b"first", b"second")]
    with monkeypatch.context() as patch:
        patch.setattr(outbox, "queued_batch", fail)
        with pytest.raises(Unreachable, match="locked"):
            await bob.submit.submit(media.feed_id, [first], compare_and_set=True)
    assert words(await bob.submit.submit(media.feed_id, [second], compare_and_set=False)) == ["APPLIED"]


async def test_an_exact_change_shows_here_before_its_entry_comes(
    members: World, media: DataStore, bob: WritingMember
) -> None:
    """The owner's word is enough: nobody waits for the feed, and the file is one when its entry is here."""
    members.flows = False
    film = await bob.make(media.feed_id, b"film", b"x")
    async with asyncio.timeout(outbox_sender.ANSWER_SECONDS / 2):
        assert words(await bob.submit.submit(media.feed_id, [film], compare_and_set=True)) == ["APPLIED"]
    assert bob.names(b"/media") == [b"film"]
    assert not outbox.stores_with_work(bob.catalog.writer), "one round trip: it is not sent again"
    members.flows = True
    members.flow()
    assert bob.names(b"/media") == members.members["alice"].names(b"/media") == [b"film"]


@pytest.fixture
async def journal(tmp_path: Path) -> AsyncIterator[Journal]:
    folder = JournalFolder(tmp_path / "mounts", JournalSettings(), b"boot", SILENT)
    opened = await folder.open(Path("/mnt"))
    yield opened
    await opened.close()
    folder.release()


async def test_a_mount_shows_an_exact_change_before_the_database_does(
    members: World, media: DataStore, bob: WritingMember, journal: Journal
) -> None:
    """Its programs wait for the owner alone. Everybody else at this home sees the change a moment later, and the mount
    leaves it to the database then."""
    members.flows = False
    reader, folder = bob.catalog.reader, await bob.make(media.feed_id, b"new", mode=FOLDER)
    overlay = Overlay(reader.tree)
    committed = CommittedChanges(overlay, journal, reader, SYSTEM.monotonic)
    assert words(await bob.submit.submit(media.feed_id, [folder], compare_and_set=True, shown=True)) == ["APPLIED"]
    assert bob.names(b"/media") == []
    committed.show(reader.store(media.feed_id), folder.operation)
    committed.refresh()
    assert overlay.lookup(reader.tree.resolve(b"/media").ino, b"new").number == folder.operation.create.inode
    while not bob.names(b"/media"):
        await asyncio.sleep(0)
    committed.refresh()
    assert (len(overlay), journal.unsettled_count, bob.names(b"/media")) == (0, 0, [b"new"])


@pytest.mark.parametrize("flags", [0, RENAME_EXCHANGE])
async def test_a_move_that_reaches_the_database_while_a_mount_shows_it_is_applied_once(
    members: World, media: DataStore, bob: WritingMember, journal: Journal, flags: int
) -> None:
    """The mount still shows the old name from memory, and would find the folder under the new one already."""
    moved, other = [await bob.make(media.feed_id, name, mode=FOLDER) for name in (b"a", b"b")]
    a, b = moved.operation.create.inode, other.operation.create.inode
    target, replaced, expected = (b"b", b, {b"a": b, b"b": a}) if flags else (b"c", 0, {b"b": b, b"c": a})
    rename = feed_pb2.Rename(
        inode=a, from_parent=1, from_name=b"a", to_parent=1, to_name=target, replaced_inode=replaced, flags=flags
    )
    move, hold = bob.change(rename=rename), journal.hold_committed

    def hold_while_entries_arrive(*arguments: Any, **options: Any) -> int:
        members.flow()
        return hold(*arguments, **options)

    assert words(await bob.submit.submit(media.feed_id, [other], compare_and_set=True)) == ["APPLIED"]
    members.flows = False
    with closing(Reader.open(bob.catalog.database.path, bob.catalog.own_domain)) as reader:
        overlay, store = Overlay(reader.tree), reader.store(media.feed_id)
        committed = CommittedChanges(overlay, journal, reader, SYSTEM.monotonic)
        answer = await bob.submit.submit(media.feed_id, [moved, move], compare_and_set=True, shown=True)
        assert words(answer) == ["APPLIED", "APPLIED"]
        committed.show(store, moved.operation)
        with patch.object(journal, "hold_committed", hold_while_entries_arrive):
            committed.show(store, move.operation)
        assert reader.has_change(move.operation.id)
        assert {name: node.number for name, node in overlay.list(reader.tree.resolve(b"/media").ino)} == expected


@pytest.fixture
async def outdated(members: World, media: DataStore, bob: WritingMember) -> feed_pb2.Create:
    """alice made a lock file and removed it; bob's home has not heard of the removal."""
    alice = members.members["alice"]
    await alice.numbers.tick()
    lock = await alice.make(media.feed_id, b"lock")
    assert words(await alice.submit.submit(media.feed_id, [lock], compare_and_set=False)) == ["APPLIED"]
    members.flow()
    members.flows = False
    create = lock.operation.create
    removal = alice.change(unlink=feed_pb2.Unlink(parent=1, name=b"lock", inode=create.inode))
    assert words(await alice.submit.submit(media.feed_id, [removal], compare_and_set=False)) == ["APPLIED"]
    return create


@pytest.mark.parametrize("compare_and_set", [False, True])
async def test_a_promised_name_is_its_makers(
    members: World, media: DataStore, bob: WritingMember, outdated: feed_pb2.Create, compare_and_set: bool
) -> None:
    """Whoever removes or writes to it there means the file that he made, not the one that stood there before."""
    lock = await bob.make(media.feed_id, b"lock")
    lock.promised = not compare_and_set
    assert words(await bob.submit.submit(media.feed_id, [lock], compare_and_set=compare_and_set)) == ["APPLIED"]
    top = bob.catalog.reader.tree.resolve(b"/media").ino
    assert [(name, node.number) for name, node in bob.catalog.reader.tree.list(top)] == [
        (b"lock", lock.operation.create.inode)
    ]
    members.flow()
    assert [(name, node.number) for name, node in bob.catalog.reader.tree.list(top)] == [
        (b"lock", lock.operation.create.inode)
    ]


async def test_a_mount_shows_what_its_program_made_in_place_of_what_is_gone(
    members: World, media: DataStore, bob: WritingMember, journal: Journal, outdated: feed_pb2.Create
) -> None:
    """Before the database shows either."""
    reader = bob.catalog.reader
    overlay, top = Overlay(reader.tree), reader.tree.resolve(b"/media").ino
    committed = CommittedChanges(overlay, journal, reader, SYSTEM.monotonic)
    lock = await bob.make(media.feed_id, b"lock")
    assert words(await bob.submit.submit(media.feed_id, [lock], compare_and_set=True, shown=True)) == ["APPLIED"]
    assert overlay.lookup(top, b"lock").number == outdated.inode
    committed.show(reader.store(media.feed_id), lock.operation)
    assert overlay.lookup(top, b"lock").number == lock.operation.create.inode
    members.flow()
    committed.refresh()
    assert (len(overlay), overlay.lookup(top, b"lock").number) == (0, lock.operation.create.inode)


async def test_a_mount_shows_a_name_that_is_made_and_removed_again_and_again(
    members: World, media: DataStore, bob: WritingMember, journal: Journal
) -> None:
    """The database has the second file while the mount still shows the removal of the first."""
    members.flows = False
    reader = bob.catalog.reader
    overlay, top = Overlay(reader.tree), reader.tree.resolve(b"/media").ino
    committed = CommittedChanges(overlay, journal, reader, SYSTEM.monotonic)
    first = await bob.make(media.feed_id, b"lock")
    assert words(await bob.submit.submit(media.feed_id, [first], compare_and_set=True, shown=True)) == ["APPLIED"]
    committed.show(reader.store(media.feed_id), first.operation)
    removal = bob.change(unlink=feed_pb2.Unlink(parent=1, name=b"lock", inode=first.operation.create.inode))
    assert not overlay.apply(1, reader.store(media.feed_id), removal.operation, 1)
    assert words(await bob.submit.submit(media.feed_id, [removal], compare_and_set=False)) == ["APPLIED"]
    overlay.settle([1])
    second = await bob.make(media.feed_id, b"lock")
    assert words(await bob.submit.submit(media.feed_id, [second], compare_and_set=True)) == ["APPLIED"]
    committed.show(reader.store(media.feed_id), second.operation)
    assert overlay.lookup(top, b"lock").number == second.operation.create.inode


async def test_a_refused_change_hides_nothing(
    members: World, media: DataStore, bob: WritingMember, outdated: feed_pb2.Create
) -> None:
    """Its name was promised, and it stays at this home for good: under a name of its own."""
    lock = await bob.make(media.feed_id, b"lock")
    lock.promised = True
    keep_refused(bob.catalog.writer, media.feed_id, [(lock, REFUSAL)], now=SYSTEM.wall())
    assert (
        bob.catalog.reader.tree.lookup(bob.catalog.reader.tree.resolve(b"/media").ino, b"lock").number == outdated.inode
    )
    assert len(bob.names(b"/media")) == 2


async def test_a_link_that_is_made_again_stays(members: World, media: DataStore, bob: WritingMember) -> None:
    """bob's home shows the link that he removed before, and hears of that removal first."""
    alice, top = members.members["alice"], bob.catalog.reader.tree.resolve(b"/media").ino
    file = await bob.make(media.feed_id, b"file")
    number = file.operation.create.inode
    link = feed_pb2.Link(parent=1, name=b"lock", inode=number)
    assert (
        words(await bob.submit.submit(media.feed_id, [file, bob.change(link=link)], compare_and_set=False))
        == ["APPLIED"] * 2
    )
    members.flow()
    members.flows = False
    await alice.numbers.tick()
    removal = alice.change(unlink=feed_pb2.Unlink(parent=1, name=b"lock", inode=number))
    assert words(await alice.submit.submit(media.feed_id, [removal], compare_and_set=False)) == ["APPLIED"]
    again = bob.change(link=link)
    again.promised = True
    assert words(await bob.submit.submit(media.feed_id, [again], compare_and_set=False)) == ["APPLIED"]
    for entry in alice.catalog.writer.entries_beyond(media.feed_id, bob.catalog.reader.heads()[media.feed_id]):
        assert (b"lock" in bob.names(b"/media"), bob.catalog.reader.tree.lookup(top, b"lock").link_count) == (True, 2)
        bob.catalog.receiver.receive(entry)
    assert bob.catalog.reader.tree.lookup(top, b"lock").link_count == 2


async def test_staged_work_outlives_the_process(members: World, media: DataStore, bob: WritingMember) -> None:
    """A coordinator that starts anew sends what the last one left."""
    members.away.add("alice")
    film = await bob.make(media.feed_id, b"film", b"x")
    await bob.submit.submit(media.feed_id, [film], compare_and_set=False)
    await bob.close()
    again = members.add("bob")
    members.away.clear()
    await again.outbox_sender.tick()
    await settled(members, again)
    assert members.members["alice"].names(b"/media") == [b"film"]


async def test_numbers_are_in_stock_before_they_are_needed(
    members: World, media: DataStore, bob: WritingMember
) -> None:
    """A tick leases a block; with the owner away thousands of files can be made; without stock it says so."""
    assert inode_numbers.stock_count(bob.catalog.writer, media.feed_id) >= 4096
    members.away.add("alice")
    assert len(await bob.numbers.take(media.feed_id, 5000)) == 5000
    datastores.grant(
        members.members["alice"].catalog.writer, b"/media", [feed_pb2.READ, feed_pb2.WRITE], "carol@media.collective"
    )
    members.flow()
    with pytest.raises(Unreachable):
        await members.members["carol"].numbers.take(media.feed_id, 1)
    members.away.clear()
    assert await members.members["carol"].numbers.take(media.feed_id, 1)


@pytest.mark.parametrize(("first", "count"), [((1 << 64) - 1, 4096), (1 << 40, 1), (1, 4096), (70_000, 0)])
async def test_numbers_that_there_are_not_are_not_taken(
    members: World, media: DataStore, monkeypatch: pytest.MonkeyPatch, first: int, count: int
) -> None:
    """An owner whose program gives such out is told of, and keeps nobody from the numbers of others."""
    bob, carol = members.members["bob"], members.members["carol"]
    honest = NumberStock.lease
    music = datastores.create_datastore(carol.catalog.writer, b"/music", 0, 0, {})
    datastores.grant(carol.catalog.writer, b"/music", [feed_pb2.READ, feed_pb2.WRITE], "bob@media.collective")
    members.flow()

    async def lease(
        stock: NumberStock, member: str, request: submit_pb2.LeaseNumbersRequest
    ) -> submit_pb2.LeaseNumbersReply:
        if stock.own_address.domain == media.owner:
            return submit_pb2.LeaseNumbersReply(first=first, count=count)
        return await honest(stock, member, request)

    monkeypatch.setattr(NumberStock, "lease", lease)
    await bob.numbers.tick()
    assert inode_numbers.stock_count(bob.catalog.writer, media.feed_id) == 0
    assert bob.events.named("numbers.not_leased")
    assert inode_numbers.stock_count(bob.catalog.writer, music.feed_id) >= 4096


async def test_a_change_that_is_submitted_again_while_its_answer_arrives_is_applied(
    members: World, media: DataStore, bob: WritingMember, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A mount repeats what it sent before its connection broke. Answer and entry overtake the repetition."""
    members.away.add("alice")
    operations = [await bob.make(media.feed_id, b"twice", b"x")]
    assert words(await bob.submit.submit(media.feed_id, operations, compare_and_set=False)) == ["STAGED"]
    change = bob.catalog.change

    async def overtaken(function: Any, *arguments: Any, **options: Any) -> Any:
        if function is outbox.enqueue:
            members.away.discard("alice")
            await settled(members, bob)
        return await change(function, *arguments, **options)

    monkeypatch.setattr(bob.catalog, "change", overtaken)
    assert words(await bob.submit.submit(media.feed_id, operations, compare_and_set=False)) == ["APPLIED"]


@pytest.mark.parametrize(
    ("reason", "least_operations", "outcome"),
    [
        ("192.0.2.1:8002 is coord@carol.media.collective, not coord@alice.media.collective", 0, "STAGED"),
        ("alice.media.collective was removed from the federation", 0, "REFUSED"),
        ("bob.media.collective was removed from the federation", 0, "REFUSED"),
        ("the request is too large", 1, "REFUSED"),
    ],
)
async def test_a_refused_connection_refuses_no_change(
    members: World,
    media: DataStore,
    bob: WritingMember,
    monkeypatch: pytest.MonkeyPatch,
    reason: str,
    least_operations: int,
    outcome: str,
) -> None:
    """Another home has the owner's address, or a certificate has ended: that passes. A removal does not."""
    monkeypatch.setattr(outbox_sender, "ANSWER_SECONDS", 0.1 if outcome == "STAGED" else PATIENCE_SECONDS)
    film = await bob.make(media.feed_id, b"film", b"content")
    call = bob.call

    async def refuse(domain: str, method: Any, request: Any, timeout_seconds: float) -> Any:
        if len(request.operations) >= least_operations:
            raise Refused(reason)
        return await call(domain, method, request, timeout_seconds)

    with monkeypatch.context() as patch:
        patch.setattr(bob, "call", refuse)
        assert words(await bob.submit.submit(media.feed_id, [film], compare_and_set=False)) == [outcome]
    await settled(members, bob)
    assert members.members["alice"].names(b"/media") == ([b"film"] if outcome == "STAGED" else [])


async def test_a_refused_file_stays_visible_when_its_rename_is_refused_too(
    members: World, media: DataStore, bob: WritingMember
) -> None:
    """Programs save under one name, and rename."""
    members.away.add("alice")
    made = await bob.make(media.feed_id, b"part", b"work")
    rename = feed_pb2.Rename(
        inode=made.operation.create.inode, from_parent=1, from_name=b"part", to_parent=1, to_name=b"text"
    )
    await bob.submit.submit(media.feed_id, [made, bob.change(rename=rename)], compare_and_set=False)
    assert bob.names(b"/media") == [b"text"]
    revoke(members.members["alice"].catalog.writer, b"/media", [feed_pb2.WRITE], "bob@media.collective", now=0.0)
    members.away.clear()
    await settled(members, bob)
    assert bob.names(b"/media") == [b"part"]


async def test_a_discarded_content_is_not_shown_below_a_later_change(media: DataStore, bob: WritingMember) -> None:
    made = await bob.make(media.feed_id, b"text", b"old")
    await bob.submit.submit(media.feed_id, [made], compare_and_set=True)
    writer, number = bob.catalog.writer, made.operation.create.inode
    keep_refused(writer, media.feed_id, [(bob.change(set_content=feed_pb2.SetContent(inode=number)), REFUSAL)], now=0.0)
    outbox.enqueue(writer, media.feed_id, [bob.change(set_attributes=feed_pb2.SetAttributes(inode=number))], now=0.0)
    assert writer.reader.tree.resolve(b"/media/text").size_bytes == 0
    outbox.discard(writer, [change.number for change in outbox.pending(writer)])
    assert writer.reader.tree.resolve(b"/media/text").size_bytes == 3


async def test_a_long_queue_hides_no_refused_change(media: DataStore, bob: WritingMember) -> None:
    """`pending` lists it, and the report counts all."""
    *waiting, last = (bob.change(set_attributes=feed_pb2.SetAttributes(inode=1)) for _ in range(1002))
    outbox.enqueue(bob.catalog.writer, media.feed_id, waiting, now=0.0)
    keep_refused(bob.catalog.writer, media.feed_id, [(last, REFUSAL)], now=0.0)
    assert outbox.pending(bob.catalog.writer)[-1].state == "refused"
    rows = ChangesReport(bob.catalog, []).pending()
    assert [(row["state"], row["changes"], row["reason"]) for row in rows] == [
        ("refused", 1, "no right"),
        ("waiting", 1001, ""),
    ]


async def test_half_a_block_of_numbers_stays_in_stock_and_its_end_is_explained(
    members: World, media: DataStore, bob: WritingMember
) -> None:
    for _ in range(3):
        await bob.numbers.take(media.feed_id, 16_384)
    await bob.numbers.tick()
    assert inode_numbers.stock_count(bob.catalog.writer, media.feed_id) >= 32_768
    members.away.add("alice")
    while inode_numbers.stock_count(bob.catalog.writer, media.feed_id):
        await bob.numbers.take(media.feed_id, 16_384)
    with pytest.raises(Unreachable, match="no inode numbers for new files in /media") as failure:
        await bob.numbers.take(media.feed_id, 1)
    assert media.owner in failure.value.hint


EXPIRED = Refused("coord@alice.media.collective shows a certificate that has ended")


def fail_first_calls(member: WritingMember, error: CollectiveError, count: int) -> None:
    call, errors = member.call, [error] * count

    async def failing(*asked: Any) -> Any:
        if errors:
            raise errors.pop().bare()
        return await call(*asked)

    member.call = failing


@pytest.mark.parametrize(
    ("error", "count", "names"),
    [
        (EXPIRED, 1, [b"film"]),
        (EXPIRED, 3, [b"film"]),
        (unexpected_error(OSError(errno.EMFILE, "Too many open files")).for_others(), 1, [b"film"]),
        (unexpected_error(MemoryError()).for_others(), 1, [b"film"]),
        (unexpected_error(KeyError()), 1, []),
    ],
)
async def test_a_change_is_refused_only_for_what_it_contains(
    members: World, media: DataStore, bob: WritingMember, error: CollectiveError, count: int, names: list[bytes]
) -> None:
    film = await bob.make(media.feed_id, b"film", b"content")
    fail_first_calls(bob, error, count)
    await bob.submit.submit(media.feed_id, [film], compare_and_set=False)
    await settled(members, bob)
    assert members.members["alice"].names(b"/media") == names
    assert len(outbox.pending(bob.catalog.writer)) == 1 - len(names)


async def test_an_owner_whose_certificate_is_refused_counts_as_away(
    members: World, media: DataStore, bob: WritingMember
) -> None:
    """So a mount queues `mkdir`, instead of answering "Permission denied"."""
    folder = await bob.make(media.feed_id, b"new", mode=FOLDER)
    fail_first_calls(bob, EXPIRED, 2)
    with pytest.raises(Unreachable, match="has ended"):
        await bob.submit.submit(media.feed_id, [folder], compare_and_set=True)
