"""Time as an argument: protocol logic takes `now`, its drivers hold a `Clock`."""

from typing import Protocol

CLOCK_STEP_SECONDS = 60.0  # smaller adjustments happen all the time
SKEW_SECONDS = 300.0  # a difference between two clocks that is worth reporting
SKEW_HINT = "set the wrong one: sudo timedatectl set-ntp true"


class Clock(Protocol):
    """Two readings: `wall` in seconds since 1970 (may jump), `monotonic` in seconds (never goes back)."""

    def wall(self) -> float: ...

    def monotonic(self) -> float: ...
