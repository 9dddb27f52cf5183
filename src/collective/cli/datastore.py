"""`datastore create | list | show | set | rename | grant | revoke | why`; `adopt` and `delete` stand beside it."""

from __future__ import annotations

import datetime
from typing import Any

import click

from collective.catalog.retention.overflow import OVERFLOW
from collective.cli.arguments import current_home, json_option, place_of, plain_path
from collective.cli.calls import call
from collective.cli.datastore_adopt import adopt
from collective.cli.datastore_delete import delete
from collective.cli.datastore_limits import limit_lines, limit_options, limits_as_dict, limits_typed
from collective.cli.grant_lines import access_lines, grant_dict, grant_line, right_words
from collective.cli.legacy_addresses import full_address
from collective.cli.printing import confirmed, note, print_json, say
from collective.core.address import parse_pattern
from collective.core.errors import Conflict, Misconfigured, NotFound, Refused
from collective.core.pasted import as_typed
from collective.core.sizes import format_count, format_size, parse_duration
from collective.daemon.home import Home
from collective.daemon.runtime import SystemClock
from collective.health.store_safety import BACKUP_WITHIN
from collective.wire import control_pb2, feed_pb2

LAST_MOMENT_SECONDS = 253_402_300_000.0  # the end of the year 9999, as far as dates can be shown
STRATEGY_HELP = (
    "How copies are placed: media, on the fastest homes; backup, in different locations; hybrid, where most is free"
    " (default for a new one: backup when PATH begins with /backup, else media)."
)
YES_HELP = "Do not ask where other members' DataStores at that path then show elsewhere at this home."
FOLDER_SECONDS = 300.0  # a folder with many files becomes a DataStore in a minute
RIGHTS = {"read": feed_pb2.READ, "write": feed_pb2.WRITE, "delete": feed_pb2.DELETE, "share": feed_pb2.SHARE}


overflow_option = click.option(
    "--overflow/--no-overflow",
    default=None,
    help="While less than a tenth of this home's storage is free, the files opened longest ago move to other homes.",
)


@click.group()
def datastore() -> None:
    """Create DataStores (shared folders), and grant other members rights in them."""


datastore.add_command(adopt)
datastore.add_command(delete)


@datastore.command()
@click.argument("path")
@click.option("--owner", default="", metavar="MEMBER", help="Refuse unless this home is that member (for scripts).")
@click.option("--strategy", type=click.Choice(["media", "backup", "hybrid"]), help=STRATEGY_HELP)
@click.option(
    "--replicas", type=click.IntRange(1, 16), help="Copies of each file, in different homes (default: 2; backup: 3)."
)
@overflow_option
@limit_options
@click.option("--from-folder", is_flag=True, help="Of the folder that stands at PATH, with the files in it.")
@click.option("--yes", is_flag=True, help=YES_HELP)
@json_option
def create(
    path: str,
    owner: str,
    strategy: str | None,
    replicas: int | None,
    overflow: bool | None,
    from_folder: bool,
    yes: bool,
    as_json: bool,
    **limits: Any,
) -> None:
    """Create a DataStore at PATH, or change the settings of the one that exists there."""
    home = current_home()
    request = control_pb2.CreateDataStoreRequest(
        path=plain_path(path),
        owner=full_address(home, owner),
        strategy=feed_pb2.Strategy.Value(strategy.upper()) if strategy else feed_pb2.STRATEGY_UNSPECIFIED,
        replicas=replicas or 0,
        metadata=_overflow_note(overflow),
        limits=limits_typed(home, **limits),
        may_move_others=yes,
        from_folder=from_folder,
    )
    reply = _agreed(home, request)
    for text in reply.notes:
        note(text)
    if as_json:
        print_json({"created": reply.created, **_as_dict(reply.datastore)})
    else:
        say(f"{'Made' if reply.created else 'Set'} {_one_line(reply.datastore)}")


