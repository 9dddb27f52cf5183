"""Keeps ports of this home open at its router while the coordinator runs, if the owner agreed.

    asked --opened--> renewed every two minutes --coordinator stops--> withdrawn
      +--no answer, refused--> asked again, less and less often; the reason is reported

PCP or NAT-PMP first, UPnP where the router speaks neither. After a restart of the router the ports are open again
within two minutes. When the home disappears, the router closes them after a quarter of an hour. Some routers open ports
only for good: the home notes those (`Home.lasting_ports`), and closes at its next start what an earlier run left open.

Members that cannot be dialled know this home by its external ports alone. So the home notes these too
(`Home.external_ports`) and asks for them again. It settles for others when a member is connected to hear of them,
or when its own mappings for an earlier LAN address must have ended.
"""

import asyncio
import contextlib
import json
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from collective.core.backoff import Backoff
from collective.core.errors import CollectiveError, Corrupt, Unreachable
from collective.core.observe import Observer
from collective.core.tasks import is_set_within
from collective.daemon.home import Home
from collective.daemon.runtime import output_of
from collective.net.endpoints import join_host_port
from collective.net.port_mapping.ask import open_ports
from collective.net.port_mapping.gateways import Gateway, default_gateways
from collective.net.port_mapping.packets import NEEDED_PORTS, OpenedPort, UnsupportedVersion
from collective.net.port_mapping.public import BEHIND_ANOTHER, is_public, public_addresses
from collective.wire import feed_pb2

LIFETIME_SECONDS = 900
RENEW_SECONDS = 120.0  # or half of a shorter lifetime that the router grants
MIN_RENEW_SECONDS = 5.0
REGAIN_ATTEMPTS = 8  # at a renewal each: longer than a lifetime
FIRST_PAUSE_SECONDS = 15.0  # after a power cut the router may start later than this machine
LAST_PAUSE_SECONDS = 1800.0  # between questions to a router that has never opened a port
UPNP_SECONDS = 20.0  # for its search, and some ten questions to a slow router
WITHDRAW_SECONDS = 5.0  # a coordinator that stops waits no longer
MAX_UPNP_ANSWER_BYTES = 16 << 10


