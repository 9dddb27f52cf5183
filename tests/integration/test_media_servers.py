"""Real processes: a mount tells media servers of films that came from another home."""

import http.server
import json
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, urlsplit

import pytest
from support.homes import Federation, wait_for

pytestmark = [pytest.mark.timeout(300), pytest.mark.long]

LIBRARIES = {  # as Plex answers
    "MediaContainer": {
        "Directory": [
            {"key": "1", "title": "Films", "Location": [{"id": 1, "path": "/data/media/films"}]},
            {"key": "2", "title": "Music", "Location": [{"id": 2, "path": "/music"}]},
        ]
    }
}


class Server(http.server.ThreadingHTTPServer):
    """Answers as Jellyfin, Plex and a program of one's own do, and keeps what it was asked."""

    def __init__(self) -> None:
        self.asked: list[tuple[str, str, dict[str, str], Any]] = []
        super().__init__(("127.0.0.1", 0), Handler)

    def told(self, path: str) -> list[tuple[str, str, dict[str, str], Any]]:
        return [one for one in self.asked if urlsplit(one[1]).path == path]


class Handler(http.server.BaseHTTPRequestHandler):
    server: Server

    def _answer(self) -> None:
        content = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        headers = {name.lower(): value for name, value in self.headers.items()}
        self.server.asked.append((self.command, self.path, headers, json.loads(content) if content else None))
        body = json.dumps(LIBRARIES).encode() if self.path == "/library/sections" else b""
        self.send_response(200 if body else 204)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_POST = _answer  # noqa: N815

    def log_message(self, *arguments: object) -> None:
        pass


@pytest.fixture
def server() -> Iterator[Server]:
    made = Server()
    threading.Thread(target=made.serve_forever, daemon=True).start()
    yield made
    made.shutdown()
    made.server_close()


def test_servers_are_told_of_a_new_film(federation: Federation, server: Server, tmp_path: Path) -> None:
    """Once for several films, with the paths as each server sees them, and the token from its file or URL."""
    alice = federation.found("alice")
    alice.start()
    bob = federation.join("bob")
    url = f"http://127.0.0.1:{server.server_port}"
    (tmp_path / "token").write_text("SECRET\n")
    common = {"url": url, "token_file": str(tmp_path / "token"), "seen_as": "/data"}
    config = json.loads((bob.path / "config.json").read_text())
    config["notify"] = [
        {"type": "jellyfin", **common},
        {"type": "plex", "url": f"{url}/?X-Plex-Token=SECRET", "seen_as": "/data"},
        {"type": "webhook", "url": f"{url}/hook"},
    ]
    (bob.path / "config.json").write_text(json.dumps(config))
    bob.start()
    federation.connected()
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    alice.ok("mkdir", "/media/films")
    alice.ok("datastore", "grant", "/media", "read", "bob@media.collective")
    wait_for(lambda: bob.run("ls", "/media").out.strip() == "films/", "bob to see the folder")
    place = tmp_path / "library"
    place.mkdir()
    bob.ok("mount", place, "--read-only")
    wait_for(lambda: "films" in [path.name for path in (place / "media").iterdir()], "the mount to show it")

    for name in ("One (2001)", "Two (2002)"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "film.mkv").write_bytes(b"x" * 9000)
        alice.ok("put", tmp_path / name, "/media/films/")
    wait_for(lambda: server.told("/hook"), "the servers to be told")

    folders = ["media/films/One (2001)", "media/films/Two (2002)"]
    ((_, _, headers, document),) = server.told("/Library/Media/Updated")
    assert [update["Path"] for update in document["Updates"]] == [f"/data/{folder}" for folder in folders]
    assert headers["authorization"] == 'MediaBrowser Token="SECRET"'
    scans = server.told("/library/sections/1/refresh")
    assert [parse_qs(urlsplit(path).query)["path"] for _, path, _, _ in scans] == [[f"/data/{one}"] for one in folders]
    assert scans[0][2]["x-plex-token"] == "SECRET"
    assert not server.told("/library/sections/2/refresh")
    ((_, _, _, told),) = server.told("/hook")
    assert told == {"folders": [str(place / folder) for folder in folders]}


def test_status_says_while_a_server_cannot_be_told(federation: Federation, server: Server, tmp_path: Path) -> None:
    alice = federation.found("alice")
    config = json.loads((alice.path / "config.json").read_text())
    url, token = f"http://127.0.0.1:{server.server_port}", tmp_path / "token"
    config["notify"] = [{"type": "jellyfin", "url": url, "token_file": str(token)}]
    (alice.path / "config.json").write_text(json.dumps(config))
    alice.start()
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    alice.ok("mount", tmp_path / "library", "--read-only")
    alice.ok("mkdir", "/media/films")
    line = f"jellyfin was not notified of new files: {token} cannot be read"
    wait_for(lambda: line in alice.ok("status").out, "status to name the token")
    token.write_text("SECRET\n")
    alice.ok("mkdir", "/media/series")
    wait_for(lambda: "jellyfin" not in alice.ok("status").out, "the line to go")
    assert server.told("/Library/Media/Updated")


def test_status_names_a_mount_setting_that_no_mount_can_match(federation: Federation, tmp_path: Path) -> None:
    alice = federation.found("alice")
    named = {"jellyfin": "libary", "plex": "library/media", "webhook": "library"}
    config = json.loads((alice.path / "config.json").read_text())
    config["notify"] = [
        {"type": kind, "url": "http://127.0.0.1:1", "mount": str(tmp_path / folder)} for kind, folder in named.items()
    ]
    (alice.path / "config.json").write_text(json.dumps(config))
    alice.start()
    alice.ok("mount", tmp_path / "library", "--read-only")
    assert [one["subject"] for one in alice.status()["notes"] if one["kind"] == "notify-unmounted"] == [
        "jellyfin",
        "plex",
    ]
