"""Serves the dashboard: the page, its files, and updates for as long as the page is open."""

import asyncio
import json
from importlib import resources

from aiohttp import web
from jinja2 import DictLoader, Environment, StrictUndefined
from markupsafe import Markup

from collective.core.errors import CollectiveError
from collective.core.tasks import is_set_within
from collective.web.dashboard.access import brings_cookie, greet
from collective.web.dashboard.speeds import Speeds
from collective.web.dashboard.view import PageView, make_view
from collective.web.sources import StatusSources

SECTIONS = ("answer", "transfers", "stores", "homes", "disks", "mounts", "grants", "invites")  # macros of sections.html
REFRESH_SECONDS = 5.0
MOST_WATCHERS = 50  # pages that are open at one time
FILES = {"style.css": "text/css", "script.js": "text/javascript", "icon.svg": "image/svg+xml"}
HEADERS = {
    "Content-Security-Policy": "default-src 'none'; style-src 'self'; script-src 'self'; img-src 'self';"
    " connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
    "Cache-Control": "no-store",
}


class Dashboard:
    """The handlers of one home's dashboard."""

    def __init__(self, sources: StatusSources) -> None:
        self._sources = sources
        self._speeds = Speeds()
        self._closing = asyncio.Event()
        self._watchers = 0
        texts = {name: _text(name) for name in ("page.html", "sections.html", "stranger.html")}
        self._templates = Environment(
            loader=DictLoader(texts), autoescape=True, undefined=StrictUndefined, trim_blocks=True, lstrip_blocks=True
        )
        self._macros = self._templates.get_template("sections.html").module

    async def page(self, request: web.Request) -> web.Response:
        """The whole page, which needs no script to be read."""
        if (welcome := greet(request, self._sources.token())) is not None:
            welcome.headers.update(HEADERS)
            return welcome
        if not brings_cookie(request, self._sources.token()):
            return self._html(self._templates.get_template("stranger.html").render(), 401)
        view = await self._view()
        return self._html(self._templates.get_template("page.html").render(view=view, sections=self._sections(view)))

    async def file(self, request: web.Request) -> web.Response:
        """Style sheet, script and icon: the same for all visitors."""
        name = request.match_info["name"]
        if name not in FILES:
            raise web.HTTPNotFound
        return web.Response(text=_text(name), content_type=FILES[name], charset="utf-8", headers=HEADERS)

    async def events(self, request: web.Request) -> web.StreamResponse:
        """Server-sent events: every few seconds the sections that changed."""
        if not brings_cookie(request, self._sources.token()):
            return web.Response(status=401, text="open the link that `collective dashboard` prints\n", headers=HEADERS)
        if self._watchers >= MOST_WATCHERS:
            return web.Response(status=503, text="too many pages are open\n", headers=HEADERS)
        stream = web.StreamResponse(headers={**HEADERS, "Content-Type": "text/event-stream", "X-Accel-Buffering": "no"})
        self._watchers += 1
        try:
            await stream.prepare(request)
            shown: dict[str, str] = {}
            while brings_cookie(request, self._sources.token()):  # a new token ends visits that are under way
                try:
                    sections = {name: str(html) for name, html in self._sections(await self._view()).items()}
                except CollectiveError:  # the database is busy or the disk full; the page says how old it is
                    return stream
                changed = {name: html for name, html in sections.items() if shown.get(name) != html}
                shown = sections
                # also when nothing changed: a visitor who left is noticed by it
                await stream.write(f"event: sections\ndata: {json.dumps(changed)}\n\n".encode())
                if await is_set_within(self._closing, REFRESH_SECONDS):
                    return stream
            await stream.write(b"event: reload\ndata:\n\n")
        except ConnectionError:  # the visitor left
            pass
        finally:
            self._watchers -= 1
        return stream

    async def close(self, application: web.Application) -> None:
        """End the streams of all open pages."""
        self._closing.set()

    async def _view(self) -> PageView:
        report, access = await self._sources.report(), await self._sources.access()
        speeds = self._speeds.note(access["copies"], asyncio.get_running_loop().time())
        return make_view(report, access, speeds, self._sources.now())

    def _sections(self, view: PageView) -> dict[str, Markup]:
        """The parts of the page that change, by the id of their place in it."""
        return {name: getattr(self._macros, name)(view) for name in SECTIONS}

    def _html(self, text: str, status: int = 200) -> web.Response:
        return web.Response(status=status, text=text, content_type="text/html", charset="utf-8", headers=HEADERS)


def _text(name: str) -> str:
    return resources.files(__package__).joinpath(name).read_text(encoding="utf-8")


def add_dashboard(application: web.Application, sources: StatusSources) -> None:
    """`/`, and what belongs to it below `/dashboard/`."""
    dashboard = Dashboard(sources)
    application.router.add_get("/", dashboard.page)
    application.router.add_get("/dashboard/events", dashboard.events)
    application.router.add_get("/dashboard/{name}", dashboard.file)
    application.on_shutdown.append(dashboard.close)
