"""`datastore grant | revoke | why`, and how grants are printed."""

import datetime
from collections import defaultdict
from collections.abc import Iterable, Iterator

import click

from collective.cli.arguments import current_home, note_older_coordinator, plain_path, shown_name
from collective.cli.calls import call, place_of
from collective.cli.legacy_addresses import full_address
from collective.cli.printing import json_option, note, print_result
from collective.cli.times import shown_minute
from collective.core.address import member_identity, parse_address
from collective.core.errors import Misconfigured, Refused
from collective.core.pasted import as_typed
from collective.core.sizes import parse_duration
from collective.daemon.home import Home
from collective.daemon.runtime import SystemClock
from collective.wire import control_pb2, feed_pb2

LAST_MOMENT_SECONDS = 253_402_300_000.0  # the end of the year 9999, as far as dates can be shown
RIGHTS = {"read": feed_pb2.READ, "write": feed_pb2.WRITE, "delete": feed_pb2.DELETE, "share": feed_pb2.SHARE}


@click.command()
@click.argument("path")
@click.argument("rights")
@click.argument("subject")
@click.option(
    "--until",
    default="",
    metavar="TIME",
    help="When the rights end: 30d, or a date as YYYY-MM-DD (default: never).",
)
@json_option
def grant(path: str, rights: str, subject: str, until: str) -> None:
    """Grant RIGHTS in the DataStore or folder PATH to SUBJECT.

    RIGHTS: read, write, delete, share, joined by commas. SUBJECT: bob@media.collective, or *@media.collective for every
    member.
    """
    path, subject = _path_first(path, subject)
    wanted = _parse_rights(rights)
    home = current_home()
    request = control_pb2.GrantRightsRequest(
        path=_address(home, path),
        rights=wanted,
        subject=full_address(home, subject),
        valid_until_milliseconds=_until_milliseconds(until),
    )
    reply = call(home, request, control_pb2.GrantRightsReply)
    if until:
        note_older_coordinator("does not shorten earlier grants")
    note(*reply.notes)
    print_result({"path": path, **grant_dict(reply.grant)}, [f"Granted in {path}: {grant_line(reply.grant)}"])


@click.command()
@click.argument("path")
@click.argument("rights_and_subject", nargs=-1, required=True, metavar="[RIGHTS] SUBJECT")
@click.option("--dry-run", is_flag=True, help="Only say what would be taken back.")
@json_option
def revoke(path: str, rights_and_subject: tuple[str, ...], dry_run: bool) -> None:
    """Take RIGHTS in PATH back from SUBJECT; without RIGHTS, all that were granted there.

    A member loses them in the DataStores below PATH too.
    """
    if len(rights_and_subject) > 2:
        raise click.UsageError("write it as: datastore revoke /media write bob@media.collective")
    *rights, subject = rights_and_subject
    home = current_home()
    request = control_pb2.RevokeRightsRequest(
        path=_address(home, path),
        rights=_parse_rights(rights[0]) if rights else (),
        subject=full_address(home, subject),
    )
    asked = control_pb2.PlanRevocationRequest(revocation=request) if dry_run else request
    reply = call(home, asked, control_pb2.RevokeRightsReply)
    note(*reply.notes)
    lines = []
    for one in reply.withdrawn:
        one.rights[:] = [right for right in one.rights if not request.rights or right in request.rights]
        done = "Would take back" if dry_run else "Taken back"
        where = shown_name(one.path) if one.path.startswith(plain_path(path) + b"/") else path
        lines.append(f"{done} in {where}: {one.subject} may not {right_words(one.rights)} any more")
    withdrawn = [grant_dict(one) for one in reply.withdrawn]
    print_result({"path": path, "dry_run": dry_run, "withdrawn": withdrawn}, dict.fromkeys(lines))


