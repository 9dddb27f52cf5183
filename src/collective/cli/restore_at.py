"""`restore --at`: sends the request, and prints what it has changed."""

from collections.abc import Iterator

from collective.cli.arguments import shown_name
from collective.cli.calls import RESTORE_THEN_COPY, commit, places_of
from collective.cli.mount_flush import flush_mounts
from collective.cli.printing import note, print_result, say, say_lines
from collective.cli.times import shown_moment
from collective.core.errors import Refused
from collective.core.printable import exact_text
from collective.daemon.home_folder import HomeFolder
from collective.wire import control_pb2


def restore_at(home: HomeFolder, address: str, destination: str, change: control_pb2.RestoreAt) -> None:
    """`change` has the time and the options. Raises: Refused while a program writes there, unless it is forced."""
    change.path, target, change.owner = places_of(home, address, destination or address, RESTORE_THEN_COPY)
    change.destination = target if destination else b""
    if reason := flush_mounts(home, change.path, change.owner, no_writers=not destination):
        if not (change.force or change.dry_run):
            hint = "stop that program, or see `collective pending`; --force restores all the same"
            raise Refused(f"nothing was restored, since a mount has open or unsent files there: {reason}", hint)
        note(f"a mount has open or unsent files there: {reason}")
    report = commit(home, is_large=True, catch_up=True, restore_at=change).report
    note(*report.notes)
    restored, later = report.restored, report.later
    document: dict[str, object] = {
        "restored": restored.count,
        "later": later.count,
        "delete": change.delete,
        "dry_run": change.dry_run,
        "notes": list(report.notes),
    }
    for key, paths, verb in (
        ("restored", restored, "restore"),
        ("later", later, "remove" if change.delete else "keep"),
    ):
        if change.dry_run:
            document[f"{key}_paths"] = [exact_text(path) for path in paths.first]
            say_lines(f"{verb:<8} {shown_name(path, change.owner)}" for path in paths.first)
            if paths.count > len(paths.first):
                say(f"{verb:<8} {paths.count - len(paths.first):,} more")
    print_result(document, _summary(destination or address, change, report))


def _summary(address: str, change: control_pb2.RestoreAt, report: control_pb2.RestoreReport) -> Iterator[str]:
    moment = shown_moment(change.at_milliseconds * 1_000_000)
    if count := report.restored.count:
        done = "Would restore" if change.dry_run else "Restored"
        yield f"{done} {_files_or_folders(count)} in {address} as of {moment}"
    else:
        yield f"Nothing {'would be' if change.dry_run else 'was'} restored in {address} as of {moment}"
    if count := report.later.count:
        added = f"{_files_or_folders(count)} added since"
        if change.delete:
            yield f"{'Would move' if change.dry_run else 'Moved'} {added} to the trash"
        else:
            yield f"{'Would keep' if change.dry_run else 'Kept'} {added}; --delete moves them to the trash"


def _files_or_folders(count: int) -> str:
    return "1 file or folder" if count == 1 else f"{count:,} files and folders"
