"""Short reads: one or two segments of a chunk, over an open connection; ticket and page go with the first.

One small frame out and one future. The answer is verified and decrypted in the step in which it arrives, into the
reader's memory. One timer serves all of them.

    a short read ends in                 the future's result
    verified bytes                       True
    an error, wrong bytes                False
    silence beyond its holder's usual    False, and the holder is asked last for a while
    waiting behind other bytes           what comes; False once the queue has not moved for HEDGE_MOST_SECONDS

After False the caller uses the ordinary way (`VersionSource.fill`), which asks again: other holders, other paths to
them. It alone handles silence and failures, and raises their errors.
"""

import asyncio
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass

from google.protobuf.message import DecodeError

from collective.core.errors import CollectiveError
from collective.core.layout import SEGMENT_BYTES
from collective.net.calls import OPEN_READ, READ
from collective.net.data.connection import DataConnection
from collective.net.data.requests import Call
from collective.transfer.content.cached_version import CachedVersion
from collective.transfer.content.holder import HEDGE_MOST_SECONDS, Holder
from collective.transfer.content.routes import TicketedConnection
from collective.transfer.content.version_pages import KnownChunk
from collective.wire import lane_pb2

LOOK_SECONDS = 0.1  # how often the timer looks for silent holders


@dataclass(eq=False, slots=True)
class _Read:
    """One short read under way. `shows`: ticket and page go with it."""

    reads: ShortReads
    holder: Holder
    shown: TicketedConnection
    chunk: KnownChunk
    first: int
    out: memoryview
    cached: CachedVersion | None
    done: asyncio.Future[bool]
    began: float
    shows: bool
    queued_seconds: float = 0.0  # behind earlier short reads of its connection

    def arrived(self, head: bytes, body: memoryview) -> None:
        self.reads.under_way.pop(self, None)
        if self.done.done():  # the reader was cancelled: its memory is not ours any more
            return
        try:
            if self.shows:
                opened = lane_pb2.OpenReadReply.FromString(head)
                self.shown.opened(opened.handle, self.chunk.page_index)
                hash_bytes = opened.read.hash_bytes
            else:
                hash_bytes = lane_pb2.ReadReply.FromString(head).hash_bytes
            self.chunk.decrypt(bytes(body[:hash_bytes]), self.first, body[hash_bytes:], self.out)
        except CollectiveError, DecodeError, ValueError:
            self.failed()
            return
        if self.cached is not None:
            self.cached.keep(self.chunk, self.first, memoryview(bytes(body[hash_bytes:])))  # `body` ends with this step
        self.holder.answered(self.began)
        self.reads.served[self.holder.domain] += len(self.out)
        self.done.set_result(True)

    def failed(self, error: CollectiveError | None = None) -> None:
        """The caller takes the long way."""
        self.reads.under_way.pop(self, None)
        if not self.done.done():
            self.done.set_result(False)


class ShortReads:
    """All short reads of one process. `served` counts plain bytes by member; `on_silence` gets holders given up."""

    def __init__(self, now: Callable[[], float], served: Counter[str], on_silence: Callable[[Holder], None]) -> None:
        self.served = served
        self._now = now
        self._on_silence = on_silence
        self.under_way: dict[_Read, Call] = {}
        self._timer: asyncio.TimerHandle | None = None

    def begin(
        self, holder: Holder, chunk: KnownChunk, first: int, out: memoryview, cached: CachedVersion | None
    ) -> asyncio.Future[bool] | None:
        """Read whole segments from `first` on into `out`, which is not touched once the future is done, or cancelled.
        `cached` gets them too. None: the holder has no ticket or no open connection, or that takes no more now."""
        if (shown := holder.shown(chunk.id, chunk.page_index)) is None:
            return None
        loop = asyncio.get_running_loop()
        read = _Read(
            self, holder, shown, chunk, first, out, cached, loop.create_future(), self._now(), not shown.handle
        )
        request = lane_pb2.ReadRequest(
            handle=shown.handle,
            chunk_id=chunk.id,
            first_segment=first,
            segment_count=-(-len(out) // SEGMENT_BYTES),
            with_hashes=not chunk.hashes,
        )
        if read.shows:
            opening = lane_pb2.OpenReadRequest(present=holder.ticket(), page_index=chunk.page_index, read=request)
            asked = OPEN_READ.number, opening.SerializeToString(), chunk.page
        else:
            asked = READ.number, request.SerializeToString(), b""
        if (call := shown.connection.begin_short(*asked, read)) is None:
            return None
        self.under_way[read] = call
        if self._timer is None:
            self._timer = loop.call_later(LOOK_SECONDS, self._look)
        return read.done

    def close(self) -> None:
        """Callers that still wait get False, and use the ordinary way."""
        for read in list(self.under_way):
            self._give_up(read)
        if self._timer is not None:
            self._timer.cancel()

    def _look(self) -> None:
        now, loop_now = self._now(), asyncio.get_running_loop().time()
        oldest: dict[DataConnection, _Read] = {}
        for read in list(self.under_way):
            waited, holder = now - read.began, read.holder
            if (head := oldest.setdefault(read.shown.connection, read)) is not read:
                read.queued_seconds = waited
            is_stuck = min(waited, now - head.began - head.queued_seconds) > HEDGE_MOST_SECONDS
            is_silent = min(waited, loop_now - read.shown.connection.heard_at) > holder.patience_seconds
            if is_silent and not read.done.done():
                self._on_silence(holder)
            if is_silent or read.done.done() or is_stuck:
                self._give_up(read)
        self._timer = asyncio.get_running_loop().call_later(LOOK_SECONDS, self._look) if self.under_way else None

    def _give_up(self, read: _Read) -> None:
        if (call := self.under_way.get(read)) is not None:
            read.shown.connection.give_up_short(call)
        read.failed()
