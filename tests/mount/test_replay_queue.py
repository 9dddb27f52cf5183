"""When a batch goes, in virtual time."""

import asyncio
from collections.abc import Sequence
from contextlib import closing
from itertools import pairwise

import pytest
from simulation.loop import VirtualLoop

from collective.core.observe import SILENT
from collective.mount.writeback import send_queue
from collective.mount.writeback.ordering import Keys
from collective.mount.writeback.send_queue import QueuedChange, StoreQueue
from collective.wire import feed_pb2, submit_pb2

STORE_ID = b"store"


class SlowCommitter:
    """Answers after `seconds`; `sent` is (when, how many) of each batch."""

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds
        self.sent: list[tuple[float, int]] = []

    async def submit(
        self, store_id: bytes, operations: Sequence[submit_pb2.StagedOperation], *, compare_and_set: bool
    ) -> Sequence[submit_pb2.OperationOutcome]:
        self.sent.append((round(asyncio.get_running_loop().time(), 3), len(operations)))
        await asyncio.sleep(self.seconds)
        return [submit_pb2.OperationOutcome(outcome=submit_pb2.APPLIED) for _ in operations]


def queue_for(committer: SlowCommitter, *, needs_room: bool = False) -> StoreQueue:
    """A queue without a journal or contents."""

    def ignore(queue: StoreQueue, changes: list[QueuedChange]) -> None:
        pass

    return StoreQueue(
        STORE_ID,
        committer,  # type: ignore[arg-type]
        SILENT,
        _sync_journal=lambda: asyncio.sleep(0),
        _answered=ignore,
        _needs_space=lambda: needs_room,
        _upload_again=ignore,
        _before_sending=ignore,
        _overtakable=lambda queue: (),
        _hurry_uploads=lambda: None,
    )


def sent_by(committer: SlowCommitter, every_seconds: float, operations: int) -> list[tuple[float, int]]:
    """What a program that makes a change every so often has sent."""
    loop = VirtualLoop()

    async def work() -> None:
        queue = queue_for(committer)
        running = asyncio.ensure_future(queue.run())
        for number in range(operations):
            queue.add(QueuedChange([number], submit_pb2.StagedOperation()), Keys((number + 1,)))
            await asyncio.sleep(every_seconds)
        await asyncio.sleep(10)
        running.cancel()
        assert not len(queue)

    try:
        loop.run_until_complete(work())
    finally:
        loop.close()
    assert sum(size for _, size in committer.sent) == operations
    return committer.sent


def test_a_single_change_goes_after_20_ms() -> None:
    assert sent_by(SlowCommitter(0.001), 0.0, 1) == [(0.02, 1)]


def test_a_busy_program_sends_a_second_after_the_first_of_a_batch() -> None:
    """Also when the batch before is answered meanwhile: what waited then does not wait another second."""
    times = [at for at, _ in sent_by(SlowCommitter(0.75), 0.01, 1000)]
    steps = [later - earlier for earlier, later in pairwise(times)]
    assert times[0] == pytest.approx(1.0, abs=0.02)
    assert max(steps) <= 1.02


def test_on_a_slow_machine_short_pauses_end_no_batch() -> None:
    """A batch is dear there, and a program that makes many files waits for a processor now and then."""
    sent = sent_by(SlowCommitter(0.08), 0.035, 60)
    assert len(sent) <= 4


def test_a_batch_that_waited_for_the_one_before_goes_at_once() -> None:
    sent = sent_by(SlowCommitter(1.5), 0.01, 600)
    times = [at for at, _ in sent]
    assert all(later - earlier == pytest.approx(1.5, abs=0.01) for earlier, later in pairwise(times))


def test_a_slow_stream_shares_batches_and_shows_within_a_second() -> None:
    sent = sent_by(SlowCommitter(0.001), 0.1, 600)
    assert [size for _, size in sent[:10]] == [1] * 10
    assert len(sent) < 100
    assert max(later - earlier for (earlier, _), (later, _) in pairwise(sent)) < 0.8


@pytest.mark.parametrize("reason", ["awaited", "large", "journal"])
def test_a_stream_that_would_hold_its_writer_up_is_not_spaced_out(reason: str) -> None:
    committer = SlowCommitter(0.001)

    async def work() -> None:
        queue = queue_for(committer, needs_room=reason == "journal")
        running = asyncio.ensure_future(queue.run())
        for number in range(50):
            staged = submit_pb2.StagedOperation()
            staged.layout.size_bytes = 64 << 20 if reason == "large" else 1
            queue.add(item := QueuedChange([number], staged), Keys((1,)), ready=False)
            queue.make_ready(item)
            await (queue.finished([item.ticket]) if reason == "awaited" else asyncio.sleep(0.1))
        running.cancel()

    with closing(VirtualLoop()) as loop:
        loop.run_until_complete(work())
    assert len(committer.sent) == 50
    assert committer.sent[-1][0] < 5


