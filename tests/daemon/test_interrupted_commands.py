"""Commands and mounts whose coordinator or ticket ends under them: they go on, or say what may have happened."""

import asyncio
import random
from functools import partial
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from click.testing import CliRunner
from google.protobuf.message import Message
from support.clocks import ManualClock
from support.nodes import CHUNK, SECRET, STORE_ID, STORE_KEY, Parts, RunningNode

from collective.catalog.queries.space_used import QuotaLeft
from collective.cli import versions
from collective.cli.main import collective
from collective.core.errors import Full, Unreachable
from collective.core.layout import encrypted_size
from collective.daemon.commands import portion_upload, put
from collective.daemon.commands.control import new_commit
from collective.daemon.commands.local_tree import read_tree
from collective.daemon.commands.many_files import Progress
from collective.daemon.commands.source_removal import SourceRemoval
from collective.daemon.coordinator_calls import CoordinatorCalls
from collective.daemon.home import Home
from collective.daemon.mount import uploads
from collective.daemon.mount.uploads import Uploader
from collective.identity import ComponentKind
from collective.mount.coordinator_interface import PlainContent
from collective.transfer.api.path_changes import PathChangeService
from collective.wire import control_pb2


def voided_twice(node: RunningNode, size_bytes: int) -> control_pb2.BeginUploadReply:
    """The first two tickets for bytes are void at once."""
    signed, _ = node.office.upload(node.domain, STORE_ID, 1 << 30)
    if size_bytes and node.office.policy_epoch < 3:
        node.office.policy_epoch = node.policy.policy_epoch = node.office.policy_epoch + 1
    return control_pb2.BeginUploadReply(
        store_id=STORE_ID,
        store_secret=SECRET,
        store_key=STORE_KEY,
        chunk_size_bytes=CHUNK,
        signed_ticket=signed,
        nodes=[node.location],
    )


async def test_a_mount_goes_on_when_its_ticket_is_voided(tmp_path: Path) -> None:
    """A program's fsync would fail for lack of rights."""
    parts = Parts()
    node = RunningNode(parts, "alice", tmp_path / "node")
    await node.start()

    async def begin(store_id: bytes, size_bytes: int, needed_bytes: int) -> control_pb2.BeginUploadReply:
        return voided_twice(node, size_bytes)

    async def read(offset: int, out: memoryview) -> None:
        out[:] = b"x" * len(out)

    side = Mock(dial=partial(parts.dial_as, parts.credentials("alice", "client", ComponentKind.CLIENT)))
    uploader = Uploader(side, begin, Mock(monotonic=float))
    try:
        stored = await uploader.upload(PlainContent(STORE_ID, CHUNK, read, [(0, CHUNK)], None))
    finally:
        await uploader.close()
        await node.stop()
    assert (stored.content.size_bytes, node.policy.policy_epoch) == (CHUNK, 3)


async def test_move_keeps_a_source_whose_node_dies_during_the_commit(tmp_path: Path) -> None:
    parts, result, source = Parts(), put.PutResult(), tmp_path / "poster"
    nodes = [RunningNode(parts, "alice", tmp_path / name, name) for name in ("node-01", "node-02")]
    for node in nodes:
        await node.start()
    source.write_bytes(b"x" * 10_000)

    async def answer(method: str, request: Message, *unused: object) -> Message:
        if isinstance(request, control_pb2.BeginUploadRequest):
            return voided_twice(nodes[0], request.size_bytes)
        await nodes.pop(0).stop()
        return control_pb2.CommitReply()

    side = Mock(dial=partial(parts.dial_as, parts.credentials("alice", "client", ComponentKind.CLIENT)))
    control, removal = CoordinatorCalls(answer, Mock()), SourceRemoval(result.left_out)
    moving = put._Put(
        control,
        side,
        Mock(readable=False, feed_id=STORE_ID),
        "",
        put.PutOptions(move=True),
        result,
        Progress(0, Mock()),
        removal,
        0,
        [],
    )
    try:
        await moving.run(list(read_tree(source, b"/media/poster", result.left_out, result.failures)))
    finally:
        await nodes[0].stop()
    assert (removal.kept, source.exists()) == (1, True)


def test_a_spent_quota_does_not_refuse_the_question_that_move_asks_after_its_commit() -> None:
    catalog, standing = Mock(), Mock(size_bytes=10_000)
    catalog.writer.earlier_by_member.quota_left.return_value = QuotaLeft(0, 10_000, "spent", is_spent=True)
    check = partial(PathChangeService(catalog, Mock(), Mock(), Mock(), Mock(), Mock())._check_quota, Mock(), standing)
    check(control_pb2.BeginUploadRequest(size_bytes=5000, needed_bytes=0))
    with pytest.raises(Full):
        check(control_pb2.BeginUploadRequest(size_bytes=5000))


