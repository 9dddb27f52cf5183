"""Admits visitors to the dashboard: first by the link that `collective dashboard` prints, then by a cookie. Programs
bring the link's token in a header.

`token` is the present one, "" while there is none. A new token ends all visits with the one before.
"""

import hmac
from hashlib import sha256

from aiohttp import web

COOKIE_SECONDS = 365 * 86400


def brings_cookie(request: web.Request, token: str) -> bool:
    """Whether a visitor has opened the link with this token before."""
    brought = request.cookies.get(_cookie_name(token), "")
    return bool(token) and _same(brought, _cookie_value(token))


def greet(request: web.Request, token: str) -> web.Response | None:
    """Give a visitor with the right link the cookie, and redirect to the address without the token."""
    if not token or not _same(request.query.get("token", ""), token):
        return None
    answer = web.Response(status=303, headers={"Location": "./"})  # relative, as all links: a proxy may add a path
    is_https = request.headers.get("X-Forwarded-Proto", "").lower() == "https"
    name, value = _cookie_name(token), _cookie_value(token)
    answer.set_cookie(name, value, max_age=COOKIE_SECONDS, httponly=True, samesite="Lax", secure=is_https or None)
    return answer


def brings_token(request: web.Request, token: str) -> bool:
    """Whether a program sends `Authorization: Bearer TOKEN`. Raises: HTTPUnauthorized when it sends another one."""
    scheme, _, brought = request.headers.get("Authorization", "").partition(" ")
    if scheme.lower() != "bearer":
        return False
    if not token or not _same(brought.strip(), token):
        raise web.HTTPUnauthorized(text="this is not the token in the home's file dashboard-token\n")
    return True


def _same(brought: str, right: str) -> bool:
    """Compare in constant time."""
    return hmac.compare_digest(brought.encode(errors="replace"), right.encode())


def _cookie_name(token: str) -> str:
    """A name for each home: browsers keep one set of cookies for all ports of a machine."""
    return f"collective-{sha256(b'name' + token.encode()).hexdigest()[:8]}"


def _cookie_value(token: str) -> str:
    return hmac.digest(token.encode(), b"dashboard cookie", "sha256").hex()
