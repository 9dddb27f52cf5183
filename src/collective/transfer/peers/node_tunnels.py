"""Tunnels to other members' storage nodes through their coordinators, for copies to a node that cannot be dialled.

own node --> local proxy --any path--> the member's coordinator --> its node

TLS runs from node to node. The other end of the tunnel is in `reverse_server`.
"""

from __future__ import annotations

import asyncio
import socket
from contextlib import AbstractContextManager

from collective.core.address import FederatedAddress
from collective.core.errors import Unreachable
from collective.net.calls import OPEN_TUNNEL
from collective.net.data.arrivals import greeting
from collective.net.paths.connector import LOCAL_PROXY, indirect_kind
from collective.net.tls import keep_socket_alive
from collective.transfer.peers.client import PeerCalls
from collective.wire import lane_pb2

CALL_SECONDS = 5.0
EMBEDDED_NODE = "node-01@"  # the only one for which earlier releases dial back


def tunnel_to(coordinators: PeerCalls, member: str, node_address: str) -> AbstractContextManager[str]:
    """A place on this machine that leads to a member's node. The member is asked only when that place is dialled."""
    connector, coordinator = coordinators.paths.connector, FederatedAddress("coord", member)

    async def connect() -> socket.socket:
        request = lane_pb2.OpenTunnelRequest(node_address=node_address)
        reply = await coordinators.call_by_data(member, OPEN_TUNNEL, request, CALL_SECONDS)
        place = coordinators.reached_at(member)
        if reply is None and indirect_kind(place) and node_address.startswith(EMBEDDED_NODE):
            return await connector.open(coordinator, f"{LOCAL_PROXY}/node")
        if reply is None or not place:
            raise Unreachable(f"{member} opens no tunnel")
        opened = await connector.open(coordinator, place)
        try:
            keep_socket_alive(opened)
            await asyncio.get_running_loop().sock_sendall(opened, greeting(reply.token))
        except BaseException:
            opened.close()
            raise
        return opened

    return connector.proxy(connect)
