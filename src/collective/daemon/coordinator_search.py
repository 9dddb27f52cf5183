"""Finds a home's coordinator for its other machines: at its last address, on the local network, by DNS."""

import asyncio
import contextlib
import json
import os
import socket
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from functools import partial

from cryptography.hazmat.primitives.hashes import SHA256

from collective.core.backoff import Backoff
from collective.core.clock import Clock
from collective.core.errors import CollectiveError, Misconfigured, Unreachable
from collective.daemon.certificates import renew_if_ended
from collective.daemon.coordinator_calls import Connect, CoordinatorCalls, over_network
from collective.daemon.home import Home
from collective.daemon.home_folder import HomeFolder
from collective.daemon.runtime import output_of
from collective.identity import Credentials, TrustStore, load_certificate
from collective.identity.keys import FIRST_ROOT
from collective.net.dns import places_in_dns
from collective.net.endpoints import parse_host_port
from collective.net.packet_size import open_socket
from collective.net.racing import first_to_succeed
from collective.wire import feed_pb2

SEARCH_SECONDS = 15.0  # for a process that loads what speaks mDNS
GREETING_SECONDS = 10.0
PROBE_SECONDS = 2.0
FIRST_PAUSE_SECONDS = 5.0  # before a search: a coordinator that restarts is back sooner
LAST_PAUSE_SECONDS = 30.0


@dataclass
class CoordinatorSearch:
    """Finds the coordinator of `domain` under the federation's first root."""

    home: HomeFolder
    domain: str
    _pause: Backoff | None = None  # until the next search; None while the coordinator answers
    _has_searched: bool = False

    async def places(self) -> Sequence[str]:
        """HOST:PORT of the coordinator's gRPC ports as last known. Until one is `found`, mDNS and DNS are asked too,
        after growing pauses."""
        now, last_places = asyncio.get_running_loop().time, [endpoint.grpc for endpoint in self._saved()]
        if self._pause is None:
            self._pause = Backoff(FIRST_PAUSE_SECONDS, LAST_PAUSE_SECONDS)
            self._pause.begin(now())
        if last_places and not self._pause.is_over(now()):
            return last_places
        places = await self._search(last_places)
        self._pause.begin(now())
        return places

    def found(self, place: str) -> None:
        """Save the place where the coordinator has answered. It replaces the last one that was found; those of the
        enrolment, which name a data port, stay."""
        self._pause = None
        home = Home(self.home.path)
        with contextlib.suppress(CollectiveError, OSError):  # it is searched for again
            saved = self._saved()
            # a coordinator writes the file itself, and one that root makes may shut the folder's user out
            may_write = not home.is_made and home.path.stat().st_uid == os.geteuid()
            if may_write and all(end.grpc != place for end in saved):
                home.save_peers({self.domain: [feed_pb2.Endpoint(grpc=place), *(end for end in saved if end.lane)]})

    def _saved(self) -> list[feed_pb2.Endpoint]:
        return Home(self.home.path).saved_peers().get(self.domain, [])

    async def places_for_one_try(self) -> Sequence[str]:
        """As `places`, for a command: it searches at once when no known address accepts a connection."""
        places = await self.places()
        probes = [partial(open_socket, *parse_host_port(place)) for place in places]
        if probes:
            with contextlib.suppress(OSError):  # also the timeout
                async with asyncio.timeout(PROBE_SECONDS):
                    (await first_to_succeed(probes, socket.socket.close)).close()
                return places
        return await self._search(places)

    async def choose(self, places: Sequence[str], connect: Connect) -> str:
        """The one of `places_for_one_try` that connects. If other machines accept connections there, it searches.
        Without success: a place where a call tells why. Raises: Unreachable (no answer in time)."""

        async def attempt(among: Sequence[str]) -> tuple[str, bool]:
            place, is_connected = await connect(among)
            if is_connected:
                self.found(place)
            return place, is_connected

        async def elsewhere() -> str:
            if not self._has_searched:
                with contextlib.suppress(Unreachable):
                    place, is_connected = await attempt([one for one in await self._search([]) if one not in places])
                    return place if is_connected else ""
            return ""

        try:
            place, is_connected = await attempt(places)
        except Unreachable:
            if found := await elsewhere():
                return found
            raise
        return place if is_connected else await elsewhere() or place

    async def _search(self, last_places: Sequence[str]) -> Sequence[str]:
        self._has_searched = True
        found = [*last_places, *await self._announced()]
        with contextlib.suppress(Misconfigured):
            if Home(self.home.path).config().network.dns:
                found += await places_in_dns(self.domain)
        return list(dict.fromkeys(found))

    async def _announced(self) -> list[str]:
        """Search by mDNS, in a process that has no keys: any device on the network may answer (daemon/mdns)."""
        try:
            homes = json.loads(await output_of("collective.cli.main", ["mdns", "--search"], b"", SEARCH_SECONDS))
            root = load_certificate(self.home.identity / FIRST_ROOT).fingerprint(SHA256()).hex()
            return [
                str(place)
                for home in homes
                if home["member"] == self.domain and home["root"] == root
                for place in home["calls"]
            ]
        except TimeoutError, ValueError, LookupError, TypeError:
            return []


@contextlib.asynccontextmanager
async def open_remote_control(home: HomeFolder, name: str, clock: Clock) -> AsyncIterator[CoordinatorCalls]:
    """Connect the client `name` to its home's coordinator over the network, with its certificate.

    Raises: Unreachable, Refused (its certificate was revoked, or has expired).
    """
    credentials = Credentials.load(home.identity, name)
    domain = credentials.identity.member_domain
    trust = TrustStore(credentials.root, domain)
    trust.add_member(credentials.member_ca)
    search = CoordinatorSearch(home, domain)
    places = await search.places_for_one_try()
    await renew_if_ended(credentials, home.identity, places, clock)
    trust.set_root(credentials.root)
    async with over_network(credentials, trust, places, GREETING_SECONDS, search.choose) as calls:
        yield calls