async def test_files_that_are_put_again_need_no_more_of_the_quota(monkeypatch: pytest.MonkeyPatch) -> None:
    catalog, side, file = Mock(), Mock(), Mock(size_bytes=10_000)
    catalog.writer.earlier_by_member.quota_left.return_value = QuotaLeft(0, 20_000, "full", is_spent=False)
    service = PathChangeService(catalog, Mock(), Mock(), Mock(), Mock(), Mock())
    control = Mock(call=AsyncMock(side_effect=lambda asked, _: service._check_quota(Mock(), file, asked)))
    for name in ("UploadPlan", "NodeClient", "_with_existing_format"):
        monkeypatch.setattr(portion_upload, name, Mock(return_value=AsyncMock()))
    monkeypatch.setattr(portion_upload, "missing_bytes", AsyncMock(return_value=0))
    side.reader.tree.resolve.return_value = file
    asked = partial(control_pb2.BeginUploadRequest, size_bytes=20_128)
    await portion_upload._begin(control, side, [file, file], asked())
    with pytest.raises(Full):
        await portion_upload._begin(control, side, [file, Mock(size_bytes=10_001)], asked())


async def test_put_goes_on_when_its_ticket_is_voided(tmp_path: Path) -> None:
    """As it is whenever any member loses READ anywhere; here twice."""
    parts, result, source = Parts(), put.PutResult(), tmp_path / "source"
    node = RunningNode(parts, "alice", tmp_path / "node")
    await node.start()
    source.mkdir()
    for name, size_bytes in (("film", 2 * CHUNK), ("note", 10), ("poster", 10_000)):
        (source / name).write_bytes(random.Random(name).randbytes(size_bytes))

    async def answer(method: str, request: Message, *unused: object) -> Message:
        if not isinstance(request, control_pb2.BeginUploadRequest):
            return control_pb2.CommitReply()
        return voided_twice(node, request.size_bytes)

    side = Mock(dial=partial(parts.dial_as, parts.credentials("alice", "client", ComponentKind.CLIENT)))
    control, advance = CoordinatorCalls(answer, Mock()), Mock()
    files = list(read_tree(source, b"/media/in", result.left_out, result.failures))
    try:
        store, progress = Mock(readable=False, feed_id=STORE_ID), Progress(0, advance)
        await put._Put(control, side, store, "", put.PutOptions(), result, progress, None, 0, []).run(files)
    finally:
        await node.stop()
    assert (list(result.failures.errors), result.files) == ([], 3)
    assert advance.call_args.args[0] == result.bytes


@pytest.mark.parametrize(
    ("asked", "warns"),
    [
        (new_commit(copy_path=control_pb2.CopyPath()), True),
        (control_pb2.RenameDataStoreRequest(), True),
        (control_pb2.EmptyTrashRequest(), True),
        (control_pb2.EmptyTrashRequest(dry_run=True), False),
        (new_commit(check_removal=control_pb2.RemovePath()), False),
        (control_pb2.StatusRequest(), False),
    ],
    ids=["cp", "rename", "empty", "empty-dry-run", "rm-dry-run", "status"],
)
async def test_a_change_whose_answer_is_lost_says_that_it_may_be_done(asked: Message, warns: bool) -> None:
    control = CoordinatorCalls(AsyncMock(side_effect=Unreachable("the connection was closed")), Mock())
    with pytest.raises(Unreachable) as lost:
        await control.call(asked, control_pb2.CommitReply)
    assert ("may have been done" in lost.value.hint) == warns


def test_a_restore_that_is_done_does_not_fail(monkeypatch: pytest.MonkeyPatch) -> None:
    """Whoever ran it again would take it back."""
    monkeypatch.setattr(versions, "current_folder", Mock())
    monkeypatch.setattr(versions, "commit", Mock())
    monkeypatch.setattr(versions, "call", Mock(side_effect=Unreachable("the connection was closed")))
    result = CliRunner().invoke(collective, ["restore", "/media/film"])
    assert (result.exit_code, result.stdout) == (0, "Restored /media/film\n")


