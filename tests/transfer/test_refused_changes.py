"""Refused files keep their names and contents together, and stay readable at the home that wrote them."""

import asyncio
import errno
import itertools

import pytest
from support.catalogs import commit_path, operation_id, put
from support.writing import FOLDER, REFUSAL, World, WritingMember

from collective.catalog import DataStore, Inline, datastores
from collective.catalog.commit import dependencies, outbox
from collective.catalog.commit.preconditions import expectation_of
from collective.catalog.deleted_datastores import bring_datastore_back, delete_datastore
from collective.catalog.queries import joined_tree
from collective.catalog.queries.queued_store import QueuedStore
from collective.catalog.rights import revoke
from collective.transfer.writes.outbox_sender import OutboxSender
from collective.wire import control_pb2, feed_pb2, submit_pb2

Staged = submit_pb2.StagedOperation
BOB = "bob@media.collective"


@pytest.fixture
def alice(members: World) -> WritingMember:
    return members.members["alice"]


@pytest.fixture
def bob(members: World) -> WritingMember:
    return members.members["bob"]


@pytest.fixture
async def media(members: World, alice: WritingMember, bob: WritingMember) -> DataStore:
    """alice's, with a quota of 10 bytes; bob may write."""
    settings = control_pb2.CreateDataStoreRequest(path=b"/media", limits={"quota_bytes": 10})
    store = datastores.configure_datastore(alice.catalog.writer, settings)
    datastores.grant(alice.catalog.writer, b"/media", [feed_pb2.READ, feed_pb2.WRITE], BOB)
    members.flow()
    await bob.numbers.tick()
    return store


async def submit(member: WritingMember, store: DataStore, *changes: Staged) -> list[str]:
    reply = await member.submit.submit(store.feed_id, changes, compare_and_set=False)
    return [submit_pb2.Outcome.Name(outcome.outcome) for outcome in reply.outcomes]


def write(member: WritingMember, file: Staged, data: bytes) -> Staged:
    content = feed_pb2.Content(size_bytes=len(data), inline=data)
    return member.change(set_content=feed_pb2.SetContent(inode=file.operation.create.inode, content=content))


def read(member: WritingMember, path: bytes) -> bytes:
    tree = member.catalog.reader.tree
    content = tree.content(tree.resolve(path))
    assert isinstance(content, Inline)
    return content.data


@pytest.mark.parametrize("writer", ["alice", "bob"])
@pytest.mark.parametrize("together", [True, False])
async def test_a_content_stays_with_its_refused_file(
    members: World, media: DataStore, writer: str, together: bool
) -> None:
    member = members.members[writer]
    file = await member.make(media.feed_id, b"text", b"more than the quota")
    edit = write(member, file, b"less")
    for batch in [[file, edit]] if together else [[file], [edit]]:
        assert set(await submit(member, media, *batch)) == {"REFUSED"}
    assert read(member, b"/media/text") == b"less"
    assert "quota" in outbox.pending(member.catalog.writer)[-1].reason
    assert member.names(b"/media") == [b"text"]


async def test_what_is_put_into_a_refused_folder_stays_with_it(
    media: DataStore, alice: WritingMember, bob: WritingMember
) -> None:
    """Also after a restart. Other changes go on."""
    folder = await bob.make(media.feed_id, b"folder", mode=FOLDER)
    revoke(alice.catalog.writer, b"/media", [feed_pb2.WRITE], BOB, now=0.0)
    await submit(bob, media, folder)
    datastores.grant(alice.catalog.writer, b"/media", [feed_pb2.WRITE], BOB)
    await bob.outbox_sender.close()
    bob.submit.outbox_sender = OutboxSender(bob.catalog, bob.outbox_sender.coordinators, bob.outbox_sender.reachable)
    parent = folder.operation.create.inode
    file, other = await bob.make(media.feed_id, b"file", parent=parent), await bob.make(media.feed_id, b"other")
    move = feed_pb2.Rename(
        inode=other.operation.create.inode, from_parent=1, from_name=b"other", to_parent=parent, to_name=b"other"
    )
    outcomes = await submit(bob, media, file, other, write(bob, file, b"text"), bob.change(rename=move))
    assert outcomes == ["REFUSED", "APPLIED", "REFUSED", "REFUSED"]
    assert read(bob, b"/media/folder/file") == b"text"
    assert alice.names(b"/media") == [b"other"]


