"""TCP hole punching: two homes behind routers connect directly by dialling each other at the same time.

    each connects from a fresh port to a third home --it sends each the other's seen address--> both dial from that port

The first packet that leaves a home makes its router expect the answer, and the other home's first packet looks like
one. It works where routers keep the port of a connection, as most do.
"""

import asyncio
import random
import socket
from contextlib import suppress

from collective.core.errors import CollectiveError, Unreachable
from collective.net.endpoints import join_host_port, parse_host_port
from collective.net.packet_size import use_small_packets
from collective.net.port_mapping.public import is_public
from collective.net.racing import closing_on_error
from collective.net.tls import keep_socket_alive

DIAL_SECONDS = 3.0
MOST_TRIES = 80
PAUSE_SECONDS = 0.05  # at most, at random, so that two attempts cross although each router refuses an early one
MAX_PLACE_BYTES = 64


async def open_from_own_port(host: str, port: int, own_port: int = 0) -> socket.socket:
    """Connect to a numeric address from a port that can be used again for other connections. Raises: OSError."""
    with closing_on_error(socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)) as attempt:
        attempt.setblocking(False)
        attempt.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        use_small_packets(attempt)
        attempt.bind(("", own_port))
        await asyncio.get_running_loop().sock_connect(attempt, (host, port))
    return attempt


def free_port() -> int:
    """One from which to dial. Raises: Unreachable."""
    try:
        with socket.socket() as probe:
            probe.bind(("", 0))
            return int(probe.getsockname()[1])
    except OSError as error:
        raise Unreachable(f"no port is free: {error.strerror}") from error


async def send_address(seen: socket.socket, other: socket.socket) -> None:
    """Send one home the address at which the other is seen. Raises: OSError."""
    place = join_host_port(*seen.getpeername()[:2])
    await asyncio.get_running_loop().sock_sendall(other, f"{place}\n".encode())


async def receive_address(helper: socket.socket) -> tuple[str, int]:
    """Receive the address at which the other home is seen. Raises: OSError, Unreachable (none, or none in the public
    network)."""
    received = b""
    while not received.endswith(b"\n") and len(received) < MAX_PLACE_BYTES:
        part = await asyncio.get_running_loop().sock_recv(helper, MAX_PLACE_BYTES - len(received))
        if not part:
            break
        received += part
    try:
        host, port = parse_host_port(received.decode("ascii").removesuffix("\n"))
    except (UnicodeDecodeError, CollectiveError) as error:
        raise Unreachable("the address at which the other home is seen did not come") from error
    return public_place(host, port)


def public_place(host: str, port: int) -> tuple[str, int]:
    """A member that lies must not have this home dial into a home network. Raises: Unreachable."""
    if not 0 < port < 1 << 16 or not is_public(host):
        raise Unreachable(f"the other home is seen at {host}, where it cannot be dialled")
    return host, port


async def punch_hole(own_port: int, host: str, port: int) -> socket.socket:
    """A connection to a home that dials this one at the same time. Raises: Unreachable."""
    with suppress(TimeoutError):
        async with asyncio.timeout(DIAL_SECONDS):
            for _ in range(MOST_TRIES):
                try:
                    with closing_on_error(await open_from_own_port(host, port, own_port)) as opened:
                        keep_socket_alive(opened)
                    return opened
                except OSError:  # refused or reset: the other side's first packet was not out yet
                    await asyncio.sleep(random.uniform(0, PAUSE_SECONDS))
    raise Unreachable(f"both homes dialled, and did not meet at {host}")
