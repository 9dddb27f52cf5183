"""Calls to web servers that the owner of this home named: for alerts, and for media servers. Blocking.

Servers must have a certificate that the system trusts. Tokens are read from their files each time.
"""

import http.client
import json
import os
import shlex
import ssl
import string
import urllib.error
import urllib.request
from base64 import b64encode
from collections.abc import Mapping
from http import HTTPStatus
from pathlib import Path
from typing import NamedTuple
from urllib.parse import quote, unquote_to_bytes, urlsplit, urlunsplit

from collective.core.errors import CollectiveError, Misconfigured, Refused, Unreachable

TIMEOUT_SECONDS = 20.0
MOST_BYTES = 8 << 20
SYSTEM_AUTHORITIES = "/etc/ssl/certs"  # where update-ca-certificates puts them; conda's Python does not look there


class WebAnswer(NamedTuple):
    """`status` as HTTP has it, with the server's words for it."""

    status: int
    reason: str
    body: bytes

    def check(self) -> None:
        """Raises: Refused for a redirect or an error: the server did nothing."""
        if self.status >= HTTPStatus.MULTIPLE_CHOICES:
            hint = ""
            if self.status < HTTPStatus.BAD_REQUEST:
                hint = "redirects are not followed: give the URL that it leads to, often with https://"
            elif self.status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
                hint = "check the token in token_file, or the login in the URL"
            raise Refused(f"it answered {self.status} {self.reason}", hint)


class _NoRedirect(urllib.request.HTTPRedirectHandler):
    """A redirected POST would arrive as a GET without its body, and could leak its token to another server."""

    def redirect_request(self, *arguments: object) -> None:
        return None


class _Https(urllib.request.HTTPSHandler):
    """Uses a new context for each call, instead of the one that it is made with."""

    def https_open(self, request: urllib.request.Request) -> http.client.HTTPResponse:
        return self.do_open(http.client.HTTPSConnection, request, context=system_trust())


_OPENER = urllib.request.build_opener(_NoRedirect(), _Https(context=ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)))


def system_trust() -> ssl.SSLContext:
    """Accepts the servers that the system trusts now."""
    context = ssl.create_default_context()
    context.load_verify_locations(capath=os.environ.get("SSL_CERT_DIR") or SYSTEM_AUTHORITIES)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # it refuses the CA that `openssl req -x509` makes
    return context


def call_web(url: str, headers: Mapping[str, str], document: object = None) -> WebAnswer:
    """POST the document as JSON, or GET without one. `USER:PASSWORD@` in the URL is sent as basic authentication.

    Raises: Unreachable, Refused (it is no web server), Misconfigured (a host name or a token that cannot be sent).
    """
    content = {} if document is None else {"Content-Type": "application/json"}
    scheme, place, path, query, _ = urlsplit(url)
    login, _, host = place.rpartition("@")
    if login:
        content["Authorization"] = f"Basic {b64encode(unquote_to_bytes(login)).decode()}"
    request = urllib.request.Request(  # http and https alone: the configuration checks it
        urlunsplit((scheme, host, quote(path, string.punctuation), quote(query, string.punctuation), "")),
        None if document is None else json.dumps(document).encode(),
        {**content, "User-Agent": "collective", **headers},
    )
    try:
        with _OPENER.open(request, timeout=TIMEOUT_SECONDS) as response:
            body = response.read(MOST_BYTES) if document is None else b""  # a POST is accepted by its status alone
            return WebAnswer(response.status, response.reason, body)
    except urllib.error.HTTPError as error:
        with error:
            return WebAnswer(error.code, str(error.reason), b"")
    except http.client.RemoteDisconnected as error:
        raise Refused("it closed the connection without an answer", "check http or https in the URL") from error
    except http.client.HTTPException as error:
        raise Refused(f"it is no web server: {type(error).__name__}") from error
    except OSError as error:
        raise unreachable("it", error) from error
    except ValueError:  # its text has the header, and so the token
        raise Misconfigured(
            "the host name or the token cannot be sent", "check the URL; token_file holds the token alone, in one line"
        ) from None


def read_secret(path: str) -> str:
    """The text in a file, in whatever encoding an editor saved it. Raises: Misconfigured."""
    if not path:
        raise Misconfigured("no password_file or token_file is named", "name a file that holds the secret alone")
    try:
        raw = Path(path).read_bytes()
        return raw.decode(json.detect_encoding(raw)).strip()
    except (OSError, UnicodeDecodeError) as error:
        # the value may be the secret itself, and errors reach logs and the receivers of alerts
        is_path = os.path.lexists(path) or (path.startswith("/") and os.path.isdir(Path(*Path(path).parts[:2])))
        if is_path and isinstance(error, PermissionError):
            hint = f"let the coordinator's or mount's user read it: sudo chown {os.geteuid()} {shlex.quote(path)}"
            raise Misconfigured(f"{path} cannot be read: this user may not", hint) from error
        cause = error.strerror if isinstance(error, OSError) else "it is not text"
        shown = path if is_path else "the password_file or token_file"
        raise Misconfigured(f"{shown} cannot be read: {cause}", "name a file that holds it alone") from None


def unreachable(where: str, error: OSError) -> CollectiveError:
    """What a connection that failed means for the owner."""
    cause = error.reason if isinstance(error, urllib.error.URLError) else error
    hint = ""
    if isinstance(cause, ssl.SSLCertVerificationError):
        reason = f"its certificate is not trusted ({cause.verify_message})"
        hint = "use the name that its certificate has, and add a CA of your own with update-ca-certificates"
    elif isinstance(cause, ssl.SSLError) and cause.reason == "WRONG_VERSION_NUMBER":
        reason = "it does not begin with TLS at this port"
        hint = "use its port for TLS"
    else:
        reason = getattr(cause, "strerror", None) or str(cause)
    return Unreachable(f"{where} cannot be reached: {reason}", hint)
