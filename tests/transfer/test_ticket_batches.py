"""Small files that a coordinator fetches at the same time share a call, and fail one by one."""

import asyncio
from collections.abc import AsyncIterator, Coroutine, Iterable
from typing import Any
from unittest.mock import Mock

import pytest
from simulation.loop import VirtualLoop

from collective.core.errors import NotFound, Refused, Unreachable
from collective.net.calls import OPEN_VERSIONS
from collective.transfer.content.ticket_client import TIMEOUT_SECONDS, VERSIONS_PER_BATCH, BatchingTicketProvider
from collective.transfer.replicas.chunk_repair import ChunkRepair
from collective.wire.control_pb2 import OpenVersionReply, OpenVersionRequest, OpenVersionsReply
from collective.wire.lane_pb2 import CallReply

FILES = [b"one", b"two", b"three"]


class Friend:
    """A holder's coordinator. The content of a version is its id."""

    def __init__(self, seconds: float = 0.04, batch_error: Exception | None = None) -> None:
        self.seconds, self.batch_error = seconds, batch_error
        self.batches, self.alone = [], []
        self.connection = Mock(call=self.open_versions)
        connections = Mock(opened=lambda _: self.connection)
        self.provider = BatchingTicketProvider(Mock(call=self.open_version, connections=connections))

    async def open_versions(self, method: int, head: bytes, body: bytes, **_: object) -> Mock:
        request = OPEN_VERSIONS.request.FromString(body)
        assert request.opened == request.version_ids, "for the holder's audit log"
        self.batches.append(list(request.version_ids))
        await asyncio.sleep(self.seconds)
        if self.batch_error:
            raise self.batch_error
        contents = [b"" if id_ == b"gone" else id_ for id_ in request.version_ids]
        versions = [OpenVersionReply(signed_ticket=one, sealed_bytes=len(one)) for one in contents]
        message = OpenVersionsReply(versions=versions).SerializeToString()
        return Mock(head=CallReply(message_bytes=len(message)).SerializeToString(), body=b"".join([message, *contents]))

    async def open_version(self, domain: str, method: Any, request: OpenVersionRequest, seconds: float) -> Any:
        self.alone.append(request.version_id)
        await asyncio.sleep(self.seconds)
        if request.version_id == b"gone":
            raise NotFound("no such version here for you")
        return OpenVersionReply(sealed=request.version_id)

    async def read(self, id_: bytes, domain: str = "bob", store_id: bytes = b"store") -> bytes:
        return (await self.provider.open(domain, store_id, id_, with_content=True)).sealed


def together(works: Iterable[Coroutine[Any, Any, Any]]) -> list[Any]:
    """The result of each, or the type of its error; in virtual time."""

    async def gather() -> list[Any]:
        return await asyncio.gather(*works, return_exceptions=True)

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        return [type(one) if isinstance(one, Exception) else one for one in runner.run(gather())]


def test_calls_for_many_files_overlap() -> None:
    friend, ids = Friend(seconds=1), [b"%d" % n for n in range(VERSIONS_PER_BATCH + 2)]
    assert together(asyncio.wait_for(friend.read(id_), 1.5) for id_ in ids) == ids
    assert (friend.batches, friend.alone) == ([ids[:-2], ids[-2:]], [])


def test_other_holders_and_datastores_share_no_call() -> None:
    friend = Friend()
    assert (
        together(map(friend.read, FILES, ["bob", "bob", "carol"], [b"a", b"b", b"a"], strict=True))
        == friend.alone
        == FILES
    )


@pytest.mark.parametrize(("seconds", "batches"), [(0.04, [FILES]), (0.3, [])])
def test_a_slow_line_carries_no_batches(seconds: float, batches: list[list[bytes]]) -> None:
    friend = Friend(seconds)
    together([friend.read(b"first")])
    assert (together(map(friend.read, FILES)), friend.batches) == (FILES, batches)


def test_a_missing_file_fails_alone() -> None:
    friend = Friend()
    assert together(map(friend.read, [b"gone", *FILES])) == [NotFound, *FILES]
    assert friend.alone == [b"gone"]


@pytest.mark.parametrize("error", [Refused("no right"), Unreachable("this path is silent"), None])
def test_a_holder_that_fails_a_batch_or_knows_none_is_asked_for_each_file(error: Exception | None) -> None:
    friend = Friend(batch_error=error)
    friend.connection.answers.return_value = error is not None
    assert together(map(friend.read, FILES)) == friend.alone == FILES


def test_a_holder_that_hangs_costs_one_timeout() -> None:
    friend = Friend(TIMEOUT_SECONDS, Unreachable("no answer in time"))
    assert together(map(friend.read, FILES)) == [Unreachable] * 3


def test_the_others_go_on_when_the_first_caller_is_cancelled() -> None:
    reads = map(Friend(seconds=1).read, FILES)
    assert together(map(asyncio.wait_for, reads, [0.5, 9, 9], strict=True)) == [TimeoutError, *FILES[1:]]


def test_files_that_waited_for_the_status_of_a_node_still_share_a_call() -> None:
    friend, has_status = Friend(), asyncio.Event()

    async def all_for_writing(*_: object) -> None:
        asyncio.get_running_loop().call_later(0.01, has_status.set)
        await has_status.wait()

    async def bring(version: tuple[bytes, bytes], *_: object) -> AsyncIterator[int]:
        yield len(await friend.read(version[1]))

    repair = ChunkRepair(Mock(), Mock(all_for_writing=all_for_writing), Mock(), Mock(bring=bring))
    assert together(repair._pull((b"store", id_), [(id_, len(id_))], []) for id_ in FILES) == [None] * 3
    assert friend.batches == [FILES]
