"""`datastore adopt`."""

from __future__ import annotations

import click

from collective.cli.arguments import current_home, json_option, place_of, plain_path, shown_name
from collective.cli.calls import call
from collective.cli.printing import note, print_json, say
from collective.core.sizes import format_count, format_size
from collective.wire import control_pb2

ADOPT_SECONDS = 3600.0  # a million files


@click.command()
@click.argument("path")
@click.argument("new_path", required=False)
@json_option
def adopt(path: str, new_path: str | None, as_json: bool) -> None:
    """Make the DataStore at PATH yours, whose owner was removed from the federation.

    You must have been allowed to read it. Nothing is sent again: copies stay where they are, and whoever could use it
    still can. Earlier versions and removed files are not taken over. NEW_PATH: where it is to be, if PATH is taken.
    """
    home = current_home()
    plain, owner = place_of(home, path)
    request = control_pb2.AdoptDataStoreRequest(
        path=plain, owner=owner, new_path=plain_path(new_path) if new_path else b""
    )
    info = call(home, request, control_pb2.DataStoreReply, ADOPT_SECONDS).datastore
    if as_json:
        print_json({"path": info.path.decode(errors="replace"), "owner": info.owner, "files": info.file_count})
        return
    holds = f"{format_count(info.file_count, 'file')}, {format_size(info.size_bytes)}"
    say(f"{shown_name(info.path)} is yours now: {holds}")
    if info.versions_below_target:
        note(f"{format_count(info.versions_below_target, 'file')} below their copies; more are made now")
