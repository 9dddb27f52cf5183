"""Rate limit for events that recur, or that a peer can cause at will: logs each kind now and then, with a count."""

from collections.abc import Container
from dataclasses import dataclass

from collective.core.backoff import Backoff
from collective.core.clock import Clock
from collective.core.observe import Field, Observer, Severity

EVERY_SECONDS = 60.0
LONGEST_SECONDS = 3600.0  # between two lines about something that lasts
QUIET_SECONDS = 600.0  # without an event of a kind; then the next one is news
KINDS_REMEMBERED = 256
DISTINCT = ("reason", "error", "peer", "holder", "member")  # fields that make another kind of an event


@dataclass
class _Kind:
    """Times in monotonic seconds."""

    seen_at: float
    pause: Backoff
    count: int = 0  # since the last one that was logged


class RareEvents(Observer):
    """An observer that passes on the first event of a kind, and then one after pauses that grow from a minute to an
    hour. The pauses of errors do not grow: a person looks for them right after a program has failed.

    The next one that is logged has the count in `times`. With `only`, it limits the events of these names alone.
    """

    def __init__(self, observer: Observer, clock: Clock, only: Container[str] | None = None) -> None:
        self._only = only
        self._observer = observer
        self._clock = clock
        self._kinds: dict[tuple[Field, ...], _Kind] = {}

    def event(self, name: str, severity: Severity, **fields: Field) -> None:
        if self._only is not None and name not in self._only:
            self._observer.event(name, severity, **fields)
            return
        now, key = self._clock.monotonic(), (name, *map(fields.get, DISTINCT))
        if (kind := self._kinds.get(key)) is None:
            if len(self._kinds) >= KINDS_REMEMBERED:
                self._kinds.clear()
            longest_seconds = EVERY_SECONDS if severity == "error" else LONGEST_SECONDS
            kind = self._kinds[key] = _Kind(now, Backoff(EVERY_SECONDS, longest_seconds))
        is_news = now - kind.seen_at >= QUIET_SECONDS
        kind.seen_at, kind.count = now, kind.count + 1
        if is_news:
            kind.pause.reset()
        if is_news or kind.pause.is_over(now):
            kind.pause.begin(now)
            count, kind.count = kind.count, 0
            self._observer.event(name, severity, **fields, **({"times": count} if count > 1 else {}))
