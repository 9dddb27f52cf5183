"""Opens a TCP connection over any path, direct or indirect.

A direct place is HOST:PORT, which is dialled. An indirect place is KIND/WORDS (`waiting/data`): the opener that was
added for that kind gets the connection with the help of another home. TLS runs end to end over whatever comes back, so
an opener proves nothing.

gRPC takes no ready connection, and cannot set a packet size. For an indirect place, or small packets, it dials a local
proxy: a port on this machine's loopback, which opens a connection for each one that it accepts.
"""

import asyncio
import contextlib
import socket
from collections.abc import Awaitable, Callable, Container, Iterator, Sequence
from functools import partial

from collective.core.address import FederatedAddress
from collective.core.errors import CollectiveError, Unreachable
from collective.core.sizes import KIB
from collective.core.tasks import Tasks, run_all
from collective.net.endpoints import parse_host_port
from collective.net.listeners import accept_from
from collective.net.packet_size import open_socket
from collective.net.tls import SILENT_HINT

Connect = Callable[[], Awaitable[socket.socket]]
Opener = Callable[[FederatedAddress, str], Awaitable[socket.socket]]
"""(component, place) -> a connected, non-blocking socket. Raises: Unreachable, Refused, OSError."""

LOCAL_PROXY = "line"
"""The kind of the local proxies through which mounts and commands use their coordinator's indirect paths."""

JOINED_BYTES = 256 * KIB  # read at once, each way
PACED_BYTES = 64 * KIB  # by a relay, whose many connections may all stall
OPEN_SECONDS = 10.0  # as gRPC waits for a connection
LINGER_SECONDS = 60.0  # for the other side to end too, as Linux waits in FIN-WAIT-2
BACKLOG = 16
# Linux paces two segments at a time, and not the first ten. Those of the loopback have up to 64 KiB.
PACED_SEGMENT_BYTES = 2 * KIB
PACED_BUFFER_BYTES = 128 * KIB  # what waits in a proxy has passed the pacing: Linux would let that grow to megabytes


def indirect_kind(place: str) -> str:
    """The kind of an indirect place, "" for HOST:PORT."""
    kind, slash, _ = place.partition("/")
    return kind if slash else ""


class Connector:
    """The openers of one process and its local proxies. Belongs to one event loop."""

    def __init__(self, *, small_calls: bool = False) -> None:
        """`small_calls`: gRPC's packets are small on direct paths too."""
        self._small_calls = small_calls
        self._failures: dict[tuple[FederatedAddress, str], OSError] = {}
        self._openers: dict[str, Opener] = {}
        self._ports: dict[tuple[FederatedAddress, str], tuple[str, asyncio.Task[None]]] = {}
        self._tasks = Tasks()

    def add(self, kind: str, opener: Opener) -> None:
        """Register the opener of places that begin with `kind/`."""
        self._openers[kind] = opener

    async def open(self, peer: FederatedAddress, place: str, *, small: bool = False) -> socket.socket:
        """A connection to the component; an indirect one always has `small` packets.

        Raises: OSError, Unreachable, Refused.
        """
        kind = indirect_kind(place)
        if not kind:
            return await open_socket(*parse_host_port(place), small=small)
        opener = self._openers.get(kind)
        if opener is None:
            raise Unreachable(f"this process opens no {kind} connections to {peer}")
        return await opener(peer, place)

    def target(self, peer: FederatedAddress, place: str) -> str:
        """The address that gRPC dials to reach the component over this path."""
        if not (self._small_calls or indirect_kind(place)):
            return place
        key = (peer, place)
        if key not in self._ports:
            self._ports[key] = self._listen(partial(self.open if indirect_kind(place) else self._dial, peer, place))
        return self._ports[key][0]

    def dial_failure(self, peer: FederatedAddress, place: str) -> OSError | None:
        """Why the proxy of a direct place got no connection the last time. gRPC only sees its own being closed."""
        return self._failures.get((peer, place))

    async def _dial(self, peer: FederatedAddress, place: str) -> socket.socket:
        self._failures[peer, place] = TimeoutError()  # stays if this is cancelled
        try:
            opened = await self.open(peer, place, small=True)
        except OSError as error:
            self._failures[peer, place] = error
            raise
        self._failures.pop((peer, place), None)
        return opened

    @contextlib.contextmanager
    def proxy(self, connect: Connect) -> Iterator[str]:
        """The address of a local proxy for paced connections, which listens inside the block. Raises: OSError."""
        address, accepting = self._listen(connect, is_paced=True)
        try:
            yield address
        finally:
            accepting.cancel()

    def _listen(self, connect: Connect, *, is_paced: bool = False) -> tuple[str, asyncio.Task[None]]:
        listener = socket.create_server(("127.0.0.1", 0), backlog=BACKLOG)
        if is_paced:
            listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, PACED_SEGMENT_BYTES)
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, PACED_BUFFER_BYTES)
        listener.setblocking(False)
        accepting = self._tasks.start(
            accept_from(listener, lambda arrived, _: self._tasks.start(self._join(arrived, connect)))
        )
        accepting.add_done_callback(lambda _: listener.close())
        return f"127.0.0.1:{listener.getsockname()[1]}", accepting

    def close_proxies(self, domains: Container[str]) -> None:
        """Stop listening for connections to these members."""
        for key in [key for key in self._ports if key[0].domain in domains]:
            self._ports.pop(key)[1].cancel()

    async def close(self) -> None:
        """End the joined connections, and stop listening."""
        await self._tasks.cancel()
        self._ports.clear()

    async def _join(self, arrived: socket.socket, connect: Connect) -> None:
        """Carry bytes both ways until either side ends; the caller is cut off when the path fails."""
        with arrived, contextlib.suppress(CollectiveError, OSError, TimeoutError):
            arrived.setblocking(False)
            async with asyncio.timeout(OPEN_SECONDS):
                opened = await connect()
            with opened:
                await join(arrived, opened)


async def join(one: socket.socket, other: socket.socket, pace: Callable[[int], Awaitable[int]] | None = None) -> None:
    """Carry bytes both ways until both sides have ended. Closes neither. Raises: OSError, also when only one side ends.

    `pace` gets the number of bytes that wait, and returns how many may be sent on. An idle connection holds no buffer.
    """

    async def carry(source: socket.socket, sink: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        with contextlib.suppress(OSError):  # with Nagle's algorithm the end of an answer waits for an acknowledgement
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while rest := memoryview(await loop.sock_recv(source, PACED_BYTES if pace else JOINED_BYTES)):
            while rest:
                size_bytes = await pace(len(rest)) if pace else len(rest)
                await loop.sock_sendall(sink, rest[:size_bytes])
                rest = rest[size_bytes:]
            rest.release()
        sink.shutdown(socket.SHUT_WR)
        if deadline.when() is None:
            deadline.reschedule(loop.time() + LINGER_SECONDS)

    async with asyncio.timeout(None) as deadline:
        await run_all([carry(one, other), carry(other, one)])


def no_answer(peer: FederatedAddress, places: Sequence[str]) -> Unreachable:
    """The error when none of these places was connected in time."""
    dialled = " or ".join(place for place in places if not indirect_kind(place))
    return Unreachable(f"{peer} does not answer {f'at {dialled}' if dialled else 'through other homes'}", SILENT_HINT)
