"""`federation join --invite`: the questions a person is asked, at most three; a script is asked none."""

from __future__ import annotations

import ipaddress
import signal
import socket
import sys
from collections.abc import Callable, Sequence

import click

from collective.admission.join_by_code import Offer, request_to_join
from collective.cli.arguments import LET_SOMEBODY_IN, NOBODY_REACHED
from collective.cli.invites import grant_words
from collective.cli.printing import ask, confirmed, note, say
from collective.core.address import member_identity, named_member, validate_label
from collective.core.errors import Misconfigured, Refused, Unreachable
from collective.daemon.home import Home
from collective.daemon.joining import (
    find_offer,
    finish_joining,
    keep_request,
    kept_request,
    meet_the_others,
)
from collective.daemon.mdns import find_homes
from collective.daemon.runtime import SystemClock
from collective.identity import ensure_private_directory
from collective.identity.invite_code import InviteKeys, invite_keys, parse_invite_code, split_pasted_code
from collective.net.endpoints import DEFAULT_PORT, parse_host_port
from collective.net.port_mapping.public import is_public
from collective.wire import admission_pb2, feed_pb2


async def join_by_invite(
    home: Home,
    invite: str,
    via: Sequence[str],
    member: str,
    endpoints: list[feed_pb2.Endpoint] | None,
    *,
    open_ports: bool,
    yes: bool,
) -> tuple[admission_pb2.Bundle, admission_pb2.PendingJoin, list[str]]:
    """Become a member with `CODE@HOST:PORT,…` or a code alone. Returns the bundle that admitted this home, the request
    that was sent, and the paths that it may read now. Raises: what keeps this home from being admitted."""
    keys, listed = read_code(invite)
    clock = SystemClock()
    asks = not yes and sys.stdin.isatty()
    if home.is_made:
        domain = home.config().federation.member_domain
        identity = member_identity(domain) if domain else "a member"
        raise Misconfigured(
            f"{home.path} is the home of {identity} already, and a member needs no invite",
            f"it runs with: {home.start_line};"
            f" who sent the invite gives you further rights with: collective datastore grant /media read {identity};"
            " for one more home name another folder with --home",
        )
    home.check_unused()
    pending = _interrupted(home, keys, member)
    if pending is None:
        places = [*via, *listed] or await search(asks=asks)
        try:
            offer, place = await find_offer(keys, places, clock)
        except Unreachable as error:
            if all(map(_is_near, places)):
                raise
            raise Unreachable(error.message, f"{error.hint or NOBODY_REACHED} {LET_SOMEBODY_IN}") from error
        _show(offer)
        name = member or offer.terms.for_domain or _ask_name(offer, asks)
        if asks and not _asked(lambda: confirmed("Join?", default=True)):
            raise Refused("nothing was done")
        ensure_private_directory(home.path)
        pending = admission_pb2.PendingJoin(
            join=request_to_join(home.identity, keys, offer, name),
            places=[place],
            server=offer.server,
            endpoints_told=endpoints is not None,
            endpoints=endpoints or [],
            promised=bool(offer.terms.grants) and not offer.terms.confirm,
            confirmed_by=offer.terms.inviter if offer.terms.confirm else "",
            open_ports=open_ports,
        )
        keep_request(home, pending)
    joined = await finish_joining(home, pending, clock, print_waiting)
    readable = list((await meet_the_others(home, clock)).values()) if pending.promised else []
    return joined, pending, readable


def _interrupted(home: Home, keys: InviteKeys, member: str) -> admission_pb2.PendingJoin | None:
    """The request that an interrupted attempt sent with this code and this name, if there is one."""
    pending = kept_request(home)
    if pending is None:
        return None
    asked = admission_pb2.JoinRequest.FromString(pending.join.request)
    same_name = not member or asked.member_domain in (member, f"{member}.{asked.member_domain.partition('.')[2]}")
    return pending if asked.invite.invite_id == keys.id and same_name else None


def read_code(text: str) -> tuple[InviteKeys, Sequence[str]]:
    """The keys and the addresses in `CODE@HOST:PORT,…`. Raises: Refused."""
    code, listed = split_pasted_code(text)
    return invite_keys(parse_invite_code(code)), listed


async def search(*, asks: bool) -> list[str]:
    """Data ports of homes on the own network, else the address that a person knows. Raises: Unreachable."""
    if found := [place for home in await find_homes() for place in home.data]:
        return found
    if asks:
        return [str(_asked(lambda: ask("Address of the home that invites (HOST or HOST:PORT)")))]
    raise Unreachable(
        "no home was found on this network",
        "give the address of the home that made the code: CODE@HOST:8002, or --via HOST",
    )


def _is_near(place: str) -> bool:
    """Whether a place is in a home network, so that no router stands before it."""
    host, _ = parse_host_port(place, DEFAULT_PORT + 1)
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return host == "localhost"
    return not is_public(host)


def _show(offer: Offer) -> None:
    terms = offer.terms
    given = "; ".join(grant_words(terms.grants)) or "no access yet"
    say(f"{member_identity(terms.inviter)} invites you to {terms.federation_domain}: {given}.", err=True)
    say(f"Its root certificate: {offer.fingerprint}", err=True)


def _ask_name(offer: Offer, asks: bool) -> str:
    """Ask the person for this home's name; in a script it is the host name. Raises: click.UsageError."""
    federation = offer.terms.federation_domain
    if not asks:
        machine = socket.gethostname().partition(".")[0]
        try:
            name = validate_label(machine)
        except Refused:
            raise click.UsageError(f"name this home, such as --member bob for bob@{federation}") from None
        note(f"this home is called {name}, as its machine; --member NAME gives it another name")
        return name

    def checked(name: str) -> str:
        """Asked again at once when it cannot be one."""
        try:
            return named_member(name, federation)
        except Refused as error:
            raise click.BadParameter(str(error)) from error

    question = f"This home's name in {federation}, for example bob"
    return str(_asked(lambda: ask(question, checked)))


def _asked(question: Callable[[], object]) -> object:
    """The answer of a person. The event loop stands still meanwhile, so Ctrl-C has to end the question by itself."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        return question()
    finally:
        signal.signal(signal.SIGINT, before)


def print_waiting(member: str) -> None:
    """Say whose home has to admit this one, and is away."""
    note(f"waiting for the home of {member}, which admits members; Ctrl-C is fine, `collective coordinator` goes on")
