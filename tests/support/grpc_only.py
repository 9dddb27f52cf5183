"""Calls to homes that no data connection reaches."""

from typing import Any

from collective.core.errors import Unreachable
from collective.net.paths.table import PathTable
from collective.transfer.peers.client import PeerCalls
from collective.transfer.peers.connection_pool import ConnectionPool


def calls_by_grpc(channels: Any, peer_directory: Any, paths: PathTable) -> PeerCalls:
    """All of them go to `channels`."""

    class Closed(ConnectionPool):
        async def soon(self, *asked: object) -> None:
            raise Unreachable("the data port is closed")

    return PeerCalls(lambda: channels, peer_directory, paths, Closed(None, paths.clock, paths))
