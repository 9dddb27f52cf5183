"""`datastore create | list | show | set | rename | adopt | delete`; rights are in `datastore_rights`."""

import stat
from typing import Any

import click

from collective.catalog.datastores import WAS_AT
from collective.catalog.queries.former_folders import MADE_FROM
from collective.cli.arguments import current_folder, current_home, plain_path, shown_name
from collective.cli.calls import call, commit, list_datastores, locate, own_domain, own_path, place_of, stream
from collective.cli.datastore_limits import could_mean_months, limit_lines, limit_options, settings_request
from collective.cli.datastore_rights import access_lines, grant, grant_dict, grant_line, revoke, why
from collective.cli.legacy_addresses import full_address
from collective.cli.mount_flush import flush_mounts
from collective.cli.printing import confirmed, fields_of, json_option, note, print_result, say, say_lines
from collective.cli.times import shown_duration
from collective.core.errors import MOVED, Conflict, NotFound, Refused, Unreachable, moved_error
from collective.core.printable import exact_text, quote
from collective.core.sizes import format_count, format_size, parse_duration
from collective.daemon.home import Home
from collective.daemon.home_folder import HomeFolder
from collective.health.store_safety import BACKUP_WITHIN
from collective.wire import control_pb2, feed_pb2

FOLDER_SECONDS = 300.0  # a folder with many files becomes a DataStore in a minute
ADOPT_SECONDS = 3600.0  # a million files


strategy_option = click.option(
    "--strategy",
    type=click.Choice(["media", "backup", "hybrid"]),
    help="How copies are placed: media, on the fastest homes; backup, in different locations; hybrid, where most is"
    " free (default for a new one: backup when PATH begins with /backup, else media).",
)
yes_option = click.option(
    "--yes",
    is_flag=True,
    help="Do not ask where other members' DataStores at that path then show elsewhere at this home.",
)


@click.group()
def datastore() -> None:
    """Create DataStores (shared folders), and grant other members rights in them."""


datastore.add_command(grant)
datastore.add_command(revoke)
datastore.add_command(why)


@datastore.command()
@click.argument("path")
@click.option("--owner", default="", metavar="MEMBER", help="Refuse unless this home is that member (for scripts).")
@strategy_option
@click.option(
    "--replicas", type=click.IntRange(1, 16), help="Copies of each file, in different homes (default: 2; backup: 3)."
)
@limit_options
@click.option("--from-folder", is_flag=True, help="Of the folder that stands at PATH, with the files in it.")
@yes_option
@json_option
def create(path: str, owner: str, from_folder: bool, yes: bool, **settings: Any) -> None:
    """Create a DataStore at PATH, or change the settings of the one that exists there."""
    home = current_home()
    plain, identity = own_path(home, path, "create it or change its settings"), full_address(home, owner)
    request = settings_request(home, plain, identity, settings)
    request.may_move_others, request.from_folder = yes, from_folder
    if (reason := flush_mounts(home, plain, "", awaits_uploads=from_folder)) and from_folder:
        raise Unreachable(f"a mount cannot send its changes of {path}: {reason}", "see `collective pending`")
    reply = _call_confirmed(home, request)
    note(*reply.notes)
    print_result({"created": reply.created, **_as_dict(reply.datastore)})
    say(f"{'Made' if reply.created else 'Set'} {_one_line(reply.datastore)}")


@datastore.command(name="list")
@json_option
def list_() -> None:
    """List all DataStores that this home knows of."""
    stores = list_datastores(current_folder(), with_counts=True)
    print_result({"datastores": [_as_dict(info) for info in stores]}, map(_one_line, stores))


@datastore.command()
@click.argument("path")
@json_option
def show(path: str) -> None:
    """Show a DataStore, who has which rights in it, and to which homes copies go."""
    home = current_folder()
    info = _datastore_at(home, *place_of(home, path))
    print_result(_as_dict(info), [_one_line(info)])
    say_lines(
        [f"copies go to: {', '.join(info.hosts) or 'none yet'}", *_setting_lines(info), *access_lines(info)], "  "
    )


@datastore.command()
@click.argument("path")
@click.argument("new_path")
@yes_option
@json_option
def rename(path: str, new_path: str, yes: bool) -> None:
    """Move your DataStore from PATH to NEW_PATH, for all members. Its grants move with it."""
    home = current_home()
    request = control_pb2.RenameDataStoreRequest(
        path=own_path(home, path, "rename it"), new_path=plain_path(new_path), may_move_others=yes
    )
    reply = _call_confirmed(home, request)
    note(*reply.notes)
    print_result(_as_dict(reply.datastore), [f"Renamed {path}: {_one_line(reply.datastore)}"])


