"""What commands wait for before they read the home's database."""

from __future__ import annotations

from contextlib import nullcontext
from unittest.mock import AsyncMock, Mock

import click
import pytest
from click.testing import CliRunner

from collective.cli import calls, mount_flush, names, trash


@pytest.mark.parametrize(("command", "words"), [(names.mv, "/a/b /a/c"), (names.rm, "/a/b"), (trash.list_, "/a/b")])
def test_a_command_waits_for_the_backlog_of_mounts_first(
    monkeypatch: pytest.MonkeyPatch, command: click.Command, words: str
) -> None:
    control = Mock(call=AsyncMock(side_effect=lambda request, reply_type, seconds: reply_type()))
    for module in (calls, mount_flush):
        monkeypatch.setattr(module, "open_control", lambda *_, **__: nullcontext(control))
    for module in (names, trash):
        monkeypatch.setattr(module, "current_folder", Mock)
    assert not CliRunner().invoke(command, words, catch_exceptions=False).exit_code
    flush, _ = (call.args[0] for call in control.call.await_args_list)
    assert flush.awaits_backlog
    assert b"/a/b" in flush.paths
