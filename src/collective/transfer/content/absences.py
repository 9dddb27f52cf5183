"""Remembers since when members have not answered this process. Reads that wait for them count from then."""

from collections.abc import Iterable

from collective.core.clock import Clock
from collective.core.errors import CollectiveError, Unreachable

FORGOTTEN_SECONDS = 300.0  # when no call failed for so long, the member may have been back meanwhile


class Absences:
    """How long each member has been away, by its domain."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._missed: dict[str, tuple[float, float]] = {}  # first and last failure in a row, monotonic

    def failed(self, domain: str, error: CollectiveError) -> None:
        """A call to it failed; any error but Unreachable is an answer."""
        if not isinstance(error, Unreachable):
            self.answered(domain)
            return
        now = self._clock.monotonic()
        since, last = self._missed.get(domain, (now, now))
        self._missed[domain] = (since if last > now - FORGOTTEN_SECONDS else now, now)

    def answered(self, domain: str) -> None:
        self._missed.pop(domain, None)

    def seconds(self, domains: Iterable[str]) -> float:
        """For how long none of them has answered; 0 while one is not known to be away."""
        now = self._clock.monotonic()
        return min((now - self._missed.get(domain, (now, now))[0] for domain in domains), default=0.0)
