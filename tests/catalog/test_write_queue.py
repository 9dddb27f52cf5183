"""Changes on their way to their owner: seen at once, sent in order, gone when the entry is applied; never twice."""

import gc
import os
import random
import threading
import tracemalloc
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import AsyncMock, Mock, create_autospec

import pytest
from support.catalogs import (
    TestFederation,
    commit_path,
    copies_to_send,
    operation_id,
    plan_path,
    put,
    state_of,
    steps,
    tree_of,
)

from collective.catalog import Catalog, DataStore, Inline, Reader, datastores, holdings
from collective.catalog.commit import inode_numbers, outbox
from collective.catalog.commit.batch import commit_operations
from collective.catalog.commit.outbox import needless_changes
from collective.catalog.deleted_datastores import bring_datastore_back, delete_datastore
from collective.catalog.queries import joined_tree
from collective.catalog.queries.queued_store import QueuedStore
from collective.catalog.requests import versions
from collective.catalog.rights import revoke
from collective.catalog.snapshots.create import fold
from collective.catalog.snapshots.load import open_base, start_from
from collective.catalog.state.snapshot_blocks import blocks_here, keep_blocks
from collective.core.errors import Full, NotFound, Refused, Unreachable
from collective.transfer.writes.outbox_sender import OutboxSender
from collective.wire import control_pb2, feed_pb2, submit_pb2

BOB = "bob.media.collective"
ACTOR = "client@bob.media.collective"


@dataclass
class Away:
    """bob writes into alice's /media and she is not there; `deliver` is her coming back."""

    federation: TestFederation
    alice: Catalog
    bob: Catalog
    store: DataStore

    def now(self) -> float:
        return self.federation.clock.wall()

    def ask(self, change: object) -> list[int]:
        """bob asks by path; what was planned is queued."""
        plan = plan_path(self.bob.writer, operation_id(BOB), change, ACTOR)  # type: ignore[arg-type]
        return outbox.enqueue(self.bob.writer, plan.store.feed_id, plan.changes, now=self.now())

    def put(self, path: bytes, data: bytes) -> list[int]:
        standing = self.bob.reader.tree.find(path)
        return self.ask(
            control_pb2.PutFile(
                path=path,
                content=feed_pb2.Content(size_bytes=len(data), inline=data),
                make_parents=True,
                expected_inode=standing.number if standing else 0,
            )
        )

    def deliver(self, *, limit: int = 256, lose_answer: bool = False) -> list[str]:
        """One batch to alice, her answers noted; what she answered."""
        batch = outbox.queued_batch(self.bob.writer, self.store.feed_id, limit)
        outcomes, _ = commit_operations(
            self.alice.writer,
            self.store.feed_id,
            [row.change for row in batch],
            actor_domain=BOB,
            now=self.now(),
            compare_and_set=False,
        )
        if not lose_answer:
            outbox.note_outcomes(self.bob.writer, [row.number for row in batch], outcomes, now=0.0)
        return [submit_pb2.Outcome.Name(outcome.outcome) for outcome in outcomes]

    def read(self, path: bytes, reader: Reader | None = None) -> bytes:
        reader = reader or self.bob.reader
        content = reader.tree.content(reader.tree.resolve(path))
        assert isinstance(content, Inline)
        return content.data


@pytest.fixture
def away(federation: TestFederation) -> Away:
    alice, bob = federation.catalogs["alice"], federation.add("bob")
    store = datastores.create_datastore(alice.writer, b"/media", 0, 0, {})
    datastores.grant(alice.writer, b"/media", [feed_pb2.READ, feed_pb2.WRITE, feed_pb2.DELETE], "bob@media.collective")
    put(alice, b"/media/hers/film", b"film")
    federation.sync()
    inode_numbers.add_numbers(
        bob.writer, store.feed_id, inode_numbers.lease_numbers(alice.writer, store.feed_id, BOB, 1000)
    )
    federation.sync()
    return Away(federation, alice, bob, store)


