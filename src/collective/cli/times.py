"""How commands take and show times."""

import datetime

import click

from collective.cli.calls import by_path, list_datastores
from collective.cli.printing import note
from collective.core.moments import is_repeated, parse_past_moment
from collective.core.sizes import format_count
from collective.daemon.home_folder import HomeFolder
from collective.daemon.runtime import SystemClock


def _moment(context: click.Context, parameter: click.Parameter, value: str | None) -> float | None:
    return None if value is None else parse_past_moment(value, SystemClock().wall())


at_option = click.option(
    "--at",
    metavar="TIME",
    callback=_moment,
    help='As it was at that time: 3d (ago), 2026-12-01, "yesterday 18:00".',
)


def note_what_is_gone(home: HomeFolder, path: bytes, at: float, owner: str = "") -> None:
    """Warn when `at` is further back than files are kept: the answer looks complete, and is not."""
    stores = by_path(list_datastores(home), owner)
    top = path.rstrip(b"/") + b"/"
    concerned = [one for place, one in stores.items() if top.startswith(place + b"/") or place.startswith(top)]
    kept_seconds = min((one.limits.keep_seconds for one in concerned if one.limits.keep_seconds), default=None)
    if kept_seconds is not None and at < SystemClock().wall() - kept_seconds:
        note(
            f"removed and overwritten files are kept for {shown_duration(kept_seconds)}: some of what was there at that"
            " time may be missing"
        )


def shown_duration(seconds: int) -> str:
    """In the largest unit that says it exactly."""
    for unit, length in (("day", 86_400), ("hour", 3600), ("minute", 60)):
        if seconds % length == 0:
            return format_count(seconds // length, unit)
    return format_count(seconds, "second")


def shown_moment(nanoseconds: int) -> str:
    """In this machine's time zone; with its offset where the clocks showed that time twice."""
    local = datetime.datetime.fromtimestamp(nanoseconds // 10**9)
    return str(local.astimezone() if is_repeated(local) else local)


def shown_minute(seconds: float) -> str:
    """Seconds since 1970 in this machine's time zone, to the minute."""
    return f"{datetime.datetime.fromtimestamp(seconds).astimezone():%Y-%m-%d %H:%M}"
