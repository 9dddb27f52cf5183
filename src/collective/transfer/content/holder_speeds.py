"""Finds out which distant holder sends fastest: one home has DSL, and the other fibre.

1. While answers of a holder queue up, its line or the reader's is full, and what arrives is the holder's speed.
2. Then another holder of that version is probed in the background, with about as much as arrives in a second.
3. Readers ask the faster one from then on. If the reader's own line is the limit, the probe cannot win.
4. When a speed has halved, probes are repeated soon, then ever more rarely: the last one may have met a full line, and
   the holder may recover.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from math import ceil, inf
from typing import NamedTuple

from collective.core.errors import CollectiveError
from collective.core.layout import SEGMENT_BYTES, encrypted_size, segment_count
from collective.core.tasks import Tasks, run_all
from collective.transfer.content.holder import SMALL_SEGMENTS, Holder
from collective.transfer.content.version_pages import KnownChunk

SAMPLE_SECONDS = 1.5
GAP_SECONDS = 0.1  # between two waits of one sample, at most
PROBE_SOON_SECONDS, PROBE_AGAIN_SECONDS = 2.0, 300.0
PROBE_SECONDS = 0.5  # what the last round of a probe would take at the speed to beat
PROBE_PARTS = (8, 4, 2, 1)  # its rounds ask for 1/8, 1/4, 1/2 and all of that, as TCP slow start does
MOST_PROBE_CALLS = 16  # of a round
MARGIN = 1.2  # a probe has to be so many times as fast


class _Sample(NamedTuple):
    began: float
    received_bytes: int  # by then
    waited_until: float


class HolderSpeeds:
    """Of one process. `received_bytes` counts what has come from a member; `on_faster` gets one whose probe won. Its
    owner cancels the `tasks`."""

    def __init__(
        self, now: Callable[[], float], received_bytes: Callable[[str], int], on_faster: Callable[[str], object]
    ) -> None:
        self._now = now
        self._on_faster = on_faster
        self._received_bytes = received_bytes
        self._speeds: dict[str, float] = {}  # by member, in bytes per second
        self._measured_at: dict[str, float] = {}
        self._peaks: dict[str, float] = {}  # the highest speeds since each last halved
        self._changed_at = -inf  # when a speed halved or a probe won: the cause may be over soon
        self._samples: dict[str, _Sample] = {}
        self._is_probing = False
        self.tasks = Tasks()

    def fastest_first(self, domains: Sequence[str]) -> Sequence[str]:
        """The order stays as long as the first one has kept no reader waiting."""
        if not domains or domains[0] not in self._speeds:
            return domains
        return sorted(domains, key=lambda domain: -self._speeds.get(domain, 0.0))

    def waited(
        self, domain: str, since: float, holders: Callable[[], Iterable[Holder]], chunk: KnownChunk | None
    ) -> None:
        """A call has waited behind other bytes from this member. One of `holders` may be probed with the chunk."""
        now, sample = self._now(), self._samples.get(domain)
        if sample is None or since > sample.waited_until + GAP_SECONDS or self._is_probing:
            self._samples[domain] = _Sample(now, self._received_bytes(domain), now)
        elif now - sample.began < SAMPLE_SECONDS:
            self._samples[domain] = sample._replace(waited_until=now)
        else:
            del self._samples[domain]
            speed = (self._received_bytes(domain) - sample.received_bytes) / (now - sample.began)
            if speed <= 0:
                return  # a connection was replaced, and its count is gone
            self._speeds[domain], self._measured_at[domain] = speed, now
            self._peaks[domain] = max(speed, self._peaks.get(domain, 0.0))
            if speed < self._peaks[domain] / 2:
                self._peaks[domain], self._changed_at = speed, now
            rest_seconds = min(max((now - self._changed_at) / 2, PROBE_SOON_SECONDS), PROBE_AGAIN_SECONDS)
            due = [one for one in holders() if now - self._measured_at.get(one.domain, -inf) > rest_seconds]
            if due and chunk is not None:
                self._is_probing, self._measured_at[due[0].domain] = True, now
                self.tasks.start(self._probe(due[0], chunk, speed))

    async def _probe(self, holder: Holder, chunk: KnownChunk, to_beat: float) -> None:
        """The first round may wait for a connection and a disk. After a later one that is slow, no more is asked."""
        try:
            with suppress(CollectiveError):
                for part in PROBE_PARTS:
                    began = self._now()
                    size_bytes = await _read_and_drop(holder, chunk, to_beat * PROBE_SECONDS / part)
                    seconds = max(self._now() - began, 1e-6)
                    if seconds > PROBE_SECONDS and part != PROBE_PARTS[0]:
                        break
                self._speeds[holder.domain] = size_bytes / seconds / MARGIN
                if self._speeds[holder.domain] > to_beat:
                    self._changed_at = self._now()
                    self._on_faster(holder.domain)
        finally:
            self._is_probing = False


async def _read_and_drop(holder: Holder, chunk: KnownChunk, wanted_bytes: float) -> int:
    """Read the chunk's beginning several times at once, which costs its disk nothing; the bytes that came."""
    count = min(SMALL_SEGMENTS, segment_count(chunk.size_bytes), ceil(wanted_bytes / SEGMENT_BYTES))
    into = memoryview(bytearray(encrypted_size(min(count * SEGMENT_BYTES, chunk.size_bytes))))
    calls = min(MOST_PROBE_CALLS, ceil(wanted_bytes / len(into)))
    reads = (holder.read(chunk.id, chunk.page_index, chunk.page, 0, count, into, hashes=False) for _ in range(calls))
    return sum(size_bytes for _, size_bytes in await run_all(reads))