@datastore.command(name="set")
@click.argument("path")
@strategy_option
@click.option("--replicas", type=click.IntRange(1, 16), help="Copies of each file, in different homes.")
@click.option(
    "--max-replicas",
    type=click.IntRange(1, 100),
    help="Kept as a note: each home decides whether it keeps popular files (`cache_popular`).",
)
@click.option(
    "--metadata",
    multiple=True,
    metavar="KEY=VALUE",
    help="A note about it, which every member can read; an empty value removes the note. May be repeated.",
)
@click.option(
    "--backup-within",
    metavar="DURATION",
    help="Warn when the newest backup with all its copies is older, for example 2d; `none`: never.",
)
@limit_options
@json_option
def set_(
    path: str, max_replicas: int | None, metadata: tuple[str, ...], backup_within: str | None, **settings: Any
) -> None:
    """Change settings of the DataStore at PATH."""
    notes = {}
    for pair in metadata:
        key, separator, value = pair.partition("=")
        if not separator or not key.strip():
            raise click.UsageError(f"{pair!r} is not KEY=VALUE")
        notes[key.strip()] = value
    if max_replicas is not None:
        notes["max_replicas"] = str(max_replicas)
    if backup_within is not None and backup_within.lower() == "none":
        notes[BACKUP_WITHIN] = ""
    elif backup_within is not None:
        parse_duration(backup_within)
        if could_mean_months(backup_within):
            note(f"the M in --backup-within {backup_within} means minutes; write months as days, such as 180d")
        notes[BACKUP_WITHIN] = backup_within
    home = current_home()
    plain = own_path(home, path, "change its settings")
    found = _datastore_at(home, plain)  # fails where there is none, which the request below would create
    request = settings_request(home, plain, found.owner, settings)
    request.metadata.update(notes)
    info = call(home, request, control_pb2.DataStoreReply).datastore
    print_result(_as_dict(info), [f"Set {_one_line(info)}", *(f"  {line}" for line in _setting_lines(info))])


@datastore.command()
@click.argument("path")
@click.argument("new_path", required=False)
@json_option
def adopt(path: str, new_path: str | None) -> None:
    """Make the DataStore at PATH yours, whose owner was removed from the federation.

    You must have been allowed to read it. Nothing is sent again: copies stay where they are, and whoever could use it
    still can. Earlier versions and removed files are not taken over. NEW_PATH: where it is to be, if PATH is taken.
    """
    home = current_home()
    plain, owner = place_of(home, path)
    request = control_pb2.AdoptDataStoreRequest(
        path=plain, owner=owner, new_path=plain_path(new_path) if new_path else b""
    )
    reply = call(home, request, control_pb2.DataStoreReply, ADOPT_SECONDS)
    note(*reply.notes)
    info = reply.datastore
    print_result({"path": exact_text(info.path), "owner": info.owner, "files": info.file_count})
    say(f"{shown_name(info.path)} is yours now: {_contents(info)}")
    if info.versions_below_target:
        note(f"{format_count(info.versions_below_target, 'file')} below their copies; more are made now")


@datastore.command()
@click.argument("path")
@click.option("-r", "--recursive", is_flag=True, help="Delete the files in it too.")
@click.option("--dry-run", is_flag=True, help="Only say what would be deleted.")
@click.option("--undo", is_flag=True, help="Bring back the DataStore that was deleted at PATH last.")
def delete(path: str, recursive: bool, dry_run: bool, undo: bool) -> None:
    """Delete your DataStore at PATH, for all members.

    Its files are kept as other removed files are, for 30 days or as `datastore set --keep` said: --undo brings the
    DataStore back with its grants, and then `collective trash restore PATH` its files.
    """
    home = current_folder()
    plain = own_path(home, path, "delete it or bring it back")
    if undo and dry_run:
        raise click.UsageError("--dry-run does not go with --undo; `datastore delete` takes an undo back")
    if undo:
        note(*call(home, control_pb2.DeleteDataStoreRequest(path=plain, undo=True), control_pb2.DataStoreReply).notes)
        say(f"{path} is there again. Those of its files that are still kept: collective trash restore {quote(path)}")
        return
    owner = own_domain(home)
    if reason := flush_mounts(home, plain, owner, awaits_uploads=recursive and not dry_run):
        note(f"a mount has not sent its changes of {path}: {reason}")
    info = _own_datastore(home, plain, owner)  # before anything is removed
    shown = shown_name(plain)
    listed = control_pb2.ListFilesReply()
    stream(home, control_pb2.ListFilesRequest(path=plain, owner=owner), control_pb2.ListFilesReply, listed.MergeFrom)
    inside = [file for file in listed.files if file.store_id == info.feed_id]
    if info.limits.append_only and info.file_count:
        raise Refused(
            f"{shown} is append-only, and holds {_contents(info)}",
            f"remove them when they have expired, or first: collective datastore set {quote(plain)} --no-append-only",
        )
    if inside and not recursive:
        raise Conflict(
            f"{shown} holds {_contents(info)}",
            f"delete them too: collective datastore delete {quote(plain)} --recursive",
        )
    paths = [one.path for one in list_datastores(home)]
    folders = tuple(file.path + b"/" for file in inside if stat.S_ISDIR(file.mode))
    if inner := next((one for one in paths if one.startswith(folders)), None):
        raise Conflict(
            f"the DataStore {shown_name(inner)} lies in a folder of {shown}, which therefore cannot be removed",
            f"move {shown} away from it, and delete it there: collective datastore rename {quote(plain)} NEW_PATH",
        )
    if dry_run:
        say(f"Would delete {shown} of {info.owner}: {_contents(info)}")
        for one in info.grants:
            if one.path.startswith(plain):  # those above it stay
                say(f"  would end: {grant_line(one)} in {shown_name(one.path)}")
        if info.grants and any(one.startswith(plain + b"/") for one in paths):
            say("  the DataStores inside it keep their rights")
        return
    try:
        for file in inside:
            removal = control_pb2.RemovePath(path=file.path, owner=owner, recursive=True)
            commit(home, is_large=True, store_id=info.feed_id, remove_path=removal)
        deletion = control_pb2.DeleteDataStoreRequest(path=plain, store_id=info.feed_id)
        note(*call(home, deletion, control_pb2.DataStoreReply).notes)
    except BaseException as error:  # also Ctrl-C
        if inside and getattr(error, "hint", "") != MOVED:  # else these would act on another DataStore
            note(f"files may be removed already: repeat the command, or: collective trash restore {quote(plain)}")
        raise
    say(f"Deleted {shown}: {_contents(info)}")
    if inside:
        note(f"its files are kept for {shown_duration(info.limits.keep_seconds)}; --undo brings {shown} back")


