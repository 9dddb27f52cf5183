"""Joins with a code: turns an empty folder into a home that knows the other members, or into one more machine of a
member (`enrol`).

    invite shown --yes--> request kept in `joining` --admitted--> a home --others met--> what was granted opens

After an interruption the kept request is sent again, byte for byte, so that it counts as one use of the invite.
"""

import asyncio
import contextlib
import socket
from collections.abc import Callable, Sequence, Set
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from google.protobuf.message import DecodeError

from collective.admission.join_by_code import (
    Offer,
    check_bundle,
    judge_offer,
    question_about,
    request_to_enrol,
    request_to_join,
    take_new_key,
)
from collective.catalog import maintenance
from collective.catalog.models import path_text
from collective.core.backoff import Backoff
from collective.core.clock import Clock
from collective.core.errors import CollectiveError, Corrupt, Misconfigured, NotFound, Refused, Unreachable
from collective.core.file_lookup import exists
from collective.core.observe import SILENT
from collective.core.printable import quote
from collective.core.tasks import end_all
from collective.core.whole_files import replace_file
from collective.daemon.config import NodeConfig, NodeSection, load_node_config, save_config
from collective.daemon.coordinator.context import open_context
from collective.daemon.coordinator.wiring import CoordinatorServices
from collective.daemon.founding import Reachability, admitted_home
from collective.daemon.home import Home
from collective.identity import (
    ComponentKind,
    PeerIdentity,
    ensure_private_directory,
    load_certificate,
    read_identity,
    save_certificate,
    write_private,
)
from collective.identity.certificates import parse_certificate
from collective.identity.invite_code import InviteKeys
from collective.identity.keys import CURRENT_ROOT, FIRST_ROOT
from collective.net.data.guests import ask_as_guest, ask_first_as_guest, read_reply
from collective.net.endpoints import DEFAULT_PORT, join_host_port, kind_of_address, parse_host_port
from collective.net.racing import first_to_succeed
from collective.wire import admission_pb2, feed_pb2

MOST_ERRORS = 3  # of a code's addresses, in one message
FORMAT = 1
MEETING_SECONDS = 30.0
POLL_SECONDS = 0.2
ENTRIES_BYTES, ENTRIES_COUNT = 12 << 10, 8  # of the own feed: one question takes no more
NODE_DATA_ADDRESS = f"0.0.0.0:{DEFAULT_PORT + 2}"  # the coordinator and readers are on other machines
NODE_PORTS = 64  # more than a machine has disks


@dataclass(frozen=True)
class KnownCode:
    """A code, the offer behind it, and the data port (HOST:PORT) of the home that made the offer."""

    keys: InviteKeys
    offer: Offer
    place: str

    async def redeem(self, join: admission_pb2.SignedJoin) -> admission_pb2.GuestReply:
        """Send a signed request to that home. Raises: Unreachable, and what that home refuses with."""
        return await _ask_first([self.place], admission_pb2.GuestRequest(join=join))


async def look_up(keys: InviteKeys, places: Sequence[str], clock: Clock) -> KnownCode:
    """Find a home that knows the code. Raises: what `judge_offer` raises; Unreachable when no home answers."""
    refusals: list[CollectiveError] = []
    unreached: dict[tuple[str, int], Unreachable] = {}

    async def ask(host: str, port: int) -> KnownCode:
        try:
            answer, chain = await ask_as_guest(host, port, question_about(keys))
        except Unreachable as error:
            unreached[host, port] = error.bare()
            raise
        try:
            return KnownCode(keys, judge_offer(keys, answer, chain, clock.wall()), join_host_port(host, port))
        except CollectiveError as error:
            refusals.append(error.bare())
            raise

    try:
        return await first_to_succeed([partial(ask, *port) for port in _ports(places)], dispose=lambda code: None)
    except CollectiveError as error:
        if refusals:  # prefer the error of a home that knows the code
            raise min(refusals, key=lambda error: isinstance(error, NotFound)) from None
        if not isinstance(error, Unreachable):
            raise
    # a friend in another house never reaches a LAN address, so the other errors come first
    ports = [parse_host_port(place, DEFAULT_PORT) for place in places]
    ports.sort(key=lambda port: kind_of_address(port[0]) == "lan")
    errors = [unreached[port] for port in dict.fromkeys(ports) if port in unreached][:MOST_ERRORS]
    raise Unreachable("; ".join(error.message for error in errors), errors[0].hint)


def _ports(places: Sequence[str]) -> list[tuple[str, int]]:
    """A host without a port gets two: the default, which routers forward, and the next, the only one at which earlier
    releases answer."""
    return list(dict.fromkeys(parse_host_port(place, DEFAULT_PORT + step) for step in (0, 1) for place in places))


