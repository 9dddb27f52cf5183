"""Finds out which distant holder sends fastest: one home has DSL, and the other fibre.

1. While answers of a holder queue up, its line or the reader's is full, and what arrives is the holder's speed.
2. Then another holder of that version is probed in the background, with about as much as arrives in a second. Once
   readers have found that holder faster themselves, the probe ends. One that hangs yields to a holder never probed.
3. Readers ask the faster one from then on. If the reader's own line is the limit, the probe cannot win.
4. When a speed has halved, probes are repeated soon, then ever more rarely: the last one may have met a full line, and
   the holder may recover.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from math import ceil, inf
from typing import NamedTuple

from collective.core.backoff import Backoff
from collective.core.errors import CollectiveError, Unreachable
from collective.core.layout import SEGMENT_BYTES, encrypted_size, segment_count
from collective.core.tasks import Tasks, run_all
from collective.transfer.content.holder import SMALL_SEGMENTS, Holder
from collective.transfer.content.version_pages import KnownChunk

SAMPLE_SECONDS = 1.5
GAP_SECONDS = 0.1  # between two waits of one sample, at most
PROBE_SOON_SECONDS, PROBE_AGAIN_SECONDS = 1.0, 300.0
PROBE_UNREACHED_SECONDS = 5.0  # doubled each time: the holder may be restarting, or off for days
PROBE_SECONDS = 0.5  # what the last round of a probe would take at the speed to beat
PROBE_LATE_SECONDS = 3.0  # longer than a winning probe takes, unless a disk has to spin up
PROBE_PARTS = (8, 4, 2, 1)  # its rounds ask for 1/8, 1/4, 1/2 and all of that, as TCP slow start does
MOST_PROBE_CALLS = 16  # of a round
REST_SHARE = 0.25  # of the time since the last change: between two probes
DISTURBING_SHARE = 0.25  # of the speed to beat: a faster probe may have slowed the readers down
MARGIN = 1.2  # a probe has to be so many times as fast


class _Sample(NamedTuple):
    began: float
    received_bytes: int  # by then
    waited_until: float


class _Probe(NamedTuple):
    domain: str
    rival: str  # the member to beat
    began: float
    task: asyncio.Task[None]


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
        self._retry_at: dict[str, float] = {}  # of the members that did not answer their last probe
        self._retry_pauses: dict[str, Backoff] = {}  # of those that were unreachable
        self._peaks: dict[str, float] = {}  # the highest speeds since each last halved
        self._changed_at = -inf  # when a speed halved or a probe won: the cause may be over soon
        self._samples: dict[str, _Sample] = {}
        self._probe_running: _Probe | None = None
        self.tasks = Tasks()

    def fastest_first(self, domains: Sequence[str]) -> Sequence[str]:
        """Leading members that have kept no reader waiting stay in front: they are fast enough, or away."""
        for at, domain in enumerate(domains):
            if domain in self._speeds:
                return [*domains[:at], *sorted(domains[at:], key=lambda one: -self._speeds.get(one, 0.0))]
        return domains

    def waited(
        self, domain: str, since: float, holders: Callable[[], Iterable[Holder]], chunk: KnownChunk | None
    ) -> None:
        """A call has waited behind other bytes from this member. One of `holders` may be probed with the chunk."""
        now, sample = self._now(), self._samples.get(domain)
        if sample is None or since > sample.waited_until + GAP_SECONDS:
            self._begin_sample(domain)
        elif now - sample.began < SAMPLE_SECONDS:
            self._samples[domain] = sample._replace(waited_until=now)
        else:
            speed = (self._begin_sample(domain).received_bytes - sample.received_bytes) / (now - sample.began)
            if speed > 0:  # else a connection was replaced, and its count is gone
                self._measured(domain, speed, now)
                if chunk is not None:
                    self._probe_one(holders(), chunk, domain, now)

    def _begin_sample(self, domain: str) -> _Sample:
        self._samples[domain] = _Sample(now := self._now(), self._received_bytes(domain), now)
        return self._samples[domain]

    def _measured(self, domain: str, speed: float, now: float) -> None:
        if probe := self._probe_running:
            if domain != probe.domain:  # the probe may take a part of the reader's line
                speed = max(speed, self._speeds.get(domain, 0.0))
            elif speed > self._speeds[probe.rival]:  # it waits behind the readers, and delays the next probe
                probe.task.cancel()
                self._probe_running, self._changed_at = None, now
                self._on_faster(domain)
        self._speeds[domain], self._measured_at[domain] = speed, now
        self._peaks[domain] = max(speed, self._peaks.get(domain, 0.0))
        if speed < self._peaks[domain] / 2:
            self._peaks[domain], self._changed_at = speed, now

    def _probe_one(self, holders: Iterable[Holder], chunk: KnownChunk, rival: str, now: float) -> None:
        if probe := self._probe_running:
            holders = [one for one in holders if one.domain not in self._measured_at]
            if not holders or now - probe.began < PROBE_LATE_SECONDS:
                return
            probe.task.cancel()
            self._retry_at[probe.domain] = now  # its disk may be awake after the next probe
        rest_seconds = min(max((now - self._changed_at) * REST_SHARE, PROBE_SOON_SECONDS), PROBE_AGAIN_SECONDS)
        if due := [one for one in holders if now > self._due_at(one.domain, rest_seconds)]:
            holder = min(due, key=lambda one: self._measured_at.get(one.domain, -inf))
            self._measured_at[holder.domain] = now
            self._retry_at.pop(holder.domain, None)
            task = self.tasks.start(self._probe(holder, chunk, rival))
            self._probe_running = _Probe(holder.domain, rival, now, task)

    def _due_at(self, domain: str, rest_seconds: float) -> float:
        return min(self._measured_at.get(domain, -inf) + rest_seconds, self._retry_at.get(domain, inf))

    async def _probe(self, holder: Holder, chunk: KnownChunk, rival: str) -> None:
        """The first round may wait for a connection and a disk. After a later one that is slow, no more is asked. What
        the holder sends to readers meanwhile counts too."""
        try:
            for part in PROBE_PARTS:
                began, before = self._now(), self._received_bytes(holder.domain)
                size_bytes = await _read_and_drop(holder, chunk, self._speeds[rival] * PROBE_SECONDS / part)
                seconds = max(self._now() - began, 1e-6)
                if seconds > PROBE_SECONDS and part != PROBE_PARTS[0]:
                    break
            self._retry_pauses.pop(holder.domain, None)
            size_bytes = max(size_bytes, self._received_bytes(holder.domain) - before)
            self._speeds[holder.domain] = size_bytes / seconds / MARGIN
            if size_bytes / seconds > self._speeds[rival] * DISTURBING_SHARE:
                self._begin_sample(rival)
            if self._speeds[holder.domain] > self._speeds[rival]:
                self._changed_at = self._now()
                self._on_faster(holder.domain)
        except CollectiveError as error:
            if isinstance(error, Unreachable):
                pauses = self._retry_pauses.setdefault(
                    holder.domain, Backoff(PROBE_UNREACHED_SECONDS, PROBE_AGAIN_SECONDS)
                )
                self._retry_at[holder.domain] = self._now() + pauses.next()
        self._probe_running = None


async def _read_and_drop(holder: Holder, chunk: KnownChunk, wanted_bytes: float) -> int:
    """Read the chunk's beginning several times at once, which costs its disk nothing; the bytes that came."""
    count = min(SMALL_SEGMENTS, segment_count(chunk.size_bytes), ceil(wanted_bytes / SEGMENT_BYTES))
    into = memoryview(bytearray(encrypted_size(min(count * SEGMENT_BYTES, chunk.size_bytes))))
    calls = min(MOST_PROBE_CALLS, ceil(wanted_bytes / len(into)))
    reads = (holder.read(chunk.id, chunk.page_index, chunk.page, 0, count, into, hashes=False) for _ in range(calls))
    return sum(size_bytes for _, size_bytes in await run_all(reads))
