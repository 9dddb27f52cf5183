"""The end of a mount's process, without a kernel."""

import asyncio
import signal
import subprocess
import sys
from contextlib import AsyncExitStack, nullcontext
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock

import pytest

from collective.daemon.mount import mounting, process


async def test_a_connection_that_fails_to_close_is_not_opened_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The error takes the place of the cancellation. Started anew, the work would keep the process for ever."""
    parts = MagicMock(watch=AsyncMock(), **{"settings.merged": ()})

    async def run(holder: object) -> None:
        if parts.committer.run.call_count == 1:
            try:
                await asyncio.Event().wait()
            finally:
                raise RuntimeError("it cannot be closed")

    parts.committer.run.side_effect = run
    monkeypatch.setitem(sys.modules, "collective.mount.kernel.session", MagicMock(run_mount=AsyncMock()))
    monkeypatch.setattr(process, "until_stopped", lambda: nullcontext(asyncio.Event()))
    for name in ("stay_connected", "watch_addresses", "stay_renewed"):
        monkeypatch.setattr(process, name, AsyncMock())
    with pytest.raises(ExceptionGroup) as raised:
        async with AsyncExitStack() as stack:
            await process._serve(parts, tmp_path / "record", stack, lambda: None)
    assert raised.group_contains(RuntimeError, match="cannot be closed")


def test_umount_awaits_the_process_on_a_kernel_without_pidfd(monkeypatch: pytest.MonkeyPatch) -> None:
    """Before Linux 5.3, as on many NAS."""
    monkeypatch.setattr("collective.core.system_calls._LIBC.syscall", lambda *_: -1)
    monkeypatch.delattr("os.pidfd_open", raising=False)
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        mounting._end_process(child.pid, waits=False)
        assert child.poll() == -signal.SIGTERM