def begin_joining(home: Home, code: KnownCode, member: str, reach: Reachability) -> admission_pb2.PendingJoin:
    """Make and keep the request that `finish_joining` sends. Raises: as `request_to_join`."""
    terms = code.offer.terms
    ensure_private_directory(home.path)
    pending = admission_pb2.PendingJoin(
        join=request_to_join(home.identity, code.keys, code.offer, member),
        places=[code.place],
        server=code.offer.server,
        endpoints_told=reach.endpoints is not None,
        endpoints=reach.endpoints,
        promised=bool(terms.grants) and not terms.confirm,
        confirmed_by=terms.inviter if terms.confirm else "",
        open_ports=reach.open_ports,
    )
    keep_request(home, pending)
    return pending


def keep_request(home: Home, pending: admission_pb2.PendingJoin) -> None:
    """Save the request durably before it is sent, so that an interrupted join can send the same one again."""
    ensure_private_directory(home.path)
    pending.format = FORMAT
    write_private(home.joining, pending.SerializeToString())


def kept_request(home: Home) -> admission_pb2.PendingJoin | None:
    """What an interrupted joining left, unless the folder became a home since. Raises: Misconfigured."""
    if home.is_made:
        return None
    try:
        pending = admission_pb2.PendingJoin.FromString(home.joining.read_bytes())
    except FileNotFoundError:
        return None
    except DecodeError as error:
        raise Misconfigured(f"{home.joining} is broken", "delete it and join again with the code") from error
    if pending.format != FORMAT:
        raise Misconfigured(f"{home.joining} is of a later version", "use that version")
    return pending


async def finish_joining(
    home: Home, pending: admission_pb2.PendingJoin, clock: Clock, waiting: Callable[[str], None]
) -> admission_pb2.Bundle:
    """Send the request until this home is admitted, then create the home; returns the bundle that admitted it.
    `waiting` is called once with the member whose home has to agree.

    Raises: the other home's refusal. The saved request is then deleted, unless the refusal may come from an unrelated
    server at an address that was added later.
    """
    try:
        raw = await _admission(pending, waiting)
    except Unreachable:
        raise
    except CollectiveError as error:
        if len(pending.places) == 1 or not isinstance(error, NotFound | Corrupt):
            home.joining.unlink(missing_ok=True)
        raise
    check_bundle(pending.join, raw)
    reach = Reachability(pending.endpoints if pending.endpoints_told else None, pending.open_ports)
    bundle = admission_pb2.Bundle.FromString(raw)
    reported = bundle.issuer_endpoints if bundle.issuer_domain == pending.server else ()
    met = [(pending.server, place_as_endpoint(place, reported)) for place in pending.places]
    admitted_home(home, clock, raw, reach, met)
    home.joining.unlink(missing_ok=True)
    await _introduce(home, bundle.member_domain, pending.places)
    return bundle


def place_as_endpoint(place: str, reported: Sequence[feed_pb2.Endpoint]) -> feed_pb2.Endpoint:
    """The endpoint of a home that answered a caller without a certificate at `place`. One that `reported` two ports may
    run an earlier release, which takes gRPC calls at the port before."""
    host, port = parse_host_port(place, DEFAULT_PORT + 1)
    has_one_port = port == DEFAULT_PORT or any(
        end.lane == end.grpc or end.grpc.endswith(f":{port}") for end in reported
    )
    grpc = join_host_port(host, port if has_one_port else port - 1)
    return feed_pb2.Endpoint(type="direct", grpc=grpc, lane=join_host_port(host, port))


async def _admission(pending: admission_pb2.PendingJoin, waiting: Callable[[str], None]) -> bytes:
    reported, pause = "", Backoff(1.0, 10.0)  # another home has to say yes
    while True:
        reply = await _ask_first(pending.places, admission_pb2.GuestRequest(join=pending.join))
        if reply.bundle:
            return reply.bundle
        if not reply.waiting_for:
            raise Corrupt("the home that answers neither admits nor refuses", "use the same version as the inviter")
        if reply.waiting_for != reported:
            waiting(reply.waiting_for)
            reported = reply.waiting_for
        await asyncio.sleep(pause.next())


async def _ask_first(places: Sequence[str], question: admission_pb2.GuestRequest) -> admission_pb2.GuestReply:
    return await ask_first_as_guest(_ports(places), question.SerializeToString(), read_reply, (Unreachable, NotFound))


async def _introduce(home: Home, domain: str, places: Sequence[str]) -> None:
    """Send this home's first entries to the home that admitted it: no member can dial it yet, and perhaps never."""
    with home.reading() as reader:
        feed = next(member.feed_id for member in reader.members() if member.domain == domain)
        entries = reader.entries_after(feed, 0, max_bytes=ENTRIES_BYTES, max_entries=ENTRIES_COUNT)
    first = admission_pb2.FirstEntries(feed_id=feed, entries=entries)
    with contextlib.suppress(CollectiveError):  # they pull it when the coordinator runs
        await _ask_first(places, admission_pb2.GuestRequest(first_entries=first))


