"""`versions | restore | pending`."""

import os
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import click

from collective.cli.arguments import (
    NamedPath,
    check_number,
    current_folder,
    current_home,
    shown_name,
    unsent_lines,
    with_owner,
)
from collective.cli.calls import RESTORE_THEN_COPY, call, commit, place_of, places_of
from collective.cli.printing import confirmed, fields_of, json_option, note, print_result, say, say_lines
from collective.cli.restore_at import restore_at
from collective.cli.times import at_option, shown_moment
from collective.core.errors import NotFound, Refused, Unreachable
from collective.core.printable import exact_text, quote
from collective.core.sizes import NUMBER_LIMIT, format_count, format_size
from collective.core.unsent_count import format_unsent
from collective.daemon.home_folder import HomeFolder
from collective.daemon.runtime import SystemClock, run
from collective.daemon.unsent_changes import UnsentJournal, discard_unsent, discardable, read_unsent
from collective.mount.journal.directory import check_journal_disk, unreadable_notes
from collective.mount.writeback.described import ChangeDescription
from collective.wire import control_pb2
lazy from collective.daemon.commands.save_pending import save_pending  # loads the catalogue, half a second


@click.command()
@click.argument("address")
@json_option
def versions(address: str) -> None:
    """List the versions of the file at ADDRESS, newest first. `restore --version` takes the number in front."""
    home = current_folder()
    home.check()
    path, owner = place_of(home, address)
    found = _versions_of(home, path, owner)
    print_result({"address": address, "versions": [_version_dict(version) for version in found]})
    for version in found:
        state = "current" if version.current else f"until {shown_moment(version.replaced_nanoseconds)}"
        if version.removed:
            state += ", removed"
        if version.lost:
            state += ", lost: no home is known to hold all of it"
        say(
            f"{version.seq:>12}  {shown_moment(version.mtime_nanoseconds)}  {format_size(version.size_bytes):>10}"
            f"  {version.actor}  {state}"
        )


@click.command()
@click.argument("address")
@click.option(
    "--version",
    "seq",
    type=click.IntRange(0),
    default=0,
    help="A number that `versions` lists (default: the last version).",
)
@click.option(
    "--as", "destination", default="", metavar="ADDRESS", help="Restore to this name, or a file into FOLDER/."
)
@at_option
@click.option("--delete", is_flag=True, help="With --at: also move what was added since to the trash.")
@click.option("--dry-run", is_flag=True, help="With --at: only list what would change.")
@click.option("--force", is_flag=True, help="With --at: go ahead although files are open or the result is in doubt.")
@json_option
def restore(
    address: str, seq: int, destination: str, at: float | None, delete: bool, dry_run: bool, force: bool
) -> None:
    """Restore an earlier version of the file at ADDRESS, or a removed file; with --at also a whole folder as it was.

    What is replaced is kept as an earlier version. No data is transferred. A version that `versions` lists as lost is
    restored only to a free name.
    """
    check_number("--version", seq, NUMBER_LIMIT)
    if at is not None and seq:
        raise click.UsageError("give either --at or --version")
    if at is None and (delete or dry_run or force):
        raise click.UsageError("--delete, --dry-run and --force need --at TIME")
    if delete and destination:
        raise click.UsageError("--as takes a free name, so there is nothing for --delete to remove")
    home = current_folder()
    home.check()
    if at is None:
        _restore_version(home, address, seq, destination)
    else:
        change = control_pb2.RestoreAt(at_milliseconds=int(at * 1000), delete=delete, dry_run=dry_run, force=force)
        restore_at(home, address, destination, change)


def _restore_version(home: HomeFolder, address: str, seq: int, destination: str) -> None:
    path, target, owner = places_of(home, address, destination or address.rstrip("/") or address, RESTORE_THEN_COPY)
    commit(home, restore_version=control_pb2.RestoreVersion(path=path, owner=owner, seq=seq, destination=target))
    print_result({"restored": 1})
    name = path.rpartition(b"/")[2] if target.endswith(b"/") else b""
    try:
        now, *earlier = _versions_of(home, target + name, owner)
    except Unreachable:  # it is done; run again, it would bring back the version that it has just replaced
        say(f"Restored {destination or address}{shown_name(name)}")
        return
    size, moment = format_size(now.size_bytes), shown_moment(now.mtime_nanoseconds)
    say(f"Restored {destination or address}{shown_name(name)}: {size} of {moment}")
    last = max(earlier, key=lambda version: (version.replaced_nanoseconds, version.seq), default=None)
    if target + name != path and last is not None and not last.removed:
        note(f"it replaced a file. To have that back: collective restore {quote(destination)} --version {last.seq}")


