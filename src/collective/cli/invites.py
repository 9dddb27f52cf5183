"""`federation invite create | list | confirm | revoke`."""

import sys
from collections.abc import Iterable, Sequence
from contextlib import suppress
from shlex import quote

import click
lazy import segno  # 20 ms that other commands need not wait

from collective.cli.arguments import Pasted, check_number, current_folder, current_home, shown_name
from collective.cli.calls import call
from collective.cli.printing import json_option, note, print_result, say, say_lines, wants_json
from collective.cli.times import shown_minute
from collective.core.errors import Misconfigured, Refused
from collective.core.file_lookup import exists
from collective.core.printable import exact_text
from collective.core.sizes import parse_duration
from collective.identity import load_certificate, shown_fingerprint
from collective.identity.invite_code import invite_keys, parse_invite_code, split_pasted_code
from collective.wire import admission_pb2, feed_pb2

RIGHTS = {"read": [feed_pb2.READ], "write": [feed_pb2.READ, feed_pb2.WRITE], "delete": [feed_pb2.READ, feed_pb2.DELETE]}
ID_CHARACTERS = 8  # shown of an invite's id
QUIET_MODULES = 4  # around a QR code, of what it is drawn on. Source: ISO/IEC 18004


@click.group()
def invite() -> None:
    """Invite a friend's home with a code, list the invites, withdraw them."""


@invite.command()
@click.option(
    "--datastores",
    multiple=True,
    metavar="PATH:RIGHTS,…",
    help="Rights of the new member, for example /media:read,/backups:write (write includes read)."
    " Grant a path with a comma after the join, with `datastore grant`.",
)
@click.option(
    "--expires", default="2d", show_default=True, metavar="TIME", help="How long the code is valid, 30d at most."
)
@click.option(
    "--max-uses", default=1, show_default=True, type=click.IntRange(1), help="How many homes may join with it."
)
@click.option(
    "--for",
    "names",
    multiple=True,
    type=Pasted(),
    metavar="NAME",
    help="Only a home of this name or domain may join with it.",
)
@click.option(
    "--confirm", is_flag=True, help="Give the new member these rights only when you have confirmed who joined."
)
@json_option
def create(
    datastores: tuple[str, ...],
    expires: str,
    max_uses: int,
    names: tuple[str, ...],
    confirm: bool,
) -> None:
    """Create an invite code, and print the command for your friend to run."""
    check_number("--max-uses", max_uses)
    request = admission_pb2.CreateInviteRequest(
        grants=parse_grants(",".join(datastores)),
        lifetime_seconds=max(1, int(parse_duration(expires))),
        max_uses=max_uses,
        for_domain=names[-1] if names else "",
        confirm=confirm,
    )
    home = current_folder()
    reply = call(home, request, admission_pb2.CreateInviteReply)
    note(*reply.notes)
    if not request.grants:
        note("the new member may read nothing of yours yet; --datastores PATH:read would change that")
    with suppress(Misconfigured):  # the invite exists, so a broken configuration must not keep its code unprinted
        if not home.client_name and current_home().trusted_domains():
            note("this home refuses members that `federation.trusted_domains` does not list: add the new one there")
    if len(names) > 1:
        note("only the last --for counts: each name needs an invite of its own")
    writable = {grant.path for grant in request.grants if feed_pb2.WRITE in grant.rights}
    if any(feed_pb2.DELETE in grant.rights and grant.path not in writable for grant in request.grants):
        note("removing needs WRITE too: --datastores PATH:write+delete")
    root = shown_fingerprint(load_certificate(home.identity / "root-ca.crt"))
    if not home.client_name and not exists(home.socket):
        note(f"it can be used while this home's coordinator runs, and none does: {home.start_line}")
    given = "; ".join(grant_words(request.grants)) or "nothing yet"
    homes = request.for_domain or ("one home" if max_uses == 1 else f"{max_uses} homes")
    until = shown_minute(reply.expires_milliseconds / 1000)
    say(f"Invite code: {reply.code}")
    say(f"Good for {homes} until {until}. Gives: {given}.")
    if confirm:
        say("Access begins when you confirm who joined: collective federation invite confirm NAME")
    say("In the new home:")
    more = {
        "places": list(reply.places),
        "expires_milliseconds": reply.expires_milliseconds,
        "datastores": [_grant_dict(grant) for grant in request.grants],
        "root_certificate": root,
    }
    command = "collective federation join --invite"
    print_code(reply, command, "join", **more)
    if not wants_json():
        say(f"It shows this root certificate when the connection is genuine: {root}")
        if "utf" in (sys.stdout.encoding or "utf-8").lower():  # it is drawn with block characters
            say_lines(_qr_code(f"{command} {_with_places(reply)}"))