@datastore.command(name="list")
@json_option
def list_(as_json: bool) -> None:
    """List all DataStores that this home knows of."""
    request = control_pb2.ListDataStoresRequest()
    reply = call(current_home(), request, control_pb2.ListDataStoresReply)
    if as_json:
        print_json({"datastores": [_as_dict(info) for info in reply.datastores]})
        return
    for info in reply.datastores:
        say(_one_line(info))


@datastore.command()
@click.argument("path")
@json_option
def show(path: str, as_json: bool) -> None:
    """Show a DataStore, who has which rights in it, and to which homes copies go."""
    home = current_home()
    plain, owner = place_of(home, path)
    request = control_pb2.ShowDataStoreRequest(path=plain, owner=owner)
    reply = call(home, request, control_pb2.DataStoreReply)
    if as_json:
        print_json(_as_dict(reply.datastore))
        return
    say(_one_line(reply.datastore))
    say(f"  copies go to: {', '.join(reply.datastore.hosts) or 'none yet'}")
    _print_settings(reply.datastore)
    for line in access_lines(reply.datastore):
        say(f"  {line}")


@datastore.command()
@click.argument("path")
@click.argument("new_path")
@click.option("--yes", is_flag=True, help=YES_HELP)
@json_option
def rename(path: str, new_path: str, yes: bool, as_json: bool) -> None:
    """Move your DataStore from PATH to NEW_PATH, for all members. Rights stay as they are."""
    request = control_pb2.RenameDataStoreRequest(
        path=plain_path(path), new_path=plain_path(new_path), may_move_others=yes
    )
    reply = _agreed(current_home(), request)
    for text in reply.notes:
        note(text)
    if as_json:
        print_json(_as_dict(reply.datastore))
    else:
        say(f"Renamed {path}: {_one_line(reply.datastore)}")


@datastore.command()
@click.argument("path")
@click.argument("rights")
@click.argument("subject")
@click.option(
    "--until",
    default="",
    metavar="TIME",
    help="When the rights end: 30d, or a date such as 2027-01-31 (default: never).",
)
@json_option
def grant(path: str, rights: str, subject: str, until: str, as_json: bool) -> None:
    """Grant RIGHTS in the DataStore or folder PATH to SUBJECT.

    RIGHTS: read, write, delete, share, joined by commas. SUBJECT: bob@media.collective, or *@media.collective for every
    member.
    """
    path, subject = _path_first(path, subject)
    wanted = _parse_rights(rights)
    home = current_home()
    request = control_pb2.GrantRightsRequest(
        path=plain_path(path),
        rights=wanted,
        subject=full_address(home, subject),
        valid_until_milliseconds=_until_milliseconds(until),
    )
    reply = call(home, request, control_pb2.GrantRightsReply)
    for text in reply.notes:
        note(text)
    if as_json:
        print_json({"path": path, **grant_dict(reply.grant)})
    else:
        say(f"Granted in {path}: {grant_line(reply.grant)}")


@datastore.command()
@click.argument("path")
@click.argument("rights_and_subject", nargs=-1, required=True, metavar="[RIGHTS] SUBJECT")
@click.option("--dry-run", is_flag=True, help="Only say what would be taken back.")
@json_option
def revoke(path: str, rights_and_subject: tuple[str, ...], dry_run: bool, as_json: bool) -> None:
    """Take RIGHTS in PATH back from SUBJECT; without RIGHTS, all that were granted there."""
    if len(rights_and_subject) > 2:
        raise click.UsageError("write it as: datastore revoke /media write bob@media.collective")
    *rights, subject = rights_and_subject
    home = current_home()
    request = control_pb2.RevokeRightsRequest(
        path=plain_path(path),
        rights=_parse_rights(rights[0]) if rights else (),
        subject=full_address(home, subject),
    )
    if dry_run:
        reply = control_pb2.RevokeRightsReply(withdrawn=_granted_like(home, request))
    else:
        reply = call(home, request, control_pb2.RevokeRightsReply)
    for text in reply.notes:
        note(text)
    if as_json:
        print_json({"path": path, "dry_run": dry_run, "withdrawn": [grant_dict(grant_) for grant_ in reply.withdrawn]})
        return
    for grant_ in reply.withdrawn:
        taken = [right for right in grant_.rights if not request.rights or right in request.rights]
        done = "Would take back" if dry_run else "Taken back"
        say(f"{done} in {path}: {grant_.subject} may not {right_words(taken)} any more")


