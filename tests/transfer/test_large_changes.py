"""Folders with thousands of names are removed and copied in turns: what others change goes in between."""

import asyncio
import threading
from collections.abc import Callable
from typing import Any, cast

import pytest
from support.catalogs import commit_path, operation_id, plan_path, put
from support.writing import FOLDER, World, WritingMember

from collective.catalog import datastores
from collective.catalog.commit import outbox
from collective.core import spool
from collective.core.address import FederatedAddress
from collective.core.errors import Conflict, Refused
from collective.net.methods import Caller
from collective.transfer.api.path_changes import OPERATIONS_AT_ONCE, PathChangeService
from collective.wire import control_pb2, feed_pb2

HERE = cast(Caller, cast(Any, type("Local", (), {"identity": None})()))
FILES = 1000


class Turns:
    """The writer thread of a home: how many names each turn changed; `between` is called after each."""

    def __init__(self, member: WritingMember) -> None:
        self.member = member
        self.changed: list[int] = []
        self.between: Callable[[], None] = lambda: None
        member.catalog.write = self.write  # type: ignore[assignment]
        self.service = PathChangeService(
            member.catalog,
            member.submit,
            member.numbers,
            cast(Any, None),
            FederatedAddress("coord", member.domain),
            cast(Any, None),
        )

    async def write(self, change: Callable[[], Any]) -> Any:
        before = self.names()
        result = change()
        self.changed.append(abs(self.names() - before))
        self.between()
        return result

    def names(self) -> int:
        ((count,),) = self.member.catalog.database.rows("SELECT count(*) FROM links")
        return cast(int, count)

    async def commit(self, **change: Any) -> control_pb2.CommitReply:
        return await self.service.commit(HERE, control_pb2.CommitRequest(id=operation_id(), **change))


@pytest.fixture
def turns(members: World) -> Turns:
    """alice's; her /media/many holds a thousand files in ten folders."""
    alice = members.members["alice"]
    datastores.create_datastore(alice.catalog.writer, b"/media", 0, 0, {})
    files = [
        control_pb2.PutFile(path=b"/media/many/%d/%d" % (number % 10, number), make_parents=True)
        for number in range(FILES)
    ]
    commit_path(alice.catalog, operation_id(), control_pb2.PutMany(path=b"/media/many", files=files), "")
    return Turns(alice)


async def test_others_have_their_turn_while_a_large_folder_is_copied_and_removed(turns: Turns) -> None:
    """No turn of the writer changes more than a few hundred names; in the end all are there, or gone."""
    before = turns.names()
    copy = control_pb2.CopyPath(source=b"/media/many", destination=b"/media/copy", recursive=True)
    await turns.commit(copy_path=copy)
    assert turns.names() == 2 * before
    assert turns.member.names(b"/media/copy/7") == turns.member.names(b"/media/many/7")
    await turns.commit(remove_path=control_pb2.RemovePath(path=b"/media/many", recursive=True))
    assert turns.member.names(b"/media") == [b"copy"]
    assert turns.names() == before
    assert max(turns.changed) <= OPERATIONS_AT_ONCE


async def test_pending_is_not_listed_on_the_event_loop(turns: Turns, monkeypatch: pytest.MonkeyPatch) -> None:
    threads = []
    monkeypatch.setattr(outbox, "pending", lambda writer: threads.append(threading.current_thread()) or [])
    await turns.service.list_pending(HERE, control_pb2.ListPendingRequest())
    (thread,) = threads
    assert thread is not threading.current_thread()


