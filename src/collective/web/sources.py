"""The data of the web pages, as functions that the coordinator provides."""

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from collective.core.clock import Clock
from collective.net.paths.choice import PathView
from collective.transfer.peers.answer_times import PathTimes

Report = Mapping[str, Any]
"""The status document (`health/report`): the same that `collective status --json` prints."""
FRESH_SECONDS = 4.0  # below the 5 s in which a page is brought up to date


@dataclass(frozen=True)
class StatusSources:
    """`report` and `access` may be called as often as one likes, see `SharedReport`.

    `not_ready` says why the coordinator cannot serve its home yet, "" when it can. `token` is the secret in the
    dashboard's link, "" while there is none. `access` gives invites, grants, the progress of copies
    (`health/access_document`) and what mounts say of themselves.
    """

    report: Callable[[], Awaitable[Report]]
    not_ready: Callable[[], str]
    token: Callable[[], str]
    access: Callable[[], Awaitable[Report]]
    now: Callable[[], float]  # seconds since 1970
    answer_times: Callable[[], Mapping[tuple[str, str], PathTimes]]  # by member and kind of path
    paths: Callable[[], Iterable[tuple[str, PathView]]]  # to each member's coordinator
    calls: Callable[[], Mapping[tuple[str, str], int]]  # answered, by method and result


class SharedReport:
    """Shares one result of `look` among all callers within a few seconds: in a home with millions of files it takes up
    to a second."""

    def __init__(self, look: Callable[[], Awaitable[Report]], clock: Clock) -> None:
        self._look = look
        self._clock = clock
        self._lock = asyncio.Lock()
        self._made_at = -math.inf
        self._report: Report = {}

    async def __call__(self) -> Report:
        async with self._lock:
            if self._clock.monotonic() - self._made_at >= FRESH_SECONDS:
                self._report = await self._look()
                self._made_at = self._clock.monotonic()
            return self._report