@dataclass
class RouterPorts:
    """`ports`: the gRPC port, the data port and further ones on which this machine listens; empty unless the owner
    agreed to open them.

    `nonce`: 12 bytes by which the router recognises this home's mappings. `changed` is called when the result of
    `endpoints` changes.
    """

    nonce: bytes
    observer: Observer
    changed: Callable[[], None]
    notes: Home
    ports: Sequence[int] = ()
    gateways: Callable[[], Sequence[Gateway]] = default_gateways
    connected: Callable[[], Iterable[str]] = tuple
    problem: str = "it was not asked yet"  # why `endpoints` is empty, else ""
    _opened: dict[Gateway, list[OpenedPort]] = field(default_factory=dict)
    _by_upnp: set[Gateway] = field(default_factory=set)
    _permanent: dict[Gateway, dict[int, int]] = field(default_factory=dict)
    _published: dict[str, dict[int, int]] = field(default_factory=dict)  # by router: the ports that members know
    _regain_attempts: Counter[Gateway] = field(default_factory=Counter)
    _seen: dict[str, str] = field(default_factory=dict)
    _reported: list[feed_pb2.Endpoint] = field(default_factory=list)
    _renew_now: asyncio.Event = field(default_factory=asyncio.Event)

    def endpoints(self) -> list[feed_pb2.Endpoint]:
        """Where other homes reach the ports that are open."""
        found = []
        for gateway, opened in self._opened.items():
            calls, data = opened[:NEEDED_PORTS]
            hosts = (
                [gateway.own_address]  # nothing is translated, the firewall lets them through
                if ":" in gateway.own_address
                else public_addresses(self._seen, calls.external_address)
            )
            found += [
                feed_pb2.Endpoint(
                    type="direct",
                    grpc=join_host_port(host, calls.external_port),
                    lane=join_host_port(host, data.external_port),
                )
                for host in hosts
            ]
        return found

    def seen_at(self, member: str, address: str) -> None:
        """Another member says at which address it sees this home. Members that are not `connected` lose their vote:
        they may never report the next address."""
        if not is_public(address):
            return
        if self._seen.get(member) != address:
            self._renew_now.set()  # a new address often comes with a router that forgot its ports
        self._seen = {one: self._seen[one] for one in self.connected() if one in self._seen} | {member: address}
        self._report_endpoints()

    async def run(self) -> None:
        """Keep them open until cancelled; without any, close what an earlier run left open, and return."""
        await self._close_permanent()
        if not self.ports:
            return
        self._published = self.notes.external_ports()
        pauses = Backoff(FIRST_PAUSE_SECONDS, LAST_PAUSE_SECONDS)
        try:
            while True:
                self._renew_now.clear()
                await self._renew()
                if self._opened:
                    pauses = Backoff(FIRST_PAUSE_SECONDS, RENEW_SECONDS)
                await is_set_within(self._renew_now, self._renewal_seconds() if self._opened else pauses.next())
        finally:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(WITHDRAW_SECONDS):
                    await asyncio.gather(*map(self._withdraw, list(self._opened)))

    def _renewal_seconds(self) -> float:
        halves = [port.lifetime_seconds / 2 for opened in self._opened.values() for port in opened]
        return max(MIN_RENEW_SECONDS, min([RENEW_SECONDS, *filter(None, halves)]))

    async def _renew(self) -> None:
        gateways = self.gateways()
        problems = [] if gateways else ["this machine has no router"]
        for gone in self._opened.keys() - set(gateways):
            del self._opened[gone]
        for gateway in gateways:
            if ":" in gateway.own_address and not is_public(gateway.own_address):
                continue
            try:
                await self._open(gateway)
            except CollectiveError as error:
                self._opened.pop(gateway, None)
                self._by_upnp.discard(gateway)
                problems.append(error.message)
        for opened in self._opened.values():
            if (address := opened[0].external_address) and not is_public(address):
                problems.append(f"the router's own address is {address}: {BEHIND_ANOTHER}")
        problem = "" if self.endpoints() else "; ".join(problems) or "no member reported this home's public address"
        if problem not in ("", self.problem):
            self.observer.info("router.no_ports", reason=problem)
        self.problem = problem
        self._report_endpoints()

    async def _open(self, gateway: Gateway) -> None:
        """Open or renew the ports that members know, else substitutes. Raises: as `_ask`."""
        published = self._published.get(gateway.address, {})
        current = self._permanent.get(gateway, {}) | _external(self._opened.get(gateway, ()))
        substitutes = {port: outer for port, outer in current.items() if published.get(port) != outer}
        if not substitutes or any(self.connected()) or self._regain_attempts[gateway] >= REGAIN_ATTEMPTS:
            published, substitutes, self._regain_attempts[gateway] = published | current, {}, 0
        else:
            self._regain_attempts[gateway] += 1
            await self._ask(gateway, substitutes, 0)  # else a router answers with the mapping that it has
        wanted = {port: published.get(port, port) for port in self.ports}
        self._opened[gateway] = opened = await self._ask(gateway, wanted, LIFETIME_SECONDS)
        self._remember(gateway, opened)
        given = _external(opened)
        if any(given.get(port) not in (outer, wanted.get(port)) for port, outer in substitutes.items()):
            published = given  # this router chooses anew each time
        published = given | published
        if published != self._published.get(gateway.address):
            self._published[gateway.address] = published
            self.notes.save_external_ports(self._published)

    def _report_endpoints(self) -> None:
        """Log the endpoints and call `changed`, if they have changed."""
        reported = self.endpoints()
        if reported != self._reported:
            self._reported = reported
            self.observer.info("router.ports", opened=", ".join(end.grpc for end in reported))
            self.changed()

    async def _ask(self, gateway: Gateway, wanted: Mapping[int, int], lifetime_seconds: int) -> list[OpenedPort]:
        """Open ports, or withdraw them with a lifetime of 0. Raises: Unreachable, Refused, Corrupt."""
        if gateway not in self._by_upnp:
            try:
                return await open_ports(gateway, wanted, lifetime_seconds, self.nonce)
            except Unreachable, UnsupportedVersion:
                if ":" in gateway.own_address:
                    raise
        opened = await _ask_by_upnp(gateway, wanted, lifetime_seconds)
        self._by_upnp.add(gateway)
        return opened

    async def _withdraw(self, gateway: Gateway) -> None:
        with contextlib.suppress(CollectiveError):  # they end by themselves, or are closed at the next start
            await self._ask(gateway, _external(self._opened[gateway]), 0)
            self._remember(gateway, ())

    async def _close_permanent(self) -> None:
        """Withdraw what an earlier run opened for good and did not close."""
        self._permanent = self.notes.lasting_ports()
        for gateway in self._permanent.keys() & set(self.gateways() if self._permanent else ()):
            with contextlib.suppress(CollectiveError):  # tried again at the next start
                await _ask_by_upnp(gateway, self._permanent[gateway], 0)
                self._remember(gateway, ())

    def _remember(self, gateway: Gateway, opened: Iterable[OpenedPort]) -> None:
        """Save which mappings are permanent, for the next start."""
        permanent = _external(port for port in opened if not port.lifetime_seconds)
        if permanent != self._permanent.get(gateway, {}):
            self._permanent[gateway] = permanent
            self.notes.save_lasting_ports({at: ports for at, ports in self._permanent.items() if ports})


def _external(opened: Iterable[OpenedPort]) -> dict[int, int]:
    return {port.internal_port: port.external_port for port in opened}


async def _ask_by_upnp(gateway: Gateway, wanted: Mapping[int, int], lifetime_seconds: int) -> list[OpenedPort]:
    """One run of net/port_mapping/upnp. Raises: Unreachable (also when the router refuses), Corrupt."""
    request = {
        "gateway": gateway.address,
        "own": gateway.own_address,
        "lifetime_seconds": lifetime_seconds,
        "ports": list(wanted.items()),
    }
    try:
        out = await output_of(
            "collective.net.port_mapping.upnp", [], json.dumps(request).encode() + b"\n", UPNP_SECONDS
        )
    except TimeoutError:
        raise Unreachable("the router does not answer to UPnP in time") from None
    except OSError as error:
        raise Unreachable(f"cannot start a process: {error}") from error
    try:
        reported = json.loads(out[:MAX_UPNP_ANSWER_BYTES])
        if reason := reported.get("error"):
            if (own := reported.get("address")) is not None and not is_public(own):  # miniupnpd then says ""
                reason = f"{reason}; it has no public address, so it is offline or {BEHIND_ANOTHER}"
            raise Unreachable(str(reason))
        address = str(reported.get("address", ""))
        return [OpenedPort(int(one), int(other), address, int(lifetime)) for one, other, lifetime in reported["opened"]]
    except (ValueError, TypeError, LookupError, AttributeError) as error:
        raise Corrupt("the router's answer to UPnP cannot be read") from error
