"""The link to the dashboard and the secret in it: a file of the home, against which the coordinator checks visitors."""

import secrets
from pathlib import Path

from collective.core.errors import Misconfigured
from collective.core.whole_files import replace_file, text_or_empty
from collective.daemon.home_folder import HomeFolder
from collective.daemon.own_addresses import own_addresses
from collective.net.endpoints import EVERYWHERE, join_host_port, parse_host_port

TOKEN_BYTES = 32


def _path(home: HomeFolder) -> Path:
    return home.path / "dashboard-token"


def dashboard_token(home: HomeFolder) -> str:
    """The current token; "" if there is none yet, or its file cannot be read."""
    return text_or_empty(_path(home)).strip()


def make_dashboard_token(home: HomeFolder) -> str:
    """Create a new token, which invalidates the old link and its cookies. Raises: Misconfigured."""
    token = secrets.token_urlsafe(TOKEN_BYTES)
    try:
        replace_file(_path(home), f"{token}\n".encode(), 0o600)
    except OSError as error:
        raise Misconfigured(f"{_path(home)} cannot be written: {error.strerror}") from error
    return token


def dashboard_links(address: str, token: str) -> list[str]:
    """One for each address of this machine on which the pages at `address` (HOST:PORT) are served."""
    host, port = parse_host_port(address)
    hosts = [found for _, found in own_addresses(host)] if host in EVERYWHERE else [host]
    return [f"http://{join_host_port(name, port)}/?token={token}" for name in hosts or ["127.0.0.1"]]