async def test_a_create_that_succeeds_the_second_time_holds_nothing_back(
    media: DataStore, alice: WritingMember
) -> None:
    put(alice.catalog, b"/media/large", b"0123456789")
    file = await alice.make(media.feed_id, b"text", b"1")
    assert await submit(alice, media, file) == ["REFUSED"]
    commit_path(alice.catalog, operation_id(), control_pb2.RemovePath(path=b"/media/large"), "")
    assert await submit(alice, media, file, write(alice, file, b"2")) == ["APPLIED", "APPLIED"]
    assert await submit(alice, media, write(alice, file, b"3")) == ["APPLIED"]


def remove(alice: WritingMember, path: bytes) -> None:
    commit_path(alice.catalog, operation_id(), control_pb2.RemovePath(path=path, recursive=True), "")


def conflict_files(member: WritingMember, folder: bytes) -> dict[bytes, bytes]:
    """Contents by the names that the files were to have."""
    return {name[: name.index(b" (conflict")]: read(member, folder + b"/" + name) for name in member.names(folder)}


async def test_refused_files_are_shown_when_their_datastore_is_back(
    members: World, media: DataStore, alice: WritingMember, bob: WritingMember
) -> None:
    folder = await bob.make(media.feed_id, b"folder", mode=FOLDER)
    old, new = [await bob.make(media.feed_id, name, parent=folder.operation.create.inode) for name in (b"old", b"new")]
    await submit(bob, media, folder, old)
    remove(alice, b"/media/folder")
    delete_datastore(alice.catalog.writer, b"/media")
    members.flow()
    changes = new, write(bob, new, b"1"), write(bob, old, b"2"), write(bob, old, b"3")
    assert set(await submit(bob, media, *changes)) == {"REFUSED"}
    assert bob.names(b"/") == []
    bring_datastore_back(alice.catalog.writer, b"/media")
    members.flow()
    assert conflict_files(bob, b"/media") == {b"new": b"1", b"old": b"3"}


@pytest.mark.parametrize("order", list(itertools.permutations(["queue", "refuse", "remove"])), ids="-".join)
async def test_a_refused_file_outlasts_its_folder(
    members: World, media: DataStore, alice: WritingMember, bob: WritingMember, order: tuple[str, ...]
) -> None:
    put(alice.catalog, b"/media/a/b/c/hers", b"")
    members.flow()
    writer = bob.catalog.writer
    file = await bob.make(media.feed_id, b"his", b"1", parent=writer.reader.tree.resolve(b"/media/a/b/c").number)
    for step in order:
        if step == "queue":
            outbox.enqueue(writer, media.feed_id, [file], now=0.0)
        elif step == "refuse":
            outbox.keep_refused(writer, media.feed_id, [(file, REFUSAL)], now=0.0)
        else:
            remove(alice, b"/media/a/b")
            members.flow()
        assert bob.names(b"/media") == [b"a"]
    assert conflict_files(bob, b"/media/a") == {b"his": b"1"}


@pytest.mark.parametrize(("remover", "left"), [("alice", {b"text": b"more than the quota"}), ("bob", {})])
async def test_a_refused_content_outlasts_its_file_unless_its_writer_removed_that(
    members: World, media: DataStore, bob: WritingMember, remover: str, left: dict[bytes, bytes]
) -> None:
    file = await bob.make(media.feed_id, b"text")
    assert await submit(bob, media, file, write(bob, file, b"more than the quota")) == ["APPLIED", "REFUSED"]
    assert bob.names(b"/media") == [b"text"]
    member, removal = (
        members.members[remover],
        feed_pb2.Unlink(parent=1, name=b"text", inode=file.operation.create.inode),
    )
    assert await submit(member, media, member.change(unlink=removal)) == ["APPLIED"]
    members.flow()
    assert conflict_files(bob, b"/media") == left


async def test_many_refusals_are_logged_once(media: DataStore, alice: WritingMember, bob: WritingMember) -> None:
    revoke(alice.catalog.writer, b"/media", [feed_pb2.WRITE], BOB, now=0.0)
    for name in (b"a", b"b", b"c"):
        assert await submit(bob, media, await bob.make(media.feed_id, name)) == ["REFUSED"]
    assert len(bob.events.named("forward.refused")) == len(alice.events.named("submit.refused")) == 1


