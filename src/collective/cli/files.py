"""`put | get | warm`: the commands that move the contents of files."""

import os
import stat
import sys
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache, partial
from itertools import batched, groupby
from pathlib import Path

import click
lazy from rich import progress as bar  # scripts do without it
lazy from rich.console import Console

from collective.cli.arguments import NamedPath, check_number, current_home, shown_name
from collective.cli.mount_flush import UNSENT_HINT, flush_before_put, flush_mounts
from collective.cli.printing import fields_of, json_option, note, print_error, print_json, say, wants_json
from collective.cli.times import at_option, note_what_is_gone
from collective.core.address import path_and_owner
from collective.core.errors import MOVED, CollectiveError, Full, Refused, Unreachable
from collective.core.file_lookup import exists
from collective.core.printable import printable
from collective.core.processes import is_suspended
from collective.core.sizes import format_count, format_size
from collective.daemon.commands.get import GetResult, get_path
from collective.daemon.commands.many_files import PORTION_BYTES, PORTION_FILES, Advance, Failures, portions
from collective.daemon.commands.put import put_path
from collective.daemon.commands.put_options import ABOUT_ONE_FILE, PutOptions, PutResult
from collective.daemon.commands.warm import WarmResult, warm_path
from collective.daemon.coordinator_calls import MAY_BE_DONE, over_socket
from collective.daemon.home_folder import HomeFolder
from collective.daemon.runtime import SystemClock, run
from collective.wire import control_pb2

FAILURES_SHOWN = 20  # more names do not help on a terminal; --json has them all
NOTABLE_WAIT_SECONDS = 2.0  # the rate that `put` shows is that of storing in this home
LONGEST_WAIT_SECONDS = 365 * 86_400  # scripts write 9999999999 for no limit, which no call's deadline holds


quiet_option = click.option("--quiet", is_flag=True, help="No progress bar.")


@contextmanager
def _progress_bar(path: str, quiet: bool) -> Iterator[Advance]:
    """A bar with the path's last name on stderr, when that is a terminal; else nothing."""
    if quiet or wants_json() or not sys.stderr.isatty():
        yield lambda done, total: None
        return
    columns = (
        bar.TextColumn("{task.description}", markup=False),
        bar.BarColumn(),
        bar.DownloadColumn(),
        bar.TransferSpeedColumn(),
        bar.TimeRemainingColumn(),
    )
    with bar.Progress(*columns, console=Console(stderr=True), transient=True) as progress:
        task = progress.add_task(printable(path.rstrip("/").rpartition("/")[2]), total=None)
        yield lambda done, total: progress.update(task, completed=done, total=total)


