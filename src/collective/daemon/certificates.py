"""Running processes take over the certificates that the coordinator renews in their home.

Those of a node or client on another machine are renewed when it registers, or late (daemon/late_renewal).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

from collective.core.clock import Clock
from collective.core.errors import CollectiveError
from collective.core.full_seconds import sleep_about
from collective.core.observe import Observer
from collective.identity import Credentials, TrustStore

LOOK_SECONDS = 60.0  # 30 days are left when one is due
CLOCK_SECONDS = 4.0  # sooner when somebody sets the clock, as after many a start, or when no certificate counts
SET_SECONDS = 60.0  # by less it is set all the time


async def until_next_look(
    credentials: Credentials, clock: Clock, seconds: float = LOOK_SECONDS, is_due: Callable[[], bool] = lambda: False
) -> None:
    """Pause between two looks at the certificates of a home; `is_due` ends it."""
    before = clock.wall() - clock.monotonic()
    for _ in range(int(seconds / CLOCK_SECONDS)):
        await sleep_about(CLOCK_SECONDS)
        wall = clock.wall()
        if abs(wall - clock.monotonic() - before) > SET_SECONDS or not credentials.count(wall) or is_due():
            return


async def stay_renewed(
    credentials: Credentials, trust: TrustStore, directory: Path, clock: Clock, observer: Observer
) -> None:
    """Take over what lies in the identity folder, every minute. Ends by cancellation."""
    while True:
        await until_next_look(credentials, clock)
        try:
            if await asyncio.to_thread(credentials.reload, directory):
                trust.set_root(credentials.root)
        except CollectiveError as error:
            observer.warning("certificate.not_taken_over", reason=error.message)
