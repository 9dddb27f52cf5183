"""PeerConnect: two coordinators introduce themselves to each other, once after each start of either.

Gossip spreads endpoints and heads gradually; the handshake sends them whole and at once: the heads of the feeds that
the other may follow. Both sides learn which versions the other speaks. The certificates prove who each is, the messages
only say where to call back.

    met (life n) --asked, answered--> known (life n) --started again--> met (life n + 1)
         |--cannot be reached--> asked again in the next round
         +--refused--> reported, and left alone for this life
"""

import contextlib
from collections.abc import Callable
from dataclasses import dataclass, field

from collective.catalog import Catalog
from collective.catalog.feeds import contacts
from collective.core.address import parse_address
from collective.core.errors import CollectiveError, Corrupt, Refused, Unreachable
from collective.core.versions import CONTROL
from collective.identity.certificates import parse_certificate, valid_until
from collective.net.calls import PEER_CONNECT
from collective.net.methods import Caller
from collective.transfer.peers.client import PeerCalls
from collective.transfer.peers.directory import PeerDirectory
from collective.wire import control_pb2, feed_pb2

CALL_TIMEOUT_SECONDS = 5.0
ROUND_SECONDS = 1.0


@dataclass
class Handshakes:
    """Both sides. `own` builds this member's introduction. `life` returns a member's incarnation number, which differs
    at each start; 0 while it cannot be reached."""

    catalog: Catalog
    peer_directory: PeerDirectory
    coordinators: PeerCalls
    own: Callable[[], control_pb2.PeerConnectRequest]
    life: Callable[[str], int]
    outdated: dict[str, float] = field(default_factory=dict)  # member whose version does not renew its CA -> its end
    _known: dict[str, int] = field(default_factory=dict)  # member -> the life in which it was asked

    async def run(self) -> None:
        """Ask each member that is met. Ends by cancellation."""
        await self.catalog.notifier.rounds(self.tick, idle_seconds=ROUND_SECONDS, rest_seconds=ROUND_SECONDS)

    async def tick(self) -> None:
        """Introduce this home to each reachable member that has started since the last handshake."""
        for domain in self.peer_directory.domains():
            life = self.life(domain)
            if not life or self._known.get(domain) == life:
                continue
            try:
                await self._ask(domain)
            except Unreachable as error:
                self.catalog.observer.debug("peer.not_met", member=domain, reason=error.message)
                continue
            except CollectiveError as error:
                self.catalog.observer.warning("peer.refused", member=domain, reason=error.message)
            self._known[domain] = life

    async def _ask(self, domain: str) -> None:
        reply = await self.coordinators.call(domain, PEER_CONNECT, self._introduce(domain), CALL_TIMEOUT_SECONDS)
        if parse_address(reply.federated_address).domain != domain:
            raise Refused(f"{domain} says it is {reply.federated_address}")
        CONTROL.check(reply.version, reply.oldest_version)
        self._learn(domain, reply)

    async def answer(self, caller: Caller, request: control_pb2.PeerConnectRequest) -> control_pb2.PeerConnectReply:
        """Handle PeerConnect. Raises: Refused when the message and the certificate name different senders."""
        identity = caller.peer
        if parse_address(request.federated_address) != identity.address:
            raise Refused(f"{identity.address} says it is {request.federated_address}")
        if request.federation_domain != identity.federation_domain:
            raise Refused(f"{identity.address} is of {identity.federation_domain}, not {request.federation_domain}")
        CONTROL.check(request.version, request.oldest_version)
        self._learn(identity.member_domain, request)
        # the same fields under the same numbers
        return control_pb2.PeerConnectReply.FromString(self._introduce(identity.member_domain).SerializeToString())

    def _introduce(self, domain: str) -> control_pb2.PeerConnectRequest:
        """With the versions, and the heads that this member may know, as they are right now."""
        request = self.own()
        theirs = self.catalog.reader.feeds_for(domain, self.catalog.writer.clock.wall())
        request.heads.extend(
            feed_pb2.FeedHead(feed_id=feed_id, head=position)
            for feed_id, position in self.catalog.reader.heads().items()
            if feed_id in theirs
        )
        request.version, request.oldest_version = CONTROL.newest, CONTROL.oldest
        request.renews_authority = True
        return request

    def _learn(self, domain: str, introduction: control_pb2.PeerConnectRequest | control_pb2.PeerConnectReply) -> None:
        self.outdated.pop(domain, None)
        if not introduction.renews_authority:
            with contextlib.suppress(Corrupt):
                self.outdated[domain] = valid_until(parse_certificate(introduction.member_ca_cert, "its CA"))
        self.peer_directory.learn(domain, introduction.endpoints)
        contacts.note_contact(self.catalog.writer, domain)
        self.catalog.writer.member_responses.note_heads(domain, introduction.heads)
