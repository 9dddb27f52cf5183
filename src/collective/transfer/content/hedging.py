"""Hedged requests: asks one holder after the other, and the next one early when an answer is late.

A call is late after several times its holder's usual answer. A late call to a near holder is hedged at once. One to a
distant holder may wait for a full line, over which a hedge would bring all bytes twice. It is hedged only if the holder

    is silent    none of its bytes arrive (`net/data/silence`)
    is stuck     it answers much later calls (`line_rate`)
    is slower    than one that is not being asked (`holder_speeds`)

A near holder behind a thin line counts as distant (`thin_lines`).

A holder that was unreachable may be back, so it can be the hedge again. The request fails once each holder has failed.

The caller supplies the calls: nothing here touches a socket or a buffer.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass

from collective.core.errors import CollectiveError, Unreachable
from collective.transfer.content.holder import HEDGE_MOST_SECONDS, Holder
from collective.transfer.content.short_reads import LOOK_SECONDS
from collective.transfer.content.version_holders import HolderTracker, VersionHolders
from collective.transfer.content.version_pages import KnownChunk

QUIET_SECONDS = 0.7  # TCP sends a lost packet again sooner, also through a router's full buffer
RETRY_SECONDS = 2.0  # before a holder that failed is asked again: each attempt dials, and is logged
SILENT, STUCK, SLOWER = "it is silent", "it answers only later reads", "another one is faster"


@dataclass(slots=True)
class HedgedRequest:
    """One request to the holders of a version; `chunk` is what it asks for, if that is known."""

    tracker: HolderTracker
    holders: VersionHolders
    chunk: KnownChunk | None

    async def run[Answer](
        self, ask: Callable[[Holder], Coroutine[object, object, Answer]], accept: Callable[[Answer], Awaitable[None]]
    ) -> dict[str, CollectiveError] | None:
        """None once `accept`, which gets one answer at a time, has taken one; else what was raised, by member."""
        waiting = self.holders.all()
        holder_count = len({*waiting})
        running: dict[asyncio.Task[Answer], Holder] = {}
        failures: dict[str, CollectiveError] = {}
        reason = None  # to ask the next holder early
        hedged: set[Holder] = set()

        async def succeeds(holder: Holder, answer: Awaitable[Answer]) -> bool:
            try:
                await accept(await answer)
            except CollectiveError as error:
                failures[holder.domain] = error.bare()  # else its frames keep the reader's memory
                self.tracker.failed(holder, error, self.chunk)
                if isinstance(error, Unreachable):
                    waiting.append(holder)
                return False
            return True

        try:
            while len(failures) < holder_count:
                if reason or not running:
                    holder = waiting.pop(0)
                    if not waiting and not running:  # no holder could overtake it: no task is needed
                        return None if await succeeds(holder, ask(holder)) else failures
                    running[asyncio.create_task(ask(holder))] = holder
                is_retry = bool(waiting) and waiting[0].domain in failures
                reason = await self.wait(running, waiting, RETRY_SECONDS if is_retry else 0.0)
                if reason in (SILENT, STUCK) and not is_retry:
                    hedged.update(running.values())
                    for holder in running.values():
                        # a late page shows a busy coordinator, which reads with a ticket do not need
                        if self.chunk is not None or holder.opened is None:
                            self.tracker.back_off(holder, reason)
                for task in [task for task in running if task.done()]:
                    if await succeeds(holder := running.pop(task), task):
                        if holder in hedged and running:  # the other one may be far slower
                            self.tracker.end_back_off(holder.domain)
                        return None
        finally:
            for task in running:
                task.cancel()
        return failures

    async def wait[Answer](
        self, running: dict[asyncio.Task[Answer], Holder], others: list[Holder], least_seconds: float = 0.0
    ) -> str | None:
        """None as soon as a call has ended; else why it is time to ask the first of `others`, which it may reorder."""
        *_, last = running.values()
        asked_at = self.tracker.clock.monotonic()
        seconds = max(least_seconds, *(holder.patience_seconds for holder in running.values())) if others else None
        while not (await asyncio.wait(running, timeout=seconds, return_when=asyncio.FIRST_COMPLETED))[0]:
            if others and (reason := self._reason_to_hedge(last, asked_at, others)):
                return reason
            seconds = LOOK_SECONDS
        return None

    def _reason_to_hedge(self, late: Holder, asked_at: float, others: list[Holder]) -> str | None:
        rate, speeds = self.tracker.rate_of(late), self.tracker.speeds
        if rate is None or self.tracker.connections.quiet_seconds(late.sender) > QUIET_SECONDS:
            return SILENT
        if rate.is_overtaken(asked_at + HEDGE_MOST_SECONDS):
            return STUCK
        speeds.waited(late.domain, asked_at, self.holders.other_whole_copies, self.chunk)
        for at, other in enumerate(others):
            is_slower = speeds.fastest_first([late.domain, other.domain])[0] == other.domain
            if is_slower and self.holders.all()[:1] == [other]:
                others.insert(0, others.pop(at))
                return SLOWER
        return None