@click.command()
@click.argument("sources", metavar="SOURCE...", nargs=-1, type=NamedPath(path_type=Path))
@click.argument("address")
@click.option(
    "--level",
    type=click.Choice(["local", "two"]),
    help="Return when this home has it (local) or two homes have it (default: two for backups, else local).",
)
@click.option("--timeout", default=600.0, metavar="SECONDS", show_default=True, help="How long to wait for --level.")
@click.option(
    "--move",
    is_flag=True,
    help="Delete each source file as soon as it is stored, so that importing a library needs no space for it twice.",
)
@click.option(
    "--skip-unchanged",
    is_flag=True,
    help="Do not read a file whose size and modification time match the stored one. Without it contents are compared.",
)
@click.option(
    "--exact",
    is_flag=True,
    help="Rename a stored folder whose source is now a file or link, and the reverse; split hard links as in the"
    " source; remove extended attributes that it lacks, for good. Files that it lacks stay.",
)
@quiet_option
@json_option
def put(
    sources: tuple[Path, ...],
    address: str,
    level: str | None,
    timeout: float,
    move: bool,
    skip_unchanged: bool,
    exact: bool,
    quiet: bool,
) -> None:
    """Store the file or folder SOURCE at ADDRESS, for example /media/movies/film.mkv. Several are stored in the folder
    ADDRESS.

    Folders are stored whole, with links, times, permissions and owners. Run it again after an interruption: only
    what is missing is sent.
    """
    home = current_home()
    if not sources:
        raise click.UsageError("name what to store and where: collective put film.mkv /media/")
    if move and skip_unchanged:
        raise click.UsageError("--move removes only files whose contents it has compared: leave out --skip-unchanged")
    _check_names(sources)
    timeout = min(max(timeout, 0.0), LONGEST_WAIT_SECONDS)
    check_number("--timeout", timeout)
    options = PutOptions(level, timeout, move, skip_unchanged, exact, _note_waiting, note)
    folder, owner = path_and_owner(address, home.known_domains())
    flush = partial(flush_before_put, home, owner)
    results: list[PutResult] = []
    failed_sources = Failures()
    problems: dict[str, CollectiveError] = {}  # one that holds for all sources is printed once
    is_into = address.endswith("/") or len(sources) > 1
    waiting = deque(_batches(sources, move=move))
    while waiting:
        batch, result = waiting.popleft(), None
        if moved := next((one for one in problems.values() if one.hint == MOVED), None):
            for source in batch:
                failed_sources.add(source, moved)
            continue
        paths = {source: _path_inside(folder, source) if is_into else folder for source in batch}
        try:
            with _progress_bar(batch[0].name if len(batch) == 1 else f"{len(batch)} files", quiet) as advance:
                result = run(put_path(home, paths, owner, options, advance, SystemClock(), flush))
            results.append(result)
            if not wants_json():
                _print_put(result)
            _check_level(result, address, level)
            _check_all_done(result)
        except (*ABOUT_ONE_FILE, Full) as error:
            left = [source for source in batch if source not in options.removed_sources] if result is None else []
            if len(left) == len(batch) > 1:  # one by one, to find the source at fault, or the first that does not fit
                waiting.extendleft((one,) for one in reversed(batch))
                options.refused.clear()  # a file that did not fit beside the others may fit alone
                continue
            if not isinstance(error, ABOUT_ONE_FILE):
                raise
            problems.setdefault(str(error), error)
            for source in left:
                failed_sources.add(source, error)
        except Unreachable as error:
            if error.hint in ("", MAY_BE_DONE):
                error.hint = "see `collective status`, then type the same command again: it sends only what is missing"
            raise
    if wants_json() and results:
        results[0].failures.errors.extend(failed_sources.errors)
        print_json({"address": address, **_put_document(results)})
    if problems:
        *others, last = problems.values()
        for problem in others:
            print_error(problem)
        raise last


def _batches(sources: Sequence[Path], *, move: bool) -> Iterator[Sequence[Path]]:
    """Consecutive small files together, other sources alone: a batch takes 40 ms for its connections and entry.
    That of a move is one portion: it can be repeated one by one only while none of its sources is removed."""

    @cache
    def size_of(source: Path) -> int:
        with suppress(OSError):
            if stat.S_ISREG((status := source.stat()).st_mode):
                return status.st_size
        return PORTION_BYTES

    for are_small, alike in groupby(sources, lambda source: size_of(source) < PORTION_BYTES):
        for batch in batched(alike, PORTION_FILES if are_small else 1, strict=False):
            yield from portions(batch, size_of) if move else [batch]


def _path_inside(folder: bytes, source: Path) -> bytes:
    if source.name in ("", ".."):
        return folder
    return folder.rstrip(b"/") + b"/" + source.name.encode(errors="surrogateescape")


def _note_waiting(reason: str) -> None:
    """At a terminal only: cron would mail it."""
    if sys.stderr.isatty():
        note(reason)


@cache  # once for each member
def _note_lost(domain: str) -> None:
    """At a terminal only, as `_note_waiting`."""
    if sys.stderr.isatty():
        note(f"{domain} or one of its nodes does not answer; waiting up to two minutes for it")


def _check_all_done(result: PutResult) -> None:
    """Raises: an error of the first failure's kind, or Refused when files that should be moved were not removed."""
    result.failures.raise_first("could not be stored")
    if result.kept:
        raise Refused(
            f"{format_count(result.kept, 'file')} could not be removed here",
            "the lines above say why; once that is put right, the same command goes on with what is left",
        )


def _check_names(sources: tuple[Path, ...]) -> None:
    """Raises: Refused if two sources have the same name: one would replace the other. So do cp and mv."""
    seen: dict[str, Path] = {}
    for source in sources:
        is_nameless = source.name in ("", "..") and len(sources) > 1  # what is in it goes straight into the folder
        for one in source.iterdir() if is_nameless else [source]:
            if one.name in seen:
                raise Refused(
                    f"{seen[one.name]} and {one} would have the same name in the library",
                    "store them one at a time, in different folders",
                )
            seen[one.name] = one


