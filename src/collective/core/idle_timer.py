"""Calls a function when something has not been used for a while."""

import asyncio
from collections.abc import Callable


class IdleTimer:
    """Calls `on_idle` once, between `seconds` and twice as long after the last `touch`. Most touches only set a flag,
    and no timer runs while it is idle."""

    def __init__(self, seconds: float, on_idle: Callable[[], None]) -> None:
        self._seconds = seconds
        self._on_idle = on_idle
        self._timer: asyncio.TimerHandle | None = None
        self._was_touched = False  # since the timer was set

    def touch(self) -> None:
        """Note a use. Call it on the event loop."""
        self._was_touched = self._timer is not None
        self._timer = self._timer or asyncio.get_running_loop().call_later(self._seconds, self._expire)

    def _expire(self) -> None:
        self._timer = None
        if self._was_touched:
            self.touch()
        else:
            self._on_idle()
