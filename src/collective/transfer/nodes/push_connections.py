"""A node's connections for pushing chunks, kept open between pushes.

A backup program's fsync waits for a push of each file. A new connection adds three round trips, more through a tunnel,
and TCP's slow start. Each connection carries one push at a time, since copies are paced by connection.
"""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import NamedTuple

from collective.core.address import FederatedAddress
from collective.core.tasks import Tasks, run_all
from collective.net.data.connection import DataConnection
from collective.transfer.peers.dialing import Dial, dial_first

IDLE_SECONDS = 3.0  # brief: a tunnel may occupy one of a relay's connections
REUSE_SECONDS = 60.0  # after dialling; then a better path may be open


class _Idle(NamedTuple):
    recipient: FederatedAddress
    dialled_at: float  # by the event loop's clock
    expiry: asyncio.TimerHandle


class PushConnections:
    """A pool of them, by recipient. Close it after the last push."""

    def __init__(self, dial: Dial) -> None:
        self._dial = dial
        self._idle: dict[DataConnection, _Idle] = {}
        self._closing = Tasks()

    @asynccontextmanager
    async def to(
        self, recipient: FederatedAddress, places: Sequence[str], *, reuse: bool
    ) -> AsyncIterator[DataConnection]:
        """A connection for this block alone; it is closed if the block fails. Raises: as `dial_first`."""
        loop = asyncio.get_running_loop()
        usable = [one for one, idle in self._idle.items() if idle.recipient == recipient and not one.is_closed]
        if reuse and usable:
            connection = usable[-1]
            _, dialled_at, expiry = self._idle.pop(connection)
            expiry.cancel()
        else:
            connection, dialled_at = await dial_first(self._dial, recipient, places), loop.time()
        try:
            yield connection
        except BaseException:
            await connection.close()
            raise
        seconds = min(IDLE_SECONDS, dialled_at + REUSE_SECONDS - loop.time())
        self._idle[connection] = _Idle(recipient, dialled_at, loop.call_later(seconds, self._expire, connection))

    def _expire(self, connection: DataConnection) -> None:
        del self._idle[connection]
        self._closing.start(connection.close())

    async def close(self) -> None:
        idle, self._idle = self._idle, {}
        for one in idle.values():
            one.expiry.cancel()
        await run_all(connection.close() for connection in idle)
        await self._closing.cancel()