def _check_level(result: PutResult, address: str, level: str | None) -> None:
    """Raises: Refused when fewer homes have it than `--level` asked for, or no other will ever have it."""
    if result.refused_by_members:
        raise Refused(
            f"{address} is stored on this machine alone, which the other homes refuse",
            "if another machine has taken this one's place, store it there; else see `collective status`",
        )
    if result.asked == "two" and result.level != "two" and not result.refused_by_owner:  # `failures` has that
        then = "it is copied when the DataStore's owner has taken it" if result.staged else "it goes on being copied"
        hint = f"{then}; `collective status` tells when both copies are there"
        if level is not None:
            raise Refused(f"{address} is stored, but only at level {result.level}: {result.reason}", hint)
        note(
            f"THIS IS NOT SAFE YET: {address} belongs at level two and only this home holds it ({result.reason});"
            f" {hint}"
        )


def _rate(result: PutResult | GetResult) -> float:
    """MB/s"""
    return result.bytes / result.seconds / 1e6 if result.seconds else 0.0


def _rate_text(result: PutResult | GetResult) -> str:
    rate = _rate(result)
    return f"{rate:.{0 if rate >= 10 else 2}f} MB/s"


def _speed(result: PutResult | GetResult) -> dict[str, float]:
    return {"seconds": round(result.seconds, 3), "mb_per_s": round(_rate(result), 2)}


def _omissions(result: PutResult | GetResult | WarmResult, *notes: str) -> dict[str, list[str]]:
    return {"failed": [name for name, _ in result.failures.errors], "notes": [*notes, *result.left_out.notes()]}


def _put_document(results: Sequence[PutResult]) -> dict[str, object]:
    """All sources together."""
    result, *others = results
    for other in others:
        result.add(other)
    return {
        **fields_of(result, "files", "bytes", "sent_bytes", "level", "links", "removed", "kept", "staged", "holders"),
        **_speed(result),
        "level_seconds": round(result.level_seconds, 3),
        "unread_files": result.unread_files,
        "skipped": result.left_out.count,
        **_omissions(result, *result.notes),
    }


def _print_put(result: PutResult) -> None:
    say(
        f"Stored {format_count(result.files, 'file')}, {format_size(result.bytes)} at"
        f" {_rate_text(result)}; level {result.level}"
        + (f", held by {', '.join(result.holders)}" if result.holders else "")
    )
    if (waited_seconds := result.level_seconds - result.seconds) >= NOTABLE_WAIT_SECONDS:
        say(f"  then waited {waited_seconds:.0f} s for copies")
    if result.removed:
        say(f"  removed here: {result.removed} file{'s and links' if result.removed > 1 else ''}")
    if result.hole_bytes:
        say(f"  {format_size(result.hole_bytes)} are zeros, which take no space")
    if (known_bytes := result.bytes - result.hole_bytes - result.sent_bytes) > 0:
        say(f"  {format_size(known_bytes)} were there already and not sent again")
    if result.unread_files:
        say(f"  {format_count(result.unread_files, 'file')} not read: size and modification time are unchanged")
    note(*dict.fromkeys(result.notes))
    _print_omissions(result)
    if result.staged:
        note(f"{result.staged} of them wait here; `collective pending` lists them")


@click.command()
@click.argument("address")
@click.argument("destination", type=NamedPath(allow_dash=True, readable=False))
@at_option
@click.option(
    "--exact",
    is_flag=True,
    help="Inside DESTINATION, rename a folder where the library has a file or link, and the reverse; remove extended"
    " attributes that the library's folders lack. Files that it lacks stay.",
)
@quiet_option
@json_option
def get(address: str, destination: str, at: float | None, exact: bool, quiet: bool) -> None:
    """Fetch the file or folder at ADDRESS into DESTINATION; `-` writes a file to stdout, and nothing else, even with
    --json.

    Folders are fetched whole, with links, times and permissions; you become the owner. Run it again after an
    interruption: it continues where it stopped.
    """
    home = current_home()
    path, owner = path_and_owner(address, home.known_domains())
    to_stdout = destination == "-"
    if to_stdout and sys.__stdout__ is None:
        raise Refused("standard output is closed", "name a file to fetch it into")
    for member in run(_catch_up(home, path, owner)):
        note(f"this home may still lack changes of {member}: files may be old or missing")
    if unsent_reason := flush_mounts(home, path, owner) if at is None else "":
        note(f"a mount cannot send its changes of {address}: {unsent_reason}")
    may_reach_terminal = to_stdout and not stat.S_ISREG(os.fstat(1).st_mode)  # the bar would overwrite its last line
    with _progress_bar(address, quiet or may_reach_terminal) as advance:
        target = None if to_stdout else Path(destination)
        at_ns = None if at is None else int(at * 1e9)
        get_to = partial(get_path, into=destination.endswith("/"), exact=exact, on_long_wait=_note_lost)
        result = run(get_to(home, path, owner, target, advance, SystemClock(), at_ns))
    if at is not None:
        note(*result.notes)
        note_what_is_gone(home, path, at, owner)
    gap = _gap(result, unsent_reason)
    if not to_stdout:
        _print_get(result, Path(destination), gap)
        result.failures.raise_first("could not be fetched")
    if gap:
        raise gap