def test_staged_changes_show_at_once_and_stay_the_same(away: Away, tmp_path: Path) -> None:
    """bob's readers, in every process, see what he did while alice is away; when it came back nothing moves."""
    beside = Reader.open(away.bob.database.path, BOB)
    counter = beside.change_counter()
    away.put(b"/media/mine/new", b"1")
    away.put(b"/media/mine/new", b"22")
    away.ask(control_pb2.MovePath(source=b"/media/hers/film", destination=b"/media/mine/film"))
    away.ask(control_pb2.MakeDirectory(path=b"/media/empty"))
    away.ask(control_pb2.CopyPath(source=b"/media/mine", destination=b"/media/copy", recursive=True))
    away.ask(control_pb2.RemovePath(path=b"/media/empty"))
    assert beside.change_counter() > counter
    shown = tree_of(away.bob)
    assert sorted(shown) == [
        b"/media",
        b"/media/copy",
        b"/media/copy/film",
        b"/media/copy/new",
        b"/media/hers",
        b"/media/mine",
        b"/media/mine/film",
        b"/media/mine/new",
    ]
    assert away.read(b"/media/copy/new", beside) == b"22"
    assert sorted(tree_of(away.alice)) == [b"/media", b"/media/hers", b"/media/hers/film"]
    beside.close()
    beside = Reader.open(away.bob.database.path, BOB)  # a mount that starts in between
    while outbox.queued_batch(away.bob.writer, away.store.feed_id):
        assert set(away.deliver(limit=3)) == {"APPLIED"}
        assert tree_of(away.bob) == shown
        away.federation.sync()
        assert tree_of(away.bob) == shown == tree_of(beside)
    assert tree_of(away.alice) == shown
    assert away.bob.database.row("SELECT count(*) FROM staged") == (0,)
    assert outbox.pending(away.bob.writer) == []
    beside.close()


def test_an_answer_that_got_lost_does_no_harm(away: Away) -> None:
    """The same batch is sent again and is absorbed; what is in the feed here is not even queued again."""
    numbers = away.put(b"/media/file", b"1")
    row = outbox.queued_batch(away.bob.writer, away.store.feed_id)[0]
    assert away.deliver(lose_answer=True) == ["APPLIED"]
    after = state_of(away.alice)
    assert [waiting.number for waiting in outbox.queued_batch(away.bob.writer, away.store.feed_id)] == numbers
    assert away.deliver() == ["APPLIED"]
    assert state_of(away.alice) == after
    assert outbox.queued_batch(away.bob.writer, away.store.feed_id) == []
    assert outbox.send_again(away.bob.writer, away.store.feed_id) == 1
    assert away.deliver() == ["APPLIED"]
    assert outbox.enqueue(away.bob.writer, away.store.feed_id, [row.change], now=away.now()) == numbers
    away.federation.sync()
    assert outbox.enqueue(away.bob.writer, away.store.feed_id, [row.change], now=away.now()) == [0]
    assert away.read(b"/media/file") == b"1"


def test_refused_work_stays_readable_until_it_is_discarded(away: Away) -> None:
    """The grant is gone when alice is back: the file is kept and listed, a removal is shown as not done; she sees
    nothing of either."""
    away.put(b"/media/kept", b"precious")
    away.ask(control_pb2.RemovePath(path=b"/media/hers/film"))
    assert away.bob.reader.tree.find(b"/media/hers/film") is None
    revoke(away.alice.writer, b"/media", [feed_pb2.WRITE], "bob@media.collective", now=away.now())
    before = state_of(away.alice)
    assert away.deliver() == ["REFUSED", "REFUSED"]
    assert state_of(away.alice) == before
    assert away.read(b"/media/kept") == b"precious"
    assert away.read(b"/media/hers/film") == b"film"
    kept, removal = outbox.pending(away.bob.writer)
    assert (kept.path, kept.change, kept.state, kept.owner) == (
        b"/media/kept",
        "create",
        "refused",
        "alice.media.collective",
    )
    assert "granted" in kept.reason
    assert removal.change == "remove"
    assert outbox.queued_batch(away.bob.writer, away.store.feed_id) == []
    waiting = away.put(b"/media/waits", b"")
    assert outbox.discard(away.bob.writer, [kept.number, removal.number, *waiting]) == 2
    assert away.bob.reader.tree.find(b"/media/kept") is None
    assert [row.number for row in outbox.pending(away.bob.writer)] == waiting


def test_a_refusal_ends_with_its_file(away: Away) -> None:
    """While the file is there somebody has to decide whether it goes; when it is gone nobody has."""
    away.ask(control_pb2.RemovePath(path=b"/media/hers/film"))
    put(away.alice, b"/media/hers/film", b"changed")
    assert away.deliver() == ["REFUSED"]
    away.federation.sync()
    assert needless_changes(away.bob.writer, away.store) == []
    (removal,) = outbox.pending(away.bob.writer)
    commit_path(away.alice, operation_id(), control_pb2.RemovePath(path=b"/media/hers/film"), "")
    away.federation.sync()
    assert needless_changes(away.bob.writer, away.store) == [removal.number]


def test_a_refused_rename_outlasts_the_deletion_of_its_datastore(away: Away) -> None:
    """Else what rsync wrote would keep its temporary name."""
    away.put(b"/media/.new.u07Xsi", b"precious")
    away.ask(control_pb2.MovePath(source=b"/media/.new.u07Xsi", destination=b"/media/new"))
    commit_path(away.alice, operation_id(), control_pb2.RemovePath(path=b"/media/hers", recursive=True), "")
    delete_datastore(away.alice.writer, b"/media")
    assert away.deliver() == ["REFUSED", "REFUSED"]
    away.federation.sync()
    outbox.discard(away.bob.writer, needless_changes(away.bob.writer, away.bob.reader.store(away.store.feed_id)))
    bring_datastore_back(away.alice.writer, b"/media")
    outbox.retry_refused(away.bob.writer)
    away.deliver()
    assert away.read(b"/media/new", away.alice.reader) == b"precious"


