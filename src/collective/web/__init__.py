"""The home's web server: probes, metrics and the dashboard, on one port that by default only this machine can reach.

The data of the pages comes from outside as `StatusSources`. `listen_http` holds the port; everything that needs aiohttp
is loaded at the first request, since most homes never get one: `web.server` builds the application and answers the
probes; `web.metrics` and `web.dashboard` have the other pages.
"""

from collective.web.http_listener import DEFAULT_HTTP, DEFAULT_HTTP_PORT, listen_http
from collective.web.sources import SharedReport, StatusSources

__all__ = ["DEFAULT_HTTP", "DEFAULT_HTTP_PORT", "SharedReport", "StatusSources", "listen_http"]
