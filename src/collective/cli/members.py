"""`federation members | remove | purge | leave | deputy | take-over`."""

import click

from collective.cli.arguments import current_folder, current_home
from collective.cli.calls import LARGE_CHANGE_SECONDS, call, read_status
from collective.cli.mount_flush import flush_mounts
from collective.cli.printing import json_option, print_result, say, say_lines
from collective.cli.report_text import describe_peer
from collective.core.address import member_identity
from collective.core.errors import Refused
from collective.core.file_lookup import exists
from collective.core.unsent_count import format_unsent
from collective.daemon.unsent_changes import count_unsent
from collective.mount.journal.directory import unreadable_notes
from collective.wire import control_pb2, feed_pb2

TAKE_OVER_SECONDS = 120.0
PEER_KEYS = ("state", "entries_behind", "entries_ahead", "heard_seconds_ago")  # of the status, in `members --json`


@click.command()
@json_option
def members() -> None:
    """List the members, their addresses and whether they are reachable."""
    home = current_home()
    with home.reading() as reader:
        known = reader.members()
    peers = read_status(home)["peers"] if exists(home.socket) else []  # only a running coordinator knows their state
    seen = {peer["member"]: peer for peer in peers}
    rows, lines = [], []
    for member in known:
        identity, peer = member_identity(member.domain), seen.get(member.domain)
        record = member.record or feed_pb2.Card()
        endpoints = [f"{end.type}:{end.grpc}" for end in record.endpoints]
        row = {
            "identity": identity,
            "domain": member.domain,
            "removed": member.removed,
            "endpoints": endpoints,
            "pledge_bytes": record.pledge_bytes,
        }
        rows.append(row | {key: peer[key] if peer else None for key in PEER_KEYS})
        state = "removed" if member.removed else describe_peer(peer) if peer else ""
        lines.append(f"{identity}  {member.domain}  {' '.join(endpoints)}  {state}".rstrip())
    print_result({"members": rows}, lines)


@click.command()
@click.argument("member")
@click.option(
    "--now", is_flag=True, help="Remove the member. Without it the consequences are listed and nothing is done."
)
@click.option("--dry-run", is_flag=True, help="Only list the consequences, even with --now.")
@json_option
def remove(member: str, now: bool, dry_run: bool) -> None:
    """End the access of MEMBER for good. Only the home that admits members can do it."""
    now = now and not dry_run
    request = control_pb2.RemoveMemberRequest(member=member, really=now)
    reply = call(current_folder(), request, control_pb2.RemoveMemberReply, need_running=True)
    print_result({"member": reply.member, "removed": reply.removed, "means": list(reply.means)})
    say(f"{reply.member} is removed, which means:" if reply.removed else f"Removing {reply.member} means:")
    say_lines(reply.means, "  - ")
    if not reply.removed and not dry_run:
        raise Refused("nothing was done", f"if that is what you want: collective federation remove {member} --now")


@click.command()
@click.argument("member")
@click.option("--yes", is_flag=True, help="Delete them. Without it the consequences are listed and nothing is done.")
@json_option
def purge(member: str, yes: bool) -> None:
    """Delete this home's copies of the files that the removed MEMBER owned, to free their space.

    This cannot be taken back. What a member has adopted stays (`datastore adopt`).
    """
    unsent = count_unsent(current_folder().mounts)
    request = control_pb2.PurgeMemberRequest(member=member, really=yes)
    reply = call(current_folder(), request, control_pb2.PurgeMemberReply, LARGE_CHANGE_SECONDS, need_running=True)
    reply.means.extend(unreadable_notes(current_folder().mounts))
    if unsent:
        reply.means.append(
            f"this home's mounts have {format_unsent(unsent, 'unsent change')}; any in that member's DataStores cannot"
            " be read after a purge: see `collective pending`"
        )
    print_result({"member": reply.member, "purged": yes, "means": list(reply.means)})
    say(f"{reply.member} is purged, which means:" if yes else f"Purging {reply.member} means:")
    say_lines(reply.means, "  - ")
    if not yes:
        raise Refused("nothing was done", f"if that is what you want: collective federation purge {member} --yes")


@click.command()
@click.option("--yes", is_flag=True, help="Leave. Without it the consequences are listed and nothing is done.")
@json_option
def leave(yes: bool) -> None:
    """Leave the federation: inform the other members and stop this home's coordinator. Nothing is deleted."""
    # Mounts also flush when the coordinator stops, but then the owners get the changes without their chunks.
    unsent = flush_mounts(current_folder(), b"/", "", awaits_uploads=False)
    request = control_pb2.LeaveRequest(really=yes)
    reply = call(current_folder(), request, control_pb2.LeaveReply, LARGE_CHANGE_SECONDS, need_running=True)
    if unsent:
        reply.means.insert(0, f"a mount may have changes that are in no other home: {unsent}")
    print_result(
        {"left": reply.left, "means": list(reply.means), "told": list(reply.told), "not_told": list(reply.not_told)}
    )
    say("This home left, which means:" if reply.left else "Leaving means:")
    say_lines(reply.means, "  - ")
    if not reply.left:
        raise Refused("nothing was done", "if that is what you want: collective federation leave --yes")
    say(f"Informed: {', '.join(reply.told) or 'no member, since none was reached'}.")
    if reply.not_told:
        then = "the other members will inform them" if reply.told else "inform their owners yourself"
        say(f"Could not be reached: {', '.join(reply.not_told)}; {then}.")
    say(f"The coordinator stops. To come back: {current_folder().start_line}")


@click.group()
def deputy() -> None:
    """Name members whose homes can admit members when this one is gone."""


@deputy.command()
@click.argument("member")
@json_option
def add(member: str) -> None:
    """Give MEMBER's home a copy of the federation's root key. This cannot be taken back.

    When the home that admits members is gone for good, `federation take-over` at MEMBER's home goes on in its place.
    """
    reply = call(
        current_folder(), control_pb2.AddDeputyRequest(member=member), control_pb2.AddDeputyReply, need_running=True
    )
    print_result({"deputy": reply.member, "reached": not reply.not_reached})
    say(f"{member_identity(reply.member)} is a deputy now: that home gets the root key. This cannot be taken back.")
    if reply.not_reached:
        say("It does not answer now: keep this home until `collective status` there lists it as a deputy.")
    say("When this home is gone for good, there: collective federation take-over")


@click.command("take-over")
@json_option
def take_over() -> None:
    """Admit and remove members at this home, since the home that did it is gone for good.

    This home must be a deputy (`federation deputy add`). It is refused while the other one answers. If that comes
    back, it follows this one, and whom it admitted meanwhile stays a member.
    """
    request = control_pb2.TakeOverRequest()
    reply = call(current_folder(), request, control_pb2.TakeOverReply, TAKE_OVER_SECONDS, need_running=True)
    print_result({"before": reply.before, "not_asked": list(reply.not_asked)})
    say(f"This home admits members now, in place of {member_identity(reply.before)}'s.")
    if reply.not_asked:
        names = ", ".join(member_identity(domain) for domain in reply.not_asked)
        say(f"Did not answer, and will follow: {names}")