@pytest.mark.parametrize("writer", ["alice", "bob"])
async def test_refused_changes_are_retried_in_order(
    members: World, media: DataStore, alice: WritingMember, writer: str
) -> None:
    """A file saved under a temporary name. The first retry comes too early."""
    member = members.members[writer]
    put(alice.catalog, b"/media/large", b"0123456789")
    file = await member.make(media.feed_id, b".text", b"1")
    inode = file.operation.create.inode
    move = feed_pb2.Rename(inode=inode, from_parent=1, from_name=b".text", to_parent=1, to_name=b"text")
    await submit(member, media, file, write(member, file, b"2"), member.change(rename=move))
    for has_space in (False, True):
        assert read(member, b"/media/.text") == b"2"
        if has_space:
            remove(alice, b"/media/large")
        assert outbox.retry_refused(member.catalog.writer) == 3
        assert read(member, b"/media/text") == b"2"
        await submit(member, media, await member.make(media.feed_id, b"behind %d" % has_space))
    assert read(alice, b"/media/text") == b"2"
    assert outbox.retry_refused(member.catalog.writer) == 0


@pytest.mark.parametrize("writer", ["alice", "bob"])
@pytest.mark.parametrize("together", [True, False])
async def test_a_file_without_its_content_replaces_no_other(
    members: World, media: DataStore, alice: WritingMember, writer: str, together: bool
) -> None:
    member = members.members[writer]
    old, new = await member.make(media.feed_id, b"text", b"old"), await member.make(media.feed_id, b".text")
    await submit(member, media, old, new)
    move = feed_pb2.Rename(from_parent=1, from_name=b".text", to_parent=1, to_name=b"text")
    move.inode, move.replaced_inode = new.operation.create.inode, old.operation.create.inode
    edit, rename = write(member, new, b"more than the quota"), member.change(rename=move)
    for batch in [[edit, rename]] if together else [[edit], [rename]]:
        assert set(await submit(member, media, *batch)) == {"REFUSED"}
    assert (read(alice, b"/media/text"), read(member, b"/media/.text")) == (b"old", b"more than the quota")
    queue = member.catalog.writer
    assert outbox.retry_refused(queue) == 2
    await submit(member, media, await member.make(media.feed_id, b"behind"))
    assert outbox.discard(queue, [outbox.pending(queue)[0].number]) == 1
    assert await retry(member, media) == ["rename"]
    assert read(alice, b"/media/text") == b"old", "nor when that content was discarded"


async def retry(member: WritingMember, store: DataStore) -> list[str]:
    """The kinds of the changes that are refused again."""
    outbox.retry_refused(member.catalog.writer)
    await submit(member, store, member.change(set_attributes=feed_pb2.SetAttributes(inode=1)))
    return [change.change for change in outbox.pending(member.catalog.writer)]


@pytest.mark.parametrize("writer", ["alice", "bob"])
@pytest.mark.parametrize("discards", [[[0, 1]], [[0], [1]], [[1], [0]]])
async def test_a_file_that_was_shrunk_is_saved_once_its_large_contents_are_discarded(
    members: World, media: DataStore, alice: WritingMember, writer: str, discards: list[list[int]]
) -> None:
    member = members.members[writer]
    old, new = await member.make(media.feed_id, b"text", b"old"), await member.make(media.feed_id, b".text")
    move = feed_pb2.Rename(from_parent=1, from_name=b".text", to_parent=1, to_name=b"text")
    move.inode, move.replaced_inode = new.operation.create.inode, old.operation.create.inode
    edits = []
    for before, after in itertools.pairwise([b"", b"more than the quota", b"still too much", b"less"]):
        edits.append(write(member, new, after))
        edits[-1].operation.expectations.append(expectation_of(move.inode, feed_pb2.Content(inline=before)))
    await submit(member, media, old, new, *edits, member.change(rename=move))
    listed = outbox.pending(member.catalog.writer)
    for indices in discards:
        outbox.discard(member.catalog.writer, [listed[index].number for index in indices])
    assert outbox.pending(member.catalog.writer) == listed[2:]
    assert await retry(member, media) == []
    assert (alice.names(b"/media"), read(alice, b"/media/text")) == ([b"text"], b"less")