@datastore.command()
@click.argument("path")
@click.argument("right")
@click.argument("subject")
@json_option
def why(path: str, right: str, subject: str, as_json: bool) -> None:
    """Explain whether there is a RIGHT at PATH for SUBJECT: by which grant, or who can give it."""
    path, subject = _path_first(path, subject)
    home = current_home()
    wanted = _parse_rights(right)
    if len(wanted) != 1:
        raise click.UsageError("ask about one right at a time")
    request = control_pb2.ExplainRightRequest(
        path=plain_path(path), right=wanted[0], subject=full_address(home, subject)
    )
    reply = call(home, request, control_pb2.ExplainRightReply)
    if as_json:
        print_json({"allowed": reply.allowed, "reason": reply.reason, "remedy": reply.remedy})
        return
    say(f"{'yes' if reply.allowed else 'no'}: {reply.reason}")
    if reply.remedy:
        say(f"  {reply.remedy}")


@datastore.command(name="set")
@click.argument("path")
@click.option("--strategy", type=click.Choice(["media", "backup", "hybrid"]), help=STRATEGY_HELP)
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
    help="A note about it; an empty value removes the note. May be repeated.",
)
@click.option(
    "--backup-within",
    metavar="DURATION",
    help="Warn when the newest backup with all its copies is older, for example 2d; `none`: never.",
)
@overflow_option
@limit_options
@json_option
def set_(
    path: str,
    strategy: str | None,
    replicas: int | None,
    max_replicas: int | None,
    metadata: tuple[str, ...],
    backup_within: str | None,
    overflow: bool | None,
    as_json: bool,
    **limits: Any,
) -> None:
    """Change settings of the DataStore at PATH."""
    notes = _overflow_note(overflow)
    for pair in metadata:
        key, separator, value = pair.partition("=")
        if not separator or not key.strip():
            raise click.UsageError(f"{pair!r} is not KEY=VALUE")
        notes[key.strip()] = value
    if max_replicas is not None:
        notes["max_replicas"] = str(max_replicas)
    if backup_within is not None:
        if backup_within != "none":
            parse_duration(backup_within)
        notes[BACKUP_WITHIN] = "" if backup_within == "none" else backup_within
    home = current_home()
    plain = plain_path(path)
    # only what is there: `create` makes what is not
    ask = control_pb2.ShowDataStoreRequest(path=plain)
    found = call(home, ask, control_pb2.DataStoreReply)
    request = control_pb2.CreateDataStoreRequest(
        path=plain,
        owner=found.datastore.owner,
        strategy=feed_pb2.Strategy.Value(strategy.upper()) if strategy else feed_pb2.STRATEGY_UNSPECIFIED,
        replicas=replicas or 0,
        metadata=notes,
        limits=limits_typed(home, **limits),
    )
    reply = call(home, request, control_pb2.DataStoreReply)
    if as_json:
        print_json(_as_dict(reply.datastore))
    else:
        say(f"Set {_one_line(reply.datastore)}")
        _print_settings(reply.datastore)


def _overflow_note(overflow: bool | None) -> dict[str, str]:
    """As it is kept; nothing when it was not typed."""
    return {} if overflow is None else {OVERFLOW: "yes" if overflow else ""}


