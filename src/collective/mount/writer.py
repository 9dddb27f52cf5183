"""The writing side of a mount, assembled: what it shows, how it changes, where changes go.

    TreeChanges ---- record ----> NameChanges  -> WriteBack (journal, queue, uploads) -> Committer
    OpenFiles ------ write -----> FileContents -> WriteBack
    TreeView <------ overlay, dirty files
    Leases <-------- recalls: WriteBack sends what was changed in the directory, then the lease is given up

Everything here runs in the mount's event loop.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from itertools import islice
from types import TracebackType

from collective.catalog import Reader
from collective.catalog.tree.namespace import NUMBER_MASK
from collective.catalog.tree.overlay import Overlay
from collective.core.clock import Clock
from collective.core.errors import CollectiveError, NotFound, Refused
from collective.core.observe import Observer
from collective.mount.changes.commit_policy import Commits
from collective.mount.changes.committed_changes import CommittedChanges
from collective.mount.changes.content_leases import ContentLeases
from collective.mount.changes.leases import Leases
from collective.mount.changes.operations import InodeNumbers
from collective.mount.changes.store_rules import StoreRules
from collective.mount.changes.tree_changes import TreeChanges
from collective.mount.changes.view import LeasedNames, TreeView
from collective.mount.coordinator_interface import Author, Committer
from collective.mount.files.file_contents import FileContents
from collective.mount.files.name_changes import NameChanges
from collective.mount.files.open_files import OpenFiles
from collective.mount.files.stuck_changes import StuckChanges
from collective.mount.journal.journal import Journal
from collective.mount.library_interface import Space
from collective.mount.read.reader import ContentReader
from collective.mount.writeback.described import Described
from collective.mount.writeback.dirty_files import DirtyTable
from collective.mount.writeback.file_flushes import Settled
from collective.mount.writeback.pipeline import WriteBack
from collective.mount.writeback.storage_need import StorageNeed
from collective.mount.writeback.unsent import describe
from collective.wire import feed_pb2

DRAIN_SECONDS = 8.0
"""How long an unmount waits for what is not sent yet; the rest stays in the journal for the next mount."""


class Writer:
    """The writing half of one mount, and the `LeaseHolder` for its committer. `library` is what the home knows; the
    caller opens and closes `journal`, and what earlier mounts left in it is shown at once. An async context manager:
    inside it changes are sent in the background."""

    def __init__(
        self,
        library: Reader,
        reader: ContentReader,
        committer: Committer,
        journal: Journal,
        author: Author,
        clock: Clock,
        observer: Observer,
    ) -> None:
        self._library = library
        self._committer = committer
        self.journal = journal
        self._clock = clock
        self._observer = observer
        self._dirty = DirtyTable(StorageNeed(committer.space, clock.monotonic))
        self.write_back = WriteBack(
            journal, self._dirty, committer, reader.sources.open, author, clock, observer, self._settled, self._may_rest
        )
        self._leases = Leases(committer, self.write_back.settle, clock.monotonic)
        content_leases = ContentLeases(self._leases)
        self._leased = LeasedNames(library.tree, self._leases)
        self._overlay = Overlay(self._leased)
        self._committed = CommittedChanges(self._overlay, library.has_change, clock.monotonic)
        self.view = TreeView(library, self._leased, self._overlay, self._dirty, committer, author.domain)
        self._rules = StoreRules(library, self.view, self._dirty, author.domain, clock)
        self._contents = FileContents(
            self.view, self._rules, content_leases, self._dirty, journal, self.write_back, committer, observer
        )
        self.write_back.journal_of = self._contents.journal_of
        self.files = OpenFiles(self.view, reader, self._contents, self._wall_ns)
        self._contents.is_open = self.files.is_open
        self.stuck = StuckChanges(self.view, self._dirty, self.write_back, self.files, observer)
        self._names = NameChanges(
            self.view, self._overlay, content_leases, self.files, journal, self.write_back, observer
        )
        self._leases.on_granted = self._names.leased
        self.changes = TreeChanges(
            self.view,
            Commits(author.domain, self._names, self._overlay, self._committed, self._leases, committer),
            self._leases,
            InodeNumbers(self._lend_numbers),
            author,
            self.files,
            self._rules,
            self._wall_ns,
        )
        for record in self.write_back.recover():
            with suppress(NotFound, Refused):  # an unknown or unreadable DataStore: the change waits, and is not shown
                self._overlay.apply(record.seq, self.view.store(record.store_id), record.operation, self._wall_ns())
        self.to_claim, self.give_up = self.write_back.to_claim, self._leases.give_up
        self.waiting_bytes, self.base_versions = self._dirty.need.taken_bytes, self._dirty.base_versions

    async def _lend_numbers(self, store_id: bytes, count: int) -> range:
        lease = partial(self._committer.lease_numbers, store_id, count)
        return await self._leases.past_outage(lease, may_be_elsewhere=True)

    async def __aenter__(self) -> Writer:
        await self.write_back.__aenter__()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            async with asyncio.timeout(DRAIN_SECONDS):
                await self.drained()
        except (TimeoutError, CollectiveError) as failure:
            self._observer.warning("mount.unsent", reason=str(failure), journal_bytes=self.journal.size_bytes)
        finally:
            await self.write_back.__aexit__(kind, error, trace)

    @property
    def trouble(self) -> str:
        """Why changes stay in the journal, or are on this home's disks alone after an fsync; "" when all is well."""
        alone = [
            f"the last {'fsync' if count == 1 else f'{count} fsyncs'} in {path} found no second home"
            for path, count in self._contents.alone.items()
        ]
        return next(iter([*filter(None, [self.write_back.trouble]), *alone]), "")

    def space(self) -> Space:
        """The figures of `df`: neither data in the journal nor space beyond a quota is free."""
        return self._rules.space(self._dirty.need.space(), self.view.writable_stores())

    def unsent(self, limit: int) -> list[Described]:
        """The first changes that the library does not have yet."""
        numbers = {(file.store_id, file.ino & NUMBER_MASK): number for file, number in self.stuck.numbers().items()}
        first = islice(self.write_back.unsent(), limit)
        return describe(first, self._library, self.view.store, self._overlay.place_of, numbers)

    async def drained(self) -> None:
        """Send everything, open files as they are; returns when the coordinator has it."""
        await self.write_back.wait()

    def _wall_ns(self) -> int:
        return int(self._clock.wall() * 1e9)

    def certain_since(self, parent_ino: int) -> float:
        """Since when (monotonic seconds) only this mount can have changed a directory; else infinite."""
        return self._leased.certain_since(parent_ino)

    def refresh(self) -> None:
        """Call it after the database changed."""
        self._committed.refresh()
        self.view.refresh()
        self.stuck.hide_superseded()
        self._contents.look_at_reserved()

    def _settled(self, settled: Settled) -> None:
        self._committed.refresh()  # first: a folder that is shown from memory hides what the database has in it
        self._names.settled(settled.seqs, settled.arrived)
        if settled.has_surprises:
            self._leases.doubt_names()  # names are not what this mount made them

    def _may_rest(self, store_id: bytes) -> bool:
        """Whether changes may stay in the journal for long: only where a copy on this home's disk is safe enough."""
        with suppress(NotFound):
            return self.view.store(store_id).strategy == feed_pb2.MEDIA
        return False
