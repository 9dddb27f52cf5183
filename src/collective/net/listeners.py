"""Listening sockets for every address of a host, clear errors when one cannot be bound, and accepting at them."""

import asyncio
import contextlib
import errno
import os
import socket
from collections.abc import Callable, Iterator

from collective.core.errors import CollectiveError, Misconfigured
from collective.net.endpoints import EVERYWHERE, join_host_port

OTHER_PORTS = 10  # an offset that leaves all ports of a second home free
BACKLOG = 256
ACCEPT_PAUSE_SECONDS = 0.1  # after an accept that failed


class PortInUse(Misconfigured):
    """Another program listens at `host:port`. `option`: of the command, to name another port with."""

    def __init__(self, host: str, port: int, option: str = "") -> None:
        example = f": {option} {join_host_port(host, port + OTHER_PORTS)}" if option else ""
        super().__init__(
            f"port {port} on {host} is already in use",
            f"stop what listens there (see `ss -ltnp 'sport = :{port}'`) or choose another port{example}",
        )
        self.host = host
        self.port = port


@contextlib.contextmanager
def ports_named_by(option: str) -> Iterator[None]:
    """The block listens at a port that the user can change with an option of the command. Raises: PortInUse with it."""
    try:
        yield
    except PortInUse as error:
        raise PortInUse(error.host, error.port, option) from error


def own_address_towards(host: str, port: int) -> str | None:
    """This machine's address on the way to another, None when there is no way. Nothing is sent."""
    try:
        family, _, _, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM)[0]
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect(address)
            own: str = probe.getsockname()[0]
    except OSError:
        return None
    return own


def open_listeners(host: str, port: int) -> list[socket.socket]:
    """Listening, non-blocking sockets for every address `host` has here (port 0: one port for all of them).

    `0.0.0.0` and `::` mean every address of both families, as they do for gRPC.
    Raises: Misconfigured (in use, not allowed, not an address of this machine).
    """
    listeners: list[socket.socket] = []
    try:
        everywhere = None if host in EVERYWHERE else host
        found = socket.getaddrinfo(everywhere, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
        for family, _, _, _, address in sorted(dict.fromkeys(found)):
            try:
                listeners.append(socket.create_server((address[0], port, *address[2:]), family=family, backlog=BACKLOG))
                listeners[-1].setblocking(False)
            except OSError as error:
                if not listeners or error.errno not in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT):
                    raise  # a machine without IPv6 may still name ::1 as one of its addresses
            port = listeners[0].getsockname()[1]
    except OSError as error:
        for listener in listeners:
            listener.close()
        raise _listen_error(error, host, port) from error
    return listeners


async def accept_from(
    listener: socket.socket,
    take: Callable[[socket.socket, str], object],
    failed: Callable[[OSError], None] = lambda error: None,
) -> None:
    """Give each connection to `take`, with the address that it comes from. Ends by cancellation."""
    while True:
        try:
            arrived, peer = await asyncio.get_running_loop().sock_accept(listener)
        except OSError as error:  # out of descriptors, or the caller left while it waited
            failed(error)
            await asyncio.sleep(ACCEPT_PAUSE_SECONDS)
        else:
            take(arrived, str(peer[0]))


async def until_readable(connection: socket.socket) -> None:
    """Wait for the first byte or the end; on a listening socket, for a caller."""
    loop, ready = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(connection.fileno(), ready.set)
    try:
        await ready.wait()
    finally:
        loop.remove_reader(connection.fileno())


def _listen_error(error: OSError, host: str, port: int) -> CollectiveError:
    """What to tell the owner of this machine when `host:port` cannot be listened on."""
    where = join_host_port(host, port)
    if error.errno == errno.EADDRINUSE:
        return PortInUse(host, port)
    if error.errno == errno.EACCES:
        return Misconfigured(
            f"not allowed to listen on {where}", "ports below 1024 need privileges; choose a higher one"
        )
    if isinstance(error, socket.gaierror) or error.errno == errno.EADDRNOTAVAIL:
        return Misconfigured(
            f"{host} is not an address of this machine", "listen on 0.0.0.0, 127.0.0.1 or its own address"
        )
    return Misconfigured(f"cannot listen on {where}: {os.strerror(error.errno) if error.errno else error}")
