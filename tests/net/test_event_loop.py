"""No descriptor is closed twice: the second time its number is somebody else's."""

import asyncio
import select
import socket
import ssl
import struct

import pytest


async def test_a_connection_that_is_reset_at_once_closes_nothing_else() -> None:
    """As when a process is killed that has not yet accepted it."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        opened = socket.create_connection(listener.getsockname())
        with listener.accept()[0] as accepted:
            accepted.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    assert select.select([opened], [], [], 10)[0]
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    with pytest.raises(ConnectionError):
        await asyncio.open_connection(sock=opened, ssl=context, server_hostname="peer")
    assert opened.detach() == -1


async def test_a_connection_outlives_the_socket_that_it_was_made_of() -> None:
    near, far = socket.socketpair()
    with far:
        reader, writer = await asyncio.open_connection(sock=near)
        near.close()
        far.sendall(b"hello")
        assert await reader.readexactly(5) == b"hello"
        writer.close()
        await writer.wait_closed()
        assert far.recv(1) == b""
