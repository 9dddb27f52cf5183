"""Short reads: one or two segments of a chunk, over an open connection; ticket and page go with the first.

One small frame out and one future. The answer is verified and decrypted in the step in which it arrives, into the
reader's memory. One timer serves all of them.

    a short read ends in                 the future's result
    verified bytes                       True
    an error, wrong bytes                False
    silence beyond its holder's usual    False, and the holder is asked last for a while
    waiting behind other bytes           what comes; after HEDGE_MOST_SECONDS False

After False the caller uses the ordinary way (`VersionSource.fill`), which asks again: other holders, other paths to
them. It alone handles silence and failures, and raises their errors.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, replace

from google.protobuf.message import DecodeError

from collective.chunks import HASH_BYTES, SegmentCipher, decrypt_segments, verify_hashes
from collective.core.errors import CollectiveError, Corrupt
from collective.core.layout import SEGMENT_BYTES, encrypted_size
from collective.net.calls import OPEN_READ, READ
from collective.net.data.requests import ShortCall
from collective.transfer.content.holder import HEDGE_MOST_SECONDS, Holder
from collective.transfer.content.routes import TicketedConnection
from collective.wire import lane_pb2

LOOK_SECONDS = 0.1  # how often the timer looks for silent holders


@dataclass(eq=False, slots=True)
class KnownChunk:
    """What a short read needs to know of a chunk; looked up anew after `until` (monotonic), and when a read failed.
    `hashes` is the verified list, empty until the first answer; `page` the one that lists the chunk."""

    id: bytes
    size_bytes: int
    cipher: SegmentCipher
    hashes: bytes
    holder: Holder
    shown: TicketedConnection
    until: float
    page_index: int
    page: bytes
    keep: Callable[[int, bytes, memoryview], None] | None = None
    """For the disk cache: takes the first segment, the hash list and encrypted bytes."""


@dataclass(eq=False, slots=True)
class _Read:
    """One short read under way. `shows`: ticket and page go with it."""

    reads: ShortReads
    chunk: KnownChunk
    first: int
    out: memoryview
    done: asyncio.Future[bool]
    began: float
    shows: bool
    call: ShortCall | None = None

    def arrived(self, head: bytes, body: memoryview) -> None:
        self.reads.ended(self)
        if self.done.done():  # the reader was cancelled: its memory is not ours any more
            return
        try:
            self._open(self._hash_bytes(head), body)
        except (CollectiveError, DecodeError, ValueError):
            self.fail()
        else:
            self.chunk.holder.answered(self.began)
            self.reads.served[self.chunk.holder.domain] += len(self.out)
            self.done.set_result(True)

    def _hash_bytes(self, head: bytes) -> int:
        chunk = self.chunk
        if not self.shows:
            return lane_pb2.ReadReply.FromString(head).hash_bytes
        opened = lane_pb2.OpenReadReply.FromString(head)
        chunk.shown.route.was_shown(chunk.page_index, chunk.shown.connection, opened.handle)
        chunk.shown = replace(chunk.shown, handle=opened.handle)
        return opened.read.hash_bytes

    def _open(self, hash_bytes: int, body: memoryview) -> None:
        """Raises: Corrupt."""
        chunk = self.chunk
        if hash_bytes:
            hashes = bytes(body[:hash_bytes])
            verify_hashes(chunk.id, hashes, encrypted_size(chunk.size_bytes))
            chunk.hashes = hashes
        count = -(-len(self.out) // SEGMENT_BYTES)
        listed = chunk.hashes[self.first * HASH_BYTES : (self.first + count) * HASH_BYTES]
        opened = decrypt_segments(
            chunk.cipher,
            body[hash_bytes:],
            listed,
            first_segment=self.first,
            chunk_size_bytes=chunk.size_bytes,
            out=self.out,
        )
        if opened != len(self.out):
            raise Corrupt("the answer has another length than was asked for")
        if chunk.keep is not None:
            chunk.keep(self.first, chunk.hashes, memoryview(bytes(body[hash_bytes:])))  # it ends with this step

    def failed(self, error: CollectiveError) -> None:
        self.reads.ended(self)
        self.fail()

    def fail(self) -> None:
        """The caller takes the long way."""
        self.chunk.until = 0.0
        if not self.done.done():
            self.done.set_result(False)


class ShortReads:
    """All short reads of one process. `served` counts plain bytes by member; `on_silence` gets holders given up."""

    def __init__(self, now: Callable[[], float], served: Counter[str], on_silence: Callable[[Holder], None]) -> None:
        self.served = served
        self._now = now
        self._on_silence = on_silence
        self._under_way: set[_Read] = set()
        self._timer: asyncio.TimerHandle | None = None

    def begin(self, chunk: KnownChunk, first: int, out: memoryview) -> asyncio.Future[bool] | None:
        """Read whole segments from `first` on into `out`, which is not touched once the future is done, or cancelled.
        None: the connection takes no more now, or the ticket that it was to be shown has ended."""
        loop = asyncio.get_running_loop()
        read = _Read(self, chunk, first, out, loop.create_future(), self._now(), shows=not chunk.shown.handle)
        request = lane_pb2.ReadRequest(
            handle=chunk.shown.handle,
            chunk_id=chunk.id,
            first_segment=first,
            segment_count=-(-len(out) // SEGMENT_BYTES),
            with_hashes=not chunk.hashes,
        )
        if read.shows and chunk.holder.opened is None:
            return None
        if read.shows:
            opening = lane_pb2.OpenReadRequest(present=chunk.holder.ticket(), page_index=chunk.page_index, read=request)
            asked = OPEN_READ.number, opening.SerializeToString(), chunk.page
        else:
            asked = READ.number, request.SerializeToString(), b""
        read.call = chunk.shown.connection.begin_short(*asked, read)
        if read.call is None:
            return None
        self._under_way.add(read)
        if self._timer is None:
            self._timer = loop.call_later(LOOK_SECONDS, self._look)
        return read.done

    def ended(self, read: _Read) -> None:
        """It was answered, or its connection ended."""
        self._under_way.discard(read)

    def close(self) -> None:
        """Callers that still wait get False, and use the ordinary way."""
        for read in list(self._under_way):
            self._give_up(read)
        if self._timer is not None:
            self._timer.cancel()

    def _look(self) -> None:
        now, loop_now = self._now(), asyncio.get_running_loop().time()
        for read in list(self._under_way):
            waited, holder = now - read.began, read.chunk.holder
            is_silent = min(waited, loop_now - read.chunk.shown.connection.heard_at) > holder.patience_seconds
            if is_silent and not read.done.done():
                self._on_silence(holder)
            if is_silent or read.done.done() or waited > HEDGE_MOST_SECONDS:
                self._give_up(read)
        self._timer = asyncio.get_running_loop().call_later(LOOK_SECONDS, self._look) if self._under_way else None

    def _give_up(self, read: _Read) -> None:
        self._under_way.discard(read)
        if read.call is not None:
            read.chunk.shown.connection.give_up_short(read.call)
        read.fail()
