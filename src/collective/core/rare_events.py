"""Rate limit for events that a peer can cause at will: logs each kind once a minute, with a count."""

from __future__ import annotations

from collections.abc import Container

from collective.core.clock import Clock
from collective.core.observe import Field, Observer, Severity

EVERY_SECONDS = 60.0
KINDS_REMEMBERED = 256
DISTINCT = ("reason", "error", "peer", "holder")  # fields that make another kind of an event


class RareEvents(Observer):
    """An observer that passes on the first event of a kind, and within a minute no other.

    The next one that is logged has the count in `times`. With `only`, it limits the events of these names alone.
    """

    def __init__(self, observer: Observer, clock: Clock, only: Container[str] | None = None) -> None:
        self._only = only
        self._observer = observer
        self._clock = clock
        self._logged: dict[tuple[Field, ...], tuple[float, int]] = {}  # -> when, how many since

    def event(self, name: str, severity: Severity, **fields: Field) -> None:
        if self._only is not None and name not in self._only:
            self._observer.event(name, severity, **fields)
            return
        now, kind = self._clock.monotonic(), (name, *map(fields.get, DISTINCT))
        at, since = self._logged.get(kind, (-EVERY_SECONDS, 0))
        if now - at < EVERY_SECONDS:
            self._logged[kind] = at, since + 1
            return
        if len(self._logged) >= KINDS_REMEMBERED:
            self._logged.clear()
        self._logged[kind] = now, 0
        self._observer.event(name, severity, **fields, **({"times": since + 1} if since else {}))
