"""Changes to a file or folder whose create was refused are refused with it, and so stay with it at their writer.

The owner does not know that inode: it would keep a content without its name, and a file without its folder.

Likewise a file whose content was refused replaces no other by a rename. That is how editors and rsync save, and the
owner would have an empty file in place of the old one.
"""

from __future__ import annotations

import errno
from collections.abc import Sequence

from collective.catalog.commit.preconditions import new_name
from collective.catalog.database.connection import Database
from collective.wire import feed_pb2, submit_pb2

ROWS_PER_READ = 1024  # 4 MiB of inline contents
_NOT_CREATED = "its file or folder could not be created: "
NOT_WRITTEN = "the new content was refused: "


def needed_inode(operation: feed_pb2.TreeOperation) -> int:
    """The folder in which a change gives a name, or the file whose content it sets; else 0."""
    place = new_name(operation)
    return place[0] if place is not None else operation.set_content.inode


def replacing_inode(operation: feed_pb2.TreeOperation) -> int:
    """The file that a rename puts in the place of another; else 0."""
    return operation.rename.inode if operation.rename.replaced_inode else 0


def refused_with_create(cause: str, prefix: str = _NOT_CREATED) -> submit_pb2.OperationOutcome:
    """The outcome of a change whose needed create, or content (`NOT_WRITTEN`), was refused because of `cause`."""
    reason = prefix + cause.removeprefix(_NOT_CREATED)
    return submit_pb2.OperationOutcome(outcome=submit_pb2.REFUSED, reason=reason, errno=errno.EPERM)


class RefusedCreates:
    """An index by inode of the refused creates and contents in one DataStore's queue. Each row is read once."""

    def __init__(self) -> None:
        self._rows: dict[int, int] = {}  # inode, of a content ~inode -> number of the row, which may be deleted
        self._read_up_to = 0

    def read_again_from(self, number: int) -> None:
        """Note that a row may have been refused after later ones."""
        self._read_up_to = min(self._read_up_to, number - 1)

    def dependents(
        self, database: Database, store_id: bytes, changes: Sequence[submit_pb2.StagedOperation]
    ) -> dict[int, submit_pb2.OperationOutcome]:
        """By index, the outcomes of the changes that need a refused create, directly or through one of `changes`."""
        self._update(database, store_id)
        outcomes = {}
        created: dict[int, str | None] = {}  # by `changes`: why that is refused, if it is
        for index, one in enumerate(changes if self._rows else ()):
            needed = needed_inode(one.operation)
            cause = created[needed] if needed in created else self._reason(database, needed)
            if cause is not None:
                outcomes[index] = refused_with_create(cause)
            elif (cause := self._reason(database, ~replacing_inode(one.operation))) is not None:
                outcomes[index] = refused_with_create(cause, NOT_WRITTEN)
            if one.operation.create.inode:
                created[one.operation.create.inode] = cause
        return outcomes

    def _reason(self, database: Database, inode: int) -> str | None:
        query = "SELECT reason FROM staged WHERE number = ?"
        return database.value(query, self._rows[inode]) if inode in self._rows else None

    def _update(self, database: Database, store_id: bytes) -> None:
        refused = "FROM staged WHERE feed_id = ? AND state = 'refused'"
        if self._rows and not database.has(f"SELECT 1 {refused} LIMIT 1", store_id):
            self._rows.clear()
        query = f"SELECT number, operation {refused} AND number > ? ORDER BY number"
        for rows in database.batches(query, store_id, after=(self._read_up_to,), size=ROWS_PER_READ):
            for number, raw in rows:
                operation = submit_pb2.StagedOperation.FromString(raw).operation
                if operation.create.inode or operation.set_content.inode:
                    self._rows[operation.create.inode or ~operation.set_content.inode] = number
                self._read_up_to = number
