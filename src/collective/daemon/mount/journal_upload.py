"""Sends a journal's changes to the library: for a mount, and for the recovery process that sends what ended mounts
left."""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import AsyncIterator, Callable, Sequence
from itertools import islice
from pathlib import Path

from collective.catalog import Overlay
from collective.core.clock import Clock
from collective.core.errors import NotFound
from collective.core.observe import Observer
from collective.daemon.home import Home
from collective.daemon.library_client import ReadSide, open_read_side
from collective.daemon.mount.coordinator_client import CoordinatorClient
from collective.daemon.runtime import LogObserver
from collective.daemon.unsent_changes import LISTED_CHANGES, UnsentRecord
from collective.mount.coordinator_interface import Author
from collective.mount.journal.directory import JournalFolder
from collective.mount.journal.journal import Journal
from collective.mount.journal.space import JournalSettings
from collective.mount.writeback.described import Described
from collective.mount.writeback.dirty_files import DirtyTable
from collective.mount.writeback.pipeline import WriteBack
from collective.mount.writeback.unsent import describe
from collective.mount.writer import Writer

TELL_SECONDS = 1.0  # how old what is reported of a journal may be
BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


@contextlib.asynccontextmanager
async def open_writer(
    home: Home, side: ReadSide, directory: Path, journal_bytes: int, clock: Clock, observer: Observer
) -> AsyncIterator[tuple[Writer, CoordinatorClient]]:
    """The writer of a mount at `directory`, and its committer, whose `run` is the caller's to keep going. Raises: Full,
    Unreachable, Conflict."""
    folder = _journals(home, JournalSettings(bound_bytes=journal_bytes), observer)
    journal = await folder.open()
    committer = CoordinatorClient(side, folder.number, clock, observer)
    writer = Writer(committer, journal, _author(side), clock, side.reader)

    def unsent() -> Sequence[Described]:
        return writer.writing.unsent(LISTED_CHANGES) if writer.writing is not None else ()

    try:
        async with _recording_unsent(UnsentRecord(folder.path, str(directory)), journal, unsent, clock):
            yield writer, committer
    finally:
        folder.release()


@contextlib.asynccontextmanager
async def _recording_unsent(
    record: UnsentRecord, journal: Journal, unsent: Callable[[], Sequence[Described]], clock: Clock
) -> AsyncIterator[None]:
    """Keep known what waits in a journal, and at the end, when it is closed, what is left."""

    def note() -> None:
        listed = unsent()
        changes = len(listed) if len(listed) < LISTED_CHANGES else journal.unsettled_count
        record.note(changes, journal.live_bytes if changes else 0, listed, int(clock.wall() * 1000))

    async def repeat() -> None:
        while True:
            await journal.pauses.next(TELL_SECONDS, idle=not journal.unsettled_count)
            note()
            record.write()

    telling = asyncio.create_task(repeat())
    try:
        yield
    finally:
        telling.cancel()
        await asyncio.wait({telling})
        note()
        try:
            await journal.close()
        finally:
            record.write()  # behind the journal's last record: it says what is left


async def recover_journals(home: Home, clock: Clock) -> None:
    """Send what mounts that are gone had not sent, and return when all of it is the library's; wait while something is
    left that is not taken.

    A mount that starts meanwhile ends this process, and goes on with what is left. Raises: Full, Unreachable (disk).
    """
    observer = LogObserver(sys.stderr)
    folder = _journals(home, JournalSettings(), observer)
    journal = await folder.open_left()
    if journal is None:
        return
    observer.event("heir.began", journal=folder.number, records=journal.unsettled_count)
    try:
        async with open_read_side(home, clock, observer) as side:
            committer = CoordinatorClient(side, folder.number, clock, observer)
            author, overlay = _author(side), Overlay(side.reader.tree)
            dirty = DirtyTable()
            write_back = WriteBack(journal, dirty, committer, side.open, author, clock, observer, overlay.settle)
            for record in write_back.recover():
                with contextlib.suppress(NotFound):  # its DataStore is not known here now
                    overlay.apply(record.seq, side.reader.store(record.store_id), record.operation, 0)
            committer.on_renewal(dirty.need.taken_bytes, dirty.base_versions)
            committer.on_recall(write_back.settle)
            committer.on_connect(write_back.to_claim)

            def unsent() -> Sequence[Described]:
                return describe(islice(write_back.unsent(), LISTED_CHANGES), side.reader.store, overlay.place_of)

            async with _recording_unsent(UnsentRecord(folder.path, ""), journal, unsent, clock):
                await _send_all(write_back, committer, journal, observer)
    finally:
        folder.release()
    observer.event("heir.ended", journal=folder.number)


async def _send_all(write_back: WriteBack, committer: CoordinatorClient, journal: Journal, observer: Observer) -> None:
    async with write_back, asyncio.TaskGroup() as group:
        connected = group.create_task(committer.run())
        await write_back.wait()
        if journal.unsettled_count:  # the next start tries again; until then no mount waits for a recovery process
            observer.event("heir.left", records=journal.unsettled_count, reason=write_back.trouble)
            await asyncio.Event().wait()
        connected.cancel()


def _journals(home: Home, settings: JournalSettings, observer: Observer) -> JournalFolder:
    return JournalFolder(home.mounts, settings, BOOT_ID.read_bytes().strip(), observer)


def _author(side: ReadSide) -> Author:
    identity = side.credentials.identity
    return Author(identity.member_domain, str(identity.address))
