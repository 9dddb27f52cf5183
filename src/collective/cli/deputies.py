"""`federation deputy add` and `federation take-over`."""

from __future__ import annotations

import click

from collective.cli.arguments import current_folder, json_option
from collective.cli.calls import call
from collective.cli.printing import print_json, say
from collective.core.address import member_identity
from collective.wire import control_pb2

TAKE_OVER_SECONDS = 120.0


@click.group()
def deputy() -> None:
    """Name members whose homes can admit members when this one is gone."""


@deputy.command()
@click.argument("member")
@json_option
def add(member: str, as_json: bool) -> None:
    """Give MEMBER's home a copy of the federation's root key. This cannot be taken back.

    When the home that admits members is gone for good, `federation take-over` at MEMBER's home goes on in its place.
    """
    reply = call(
        current_folder(), control_pb2.AddDeputyRequest(member=member), control_pb2.AddDeputyReply, need_running=True
    )
    if as_json:
        print_json({"deputy": reply.member})
        return
    say(f"{member_identity(reply.member)} is a deputy now: that home has the root key. This cannot be taken back.")
    say("When this home is gone for good, there: collective federation take-over")


@click.command("take-over")
@json_option
def take_over(as_json: bool) -> None:
    """Admit and remove members at this home, since the home that did it is gone for good.

    This home must be a deputy (`federation deputy add`). It is refused while the other one answers. If that comes
    back, it follows this one, and whom it admitted meanwhile stays a member.
    """
    reply = call(
        current_folder(),
        control_pb2.TakeOverRequest(),
        control_pb2.TakeOverReply,
        TAKE_OVER_SECONDS,
        need_running=True,
    )
    if as_json:
        print_json({"before": reply.before, "not_asked": list(reply.not_asked)})
        return
    say(f"This home admits members now, in place of {member_identity(reply.before)}'s.")
    if reply.not_asked:
        names = ", ".join(member_identity(domain) for domain in reply.not_asked)
        say(f"Did not answer, and will follow: {names}")