def test_a_restore_links_nothing_into_a_folder_whose_removal_is_queued(away: Away) -> None:
    commit_path(away.alice, operation_id(), control_pb2.RemovePath(path=b"/media/hers/film"), "")
    away.federation.sync()
    away.ask(control_pb2.RemovePath(path=b"/media/hers", recursive=True))
    away.ask(control_pb2.RestoreRemoved(path=b"/media/hers/film"))
    shown = sorted(tree_of(away.bob))
    assert (set(away.deliver()), sorted(tree_of(away.alice))) == ({"APPLIED"}, shown)
    assert away.read(b"/media/hers/film", away.alice.reader) == b"film"


def test_what_was_changed_after_its_removal_stays(away: Away) -> None:
    """bob removed two folders while alice was away; she had written to a file in one of them."""
    for path in (b"/media/a/notes", b"/media/b/notes"):
        put(away.alice, path, b"1")
    away.federation.sync()
    for path in (b"/media/a", b"/media/b"):
        away.ask(control_pb2.RemovePath(path=path, recursive=True))
    put(away.alice, b"/media/b/notes", b"changed")
    assert away.deliver() == ["APPLIED", "APPLIED", "REFUSED", "REFUSED"]
    away.federation.sync()
    assert away.bob.reader.tree.find(b"/media/a") is None
    assert away.read(b"/media/b/notes") == b"changed"


def test_a_conflict_at_the_owner_is_seen_here_under_its_name(away: Away) -> None:
    """Both made the name: after contact bob sees alice's file and his own beside it, whole."""
    away.put(b"/media/same", b"bob's")
    assert away.read(b"/media/same") == b"bob's"
    put(away.alice, b"/media/same", b"alice's")
    away.federation.sync()
    assert away.read(b"/media/same") == b"bob's"
    beside = Reader.open(away.bob.database.path, BOB)  # a process that never saw it otherwise
    foretold = next(path for path in tree_of(beside) if b"conflict bob" in path)
    assert away.read(foretold, beside) == b"bob's"
    assert away.read(b"/media/same", beside) == b"alice's"
    beside.close()
    assert away.deliver() == ["CONFLICT"]
    away.federation.sync()
    assert away.read(b"/media/same") == b"alice's"
    (name,) = [path for path in tree_of(away.bob) if b"conflict bob" in path]
    assert away.read(name) == b"bob's"
    assert name == foretold
    assert tree_of(away.bob) == tree_of(away.alice)


def test_a_staged_version_is_held_here(away: Away) -> None:
    """Layout, pages and holder of a version that is only queued are found, and travel complete."""
    layout = feed_pb2.Layout(
        version_id=b"v" * 16, size_bytes=9 << 20, chunk_size_bytes=8 << 20, pages=[b"p" * 32], key_pages=[b"k" * 32]
    )
    content = feed_pb2.Content(size_bytes=9 << 20, version_id=b"v" * 16, key_pages=[b"k" * 32], key_name=b"n")
    away.ask(
        control_pb2.PutFile(path=b"/media/big", content=content, layout=layout, pages=[b"page"], key_pages=[b"keys"])
    )
    store = away.store.feed_id
    assert away.bob.reader.layout(store, b"v" * 16).size_bytes == 9 << 20
    assert away.bob.reader.holders(store, b"v" * 16) == [BOB]
    assert away.bob.reader.page(b"k" * 32) == b"keys"
    with pytest.raises(NotFound):
        away.alice.reader.layout(store, b"v" * 16)
    (row,) = outbox.queued_batch(away.bob.writer, store)
    assert (list(row.change.pages), list(row.change.key_pages)) == ([b"page"], [b"keys"])
    away.deliver()
    away.federation.sync()
    assert away.alice.reader.holders(store, b"v" * 16) == away.bob.reader.holders(store, b"v" * 16) == [BOB]
    assert (store, b"v" * 16, "alice.media.collective") in copies_to_send(away.bob)
    assert copies_to_send(away.alice) == []
    holdings.hold(away.alice.writer, store, [b"v" * 16])
    away.federation.sync()
    assert away.bob.reader.holders(store, b"v" * 16) == [BOB, "alice.media.collective"]
    assert copies_to_send(away.bob) == []


def test_without_numbers_or_id_nothing_is_staged(away: Away) -> None:
    """A create needs a leased number, a change an id of this home."""
    with away.bob.database.change() as connection:
        connection.execute("DELETE FROM number_stock")
    with pytest.raises(Unreachable):
        away.put(b"/media/x", b"")
    foreign = feed_pb2.TreeOperation(id=feed_pb2.OperationId(writer="x.y", random=os.urandom(16)))
    with pytest.raises(Refused):
        outbox.enqueue(
            away.bob.writer, away.store.feed_id, [submit_pb2.StagedOperation(operation=foreign)], now=away.now()
        )


