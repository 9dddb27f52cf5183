"""The frames that wait to be written: whole, in order, in slices, as fast as the transport takes them.

The parts of a large frame are never copied together (those of a small one are: one TLS record instead of two). The
memory of a body belongs to the sender until `sent` is called. A sender that cannot wait so long calls `give_up`: a
frame that has not begun is taken back, and of one that has begun the rest is copied, because it must be completed.
"""

from collections import deque
from collections.abc import Buffer, Callable, Sequence

from collective.core.sizes import KIB
from collective.core.versions import DATA_PROTOCOL
from collective.net.data.frames import FrameKind, pack_header

SLICE_BYTES = 64 * KIB  # at once: the reader decrypts one while the next is encrypted (1 MiB: +20 % over 256 KiB)
JOINED_BYTES = 16 * KIB  # up to one TLS record a frame is written in one piece


def as_views(body: Buffer | Sequence[Buffer]) -> list[memoryview]:
    """The body as byte views, empty ones left out."""
    parts = body if isinstance(body, list | tuple) else (body,)
    return [view for view in (memoryview(part).cast("B") for part in parts) if len(view)]


class OutgoingFrame:
    """One frame on its way; `begun` once a byte of it was handed to the transport."""

    __slots__ = ("begun", "sent", "size_bytes", "views")

    def __init__(self, front: bytes, views: list[memoryview], sent: Callable[[], None] | None) -> None:
        self.size_bytes = len(front) + sum(map(len, views))
        self.begun = False
        self.sent = sent
        if self.size_bytes <= JOINED_BYTES:
            self.views = deque((memoryview(b"".join((front, *views))),))
        else:
            self.views = deque((memoryview(front), *views))

    def next_slice(self) -> memoryview:
        """The next bytes to write; the frame is complete when `views` is empty afterwards."""
        self.begun = True
        view = self.views[0]
        if len(view) <= SLICE_BYTES:
            return self.views.popleft()
        self.views[0] = view[SLICE_BYTES:]
        return view[:SLICE_BYTES]


class SendQueue:
    """Frames for one transport's `write`. Written bytes are encrypted at once, so they need their memory no longer."""

    def __init__(self) -> None:
        self._frames: deque[OutgoingFrame] = deque()
        self._write: Callable[[memoryview], None] | None = None
        self._paused = False
        self.backlog_bytes = 0  # of frames not written whole
        self._has_moved = True  # since `stalled_seconds` was asked: a write reads no clock
        self._moved_at = 0.0

    def attach(self, write: Callable[[memoryview], None]) -> None:
        """From now on there is a transport."""
        self._write = write
        self._pump()

    def detach(self) -> None:
        """The transport is gone; nothing is written any more and all memory is let go."""
        self._write = None
        self._frames.clear()
        self.backlog_bytes = 0

    @property
    def is_free(self) -> bool:
        """Whether a frame would be written at once."""
        return not self._frames and not self._paused and self._write is not None

    def write_at_once(self, frame: memoryview) -> None:
        """Write a whole frame past the queue, which `is_free`; its memory is not needed any longer than this."""
        assert self._write is not None
        self._has_moved = True
        self._write(frame)

    def stalled_seconds(self, now: float) -> float:
        """For how long frames have waited and nothing was written; its precision is the interval between calls."""
        if self._has_moved or not self.backlog_bytes:
            self._has_moved, self._moved_at = False, now
        return now - self._moved_at

    def send(
        self,
        kind: FrameKind,
        method: int,
        call_id: int,
        head: bytes,
        views: list[memoryview],
        sent: Callable[[], None] | None = None,
    ) -> OutgoingFrame:
        """Make a frame and `put` it; `sent` is called when its last byte was written."""
        header = pack_header(kind, DATA_PROTOCOL.newest, method, call_id, len(head), sum(map(len, views)))
        return self.put(OutgoingFrame(header + head, views, sent))

    def put(self, frame: OutgoingFrame) -> OutgoingFrame:
        """Queue a frame and write what can be written now."""
        self._frames.append(frame)
        self.backlog_bytes += frame.size_bytes
        self._pump()
        return frame

    def give_up(self, frame: OutgoingFrame) -> bool:
        """Let go of the sender's memory. True when the frame was taken back whole, so that it is never seen."""
        if frame not in self._frames:
            return False
        if frame.begun:
            frame.views = deque(memoryview(bytes(view)) for view in frame.views)
            return False
        self._frames.remove(frame)
        self.backlog_bytes -= frame.size_bytes
        return True

    def pause(self) -> None:
        self._paused = True

    def resume(self) -> None:
        self._paused = False
        self._pump()

    def _pump(self) -> None:
        while self._frames and not self._paused and self._write is not None:
            frame = self._frames[0]
            self._has_moved = True
            self._write(frame.next_slice())
            if not frame.views and self._frames:
                self._frames.popleft()
                self.backlog_bytes -= frame.size_bytes
                if frame.sent is not None:
                    frame.sent()
