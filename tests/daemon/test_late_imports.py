"""A long-lived process may need a module when no descriptor is free, or when an upgrade has replaced its files."""

import asyncio
import importlib
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from collective.cli.main import main
from collective.core.errors import Unreachable
from collective.core.late_imports import UPGRADE_HINT, import_failure
from collective.transfer.peers.client import PeerCalls
from collective.web import listen_http

NO_DESCRIPTORS = "import resource; resource.setrlimit(resource.RLIMIT_NOFILE, (0, 0))"


def printed_by(*lines: str) -> str:
    done = subprocess.run([sys.executable, "-c", "\n".join(lines)], capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
    return done.stdout + done.stderr


def test_a_traceback_is_logged_without_a_free_descriptor() -> None:
    assert "ZeroDivisionError: division by zero" in printed_by(
        "import logging, pathlib",
        "from collective.daemon.runtime import logging_failure",
        "with logging_failure(pathlib.Path(), 'node'):",
        f"    {NO_DESCRIPTORS}",
        "    try: 1 / 0",
        "    except Exception: logging.exception('as asyncio does')",
    )


def test_dns_knows_of_no_record_without_a_free_descriptor() -> None:
    lines = "from collective.net.dns import _look_up", NO_DESCRIPTORS, "print(_look_up('alice.invalid'))"
    assert printed_by(*lines) == "['alice.invalid:8001']\n"


@pytest.mark.parametrize(
    ("start", "later"),
    [
        ("import collective.daemon.certificates as module", "module.read_reply"),
        (
            "import collective.daemon.coordinator.process, collective.transfer.peers.client as module",
            "module.Channels",
        ),
        (
            "import collective.daemon.mount.media_servers as module; module.MediaServers(['plex'], *[None] * 4)",
            "module.call_web, module.read_secret",
        ),
    ],
    ids=["a node renews its certificate", "a coordinator calls by gRPC", "a mount notifies a media server"],
)
def test_later_work_needs_no_file_of_the_program(start: str, later: str) -> None:
    assert printed_by(start, NO_DESCRIPTORS, later) == ""


@pytest.fixture(params=["from collective.core.errors import NewKind", "raise TypeError('another protobuf')", "new ? 1"])
def newer_module(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """The name of a module of a later release."""
    (tmp_path / "newer.py").write_text(request.param)
    monkeypatch.syspath_prepend(tmp_path)
    return "newer"


def test_a_command_that_cannot_be_loaded_names_the_remedy(
    newer_module: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """As the node that a coordinator starts again after `git pull`; `status` repeats what it said."""
    monkeypatch.setattr("collective.cli.lazy.LazyGroup.get_command", lambda *_: importlib.import_module(newer_module))
    with pytest.raises(SystemExit, match="1"):
        main(["node"])
    assert UPGRADE_HINT in capsys.readouterr().err


def test_a_home_is_unreachable_for_a_mount_that_cannot_load_grpc(newer_module: str) -> None:
    """Any other error would fail the read, as if the file were damaged."""
    calls = PeerCalls(lambda: importlib.import_module(newer_module).Channels(), Mock(), Mock(), Mock())
    with pytest.raises(Unreachable) as raised:
        _ = calls.channels
    assert UPGRADE_HINT in raised.value.message


async def test_visitors_read_the_remedy_until_the_web_server_can_be_loaded(monkeypatch: pytest.MonkeyPatch) -> None:
    async def visit() -> str:
        reader, writer = await asyncio.open_connection(*address.split(":"))
        writer.write(b"GET /healthz HTTP/1.0\r\nHost: localhost\r\n\r\n")
        answer = await reader.read()
        writer.close()
        return answer.decode()

    monkeypatch.setattr("collective.web.http_listener.FIRST_RETRY_SECONDS", 0.05)
    monkeypatch.setitem(sys.modules, "collective.web.server", None)
    observer = Mock()
    async with asyncio.timeout(20), listen_http("127.0.0.1:0", Mock(), [], observer) as address:
        answer = await visit()
        assert answer.startswith("HTTP/1.0 503")
        assert UPGRADE_HINT in answer
        assert observer.error.call_args.kwargs["hint"] == UPGRADE_HINT
        monkeypatch.undo()
        while not (await visit()).endswith("ok\n"):
            pass


def test_other_errors_are_not_blamed_on_an_upgrade() -> None:
    with pytest.raises(ValueError, match="invalid literal") as raised:
        int("one")
    assert import_failure(raised.value) is None