async def test_small_files_of_a_mount_never_exceed_their_ticket(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node counts encrypted bytes. A program's fsync would fail for lack of room."""
    monkeypatch.setattr("collective.daemon.mount.uploads.PLAN_BYTES", 30_000)
    parts, noise = Parts(), random.Random(0)
    node = RunningNode(parts, "alice", tmp_path / "node")
    await node.start()

    async def begin(store_id: bytes, size_bytes: int, needed_bytes: int) -> control_pb2.BeginUploadReply:
        reply = voided_twice(node, 0)
        reply.signed_ticket, _ = node.office.upload(node.domain, STORE_ID, encrypted_size(size_bytes))
        return reply

    async def read(offset: int, out: memoryview) -> None:
        out[:] = noise.randbytes(len(out))

    side = Mock(dial=partial(parts.dial_as, parts.credentials("alice", "client", ComponentKind.CLIENT)))
    uploader = Uploader(side, begin, Mock(monotonic=float))
    try:
        for size in (10_000, 10_000, 10_000, 30_000, 40_000):
            stored = await uploader.upload(PlainContent(STORE_ID, size, read, [(0, size)], None))
            assert stored.content.size_bytes == size
    finally:
        await uploader.close()
        await node.stop()


async def test_an_uploader_closes_while_its_uploads_fail(monkeypatch: pytest.MonkeyPatch) -> None:
    """Closing a client fails its upload, which drops its plan."""
    began, closed = asyncio.Barrier(3), asyncio.Event()

    async def upload_content(*arguments: object, **options: object) -> None:
        await began.wait()
        await closed.wait()
        raise Unreachable("the connection is closed")

    async def aclose() -> None:
        closed.set()
        await asyncio.sleep(0)

    monkeypatch.setattr(uploads, "upload_content", upload_content)
    monkeypatch.setattr(uploads, "UploadPlan", Mock())
    monkeypatch.setattr(uploads, "NodeClient", Mock(return_value=Mock(aclose=aclose)))
    uploader = Uploader(Mock(), AsyncMock(), Mock(monotonic=float))
    contents = [PlainContent(store_id, CHUNK, AsyncMock(), [], None) for store_id in (b"one", b"two")]
    failures = asyncio.gather(*map(uploader.upload, contents), return_exceptions=True)
    await began.wait()
    await uploader.close()
    assert [type(failure) for failure in await failures] == [Unreachable, Unreachable]


@pytest.mark.parametrize(("upload_seconds", "counts"), [(100, {2500: 1, 1000: 1}), (0, {300: 11, 600: 10})])
async def test_a_file_that_did_not_fit_is_read_again_when_there_is_space_or_after_a_long_pause(
    upload_seconds: int, counts: dict[int, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    clock, attempts, free_bytes = ManualClock(), [], 20 << 20  # the last pieces of several nodes

    async def begin(store_id: bytes, size_bytes: int, needed_bytes: int) -> Mock:
        if needed_bytes > free_bytes:
            raise Full("said by the coordinator")
        return Mock()

    async def upload_content(*arguments: object, **options: object) -> None:
        attempts.append(clock.monotonic())
        clock.advance(upload_seconds)
        raise Full("said by the node")

    monkeypatch.setattr(uploads, "upload_content", upload_content)
    monkeypatch.setattr(uploads, "UploadPlan", Mock())
    monkeypatch.setattr(uploads, "NodeClient", Mock(return_value=Mock(aclose=AsyncMock())))
    uploader = Uploader(Mock(), begin, clock)

    async def attempts_within(seconds: int) -> int:
        attempts.clear()
        for _ in range(seconds // 5):
            with pytest.raises(Full, match="said by the node"):
                await uploader.upload(PlainContent(STORE_ID, 50 << 30, AsyncMock(), [], None))
            clock.advance(5)
        return len(attempts)

    assert {seconds: await attempts_within(seconds) for seconds in counts} == counts
    free_bytes = 1 << 30
    assert await attempts_within(5) == 1


async def test_a_large_file_that_the_owners_quota_refuses_does_not_end_a_put() -> None:
    control, side, result = Mock(call=AsyncMock(side_effect=Full("quota"))), Mock(), put.PutResult()
    side.reader.tree.resolve.return_value.size_bytes = 0
    store = Mock(feed_id=STORE_ID)
    putting = put._Put(control, side, store, "", put.PutOptions(), result, Progress(0, Mock()), None, 0, [])
    await putting._commit([put.UploadedFile(Mock(source="film", size_bytes=10**9), control_pb2.PutFile(), 0)])
    assert [name for name, _ in result.failures.errors] == ["film"]
    with pytest.raises(Full):
        await putting._commit([put.UploadedFile(Mock(size_bytes=100), control_pb2.PutFile(), 0)])


async def test_a_mount_asks_for_new_nodes_when_one_is_drained(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(uploads, "UploadPlan", Mock())
    monkeypatch.setattr(uploads, "NodeClient", Mock(return_value=Mock(aclose=AsyncMock())))
    home, begin, asked = Home(tmp_path), AsyncMock(), []
    uploader = Uploader(Mock(drain_stamp=home.drain_stamp), begin, ManualClock())
    for draining in (None, None, ["node-02"], None, ["node-02", "node-03"]):
        if draining:
            home.note_draining(draining)
        await uploader._use_plan(STORE_ID, 1)
        asked.append(begin.await_count)
    assert asked == [1, 1, 2, 2, 3]