def test_versions_and_restore(away: Away) -> None:
    """Every content that somebody finished is there to come back: overwritten, replaced by rename, removed."""
    alice, clock = away.alice, away.federation.clock
    for data in (b"1", b"22", b"333"):
        put(alice, b"/media/d/notes", data)
        clock.advance(1)
    put(alice, b"/media/d/tmp", b"4444")
    commit_path(alice, operation_id(), control_pb2.MovePath(source=b"/media/d/tmp", destination=b"/media/d/notes"), "a")
    told = versions.list_versions(alice.writer, b"/media/d/notes")
    assert [version.size_bytes for version in told] == [4, 3, 2, 1]
    assert [version.current for version in told] == [True, False, False, False]
    assert told[1].removed
    assert len({version.seq for version in told}) == 4
    restore = control_pb2.RestoreVersion(path=b"/media/d/notes", seq=told[2].seq)
    commit_path(alice, operation_id(), restore, "a")
    assert away.read(b"/media/d/notes", alice.reader) == b"22"
    commit_path(alice, operation_id(), control_pb2.RemovePath(path=b"/media/d", recursive=True), "a")
    assert [version.size_bytes for version in versions.list_versions(alice.writer, b"/media/d/notes")] == [
        2,
        4,
        3,
        2,
        1,
    ]
    away.federation.sync()
    plan = plan_path(away.bob.writer, operation_id(BOB), control_pb2.RestoreVersion(path=b"/media/d/notes"), ACTOR)
    outbox.enqueue(away.bob.writer, plan.store.feed_id, plan.changes, now=away.now())
    assert away.read(b"/media/d/notes") == b"22"
    assert set(away.deliver()) == {"APPLIED"}
    assert away.read(b"/media/d/notes", alice.reader) == b"22"
    elsewhere = control_pb2.RestoreVersion(path=b"/media/d/notes", seq=told[3].seq, destination=b"/media/first")
    commit_path(alice, operation_id(), elsewhere, "a")
    assert away.read(b"/media/first", alice.reader) == b"1"
    with pytest.raises(NotFound):
        versions.list_versions(alice.writer, b"/media/never")


def test_provisional_contents_leave_no_version(away: Away) -> None:
    """A file that is still being written, and one made empty before it was filled, are nothing to go back to."""
    alice = away.alice
    (number,) = inode_numbers.take_numbers(alice.writer, away.store.feed_id, 1) or ()
    operations = [
        feed_pb2.TreeOperation(
            id=operation_id(), create=feed_pb2.Create(parent=1, name=b"growing", inode=number, mode=0o100644)
        )
    ]
    for size, provisional in ((1, True), (2, True), (3, False), (4, False)):
        change = feed_pb2.SetContent(
            inode=number, content=feed_pb2.Content(size_bytes=size, inline=b"x" * size), provisional=provisional
        )
        operations.append(feed_pb2.TreeOperation(id=operation_id(), set_content=change))
    alice.writer.append_store(away.store.feed_id, operations=operations)
    assert [version.size_bytes for version in versions.list_versions(alice.writer, b"/media/growing")] == [4, 3]


def test_what_was_rolled_back_was_never_seen(away: Away) -> None:
    """A change that fails leaves nothing in what is remembered between looks: DataStores, names, queued work."""
    before = tree_of(away.bob)
    stores = away.bob.reader.datastores()

    def fail() -> None:
        with away.bob.database.change():
            datastores.create_datastore(away.bob.writer, b"/never", 0, 0, {})
            away.put(b"/media/never", b"x")
            assert b"/never" in tree_of(away.bob)
            assert away.bob.reader.tree.find(b"/media/never") is not None
            raise RuntimeError

    with pytest.raises(RuntimeError):
        fail()
    assert away.bob.reader.datastores() == stores
    assert tree_of(away.bob) == before
    away.put(b"/media/after", b"y")
    assert away.read(b"/media/after") == b"y"
    assert away.bob.reader.tree.find(b"/media/never") is None


def test_readers_see_whole_changes_while_others_write(away: Away) -> None:
    """Threads that list while changes are queued and applied see each file with its content, never an error."""
    stop = threading.Event()

    def look() -> int:
        looks = 0
        while not stop.is_set() or not looks:
            for name, node in away.bob.reader.tree.list(away.bob.reader.tree.resolve(b"/media/all").ino):
                content = away.bob.reader.tree.content(node)
                assert isinstance(content, Inline)
                assert content.data == name
            looks += 1
        return looks

    away.put(b"/media/all/first", b"first")
    with ThreadPoolExecutor(2) as pool:
        looking = [pool.submit(look) for _ in range(2)]
        try:
            for number in range(40):
                away.put(b"/media/all/%d" % number, b"%d" % number)
                if number % 8 == 7:
                    away.deliver(limit=5)
                    away.federation.sync()
        finally:
            stop.set()
        assert all(looked.result(timeout=60) for looked in looking)
    while outbox.queued_batch(away.bob.writer, away.store.feed_id):
        away.deliver()
    away.federation.sync()
    assert tree_of(away.bob) == tree_of(away.alice)


