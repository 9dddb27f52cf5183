"""`ls | rm | mkdir`: commands on names alone, which only ask the home's coordinator."""

import posixpath
import stat
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import takewhile

import click
from google.protobuf.message import Message

from collective.cli.arguments import current_folder, shown_name
from collective.cli.calls import commit, list_datastores, locate, member_domains, place_of, stream
from collective.cli.printing import fields_of, json_option, note, printing_each, say
from collective.cli.times import at_option, note_what_is_gone, shown_minute
from collective.core.address import path_and_owner
from collective.core.errors import Refused, moved_error
from collective.core.printable import exact_text
from collective.core.sizes import format_size
from collective.daemon.home_folder import HomeFolder
from collective.wire import control_pb2

PATHS_AT_ONCE = 256  # planned in 20 to 60 ms; a call of its own costs each path 15 ms


@click.command()
@click.argument("address", default="/")
@click.option(
    "-l",
    "long",
    is_flag=True,
    help="Also show permissions, size, time and which homes have a copy. `-` for a very small file: it is kept with its"
    " name, at every home that follows the DataStore.",
)
@click.option("-R", "recursive", is_flag=True, help="Also list everything inside folders.")
@at_option
@json_option
def ls(address: str, long: bool, recursive: bool, at: float | None) -> None:
    """List the folder at ADDRESS (default: the whole library). Works while other homes are away."""
    home = current_folder()
    path, owner = place_of(home, address)
    request: Message = control_pb2.ListFilesRequest(path=path, owner=owner, recursive=recursive)
    if at is not None:
        request = control_pb2.ListFilesAtRequest(
            path=path, owner=owner, recursive=recursive, at_milliseconds=int(at * 1000)
        )
    notes: list[str] = []
    with printing_each("files", _file_dict, lambda info: _file_line(info, path, long)) as print_file:

        def show(reply: control_pb2.ListFilesReply) -> None:
            for info in reply.files:
                print_file(info)
            notes.extend(reply.notes)

        stream(home, request, control_pb2.ListFilesReply, show)
    if at is not None:
        note(*notes)
        note_what_is_gone(home, path, at, owner)


def _file_line(info: control_pb2.FileInfo, top: bytes, long: bool) -> str:
    inside = info.path[len(top.rstrip(b"/")) + 1 :] if info.path.startswith(top.rstrip(b"/") + b"/") else info.path
    name = shown_name(inside) + ("/" if stat.S_ISDIR(info.mode) else "")
    if not long:
        return name
    moment = shown_minute(info.mtime_nanoseconds / 1e9)
    holders = ",".join(holder.split(".")[0] for holder in info.holders) or "-"
    return f"{stat.filemode(info.mode)} {info.size_bytes:>14} {moment} {holders:<16} {name}"


def _file_dict(info: control_pb2.FileInfo) -> dict[str, object]:
    return {
        "path": exact_text(info.path),
        "directory": stat.S_ISDIR(info.mode),
        **fields_of(info, "mode", "size_bytes", "mtime_nanoseconds", "inode", "owner"),
        "version": info.version_id.hex(),
        "holders": list(info.holders),
    }


@click.command()
@click.argument("addresses", nargs=-1, required=True)
@click.option("-r", "recursive", is_flag=True, help="Remove folders with everything in them.")
@click.option("--dry-run", is_flag=True, help="Only list what would be removed.")
def rm(addresses: tuple[str, ...], recursive: bool, dry_run: bool) -> None:
    """Remove files and folders. `collective trash restore` brings them back."""
    home = current_folder()
    stores = list_datastores(home)  # a rename meanwhile must not redirect a removal

    def remove(path: bytes, owner: str, more: list[bytes]) -> int:
        removal = control_pb2.RemovePath(path=path, owner=owner, recursive=recursive)
        if dry_run:
            commit(home, is_large=True, check_removal=removal)  # refused as the removal would be
            _print_removal(home, path, owner)
            return 0
        store, _ = locate(stores, path, owner)
        if store is None and locate(list_datastores(home), path, owner)[0]:
            raise moved_error()
        removal.more_paths.extend(takewhile(lambda other: locate(stores, other, owner)[0] is store, more))
        return commit(home, is_large=recursive, store_id=store.feed_id if store else b"", remove_path=removal).more_done

    _change_each(home, addresses, remove)


def _change_each(home: HomeFolder, addresses: Sequence[str], change: Callable[[bytes, str, list[bytes]], int]) -> None:
    """Change the addresses in order, up to the first error. `change` takes a path, its owner and the paths that follow
    in the same folder, and returns how many of those it has done too."""
    domains = member_domains(home) if any("@" in address for address in addresses) else set()
    done, offered = 0, PATHS_AT_ONCE
    while done < len(addresses):
        path, owner = path_and_owner(addresses[done], domains)
        more = []
        with suppress(Refused):  # a mistyped address fails in its turn
            for address in addresses[done + 1 : done + offered]:
                other, other_owner = path_and_owner(address, domains)
                if (posixpath.dirname(other), other_owner) != (posixpath.dirname(path), owner):
                    break
                more.append(other)
        count = 1 + change(path, owner, more)
        done += count
        offered = min(2 * count, PATHS_AT_ONCE)  # the mounts look up each path that is offered, also in vain


def _print_removal(home: HomeFolder, path: bytes, owner: str) -> None:
    """Print what `rm` would remove."""
    count = size = 0
    is_file = False

    def show(reply: control_pb2.ListFilesReply) -> None:
        nonlocal count, size, is_file
        for info in reply.files:
            say(f"would remove {shown_name(info.path, owner)}")
            is_file = info.path == path
            count, size = count + 1, size + info.size_bytes

    stream(home, control_pb2.ListFilesRequest(path=path, owner=owner, recursive=True), control_pb2.ListFilesReply, show)
    if not is_file:
        inside = f"{count} files and folders" if count != 1 else "1 file or folder"
        say(f"would remove {shown_name(path, owner)} with {inside}, {format_size(size)}")


@click.command()
@click.argument("addresses", nargs=-1, required=True)
@click.option("-p", "parents", is_flag=True, help="Also create missing parent folders; no error when it exists.")
def mkdir(addresses: tuple[str, ...], parents: bool) -> None:
    """Create folders, with mode 755."""
    home = current_folder()

    def make(path: bytes, owner: str, more: list[bytes]) -> int:
        folders = control_pb2.MakeDirectory(path=path, owner=owner, mode=0o755, parents=parents, more_paths=more)
        return commit(home, make_directory=folders).more_done

    _change_each(home, addresses, make)