def test_a_large_plan_keeps_few_operations_in_memory(turns: Turns, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each takes kilobytes, and a plan may have a million."""
    monkeypatch.setattr(spool, "PAGE_ITEMS", 100)
    remove = control_pb2.RemovePath(path=b"/media/many", recursive=True)
    plan = plan_path(turns.member.catalog.writer, operation_id(), remove, "")
    first = plan.changes[0]
    assert len({one.operation.id.random for one in plan.changes}) > FILES
    assert plan.changes[0] == first
    assert plan.changes[0] is not first


async def test_a_removal_that_was_interrupted_is_simply_done_again(turns: Turns) -> None:
    """What is left is a whole tree: no file without its folder."""
    before = turns.names()
    remove = control_pb2.RemovePath(path=b"/media/many", recursive=True)
    task = asyncio.create_task(turns.commit(remove_path=remove))
    turns.between = lambda: task.cancel() if turns.names() < before else None
    with pytest.raises(asyncio.CancelledError):
        await task
    turns.between = lambda: None
    assert 0 < turns.names() < before
    await turns.commit(remove_path=remove)
    assert turns.member.names(b"/media") == []


async def test_what_somebody_adds_meanwhile_is_not_removed(turns: Turns) -> None:
    """The folder with the new file stays, and whoever removes is told that a part is done."""
    before = turns.names()

    def add() -> None:
        if turns.names() < before:
            turns.between = lambda: None
            new = control_pb2.MakeDirectory(path=b"/media/many/new", mode=FOLDER, parents=True)
            commit_path(turns.member.catalog, operation_id(), new, "")

    turns.between = add
    with pytest.raises(Conflict, match="a part of it is done"):
        await turns.commit(remove_path=control_pb2.RemovePath(path=b"/media/many", recursive=True))
    assert turns.member.names(b"/media/many") == [b"new"]


async def test_a_folder_goes_into_the_datastore_of_a_member_who_is_away(turns: Turns, members: World) -> None:
    """It shows here at once, and there when she is back, each name once."""
    datastores.grant(turns.member.catalog.writer, b"/media", [feed_pb2.READ, feed_pb2.WRITE], "bob@media.collective")
    members.flow()
    bob = Turns(members.members["bob"])
    files = [
        control_pb2.PutFile(path=b"/media/bobs/%d" % number, make_parents=True, mtime_nanoseconds=1)
        for number in range(300)
    ]
    folder = control_pb2.PutMany(path=b"/media/bobs", files=files)
    await bob.service.numbers.fill(bob.member.catalog.reader.tree.datastore_at(b"/media")[0])
    members.away.add("alice")
    reply = await bob.commit(put_many=folder)
    assert reply.staged
    assert (await bob.commit(put_many=folder)).staged, "again: `put --move` would delete what only bob has"
    assert len(bob.member.names(b"/media/bobs")) == 300
    assert turns.member.names(b"/media") == [b"many"]
    members.away.clear()
    await bob.commit(put_many=folder)  # nothing more to do
    while outbox.pending(bob.member.catalog.writer):
        await bob.member.outbox_sender.tick()
        await asyncio.sleep(0)
    members.flow()
    assert turns.member.names(b"/media") == [b"bobs", b"many"]
    assert turns.member.names(b"/media/bobs") == sorted(b"%d" % number for number in range(300))
    assert not (await bob.commit(put_many=folder)).staged


async def test_who_repeats_a_change_that_the_owner_has_done_is_told_that_this_home_is_behind(
    turns: Turns, members: World
) -> None:
    """As after the end of the coordinator that waited for the answer: while none runs, trying again changes nothing."""
    rights = [feed_pb2.READ, feed_pb2.WRITE, feed_pb2.DELETE]
    datastores.grant(turns.member.catalog.writer, b"/media", rights, "bob@media.collective")
    members.flow()
    bob, move = Turns(members.members["bob"]), control_pb2.MovePath(source=b"/media/many", destination=b"/media/more")
    members.flows = False
    await turns.commit(move_path=move)
    with pytest.raises(Conflict, match="has not arrived here"):
        await bob.commit(move_path=move)


async def test_a_request_that_is_sent_again_after_a_part_does_the_rest(turns: Turns) -> None:
    before, count = turns.names(), OPERATIONS_AT_ONCE + 9
    files = [control_pb2.PutFile(path=b"/media/%d" % number, mtime_nanoseconds=1) for number in range(count)]
    request = control_pb2.CommitRequest(id=operation_id(), put_many=control_pb2.PutMany(path=b"/media", files=files))
    task = asyncio.create_task(turns.service.commit(HERE, request))
    turns.between = lambda: task.cancel() if turns.names() > before else None
    with pytest.raises(asyncio.CancelledError):
        await task
    await turns.service.commit(HERE, request)
    assert turns.names() == before + count


async def bobs_turns(members: World, writable: bytes) -> Turns:
    """bob may read alice's /media, which has a file and a folder, and write at a path."""
    alice, bob = members.members["alice"].catalog, members.members["bob"]
    datastores.create_datastore(alice.writer, b"/media", 0, 0, {})
    put(alice, b"/media/film")
    commit_path(alice, operation_id(), control_pb2.MakeDirectory(path=b"/media/bob"), "")
    datastores.grant(alice.writer, b"/media", [feed_pb2.READ], "bob@media.collective")
    datastores.grant(alice.writer, writable, [feed_pb2.WRITE], "bob@media.collective")
    members.flow()
    await bob.numbers.tick()
    return Turns(bob)


async def test_a_queued_request_that_is_sent_again_changes_nothing(members: World) -> None:
    bob = await bobs_turns(members, b"/media")
    members.away.add("alice")
    request = control_pb2.CommitRequest(id=operation_id(), make_directory=control_pb2.MakeDirectory(path=b"/media/new"))
    assert [(await bob.service.commit(HERE, request)).staged for _ in range(2)] == [True, True]
    assert len(outbox.pending(bob.member.catalog.writer)) == 1


async def test_copies_need_the_right_to_write_at_their_destination(members: World) -> None:
    bob = await bobs_turns(members, b"/media/bob")
    put(members.members["alice"].catalog, b"/media/film", b"newer")
    members.flow()
    await bob.commit(copy_path=control_pb2.CopyPath(source=b"/media/film", destination=b"/media/bob"))
    await bob.commit(restore_version=control_pb2.RestoreVersion(path=b"/media/film", destination=b"/media/bob/old"))
    assert members.members["alice"].names(b"/media/bob") == [b"film", b"old"]
    members.away.add("alice")
    with pytest.raises(Refused, match="may not write"):
        await bob.commit(move_path=control_pb2.MovePath(source=b"/media/bob/old", destination=b"/media/old"))


@pytest.mark.parametrize("new", [{"same_file": b"/media/many/1/1"}, {"mode": 0o120777, "symlink_target": b"x"}])
@pytest.mark.parametrize("before", [OPERATIONS_AT_ONCE - 2, OPERATIONS_AT_ONCE - 1])
async def test_another_files_refusal_leaves_no_name_half_replaced(turns: Turns, before: int, new: Any) -> None:
    """It ends the request after its portion."""
    names = turns.member.names(b"/media/many/0")
    files = [control_pb2.PutFile(path=b"/media/%d" % number) for number in range(before)]
    files[0].content.size_bytes = 1  # which it lacks
    files.append(control_pb2.PutFile(path=b"/media/many/0/0", **new))
    with pytest.raises(Refused, match="a part of it is done"):
        await turns.commit(put_many=control_pb2.PutMany(path=b"/media", files=files))
    assert turns.member.names(b"/media/many/0") == names