async def meet_the_others(home: Home, clock: Clock, wanted: Set[bytes] = frozenset()) -> dict[bytes, str]:
    """Sync with the other members; returns the paths of the readable DataStores by id.

    Ends when one is readable and so are all that its owner has granted and all that are `wanted`, or after
    `MEETING_SECONDS`: the coordinator syncs later with members that were away.
    """
    with home.locked():
        context = open_context(home, clock, SILENT)
        parts = CoordinatorServices(context)

        def readable() -> dict[bytes, str]:
            stores = context.catalog.reader.datastores()
            return {store.feed_id: path_text(store.path) for store in stores if store.readable}

        def granted() -> set[bytes]:
            reader = context.catalog.reader
            owners = {store.owner for store in reader.datastores() if store.readable}
            theirs = [store.feed_id for store in reader.datastores() if store.owner in owners and not store.is_deleted]
            return {store_id for store_id in theirs if reader.may_read_here(store_id, clock.wall())}

        tasks = [asyncio.create_task(work) for work in (parts.gossip.run(), parts.handshakes.run())]
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(MEETING_SECONDS):
                    while not (found := readable()) or not wanted | granted() <= found.keys():
                        await context.writer(lambda: maintenance.maintain(context.catalog.writer, clock.wall()))
                        await asyncio.sleep(POLL_SECONDS)
            return readable()
        finally:
            await end_all(tasks)
            await parts.close()


def displaced_machine(home: Home, offer: Offer) -> PeerIdentity | None:
    """The node or client of another member that stops working when this folder is enrolled with the offer: a node and
    a client share the member CA's certificate."""
    node = load_node_config(home.path / "node.json", {}).node
    name = home.client_name if offer.terms.component.kind == ComponentKind.NODE else node.address.partition("@")[0]
    if not exists(path := home.identity / f"{name}.crt"):
        return None
    other = read_identity(load_certificate(path))
    return other if other.member_domain != offer.terms.inviter else None


def _free_data_address() -> str:
    """Where a new node listens: past the ports of those that already run on this machine."""
    host, first = parse_host_port(NODE_DATA_ADDRESS)
    for port in range(first, first + NODE_PORTS):
        with suppress(OSError), socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind((host, port))
            return join_host_port(host, port)
    return NODE_DATA_ADDRESS


async def enrol(home: Home, code: KnownCode, *, displaces: bool = False) -> PeerIdentity:
    """Make this machine a storage node or a client of a member: ask for its certificate and keep it. After an
    interruption the same code works again. The folder must not be a member's home. With `displaces`, a
    `displaced_machine` loses its certificate once the code is accepted.

    Raises: Misconfigured, Refused, Unreachable.
    """
    node_file = home.path / "node.json"
    node, offer = load_node_config(node_file, {}).node, code.offer
    lane = node.lane or (NODE_DATA_ADDRESS if node.address else _free_data_address())
    if (other := displaced_machine(home, offer)) and not displaces:
        name = other.address.local_part
        raise Misconfigured(
            f"{home.path} belongs to {other.address}",
            "choose another one with --home; if that home is gone, as after `recover --stolen`, remove its certificate,"
            f" repeat this command, and enrol {name} again too: rm {quote(str(home.identity / f'{name}.crt'))}",
        )
    ensure_private_directory(home.path)
    join = request_to_enrol(home.identity, code.keys, offer)
    try:
        enrolment = (await code.redeem(join)).enrolment
    except Refused as error:
        name = offer.terms.component.name
        if not exists(home.identity / f"{name}.crt"):
            raise
        raise Refused(
            f"{error.message}, and {home.path} is enrolled as {name} already",
            f"nothing is left to do, unless {name} was revoked since: then make a new code",
        ) from error
    try:
        authority = parse_certificate(enrolment.member_ca_certificate, "the member's CA", offer.root)
        certificate = parse_certificate(enrolment.certificate, "the certificate", authority)
    except Corrupt as error:
        raise Corrupt("the certificate in the answer is not this federation's", "try again") from error
    identity = read_identity(certificate)
    if other:
        (home.identity / f"{other.address.local_part}.crt").unlink()
    take_new_key(home.identity, identity.address.local_part)
    save_certificate(home.identity / FIRST_ROOT, offer.root)
    save_certificate(home.identity / CURRENT_ROOT, offer.current_root)
    save_certificate(home.identity / "member-ca.crt", authority)
    if all(end.lane != code.place for end in enrolment.coordinator):  # a container does not know its host's address
        enrolment.coordinator.append(place_as_endpoint(code.place, enrolment.coordinator))
    home.save_peers({identity.member_domain: enrolment.coordinator})
    if identity.kind is ComponentKind.NODE:
        section = NodeSection(address=str(identity.address), coordinator=f"coord@{identity.member_domain}", lane=lane)
        save_config(node_file, NodeConfig(node=section), over=node_file)
    else:
        replace_file(home.path / "client", f"{identity.address.local_part}\n".encode())
    save_certificate(home.identity / f"{identity.address.local_part}.crt", certificate)  # last: now it is enrolled
    return identity
