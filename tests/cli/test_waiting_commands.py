"""What commands wait for before they read the home's database."""

import os
import socket
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import click
import pytest
from click.testing import CliRunner

from collective.cli import calls, copy_move, files, mount_flush, names, trash
from collective.core.errors import Unreachable
from collective.core.unix_sockets import socket_address
from collective.daemon.home_folder import HomeFolder
from collective.net.rpc.calls import ConnectionFailed
from collective.wire import control_pb2


@pytest.mark.parametrize(("command", "words"), [(copy_move.mv, "/a/b /a/c"), (names.rm, "/a/b"), (trash.list_, "/a/b")])
def test_a_command_waits_for_the_backlog_of_mounts_first(
    monkeypatch: pytest.MonkeyPatch, command: click.Command, words: str
) -> None:
    control = Mock(call=AsyncMock(side_effect=lambda request, reply_type, seconds: reply_type()))
    for module in (calls, mount_flush):
        monkeypatch.setattr(module, "open_control", lambda *_, **__: nullcontext(control))
    for module in (copy_move, names, trash):
        monkeypatch.setattr(module, "current_folder", Mock)
    assert not CliRunner().invoke(command, words, catch_exceptions=False).exit_code
    flush = control.call.await_args_list[-2].args[0]  # just before the request
    assert flush.awaits_backlog
    assert flush.names_only == (command is trash.list_)
    assert b"/a/b" in flush.paths


@pytest.mark.parametrize("command", [names.rm, trash.list_])
def test_a_client_dials_an_absent_coordinator_once(monkeypatch: pytest.MonkeyPatch, command: click.Command) -> None:
    error = Unreachable("no answer")
    error.__cause__ = ConnectionFailed(error.message)  # as `Channels` raises it
    control = Mock(call=AsyncMock(side_effect=error))
    for module in (calls, mount_flush):
        monkeypatch.setattr(module, "open_control", lambda *_, **__: nullcontext(control))
    for module in (names, trash):
        monkeypatch.setattr(module, "current_folder", Mock)
    result = CliRunner().invoke(command, "/a/b")
    assert result.exception is error
    assert not result.output
    control.call.assert_awaited_once()


@pytest.mark.parametrize("is_suspended", [False, True])
def test_get_catches_up_unless_the_coordinator_is_suspended(
    monkeypatch: pytest.MonkeyPatch, is_suspended: bool
) -> None:
    control = Mock(call=AsyncMock(return_value=control_pb2.CatchUpReply(behind=["alice"])))
    monkeypatch.setattr("collective.core.processes._stat_fields", lambda pid: ["T" if is_suspended else "S"])
    monkeypatch.setattr(files, "over_socket", lambda path: nullcontext(control))
    monkeypatch.setattr(files, "current_home", lambda: Mock(socket=Path(__file__)))  # any file that exists
    monkeypatch.setattr(files, "flush_mounts", Mock(side_effect=SystemExit))
    output = CliRunner().invoke(files.get, "/a/b -", catch_exceptions=False).output
    assert ("may still lack changes of alice" in output) != is_suspended


def test_probing_a_coordinator_with_a_full_backlog_does_not_block(tmp_path: Path) -> None:
    home = HomeFolder(tmp_path)
    with socket.socket(socket.AF_UNIX) as listener, socket_address(home.socket) as address:
        listener.bind(address)
        listener.listen(0)
        assert [home.listening_process() for _ in range(2)] == [os.getpid(), 0]
