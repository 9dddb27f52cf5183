"""`pin`, `unpin`."""

from __future__ import annotations

import click

from collective.cli.arguments import current_folder, shown_name
from collective.cli.calls import call, place_of
from collective.cli.printing import fields_of, json_option, print_json, say, wants_json
from collective.core.sizes import format_count, format_size
from collective.wire import control_pb2


@click.command()
@click.argument("path", default="")
@json_option
def pin(path: str) -> None:
    """Keep a file or folder whole on this home's own disks, also what comes into it later. Without PATH: list them.

    For films of friends that you want to see while their home is away. These copies are beyond those that the owner has
    made for safety.
    """
    _set_pin(path, undo=False)


@click.command()
@click.argument("path")
@json_option
def unpin(path: str) -> None:
    """Keep a pinned file or folder no longer. Its space comes back within days, unless this home is to have a copy."""
    _set_pin(path, undo=True)


def _set_pin(address: str, *, undo: bool) -> None:
    """Pin or unpin the address, if there is one, and print all pins."""
    home = current_folder()
    path, owner = place_of(home, address) if address else (b"", "")
    found = call(
        home, control_pb2.PinRequest(path=path, owner=owner, undo=undo), control_pb2.PinReply, need_running=True
    )
    if wants_json():
        pins = [
            {
                "path": one.path.decode(errors="replace"),
                **fields_of(one, "owner", "files", "size_bytes", "missing_files", "missing_bytes", "reason"),
                "popular": one.is_popular,
            }
            for one in found.pins
        ]
        print_json({"pins": pins})
        return
    if all(one.is_popular for one in found.pins):
        say("Nothing is pinned.")
    for one in found.pins:
        state = f"{format_size(one.missing_bytes)} still to come" if one.missing_files else "all here"
        reason = f": {one.reason}" if one.reason else ""
        files = format_count(one.files, "file")
        if one.is_popular:
            state = "read on two days, and here while there is room"
        say(f"  {shown_name(one.path)}  {files}, {format_size(one.size_bytes)}, {state}{reason}")