async def _catch_up(home: HomeFolder, path: bytes, owner: str) -> Sequence[str]:
    """The owners whose changes have not arrived in time. `get` also works without a coordinator, or an older one."""
    if exists(home.socket) and not is_suspended(home.listening_process()):
        with suppress(CollectiveError):
            async with over_socket(home.socket) as control:
                if control is not None:
                    request = control_pb2.CatchUpRequest(path=path, owner=owner)
                    return (await control.call(request, control_pb2.CatchUpReply)).behind
    return ()


def _gap(result: GetResult, unsent_reason: str) -> Unreachable | None:
    """Why the destination may lack something although no file failed."""
    if result.is_partial:
        return Unreachable(
            "this home's library is still coming back from the other homes: the folder may have more files",
            "run the same command again when `collective status` does not speak of it any more",
        )
    if unsent_reason:
        return Unreachable("what was fetched lacks changes of a mount: files may be old, empty or missing", UNSENT_HINT)
    return None


def _print_get(result: GetResult, destination: Path, gap: Unreachable | None) -> None:
    if wants_json():
        counts = fields_of(result, "files", "bytes", "resumed_bytes", "served_by", "links")
        omissions = _omissions(result, *result.notes)
        if gap:
            omissions["failed"].append(str(destination))
            omissions["notes"].append(gap.message)
        print_json({"destination": str(destination), **counts, **_speed(result), **omissions})
        return
    served = ", ".join(f"{member} {format_size(count)}" for member, count in sorted(result.served_by.items()))
    say(
        f"Fetched {format_count(result.files, 'file')}, {format_size(result.bytes)} at {_rate_text(result)}"
        + (f" from {served}" if served else "")
    )
    if result.resumed_bytes:
        say(f"  {format_size(result.resumed_bytes)} were here already and not fetched again")
    _print_omissions(result)


@click.command()
@click.argument("path")
@quiet_option
@json_option
def warm(path: str, quiet: bool) -> None:
    """Fetch a file or folder of other homes into the disk cache of this home's mounts (`mount --cache-dir`). It stays
    there until other films are played more.

    For tonight's film over a thin line, or a journey. `pin` keeps files on your nodes for good.
    """
    home = current_home()
    wanted, owner = path_and_owner(path, home.known_domains())
    with _progress_bar(path, quiet) as advance:
        result = run(warm_path(home, wanted, owner, advance, SystemClock(), _note_lost))
    if wants_json():
        counts = fields_of(result, "files", "size_bytes", "fetched_bytes", "own_files")
        print_json({"path": os.fsdecode(wanted), **counts, "cache": result.folder, **_omissions(result)})
    else:
        own = f", {format_count(result.own_files, 'file')} on this home's own nodes" if result.own_files else ""
        fetched = f"{format_size(result.fetched_bytes)} fetched into {result.folder}"
        say(f"{format_count(result.files, 'file')}, {format_size(result.size_bytes)}: {fetched}{own}")
        _print_omissions(result)
    result.failures.raise_first("could not be fetched")


def _print_omissions(result: PutResult | GetResult | WarmResult) -> None:
    """Say what was left out, and which files of a folder failed and why."""
    note(*result.left_out.notes())
    for name, error in result.failures.reasons(FAILURES_SHOWN):
        note(f"{shown_name(os.fsencode(name))}: {error.message}")
