"""Keeps the web server listening, and reports where, or why it does not."""

import asyncio
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from collective.core.errors import CollectiveError, Conflict
from collective.core.observe import Observer
from collective.health import Finding
from collective.net.endpoints import join_host_port, parse_host_port
from collective.web import DEFAULT_HTTP, StatusSources, listen_http

NO_HTTP = "none"
AGAIN_SECONDS = 15.0  # a VPN's address may come up later than this process, another program may end


@dataclass
class HttpService:
    """`address`: HOST:PORT where pages are served, "" while nothing is. `failed`: why not where wanted."""

    observer: Observer
    address: str = ""
    failed: str = field(default="", init=False)

    async def run(self, place: str, names: Sequence[str], sources: StatusSources) -> None:
        """Serve at `place`; "": at the default one, or a free port when that is taken. Ends by cancellation."""
        if place == NO_HTTP:
            return
        wanted = trying = place or DEFAULT_HTTP
        while True:
            try:
                async with listen_http(trying, sources, names, self.observer) as self.address:
                    if trying == wanted:
                        self.failed = ""
                    self.observer.info("http.listening", address=self.address)
                    await asyncio.Event().wait()
            except CollectiveError as error:
                before, self.failed = self.failed, error.message
                if isinstance(error, Conflict) and not place and trying == wanted:
                    trying = join_host_port(parse_host_port(wanted)[0], 0)
                    continue
                if self.failed != before:  # said once, however often it is tried
                    self.observer.warning("http.not_listening", reason=error.message)
                await asyncio.sleep(AGAIN_SECONDS)
            finally:
                self.address = ""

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
