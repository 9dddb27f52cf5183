"""No descriptor is closed twice, and a name server that is silent holds up only those who need its answer."""

import asyncio
import select
import socket
import ssl
import struct
import subprocess
import sys
from pathlib import Path

import pytest
from support.networks import require_namespaces

WITHOUT_DNS = """
import asyncio, socket
from collective.net.event_loop import EventLoop
from collective.net.packet_size import open_socket

async def main():
    loop, port = asyncio.get_running_loop(), listener.getsockname()[1]
    waiting = [asyncio.create_task(open_socket(f"{name}.example.org", port)) for name in ("alice", "bob") * 20]
    await loop.sock_recv(silent, 512)
    for host in ("127.0.0.1", "localhost"):
        (await open_socket(host, port)).close()
    print(sum(task.done() for task in waiting))

listener = socket.create_server(("127.0.0.1", 0))
silent = socket.socket(type=socket.SOCK_DGRAM)
silent.bind(("127.0.0.1", 53))
silent.setblocking(False)
with asyncio.Runner(loop_factory=EventLoop) as runner:
    runner.run(main())
"""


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


def test_a_silent_name_server_holds_up_no_other_dial_nor_the_end_of_the_process(tmp_path: Path) -> None:
    """The internet is down, and the home next door is still there."""
    require_namespaces()
    (tmp_path / "resolv.conf").write_text("nameserver 127.0.0.1\noptions timeout:30\n")
    alone = 'ip link set lo up && mount --bind resolv.conf /etc/resolv.conf && exec "$@"'
    words = ["unshare", "--net", "--mount", "sh", "-c", alone, "sh", sys.executable, "-c", WITHOUT_DNS]
    ended = subprocess.run(words, cwd=tmp_path, capture_output=True, text=True, timeout=20, check=False)
    assert (ended.stdout, ended.stderr) == ("0\n", "")
