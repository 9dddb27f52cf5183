"""Byte counts in words and back: `25TB` is 25 * 10**12, `8MiB` is 8 * 2**20. Batches of a limited size."""

import re
from collections.abc import Callable, Iterable, Iterator

from collective.core.errors import Misconfigured

KIB = 1 << 10
MIB = 1 << 20
GIB = 1 << 30
NUMBER_LIMIT = 1 << 63  # messages and the database hold smaller ones

_UNITS = {"": 1, "b": 1}
for _power, _letter in enumerate("kmgtp", start=1):
    _UNITS[_letter] = _UNITS[_letter + "b"] = 1000**_power
    _UNITS[_letter + "ib"] = 1024**_power
_SIZE = re.compile(r"\s*(\d+(?:\.\d+)?)\s*([a-z]*)\s*", re.IGNORECASE)

_SECONDS = {
    word: seconds
    for words, seconds in (
        ("ms millisecond milliseconds", 0.001),
        ("s sec secs second seconds", 1.0),
        ("m min mins minute minutes", 60.0),
        ("h hr hrs hour hours", 3600.0),
        ("d day days", 86400.0),
        ("w week weeks", 604800.0),
    )
    for word in words.split()
}
_DURATION = re.compile(r"\s*(\d+(?:\.\d+)?)\s*([a-z]+)\s*", re.IGNORECASE)


def parse_size(text: str) -> int:
    """Bytes in `25TB`, `8MiB`, `512k` or `1000`. Raises: Misconfigured."""
    match = _SIZE.fullmatch(text)
    if match is None or match.group(2).lower() not in _UNITS:
        raise Misconfigured(f"{text!r} is not a size", "write it as 25TB, 2.5TB, 512MiB or a number of bytes")
    return round(_below_limit(float(match.group(1)) * _UNITS[match.group(2).lower()], text))


def _below_limit(number: float, text: str) -> float:
    if number >= NUMBER_LIMIT:
        raise Misconfigured(f"{text!r} is too large")
    return number


def format_size(size_bytes: int) -> str:
    """For people: three figures and a decimal unit (`1.02 GB`)."""
    if size_bytes < 1000:
        return f"{size_bytes} B"
    value = float(size_bytes)
    for unit in ("kB", "MB", "GB", "TB", "PB"):
        value /= 1000
        if value < 999.5 or unit == "PB":
            break
    return f"{value:.{2 if value < 9.995 else 1 if value < 99.95 else 0}f} {unit}"


def format_count(count: int, noun: str, plural: str = "") -> str:
    """For people: `1 file`, `2 files`."""
    return f"{count} {noun if count == 1 else plural or noun + 's'}"


def format_shortfall(wanted_bytes: int, free_bytes: int) -> str:
    """For people, true however the sizes are rounded: `25.0 MB wanted, 40.0 kB more than is free`."""
    free_bytes = max(0, free_bytes)
    if not free_bytes:
        return f"{format_size(wanted_bytes)} wanted, nothing is free"
    return f"{format_size(wanted_bytes)} wanted, {format_size(wanted_bytes - free_bytes)} more than is free"


def parse_duration(text: str) -> float:
    """Seconds in `30s`, `7 days`, `1h30m`. Raises: Misconfigured."""
    parts = [(number, unit.lower()) for number, unit in _DURATION.findall(text)]
    if not parts or _DURATION.sub("", text) or any(unit not in _SECONDS for _, unit in parts):
        raise Misconfigured(f"{text!r} is not a duration", "write it as 90s, 15m, 24h or 7d")
    return _below_limit(sum(float(number) * _SECONDS[unit] for number, unit in parts), text)


def format_span(seconds: float) -> str:
    """About how long: `2 days`, `36 hours`, `10 minutes`."""
    for length, unit in ((86400, "day"), (3600, "hour")):
        if seconds >= 2 * length:
            return format_count(round(seconds / length), unit)
    return format_count(max(1, round(seconds / 60)), "minute")


def format_skew(ahead_seconds: float) -> str:
    """How one clock stands to another: `3 days ahead of`, `10 minutes behind`."""
    return f"{format_span(abs(ahead_seconds))} {'ahead of' if ahead_seconds > 0 else 'behind'}"


def format_watched(seconds: float | None) -> str:
    """The period over which an availability was measured, in words; None means the full 30 days."""
    if seconds is None or seconds >= 28 * 86400:  # a home restarts now and then
        return "the last 30 days"
    return f"the {format_span(seconds)} measured"


def by_size[Item](
    items: Iterable[Item], size_of: Callable[[Item], int], limit_bytes: int, most: int | None = None
) -> Iterator[list[Item]]:
    """The items in order, in batches of up to `limit_bytes` and `most` items. A larger item is a batch by itself."""
    batch: list[Item] = []
    size_bytes = 0
    for item in items:
        more_bytes = size_of(item)
        if batch and (len(batch) == most or size_bytes + more_bytes > limit_bytes):
            yield batch
            batch, size_bytes = [], 0
        batch.append(item)
        size_bytes += more_bytes
    if batch:
        yield batch
