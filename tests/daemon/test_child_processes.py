"""The processes that a coordinator starts."""

import asyncio
import errno
import itertools
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from collective.core.observe import SILENT
from collective.daemon import child_processes
from collective.daemon.child_processes import NodeChild, start_process
from collective.daemon.runtime import SystemClock, output_of
from collective.transfer.writes.orphaned_journals import OrphanedJournals


async def test_a_node_that_cannot_be_started_is_tried_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The machine is out of memory, which may be why the last one ended. The coordinator goes on, and says so."""
    failures = iter([OSError(errno.ENOMEM, "Cannot allocate memory"), asyncio.CancelledError()])

    async def fail(*words: str, **streams: object) -> None:
        raise next(failures)

    monkeypatch.setattr(asyncio, "create_subprocess_exec", fail)
    child = NodeChild([], tmp_path / "node.log", SystemClock(), SILENT)
    with pytest.raises(asyncio.CancelledError):
        await child.run()
    assert "Cannot allocate memory" in child.error[0]


async def test_children_import_nothing_from_the_working_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It may hold anybody's scripts, also a friend's in a mount."""
    (tmp_path / "click.py").write_text("raise SystemExit(7)\n")
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[2] / "src"))
    monkeypatch.chdir(tmp_path)
    assert await (await start_process(["--version"], tmp_path / "log")).wait() == 0
    assert b"version" in await output_of("collective.cli.main", ["--version"], b"", 30)


async def test_a_node_that_keeps_failing_is_started_quickly_for_a_minute(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(NodeChild, "_run_one", AsyncMock(side_effect=[1] * 20 + [-9] + [asyncio.CancelledError()]))
    monkeypatch.setattr(asyncio, "sleep", sleep := AsyncMock())
    with pytest.raises(asyncio.CancelledError):
        await NodeChild([], tmp_path / "node.log", SystemClock(), SILENT).run()
    pauses = [call.args[0] for call in sleep.call_args_list]
    assert 60 <= sum(pause for pause in pauses[:-1] if pause <= 5) < 70
    assert pauses[-2:] == [30, 5], "one that was killed may work at once"


async def test_recovery_processes_do_not_pile_up_on_a_slow_machine(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """For two minutes the first one does not get as far as locking the journal."""
    journals = OrphanedJournals()
    journals.look({1: False}, 0.0)
    leases = Mock(orphaned_journals=journals, look=Mock(side_effect=[None] * 120 + [asyncio.CancelledError()]))
    monkeypatch.setattr(child_processes, "OPEN_POLL_SECONDS", 0)
    monkeypatch.setattr(child_processes, "_run_recovery", start := Mock(side_effect=lambda *_: asyncio.Event().wait()))
    with pytest.raises(asyncio.CancelledError):
        await child_processes.keep_recovering_journals(
            tmp_path, leases, Mock(monotonic=itertools.count().__next__), SILENT
        )
    assert start.call_count == 1
