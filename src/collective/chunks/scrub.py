"""Scrubbing: reads every stored chunk from the disk in turn and verifies it, at a bounded rate. Between two
rounds the disk is left alone, so that it can spin down."""

from dataclasses import dataclass

from collective.chunks.store import ChunkStore
from collective.core.disk_errors import is_shortage
from collective.core.errors import CollectiveError, NotFound
from collective.wire import lane_pb2

SAVED_SECONDS = 10.0  # after a pause, at most so much reading is caught up with


@dataclass(frozen=True)
class ScrubFailure:
    """A chunk that did not pass. It is set aside, where the disk allows that, and wanted from another copy."""

    chunk_id: bytes
    reason: str


@dataclass
class Scrubber:
    """Walks a store in id order. `tick` does as much as the rate allows since the one before.

    `bytes_per_second` bounds the reading. `position` is the id checked last (b"" between two rounds). A round
    begins `round_seconds` after the one before began, or at its end if that is later; `wait_seconds` is the time left.
    `finished_at` is when the last round ended, in seconds since 1970; 0 if that is not known.
    """

    store: ChunkStore
    bytes_per_second: float
    round_seconds: float = 0.0
    position: bytes = b""
    wait_seconds: float = 0.0
    finished_at: float = 0.0
    _last: float | None = None
    _allowance: float = 0.0

    def state(self) -> lane_pb2.ScrubState:
        """Ids are hashes, so the position shows how much of a round is done."""
        return lane_pb2.ScrubState(
            done_share=int.from_bytes(self.position[:4]) / 2**32,
            wait_seconds=0.0 if self.position else self.wait_seconds,
            finished_at=self.finished_at,
        )

    def tick(self, now: float, limit: int = 64, wall: float = 0.0) -> list[ScrubFailure]:
        """Check chunks while the allowance lasts, at most `limit` and not past the walk's end. `now` monotonic, `wall`
        in seconds since 1970.

        Blocks on the disk: call it from a thread.
        """
        if self._last is not None:
            earned = (now - self._last) * self.bytes_per_second
            self._allowance = min(self._allowance + earned, self.bytes_per_second * SAVED_SECONDS)
            self.wait_seconds = max(0.0, self.wait_seconds - (now - self._last))
        self._last = now
        if self._allowance <= 0 or (self.wait_seconds and not self.position):
            return []
        try:
            self.store.status()
        except CollectiveError, OSError:
            return []  # the whole disk fails: its chunks are not broken for that, and keep their turn
        findings = []
        for _ in range(limit):
            if self._allowance <= 0:
                break
            before = self.position, self.wait_seconds
            if not self.position:
                self.wait_seconds = self.round_seconds
            following = self.store.chunk_after(self.position)
            if following is None:
                self.position, self.finished_at = b"", wall
                break
            self.position, size = following
            self._allowance -= size
            try:
                self.store.check(self.position)
            except NotFound:
                continue  # set aside by a reader meanwhile
            except CollectiveError as error:
                if is_shortage(error.__cause__):  # the chunk keeps its turn
                    self.position, self.wait_seconds = before
                    break
                findings.append(ScrubFailure(self.position, error.message))
        return findings
