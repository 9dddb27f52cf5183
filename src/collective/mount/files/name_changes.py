"""Changes of names and attributes on their way: recorded in the journal, and shown until the library has them."""

from __future__ import annotations

import errno
from collections.abc import Sequence
from contextlib import suppress

from collective.catalog.models import DataStore
from collective.catalog.tree.namespace import NUMBER_MASK, located
from collective.catalog.tree.overlay import Overlay
from collective.core.errors import NotFound, Refused
from collective.core.observe import Observer
from collective.mount.changes.content_leases import ContentLeases
from collective.mount.changes.view import TreeView
from collective.mount.files.open_files import OpenFiles
from collective.mount.journal.journal import Journal
from collective.mount.writeback.flush import Flush
from collective.mount.writeback.pipeline import WriteBack
from collective.wire import feed_pb2

CONTENT_SEQ = 0  # no record of the journal has it


class NameChanges:
    """Those of one mount (`mount.changes.commit_policy.Recorder`). `overlay` shows them."""

    def __init__(
        self,
        view: TreeView,
        overlay: Overlay,
        leases: ContentLeases,
        files: OpenFiles,
        journal: Journal,
        write_back: WriteBack,
        observer: Observer,
    ) -> None:
        self._view = view
        self._overlay = overlay
        self._leases = leases
        self._files = files
        self._journal = journal
        self._write_back = write_back
        self._observer = observer

    def record(
        self, store: DataStore, operation: feed_pb2.TreeOperation, *, of_directory: bool, promised: bool = False
    ) -> None:
        for ino in self._files.take_closing():
            self._write_back.closing(ino)
        seq = self._write_back.change(store.feed_id, operation, of_directory=of_directory, promised=promised)
        apply = self._overlay.apply_promised if promised else self._overlay.apply
        reason = apply(seq, store, operation, operation.time_nanoseconds)
        self._leases.recorded(seq, store.feed_id, operation)
        if reason:  # checked before, under the same rules: a user who sees this has found a bug
            self._observer.error("mount.change_refused", reason=reason)
            raise OSError(errno.EIO, reason)

    async def room(self) -> None:
        await self._journal.make_room()

    async def before(self, store_id: bytes, operation: feed_pb2.TreeOperation, *, of_directory: bool) -> None:
        await self._write_back.before(store_id, operation, of_directory=of_directory)

    def leased(self, store_id: bytes, number: int) -> None:
        """A lease was granted. An unsent chmod or rename must not hide what its last holder wrote to the file."""
        with suppress(NotFound, Refused):
            self._overlay.refresh_content(located(self._view.store(store_id), number))

    def settled(self, seqs: Sequence[int], arrived: Sequence[Flush]) -> None:
        """The database has these changes, and the contents that came with them."""
        self._overlay.settle(seqs)
        self._leases.settled(seqs)
        for one in arrived:
            if self._overlay.overrides(one.file.ino):
                self._show_content(one)

    def _show_content(self, arrived: Flush) -> None:
        """Other changes of the file are still under way: what the overlay shows of it for their sake has this content
        from now on, and the time that the file has now."""
        assert arrived.frozen is not None
        file = arrived.file
        try:
            time_ns = max(arrived.frozen.time_ns, self._overlay.get(file.ino).ctime_ns)
        except (NotFound, Refused):
            return  # removed, and the removal is under way
        operation = feed_pb2.TreeOperation(time_nanoseconds=time_ns)
        operation.set_content.inode = file.ino & NUMBER_MASK
        operation.set_content.content.CopyFrom(arrived.content)
        operation.set_content.mtime_nanoseconds = file.mtime_ns
        self._overlay.apply(CONTENT_SEQ, self._view.store(file.store_id), operation, time_ns)
        self._overlay.settle((CONTENT_SEQ,))
