"""Asks the owners of other members' DataStores to reserve names: over the data connections that the mount reads by."""

from __future__ import annotations

import errno

from collective.catalog import DataStore
from collective.core.errors import CollectiveError
from collective.daemon.library_client import ReadSide
from collective.net.calls import RESERVE_NAME
from collective.wire import feed_pb2, submit_pb2

TIMEOUT_SECONDS = 2.0  # then the change itself is sent, and takes longer


class OwnersNames:
    """Reservations of names, as `mount.coordinator_interface.Committer` has them."""

    def __init__(self, side: ReadSide) -> None:
        self._side = side

    async def reserve(self, store: DataStore, operation: feed_pb2.TreeOperation, *, given_up: bool = False) -> bool:
        """False also where no data connection to the owner is open: one will be soon. Raises: FileExistsError."""
        request = submit_pb2.ReserveNameRequest(store_id=store.feed_id, operation=operation, given_up=given_up)
        try:
            reply = await self._side.coordinators.call_if_connected(store.owner, RESERVE_NAME, request, TIMEOUT_SECONDS)
        except CollectiveError:
            return False
        if reply is None:
            return False
        if reply.taken:
            raise FileExistsError(errno.EEXIST, "another program is making that name right now")
        return reply.granted