def test_what_was_staged_blindly_shows_when_the_key_comes(federation: TestFederation) -> None:
    """bob may write and not read: what he queued shows as soon as he may read too."""
    alice, bob = federation.catalogs["alice"], federation.add("bob")
    store = datastores.create_datastore(alice.writer, b"/box", 0, 0, {})
    datastores.grant(alice.writer, b"/box", [feed_pb2.WRITE], "bob@media.collective")
    federation.sync()
    (number, *_) = inode_numbers.lease_numbers(alice.writer, store.feed_id, BOB, 1)
    create = feed_pb2.Create(parent=1, name=b"gift", inode=number, mode=0o100644)
    staged = submit_pb2.StagedOperation(operation=feed_pb2.TreeOperation(id=operation_id(BOB), create=create))
    (row,) = outbox.enqueue(bob.writer, store.feed_id, [staged], now=1e9)
    with pytest.raises(Refused):
        bob.reader.tree.list(bob.reader.tree.resolve(b"/box").ino)
    datastores.grant(alice.writer, b"/box", [feed_pb2.READ], "bob@media.collective")
    federation.sync()
    assert [name for name, _ in bob.reader.tree.list(bob.reader.tree.resolve(b"/box").ino)] == [b"gift"]
    assert [one.number for one in outbox.queued_batch(bob.writer, store.feed_id)] == [row]


@pytest.mark.parametrize("tree_comes_later", [False, True])
def test_a_change_that_came_back_in_a_snapshot_is_not_queued_any_more(away: Away, tree_comes_later: bool) -> None:
    """Its entry never comes: bob's home would show his content for ever, whatever is written after it."""
    alice, bob, store = away.alice, away.bob, away.store.feed_id
    away.put(b"/media/hers/film", b"his")
    assert away.deliver() == ["APPLIED"]
    put(alice, b"/media/hers/film", b"later")
    away.put(b"/media/waits", b"1")
    base = fold(alice.writer, store).seq
    for encrypted in (False, True):
        blocks = blocks_here(alice.database, store, base, encrypted=encrypted)
        keep_blocks(bob.database, store, base, blocks, encrypted=encrypted)
    list(start_from(bob.writer, store, alice.own_domain, base, with_encrypted=not tree_comes_later))
    list(open_base(bob.writer, store))
    assert (away.read(b"/media/hers/film"), away.read(b"/media/waits")) == (b"later", b"1")
    assert not outbox.awaits_entry(bob.writer, store)


def queue_files(away: Away, count: int) -> list[int]:
    staged = [submit_pb2.StagedOperation() for _ in range(count)]
    for one, inode in zip(
        staged, inode_numbers.take_numbers(away.bob.writer, away.store.feed_id, count) or (), strict=True
    ):
        create = feed_pb2.Create(parent=1, name=b"%d" % inode, inode=inode, mode=0o100644)
        one.operation.CopyFrom(feed_pb2.TreeOperation(id=operation_id(BOB), create=create))
    return outbox.enqueue(away.bob.writer, away.store.feed_id, staged, now=away.now())


def test_queueing_does_not_read_the_queue(away: Away) -> None:
    def cost() -> int:
        with away.bob.database.change():
            return steps(away.bob, lambda: (queue_files(away, 1), outbox.stores_with_work(away.bob.writer)))

    short = cost()
    queue_files(away, 900)
    assert cost() < 2 * short


def test_the_limit_of_the_queue_counts_only_what_is_in_it(away: Away, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outbox, "MAX_QUEUED_PER_STORE", 3)
    _, second, _ = queue_files(away, 3)
    away.bob.database.execute("DELETE FROM staged WHERE number = ?", second)
    queue_files(away, 1)
    with pytest.raises(Full, match="3 changes wait"):
        queue_files(away, 1)


@pytest.mark.parametrize("places", [[0], [50], [99], [0, 1, 30, 70, 99]])
def test_a_change_may_leave_the_queue_at_any_place(away: Away, places: list[int]) -> None:
    numbers = queue_files(away, 100)
    before, going = tree_of(away.bob), [numbers[place] for place in places]
    outbox.note_outcomes(
        away.bob.writer, going, [submit_pb2.OperationOutcome(outcome=submit_pb2.REFUSED)] * len(going), now=0.0
    )
    refused = {row.path for row in outbox.pending(away.bob.writer) if row.state == "refused"}
    assert outbox.discard(away.bob.writer, going) == len(refused) == len(places)
    assert tree_of(away.bob).keys() == before.keys() - refused