@invite.command("list")
@json_option
def list_command() -> None:
    """List the invites of this home, and who joined with them."""
    request = admission_pb2.ListInvitesRequest()
    reply = call(current_folder(), request, admission_pb2.ListInvitesReply)
    print_result({"invites": [_as_dict(info) for info in reply.invites]})
    for info in reply.invites:
        given = "; ".join(grant_words(info.grants)) or "no access"
        uses = f"{len(info.guests)} of {info.max_uses} joined" + (f": {', '.join(info.guests)}" if info.guests else "")
        name = f"  for {info.for_domain}" if info.for_domain else ""
        until = shown_minute(info.expires_milliseconds / 1000)
        say(f"{info.id.hex()[:ID_CHARACTERS]}  {info.state}  until {until}{name}  {given}  {uses}")
        for domain in info.unconfirmed:
            say(f"          {domain} waits for access: collective federation invite confirm {domain}")
    if not reply.invites:
        say("No invites. Make one: collective federation invite create --datastores /media:read")


@invite.command()
@click.argument("member", type=Pasted(), metavar="MEMBER")
@json_option
def confirm(member: str) -> None:
    """Give a member who joined by an invite with --confirm the rights that the invite names."""
    request = admission_pb2.ConfirmMemberRequest(member_domain=member)
    reply = call(current_folder(), request, admission_pb2.ConfirmMemberReply)
    print_result({"member": member, "datastores": [_grant_dict(grant) for grant in reply.grants]})
    say(f"{member} may now: {'; '.join(grant_words(reply.grants))}.")


@invite.command()
@click.argument("which", metavar="CODE|ID")
@json_option
def revoke(which: str) -> None:
    """Withdraw an invite, by its code or by the id that `invite list` shows. Homes that joined with it stay members.

    It also withdraws a code of `enroll token` or `recovery allow`.
    """
    request = admission_pb2.RevokeInviteRequest(id=_id_of(which))
    note(*call(current_folder(), request, admission_pb2.RevokeInviteReply).notes)
    print_result({"withdrawn": which}, ["The invite is revoked."])


def _with_places(reply: admission_pb2.CreateInviteReply) -> str:
    """`CODE@HOST:PORT,…`, as it is pasted on the other machine."""
    return f"{reply.code}@{','.join(reply.places)}" if reply.places else reply.code


def print_code(reply: admission_pb2.CreateInviteReply, command: str, key: str, **more: object) -> None:
    """Print the `command` that uses a new code, which `--json` has under `key` beside `more`."""
    whole = _with_places(reply)
    document = {"code": reply.code, key: f"{command} {whole}", **more}
    print_result(document, ["", f"  {command} {quote(whole)}", ""])


def _qr_code(text: str) -> list[str]:
    """The text to be photographed, two rows of modules in a line; light ones are drawn, as for a dark terminal."""
    rows = [list(row) for row in segno.make(text, error="l", micro=False).matrix_iter(border=QUIET_MODULES)]
    rows += [[1] * len(rows[0])] * (len(rows) % 2)
    pairs = zip(rows[::2], rows[1::2], strict=True)
    return ["".join("█▀▄ "[2 * up + down] for up, down in zip(*pair, strict=True)) for pair in pairs]


def parse_grants(text: str) -> list[admission_pb2.InviteGrant]:
    """`/media:read,/backups:write`; without rights it is reading. Raises: Refused."""
    grants: list[admission_pb2.InviteGrant] = []
    for part in filter(None, map(str.strip, text.split(","))):
        if grants and part.lower() in RIGHTS:  # /media:read,write
            grants[-1].rights[:] = sorted({*grants[-1].rights, *RIGHTS[part.lower()]})
            continue
        path, separator, words = part.rpartition(":")
        if not separator:
            path, words = part, "read"
        rights: set[feed_pb2.Right.ValueType] = set()
        for word in words.lower().split("+"):
            if word not in RIGHTS:
                raise Refused(f"{word!r} is not a right", f"rights are {', '.join(RIGHTS)}, joined by +")
            rights.update(RIGHTS[word])
        grants.append(admission_pb2.InviteGrant(path=b"/" + path.strip("/").encode(), rights=sorted(rights)))
    return grants


def grant_words(grants: Iterable[admission_pb2.InviteGrant]) -> list[str]:
    """`read in /media`, one for each DataStore."""
    return [f"{', '.join(_right_names(grant.rights))} in {shown_name(grant.path)}" for grant in grants]


def _right_names(rights: Sequence[feed_pb2.Right.ValueType]) -> list[str]:
    known = feed_pb2.Right.values()
    return [feed_pb2.Right.Name(right).lower() for right in rights if right in known]


def _id_of(which: str) -> bytes:
    if len(which) >= ID_CHARACTERS:
        with suppress(ValueError):  # then it is a code
            return bytes.fromhex(which)
    return invite_keys(parse_invite_code(split_pasted_code(which)[0])).id


def _grant_dict(grant: admission_pb2.InviteGrant) -> dict[str, object]:
    return {"path": exact_text(grant.path), "rights": _right_names(grant.rights)}


def _as_dict(info: admission_pb2.InviteInfo) -> dict[str, object]:
    return {
        "id": info.id.hex(),
        "state": info.state,
        "datastores": [_grant_dict(grant) for grant in info.grants],
        "expires_milliseconds": info.expires_milliseconds,
        "max_uses": info.max_uses,
        "for": info.for_domain or None,
        "joined": list(info.guests),
        "unconfirmed": list(info.unconfirmed),
    }