@click.command()
@click.option(
    "--discard",
    "discarded",
    multiple=True,
    is_flag=False,
    flag_value="",
    metavar="N…",
    help="Forget the refused or unsent changes with these numbers, or with --all every refused one."
    " Their files are deleted for good.",
)
@click.option("--all", "every", is_flag=True, help="With --discard: all refused changes.")
@click.argument("more", nargs=-1, metavar="")
@click.option("--dry-run", is_flag=True, help="With --discard: only list what would be forgotten.")
@click.option("--retry", is_flag=True, help="Send all refused changes again, also removals, once the cause has ended.")
@click.option(
    "--save",
    type=NamedPath(path_type=Path),
    metavar="FOLDER",
    help="Copy the unsent, waiting and refused files into a new folder, also those of DataStores that you cannot read.",
)
@json_option
def pending(
    discarded: tuple[str, ...], every: bool, more: tuple[str, ...], dry_run: bool, retry: bool, save: Path | None
) -> None:
    """List changes that were made here and are not in the library yet.

    They wait in a mount, or until the owner of their DataStore can be reached, or that owner refused them.
    """
    numbers = _numbers([*discarded, *more])
    for number in numbers:
        check_number("--discard", number, NUMBER_LIMIT)
    if bool(discarded) != bool(numbers or every) or (numbers and every):
        raise click.UsageError("write --discard with the numbers that `collective pending` lists, or --discard --all")
    home = current_folder()
    home.check_no_other_path()  # its journals would look abandoned
    unknown = unreadable_notes(home.mounts) + [
        f"the mount at {row['directory']} may have unsent changes: {row['trouble']}"
        for row in home.read_mounts()
        if row.get("outdated") and not row.get("read_only")
    ]
    for line in unknown:
        note(line)
    if save is not None:
        if discarded or dry_run or retry:
            raise click.UsageError("--save stands alone; look at the saved files before you discard their changes")
        _save(save)
        return
    if retry:
        if discarded or dry_run:
            raise click.UsageError("--retry stands alone; `collective pending` lists what it would send")
        count = call(home, control_pb2.RetryPendingRequest(), control_pb2.RetryPendingReply).retried
        print_result({"retried": count}, [f"Queued {count} again; `collective pending` lists what is left."])
        return
    unsent_journals = read_unsent(home.mounts)
    listed = [one for journal in unsent_journals for one in journal.listed]
    if every and (left := [str(number) for journal in unsent_journals for number in sorted(discardable(journal))]):
        note(
            "--all leaves unsent changes of mounts, which may still be sent;"
            f" to give them up: collective pending --discard {' '.join(left)}"
        )
    if discarded and any(one.change == "write" and one.reason and not one.number for one in listed):
        note(
            "unsent contents stay in the mount's journal, but lose their names if their `create` is discarded;"
            " `collective pending --save FOLDER` copies them"
        )
    if discarded and not dry_run:
        if every and sys.stdin.isatty():
            _confirm_discard(home)
        count = _discard(home, numbers)
        _check_discarded(count, numbers, "were")
        while every and (refused := _refused(_list_pending(home))):  # the list is cut where it is long
            count += _discard(home, refused)
        print_result({"discarded": count}, [f"Discarded {count}."])
        return
    _print_pending(home, unsent_journals, numbers, all_refused=every, is_incomplete=bool(unknown))
    check_journal_disk(home.mounts)


def _print_pending(
    home: HomeFolder,
    unsent_journals: Sequence[UnsentJournal],
    numbers: Sequence[int],
    *,
    all_refused: bool,
    is_incomplete: bool,
) -> None:
    """List what is pending; with `numbers` or `all_refused`, only what `--discard` would drop."""
    queue, is_dry_run = _list_pending(home), bool(numbers) or all_refused
    changes, unlisted = list(queue.changes), queue.unlisted_waiting + queue.unlisted_refused
    journals = [journal for journal in unsent_journals if journal.reason]
    if is_dry_run:
        numbers, unlisted = numbers or _refused(queue), queue.unlisted_refused if all_refused else 0
        changes = [change for change in changes if change.number in numbers and change.state == "refused"]
        journals = [_only(journal, numbers) for journal in journals if discardable(journal).intersection(numbers)]
        _check_discarded(len(changes) + sum(journal.changes for journal in journals), numbers, "would be")
    unsent = [row for journal in journals for row in _unsent_dicts(journal)]
    under_way = sum(journal.changes for journal in unsent_journals if not journal.reason)
    result = {"pending": [*(_change_dict(change) for change in changes), *unsent], "on_the_way": under_way}
    result |= {"incomplete": True} if is_incomplete else {}
    print_result(result | ({"unlisted": unlisted} if unlisted else {}))
    for change in changes:
        reason = f": {change.reason}" if change.reason else ""
        path = exact_text(change.path)
        say(f"{change.number:>8}  {change.change:<8} {with_owner(path, change.owner)}  {change.state}{reason}")
    if unlisted:
        say(f"… and {format_count(unlisted, 'more change')}, {queue.unlisted_refused} of them refused")
    for journal in journals:
        say_lines(unsent_lines(journal))
    if not changes and not journals:
        on_the_way = f" {format_unsent(under_way)} of mounts on the way." if under_way else ""
        verdict = "Whether anything is held up is not known." if is_incomplete else "Nothing is held up."
        say("Nothing would be discarded." if is_dry_run else verdict + on_the_way)
    if not is_dry_run and (deferred := sum(row.get("deferred_files", 0) for row in home.read_mounts())):
        say(
            f"The last edits of {format_count(deferred, 'often edited file')} stay in their mount for up to a day, to"
            " save space; unfinished downloads count too. `collective get` of a file or its folder sends them."
        )


