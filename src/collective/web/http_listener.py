"""Holds the port of the web server, and loads the server at the first request.

aiohttp takes 10 MB of memory and a third of a second to load, which a home without visitors saves.
"""

from __future__ import annotations

import asyncio
import errno
import importlib
import os
import socket
from collections.abc import Iterable
from typing import TYPE_CHECKING

from collective.core.errors import Conflict, Unreachable
from collective.core.observe import Observer
from collective.net.endpoints import join_host_port, parse_host_port
from collective.web.sources import Sources

if TYPE_CHECKING:
    from aiohttp.web import AppRunner

DEFAULT_HTTP_PORT = 9090
DEFAULT_HTTP = f"127.0.0.1:{DEFAULT_HTTP_PORT}"
WAITING_CONNECTIONS = 64


class HttpListener:
    """`names`: host names, beside localhost and addresses, by which visitors may ask for this server."""

    def __init__(self, sources: Sources, names: Iterable[str], observer: Observer) -> None:
        self._sources = sources
        self._names = frozenset(name.lower() for name in names)
        self._observer = observer
        self._socket: socket.socket | None = None
        self._loading: asyncio.Task[None] | None = None
        self._served: AppRunner | None = None

    async def open(self, place: str) -> str:
        """Listen on HOST:PORT (port 0: a free one); where that is. Raises: Conflict (port taken), Unreachable."""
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
        self._socket = listening
        self._names |= {host.lower()}
        asyncio.get_running_loop().add_reader(listening, self._first_visitor)
        return join_host_port(host, listening.getsockname()[1])

    def _first_visitor(self) -> None:
        assert self._socket is not None
        asyncio.get_running_loop().remove_reader(self._socket)
        self._loading = asyncio.get_running_loop().create_task(self._serve(self._socket))

    async def _serve(self, listening: socket.socket) -> None:
        try:
            server = await asyncio.to_thread(importlib.import_module, "collective.web.server")
            self._served = await server.serve(listening, self._sources, self._names)
        except Exception as error:  # the home goes on without its pages
            self._observer.error("http.failed", error=f"{type(error).__name__}: {error}")
            listening.close()

    async def close(self) -> None:
        """Visitors are sent away, the port is free again."""
        if self._socket is None:
            return
        if self._loading is None:
            asyncio.get_running_loop().remove_reader(self._socket)
        else:
            await self._loading
        if self._served is not None:
            await self._served.cleanup()
        self._socket.close()
        self._socket = None
