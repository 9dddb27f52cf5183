"""Delivers gossip messages to a member's known endpoints, or else to addresses that discovery finds."""

from collections import defaultdict
from contextlib import aclosing, suppress

from collective.core.clock import Clock
from collective.core.errors import CollectiveError
from collective.core.observe import Observer
from collective.net.calls import GOSSIP, PING
from collective.transfer.peers.answer_times import PathTimes
from collective.transfer.peers.client import PeerCalls
from collective.transfer.peers.discovery import Discovery
from collective.transfer.peers.nat_traversal import is_indirect
from collective.wire import control_pb2
from collective.wire.feed_pb2 import Endpoint
from collective.wire.gossip_pb2 import GossipMessage, GossipType, SignedGossip

CALL_SECONDS = 3.0  # without an open data connection; then the member is searched for, while dialling goes on
CONNECTED_SECONDS = 15.0  # a round trip takes seconds behind a modem's full buffer; the connection notices a dead path
FIRST_PART = 8  # the fields of GossipMessage from there on say what it carries


class GossipDial:
    """Notes in the peer directory where members answer."""

    def __init__(self, coordinators: PeerCalls, finder: Discovery, observer: Observer, clock: Clock) -> None:
        self._coordinators = coordinators
        self._finder = finder
        self._observer = observer
        self._clock = clock
        self.answer_times = defaultdict[tuple[str, str], PathTimes](PathTimes)
        """By member and kind of path (lan, direct, vpn). Other threads read a `copy`."""
        self._used: dict[str, Endpoint] = {}  # what answered last

    def used(self, peer: str) -> str:
        """The place that answered last, "" when none did."""
        used = self._used.get(peer)
        return used.grpc if used is not None else ""

    def heard(self, peer: str, *, answers: bool) -> None:
        """Record that gossip changed a member's state; discovery may search for it again at once."""
        self._coordinators.heard(peer, answers=answers)
        self._finder.heard(peer)

    async def call(self, peer: str, raw: bytes) -> control_pb2.GossipReply:
        """Send a message. Raises: the error from the known endpoints, if discovery finds no other that answers."""
        message, began = SignedGossip.FromString(raw), self._clock.monotonic()
        seconds = CONNECTED_SECONDS if self._coordinators.connections.opened(f"coord@{peer}") else CALL_SECONDS
        try:
            reply = await self._coordinators.call(peer, GOSSIP, message, seconds)
        except CollectiveError as error:
            if (used := self._used.pop(peer, None)) is not None:
                self._coordinators.peer_directory.missed(peer, used.grpc)
            if (found := await self._call_found(peer, message)) is None:
                raise error.bare() from None
            return found
        place, used = self._coordinators.reached_at(peer), self._used.get(peer)
        if used is None or place not in (used.grpc, used.lane):
            known = self._coordinators.peer_directory.endpoints(peer)
            used = next((end for end in known if place in (end.grpc, end.lane)), None)
            if used is None:
                return reply  # it is elsewhere by now, or the connection has just ended
            self._answered(peer, used)
        self.answer_times[peer, used.type].note(self._clock.monotonic() - began)
        return reply

    def is_indirect(self, peer: str) -> bool:
        """Whether it answered last over an indirect path."""
        return peer in self._used and is_indirect(self._used[peer])

    async def search_lan(self, peer: str) -> None:
        """Look for a better path than an indirect one: no call fails there, so nothing else would search."""
        directory, ping = self._coordinators.peer_directory, control_pb2.PingRequest()
        async for hints in self._finder.search(peer, only_lan=True):
            places = {hint.grpc: hint for hint in hints}
            with suppress(CollectiveError):
                place, _ = await self._coordinators.call_at(peer, list(places), PING, ping, CALL_SECONDS)
                directory.met(peer, places[place])
        # the pool tries earlier paths, but knows only those of its last dial
        self._coordinators.paths.to_address(f"coord@{peer}").order(self._coordinators.all_places(peer))

    async def _call_found(self, peer: str, message: SignedGossip) -> control_pb2.GossipReply | None:
        """Send a message to addresses that discovery finds; None if the member answers at none."""
        async with aclosing(self._finder.search(peer)) as found:
            async for hints in found:
                places = {hint.grpc: hint for hint in hints}
                try:
                    place, reply = await self._coordinators.call_at(peer, list(places), GOSSIP, message, CALL_SECONDS)
                except CollectiveError as error:
                    self._observer.debug("gossip.not_found", peer=peer, places=" ".join(places), reason=error.message)
                else:
                    self._answered(peer, places[place])
                    return reply
        return None

    def _answered(self, peer: str, endpoint: Endpoint) -> None:
        self._used[peer] = endpoint
        self._coordinators.peer_directory.met(peer, endpoint)
        self._finder.heard(peer)


def log_message(observer: Observer, event: str, peer: str, raw: bytes) -> None:
    """Log a message that was made here or that the engine accepted; others may not even be messages."""
    message = GossipMessage.FromString(SignedGossip.FromString(raw).message)
    parts = ",".join(name.name for name, _ in message.ListFields() if name.number >= FIRST_PART)
    observer.debug(
        event,
        peer=peer,
        type=GossipType.Name(message.type),
        source=message.source,
        lamport=message.lamport,
        bytes=len(raw),
        carries=parts,
    )