def _save(folder: Path) -> None:
    saved, failures = run(save_pending(current_home(), folder, SystemClock()))
    for name, error in failures.errors:
        note(f"{shown_name(os.fsencode(name))}: {error.message}")
    failed = [name for name, _ in failures.errors]
    print_result({"saved": saved, "failed": failed}, [f"Saved {format_count(saved, 'file')}."])
    failures.raise_first("could not be saved")


def _versions_of(home: HomeFolder, path: bytes, owner: str) -> list[control_pb2.FileVersion]:
    """The versions of a file, newest first."""
    request = control_pb2.ListVersionsRequest(path=path, owner=owner)
    return list(call(home, request, control_pb2.ListVersionsReply).versions)


def _list_pending(home: HomeFolder) -> control_pb2.ListPendingReply:
    return call(home, control_pb2.ListPendingRequest(), control_pb2.ListPendingReply)


def _discard(home: HomeFolder, numbers: list[int]) -> int:
    """Forget refused changes, and unsent ones of mounts; how many there were."""
    count = discard_unsent(home.mounts, numbers)
    if count < len(set(numbers)):
        request = control_pb2.DiscardPendingRequest(numbers=numbers)
        count += call(home, request, control_pb2.DiscardPendingReply).discarded
    return count


def _confirm_discard(home: HomeFolder) -> None:
    """Raises: Refused, unless the person agrees to lose the refused files, or there are none. Also when more
    were refused while the question was open."""
    asked = _list_pending(home)
    has_files = any(one.state == "refused" and one.change in ("create", "write") for one in asked.changes)
    if has_files or asked.unlisted_refused:
        note("a refused file may be the only copy, as after `mv`, and does not go to the trash")
        if not confirmed("Delete the refused files for good?"):
            raise Refused("nothing was discarded", "to copy them first: collective pending --save FOLDER")
        now = _list_pending(home)
        if {*_refused(now)} - {*_refused(asked)} or now.unlisted_refused > asked.unlisted_refused:
            raise Refused("nothing was discarded: more changes were refused meanwhile", "see them: collective pending")


def _only(journal: UnsentJournal, numbers: Sequence[int]) -> UnsentJournal:
    listed = [one for one in journal.listed if one.number and one.number in numbers]
    return replace(journal, listed=listed, changes=len(listed))


def _refused(queue: control_pb2.ListPendingReply) -> list[int]:
    return [change.number for change in queue.changes if change.state == "refused"]


def _numbers(typed: Sequence[str]) -> list[int]:
    """`3 4 5`, `3,4,5`. Raises: click.UsageError."""
    words = ",".join(typed).replace(" ", ",").split(",")
    try:
        return [int(word) for word in words if word]
    except ValueError:
        raise click.UsageError(f"{' '.join(typed)!r} are not numbers that `collective pending` lists") from None


def _check_discarded(count: int, numbers: Sequence[int], verb: str) -> None:
    """Raises: NotFound when some of the numbers are of no change that can be discarded."""
    if count < len(set(numbers)):
        raise NotFound(
            f"{count} of {len(set(numbers))} {verb} discarded",
            "only refused changes can be, and unsent ones with a number; the others are sent as soon as possible",
        )


def _version_dict(version: control_pb2.FileVersion) -> dict[str, object]:
    return {
        "version": version.seq,
        **fields_of(version, "size_bytes", "mtime_nanoseconds", "replaced_nanoseconds", "actor", "current", "removed"),
        "lost": version.lost,
    }


def _change_dict(change: control_pb2.PendingChange) -> dict[str, object]:
    return {
        "number": change.number,
        "owner": change.owner,
        "path": exact_text(change.path),
        **fields_of(change, "change", "state", "reason", "staged_milliseconds"),
    }


def _unsent_dicts(journal: UnsentJournal) -> list[dict[str, object]]:
    """As `_change_dict`; number 0 cannot be discarded."""
    return [
        {
            "number": one.number,
            **fields_of(one, "owner", "path", "change"),
            "state": "unsent",
            "reason": one.reason or journal.reason,
            "staged_milliseconds": journal.since_milliseconds,
            "size_bytes": one.size_bytes,
            "mount": journal.directory,
        }
        for one in journal.listed or [ChangeDescription("change", "", "", 0, journal.reason, journal.hint)]
    ]
