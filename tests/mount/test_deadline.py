"""A request that takes too long is answered with EIO, and its worker goes on."""

import asyncio
import errno
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pyfuse3
import pytest

from collective.core.errors import Full
from collective.core.observe import SILENT
from collective.mount.kernel.handlers import Operations
from collective.mount.settings import MountSettings


def handlers(seconds: float) -> Operations:
    """Whose `fsync` awaits what it is given in place of a handle."""
    files = SimpleNamespace(root_ino=1, listings=Mock(), fsync=lambda work: work)
    return Operations(files, MountSettings(Path(), deadline_seconds=seconds), SILENT)


async def errno_of(operations: Operations, work) -> int:
    try:
        await operations.fsync(work, False)
    except pyfuse3.FUSEError as error:
        return error.errno
    return 0


async def test_a_request_that_waits_gets_its_answer_or_its_error() -> None:
    operations, done, failed = handlers(60), asyncio.Future(), asyncio.Future()
    answers = asyncio.gather(errno_of(operations, done), errno_of(operations, failed))
    await asyncio.sleep(0)
    assert operations.is_waiting
    done.set_result(None)
    failed.set_exception(Full("no room"))
    assert await answers == [0, errno.ENOSPC]
    assert not operations.is_waiting


async def test_late_work_is_cancelled_each_time_and_the_worker_is_not() -> None:
    operations = handlers(0.01)
    for never in (asyncio.Future(), asyncio.Future()):
        assert await errno_of(operations, never) == errno.EIO
        assert never.cancelled()
        assert not asyncio.current_task().cancelling()


async def test_a_request_has_its_whole_time_after_an_earlier_one(monkeypatch: pytest.MonkeyPatch) -> None:
    now = 0.0
    monkeypatch.setattr("collective.mount.kernel.deadlines.monotonic", lambda: now)
    operations, second = handlers(0.01), asyncio.Future()
    early = asyncio.create_task(errno_of(operations, asyncio.Future()))
    await asyncio.sleep(0)
    now = 1.0
    late = asyncio.create_task(errno_of(operations, second))
    assert await early == errno.EIO
    assert not second.done()
    now = 2.0
    assert await late == errno.EIO


async def test_a_worker_can_be_cancelled() -> None:
    operations = handlers(60)
    worker = asyncio.create_task(errno_of(operations, asyncio.Future()))
    await asyncio.sleep(0)
    worker.cancel()
    await asyncio.wait([worker])
    assert worker.cancelled()
    assert not operations.is_waiting