async def test_each_round_looks_at_one_page_of_refusals(away: Away, monkeypatch: pytest.MonkeyPatch) -> None:
    """Those that stay hold up no others."""
    monkeypatch.setattr(outbox, "REFUSED_PER_PAGE", 2)
    numbers = queue_files(away, 5)
    away.bob.database.execute("UPDATE staged SET state = 'refused', shown = number <= ?", numbers[1])
    sender = OutboxSender(away.bob, Mock(), lambda owner: 0)
    for left in (5, 3, 2, 2):
        await sender.tick()
        assert len(outbox.pending(away.bob.writer)) == left


async def test_an_absent_owner_is_not_logged_at_each_retry(away: Away, monkeypatch: pytest.MonkeyPatch) -> None:
    queue_files(away, 1)
    reply = submit_pb2.SubmitReply(outcomes=[submit_pb2.OperationOutcome(outcome=submit_pb2.APPLIED)])
    calls = Mock(call=AsyncMock(side_effect=[*[Unreachable("alice is away")] * 5, reply]))
    away.bob.observer = log = Mock()
    monkeypatch.setattr(OutboxSender, "_pause", AsyncMock())
    sender = OutboxSender(away.bob, calls, lambda owner: 0)
    await sender.tick()
    await away.bob.notifier.wait_past(away.bob.reader.change_counter(), 10)
    await sender.close()
    assert calls.call.call_count == 6
    assert [call.args[0] for call in log.mock_calls].count("forward.waiting") == 1


def test_readers_keep_no_queued_contents_in_memory(away: Away) -> None:
    contents = {b"/media/%d" % number: os.urandom(4096) for number in range(100)}
    with away.bob.database.change():
        for path, data in contents.items():
            away.put(path, data)
    with closing(Reader.open(away.bob.database.path, BOB)) as beside:
        tracemalloc.start()
        beside.tree.resolve(b"/media/0")
        kept_bytes, _ = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        assert kept_bytes < 3000 * len(contents)
        assert {path: away.read(path, beside) for path in contents} == contents


def test_a_queued_file_takes_a_reader_less_than_a_kilobyte(away: Away) -> None:
    count = len(queue_files(away, 900))
    with closing(Reader.open(away.bob.database.path, BOB)) as beside:
        tracemalloc.start()
        beside.tree.resolve(b"/media")
        beside.database.memo().clear()
        gc.collect()  # empties the free lists
        kept_bytes, _ = tracemalloc.get_traced_memory()
        tracemalloc.stop()
    assert kept_bytes < 1000 * count


def test_a_reader_follows_a_new_change_without_visiting_the_others(away: Away) -> None:
    def cost() -> int:
        away.bob.reader.tree.resolve(b"/media")
        queue_files(away, 1)
        return steps(away.bob, lambda: away.bob.reader.tree.resolve(b"/media"))

    queue_files(away, 1)
    short = cost()
    queue_files(away, 900)
    assert cost() < 2 * short


def test_pending_reads_the_beginning_of_a_long_queue(away: Away, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outbox, "PENDING_LOOKAHEAD", 5)
    queue_files(away, 10)
    short = steps(away.bob, lambda: outbox.pending(away.bob.writer, 5))
    queue_files(away, 900)
    assert steps(away.bob, lambda: outbox.pending(away.bob.writer, 5)) < 2 * short


def test_a_refused_file_is_listed_where_the_whole_queue_leaves_it(away: Away, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outbox, "PENDING_LOOKAHEAD", 0)
    _, file = away.put(b"/media/old/file", b"his")
    away.ask(control_pb2.MovePath(source=b"/media/old", destination=b"/media/new"))
    outbox.note_outcomes(away.bob.writer, [file], [submit_pb2.OperationOutcome(outcome=submit_pb2.REFUSED)], now=0.0)
    assert outbox.pending(away.bob.writer, 1)[-1].path == b"/media/new/file"


