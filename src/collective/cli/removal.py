"""`federation remove`."""

from __future__ import annotations

import click

from collective.cli.arguments import current_folder, json_option
from collective.cli.calls import call
from collective.cli.printing import print_json, say
from collective.core.errors import Refused
from collective.wire import control_pb2


@click.command()
@click.argument("member")
@click.option(
    "--now", is_flag=True, help="Remove the member. Without it the consequences are listed and nothing is done."
)
@click.option("--dry-run", is_flag=True, help="Only list the consequences, even with --now.")
@json_option
def remove(member: str, now: bool, dry_run: bool, as_json: bool) -> None:
    """End the access of MEMBER for good. Only the home that admits members can do it."""
    now = now and not dry_run
    request = control_pb2.RemoveMemberRequest(member=member, really=now)
    reply = call(current_folder(), request, control_pb2.RemoveMemberReply, need_running=True)
    if as_json:
        print_json({"member": reply.member, "removed": reply.removed, "means": list(reply.means)})
    else:
        say(f"{reply.member} is removed, which means:" if reply.removed else f"Removing {reply.member} means:")
        for sentence in reply.means:
            say(f"  - {sentence}")
    if not reply.removed and not dry_run:
        raise Refused("nothing was done", f"if that is what you want: collective federation remove {member} --now")
