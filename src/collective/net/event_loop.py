"""The event loop of every process: uvloop's, with one fault corrected.

When a peer resets a connection before `create_connection(sock=…)` has resumed, uvloop 0.23 closes the descriptor and
leaves its number in the socket object. That closes the number again when it is collected, and by then it belongs to
another connection, a database or gRPC. Source: uvloop's loop.pyx; its issue 738 is the same fault on cancellation.
"""

from __future__ import annotations

import socket
from typing import Any

import uvloop


class EventLoop(uvloop.Loop):
    """Only the transport closes the descriptor of a socket that is given to `create_connection`."""

    async def create_connection(self, *arguments: Any, sock: socket.socket | None = None, **options: Any) -> Any:
        """Detaches `sock`, whether or not the connection is made."""
        connect: Any = super().create_connection
        try:
            return await connect(*arguments, sock=sock, **options)
        finally:
            if sock is not None:
                sock.detach()
