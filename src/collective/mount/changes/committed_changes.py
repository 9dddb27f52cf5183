"""Changes that another member has committed to its DataStore, and that this home's database does not show yet.

A program that moves a folder there waits for the owner alone: the mount shows the change from memory, until the
coordinator has noted it in the database, or its entry has arrived. Meanwhile the journal has the change too, since
later records may build on it: after a crash the next mount shows it and sends it again, which the owner ignores.
"""

from collections.abc import Callable

from collective.catalog import Reader
from collective.catalog.models import DataStore
from collective.catalog.tree.overlay import Overlay
from collective.mount.journal.journal import Journal
from collective.wire import feed_pb2

LONGEST_SECONDS = 60.0  # then the database decides: another member may have undone the change, or the right to see it


class CommittedChanges:
    """Shows such changes in `overlay`, under their seqs in `journal`, until `library` has them."""

    def __init__(self, overlay: Overlay, journal: Journal, library: Reader, now: Callable[[], float]) -> None:
        self._overlay = overlay
        self._journal = journal
        self.database = library.database
        self.has_change = library.has_change
        self._now = now
        self._shown: dict[int, tuple[feed_pb2.OperationId, float]] = {}  # by seq, each with its monotonic deadline

    def show(self, store: DataStore, operation: feed_pb2.TreeOperation, *, of_directory: bool = False) -> None:
        """Show a change from now on, unless the database does."""
        # The coordinator may write the change at any moment. A rename that met its own result below an overridden old
        # name would show the inode under both names.
        with self.database.read_transaction():
            if self.has_change(operation.id):
                self.refresh()  # what is shown of earlier changes of that name would hide it
                return
            seq = self._journal.hold_committed(store.feed_id, operation, of_directory=of_directory)
            self._overlay.apply_promised(seq, store, operation, operation.time_nanoseconds)
        self._shown[seq] = operation.id, self._now() + LONGEST_SECONDS
        self._journal.try_write_held()  # the change is committed, so the program must get no error

    def refresh(self) -> None:
        """Call it after the database changed: drops the changes that it shows now, and those that have expired."""
        now = self._now()
        if ended := [seq for seq, (change, until) in self._shown.items() if until < now or self.has_change(change)]:
            self._settle(ended)

    def close(self) -> None:
        """At an unmount, once everything that builds on them is sent: they must not count as unsent."""
        self._settle(list(self._shown))

    def _settle(self, seqs: list[int]) -> None:
        self._overlay.settle(seqs)
        for seq in seqs:
            del self._shown[seq]
        self._journal.settle(seqs)
        self._journal.try_write_held()
