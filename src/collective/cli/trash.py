"""`trash list | restore | empty`."""

from collections.abc import Sequence

import click

from collective.cli.arguments import current_folder, shown_name
from collective.cli.calls import (
    LARGE_CHANGE_SECONDS,
    RESTORE_THEN_COPY,
    by_path,
    call,
    commit,
    list_datastores,
    own_path,
    place_of,
    places_of,
)
from collective.cli.mount_flush import flush_mounts
from collective.cli.printing import confirmed, fields_of, json_option, note, print_json, print_result, say, wants_json
from collective.cli.times import shown_moment
from collective.core.errors import CollectiveError, NotFound, Refused
from collective.core.printable import exact_text
from collective.core.sizes import format_count, format_size
from collective.daemon.home_folder import HomeFolder
from collective.wire import control_pb2

PAUSE_NS = 600 * 10**9  # removals without a longer pause belong together, as in catalog/requests/removed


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
    if reason := flush_mounts(home, path, owner, awaits_uploads=False, names_only=True):
        note(f"a mount has not sent its changes of {address}: {reason}")
    items = _removed(home, path, owner)
    if wants_json():
        print_json({"removed": [_item_dict(item) for item in items]})
        return
    for item in items:
        name = shown_name(item.path, owner) + ("/" if item.directory else "")
        name += "  (of a deleted DataStore)" * item.datastore_deleted
        files = format_count(item.files, "file") if item.directory else ""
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
    if destination:
        path, target, owner = places_of(home, addresses[0], destination, RESTORE_THEN_COPY)
        shown = f"{addresses[0]} into {destination}" if destination.endswith("/") else destination
        _restore(home, shown, path, owner, target)
        return
    datastores = list_datastores(home)
    for address in addresses:
        _restore_in_place(home, address, datastores)


def _restore_in_place(home: HomeFolder, address: str, datastores: Sequence[control_pb2.DataStoreInfo]) -> None:
    """Bring back what was removed at an address, or last from inside it, in every readable DataStore there.

    Raises: NotFound, Conflict (nothing came back), Refused.
    """
    path, owner = place_of(home, address)
    stores = by_path(datastores, owner)
    below = [place for place, store in stores.items() if store.readable and place.startswith(path.rstrip(b"/") + b"/")]
    if below:
        flush_mounts(home, path, owner, awaits_uploads=False)
    affected = removed_last(_removed(home, path, owner), below) if below else set()
    below = [place for place in below if place in affected]
    failed: CollectiveError | None = None
    if b"" in affected or not affected:
        try:
            _restore(home, address, path, owner)
        except CollectiveError as error:
            failed = error
    for place in below:
        _restore(home, shown_name(place, owner), stores[place].path, stores[place].owner)
    if failed is not None and not (below and isinstance(failed, NotFound)):
        raise failed


def _restore(home: HomeFolder, shown: str, path: bytes, owner: str, destination: bytes = b"") -> None:
    change = control_pb2.RestoreRemoved(path=path, owner=owner, destination=destination)
    reply = commit(home, is_large=True, restore_removed=change)
    note(*reply.report.notes)
    count = f" ({reply.changes} files and folders)" if reply.changes > 1 else ""
    say(f"Restored {shown}{count}")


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
    flush_mounts(home, path, "", awaits_uploads=False)
    request = control_pb2.EmptyTrashRequest(path=path, with_versions=versions, dry_run=True)
    said: Sequence[str] = ()
    if not (dry_run or yes):
        emptied = call(home, request, control_pb2.EmptyTrashReply, LARGE_CHANGE_SECONDS, need_running=True)
        request.up_to.extend(emptied.up_to)
        request.selection, said = emptied.selection, emptied.notes
        note(*said)
        what = f"{format_count(emptied.contents, 'file')} ({format_size(emptied.size_bytes)})"
        question = f"Give up {what} for good{', also the earlier versions of files that still exist' * versions}?"
        if emptied.contents and not confirmed(question):
            raise Refused("nothing was deleted: it could not be brought back", "if that is what you want, add --yes")
    request.dry_run = dry_run
    reply = call(home, request, control_pb2.EmptyTrashReply, LARGE_CHANGE_SECONDS, need_running=True)
    print_result({**fields_of(reply, "contents", "size_bytes"), "dry_run": dry_run, "waits_for": list(reply.waits_for)})
    if not reply.waits_for or dry_run:
        done = "Would give up" if dry_run else "Gave up"
        say(
            f"{done} {format_count(reply.contents, 'file')}: up to {format_size(reply.size_bytes)} come back at each"
            " home that holds them, within a day (`collective df`)"
        )
    note(*(line for line in reply.notes if line not in said), *reply.waits_for)
    if reply.waits_for and not dry_run:
        raise Refused("nothing could be deleted now", "the notes say what it waits for; try again then")


def _item_dict(item: control_pb2.RemovedItem) -> dict[str, object]:
    return {
        "path": exact_text(item.path),
        **fields_of(item, "directory", "removed_nanoseconds", "keep_seconds", "files", "size_bytes", "actor"),
        "datastore_deleted": item.datastore_deleted,
    }


def _removed(home: HomeFolder, path: bytes, owner: str) -> Sequence[control_pb2.RemovedItem]:
    request = control_pb2.ListRemovedRequest(path=path, owner=owner)
    return call(home, request, control_pb2.ListRemovedReply, LARGE_CHANGE_SECONDS).items


def removed_last(items: Sequence[control_pb2.RemovedItem], inside: Sequence[bytes]) -> set[bytes]:
    """The DataStores of `inside` from which the last removals took something; b"" for what lay in none of them."""
    found: set[bytes] = set()
    before = 0
    for item in sorted(items, key=lambda item: item.removed_nanoseconds, reverse=True):
        if before - item.removed_nanoseconds > PAUSE_NS:
            break
        before = item.removed_nanoseconds
        found.add(max((path for path in inside if item.path.startswith(path + b"/")), key=len, default=b""))
    return found