@pytest.mark.parametrize("change", [{"unlink": {"inode": 2}}, {"rename": {"inode": 2, "replaced_inode": 3}}])
def test_the_release_of_a_lock_file_is_not_spaced_out(change: dict[str, dict[str, int]]) -> None:
    """A program at another home polls its own database, so nothing tells this mount that it waits."""
    committer = SlowCommitter(0.001)

    async def work() -> None:
        queue = queue_for(committer)
        running = asyncio.ensure_future(queue.run())
        for seq in range(50):
            queue.add_operation(seq, feed_pb2.TreeOperation(**change), of_directory=False)
            await asyncio.sleep(0.1)
        running.cancel()

    with closing(VirtualLoop()) as loop:
        loop.run_until_complete(work())
    assert len(committer.sent) == 50


def test_a_full_batch_goes_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(send_queue, "BATCH_OPERATIONS", 10)
    sent = sent_by(SlowCommitter(0.001), 0.001, 100)
    assert [size for _, size in sent] == [10] * 10
    assert sent[-1][0] < 0.15


def copy_tree(
    committer: SlowCommitter, operations: int, every_seconds: float, stuck: int = 0, most: int = 10_000
) -> list[tuple[float, int]]:
    """(time, length of the queue) after each change of a program whose changes depend on each other."""
    seen = []

    async def work() -> None:
        queue = queue_for(committer)
        running = asyncio.ensure_future(queue.run())
        for _ in range(stuck):
            queue.add(QueuedChange([], None), Keys((2,)), ready=False)
        for number in range(operations):
            await queue.throttle(most)
            queue.add(QueuedChange([number], submit_pb2.StagedOperation()), Keys((1,)))
            seen.append((asyncio.get_running_loop().time(), len(queue)))
            await asyncio.sleep(every_seconds)
        running.cancel()
        await asyncio.wait([running])

    with closing(VirtualLoop()) as loop:
        loop.run_until_complete(work())
    return seen


@pytest.fixture
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(send_queue, "BATCH_OPERATIONS", 10)
    monkeypatch.setattr(send_queue, "BACKLOG_OPERATIONS", 200)


def test_changes_that_depend_on_each_other_go_as_fast_as_they_come(small_limits: None) -> None:
    assert max(length for _, length in copy_tree(SlowCommitter(0.01), 1000, 0.01)) < 120


def test_a_fast_program_waits_for_a_slow_coordinator(small_limits: None) -> None:
    seen = copy_tree(SlowCommitter(1.0), 1000, 0.001)
    assert max(length for _, length in seen) == 200
    assert seen[-1][0] == pytest.approx(80, abs=1)  # the coordinator is never idle


def test_a_program_waits_while_a_full_queue_drains_slowly(small_limits: None) -> None:
    assert max(length for _, length in copy_tree(SlowCommitter(20.0), 600, 0.001, most=300)) == 300


def test_changes_pass_a_backlog_that_is_stuck(small_limits: None) -> None:
    seen = copy_tree(SlowCommitter(0.01), 200, 0.001, stuck=1000)
    assert seen[-1][0] < send_queue.THROTTLE_SECONDS + 1


def test_the_backlog_shrinks_after_an_outage(small_limits: None) -> None:
    class Restarting(SlowCommitter):
        async def submit(self, *arguments, **options):
            self.seconds = 0.5 if self.sent else 10
            return await super().submit(*arguments, **options)

    lengths = [length for _, length in copy_tree(Restarting(0), 1500, 0.001)]
    assert max(lengths) == 600
    assert lengths[-1] <= 200


@pytest.mark.parametrize(("upload_seconds", "batches"), [(0.008, [(0.008, 2)]), (1, [(0.02, 1), (1, 1)])])
def test_an_fsync_sends_a_create_with_its_content_if_the_upload_is_quick(upload_seconds, batches) -> None:
    committer = SlowCommitter(0.001)

    async def work() -> None:
        queue = queue_for(committer)
        running = asyncio.ensure_future(queue.run())
        create = feed_pb2.TreeOperation(create={"parent": 1, "name": b"pack", "inode": 2})
        queue.creates[2] = queue.add_operation(1, create, of_directory=False)
        content = QueuedChange([2], submit_pb2.StagedOperation())
        queue.add(content, Keys((2,)), ready=False, holds=True)
        loop.call_later(upload_seconds, queue.make_ready, content)
        await queue.finished([content.ticket])
        running.cancel()

    with closing(VirtualLoop()) as loop:
        loop.run_until_complete(work())
    assert committer.sent == batches
