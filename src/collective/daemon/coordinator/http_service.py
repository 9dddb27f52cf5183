"""Keeps the web server listening, and reports where, or why it does not."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from collective.core.errors import CollectiveError, Conflict
from collective.core.observe import Observer
from collective.health import Finding
from collective.net.endpoints import join_host_port, parse_host_port
from collective.web import DEFAULT_HTTP, HttpListener, Sources

NO_HTTP = "none"
AGAIN_SECONDS = 15.0  # a VPN's address may come up later than this process, another program may end


@dataclass
class HttpService:
    """`address`: HOST:PORT where pages are served, "" while nothing is. `failed`: why not where wanted."""

    observer: Observer
    address: str = ""
    failed: str = field(default="", init=False)
    _wanted: str = field(default="", init=False)

    async def run(self, place: str, names: Sequence[str], sources: Sources) -> None:
        """Serve at `place`; "": at the default one, or a free port when that is taken. Ends by cancellation."""
        if place == NO_HTTP:
            return
        listener = HttpListener(sources, names, self.observer)
        self._wanted = place or DEFAULT_HTTP
        try:
            while not self.address:
                try:
                    self.address = await self._open(listener, place)
                    self.observer.info("http.listening", address=self.address)
                except CollectiveError as error:
                    if error.message != self.failed:  # said once, however often it is tried
                        self.observer.warning("http.not_listening", reason=error.message)
                    self.failed = error.message
                    await asyncio.sleep(AGAIN_SECONDS)
            await asyncio.Event().wait()
        finally:
            self.address = ""
            await listener.close()

    async def _open(self, listener: HttpListener, place: str) -> str:
        try:
            address = await listener.open(self._wanted)
            self.failed = ""
        except Conflict as error:
            if place:
                raise
            self.failed = error.message
            address = await listener.open(join_host_port(parse_host_port(DEFAULT_HTTP)[0], 0))
        return address

    def findings(self) -> Iterator[Finding]:
        """A warning when nothing is served at the address that the owner chose; a note when another port than the
        default is used, which is normal where several homes share a machine."""
        if self.failed and not self.address:
            yield Finding(
                "warning",
                f"metrics and dashboard are not served: {self.failed}",
                "start the coordinator with --http and another HOST:PORT; this one is tried again meanwhile",
                "http-port",
            )
        elif self.failed:
            yield Finding(
                "note",
                f"metrics and dashboard are at {self.address} until the next start: {self.failed}",
                "for a port that stays, start the coordinator with --http 127.0.0.1:9091",
                "http-port",
            )
