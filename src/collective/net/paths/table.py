"""The path choices of one process: which place of a component is dialled first.

Places are passed as text (HOST:PORT, or KIND/WORDS as in `connector`). The kind of each comes from `known`, by member
and host, else from its address.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from random import Random

from collective.core.address import FederatedAddress, parse_address
from collective.core.clock import Clock
from collective.core.errors import Unreachable
from collective.net.endpoints import kind_of_address
from collective.net.paths.choice import Path, PathChoice, PathRules, PathView
from collective.net.paths.connector import LOCAL_PROXY, Connector, indirect_kind

KNOWN_SECONDS = 1.0


def host_of(place: str) -> str:
    """The host of HOST:PORT; an indirect place counts as its own host."""
    return place if indirect_kind(place) else place.rpartition(":")[0]


@dataclass
class PathTable:
    """`known`: the kind and the preference of a member's hosts, by host; `blocked`: kinds that are out of use to it.
    `is_current`: whether a member answers every call on data connections, at each of its ports. Each of `on_lost` is
    called with a member's domain when a path to it that was in use has failed, or its connection broke."""

    clock: Clock
    random: Random = field(default_factory=Random)
    rules: PathRules = field(default_factory=PathRules)
    known: Callable[[str], Mapping[str, tuple[str, int]]] = lambda domain: {}
    blocked: Callable[[str], Iterable[str]] = lambda domain: ()
    is_current: Callable[[str], bool] = lambda domain: False
    on_lost: list[Callable[[str], None]] = field(default_factory=list)
    connector: Connector = field(default_factory=Connector)
    _by_peer: dict[str, PeerPaths] = field(default_factory=dict)
    _kinds: dict[str, tuple[float, Mapping[str, tuple[str, int]]]] = field(default_factory=dict)

    def to(self, peer: FederatedAddress) -> PeerPaths:
        """The paths to a component."""
        key = str(peer)
        if key not in self._by_peer:
            self._by_peer[key] = PeerPaths(self, peer, PathChoice(self.random, self.rules))
        return self._by_peer[key]

    def to_address(self, address: str) -> PeerPaths:
        """As `to`. A known address is not parsed: that takes longer than all else that a read needs of the pool."""
        return self._by_peer.get(address) or self.to(parse_address(address))

    def is_last_resort(self, peer: FederatedAddress) -> bool:
        """Whether nothing else is tried when no data connection to the component opens. The fallback for a node is its
        coordinator, and for a coordinator of an earlier release it is gRPC."""
        return peer.local_part == "coord" and self.is_current(peer.domain)

    def kinds_of(self, domain: str) -> Mapping[str, tuple[str, int]]:
        """As `known`, which reads a database; cached for a second."""
        now = self.clock.monotonic()
        until, kinds = self._kinds.get(domain, (now, {}))
        if now >= until:
            kinds = self.known(domain)
            self._kinds[domain] = (now + KNOWN_SECONDS, kinds)
        return kinds

    def lost(self, domain: str) -> None:
        """Call the `on_lost` callbacks: a connection to this member is gone."""
        for callback in self.on_lost:
            callback(domain)

    def network_changed(self) -> None:
        """This machine has other addresses than before."""
        for peer_paths in self._by_peer.values():
            peer_paths.choice.forgive()

    def to_members(self) -> list[tuple[str, PathView]]:
        """(member domain, path) for every path to a coordinator that was called so far."""
        coordinators = [peer_paths for peer_paths in self.all() if peer_paths.peer.local_part == "coord"]
        return [(peer_paths.peer.domain, view) for peer_paths in coordinators for view in peer_paths.view()]

    def all(self) -> list[PeerPaths]:
        """Every component that was dialled so far."""
        return list(self._by_peer.values())


@dataclass(frozen=True)
class PeerPaths:
    """One component. Callers dial in the `order` given, and report the result."""

    _table: PathTable
    peer: FederatedAddress
    choice: PathChoice
    _stalls: dict[str, Unreachable] = field(default_factory=dict)  # by host

    def order(self, places: Sequence[str]) -> list[str]:
        """The places to dial, the best first; none of a kind that is out of use."""
        blocked = frozenset(self._table.blocked(self.peer.domain))
        return [path.place for path in self.choice.order(map(self._path, places), self._now(), blocked)]

    def answered(self, place: str, latency_seconds: float | None = None) -> None:
        """The component answered at this place, with its certificate."""
        self.choice.answered(place, self._now(), latency_seconds)

    def failed(self, place: str) -> None:
        """There was no answer at that place, or the connection broke."""
        was_used = place == self.in_use
        self.choice.failed(place, self._now())
        if was_used:
            self._table.lost(self.peer.domain)

    def note_stall(self, place: str, error: Unreachable | None) -> None:
        """Record the error for callers that give up on this dial now; None if only silence is known, or it is over."""
        self._stalls.pop(host_of(place), None)
        if error is not None:
            self._stalls[host_of(place)] = error

    def stall(self, *places: str) -> Unreachable | None:
        """The first error that `note_stall` has recorded for these places."""
        return next((self._stalls[host].bare() for host in map(host_of, places) if host in self._stalls), None)

    def faltered(self, place: str) -> bool:
        """The place was silent for a moment; True when that happens too often, and counts as a failure."""
        return self.choice.faltered(place, self._now())

    def due(self) -> str | None:
        """A better place than the one in use that is to be tried now; to be called periodically while data flow."""
        path = self.choice.due(self._now())
        return None if path is None else path.place

    def tried(self, place: str, latency_seconds: float | None) -> bool:
        """Record the result of trying a `due` place; None: no answer. True when the place is the one in use from now
        on."""
        return self.choice.tried(place, self._now(), latency_seconds)

    def is_indirect(self, place: str) -> bool:
        """Whether other homes help to open each connection to this place."""
        return bool(indirect_kind(place)) or self.is_local_proxy(place)

    def is_local_proxy(self, place: str) -> bool:
        """Whether it is a port of this machine that leads to its coordinator's indirect paths."""
        kind, _ = self._table.kinds_of(self.peer.domain).get(host_of(place), ("", 0))
        return kind == LOCAL_PROXY

    def is_blocked(self, place: str) -> bool:
        """Whether it is of a kind that is out of use now."""
        blocked = self._table.blocked(self.peer.domain)
        return bool(blocked) and self._path(place).kind in blocked

    @property
    def in_use(self) -> str:
        """The place in use, "" when none is known to."""
        path = self.choice.in_use
        return "" if path is None else path.place

    def view(self) -> list[PathView]:
        """All paths in order, for people and metrics."""
        return self.choice.view(self._now())

    def _path(self, place: str) -> Path:
        host, known = host_of(place), self._table.kinds_of(self.peer.domain)
        kind, preference = known.get(host) or (indirect_kind(place) or kind_of_address(host), 0)
        return Path(kind, place, preference)

    def _now(self) -> float:
        return self._table.clock.monotonic()
