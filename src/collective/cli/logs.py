"""`logs`: the events that this home's processes logged, in one stream."""

import calendar
import time
from itertools import chain

import click

from collective.cli.arguments import current_folder
from collective.cli.printing import json_option, note, print_json, say, wants_json
from collective.core.clock import CLOCK_STEP_SECONDS
from collective.core.errors import Misconfigured
from collective.core.file_lookup import is_dir
from collective.core.moments import parse_since
from collective.daemon.log_files import LEVELS, PROCESSES, TIME_FORMAT, LogLine, LogTail
from collective.daemon.runtime import SystemClock

FOLLOW_SECONDS = 0.5
COLOURS = {"error": "red", "warning": "yellow"}


@click.command()
@click.option(
    "--process", "processes", multiple=True, type=click.Choice(PROCESSES), help="Only this process. May be repeated."
)
@click.option("--level", type=click.Choice(LEVELS), default="info", show_default=True, help="The lowest level to show.")
@click.option("--since", default="", metavar="TIME", help='How far back to go: 2h, 2026-12-01, "yesterday 18:00".')
@click.option(
    "-n",
    "--lines",
    type=click.IntRange(0),
    default=200,
    show_default=True,
    help="How many events to show: the newest ones.",
)
@click.option("-f", "--follow", is_flag=True, help="Keep showing new events, until Ctrl-C.")
@json_option
def logs(
    processes: tuple[str, ...],
    level: str,
    since: str,
    lines: int,
    follow: bool,
) -> None:
    """Show what the coordinator, the storage node and the mounts of this home logged.

    With --json each event is an object on a line of its own.
    """
    home = current_folder()
    if not is_dir(home.path):
        raise Misconfigured(f"there is no home at {home.path}", "name it with --home")
    earliest = since and time.strftime(TIME_FORMAT, time.gmtime(parse_since(since, SystemClock().wall())))
    tails = [LogTail(home.path / f"{name}.log", name, earliest) for name in dict.fromkeys(processes or PROCESSES)]

    def wanted(logged: LogLine) -> bool:
        return LEVELS.index(logged.level) >= LEVELS.index(level) and logged.time >= earliest

    # Lines that are dated in the future were written before the clock was set back.
    latest = time.strftime(TIME_FORMAT, time.gmtime(SystemClock().wall() + CLOCK_STEP_SECONDS))

    def keep_newest() -> None:
        newest.sort(key=lambda logged: (logged.time <= latest, logged.time))  # lines of one second keep their order
        del newest[: max(0, len(newest) - lines)]

    newest: list[LogLine] = []
    count = 0
    for logged in (one for tail in tails for one in chain(tail.earlier(), tail.new())):
        if wanted(logged) and (logged.time <= latest or not since):
            count += 1
            newest.append(logged)
            if len(newest) > 4 * lines:  # full logs would take 400 MB
                keep_newest()
    keep_newest()
    for logged in newest:
        _show(logged)
    if since and count > lines > 0:
        note(f"these are the last {lines} of {count} events since then; -n {count} shows all")
    while follow:
        time.sleep(FOLLOW_SECONDS)
        for tail in tails:
            for logged in filter(wanted, tail.new()):
                _show(logged)


def _show(logged: LogLine) -> None:
    if wants_json():
        row = {"time": logged.time, "process": logged.process, "level": logged.level, "event": logged.event}
        print_json({**logged.fields, **row})
        return
    say(f"{_local_time(logged.time)}  {logged.process:<11}  {logged.text}", colour=COLOURS.get(logged.level))


def _local_time(text: str) -> str:
    """In the reader's time zone; what is no time stays."""
    try:
        seconds = calendar.timegm(time.strptime(text, TIME_FORMAT))
    except ValueError:
        return f"{text:<19}"
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(seconds))
