"""The health of a home over restarts: since when members are silent, how often DataStores were readable.

Only times at which the home ran count, so a home that was off for a week reports no outage of others. Silence is
counted in running time: a clock that jumps makes no member dead.
"""

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Self, get_type_hints

lazy from pydantic import TypeAdapter  # not needed by commands that only read

from collective.health.alerts import AlertState

FORMAT = 1  # docs/protocol/database.md
DAYS = 30
DAY_SECONDS = 86400
NOTED_SECONDS = 600.0  # a shorter silence is no absence
SILENT_SECONDS = 86400.0  # copies at homes that were silent for so long do not count
OFTEN_SHARE = 0.1  # of the time; a provider that fails for a day each month takes 0.03, nights 0.3
LEAST_WATCHED_SECONDS = 7 * DAY_SECONDS  # a shorter record counts as a week: one outage is no habit


@dataclass
class HealthHistory:
    """`seen`: DataStore (feed id, hex) -> day since 1970 -> (seconds looked at, of these not readable)."""

    seen: dict[str, dict[int, tuple[float, float]]] = field(default_factory=dict)
    silent_seconds: dict[str, float] = field(default_factory=dict)
    missed_seconds: dict[str, float] = field(default_factory=dict)  # the same while another member answered
    alerts: dict[str, AlertState] = field(default_factory=dict)  # by sender name
    missed_by_day: dict[str, dict[int, float]] = field(default_factory=dict)  # its maximum, by day since 1970
    key_backups: dict[str, int] = field(default_factory=dict)  # see `homes_with_backup`
    attendance: dict[str, tuple[float, float]] = field(default_factory=dict)  # by member: seconds looked at, away

    def note(
        self, wall: float, elapsed_seconds: float, stores: Mapping[str, bool | None], members: Mapping[str, bool]
    ) -> None:
        """Record the time since the last check: which DataStores are readable (None: unknown), which members answer."""
        today = int(wall // DAY_SECONDS)
        for name, readable in stores.items():
            days = self.seen.setdefault(name, {})
            if readable is not None:
                looked, unreadable = days.get(today, (0.0, 0.0))
                days[today] = looked + elapsed_seconds, unreadable + (0.0 if readable else elapsed_seconds)
            for day in [day for day in days if not today - DAYS < day <= today]:
                del days[day]
        for gone in self.seen.keys() - stores.keys():
            del self.seen[gone]
        self.silent_seconds = _without_answer(self.silent_seconds, members, elapsed_seconds)
        online_seconds = elapsed_seconds if any(members.values()) else 0.0
        self.missed_seconds = _without_answer(self.missed_seconds, members, online_seconds)
        self.attendance = _attended(self.attendance, members, online_seconds)
        for domain, seconds in self.missed_seconds.items():
            if seconds >= NOTED_SECONDS:
                self.missed_by_day.setdefault(domain, {})[today] = seconds
        self.missed_by_day = {
            domain: kept
            for domain, days in self.missed_by_day.items()
            if domain in members and (kept := {day: most for day, most in days.items() if today - DAYS < day <= today})
        }

    def availability(self, name: str) -> float | None:
        """Which share of the time of 30 days all files could be read; None before anything was seen."""
        looked = self.watched_seconds(name)
        return 1.0 - sum(row[1] for row in self.seen[name].values()) / looked if looked else None

    def watched_seconds(self, name: str) -> float:
        """The time that `availability` is a share of."""
        return sum(row[0] for row in self.seen.get(name, {}).values())

    def long_silent(self) -> Iterable[str]:
        """Members whose copies do not count."""
        return [domain for domain, seconds in self.silent_seconds.items() if seconds >= SILENT_SECONDS]

    def gone(self, after_seconds: float | None) -> frozenset[str]:
        """Members that did not answer for so long while others did: this home's own line worked. None: no member
        counts as gone."""
        if after_seconds is None:
            return frozenset()
        return frozenset(domain for domain, seconds in self.missed_seconds.items() if seconds >= after_seconds)

    def gone_lately(self, after_seconds: float | None) -> frozenset[str]:
        """Members that counted as gone at any time of the last 30 days."""
        if after_seconds is None:
            return frozenset()
        return frozenset(
            domain for domain, days in self.missed_by_day.items() if max(days.values(), default=0) >= after_seconds
        )

    def often_away(self) -> frozenset[str]:
        """Members that did not answer for a tenth of the time lately while others did, such as those off at night."""
        return frozenset(
            domain
            for domain, (looked, away) in self.attendance.items()
            if away >= OFTEN_SHARE * max(looked, LEAST_WATCHED_SECONDS)
        )

    def to_document(self) -> dict[str, Any]:
        """As JSON takes it."""
        alerts = {name: state.to_document() for name, state in self.alerts.items()}
        return {"format": FORMAT, **vars(self), "alerts": alerts}

    @classmethod
    def read(cls, document: Mapping[str, Any]) -> Self:
        """Raises: ValueError, TypeError, AttributeError, KeyError (not what `to_document` gave)."""
        if (found := document.get("format", FORMAT)) != FORMAT:
            raise ValueError(f"format {found}")
        figures = {
            name: TypeAdapter(kind).validate_python(document.get(name, {}))
            for name, kind in get_type_hints(cls).items()
            if name != "alerts"
        }
        return cls(**figures, alerts={name: AlertState.read(rows) for name, rows in document.get("alerts", {}).items()})


def _attended(
    before: Mapping[str, tuple[float, float]], members: Mapping[str, bool], elapsed: float
) -> dict[str, tuple[float, float]]:
    """Both sums decay exponentially, with a time constant of `DAYS`."""
    weight, after = math.exp(-elapsed / (DAYS * DAY_SECONDS)), {}
    for domain, answers in members.items():
        looked, away = before.get(domain, (0.0, 0.0))
        after[domain] = looked * weight + elapsed, away * weight + (0.0 if answers else elapsed)
    return after


def _without_answer(before: Mapping[str, float], members: Mapping[str, bool], elapsed: float) -> dict[str, float]:
    return {domain: 0.0 if answers else before.get(domain, 0.0) + elapsed for domain, answers in members.items()}
