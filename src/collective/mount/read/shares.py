"""Limits how far ahead each reader is fetched, so that together they never fetch more than the cache can keep.

A reader is active while it reads again within ACTIVE_SECONDS. Each has the same share: what the cache holds, less the
runs that are being read, divided by all. So no fetch replaces bytes that another reader has not come to yet.
When the cache has no run left for one more reader, that one takes the share of one that closed its file or jumped away,
or else gets only what it asks for. Such a share is not freed sooner, since an NFS server may close after each read.

Pure: `now` is an argument.
"""

from collective.mount.read.read_ahead import RUN_BYTES, Stream

ACTIVE_SECONDS = 5.0  # a player that keeps its own buffer full reads more often
LOOK_SECONDS = 0.5  # between two sweeps for readers that have stopped
SPARE_PART = 8  # one run in so many is left to the readers without a share


class Shares:
    """The active readers of one cache. `maximum_bytes`: the most for one of them."""

    def __init__(self, capacity_bytes: int, maximum_bytes: int) -> None:
        self._runs = capacity_bytes // RUN_BYTES
        self._maximum_bytes = maximum_bytes
        self._active: set[Stream] = set()
        self._looked = float("-inf")

    def window(self, stream: Stream, now: float) -> int:
        """Bytes that may be fetched ahead of this reader, which reads in order and just read."""
        if now - self._looked > LOOK_SECONDS:
            self._looked = now
            self._active = {active for active in self._active if now - active.seen <= ACTIVE_SECONDS}
        if stream not in self._active and len(self._active) >= self._runs - self._runs // SPARE_PART:
            left = next((active for active in self._active if active.is_left), None)
            if left is None:
                return 0
            self.leave(left)
        self._active.add(stream)
        runs = self._runs // len(self._active) - 1  # one is being read
        return min(self._maximum_bytes, max(1, runs) * RUN_BYTES)

    def leave(self, stream: Stream) -> None:
        """This reader needs its share no more."""
        self._active.discard(stream)
