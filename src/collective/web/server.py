"""The web application: who may ask, and which pages there are.

Metrics and dashboard have modules of their own, which add their routes here. Every answer goes through
`_guarded`: a browser that was led here by another site's name for this machine (DNS rebinding) is refused.
"""

import asyncio
import socket
from collections.abc import Set

from aiohttp import web
from aiohttp.typedefs import Handler, Middleware

from collective.core.disk_errors import is_shortage, unexpected_error
from collective.core.errors import CollectiveError, codes_of
from collective.net.endpoints import numeric_address
from collective.web.dashboard.pages import add_dashboard
from collective.web.metrics import add_metrics
from collective.web.sources import StatusSources

REQUEST_BYTES = 64 << 10  # nothing large is ever sent here
STOP_SECONDS = 1.0  # that an answer under way may still take
HOST_CHARACTERS_SHOWN = 100


async def serve(listening: socket.socket, sources: StatusSources, names: Set[str]) -> None:
    """Answer on a socket that listens, until cancelled. `names`: as in `listen_http`, in lower case."""
    application = web.Application(middlewares=[_guarded(names)], client_max_size=REQUEST_BYTES)
    _add_probes(application, sources)
    add_metrics(application, sources)
    add_dashboard(application, sources)
    runner = web.AppRunner(application, access_log=None, shutdown_timeout=STOP_SECONDS)
    await runner.setup()
    try:
        await web.SockSite(runner, listening).start()
        await asyncio.Event().wait()
    finally:
        await runner.cleanup()


def _guarded(names: Set[str]) -> Middleware:
    @web.middleware
    async def guarded(request: web.Request, handler: Handler) -> web.StreamResponse:
        if not is_own_name(request.headers.get("Host", ""), names):
            host = request.headers.get("Host", "")[:HOST_CHARACTERS_SHOWN]
            return web.Response(
                status=403,
                text=f"This server does not answer to the name {host!a}.\n"
                "Use its IP address, or add the name to coordinator.http_names in the home's configuration.\n",
            )
        try:
            response = await handler(request)
        except CollectiveError as error:
            status = 503 if codes_of(error).exit_code == 3 else 500
            response = web.Response(status=status, text=f"{error}\n")
        except OSError as error:
            if not is_shortage(error):
                raise
            response = web.Response(status=503, text=f"{unexpected_error(error)}\n")
        if not response.prepared:
            response.headers.setdefault("X-Content-Type-Options", "nosniff")
            response.headers.setdefault("Cache-Control", "no-store")
        return response

    return guarded


def is_own_name(host: str, names: Set[str]) -> bool:
    """Whether a Host header names this server in a way that no stranger's DNS can: by address, localhost or `names`."""
    name = host.strip().lower()
    if name.startswith("["):
        name, closed, port = name[1:].partition("]")
        if not closed or (port and not port.startswith(":")):
            return False
    else:
        name = name.partition(":")[0]
    return bool(name) and (name == "localhost" or name in names or numeric_address(name) is not None)


def _add_probes(application: web.Application, sources: StatusSources) -> None:
    """For containers, service managers and load balancers. `/healthz`: 200 while the process answers. `/readyz`: 200
    when it serves its home, else 503 with the reason."""

    async def alive(request: web.Request) -> web.Response:
        return web.Response(text="ok\n")

    async def ready(request: web.Request) -> web.Response:
        reason = sources.not_ready()
        return web.Response(text=f"{reason}\n", status=503) if reason else web.Response(text="ready\n")

    application.router.add_get("/healthz", alive)
    application.router.add_get("/readyz", ready)