def unlink(member: WritingMember, file: Staged) -> Staged:
    create = file.operation.create
    change = member.change(unlink=feed_pb2.Unlink(parent=1, name=create.name, inode=create.inode))
    change.operation.expectations.append(expectation_of(create.inode, create.content))
    return change


async def refuse(alice: WritingMember, bob: WritingMember, store: DataStore, change: Staged) -> None:
    revoke(alice.catalog.writer, b"/media", [feed_pb2.WRITE], BOB, now=0.0)
    assert await submit(bob, store, change) == ["REFUSED"]
    datastores.grant(alice.catalog.writer, b"/media", [feed_pb2.WRITE], BOB)


@pytest.mark.parametrize("together", [True, False])
async def test_the_original_of_a_refused_copy_stays_until_it_is_removed_again(
    media: DataStore, bob: WritingMember, together: bool
) -> None:
    original, copy = [await bob.make(media.feed_id, name, b"8 bytes.") for name in (b"original", b"copy")]
    await submit(bob, media, original, other := await bob.make(media.feed_id, b"other", b"1"))
    unrelated = unlink(bob, other)
    for batch in [[copy, unlink(bob, original)]] if together else [[copy], [unlink(bob, original)]]:
        assert set(await submit(bob, media, *batch)) == {"REFUSED"}
    assert await submit(bob, media, unrelated, unlink(bob, original)) == ["APPLIED", "APPLIED"]


async def test_a_file_whose_link_is_refused_keeps_its_name(
    media: DataStore, alice: WritingMember, bob: WritingMember
) -> None:
    await submit(bob, media, file := await bob.make(media.feed_id, b"old", b"text"))
    link = feed_pb2.Link(inode=file.operation.create.inode, parent=1, name=b"new")
    await refuse(alice, bob, media, bob.change(link=link))
    await submit(bob, media, unlink(bob, file))
    await bob.submit.submit(media.feed_id, [unlink(bob, file)], compare_and_set=True)
    assert alice.names(b"/media") == [b"old"]
    outbox.discard(bob.catalog.writer, [outbox.pending(bob.catalog.writer)[0].number])
    assert await retry(bob, media) == ["remove"]


async def test_only_a_removal_that_a_retry_can_make_blocks_its_name(
    media: DataStore, alice: WritingMember, bob: WritingMember
) -> None:
    files = [await bob.make(media.feed_id, name) for name in (b"a", b"b", b"a", b"b")]
    await submit(bob, media, *files[:2])
    await refuse(alice, bob, media, unlink(bob, files[0]))
    remove(alice, b"/media/b")
    assert await submit(bob, media, unlink(bob, files[1]), *files[2:]) == ["REFUSED", "REFUSED", "APPLIED"]


async def test_a_waiting_removal_makes_no_refused_change_needless(media: DataStore, bob: WritingMember) -> None:
    await submit(bob, media, file := await bob.make(media.feed_id, b"text"))
    chmod = bob.change(set_attributes=feed_pb2.SetAttributes(inode=file.operation.create.inode, mode=0o600))
    outbox.keep_refused(bob.catalog.writer, media.feed_id, [(chmod, REFUSAL)], now=0.0)
    outbox.enqueue(bob.catalog.writer, media.feed_id, [unlink(bob, file)], now=0.0)
    assert not outbox.needless_changes(bob.catalog.writer, bob.catalog.reader.store(media.feed_id))


@pytest.mark.parametrize("short_rows", [0, 32])
async def test_a_refused_file_hides_no_later_one_of_its_name(
    members: World, media: DataStore, bob: WritingMember, monkeypatch: pytest.MonkeyPatch, short_rows: int
) -> None:
    alice = members.members["alice"]
    monkeypatch.setattr(joined_tree, "MAX_ROWS_REAPPLIED", short_rows)
    await submit(bob, media, await bob.make(media.feed_id, b"text", b"more than the quota"))
    assert bob.names(b"/media") == [b"text"]
    put(alice.catalog, b"/media/text", b"hers")
    members.flow()
    assert [read(bob, b"/media/" + name) for name in bob.names(b"/media")] == [b"hers", b"more than the quota"]
    commit_path(alice.catalog, operation_id(), control_pb2.MovePath(source=b"/media/text", destination=b"/media/z"), "")
    members.flow()
    assert bob.names(b"/media") == [b"text", b"z"]