def _call_confirmed(
    home: Home, request: control_pb2.CreateDataStoreRequest | control_pb2.RenameDataStoreRequest
) -> control_pb2.DataStoreReply:
    """Make the call. If other members' DataStores would then show elsewhere at this home, ask the person first."""
    try:
        return call(home, request, control_pb2.DataStoreReply, FOLDER_SECONDS)
    except Conflict as error:
        if "--yes" not in error.hint:
            raise
        asked_about = _own_id_at(home, request.path)
        if not confirmed(f"{error.message}. Have both?"):
            raise
    if _own_id_at(home, request.path) != asked_about:
        raise moved_error()
    request.may_move_others = True
    return call(home, request, control_pb2.DataStoreReply, FOLDER_SECONDS)


def _own_id_at(home: HomeFolder, path: bytes) -> bytes:
    """The id of this member's DataStore that a path lies in, or b""."""
    store, _ = locate(list_datastores(home), path, own_domain(home))
    return store.feed_id if store else b""


def _setting_lines(info: control_pb2.DataStoreInfo) -> list[str]:
    notes = (f"{key}={value}" for key, value in sorted(info.metadata.items()) if key not in (MADE_FROM, WAS_AT))
    return [*limit_lines(info), *notes]


def _one_line(info: control_pb2.DataStoreInfo) -> str:
    strategy = feed_pb2.Strategy.Name(info.strategy).lower()
    copies = format_count(info.replicas, "copy", "copies")
    contents = _contents(info) if info.readable else "not readable from here"
    if info.versions_below_target:
        contents += f"  {format_count(info.versions_below_target, 'file')} below their copies"
    return f"{shown_name(info.path)}  owner {info.owner}  {strategy}, {copies}  {contents}"


def _contents(info: control_pb2.DataStoreInfo) -> str:
    return f"{format_count(info.file_count, 'file')}, {format_size(info.size_bytes)}"


def _as_dict(info: control_pb2.DataStoreInfo) -> dict[str, object]:
    return {
        "path": exact_text(info.path),
        **fields_of(info, "owner", "replicas", "size_bytes", "stored_bytes", "readable"),
        "strategy": feed_pb2.Strategy.Name(info.strategy).lower(),
        "files": info.file_count,
        "below_target": info.versions_below_target,
        "hosts": list(info.hosts),
        "metadata": dict(info.metadata),
        **fields_of(info.limits, "keep_seconds", "keep_versions", "append_only", "quota_bytes"),
        "member_quotas": dict(info.limits.member_quotas),
        "used_by_member": dict(info.used_by_member),
        "grants": [grant_dict(grant_) for grant_ in info.grants],
    }


def _datastore_at(home: HomeFolder, path: bytes, owner: str = "") -> control_pb2.DataStoreInfo:
    return call(home, control_pb2.ShowDataStoreRequest(path=path, owner=owner), control_pb2.DataStoreReply).datastore


def _own_datastore(home: HomeFolder, path: bytes, domain: str) -> control_pb2.DataStoreInfo:
    """This member's DataStore at a path. Raises: NotFound, Refused (another member's)."""
    try:
        return _datastore_at(home, path, domain)
    except NotFound:
        raise Refused(
            f"{shown_name(path)} is a DataStore of {_datastore_at(home, path).owner}, who alone can delete it",
            f"to remove the files in it: collective rm -r {quote(path)}/NAME",
        ) from None
