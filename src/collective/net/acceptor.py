"""Accepts connections at a port, and limits those that are not authenticated yet.

    accepted --first byte--> greeting (TLS, certificate) --> the caller is known, and limits of its own count

Anybody can open connections and send nothing. So nothing is allocated before the first byte, and handshakes time out
after a few seconds. At the limit, the oldest handshake of the network with the most is closed. An honest caller needs a
fraction of a second, so it gets in beside thousands of silent ones, even from its own address.
"""

import asyncio
import ipaddress
import socket
from collections.abc import Awaitable, Callable

from collective.core.clock import Clock
from collective.core.errors import CollectiveError, Refused
from collective.core.observe import Observer
from collective.core.rare_events import RareEvents
from collective.core.tasks import Tasks
from collective.net.endpoints import numeric_address
from collective.net.listeners import accept_from, open_listeners, until_readable

GREETINGS_AT_ONCE = 256  # one in the middle of TLS takes 300 KiB
GREETINGS_OF_ONE_NETWORK = 128  # enough for ten homes behind one address that all restart
PEEKED_BYTES = 6
PROXY_HEADERS = (b"PROXY ", b"\r\n\r\n\0\r")  # how its versions 1 and 2 begin

Greet = Callable[[socket.socket, str], Awaitable[None]]
"""(connection whose first byte is here, address that it comes from): returns when the caller is known.

May raise CollectiveError and OSError, and is cancelled when it takes too long; the connection is closed then.
"""


class Acceptor:
    """The listening sockets of some ports, and the greetings there. Belongs to one event loop."""

    def __init__(self, greet: Greet, greeting_seconds: float, clock: Clock, observer: Observer) -> None:
        self._greet = greet
        self._seconds = greeting_seconds
        self._events = RareEvents(observer, clock)
        self._listeners: list[socket.socket] = []
        self._tasks = Tasks()  # that accept, and that greet
        self._greetings: dict[str, dict[asyncio.Task[None], None]] = {}  # by network, the oldest first

    @property
    def greeting_count(self) -> int:
        """Connections whose caller is not known yet."""
        return sum(map(len, self._greetings.values()))

    async def open(self, host: str, port: int) -> int:
        """Listen; the port bound. Raises: Misconfigured (in use, not ours)."""
        listeners = open_listeners(host, port)
        self._listeners += listeners
        for listener in listeners:
            self._tasks.start(accept_from(listener, self.take, self._accept_failed))
        bound: int = listeners[0].getsockname()[1]
        return bound

    async def close(self) -> None:
        """Stop listening, and end the greetings. Doing so twice is fine."""
        await self._tasks.cancel()
        while self._listeners:
            self._listeners.pop().close()

    def take(self, arrived: socket.socket, address: str) -> None:
        """Begin the handshake on a connection, as if it had been accepted from that address."""
        network = network_of(address)
        self._evict_oldest(network)
        task = self._tasks.start(self._run(arrived, address))
        self._greetings.setdefault(network, {})[task] = None

        def ended(done: asyncio.Task[None]) -> None:
            self._ended(network, done)
            if done.cancelled():  # perhaps before its first step
                arrived.close()

        task.add_done_callback(ended)

    def _evict_oldest(self, network: str) -> None:
        """End the oldest greeting where there are too many; it leaves the list now, its task soon."""
        group = self._greetings.get(network, {})
        if len(group) < GREETINGS_OF_ONE_NETWORK:
            if self.greeting_count < GREETINGS_AT_ONCE:
                return
            network, group = max(self._greetings.items(), key=lambda item: len(item[1]))
        oldest = next(iter(group))
        self._ended(network, oldest)
        oldest.cancel()
        self._events.warning("greeting.cut", reason="too many connections at once have not said whose they are")

    def _ended(self, network: str, task: asyncio.Task[None]) -> None:
        group = self._greetings.get(network, {})
        group.pop(task, None)
        if not group:
            self._greetings.pop(network, None)

    def _accept_failed(self, error: OSError) -> None:
        self._events.error("lane.accept_failed", error=str(error))

    async def _run(self, arrived: socket.socket, address: str) -> None:
        try:
            async with asyncio.timeout(self._seconds):
                await until_readable(arrived)
                if not (first := arrived.recv(PEEKED_BYTES, socket.MSG_PEEK)):  # a port probe
                    arrived.close()
                    return
                if first in PROXY_HEADERS:
                    raise Refused("it begins with the PROXY protocol: switch that off in the proxy")
                await self._greet(arrived, address)
        except ConnectionError:  # normal for a caller that has reached this home at another address
            arrived.close()
            self._events.info("lane.hung_up", address=address)
        except (CollectiveError, OSError) as error:
            arrived.close()
            reason = f"handshake: {error}" if str(error) else "it did not say in time whose it is"
            self._events.warning("lane.refused", reason=reason, address=address)
        except Exception:
            arrived.close()
            raise


def network_of(address: str) -> str:
    """The network by which connections are counted: an IPv4 address, or the /64 that one IPv6 household has."""
    if (parsed := numeric_address(address.partition("%")[0])) is None:
        return address
    if isinstance(parsed, ipaddress.IPv4Address):
        return str(parsed)
    if parsed.ipv4_mapped:
        return str(parsed.ipv4_mapped)
    return str(ipaddress.ip_network((parsed, 64), strict=False))
