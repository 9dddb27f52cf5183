"""A pool of data connections to other homes' nodes: over the best path, and over another while that is silent.

open --nothing comes for 1 s--> a spare serves, on another path or the same; the first is waited for
  |                                 |-- it speaks again --> it serves
  |                                 +-- it is lost -------> the spare replaces it
  +--an earlier path answers again--> a new connection there replaces it, without a pause
"""

import asyncio
import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from collective.core.address import FederatedAddress
from collective.core.bounded_map import BoundedMap
from collective.core.clock import Clock
from collective.core.errors import CollectiveError, Unreachable
from collective.core.tasks import Tasks, TasksByKey
from collective.net.data.connection import DataConnection
from collective.net.data.dial import DIAL_ROUND_TRIPS
from collective.net.paths.table import PathTable, PeerPaths, host_of
from collective.net.racing import STAGGER_SECONDS, first_to_succeed
from collective.transfer.peers.dialing import Dial
from collective.wire import control_pb2

CONNECTIONS_PER_NODE = 2  # one connection tops out at a core's TLS
# A holder reports its nodes' addresses: no more than this many are dialled and remembered. A member may publish 16
# places, and the indirect ones stand last.
PLACES_PER_NODE = 20
FAILURES_KEPT = 2048  # all places of nine homes with eight nodes each
REST_AFTER_FAILED_DIAL = 10.0  # times as long as the dial took: a black hole costs at most a tenth of the time
INDIRECT_REST_SECONDS = 1.0  # at most, where other homes help: they may have been away for a moment
RENEW_PROXIED_SECONDS = 60.0  # a forwarded connection may be a direct one the next time; doubled each time
LAST_CALL_SECONDS = 10.0  # the timeout of a read, which only an answer that is arriving outlasts
REVIVAL_SECONDS = 0.1  # how often a silent data connection is looked at while another path is dialled

Key = tuple[str, int]


@dataclass(eq=False, slots=True)
class _Pooled:
    connection: DataConnection
    place: str
    connect_seconds: float
    renew_at: float = math.inf
    renew_seconds: float = RENEW_PROXIED_SECONDS

    @property
    def is_usable(self) -> bool:
        return not self.connection.is_closed and not self.connection.is_silent


