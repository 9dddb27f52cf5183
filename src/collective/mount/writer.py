"""The writing side of a mount, assembled: what it shows, how it changes, where changes go.

    TreeChanges ---- commit ----> Commits      -> WriteBack (journal, queue, uploads) -> Committer
    OpenFiles ------ write -----> FileContents -> WriteBack
    TreeView <------ overlay, dirty files
    Leases <-------- recalls: WriteBack sends what was changed in the directory, then the lease is given up

Everything here runs in the mount's event loop.
"""

import asyncio
from contextlib import suppress
from itertools import islice
from types import TracebackType

from collective.catalog import Reader
from collective.catalog.tree.namespace import NUMBER_MASK
from collective.core.clock import Clock
from collective.core.errors import CollectiveError, NotFound, Refused
from collective.core.observe import Observer
from collective.mount.changes.commit_policy import Commits
from collective.mount.changes.leases import Leases
from collective.mount.changes.operations import InodeNumbers
from collective.mount.changes.store_rules import StoreRules
from collective.mount.changes.tree_changes import TreeChanges
from collective.mount.changes.view import TreeView
from collective.mount.coordinator_interface import Author, Committer
from collective.mount.files.file_contents import FileContents
from collective.mount.files.open_files import OpenFiles
from collective.mount.files.stuck_changes import StuckChanges
from collective.mount.journal.journal import Journal
from collective.mount.library_interface import Space
from collective.mount.read.reader import ContentReader
from collective.mount.writeback.described import ChangeDescription
from collective.mount.writeback.dirty_files import DirtyTable
from collective.mount.writeback.pipeline import WriteBack
from collective.mount.writeback.recovery import drop_damaged_files
from collective.mount.writeback.storage_need import StorageNeed
from collective.mount.writeback.unsent import describe
from collective.wire import control_pb2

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
        def wall_ns() -> int:
            return int(clock.wall() * 1e9)

        self._library = library
        self.journal = journal
        self._observer = observer
        dirty = DirtyTable(StorageNeed(committer.space, clock.monotonic))
        self._leases = leases = Leases(committer, lambda *key: self.write_back.settle(*key), clock.monotonic)
        self.view = view = TreeView(library, leases, journal, dirty, committer, author.domain, clock.monotonic)
        self.write_back: WriteBack = WriteBack(
            journal,
            dirty,
            committer,
            reader.sources.open,
            author,
            clock,
            observer,
            view.settled,
            view.may_defer,
            view.journal_of,
            library,
        )
        view.on_found_by_name = self.write_back.found_by_name
        self._rules = StoreRules(library, view, dirty, author.domain, clock)
        self._contents = FileContents(view, self._rules, leases, self.write_back, committer, wall_ns, observer)
        self.files = OpenFiles(view, reader, self._contents)
        self.stuck = StuckChanges(view, self.write_back, self.files, observer)
        commits = Commits(author.domain, view, self.write_back, leases, committer, observer)
        numbers = InodeNumbers(committer, leases)
        self.changes = TreeChanges(
            view, commits, leases, numbers, author, self.files, self.write_back, self._rules, wall_ns
        )
        lost = drop_damaged_files(journal)
        recovered = self.write_back.recover()
        with library.database.read_transaction():  # the last batch of a dead mount may be committed at any moment
            for record in recovered:
                if not library.has_change(record.operation.id):
                    with suppress(NotFound, Refused):  # an unknown or unreadable DataStore: the change waits, unseen
                        view.overlay.apply(record.seq, view.store(record.store_id), record.operation, wall_ns())
        self.lost = describe(lost, library, view.store, view.place_of, {})
        """The files whose changes were dropped, since the journal was damaged."""
        journal.recovered = ()  # else they take memory for as long as the mount runs
        self.to_claim, self.give_up = self.write_back.to_claim, leases.give_up
        self.waiting_bytes, self.base_versions = dirty.need.taken_bytes, dirty.base_versions

    def give_up_if_idle(self, store_id: bytes, inode: int) -> bool:
        self._leases.stop_using((store_id, inode))
        return self.write_back.is_settled(store_id, inode)

    async def __aenter__(self) -> Writer:
        await self.write_back.__aenter__()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            async with asyncio.timeout(DRAIN_SECONDS):
                await self.write_back.wait()
            self.view.committed.close()
        except (TimeoutError, CollectiveError) as failure:
            self._observer.warning("mount.unsent", reason=str(failure), journal_bytes=self.journal.size_bytes)
        finally:
            await self.write_back.__aexit__(kind, error, trace)

    @property
    def trouble(self) -> str:
        """Why changes stay in the journal, or are on this home's disks alone after an fsync; "" when all is well."""
        alone = [
            f"the last {'fsync' if count == 1 else f'{count} fsyncs'} in {path} ended without a second copy"
            for path, count in self._contents.unreplicated_syncs.items()
        ]
        return self.write_back.trouble or next(iter(alone), "")

    async def space(self) -> Space:
        """The figures of `df`: neither data in the journal nor space beyond a quota is free."""
        return await self._rules.space(self.write_back.dirty.need.space(), self.view.writable_stores())

    def unsent(self, limit: int) -> list[ChangeDescription]:
        """The first changes that the library does not have yet."""
        numbers = {(file.store_id, file.ino & NUMBER_MASK): number for file, number in self.stuck.numbers().items()}
        first = islice(self.write_back.unsent(), limit)
        return describe(first, self._library, self.view.store, self.view.place_of, numbers)

    async def flush_paths(self, request: control_pb2.FlushMountsRequest) -> None:
        if request.changed_names:
            self.refresh()  # a name that is still shown from memory would look unchanged
            await self.files.names_changed(request.changed_names)
        else:
            await self.write_back.flush_paths(request)
            if request.no_writers:
                self.write_back.check_no_writers(request, self.files.unlocked_inos())

    def refresh(self) -> None:
        """Call it after the database changed."""
        self.view.committed.refresh()
        self.view.refresh()
        self.stuck.hide_superseded()
        self._contents.refresh_reservation()
