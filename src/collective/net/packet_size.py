"""Opens TCP connections, with small packets on paths that lose large ones without saying so (RFC 2923, section 2.1).

Such a path, often a VPN or a DS-Lite line, passes TCP's handshake and stalls in that of TLS. The maximum segment size
that the caller announces binds both ends, so the other home needs no part in this. Small packets are the rule only
where the caller does not see the handshake, or sends little: TCP's rate on a lossy line is proportional to their size.
"""

import asyncio
import socket
from collections.abc import Callable, Coroutine
from typing import Any

from aiohappyeyeballs import AddrInfoType, start_connection

from collective.core.bounded_map import BoundedMap
from collective.core.errors import Unreachable
from collective.net.host_names import HOST_NAMES
from collective.net.racing import STAGGER_SECONDS, closing_on_error, first_to_succeed

FULL_PACKET_BYTES = 1500  # Ethernet's MTU
SMALL_SEGMENT_BYTES = 1220  # fits IPv6's least MTU of 1280
STALL_SECONDS = 1.0  # and STALL_ROUND_TRIPS: time enough for a lost packet to be sent again
STALL_ROUND_TRIPS = 4
REMEMBERED_SECONDS = 3600.0  # finding it out again delays one dial
MAX_HOSTS = 256


_small_until = BoundedMap[str, float](MAX_HOSTS)  # by numeric address; the event loop's time


def _needs_small_packets(host: str) -> bool:
    return _small_until.get(host, 0.0) > asyncio.get_running_loop().time()


def use_small_packets(unconnected: socket.socket) -> None:
    unconnected.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, SMALL_SEGMENT_BYTES)


async def open_socket(host: str, port: int, *, small: bool = False) -> socket.socket:
    """A TCP connection to whichever address of the host answers first, both families in turn. Raises: OSError."""
    addresses = await HOST_NAMES.addresses(host)

    def new_socket(address: AddrInfoType) -> socket.socket:
        with closing_on_error(socket.socket(*address[:3])) as made:
            if small or any(map(_needs_small_packets, addresses)):
                use_small_packets(made)
        return made

    found = [socket.getaddrinfo(one, port, type=socket.SOCK_STREAM)[0] for one in addresses]
    return await start_connection(found, happy_eyeballs_delay=STAGGER_SECONDS, socket_factory=new_socket)


async def shake_hands[Connected](
    opened: socket.socket,
    place: tuple[str, int],
    round_trip_seconds: float,
    handshake: Callable[[socket.socket], Coroutine[Any, Any, Connected]],
    dispose: Callable[[Connected], object],
) -> Connected:
    """Run a handshake on a connection that `open_socket` made to a numeric address and port. If it stalls, a second
    connection with small packets races it. Raises: what the first handshake raised."""
    if _needs_small_packets(place[0]):
        return await handshake(opened)
    has_failed = False

    async def as_opened() -> Connected:
        nonlocal has_failed
        try:
            return await handshake(opened)
        except Exception:
            has_failed = True
            raise

    async def with_small_packets() -> Connected:
        if has_failed:
            raise Unreachable("the handshake did not stall")
        connected = await handshake(await open_socket(*place, small=True))
        _small_until[place[0]] = asyncio.get_running_loop().time() + REMEMBERED_SECONDS
        return connected

    stall_seconds = STALL_SECONDS + STALL_ROUND_TRIPS * round_trip_seconds
    with closing_on_error(opened):
        return await first_to_succeed([as_opened, with_small_packets], dispose, stall_seconds)
