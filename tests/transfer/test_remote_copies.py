"""Which holders send how much of a file, over lines in virtual time."""

import asyncio
from collections import Counter
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock, patch

import pytest
from simulation.loop import VirtualLoop

from collective.chunks import chunk_id, hash_segments
from collective.core.errors import Corrupt, Full, Unreachable
from collective.core.layout import CHUNK_SIZE_BYTES, ENCRYPTED_SEGMENT_BYTES, ChunkReference, encode_page
from collective.transfer.content.holder import Holder
from collective.transfer.content.routes import CALL_TIMEOUT_SECONDS
from collective.transfer.replicas.forwarding import Forwarded, RemoteCopies
from collective.wire.control_pb2 import OfferCopyReply, OpenVersionReply

ID = b"c" * 32


class Holders:
    """With so many Mbit/s each, and round trips of 40 ms. A segment begins with its number."""

    def __init__(self, **mbit: float) -> None:
        self.mbit, self.present, self.broken = mbit, {*mbit, "partial"}, set()
        self.reads, self.sent_bytes, self.checked, self.free_at = Counter(), Counter(), set(), Counter()
        self.silent_until, self.with_ticket = Counter(), {}

    def monotonic(self) -> float:
        return asyncio.get_running_loop().time()

    async def read(self, name: str, first: int, count: int, into: memoryview, check: bool) -> tuple[int, int]:
        self.reads[name] += 1
        self.checked |= {name} if check else set()
        ends = max(self.free_at[name], self.monotonic() + 0.04) + len(into) / (self.mbit[name] * 125_000)
        if max(ends, self.silent_until[name]) > self.monotonic() + CALL_TIMEOUT_SECONDS:
            await asyncio.sleep(CALL_TIMEOUT_SECONDS)
            raise Unreachable("no answer in time")
        self.free_at[name] = ends
        await asyncio.sleep(ends - self.monotonic())
        self.sent_bytes[name] += len(into)
        into[::ENCRYPTED_SEGMENT_BYTES] = b"\xff" * count if name in self.broken else bytes(range(first, first + count))
        return 0, len(into)

    def seconds_for(self, files: int, chunks: int, size_bytes: int = CHUNK_SIZE_BYTES, at_once: int = 1) -> float:
        reader = SimpleNamespace(
            holders=lambda *_: sorted({*self.mbit} - {"partial"}), partial_holders=lambda *_: ["partial"]
        )
        catalog = SimpleNamespace(reader=reader, own_domain="own", clock=self)
        remote, left = RemoteCopies(catalog, None, None, None, self.present), iter(range(files))
        pages = [encode_page([ChunkReference(ID, size_bytes)])]

        async def store(id_: bytes, encrypted: memoryview) -> None:
            numbers = encrypted[::ENCRYPTED_SEGMENT_BYTES]
            if numbers != bytes(range(len(numbers))):
                raise Corrupt("not the chunk")
            numbers[:] = b"\xff" * len(numbers)

        async def fetch() -> None:
            for _ in left:
                sizes = [size async for size in remote.bring((b"", b""), pages, [(ID, size_bytes)] * chunks, store)]
                assert sizes == [size_bytes] * chunks

        async def fetch_all() -> float:
            await asyncio.gather(*(fetch() for _ in range(at_once)))
            return self.monotonic()

        def read(holder: Holder, *wanted: Any, hashes: bool, check: bool = False) -> Any:
            return self.read(holder.domain, *wanted[-3:], check)

        async def ready(holder: Holder, *, with_content: bool) -> OpenVersionReply:
            return OpenVersionReply(sealed=self.with_ticket.get(holder.domain))

        with patch.multiple(Holder, read=read, ready=ready), asyncio.Runner(loop_factory=VirtualLoop) as runner:
            return runner.run(fetch_all())


def ideal_seconds(chunks: int, mbit: float) -> float:
    return chunks * CHUNK_SIZE_BYTES / (mbit * 125_000)


