"""Accepts connections that this home asked another one to open: a home that cannot be dialled dials back.

    00 "line 1" 00   token, 16 bytes   then TLS

They arrive at the data port like any other connection, whose first byte is 0x16 (a TLS record). A token was sent over a
connection whose two ends are known, and is valid once and for some seconds. It proves nothing about what follows: the
TLS inside does.
"""

import asyncio
import contextlib
import secrets
import socket
from collections.abc import Iterator

from collective.core.errors import Full, Unreachable

TOKEN_BYTES = 16
MARK = b"\0line 1\0"
EXPECTED_AT_ONCE = 64  # of one member: after its start it dials all others in two ways, and they dial it
ARRIVAL_SECONDS = 8.0


def greeting(token: bytes) -> bytes:
    """What to send first on a connection that was asked for with this token."""
    return MARK + token


class Arrivals:
    """The connections that requests here expect, by member. Belongs to one event loop."""

    def __init__(self) -> None:
        self._expected: dict[bytes, Arrival] = {}  # by token

    @contextlib.contextmanager
    def expect(self, member: str) -> Iterator[Arrival]:
        """Inside, expect a connection that this member will open, or have opened. Raises: Full."""
        if sum(arrival.member == member for arrival in self._expected.values()) >= EXPECTED_AT_ONCE:
            raise Full(f"too many connections are under way for {member}", "try again in some seconds")
        arrival = Arrival(member)
        self._expected[arrival.token] = arrival
        try:
            yield arrival
        finally:
            self._expected.pop(arrival.token, None)
            if not arrival.opened.empty():  # it arrived after the caller gave up
                arrival.opened.get_nowait().close()

    async def claim(self, arrived: socket.socket) -> bool:
        """Give a fresh connection to the request that expects it, or close it; False when it is an ordinary one.
        Raises: OSError. Its first byte is here, and the caller limits the time."""
        if arrived.recv(1, socket.MSG_PEEK) != MARK[:1]:
            return False
        loop, received = asyncio.get_running_loop(), b""
        while len(received) < len(MARK) + TOKEN_BYTES:
            part = await loop.sock_recv(arrived, len(MARK) + TOKEN_BYTES - len(received))
            if not part:
                break
            received += part
        if received.startswith(MARK) and (arrival := self._expected.pop(received.removeprefix(MARK), None)):
            arrival.opened.put_nowait(arrived)
        else:
            arrived.close()
        return True


class Arrival:
    """One expected connection."""

    def __init__(self, member: str) -> None:
        self.member = member
        self.token = secrets.token_bytes(TOKEN_BYTES)
        self.opened = asyncio.Queue[socket.socket](1)

    async def connection(self) -> socket.socket:
        """Wait for the connection. Raises: Unreachable."""
        try:
            async with asyncio.timeout(ARRIVAL_SECONDS):
                return await self.opened.get()
        except TimeoutError:
            raise Unreachable(f"{self.member} was asked to connect, and did not") from None