def _granted_like(home: Home, request: control_pb2.RevokeRightsRequest) -> list[feed_pb2.Grant]:
    """The grants that a revocation would withdraw. Raises: NotFound."""
    listed = call(home, control_pb2.ListDataStoresRequest(), control_pb2.ListDataStoresReply)
    found = {
        grant_.id: grant_
        for info in listed.datastores
        for grant_ in info.grants
        if (grant_.path, grant_.subject) == (request.path, str(parse_pattern(request.subject)))
        and (not request.rights or set(request.rights) & set(grant_.rights))
    }
    if not found:
        raise NotFound(f"{request.subject} was granted nothing like that there", "see: collective datastore show")
    return list(found.values())


def _path_first(path: str, subject: str) -> tuple[str, str]:
    """Both as they were meant: `why` once took them the other way round."""
    return (subject, path) if subject.startswith("/") and not path.startswith("/") else (path, subject)


def _parse_rights(text: str) -> list[feed_pb2.Right.ValueType]:
    """`read,write`. Raises: Refused."""
    wanted = []
    for word in map(str.strip, as_typed(text).lower().replace("+", ",").split(",")):
        if word not in RIGHTS:
            raise Refused(f"{word!r} is not a right", f"rights are {', '.join(RIGHTS)}, joined by commas")
        wanted.append(RIGHTS[word])
    return wanted


def _agreed(
    home: Home, request: control_pb2.CreateDataStoreRequest | control_pb2.RenameDataStoreRequest
) -> control_pb2.DataStoreReply:
    """Make the call; a person is asked whether others' DataStores may show elsewhere at this home."""
    try:
        return call(home, request, control_pb2.DataStoreReply, FOLDER_SECONDS)
    except Conflict as error:
        if "--yes" not in error.hint or not confirmed(f"{error.message}. Have both?"):
            raise
    request.may_move_others = True
    return call(home, request, control_pb2.DataStoreReply, FOLDER_SECONDS)


def _until_milliseconds(text: str) -> int:
    if not text:
        return 0
    now = SystemClock().wall()
    try:
        moment = datetime.datetime.fromisoformat(text)
        seconds = (moment if moment.tzinfo is not None else moment.astimezone()).timestamp()
    except (ValueError, OverflowError):
        try:
            seconds = now + parse_duration(text)
        except Misconfigured:
            raise Refused(f"{text!r} is neither a duration nor a date", "write 30d or 2027-01-31") from None
    if not now < seconds < LAST_MOMENT_SECONDS:
        raise Refused(f"{text!r} is no time that a grant can end at", "write one to come, such as 30d or 2027-01-31")
    return int(seconds * 1000)


def _print_settings(info: control_pb2.DataStoreInfo) -> None:
    for line in limit_lines(info):
        say(f"  {line}")
    for key, value in sorted(info.metadata.items()):
        say(f"  {key}={value}")


def _one_line(info: control_pb2.DataStoreInfo) -> str:
    strategy = feed_pb2.Strategy.Name(info.strategy).lower()
    copies = "1 copy" if info.replicas == 1 else f"{info.replicas} copies"
    state = "" if info.readable else "  not readable from here"
    below = (
        f"  {format_count(info.versions_below_target, 'file')} below their copies" if info.versions_below_target else ""
    )
    return (
        f"{info.path.decode(errors='replace')}  owner {info.owner}  {strategy}, {copies}"
        f"  {format_count(info.file_count, 'file')}, {format_size(info.size_bytes)}{below}{state}"
    )


def _as_dict(info: control_pb2.DataStoreInfo) -> dict[str, object]:
    return {
        "path": info.path.decode(errors="replace"),
        "owner": info.owner,
        "strategy": feed_pb2.Strategy.Name(info.strategy).lower(),
        "replicas": info.replicas,
        "files": info.file_count,
        "size_bytes": info.size_bytes,
        "below_target": info.versions_below_target,
        "hosts": list(info.hosts),
        "readable": info.readable,
        "metadata": dict(info.metadata),
        **limits_as_dict(info),
        "grants": [grant_dict(grant_) for grant_ in info.grants],
    }