class ConnectionPool:
    """Data connections by node, dialled when needed. An address is backed off after a failed dial, unless the node is
    the last resort: then only the callers that waited for that attempt share its failure."""

    def __init__(self, dial: Dial, clock: Clock, paths: PathTable) -> None:
        self._dial = dial
        self._clock = clock
        self._paths = paths
        self._current: dict[Key, _Pooled] = {}
        self._spares: dict[Key, _Pooled] = {}
        self._dial_locks: dict[Key, asyncio.Lock] = {}
        # (node, place) -> until, why
        self._failed = BoundedMap[tuple[str, str], tuple[float, CollectiveError]](FAILURES_KEPT)
        self._failing_back = TasksByKey[str, None]()  # by node: dials a better path
        self._opening = TasksByKey[Key, DataConnection | CollectiveError]()  # in the background
        self._tasks = Tasks()  # that overtake or close data connections

    async def get(self, node: control_pb2.NodeLocation, turn: int) -> DataConnection:
        """A data connection to the node; `turn` picks which of the few. Raises: Unreachable, Refused."""
        key = (node.address, turn % CONNECTIONS_PER_NODE)
        pooled = self._current.get(key)
        if pooled is not None and self._paths.to_address(node.address).is_blocked(pooled.place):
            pooled.connection.abort(Unreachable("this path is out of use for a test"))
        if pooled is not None and pooled.is_usable:
            self._fail_back(key, pooled)
            return pooled.connection
        if self._failed and self.is_last_resort(node.address):
            self.forgive(node.address)
        async with self._dial_locks.setdefault(key, asyncio.Lock()):
            pooled, spare = self._current.get(key), self._spares.get(key)
            if pooled is not None and pooled.is_usable:
                return pooled.connection
            if spare is not None and not spare.is_usable:
                self._retire(self._spares.pop(key))
                spare = None
            if pooled is not None and not pooled.connection.is_closed:
                return spare.connection if spare is not None else await self._dial_spare(key, node, pooled)
            if spare is not None:
                del self._spares[key]
                self._paths.to_address(node.address).answered(spare.place)
            pooled = spare or await self._dial_first(node)
            self._replace(key, pooled)  # a better path may have put one there meanwhile
            return pooled.connection

    async def get_for_reads(self, node: control_pb2.NodeLocation, turn: int) -> DataConnection:
        """As `get`. Calls leave this connection only when it is silent and another one is open: after a stall of the
        whole link their bytes would come twice. A node that seems to be behind a closed port is dialled in the
        background, while its coordinator relays."""
        is_new = (node.address, turn % CONNECTIONS_PER_NODE) not in self._current
        if is_new and (reason := self.why_relayed(node, turn) or await self._why_late(node, turn)):
            raise reason
        connection = await self.get(node, turn)

        async def overtake() -> None:
            with suppress(CollectiveError):
                if not connection.is_closed and await self.get(node, turn) is not connection and connection.is_silent:
                    connection.let_leave()

        connection.on_silence = lambda: self._tasks.start(overtake())
        return connection

    def why_relayed(self, node: control_pb2.NodeLocation, turn: int = 0) -> CollectiveError | None:
        """Why the node was not reached, if its coordinator can relay. It is dialled again in the background."""
        reason = self._last_failure(node.address, node.lane_addresses) if self._relay_for(node) else None
        if reason and not all(self.rests(node.address, place) for place in node.lane_addresses):
            key = (node.address, turn % CONNECTIONS_PER_NODE)
            self._opening.start(key, partial(self._open, key, lambda: node.lane_addresses))
        return reason

    async def _why_late(self, node: control_pb2.NodeLocation, turn: int) -> CollectiveError | None:
        """Wait for a first connection little longer than its handshakes take: routers drop what they do not forward.
        Raises: as `get`."""
        if (relay := self._relay_for(node)) is None or not (places := node.lane_addresses):
            return None
        round_trip_seconds = sum(path.latency_seconds or 0.0 for path in relay.view() if path.in_use)
        seconds = DIAL_ROUND_TRIPS * round_trip_seconds + STAGGER_SECONDS
        if await self.soon(node.address, lambda: places, seconds, turn):
            return None
        reason = Unreachable(f"{node.address} has not answered yet")
        if (node.address, places[0]) not in self._failed:
            self._failed[node.address, places[0]] = -math.inf, reason
        return reason.bare()

    def _relay_for(self, node: control_pb2.NodeLocation) -> PeerPaths | None:
        """The paths to the node's coordinator, if one of them works and none to the node is known to."""
        peer_paths = self._paths.to_address(node.address)
        coordinator = f"coord@{peer_paths.peer.domain}"
        relay = self._paths.to_address(coordinator)
        return relay if not peer_paths.in_use and (relay.in_use or self.opened(coordinator)) else None

    def opened(self, address: str) -> DataConnection | None:
        """A data connection to that component, if one is open and not silent; nothing is dialled."""
        pooled = self._current.get((address, 0))
        return pooled.connection if pooled is not None and pooled.is_usable else None

    def received_bytes(self, peer: str) -> int:
        """Over the present connections to a component, or to all components of a member."""
        return sum(connection.received_bytes for connection in self._to(peer))

    def quiet_seconds(self, peer: str) -> float:
        """The least `DataConnection.quiet_seconds` of the same connections."""
        return min((connection.quiet_seconds for connection in self._to(peer)), default=math.inf)

    def is_transferring(self, peer: str) -> bool:
        """Whether one of the same connections is in the middle of a frame."""
        return any(connection.is_transferring for connection in self._to(peer))

    def has_lost(self, domain: str) -> bool:
        """Whether a connection to one of a member's components was open, and is closed or silent now."""
        return any(connection.is_closed or connection.is_silent for connection in self._to(domain))

    def _to(self, peer: str) -> list[DataConnection]:
        every = (*self._current.items(), *self._spares.items())
        return [pooled.connection for (address, _), pooled in every if peer in (address, address.partition("@")[2])]

    async def soon(
        self, address: str, places: Callable[[], Sequence[str]], patience_seconds: float, turn: int = 0
    ) -> DataConnection | None:
        """As `get`, but waits at most `patience_seconds` for a dial at one of `places()`. Returns None after that, and
        the dial continues in the background. Raises: as `get`."""
        key = (address, turn % CONNECTIONS_PER_NODE)
        pooled = self._current.get(key)
        if pooled is not None and pooled.is_usable and not self._paths.to_address(address).is_blocked(pooled.place):
            self._fail_back(key, pooled)
            return pooled.connection
        opening = self._opening.start(key, partial(self._open, key, places))
        await asyncio.wait({opening}, timeout=patience_seconds)
        opened = opening.result() if opening.done() and not opening.cancelled() else None
        if isinstance(opened, CollectiveError):
            raise opened.bare()
        return opened

    async def _open(self, key: Key, places: Callable[[], Sequence[str]]) -> DataConnection | CollectiveError:
        address, turn = key
        try:
            return await self.get(control_pb2.NodeLocation(address=address, lane_addresses=places()), turn)
        except CollectiveError as error:
            return error.bare()

    def answered(self, address: str, turn: int, connection: DataConnection) -> None:
        """A call was answered: its path works, even if another connection on it has failed."""
        pooled, peer_paths = self._current.get((address, turn)), self._paths.to_address(address)
        if pooled is not None and pooled.connection is connection and not peer_paths.in_use:
            peer_paths.answered(pooled.place)

    def is_last_resort(self, address: str) -> bool:
        """See `PathTable`."""
        return self._paths.is_last_resort(self._paths.to_address(address).peer)

    def forgive(self, address: str) -> None:
        """End the backoff of a component's addresses, since it may answer now."""
        for key in [key for key in self._failed if key[0] == address]:
            del self._failed[key]

    async def close(self) -> None:
        await self._opening.cancel()
        await self._failing_back.cancel()
        await self._tasks.cancel()
        await asyncio.gather(
            *(pooled.connection.close() for pooled in (*self._current.values(), *self._spares.values()))
        )
        self._current.clear()
        self._spares.clear()

    # ------------------------------------------------------------ dialling

    async def _dial_first(self, node: control_pb2.NodeLocation, silent: str = "") -> _Pooled:
        """Dial the node's addresses, staggered; the first to answer wins. The `silent` address is tried too, after
        other hosts: a router may have dropped only that connection. Raises: Unreachable, Refused."""
        peer_paths = self._paths.to_address(node.address)
        address, places = peer_paths.peer, peer_paths.order(node.lane_addresses[:PLACES_PER_NODE])
        if silent and not peer_paths.is_indirect(silent):  # each host before the second port of any
            hosts = [host_of(place) for place in (silent, *places)]
            tried = {place: host_of(place) in hosts[:number] for number, place in enumerate(places, 1)}
            places.sort(key=lambda place: (True, False) if peer_paths.is_indirect(place) else (False, tried[place]))
        due = [place for place in places if self.rests(node.address, place) is None]
        if not due:
            nowhere = Unreachable(f"{address} reported no address for data connections")
            raise self._last_failure(node.address, places) or nowhere

        def discard(pooled: _Pooled) -> None:
            pooled.connection.abort(Unreachable(f"{address} answered elsewhere sooner"))

        try:
            return await first_to_succeed([partial(self._dial_at, address, place) for place in due], discard)
        except Unreachable as error:
            raise self._last_failure(node.address, places) or error from None

    def _last_failure(self, address: str, places: Sequence[str]) -> CollectiveError | None:
        """The last error of the first of these addresses that failed. Direct ones come first: their errors say more."""
        noted = (
            self._failed.get((address, place))
            for place in sorted(places, key=self._paths.to_address(address).is_indirect)
        )
        return next((reason.bare() for _, reason in filter(None, noted)), None)

    async def _dial_spare(self, key: Key, node: control_pb2.NodeLocation, pooled: _Pooled) -> DataConnection:
        """Dial a spare while `pooled` is silent. Returns `pooled`'s connection if it recovers, or the dial fails."""
        self._probe_home(self._paths.to_address(node.address).peer.domain)
        dialling = asyncio.create_task(self._dial_first(node, silent=pooled.place))
        try:
            while not dialling.done() and pooled.connection.is_silent and not pooled.connection.is_closed:
                await asyncio.wait({dialling}, timeout=REVIVAL_SECONDS)
            if not dialling.done() and not pooled.connection.is_closed:
                return pooled.connection
            self._spares[key] = spare = await dialling
        except CollectiveError:
            if pooled.connection.is_closed:
                raise
            return pooled.connection
        finally:
            dialling.cancel()
        return spare.connection

    def _probe_home(self, domain: str) -> None:
        """Probe all connections to a home, which share one link. Otherwise a read would detect the silence of the
        coordinator and of the node one after the other."""
        for (address, _), pooled in self._current.items():
            if self._paths.to_address(address).peer.domain == domain:
                pooled.connection.probe()

    def rests(self, address: str, place: str) -> CollectiveError | None:
        """The error for which an address is backed off now; None if it may be dialled."""
        until, reason = self._failed.get((address, place), (0.0, None))
        return reason if self._clock.monotonic() < until else None

    async def _dial_at(self, address: FederatedAddress, place: str) -> _Pooled:
        key, began = (str(address), place), self._clock.monotonic()
        try:
            connection = await self._dial(address, place)
        except CollectiveError as error:
            now = self._clock.monotonic()
            rest = (now - began) * REST_AFTER_FAILED_DIAL
            if self._paths.to_address(key[0]).is_indirect(place):
                rest = min(rest, INDIRECT_REST_SECONDS)
            self._failed[key] = (now + rest, error)
            raise
        self._failed.pop(key, None)
        now = self._clock.monotonic()
        renew_at = now + RENEW_PROXIED_SECONDS if self._paths.to_address(key[0]).is_local_proxy(place) else math.inf
        return _Pooled(connection, place, now - began, renew_at)

    # ------------------------------------------------------------ back to an earlier path

    def _fail_back(self, key: Key, pooled: _Pooled) -> None:
        """At each use of a connection: probe the preferred paths that are due, and move to the chosen path."""
        node = key[0]
        peer_paths = self._paths.to_address(node)
        if (spare := self._spares.pop(key, None)) is not None:
            if peer_paths.faltered(pooled.place) and spare.is_usable:
                peer_paths.answered(spare.place)
                self._replace(key, spare)
                return
            self._retire(spare)
        if node in self._failing_back:
            return
        if peer_paths.in_use not in ("", pooled.place):
            self._failing_back.start(node, partial(self._move, key, pooled, peer_paths.in_use))
        elif (due := peer_paths.due()) is not None:
            self._failing_back.start(node, partial(self._probe_path, key, due))
        elif pooled.renew_at <= self._clock.monotonic():
            pooled.renew_seconds *= 2
            pooled.renew_at = self._clock.monotonic() + pooled.renew_seconds
            self._failing_back.start(node, partial(self._move, key, pooled, pooled.place))

    async def _probe_path(self, key: Key, place: str) -> None:
        """Dial an earlier path, and use the connection if the path has answered often enough."""
        peer_paths = self._paths.to_address(key[0])
        try:
            pooled = await self._dial_at(peer_paths.peer, place)
        except CollectiveError:
            peer_paths.tried(place, None)
            return
        if peer_paths.tried(place, pooled.connection.round_trip_seconds or pooled.connect_seconds):
            self._replace(key, pooled)
        else:
            self._retire(pooled, at_once=True)

    async def _move(self, key: Key, old: _Pooled, place: str) -> None:
        """Replace a connection with one at that place; when that fails the old one stays in use. At the same place it
        is a renewal: the coordinator behind the local proxy takes the best path that works by now."""
        peer_paths = self._paths.to_address(key[0])
        try:
            new = await self._dial_at(peer_paths.peer, place)
        except CollectiveError:
            if place != old.place:
                peer_paths.failed(place)
            return
        if place == old.place:
            new.renew_at, new.renew_seconds = old.renew_at, old.renew_seconds
        if self._current.get(key) is old:
            self._replace(key, new)
        else:
            self._retire(new, at_once=True)

    def _replace(self, key: Key, pooled: _Pooled) -> None:
        if (old := self._current.get(key)) is not None and not old.connection.is_closed:
            self._retire(old)
        self._current[key] = pooled

    def _retire(self, pooled: _Pooled, *, at_once: bool = False) -> None:
        """Close it when the last call on it is over."""

        async def drain() -> None:
            while not at_once:
                await asyncio.sleep(LAST_CALL_SECONDS)
                if not pooled.connection.is_transferring:
                    break

        waiting = self._tasks.start(drain())
        waiting.add_done_callback(lambda _: pooled.connection.abort(Unreachable("another path is used")))
