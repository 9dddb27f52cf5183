"""Limits the bytes in flight on a thin line, and gives films priority over copies.

A home answers in the order of the requests, so each reader's share of the line is its share of the bytes in flight.
Every content may have a full window in flight. While a film plays, all copies from that home share what films leave of
one window, and at least one fetch: the line stays busy, and no copy stops.

Copies are recognised by the program's name. Their reads do not give them away: a player that gets less than it needs
also reads without a pause.
"""

import asyncio
from dataclasses import dataclass, field

from collective.core.errors import CollectiveError

Done = asyncio.Future[CollectiveError | None]

TURN_SECONDS = 1.5  # without progress: earlier fetches may hang at a home that is away, and this one be in the cache
# not cat, dd or rclone, which also feed players
COPY_PROGRAMS = frozenset({"cp", "mv", "rsync", "tar", "restic", "borg", "md5sum", "sha256sum"})


class FetchQueue:
    """Fetches that wait or are in flight, oldest first, with `size_bytes` in all."""

    __slots__ = ("_sizes", "size_bytes")

    def __init__(self) -> None:
        self._sizes: dict[Done, int] = {}
        self.size_bytes = 0

    def add(self, done: Done, size_bytes: int) -> None:
        self._sizes[done] = size_bytes
        self.size_bytes += size_bytes

    def remove(self, done: Done) -> None:
        self.size_bytes -= self._sizes.pop(done)

    def must_end(self, most_bytes: int) -> Done | None:
        """The fetch after whose end at most `most_bytes` remain queued; None: the queue is that short already."""
        if self.size_bytes > most_bytes:
            for done, size_bytes in reversed(self._sizes.items()):
                if (most_bytes := most_bytes - size_bytes) < 0:
                    return done
        return None

    async def wait_for(self, done: Done) -> None:
        """Wait until that fetch ends, or the queue stalls."""
        while not done.done():
            oldest = next(iter(self._sizes))
            ended, _ = await asyncio.wait({oldest, done}, timeout=TURN_SECONDS, return_when=asyncio.FIRST_COMPLETED)
            if not ended:
                return


@dataclass(slots=True)
class RemoteQueue:
    """The fetches from one distant home; the last one for a film began at `played_at`. `deadlines` are the timeouts of
    the reads that wait for them."""

    films: FetchQueue = field(default_factory=FetchQueue)
    copies: FetchQueue = field(default_factory=FetchQueue)
    played_at: float = float("-inf")
    deadlines: set[asyncio.Timeout] = field(default_factory=set)
