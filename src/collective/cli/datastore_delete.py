"""`datastore delete`."""

from __future__ import annotations

import json
from shlex import quote

import click

from collective.cli.arguments import current_folder, place_of, shown_name
from collective.cli.calls import call, commit
from collective.cli.printing import note, say
from collective.core.errors import Conflict, NotFound, Refused
from collective.core.sizes import format_count, format_size
from collective.daemon.commands.control import list_path
from collective.daemon.home_folder import HomeFolder
from collective.daemon.runtime import SystemClock, run
from collective.wire import control_pb2


@click.command()
@click.argument("path")
@click.option("-r", "--recursive", is_flag=True, help="Delete the files in it too.")
@click.option("--dry-run", is_flag=True, help="Only say what would be deleted.")
@click.option("--undo", is_flag=True, help="Bring back the DataStore that was deleted at PATH last.")
def delete(path: str, recursive: bool, dry_run: bool, undo: bool) -> None:
    """Delete your DataStore at PATH, for all members.

    Its files are kept as other removed files are, for 30 days or as `datastore set --keep` said: --undo brings the
    DataStore back, and then `collective trash restore PATH` its files.
    """
    home = current_folder()
    plain = place_of(home, path)[0]
    if undo:
        call(home, control_pb2.DeleteDataStoreRequest(path=plain, undo=True), control_pb2.DataStoreReply)
        say(f"{path} is there again. Its files: collective trash restore {quote(path)}")
        return
    _delete_whole(home, plain, recursive=recursive, dry_run=dry_run)


def _delete_whole(home: HomeFolder, path: bytes, *, recursive: bool, dry_run: bool) -> None:
    info, owner = _own_datastore(home, path)  # before anything is removed
    shown = shown_name(path)
    inside = run(_files_in(home, path, owner, info.feed_id))
    holds = f"{format_count(info.file_count, 'file')}, {format_size(info.size_bytes)}"
    if inside and not recursive:
        raise Conflict(
            f"{shown} holds {holds}", f"delete them too: collective datastore delete {quote(shown)} --recursive"
        )
    if info.limits.append_only and info.file_count:
        raise Refused(f"{shown} is append-only: it can be deleted when its files can", "see: collective datastore show")
    if dry_run:
        say(f"Would delete {shown} of {info.owner}: {holds}")
        return
    for file in inside:
        commit(home, is_large=True, remove_path=control_pb2.RemovePath(path=file.path, owner=owner, recursive=True))
    call(home, control_pb2.DeleteDataStoreRequest(path=path), control_pb2.DataStoreReply)
    say(f"Deleted {shown}: {holds}")
    if inside:
        note(f"its files are kept for {info.limits.keep_seconds // 86_400} days; --undo brings {shown} back")


async def _files_in(home: HomeFolder, path: bytes, owner: str, store_id: bytes) -> list[control_pb2.FileInfo]:
    files = list_path(home, path, owner, False, SystemClock())
    return [file async for file in files if file.store_id == store_id]


def _own_datastore(home: HomeFolder, path: bytes) -> tuple[control_pb2.DataStoreInfo, str]:
    """This member's DataStore at a path, and its domain. Raises: NotFound, Refused (another member's)."""
    status = call(home, control_pb2.StatusRequest(), control_pb2.StatusReply)
    domain = str(json.loads(status.json)["address"]).rpartition("@")[2]
    request = control_pb2.ShowDataStoreRequest(path=path, owner=domain)
    try:
        return call(home, request, control_pb2.DataStoreReply).datastore, domain
    except NotFound:
        request.ClearField("owner")
        other = call(home, request, control_pb2.DataStoreReply).datastore
        raise Refused(
            f"{shown_name(path)} is a DataStore of {other.owner}, who alone can delete it",
            f"to remove the files in it: collective rm -r {quote(shown_name(path))}/NAME",
        ) from None