@click.command()
@click.argument("path")
@click.argument("right")
@click.argument("subject")
@json_option
def why(path: str, right: str, subject: str) -> None:
    """Explain whether there is a RIGHT at PATH for SUBJECT: by which grant, or who can give it."""
    path, subject = _path_first(path, subject)
    home = current_home()
    wanted = _parse_rights(right)
    if len(wanted) != 1:
        raise click.UsageError("ask about one right at a time")
    request = control_pb2.ExplainRightRequest(
        path=_address(home, path), right=wanted[0], subject=full_address(home, subject)
    )
    reply = call(home, request, control_pb2.ExplainRightReply)
    answer = f"{'yes' if reply.allowed else 'no'}: {reply.reason}"
    document = {"allowed": reply.allowed, "reason": reply.reason, "remedy": reply.remedy}
    print_result(document, [answer, f"  {reply.remedy}"] if reply.remedy else [answer])


def _address(home: Home, typed: str) -> bytes:
    """In canonical form: requests about rights have no field for the owner."""
    path, owner = place_of(home, typed)
    return b"%s@%s" % (path, owner.encode()) if owner else path


def _path_first(path: str, subject: str) -> tuple[str, str]:
    """The path and the subject, which may be typed in either order."""
    return (subject, path) if subject.startswith("/") and not path.startswith("/") else (path, subject)


def _parse_rights(text: str) -> list[feed_pb2.Right.ValueType]:
    """`read,write`. Raises: Refused."""
    wanted = []
    for word in map(str.strip, as_typed(text).lower().replace("+", ",").split(",")):
        if word not in RIGHTS:
            raise Refused(f"{word!r} is not a right", f"rights are {', '.join(RIGHTS)}, joined by commas")
        wanted.append(RIGHTS[word])
    return wanted


def _until_milliseconds(text: str) -> int:
    if not text:
        return 0
    now = SystemClock().wall()
    try:
        moment = datetime.datetime.fromisoformat(text)
        seconds = (moment if moment.tzinfo is not None else moment.astimezone()).timestamp()
    except ValueError, OverflowError:
        try:
            seconds = now + parse_duration(text)
        except Misconfigured:
            raise Refused(f"{text!r} is neither a duration nor a date", "write 30d, or a date as YYYY-MM-DD") from None
    if not now < seconds < LAST_MOMENT_SECONDS:
        raise Refused(f"{text!r} is no time that a grant can end at", "write one to come, such as 30d")
    return int(seconds * 1000)


def access_lines(info: control_pb2.DataStoreInfo) -> Iterator[str]:
    """Who may do what in a DataStore and its folders. A right that several grants of one member give is listed once,
    with the latest end."""
    ends: defaultdict[tuple[bytes, str, str], dict[feed_pb2.Right.ValueType, int]] = defaultdict(dict)
    for grant in info.grants:
        giver = member_identity(parse_address(grant.granted_by).domain) if grant.granted_by else info.owner
        rights = ends[grant.path, grant.subject, giver]
        for right in grant.rights:
            known = rights.get(right, grant.valid_until_milliseconds)
            rights[right] = known and grant.valid_until_milliseconds and max(known, grant.valid_until_milliseconds)
    for (path, subject, giver), rights in ends.items():
        passed_on = "" if giver == info.owner else f", while {giver} may share it"
        inside = f" in {shown_name(path)}" if path != info.path else ""
        for end in dict.fromkeys(rights.values()):
            same_end = sorted(right for right in rights if rights[right] == end)
            yield _line(subject, same_end, end) + inside + passed_on


def grant_line(grant: feed_pb2.Grant) -> str:
    """One grant in a sentence."""
    return _line(grant.subject, grant.rights, grant.valid_until_milliseconds)


def _line(subject: str, rights: Iterable[feed_pb2.Right.ValueType], valid_until_milliseconds: int) -> str:
    """`valid_until_milliseconds`: 0 without an end."""
    until = f" until {shown_minute(valid_until_milliseconds / 1000)}" if valid_until_milliseconds else ""
    return f"{subject} may {right_words(rights)}{until}"


def right_words(rights: Iterable[feed_pb2.Right.ValueType]) -> str:
    """`read,write`."""
    return ",".join(feed_pb2.Right.Name(right).lower() for right in rights)


def grant_dict(grant: feed_pb2.Grant) -> dict[str, object]:
    """The grant under the keys of `--json`."""
    return {
        "subject": grant.subject,
        "rights": [feed_pb2.Right.Name(right) for right in grant.rights],
        "valid_until_milliseconds": grant.valid_until_milliseconds,
        "granted_by": grant.granted_by,
    }