@pytest.mark.parametrize("seed", range(3))
def test_changes_leave_a_queue_of_many_pages_in_any_order(
    away: Away, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(joined_tree, "ROWS_PER_LOOK", 4)
    rng, committed = random.Random(seed), tree_of(away.bob).keys()
    for _ in range(10):
        queue_files(away, 12)
        shown = away.bob.database.rows("SELECT number, operation FROM staged WHERE shown")
        names = {submit_pb2.StagedOperation.FromString(raw).operation.create.name for _, raw in shown}
        assert tree_of(away.bob).keys() - committed == {b"/media/" + name for name in names}
        going = [number for number, _ in rng.sample(shown, 7)]
        away.bob.database.execute_many("UPDATE staged SET state = 'refused', shown = 0 WHERE number = ?", zip(going))
        outbox.discard(away.bob.writer, going[:4])


def test_contents_stay_readable_while_the_queue_drains(away: Away, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each content leaves the queue before the rename of its file."""
    monkeypatch.setattr(joined_tree, "ROWS_PER_LOOK", 2)
    names = [b"a", b"bb", b"ccc", b"dddd"]
    for name in names:
        away.put(b"/media/" + name, name)
    for name in names:
        away.ask(control_pb2.MovePath(source=b"/media/" + name, destination=b"/media/hers/" + name))
    assert away.read(b"/media/hers/a") == b"a"
    while away.deliver(limit=3):
        away.federation.sync()
        assert [away.read(b"/media/hers/" + name) for name in names] == names
    put(away.alice, b"/media/a", b"hers")
    away.federation.sync()
    assert away.read(b"/media/a") == b"hers"


@pytest.fixture
def long_queues(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every change but the first is deferred."""
    monkeypatch.setattr(joined_tree, "ROWS_PER_LOOK", 1)
    monkeypatch.setattr(joined_tree, "MAX_ROWS_REAPPLIED", 1)


def test_another_datastore_is_read_without_the_queue(away: Away) -> None:
    def cost() -> int:
        return steps(away.bob, lambda: joined_tree.JoinedTree(away.bob.reader).find(b"/his/file"))

    datastores.create_datastore(away.bob.writer, b"/his", 0, 0, {})
    queue_files(away, 1)
    short = cost()
    queue_files(away, 300)
    assert cost() < 2 * short


def test_only_the_changes_that_a_path_depends_on_are_laid_on(away: Away, long_queues: None) -> None:
    for path in (b"/media/a/1", b"/media/b/1", b"/media/b/2", b"/media/a/2"):
        away.put(path, path)
    away.bob.reader.tree.forget()
    assert away.read(b"/media/a/2") == b"/media/a/2"
    assert len(away.bob.reader.tree._overlay) == 4  # both folders, and the files of one


def test_a_walk_through_a_long_queue_keeps_few_changes_in_memory(
    away: Away, long_queues: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(joined_tree, "MAX_ROWS_LOADED", 5)
    paths = [b"/media/%d/%d" % (folder, file) for folder in range(8) for file in range(8)]
    with away.bob.database.change():
        for path in paths:
            away.put(path, path)
    for path in paths:
        assert away.read(path) == path
        assert len(away.bob.reader.tree._overlay) <= len(paths) * 2 // 3


def test_a_large_queued_folder_is_not_loaded_anew_for_each_file(
    away: Away, long_queues: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(joined_tree, "MAX_ROWS_LOADED", 5)
    queue_files(away, 30)
    away.bob.reader.tree.resolve(b"/media")
    overlay = away.bob.reader.tree._overlay
    tree_of(away.bob)
    assert away.bob.reader.tree._overlay is overlay


def test_a_path_through_several_large_folders_is_not_loaded_anew_for_each_file(
    away: Away, long_queues: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    folders = [b"/media" + b"/in" * depth for depth in range(1, 5)]
    put(away.alice, folders[-1] + b"/hers", b"")
    away.federation.sync()
    with away.bob.database.change():
        paths = [b"%s/%d" % (folder, file) for folder in folders for file in range(40)]
        for path in paths:
            away.put(path, b"")
    monkeypatch.setattr(joined_tree, "MAX_ROWS_LOADED", 5)
    applied = create_autospec(QueuedStore._lay_on, side_effect=QueuedStore._lay_on)
    monkeypatch.setattr(QueuedStore, "_lay_on", applied)
    tree = joined_tree.JoinedTree(away.bob.reader)
    for path in paths[-40:]:
        tree.resolve(path)
    assert applied.call_count < 5 * len(paths)


def test_a_mount_leaves_no_changes_for_later(away: Away, long_queues: None) -> None:
    """Films would pause while a listing loads them."""
    tree = joined_tree.JoinedTree(away.bob.reader)
    away.put(b"/media/a/1", b"")
    tree.load_eagerly()
    assert len(tree._overlay) == 2
    away.put(b"/media/b/1", b"")
    tree.get(tree.root().ino)
    assert len(tree._overlay) == 4


def test_a_deferred_move_sees_the_moves_before_it(away: Away, long_queues: None) -> None:
    """The two name no common inode, but without the first the second would put a folder below itself."""
    put(away.alice, b"/media/a/b/c/d/file", b"")
    away.federation.sync()
    away.put(b"/media/first", b"")
    away.ask(control_pb2.MovePath(source=b"/media/a/b/c", destination=b"/media/hers/c"))
    away.ask(control_pb2.MovePath(source=b"/media/a", destination=b"/media/hers/c/d/a"))
    away.bob.reader.tree.forget()
    assert away.bob.reader.tree.find(b"/media/a") is None


@pytest.mark.parametrize("step", ["take_deferred", "_lay_on"])
def test_changes_that_drain_during_a_lookup_are_shown(
    away: Away, long_queues: None, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    """The folder is in the overlay, and the create of its file leaves the queue before it is laid on."""
    away.put(b"/media/new/a", b"his")
    away.ask(control_pb2.MovePath(source=b"/media/new/a", destination=b"/media/new/b"))
    tree, original = away.bob.reader.tree, getattr(QueuedStore, step)
    folder = tree.resolve(b"/media/new")

    def drain_first(*arguments: object, **options: object) -> object:
        monkeypatch.setattr(QueuedStore, step, original)
        with ThreadPoolExecutor(1) as writer:
            writer.submit(away.deliver, limit=2).result()
            writer.submit(away.federation.sync).result()
        return original(*arguments, **options)

    tree.forget()
    tree.resolve(b"/media")
    monkeypatch.setattr(QueuedStore, step, drain_first)
    assert tree.lookup(folder.ino, b"b").size_bytes == 3


@pytest.mark.parametrize("process", ["coordinator", "mount"])
async def test_a_drained_queue_is_freed(away: Away, long_queues: None, process: str) -> None:
    queue_files(away, 5)
    tree_of(away.bob)
    overlay = weakref.ref(away.bob.reader.tree._overlay)
    away.deliver()
    away.federation.sync()
    if process == "coordinator":
        await OutboxSender(away.bob, Mock(), lambda owner: 0).tick()
    else:
        tree_of(away.bob)
    assert overlay() is None


def test_a_saved_file_does_not_have_all_refused_changes_laid_on_again(away: Away, long_queues: None) -> None:
    for name in (b"a", b"b", b"c"):
        numbers = away.put(b"/media/" + name, b"refused")
        outbox.note_outcomes(
            away.bob.writer, numbers, [submit_pb2.OperationOutcome(outcome=submit_pb2.REFUSED)], now=0.0
        )
    tree = joined_tree.JoinedTree(away.bob.reader)
    away.put(b"/media/new", b"his")
    tree.resolve(b"/media/new")
    overlay = tree._overlay
    away.deliver()
    away.federation.sync()
    tree.resolve(b"/media/new")
    assert tree._overlay is overlay


def test_deferred_changes_are_laid_on_once_after_an_earlier_one_has_drained(away: Away, long_queues: None) -> None:
    put(away.alice, b"/media/other/file", b"")
    away.federation.sync()
    away.put(b"/media/first", b"")
    away.put(b"/media/other/drains", b"")
    away.put(b"/media/hers/a", b"old")
    with closing(Reader.open(away.bob.database.path, BOB)) as mount:
        mount.tree.resolve(b"/media/hers")
        away.ask(control_pb2.MovePath(source=b"/media/hers/a", destination=b"/media/other/a"))
        mount.tree.resolve(b"/media")
        away.deliver(limit=2)
        away.federation.sync()
        assert away.read(b"/media/other/a", mount) == b"old"


def test_a_read_transaction_leaves_no_old_answer_behind(away: Away) -> None:
    count = "SELECT count(*) FROM staged"
    with closing(Reader.open(away.bob.database.path, BOB)) as mount:
        with mount.database.read_transaction():
            assert mount.database.value(count) == 0
            away.put(b"/media/new", b"")
            assert mount.database.value(count) == 0
        assert mount.database.value(count) == 1


def test_a_queued_move_does_not_hide_the_size_of_a_later_content(away: Away) -> None:
    away.ask(control_pb2.MovePath(source=b"/media/hers/film", destination=b"/media/film"))
    assert away.read(b"/media/film") == b"film"
    put(away.alice, b"/media/hers/film", b"longer film")
    away.federation.sync()
    tree = away.bob.reader.tree
    assert tree.resolve(b"/media/film").size_bytes == len(away.read(b"/media/film")) == len(b"longer film")


@pytest.mark.parametrize("is_removed", [True, False])
def test_a_put_with_only_a_new_mode_survives_a_change_that_its_home_had_missed(away: Away, is_removed: bool) -> None:
    path = b"/media/letter"
    put(away.alice, path, b"first")
    away.federation.sync()
    if is_removed:
        commit_path(away.alice, operation_id(), control_pb2.RemovePath(path=path), "")
    else:
        put(away.alice, path, b"second")
    stale, content = away.bob.reader.tree.resolve(path), feed_pb2.Content(size_bytes=5, inline=b"first")
    away.ask(
        control_pb2.PutFile(
            path=path, mode=0o600, content=content, mtime_nanoseconds=stale.mtime_ns, expected_inode=stale.number
        )
    )
    away.deliver()
    kept = [away.read(name, away.alice.reader) for name in tree_of(away.alice) if b"conflict bob" in name]
    assert kept == [b"first"]
