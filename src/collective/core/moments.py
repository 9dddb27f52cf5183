"""Times as people type them: `2026-12-01`, `yesterday 18:00`, `3d`."""

import datetime
import re

from collective.core.errors import Misconfigured, Refused
from collective.core.sizes import parse_duration

_DAYS = {"today": 0, "yesterday": 1}
_WEEKDAYS = ("monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday")
_CLOCK = re.compile(r"(\d{1,2}):(\d\d)(?::(\d\d))?")


def parse_past_moment(text: str, now: float) -> float:
    """Seconds since 1970 of a time that is over, in this machine's time zone. `now` likewise.

    A duration (`3d`, `2h ago`), a date (`2026-12-01`: its beginning; `2026-12-01 18:00`), a day by name
    (`yesterday 18:00`, `monday`: the last one), or a time of day alone (`18:00`: the last one).

    Raises: Refused, also for a time that the clocks have shown twice.
    """
    words = text.strip().lower()
    moment = _since(words.removesuffix("ago"), now) if words else None
    if moment is None:
        moment = _date(text.strip(), now)
    if moment is None:
        moment = _named(words, datetime.datetime.fromtimestamp(now).astimezone())
    if moment is None or moment < 0:
        raise Refused(f"{text!r} is no time", 'write it as 3d, 2026-12-01, "2026-12-01 18:00" or "yesterday 18:00"')
    if moment > now:
        raise Refused(f"{text!r} is still to come", "name a time that is over")
    return moment


def parse_since(text: str, now: float) -> float:
    """As `parse_past_moment`, for the beginning of a log: a duration may reach back before 1970."""
    moment = _since(text, now)
    return parse_past_moment(text, now) if moment is None else max(0.0, moment)


def is_repeated(local: datetime.datetime) -> bool:
    """Whether this machine's clocks show a time without a zone twice, as when daylight saving time ends."""
    return local.replace(fold=0).timestamp() < local.replace(fold=1).timestamp()


def _seconds(local: datetime.datetime, now: float) -> float:
    """Of a time without a zone. Raises: Refused where it means two moments that are over."""
    if is_repeated(local) and local.time() != datetime.time() and local.replace(fold=1).timestamp() <= now:
        first, second = (local.replace(fold=fold).astimezone() for fold in (0, 1))
        hint = f'write "{first}" for the earlier, or "{second}"'
        raise Refused(f"it was {local} twice, since the clocks were set back", hint)
    return local.astimezone().timestamp()


def _since(words: str, now: float) -> float | None:
    try:
        return now - parse_duration(words)
    except Misconfigured:
        return None


def _date(text: str, now: float) -> float | None:
    try:
        moment = datetime.datetime.fromisoformat(text)
        return _seconds(moment, now) if moment.tzinfo is None else moment.timestamp()
    except ValueError, OverflowError:
        return None


def _named(words: str, now: datetime.datetime) -> float | None:
    day, _, clock = words.rpartition(" ")
    match = _CLOCK.fullmatch(clock)
    if match is None:
        day, hours = words, (0, 0, 0)
    else:
        hours = (int(match[1]), int(match[2]), int(match[3] or 0))
    day = day.strip().removesuffix(" at")
    if day in _DAYS:
        back = _DAYS[day]
    elif day in _WEEKDAYS:
        back = (now.weekday() - _WEEKDAYS.index(day)) % 7 or 7
    elif day or match is None:
        return None
    else:
        back = 0
    try:
        moment = datetime.datetime.combine(now.date() - datetime.timedelta(days=back), datetime.time(*hours))
        if not day and moment.astimezone() > now:
            moment -= datetime.timedelta(days=1)
        return _seconds(moment, now.timestamp())
    except ValueError, OverflowError:
        return None
