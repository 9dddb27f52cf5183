"""How fast copies leave this home: within `--bwlimit`, and behind what other members read.

TCP shares an uplink by connections, so copies to three homes would leave a film a quarter of it. Copies therefore get
the uplink's capacity less twice the rate of reads: a reader that needs more doubles its share with each adjustment.
The capacity is the most that both carried together lately. Under a limit that estimate cannot grow, so the limit is
lifted for a tenth of the time, which a player's read-ahead covers.
"""

import asyncio
import math
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from collective.core.clock import Clock
from collective.core.pacing import Waiters
from collective.transfer.nodes.directory import NodeDirectory

ADJUST_SECONDS = 1.0
REST_FACTOR = 10  # times as long as the nodes took to answer: their status lists all chunks that they have lost
WINDOW_SAMPLES = 4  # over which a rate is taken: reads come in bursts
CAPACITY_WINDOWS = 120
STALE_SECONDS = 10.0  # without a sample; then measuring begins anew
PROBE_SAMPLES, CYCLE_SAMPLES = 4, 40
LEAST_SHARE, AWAITED_SHARE = 0.1, 0.5  # of the capacity, for copies; the second while a program waits for one
NOTICED_SHARE = 0.05  # a reader gets so much without help
LEAST_BYTES_PER_SECOND = 20_000  # of a connection: a chunk arrives within the ten spare minutes of its ticket


class SpareCapacity:
    """Estimates the uplink capacity that readers do not use. Pure; times are monotonic seconds."""

    def __init__(self) -> None:
        self._sampled_at = -math.inf
        self._window: deque[tuple[float, int, int]] = deque(maxlen=WINDOW_SAMPLES)  # seconds, copied, read
        self._carried: deque[float] = deque(maxlen=CAPACITY_WINDOWS)  # bytes per second
        self._limited_samples = 0  # in a row
        self._reading = 0.0  # bytes per second

    @property
    def is_probing(self) -> bool:
        """Whether the limit is lifted, to measure the capacity."""
        return self._limited_samples % CYCLE_SAMPLES >= CYCLE_SAMPLES - PROBE_SAMPLES

    def bytes_per_second(self, now: float, least_share: float = LEAST_SHARE) -> float:
        """For all copies together; infinity: no limit."""
        if self.is_probing or not self._limited_samples or now - self._sampled_at > STALE_SECONDS:
            return math.inf
        capacity = max(self._carried)
        return max(capacity - 2 * self._reading, least_share * capacity)

    def sample(self, now: float, copied_bytes: int, read_bytes: int) -> None:
        """Take in what left the home since the last sample."""
        last_seconds, self._sampled_at = now - self._sampled_at, now
        self._window.append((last_seconds, copied_bytes, read_bytes))
        if not 0 < last_seconds <= STALE_SECONDS:
            self._window.clear()
            self._carried.clear()
        is_limited = False
        if len(self._window) == WINDOW_SAMPLES:
            seconds, copied, read = map(sum, zip(*self._window, strict=True))
            self._carried.append((copied + read) / seconds)
            self._reading = max(read / seconds, read_bytes / last_seconds)
            # nodes of earlier releases count no copies
            is_limited = copied > 0 and self._reading > NOTICED_SHARE * max(self._carried)
        self._limited_samples = self._limited_samples + 1 if is_limited else 0


@dataclass
class CopyPacer:
    """Divides the rate evenly among the connections that carry copies, in this process and in the nodes.

    What they leave unused of `bwlimit` is carried over to the next round, so the rate grows until the fast connections
    take what the slow ones cannot.
    """

    nodes: NodeDirectory
    clock: Clock
    bwlimit: Callable[[], int] = lambda: 0  # bytes per second that all copies together may take; 0: no limit
    is_awaited: Callable[[], bool] = lambda: False  # a program waits for a second copy
    _spare: SpareCapacity = field(default_factory=SpareCapacity)
    _connections: Waiters = field(default_factory=Waiters)
    _unused: float = 0.0  # bytes per second

    @contextmanager
    def share(self) -> Iterator[int]:
        """Count one more connection for copies during the block. Yields its initial bytes per second; 0: no limit."""
        with self._connections:
            yield self._apply()

    async def run(self) -> None:
        """Adjust the rate while copies are under way. Rate and counts travel with the nodes' status."""
        uplink, rest_seconds = self.nodes.uplink, 0.0
        while await self._connections.wait():
            began = self.clock.monotonic()
            await asyncio.sleep(ADJUST_SECONDS if self._spare.is_probing else max(ADJUST_SECONDS, rest_seconds))
            if self._connections.count:
                await asyncio.wait([self.nodes.refresh_soon()])
                rest_seconds = min(REST_FACTOR * self.nodes.status_age_seconds, STALE_SECONDS / 2)
                now, copied_bytes = self.clock.monotonic(), uplink.copies.take()
                self._spare.sample(now, copied_bytes, uplink.reads.take())
                self._carry_over(copied_bytes / max(now - began, ADJUST_SECONDS))
                if uplink.bytes_per_second != self._apply():
                    self.nodes.refresh_soon()
            if not self._connections.count:
                self._unused = 0.0

    def _carry_over(self, copied_bytes_per_second: float) -> None:
        # nodes of earlier releases, which report no instance, count no copies
        is_counted = all(node.status.instance_id for node in self.nodes.all() if node.status is not None)
        most = self.bwlimit() * (self._connections.count - 1) if is_counted else 0  # each has the whole limit then
        self._unused = max(0.0, min(self._unused + self.bwlimit() - copied_bytes_per_second, most))

    def _apply(self) -> int:
        connections = max(1, self._connections.count)
        spare = self._spare.bytes_per_second(
            self.clock.monotonic(), AWAITED_SHARE if self.is_awaited() else LEAST_SHARE
        )
        if spare < math.inf:
            self._unused = 0.0  # what copies yield to readers is not made up for
        limit = self.bwlimit() or math.inf
        rate = max(min(spare, limit + self._unused, limit * connections) / connections, LEAST_BYTES_PER_SECOND)
        self.nodes.uplink.limit(each := int(rate) if rate < math.inf else 0)
        return each
