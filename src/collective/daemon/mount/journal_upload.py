"""Sends a journal's changes to the library: for a mount, and for the recovery process that sends what ended mounts
left."""

import asyncio
import contextlib
import sys
from collections.abc import AsyncIterator, Callable
from pathlib import Path

from collective.catalog.commit.adopted_queue import adopted_version
from collective.chunks.disk import BOOT_ID
from collective.core.clock import Clock
from collective.core.errors import Unreachable
from collective.core.observe import Observer
from collective.core.rare_events import RareEvents
from collective.core.unsent_count import LISTED_CHANGES
from collective.daemon.file_watch import FileWatch
from collective.daemon.home import Home
from collective.daemon.library_client import ReadSide, open_read_side
from collective.daemon.mount.coordinator_client import CoordinatorClient
from collective.daemon.runtime import LogObserver
from collective.daemon.unsent_changes import UnsentRecord, note_damage
from collective.mount.coordinator_interface import Author
from collective.mount.journal.directory import LOCK, JournalFolder, unfinished_journals
from collective.mount.journal.journal import Journal
from collective.mount.journal.space import JournalSettings
from collective.mount.library_interface import Sources
from collective.mount.read.reader import ContentReader
from collective.mount.settings import MountSettings
from collective.mount.writer import Writer

JOURNAL_CHECK_SECONDS = 0.1
TELL_SECONDS = 1.0  # how old what is reported of a journal may be
REPEATED_EVENTS = (  # during an outage, with each retry or for each file
    "fetch.holder_left",
    "journal.full",
    "mount.backlog_full",
    "mount.fetch_failed",
    "mount.read_failed",
    "replay.content_not_given_up",
    "replay.journal_failed",
    "replay.not_as_asked",
    "replay.upload_waits",
    "replay.version_not_kept",
    "replay.waits",
)


def open_log(home_path: Path, clock: Clock) -> Observer:
    """The log of a mount or a recovery process. It has each reason of the REPEATED_EVENTS once a minute at most."""
    return RareEvents(LogObserver(sys.stderr, kept=home_path / "mount.log"), clock, only=REPEATED_EVENTS)


@contextlib.asynccontextmanager
async def open_writer(
    home: Home, side: ReadSide, reader: ContentReader, settings: MountSettings
) -> AsyncIterator[tuple[Writer, CoordinatorClient]]:
    """The writer of a mount, and its committer, whose `run` is the caller's to keep going. Raises: Full, Unreachable,
    Conflict."""
    folder = _journals(home, JournalSettings(bound_bytes=settings.journal_bytes), side.fetcher.observer)
    journal = await folder.open(settings.mountpoint)
    try:
        async with _writing(side, reader, folder, journal, str(settings.mountpoint)) as (writer, committer):
            writer.write_back.check_journal = _journal_check(folder.path, side.fetcher.clock)
            yield writer, committer
    finally:
        folder.release()


def _journal_check(journal: Path, clock: Clock) -> Callable[[], None]:
    """A check for each change of a program; it asks the disk only now and then."""
    watch, next_at = FileWatch(journal / LOCK), 0.0

    def check() -> None:
        nonlocal next_at
        if (now := clock.monotonic()) >= next_at:
            if change := watch.change():
                raise Unreachable(f"this mount's journal was {change}: {journal}", "unmount, and mount again")
            next_at = now + JOURNAL_CHECK_SECONDS

    return check


async def recover_journals(home: Home, clock: Clock) -> None:
    """Send what mounts that are gone had not sent, and return when all of it is the library's; wait while something is
    left that is not taken.

    A mount that resumes one of the journals ends this process. Raises: Full, Unreachable (disk).
    """
    home.check_no_other_path()
    observer = open_log(home.path, clock)
    async with asyncio.TaskGroup() as group:
        for number in unfinished_journals(home.mounts):
            group.create_task(_recover_journal(home, number, clock, observer))


async def _recover_journal(home: Home, number: int, clock: Clock, observer: Observer) -> None:
    folder = _journals(home, JournalSettings(), observer)
    journal = await folder.open_orphaned(number)
    if journal is None:
        return
    observer.info("heir.began", journal=folder.number, records=journal.unsettled_count)
    try:
        async with open_read_side(home, clock, observer) as side:
            sources = Sources(lambda reference: side.fetcher.open(adopted_version(side.reader, reference)))
            reader = ContentReader(sources, MountSettings(folder.path), observer)
            async with _writing(side, reader, folder, journal, "") as (writer, committer):
                await _send_all(writer, committer, observer)
    finally:
        folder.release()
    observer.info("heir.ended", journal=folder.number)


async def _send_all(writer: Writer, committer: CoordinatorClient, observer: Observer) -> None:
    # not inside `writer`, which goes on sending for a while when it is left: a mount may be waiting for the journal
    async with writer.write_back, asyncio.TaskGroup() as group:
        connected = group.create_task(committer.run(writer))
        await writer.write_back.wait()
        if left := writer.journal.unsettled_count:  # the next start tries again; until then no mount waits for this one
            observer.warning("heir.left", records=left, reason=writer.trouble)
        while writer.journal.unsettled_count:  # noqa: ASYNC110 - changes to damaged files are retried meanwhile
            await asyncio.sleep(TELL_SECONDS)
        connected.cancel()


@contextlib.asynccontextmanager
async def _writing(
    side: ReadSide, reader: ContentReader, folder: JournalFolder, journal: Journal, mountpoint: str
) -> AsyncIterator[tuple[Writer, CoordinatorClient]]:
    """The writer of a journal, and its committer. Keeps known what waits in the journal, and at the end, when it is
    closed, what is left. Discards what the user asks for."""
    identity, clock, observer = side.credentials.identity, side.fetcher.clock, side.fetcher.observer
    author = Author(identity.member_domain, str(identity.address))
    committer = CoordinatorClient(side, folder.number, clock, observer)
    writer = Writer(side.reader, reader, committer, journal, author, clock, observer)
    if journal.damage is not None:
        note_damage(journal.damage, writer.lost, int(clock.wall() * 1000))
    record = UnsentRecord(folder.path, mountpoint)

    def note() -> None:
        listed = writer.unsent(LISTED_CHANGES)
        record.note(len(listed), journal.live_bytes if listed else 0, listed, int(clock.wall() * 1000))

    async def repeat() -> None:
        while True:
            writer.stuck.hide_superseded()
            done = [request for number, request in record.discard_requests().items() if writer.stuck.discard(number)]
            note()
            record.write()
            for request in done:
                with contextlib.suppress(OSError):
                    request.unlink()
            await journal.pauses.next(TELL_SECONDS, idle=not journal.unsettled_count)

    telling = asyncio.create_task(repeat())
    try:
        yield writer, committer
    finally:
        telling.cancel()
        await asyncio.wait({telling})
        note()
        try:
            await journal.close()
        finally:
            record.close()  # behind the journal's last record: it says what is left


def _journals(home: Home, settings: JournalSettings, observer: Observer) -> JournalFolder:
    return JournalFolder(home.mounts, settings, BOOT_ID.read_bytes().strip(), observer)
