"""The parts of a coordinator together: copies that a program waits for are not spaced out."""

import asyncio
from pathlib import Path

from support.clocks import ManualClock
from support.memory import tmp_path as tmp_path

from collective.catalog import datastores
from collective.core.observe import SILENT
from collective.core.tasks import end_all, is_set_within
from collective.daemon.coordinator.context import open_context
from collective.daemon.coordinator.wiring import CoordinatorServices
from collective.daemon.founding import Reachability, found_home
from collective.daemon.home import Home
from collective.wire import control_pb2, feed_pb2


async def test_a_caller_that_waits_for_a_second_copy_wakes_the_sender(tmp_path: Path) -> None:
    home, clock = Home(tmp_path / "alice"), ManualClock()
    found_home(home, clock, "media.collective", "alice.media.collective", Reachability([]), ())
    with home.locked():
        parts = CoordinatorServices(open_context(home, clock, SILENT))
        store = datastores.create_datastore(parts.context.catalog.writer, b"/backups", feed_pb2.BACKUP, 2, {})
        request = control_pb2.AwaitLevelRequest(store_id=store.feed_id, level="two", timeout_milliseconds=10_000)
        waiting = asyncio.create_task(parts.writing.uploads.await_level(request))
        try:
            assert await is_set_within(parts.storage.copies.awaited, 5.0)
        finally:
            await end_all([waiting])
            await parts.close()
    assert not parts.storage.copies.awaited.is_set()


async def test_uploads_ask_the_sender_which_hosts_are_full(tmp_path: Path) -> None:
    home, clock = Home(tmp_path / "alice"), ManualClock()
    found_home(home, clock, "media.collective", "alice.media.collective", Reachability([]), ())
    with home.locked():
        parts = CoordinatorServices(open_context(home, clock, SILENT))
        await parts.close()
    assert parts.writing.uploads.full_for == parts.storage.copies.full_for
