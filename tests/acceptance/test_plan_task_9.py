"""The plan's lines and cases for task 9, with real processes that are really killed."""

import http.server
import json
import os
import re
import signal
import threading
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.homes import Federation, wait_for

pytestmark = pytest.mark.long

DETECTED_SECONDS = 30.0


class Phone(http.server.ThreadingHTTPServer):
    """Takes alerts; `got` are their documents."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Take)
        self.got: list[dict[str, list[dict[str, str]]]] = []

    def wait_for(self, state: str, kind: str, subject: str) -> None:
        """Until a message names this problem as `new` or `over`."""
        wait_for(
            lambda: any((row["kind"], row["subject"]) == (kind, subject) for alert in self.got for row in alert[state]),
            f"the message about {kind}",
        )


class _Take(http.server.BaseHTTPRequestHandler):
    server: Phone

    def do_POST(self) -> None:
        self.server.got.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
        self.send_response(200)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *arguments: object) -> None:
        return None


@pytest.fixture
def phone() -> Iterator[Phone]:
    with Phone() as server:
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        yield server
        server.shutdown()
        thread.join()


def test_the_five_cases_of_the_plan(tmp_path: Path, phone: Phone) -> None:
    """Too few copies, slow answers, who reads what; then a home and a node are killed, and the owner is told."""
    federation = Federation(tmp_path)
    try:
        alice, bob = federation.found(), federation.join("bob")
        settings = alice.path / "config.json"
        url = f"http://127.0.0.1:{phone.server_port}/"
        alerts = {"after": "1s", "webhooks": [{"type": "json", "url": url}]}
        settings.write_text(json.dumps({**json.loads(settings.read_text()), "alerts": alerts}))
        alice.start()
        bob.start()
        federation.connected()
        film = tmp_path / "film"
        film.write_bytes(os.urandom(100_000))
        alice.ok("datastore", "create", "/media", "--replicas", "3")
        alice.ok("datastore", "grant", "/media", "read", "bob")
        alice.ok("put", film, "/media/film")

        # replication below the threshold: three copies in two homes
        assert alice.run("health", "check").code == 1
        phone.wait_for("new", "copies-missing", "/media")
        alice.ok("datastore", "set", "/media", "--replicas", "2")
        wait_for(lambda: alice.run("health", "check").code == 0, "everything to be healthy")
        phone.wait_for("over", "copies-missing", "/media")

        assert "restart" not in alice.ok("alerts", "test").err
        before = settings.read_text()
        settings.write_text(before.replace('"1s"', '"2s"'))
        assert "restart it" in alice.ok("alerts", "test").err
        settings.write_text(before)

        # 99th percentiles and access patterns, by command and for Prometheus
        alice.ok("get", "/media/film", tmp_path / "again")
        said = alice.ok("health", "check", "--verbose").out
        assert "99 % within" in said
        assert "files opened since the start: alice.media.collective 1" in said
        token = (alice.path / "dashboard-token").read_text().strip()
        named = urllib.request.Request(
            f"http://{alice.status()['http']}/metrics", headers={"Authorization": f"Bearer {token}"}
        )
        metrics = urllib.request.urlopen(named).read().decode()
        assert re.search(r'^collective_member_answer_seconds_count\{member="bob[^}]+\} [1-9]', metrics, re.MULTILINE)
        assert re.search(
            r'^collective_datastore_opened_files_total\{datastore="/media"[^}]+\} 1', metrics, re.MULTILINE
        )

        bob.kill()
        killed = time.monotonic()
        wait_for(lambda: alice.run("health", "check").code == 1, "the dead home to be noticed")
        assert time.monotonic() - killed < DETECTED_SECONDS
        phone.wait_for("new", "member-down", "bob.media.collective")

        os.kill(alice.node_pid(), signal.SIGSTOP)
        killed = time.monotonic()
        wait_for(lambda: alice.run("health", "check").code == 2, "the dead node to be noticed")
        assert time.monotonic() - killed < DETECTED_SECONDS
        # a scrape does not wait for the node: Prometheus would give up, and report the coordinator as down
        assert b'kind="node-down"' in urllib.request.urlopen(named, timeout=3).read()
        os.kill(alice.node_pid(), signal.SIGCONT)

        bob.start()
        phone.wait_for("over", "member-down", "bob.media.collective")
        alice.stop()
        assert alice.run("health", "check").code == 3
    finally:
        federation.close()
