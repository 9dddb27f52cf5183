"""Tunnels to other members' storage nodes through their coordinators, for copies to a node that cannot be dialled.

own node --> local proxy --any path--> the member's coordinator --> its node

TLS runs from node to node. The other end of the tunnel is in `reverse_server`.

The own node sees only the loopback, where it can tell neither the round trip nor a dead line from a slow one. So the
coordinator watches the path, and ends the tunnel when it is lost; the node then dials another.
"""

import asyncio
import socket
from collections.abc import Iterator
from contextlib import contextmanager

from collective.core.address import FederatedAddress
from collective.core.errors import CollectiveError, Unreachable
from collective.net.calls import OPEN_TUNNEL
from collective.net.data.arrivals import greeting
from collective.net.data.silence import shut_down_when_lost
from collective.net.paths.connector import LOCAL_PROXY, PACED_BUFFER_BYTES, indirect_kind
from collective.net.racing import closing_on_error
from collective.net.tls import handshake_error, keep_socket_alive
from collective.transfer.peers.client import PeerCalls
from collective.wire import lane_pb2

TCP_NOTSENT_LOWAT = 25  # Linux; a Python that was built with old headers lacks the name
CALL_SECONDS = 5.0
PROBE_SECONDS = 1  # the path may fail while the node only waits for an answer; a tunnel is seldom idle
EMBEDDED_NODE = "node-01@"  # the only one for which earlier releases dial back


@contextmanager
def tunnel_to(coordinators: PeerCalls, member: str, node_address: str) -> Iterator[str]:
    """A place on this machine that leads to a member's node. The member is asked only when that place is dialled.

    A node sees only that its connection ends, so the cause is added to an `Unreachable` that leaves the block.
    """
    cause = ""

    async def connect() -> socket.socket:
        nonlocal cause
        cause = ""
        try:
            opened = await _open(coordinators, member, node_address)
        except (CollectiveError, OSError) as error:
            known = error if isinstance(error, CollectiveError) else handshake_error(error, member)
            cause = f"; the tunnel failed: {known.message}"
            raise
        for option in (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL):
            opened.setsockopt(socket.IPPROTO_TCP, option, PROBE_SECONDS)
        shut_down_when_lost(opened)
        return opened

    with coordinators.paths.connector.proxy(connect) as place:
        try:
            yield place
        except Unreachable as error:
            error.message = error.message.replace(f"at {place}", "through its coordinator") + cause
            raise


async def _open(coordinators: PeerCalls, member: str, node_address: str) -> socket.socket:
    connector, coordinator = coordinators.paths.connector, FederatedAddress("coord", member)
    request = lane_pb2.OpenTunnelRequest(node_address=node_address)
    reply = await coordinators.call_by_data(member, OPEN_TUNNEL, request, CALL_SECONDS)
    place = coordinators.reached_at(member)
    if reply is None and indirect_kind(place) and node_address.startswith(EMBEDDED_NODE):
        return await connector.open(coordinator, f"{LOCAL_PROXY}/node")
    if not place:
        raise Unreachable(f"{member} does not answer")
    if reply is None:
        raise Unreachable(f"{member} has to upgrade, or to forward the port of its node")
    try:
        opened = await connector.open(coordinator, place, small=True)
    except Unreachable:  # a punched connection stays in use when no further one can be punched
        if not indirect_kind(place):
            raise
        opened = await connector.open(coordinator, f"{LOCAL_PROXY}/data")
    with closing_on_error(opened):
        keep_socket_alive(opened)
        opened.setsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, PACED_BUFFER_BYTES)
        await asyncio.get_running_loop().sock_sendall(opened, greeting(reply.token))
    return opened
