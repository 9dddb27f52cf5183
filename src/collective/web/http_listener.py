"""Holds the port of the web server, and loads the server at the first request.

aiohttp takes 10 MB of memory and a third of a second to load, which a home without visitors saves.
"""

import asyncio
import errno
import importlib
import os
import socket
from collections.abc import AsyncIterator, Iterable, Set
from contextlib import asynccontextmanager, closing, suppress

from collective.core.backoff import Backoff
from collective.core.errors import Conflict, Unreachable
from collective.core.late_imports import UPGRADE_HINT, import_failure
from collective.core.observe import Observer
from collective.core.tasks import end_all
from collective.net.endpoints import join_host_port, parse_host_port
from collective.net.listeners import until_readable
from collective.web.sources import StatusSources

DEFAULT_HTTP_PORT = 9090
DEFAULT_HTTP = f"127.0.0.1:{DEFAULT_HTTP_PORT}"
WAITING_CONNECTIONS = 64
REQUEST_SECONDS = 5.0  # for a visitor's request, while the server cannot be loaded
FIRST_RETRY_SECONDS, LAST_RETRY_SECONDS = 1.0, 300.0  # after the server failed to load; each failure is logged


@asynccontextmanager
async def listen_http(
    place: str, sources: StatusSources, names: Iterable[str], observer: Observer
) -> AsyncIterator[str]:
    """Listen on HOST:PORT (port 0: a free one); where that is. Raises: Conflict (port taken), Unreachable.

    `names`: host names, beside localhost and addresses, by which visitors may ask for this server.
    """
    host, port = parse_host_port(place)
    try:
        found = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
        family, kind, protocol, _, address = found[0]
        listening = socket.socket(family, kind, protocol)
    except OSError as error:
        raise Unreachable(f"{host} is no address of this machine: {error.strerror}") from error
    try:
        listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listening.bind(address)
        listening.listen(WAITING_CONNECTIONS)
    except OSError as error:
        listening.close()
        if error.errno == errno.EADDRINUSE:
            raise Conflict(f"another program uses port {port} of {host}") from error
        raise Unreachable(f"nothing can listen at {place}: {os.strerror(error.errno or 0)}") from error
    listening.setblocking(False)
    serving = asyncio.create_task(_serve(listening, sources, {name.lower() for name in (*names, host)}, observer))
    with listening:
        try:
            yield join_host_port(host, listening.getsockname()[1])
        finally:
            await end_all([serving])


async def _serve(listening: socket.socket, sources: StatusSources, names: Set[str], observer: Observer) -> None:
    await until_readable(listening)
    pause = Backoff(FIRST_RETRY_SECONDS, LAST_RETRY_SECONDS)
    while True:
        try:
            server = await asyncio.to_thread(importlib.import_module, "collective.web.server")
            await server.serve(listening, sources, names)
        except Exception as error:  # descriptors, threads or memory may be short for a moment
            hint = UPGRADE_HINT if import_failure(error) else ""
            observer.error("http.failed", error=f"{type(error).__name__}: {error}", hint=hint)
            if hint:
                with suppress(OSError), closing(await asyncio.start_server(_name_remedy, sock=listening.dup())):
                    await asyncio.sleep(pause.next())
                    continue
        await asyncio.sleep(pause.next())


async def _name_remedy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Answer a visitor, who would otherwise wait for ever."""
    with closing(writer), suppress(OSError, EOFError, asyncio.LimitOverrunError):
        await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), REQUEST_SECONDS)
        writer.write(b"HTTP/1.0 503 Service Unavailable\r\n\r\n")
        writer.write(f"The web server cannot be loaded: {UPGRADE_HINT}\n".encode())
