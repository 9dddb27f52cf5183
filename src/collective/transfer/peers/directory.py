"""The peer directory: the addresses of each member.

Endpoints come from three sources, the freshest first: what a peer reported when it connected, its member record in its
member feed or the bundle, and `network.peers`. An address at which a member answered although it did not report it
(transfer/peers/discovery) comes before these, until it fails; the only one known stays. The directory is kept across
restarts through `save`; other processes of the home read what the coordinator saved since (`saved_since`). The address
of this home's own coordinator is known locally (`own`), and comes first.
"""

import contextlib
from collections.abc import Callable, Iterable, Mapping

from collective.catalog import Reader
from collective.net.paths.table import host_of
from collective.transfer.peers.nat_traversal import NatTraversal, is_indirect
from collective.wire import feed_pb2

_TYPE_ORDER = {"lan": 0, "direct": 1, "vpn": 2}
Saved = Mapping[str, Iterable[feed_pb2.Endpoint]]


def ordered(endpoints: Iterable[feed_pb2.Endpoint]) -> list[feed_pb2.Endpoint]:
    """LAN, then direct, then VPN; inside a type by the owner's preference, highest first."""
    return sorted(endpoints, key=lambda endpoint: (_TYPE_ORDER.get(endpoint.type, 3), -endpoint.preference))


def _lists(endpoints: Iterable[feed_pb2.Endpoint], endpoint: feed_pb2.Endpoint) -> bool:
    return any(listed.grpc == endpoint.grpc for listed in endpoints)


