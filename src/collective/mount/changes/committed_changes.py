"""Changes that another member, their owner, has committed, and that this home's database does not show yet.

A program that moves a folder there waits for the owner alone: the mount shows the change from memory, until the
coordinator has noted it in the database, or its entry has arrived. Meanwhile the journal has the change too, since
later records may build on it: after a crash the next mount shows it and sends it again, which the owner ignores.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from collective.catalog.models import DataStore
from collective.catalog.tree.overlay import Overlay
from collective.core.errors import CollectiveError
from collective.mount.journal.journal import Journal
from collective.wire import feed_pb2

LONGEST_SECONDS = 60.0  # then the database decides: another member may have undone the change, or the right to see it


@dataclass(frozen=True)
class _Shown:
    id: feed_pb2.OperationId
    until: float  # monotonic seconds


class CommittedChanges:
    """Shows them in `overlay`, under their seqs in `journal`. `has_change`: the database shows it."""

    def __init__(
        self,
        overlay: Overlay,
        journal: Journal,
        has_change: Callable[[feed_pb2.OperationId], bool],
        now: Callable[[], float],
    ) -> None:
        self._overlay = overlay
        self._journal = journal
        self.has_change = has_change
        self._now = now
        self._shown: dict[int, _Shown] = {}

    def show(self, store: DataStore, operation: feed_pb2.TreeOperation, *, of_directory: bool = False) -> None:
        """Show a change from now on, unless the database does."""
        if self.has_change(operation.id):
            self.refresh()  # what is shown of earlier changes of that name would hide it
            return
        number = self._journal.hold_committed(store.feed_id, operation, of_directory=of_directory)
        with suppress(CollectiveError):  # the change is committed, so the program must get no error
            self._journal.write_held()
        self._overlay.apply_promised(number, store, operation, operation.time_nanoseconds)
        self._shown[number] = _Shown(operation.id, self._now() + LONGEST_SECONDS)

    def refresh(self) -> None:
        """The database changed: leave to it what it shows."""
        now = self._now()
        if over := [number for number, one in self._shown.items() if one.until < now or self.has_change(one.id)]:
            self._settle(over)

    def close(self) -> None:
        """At an unmount, once everything that builds on them is sent: they must not count as unsent."""
        self._settle(list(self._shown))

    def _settle(self, numbers: list[int]) -> None:
        self._overlay.settle(numbers)
        for number in numbers:
            del self._shown[number]
        self._journal.settle(numbers)
        with suppress(CollectiveError):  # the disk: the next sync tries again
            self._journal.write_held()
