"""Changes that another member, their owner, has committed, and that this home's database does not show yet.

A program that makes a folder there waits for the owner alone: the mount shows the folder from memory, until the
coordinator has noted it in the database, or its entry has arrived.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from dataclasses import dataclass

from collective.catalog.models import DataStore
from collective.catalog.tree.overlay import Overlay
from collective.mount.writeback.dirty_files import IN_FIRST_WRITE
from collective.wire import feed_pb2

LONGEST_SECONDS = 60.0  # then the database decides: another member may have undone the change, or the right to see it


@dataclass(frozen=True)
class _Shown:
    id: feed_pb2.OperationId
    until: float  # monotonic seconds


class CommittedChanges:
    """Shows them in `overlay`, under numbers below those of the journal. `has_change`: the database shows it."""

    def __init__(
        self, overlay: Overlay, has_change: Callable[[feed_pb2.OperationId], bool], now: Callable[[], float]
    ) -> None:
        self._overlay = overlay
        self.has_change = has_change
        self._now = now
        self._numbers = itertools.count(IN_FIRST_WRITE - 1, -1)  # that one is settled like a record of the journal
        self._shown: dict[int, _Shown] = {}

    def show(self, store: DataStore, operation: feed_pb2.TreeOperation) -> None:
        """Show a change from now on, unless the database does."""
        if self.has_change(operation.id):
            self.refresh()  # what is shown of earlier changes of that name would hide it
            return
        number = next(self._numbers)
        if not self._overlay.apply_promised(number, store, operation, operation.time_nanoseconds):
            self._shown[number] = _Shown(operation.id, self._now() + LONGEST_SECONDS)

    def refresh(self) -> None:
        """The database changed: leave to it what it shows."""
        now = self._now()
        over = [number for number, one in self._shown.items() if one.until < now or self.has_change(one.id)]
        self._overlay.settle(over)
        for number in over:
            del self._shown[number]
