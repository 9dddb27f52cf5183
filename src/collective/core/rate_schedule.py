"""A limit in bytes per second that depends on the time of day: `08:00,512k 23:00,off`, as rclone has it."""

import re
import time
from dataclasses import dataclass

from collective.core.errors import Misconfigured
from collective.core.sizes import parse_size

LEAST_RATE = 100_000  # bytes per second: a chunk of 8 MiB takes a minute and a half
_TIME = re.compile(r"([01]?\d|2[0-3]):([0-5]\d)")
_BITS = re.compile(r"(bits?(/s)?|(?-i:b)ps)$", re.IGNORECASE)
_PER_SECOND = re.compile(r"(?<!b)/s$")  # 2mb/s may mean bits or bytes
_SPACE_BEFORE_UNIT = re.compile(r"(?<=\d)\s+(?=[bkmg])", re.IGNORECASE)


@dataclass(frozen=True)
class RateSchedule:
    """`steps`: (minute of the day, rate from then on), in order; a rate of 0 is no limit."""

    steps: tuple[tuple[int, int], ...] = ()

    def at(self, minute: int) -> int:
        """The rate at a minute of the day; before the first step the last one of the day before holds."""
        begun = [rate for begin, rate in self.steps if begin <= minute]
        return (begun or [rate for _, rate in self.steps] or [0])[-1]

    def now(self, wall: float) -> int:
        """The rate at a time in seconds since 1970, by this machine's time zone."""
        local = time.localtime(wall)
        return self.at(local.tm_hour * 60 + local.tm_min)


def parse_schedule(text: str) -> RateSchedule:
    """`off`, `2M`, `20Mbit/s` or a timetable of these; "" is no limit. Raises: Misconfigured."""
    words = _SPACE_BEFORE_UNIT.sub("", text).split()
    if len(words) == 1 and "," not in words[0]:
        return RateSchedule(((0, _rate(words[0])),))
    steps = {}
    for word in words:
        begin, _, rate = word.partition(",")
        match = _TIME.fullmatch(begin)
        if match is None:
            raise Misconfigured(f"{begin!r} is not a time of day", 'write 20Mbit/s, or "08:00,512k 23:00,off"')
        steps[int(match[1]) * 60 + int(match[2])] = _rate(rate)
    return RateSchedule(tuple(sorted(steps.items())))


def _rate(text: str) -> int:
    if text.lower() in ("off", "0"):
        return 0
    try:
        rate = parse_size(_PER_SECOND.sub("", _BITS.sub("", text))) // (8 if _BITS.search(text) else 1)
    except Misconfigured:
        raise Misconfigured(f"{text!r} is not a rate", "write 2MB/s for bytes, or 16Mbit/s for bits") from None
    if rate < LEAST_RATE:
        raise Misconfigured(f"{text} is too slow for copies", "the least is 100k: 100 kB per second, 0.8 Mbit/s")
    return rate