class PeerDirectory:
    """Endpoints by member domain. Members that do not answer keep their endpoints: they are dialled again and again."""

    def __init__(
        self,
        catalog: Reader,
        saved: Saved,
        save: Callable[[Saved], None] = lambda saved: None,
        own: Callable[[], Iterable[feed_pb2.Endpoint]] = tuple,
        saved_since: Callable[[], Saved | None] = lambda: None,
        configured: Callable[[str], Iterable[feed_pb2.Endpoint]] = lambda domain: (),
    ) -> None:
        self._catalog = catalog
        self._save = save
        self._own = own
        self._configured = configured
        self._saved_since = saved_since
        self._published: dict[str, list[feed_pb2.Endpoint]] = {domain: list(ends) for domain, ends in saved.items()}
        self._saved: Saved = {}
        self._unpublished: dict[str, feed_pb2.Endpoint] = {}
        self.traversal: NatTraversal | None = None  # of a running coordinator
        self.this_machine: Iterable[feed_pb2.Endpoint] = ()  # where this home listens, published or not
        self.present: set[str] = set()  # members that answer now, as gossip sees them
        self.away: set[str] = set()  # members that do not; those not heard of yet are in neither
        # where each answered last; of an earlier run what stood first, until it is tried
        self._answered = {domain: ends[0] for domain, ends in self._published.items() if ends}

    def learn(self, domain: str, endpoints: Iterable[feed_pb2.Endpoint]) -> None:
        """Store the endpoints that a member reported of itself. An empty list changes nothing."""
        fresh = list(endpoints)
        if fresh and self._published.get(domain) != fresh:
            self._published[domain] = fresh
            answered = self._answered.get(domain)
            unpublished = self._unpublished.get(domain)
            if answered is not None and not _lists(self._named(domain), answered):
                self._unpublished[domain] = answered  # behind a router it does not know all its addresses
            elif unpublished is not None and _lists(fresh, unpublished):
                del self._unpublished[domain]
            self.keep()

    def heard(self, domain: str, *, answers: bool) -> None:
        """Gossip sees that a member answers, or that it does not any more."""
        now, before = (self.present, self.away) if answers else (self.away, self.present)
        now.add(domain)
        before.discard(domain)
        if self.traversal is not None:
            self.traversal.client.look()

    def met(self, domain: str, endpoint: feed_pb2.Endpoint) -> None:
        """The member answered at this endpoint, and proved who it is."""
        self._answered[domain] = endpoint
        known = self._unpublished.get(domain)
        if known is not None and known.grpc == endpoint.grpc:
            return
        if known is not None and is_indirect(endpoint) and self._is_only_address(domain):
            return
        if not _lists(self._named(domain), endpoint):
            self._unpublished[domain] = endpoint
        elif known is not None:
            del self._unpublished[domain]
        else:
            return
        self.keep()

    def missed(self, domain: str, place: str) -> None:
        """The member does not answer at this place: an endpoint that it did not report itself is forgotten, unless no
        other is known. It may have been this home's own line that failed."""
        if domain in self._answered and self._answered[domain].grpc == place:
            del self._answered[domain]
        unpublished = self._unpublished.get(domain)
        if unpublished is not None and unpublished.grpc == place and not self._is_only_address(domain):
            del self._unpublished[domain]
            self.keep()

    def _is_only_address(self, domain: str) -> bool:
        """Whether the member can be dialled nowhere but at the endpoint where it was met."""
        return not is_indirect(self._unpublished[domain]) and not self._named(domain)

    def endpoints(self, domain: str) -> list[feed_pb2.Endpoint]:
        """Where to dial this member's coordinator, best first, without repetition."""
        if (saved := self._saved_since()) is not None:
            self._published = {domain: list(ends) for domain, ends in saved.items()}
        met = [self._unpublished[domain]] if domain in self._unpublished else []
        indirect = []
        if domain == self._catalog.own_domain:
            met += self._own()
        elif self.traversal is not None:
            indirect = self.traversal.endpoints()
        unique: dict[str, feed_pb2.Endpoint] = {}
        for endpoint in [*met, *ordered(self._named(domain)), *self._configured(domain), *indirect]:
            unique.setdefault(endpoint.grpc, endpoint)
        return list(unique.values())

    def kinds(self, domain: str) -> dict[str, tuple[str, int]]:
        """Of which type this member's hosts are, and their preference; its nodes stand where its coordinator does."""
        found: dict[str, tuple[str, int]] = {}
        for endpoint in self.endpoints(domain):
            if endpoint.type:
                for place in (endpoint.grpc, endpoint.lane):
                    found.setdefault(host_of(place), (endpoint.type, endpoint.preference))
        return found

    def is_current(self, domain: str) -> bool:
        """See `PathTable`."""
        member = self._catalog.active_members().get(domain)
        return member is not None and member.is_current

    def members(self) -> list[str]:
        """Every other member that is not removed."""
        own = self._catalog.own_domain
        return [member.domain for member in self._catalog.members() if member.domain != own and not member.removed]

    def domains(self) -> list[str]:
        """Every other member that is not removed and that we know where to dial, or received the address of."""
        known = {member.domain: member.removed for member in self._catalog.members()}
        names = {*known, *self._published, *self._unpublished} - {self._catalog.own_domain}
        return sorted(domain for domain in names if not known.get(domain, False) and self.endpoints(domain))

    def spans_networks(self, own: Iterable[feed_pb2.Endpoint]) -> bool:
        """Whether this home, with these endpoints, or another one has an address outside its own network."""
        known = [end for domain in self.members() for end in self.endpoints(domain) if not is_indirect(end)]
        return any(endpoint.type != "lan" for endpoint in [*own, *known])

    def _named(self, domain: str) -> list[feed_pb2.Endpoint]:
        """The endpoints that a member reported and those in its member record, the freshest first.

        This home's own addresses are left out: home networks use the same addresses everywhere.
        """
        named = [*self._published.get(domain, ()), *self._catalog.member_record(domain).endpoints]
        if domain == self._catalog.own_domain:
            return named
        here = {endpoint.grpc for endpoint in (*self._catalog.own_member_record().endpoints, *self.this_machine)}
        return [endpoint for endpoint in named if endpoint.grpc not in here]

    def keep(self) -> None:
        """Save the directory if it changed. For this home's other processes it also lists local ports for each member,
        at which the coordinator connects them through other homes."""
        saved = {domain: list(ends) for domain, ends in self._published.items()}
        for domain, endpoint in self._unpublished.items():
            if not is_indirect(endpoint):
                saved.setdefault(domain, []).insert(0, endpoint)
        with contextlib.suppress(OSError):  # no descriptor is left for a local port: the next call saves it
            if self.traversal is not None:
                for domain in self.members():
                    saved.setdefault(domain, []).append(self.traversal.for_other_processes(domain))
            if saved != self._saved:
                self._save(saved)
                self._saved = saved
