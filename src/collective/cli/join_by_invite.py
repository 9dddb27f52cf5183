"""`federation join --invite`: the questions a person is asked, at most three; a script is asked none."""

import contextlib
import socket
import sys
from collections.abc import Sequence

import click

from collective.admission.join_by_code import Offer
from collective.cli.arguments import LET_SOMEBODY_IN, NOBODY_REACHED
from collective.cli.invites import grant_words
from collective.cli.printing import ask, confirmed, note, say
from collective.core.address import member_identity, named_member, validate_label
from collective.core.errors import CollectiveError, Corrupt, Misconfigured, NotFound, Refused, Unreachable
from collective.daemon.founding import Reachability
from collective.daemon.home import Home
from collective.daemon.joining import (
    KnownCode,
    begin_joining,
    finish_joining,
    keep_request,
    kept_request,
    look_up,
    meet_the_others,
)
from collective.daemon.mdns import find_homes
from collective.daemon.runtime import SystemClock, run
from collective.identity.certificates import shown_fingerprint
from collective.identity.invite_code import InviteKeys, invite_keys, parse_invite_code, split_pasted_code
from collective.net.endpoints import DEFAULT_PORT, numeric_address, parse_host_port
from collective.net.port_mapping.public import is_public
from collective.net.tls import BLOCKED_HINT
from collective.wire import admission_pb2


def join_by_invite(
    home: Home, invite: str, via: Sequence[str], member: str, reach: Reachability, *, yes: bool
) -> tuple[admission_pb2.Bundle, str, list[str]]:
    """Become a member with `CODE@HOST:PORT,…` or a code alone. Returns the bundle that admitted this home, the member
    who has to confirm it ("" for none), and the paths that it may read now. An attempt that is resumed keeps the
    `reach` that it began with. Raises: what keeps this home from being admitted."""
    keys, places = read_code(invite, via)
    clock = SystemClock()
    asks = not yes and sys.stdin.isatty()
    if home.is_made:
        domain = home.config().federation.member_domain
        identity = member_identity(domain) if domain else "a member"
        raise Misconfigured(
            f"{home.path} is the home of {identity} already, and a member needs no invite",
            f"it runs with: {home.start_line};"
            f" who sent the invite gives you further rights with: collective datastore grant /media read {identity};"
            " for one more home, after a removal, or if this one has founded a federation of its own, name another"
            " folder with --home, and another for its storage",
        )
    home.check_unused()
    pending = _interrupted(home, keys, member, via or places)
    if pending is None:
        code = find_code(keys, places, "invite", asks=asks)
        _show(code.offer)
        name = member or code.offer.terms.for_domain or _ask_name(code.offer, asks)
        if asks and not confirmed("Join?", default=True):
            raise Refused("nothing was done")
        pending = begin_joining(home, code, name, reach)
    try:
        joined = run(finish_joining(home, pending, clock, print_waiting))
    except Unreachable as error:
        hint = "the request is kept: type this again when that home is back, or add --via HOST of another member's"
        raise Unreachable(error.message, hint) from error
    readable = list(run(meet_the_others(home, clock)).values()) if pending.promised else []
    if pending.promised and not readable:
        note("the invite's rights have not arrived yet: they come when the inviter's coordinator and this one run")
    return joined, pending.confirmed_by, readable


def _interrupted(home: Home, keys: InviteKeys, member: str, places: Sequence[str]) -> admission_pb2.PendingJoin | None:
    """The request that an interrupted attempt sent with this code and this name, if there is one. It also goes to
    `places` when all of them are new: the inviter's address may have changed. Raises: Misconfigured."""
    pending = kept_request(home)
    if pending is None:
        return None
    asked = admission_pb2.JoinRequest.FromString(pending.join.request)
    same_name = not member or asked.member_domain == named_member(member, asked.member_domain.partition(".")[2])
    if asked.invite.invite_id != keys.id or not same_name:
        return None
    if set(places).isdisjoint(pending.places):
        for place in places:  # a typing error is not kept
            parse_host_port(place, DEFAULT_PORT + 1)
        pending.places[:] = [*places, *pending.places]
        keep_request(home, pending)
    return pending


def read_code(text: str, via: Sequence[str]) -> tuple[InviteKeys, Sequence[str]]:
    """The keys of `CODE@HOST:PORT,…`, and its addresses after those of `via`. Raises: Refused."""
    code, listed = split_pasted_code(text)
    return invite_keys(parse_invite_code(code)), [*via, *listed]


def find_code(keys: InviteKeys, places: Sequence[str], purpose: str, *, asks: bool) -> KnownCode:
    """What the code gives; without `places` its home is searched for. Raises: as `look_up` and `check_purpose`."""
    places = places or _search(purpose, asks=asks)
    try:
        code = run(look_up(keys, places, SystemClock()))
    except Unreachable as error:
        if purpose == "component" or all(map(_is_near, places)):
            raise
        if (nearby := _look_up_nearby(keys)) is None:
            if error.hint == BLOCKED_HINT:
                raise
            hint = f"{(error.hint or NOBODY_REACHED).rstrip('.')}. {LET_SOMEBODY_IN} In the same house, add --via HOST."
            raise Unreachable(error.message, hint) from error
        code = nearby
    code.offer.check_purpose(purpose)
    return code


def _look_up_nearby(keys: InviteKeys) -> KnownCode | None:
    """Ask the homes on the own network: many routers forward no port for a caller inside (no hairpin NAT).
    Raises: Refused, from a home that knows the code."""
    with contextlib.suppress(Corrupt, NotFound, Unreachable):
        return run(look_up(keys, _search("", asks=False), SystemClock()))
    return None


def _search(purpose: str, *, asks: bool) -> list[str]:
    """Data ports of homes on the own network, else the address that a person knows. Raises: Unreachable."""
    if found := [place for home in run(find_homes()) for place in home.data]:
        return found
    if asks:
        return [str(ask("Address of the home that invites (HOST or HOST:PORT)", _checked_place))]
    raise Unreachable(
        "no home was found on this network",
        "give the address of the home that made the code: CODE@HOST"
        + ("" if purpose == "recovery" else ", or --via HOST"),
    )


def _checked_place(text: str) -> str:
    try:
        parse_host_port(text, DEFAULT_PORT)
    except CollectiveError as error:
        raise click.BadParameter(str(error)) from error
    return text


def _is_near(place: str) -> bool:
    """Whether a place is in a home network, so that no router stands before it."""
    host, _ = parse_host_port(place, DEFAULT_PORT + 1)
    return not is_public(host) if numeric_address(host) else host == "localhost"


def _show(offer: Offer) -> None:
    terms = offer.terms
    given = "; ".join(grant_words(terms.grants)) or "no access yet"
    say(f"{member_identity(terms.inviter)} invites you to {terms.federation_domain}: {given}.", err=True)
    say(f"Its root certificate: {shown_fingerprint(offer.root)}", err=True)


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

    return str(ask(f"This home's name in {federation}, for example bob", checked))


def print_waiting(member: str) -> None:
    """Say whose home has to admit this one, and is away."""
    note(f"waiting for the home of {member}, which admits members; Ctrl-C is fine, `collective coordinator` goes on")