@pytest.mark.parametrize("mbit", [(20, 20), (10, 50), (50, 1), (0.5, 50), (0.5, 0.5), (5, 10, 20, 40)])
@pytest.mark.parametrize("files", [1, 4])
def test_the_lines_of_all_holders_add_up(mbit: tuple[float, ...], files: int) -> None:
    holders = Holders(**dict(zip("abcd", mbit, strict=False)))
    assert holders.seconds_for(files, 24 // files, at_once=files) < 1.2 * ideal_seconds(24, sum(mbit))
    assert holders.sent_bytes.total() == 24 * CHUNK_SIZE_BYTES


def test_at_most_four_holders_send_at_once() -> None:
    assert Holders(**dict.fromkeys("abcdef", 5)).seconds_for(1, 8) > ideal_seconds(8, 20)


def test_a_fast_line_spares_the_other_holders() -> None:
    holders = Holders(dsl=20, fibre=900)
    holders.seconds_for(1, 8)
    assert holders.sent_bytes["dsl"] < CHUNK_SIZE_BYTES / 2


def test_small_files_come_from_the_faster_holder() -> None:
    holders = Holders(slow=2, fast=20)
    holders.seconds_for(20, 1, 100_000)
    assert holders.reads == {"slow": 1, "fast": 19}


def test_a_small_file_comes_with_its_ticket_and_a_broken_one_is_reported() -> None:
    holders = Holders(broken=20, whole=20)
    holders.with_ticket = {"broken": b"\xff" * 5000, "whole": bytes(5000)}
    holders.seconds_for(3, 1, 5000)
    assert (holders.reads, holders.checked) == ({"broken": 1}, {"broken"})


def test_a_holder_that_was_not_heard_gets_no_stripe_but_a_file_while_the_other_is_busy() -> None:
    holders = Holders(a=20, b=20)
    holders.present.clear()
    holders.seconds_for(1, 2)
    assert not holders.reads["b"]
    holders.free_at.clear()
    assert holders.seconds_for(2, 4, at_once=2) < 1.2 * ideal_seconds(8, 40)


@pytest.mark.parametrize("size_bytes", [20_000, 3_000_000])
def test_a_holder_whose_node_hangs_costs_many_files_one_timeout(size_bytes: int) -> None:
    holders = Holders(hung=20, other=20)
    holders.silent_until["hung"] = 1e9
    holders.seconds_for(20, 1, size_bytes)
    assert holders.reads["hung"] == 1


def test_a_holder_that_failed_is_asked_after_one_with_a_part() -> None:
    holders = Holders(hung=20, partial=20)
    holders.silent_until["hung"] = 1e9
    holders.seconds_for(1, 4)
    assert holders.reads["hung"] == 1


def test_a_holder_that_failed_is_used_again_within_a_file() -> None:
    holders = Holders(fast=50, slow=2)
    holders.silent_until["fast"] = 30
    assert holders.seconds_for(1, 20) < 170


@pytest.mark.parametrize("broken", "ab")
def test_a_broken_stripe_is_reported_and_the_chunk_read_from_the_other_holder(broken: str) -> None:
    """Also if the holder goes on sending wrong bytes."""
    holders = Holders(a=20, b=10)
    holders.broken = {broken}
    holders.seconds_for(1, 8)
    assert broken in holders.checked
    assert holders.sent_bytes.total() < 11 * CHUNK_SIZE_BYTES


async def test_a_chunk_that_is_lost_for_good_is_not_transferred_again(monkeypatch: pytest.MonkeyPatch) -> None:
    asked = []

    async def read_verified(holder: Holder, *place: Any, salvage: bool) -> tuple[bytes, bytes]:
        asked.append(place[-1])
        if place[-1] == 2:
            raise Corrupt("broken")
        return b"", bytes(ENCRYPTED_SEGMENT_BYTES)

    monkeypatch.setattr(Holder, "read_verified", read_verified)
    for method in ("holders", "sources"):
        monkeypatch.setattr(RemoteCopies, method, Mock(return_value=[]))
    remote, chunk = RemoteCopies(SimpleNamespace(clock=None, own_domain="own"), None, None, None), (ID, 300_000)
    for _ in range(2):
        with pytest.raises(Unreachable, match="nowhere to be had"):
            await anext(remote.bring((b"", b""), [encode_page([ChunkReference(*chunk)])], [chunk], AsyncMock()))
    assert asked == [0, 1, 2, 2]


class TestForwarding:
    """Three chunks of a file, which the first holder has broken."""

    @pytest.fixture(autouse=True)
    def homes(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.chunks = {chunk_id(hash_segments(chunk)): chunk for chunk in (bytes([n]) * 100_000 for n in (1, 2, 3))}
        self.asked = asyncio.Queue()
        self.host = AsyncMock(present=AsyncMock(return_value=set()))

        async def read(holder: Holder, id_: bytes, *wanted: Any, **_: bool) -> None:
            if holder.domain == "whole":
                wanted[-1][:] = self.chunks[id_]
                self.asked.put_nowait(id_)

        monkeypatch.setattr(Holder, "read", read)
        for method in ("holders", "sources"):
            monkeypatch.setattr(RemoteCopies, method, Mock(return_value=["broken", "whole"]))
        monkeypatch.setattr(RemoteCopies, "_client", Mock(return_value=self.host))

    async def forward(self) -> list[int]:
        sizes = [(id_, len(chunk)) for id_, chunk in self.chunks.items()]
        file = Forwarded((b"", b""), [encode_page([ChunkReference(*chunk) for chunk in sizes])], sizes)
        remote = RemoteCopies(SimpleNamespace(clock=Holders()), None, None, None)
        async with asyncio.timeout(30):
            return [size async for size in remote.send([file], OfferCopyReply())]

    async def test_the_next_chunk_is_read_while_one_is_sent(self) -> None:
        read, sent = [], []

        async def send_many(batch: dict[bytes, memoryview]) -> None:
            while len(read) < min(len(sent) + 2, 3):
                read.append(await self.asked.get())
            sent.extend((id_, bytes(chunk)) for id_, chunk in batch.items())

        self.host.send_many = send_many
        assert await self.forward() == [100_000] * 3
        assert sent == [*self.chunks.items()]

    async def test_a_full_host_ends_the_reading(self) -> None:
        self.host.send_many.side_effect = Full("the storage is full")
        with pytest.raises(Full):
            await self.forward()
        assert asyncio.all_tasks() == {asyncio.current_task()}
        self.host.aclose.assert_awaited_once()