async def test_many_refused_files_hide_no_later_mode_of_their_folder(media: DataStore, alice: WritingMember) -> None:
    refused = [(await alice.make(media.feed_id, b"%d" % number), REFUSAL) for number in range(50)]
    outbox.keep_refused(alice.catalog.writer, media.feed_id, refused, now=0.0)
    assert len(alice.names(b"/media")) == 50
    await submit(alice, media, alice.change(set_attributes=feed_pb2.SetAttributes(inode=1, mode=0o701)))
    assert alice.catalog.reader.tree.resolve(b"/media").mode & 0o777 == 0o701


async def test_many_refused_changes_hide_no_replaced_hard_link(media: DataStore, alice: WritingMember) -> None:
    file = await alice.make(media.feed_id, b"text")
    link = alice.change(link=feed_pb2.Link(parent=1, name=b"link", inode=file.operation.create.inode))
    await submit(alice, media, file, link, new := await alice.make(media.feed_id, b"new"))
    refused = [(write(alice, file, b"%d" % number), REFUSAL) for number in range(50)]
    outbox.keep_refused(alice.catalog.writer, media.feed_id, refused, now=0.0)
    assert alice.catalog.reader.tree.resolve(b"/media/text").link_count == 2
    move = feed_pb2.Rename(from_parent=1, from_name=b"new", to_parent=1, to_name=b"link")
    move.inode, move.replaced_inode = new.operation.create.inode, file.operation.create.inode
    assert await submit(alice, media, alice.change(rename=move)) == ["APPLIED"]
    assert alice.catalog.reader.tree.resolve(b"/media/text").link_count == 1


async def test_many_refused_files_are_not_reapplied_after_each_entry(
    media: DataStore, alice: WritingMember, monkeypatch: pytest.MonkeyPatch
) -> None:
    refused = [(await alice.make(media.feed_id, b"%d" % number), REFUSAL) for number in range(50)]
    outbox.keep_refused(alice.catalog.writer, media.feed_id, refused, now=0.0)
    assert len(alice.names(b"/media")) == 50
    monkeypatch.delattr(QueuedStore, "add")
    put(alice.catalog, b"/media/new", b"")
    mode = alice.catalog.reader.tree.resolve(b"/media").mode & 0o777
    as_rsync = feed_pb2.SetAttributes(inode=1, mode=mode, mtime_nanoseconds=1)
    assert await submit(alice, media, alice.change(set_attributes=as_rsync)) == ["APPLIED"]
    assert len(alice.names(b"/media")) == 51


async def test_a_removal_can_be_repeated_after_the_clock_was_set_back(media: DataStore, bob: WritingMember) -> None:
    await submit(bob, media, file := await bob.make(media.feed_id, b"text"))
    refused = unlink(bob, file), submit_pb2.OperationOutcome(outcome=submit_pb2.REFUSED, errno=errno.EACCES)
    outbox.keep_refused(bob.catalog.writer, media.feed_id, [refused], now=bob.catalog.clock.wall() + 3600)
    assert await submit(bob, media, unlink(bob, file)) == ["APPLIED"]


async def test_a_change_depends_on_no_refusal_behind_it(media: DataStore, bob: WritingMember) -> None:
    """So the queue looks when a change whose entry did not arrive is sent again."""
    file, queue = await bob.make(media.feed_id, b"text"), bob.catalog.writer
    outbox.enqueue(queue, media.feed_id, [file], now=0.0)
    outbox.keep_refused(queue, media.feed_id, [(write(bob, file, b"1"), REFUSAL)], now=bob.catalog.clock.wall())
    assert await submit(bob, media, file) == ["APPLIED"]


async def test_other_tasks_run_while_refusals_are_indexed(
    media: DataStore, bob: WritingMember, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dependencies, "ROWS_PER_READ", 1)
    files = [await bob.make(media.feed_id, name) for name in (b"a", b"b", b"c")]
    outbox.keep_refused(bob.catalog.writer, media.feed_id, [(file, REFUSAL) for file in files], now=0.0)
    asyncio.get_running_loop().call_soon((has_run := asyncio.Event()).set)
    await bob.outbox_sender.send_independent(media.feed_id, [write(bob, files[-1], b"1")], pytest.fail)
    assert has_run.is_set()
