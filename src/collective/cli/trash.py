"""`trash list | restore | empty`."""

from __future__ import annotations

import click

from collective.cli.arguments import current_folder, shown_name
from collective.cli.calls import RESTORE_THEN_COPY, call, commit, own_path, place_of, places_of, print_commit_notes
from collective.cli.printing import confirmed, json_option, note, print_json, say, wants_json
from collective.cli.times import shown_moment
from collective.core.errors import Refused
from collective.core.sizes import format_count, format_size
from collective.daemon.commands.control import LARGE_CHANGE_SECONDS
from collective.daemon.commands.trash_restoring import restore_all
from collective.daemon.home_folder import HomeFolder
from collective.daemon.runtime import SystemClock, run
from collective.wire import control_pb2


@click.group()
def trash() -> None:
    """List removed files and folders, restore them, or delete them for good.

    What `rm`, a mount or a file manager removed is kept for 30 days, in backups for 90 (`datastore set --keep`).
    """


@trash.command(name="list")
@click.argument("address", default="/")
@json_option
def list_(address: str) -> None:
    """List what was removed at and below ADDRESS (default: everywhere), newest first. A folder counts as one."""
    home = current_folder()
    path, owner = place_of(home, address)
    request = control_pb2.ListRemovedRequest(path=path, owner=owner)
    items = call(home, request, control_pb2.ListRemovedReply, LARGE_CHANGE_SECONDS).items
    if wants_json():
        print_json({"removed": [_item_dict(item) for item in items]})
        return
    for item in items:
        name = shown_name(item.path, owner) + ("/" if item.directory else "")
        files = f"{format_count(item.files, 'file')}" if item.directory else ""
        say(f"{shown_moment(item.removed_nanoseconds)}  {format_size(item.size_bytes):>8}  {files:>12}  {name}")
    if not items:
        say("Nothing that was removed is kept here.")


@trash.command()
@click.argument("addresses", nargs=-1, required=True)
@click.option(
    "--as", "destination", default="", metavar="ADDRESS", help="Restore to this name, or a file into FOLDER/."
)
def restore(addresses: tuple[str, ...], destination: str) -> None:
    """Bring back the removed files and folders at ADDRESSES, folders with everything in them.

    For a folder that is still there: what was last removed from inside it, in the DataStores below it too. Files that
    stand there now stay as they are.
    """
    if destination and len(addresses) > 1:
        raise click.UsageError("--as takes one ADDRESS")
    home = current_folder()
    for address in addresses:
        if destination:
            path, target, owner = places_of(home, address, destination, RESTORE_THEN_COPY)
            change = control_pb2.RestoreRemoved(path=path, owner=owner, destination=target)
            restored = f"{address} into {destination}" if destination.endswith("/") else destination
            _print_restored(restored, commit(home, is_large=True, restore_removed=change))
        else:
            run(_restore_in_place(home, address, *place_of(home, address)))


async def _restore_in_place(home: HomeFolder, address: str, path: bytes, owner: str) -> None:
    async for place, reply in restore_all(home, path, owner, SystemClock()):
        print_commit_notes(reply)
        _print_restored(address if place == path else shown_name(place, owner), reply)


def _print_restored(address: str, reply: control_pb2.CommitReply) -> None:
    count = f" ({reply.changes} files and folders)" if reply.changes > 1 else ""
    say(f"Restored {address}{count}")


@trash.command()
@click.argument("address", default="/")
@click.option("--versions", is_flag=True, help="Also delete earlier versions of files that still exist.")
@click.option("--dry-run", is_flag=True, help="Only say how much space would come back.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@json_option
def empty(address: str, versions: bool, dry_run: bool, yes: bool) -> None:
    """Delete for good what was removed at and below ADDRESS (default: in all your DataStores), to free its space.

    It cannot be brought back afterwards.
    """
    home = current_folder()
    path = own_path(home, address, "empty its trash")
    request = control_pb2.EmptyTrashRequest(path=path, with_versions=versions, dry_run=True)
    if not (dry_run or yes):
        emptied = call(home, request, control_pb2.EmptyTrashReply, LARGE_CHANGE_SECONDS, need_running=True)
        question = f"Give up {format_count(emptied.contents, 'file')} ({format_size(emptied.size_bytes)}) for good?"
        if emptied.contents and not confirmed(question):
            raise Refused("nothing was deleted: it could not be brought back", "if that is what you want, add --yes")
    request.dry_run = dry_run
    reply = call(home, request, control_pb2.EmptyTrashReply, LARGE_CHANGE_SECONDS, need_running=True)
    if wants_json():
        freed = {"contents": reply.contents, "size_bytes": reply.size_bytes}
        print_json({**freed, "dry_run": dry_run, "waits_for": list(reply.waits_for)})
    elif not reply.waits_for or dry_run:
        done = "Would give up" if dry_run else "Gave up"
        say(
            f"{done} {format_count(reply.contents, 'file')}: {format_size(reply.size_bytes)} come back at each home"
            " that holds them, within a day (`collective df`)"
        )
    note(*reply.waits_for)
    if reply.waits_for and not dry_run:
        raise Refused("nothing could be deleted now", "the notes say what it waits for; try again then")


def _item_dict(item: control_pb2.RemovedItem) -> dict[str, object]:
    return {
        "path": item.path.decode(errors="surrogateescape"),
        "directory": item.directory,
        "removed_nanoseconds": item.removed_nanoseconds,
        "keep_seconds": item.keep_seconds,
        "files": item.files,
        "size_bytes": item.size_bytes,
        "actor": item.actor,
    }
