"""A change that depends on a refused one is refused with it, so that a retry finds both in their order.

A refused change *blocks* some keys, and a later change depends on it if it *needs* one of them. The owner applies this
within a batch, and the writer's home between batches (docs/protocol/write-queue.md).

The writer's home goes on showing refused creates, links and contents, so programs go on building on them: those keys
are `LASTING`. The others bind only changes that were made before the refusal arrived. A user can therefore repeat a
refused removal, or remove files to get below a quota.
"""

import errno
from collections import defaultdict
from collections.abc import Container, Iterator, Sequence

from collective.catalog.commit.preconditions import CommitView, changed_inode, content_of, expectation_of
from collective.catalog.database.connection import Database
from collective.catalog.queries.reader import Reader
from collective.catalog.tree.operations import named_places
from collective.wire import feed_pb2, submit_pb2

Key = tuple[str | int, int | bytes]
"""(aspect, inode number), ("size", bytes), or (inode number of a folder, name)."""

LASTING = frozenset({"create", "link", "set_content"})
ROWS_PER_READ = 256  # 5 ms on the event loop
CLOCK_SLACK_SECONDS = 10  # a smaller step back is waited out
_REASON_PREFIX = "an earlier change was refused (see `collective pending`): "


def inodes_changed_by(operation: feed_pb2.TreeOperation) -> set[int]:
    """Without the folders in which it gives or takes names."""
    named = operation.create.inode or operation.link.inode or operation.unlink.inode or operation.rename.inode
    return {named or changed_inode(operation), operation.rename.replaced_inode} - {0}


def is_blocking(operation: feed_pb2.TreeOperation, outcome: submit_pb2.OperationOutcome) -> bool:
    """Whether this outcome blocks later changes. A stale removal or move does not: no retry would unblock them."""
    return outcome.outcome == submit_pb2.REFUSED and (
        _brings_file(operation) or outcome.errno in (errno.EACCES, errno.EDQUOT, errno.EPERM)
    )


def _brings_file(operation: feed_pb2.TreeOperation) -> bool:
    return operation.WhichOneof("change") in ("create", "set_content")


def _blocked_keys(operation: feed_pb2.TreeOperation) -> Iterator[Key]:
    kind = str(operation.WhichOneof("change"))
    for inode in inodes_changed_by(operation):
        yield "inode", inode
        if kind in LASTING:
            yield kind, inode
    for place in named_places(operation):
        yield from (place, ("names", place[0]))
    yield from ((one.link.parent, one.link.name) for one in operation.expectations if one.HasField("link"))
    if size_bytes := content_of(operation).size_bytes:
        yield "size", size_bytes


def _needed_keys(view: CommitView | None, operation: feed_pb2.TreeOperation) -> Iterator[Key]:
    for inode in inodes_changed_by(operation):
        yield from (("create", inode), ("inode", inode))
    for place in named_places(operation):
        yield from (("create", place[0]), place)
    if removed := operation.unlink.inode or operation.rename.replaced_inode:
        yield from (("link", removed), ("names", removed))
    if operation.rename.replaced_inode:
        yield "set_content", operation.rename.inode
    for expected in (one.content for one in operation.expectations if one.HasField("content")):
        yield from (("set_content", expected.inode), ("create", expected.inode), ("inode", expected.inode))
    # A file of a refused content's size may be the source of that copy. Other removals must pass: a database would
    # roll back a journal that stays.
    if view and operation.HasField("unlink") and (node := view.node(removed)):
        yield "size", node.size_bytes


def _refused_after(cause: str) -> submit_pb2.OperationOutcome:
    reason = _REASON_PREFIX + cause.removeprefix(_REASON_PREFIX)
    return submit_pb2.OperationOutcome(outcome=submit_pb2.REFUSED, reason=reason, errno=errno.EPERM)


class BatchRefusals:
    """The refused changes of one batch so far."""

    def __init__(self) -> None:
        self._reasons: dict[Key, str] = {}

    def note(self, operation: feed_pb2.TreeOperation, outcome: submit_pb2.OperationOutcome) -> None:
        if is_blocking(operation, outcome):
            self._reasons.update(dict.fromkeys(_blocked_keys(operation), outcome.reason))

    def refusal_of(
        self, view: CommitView | None, operation: feed_pb2.TreeOperation
    ) -> submit_pb2.OperationOutcome | None:
        """The outcome of a change that depends on one of them. No `view` if its writer must not learn file sizes."""
        for key in _needed_keys(view, operation) if self._reasons else ():
            if key in self._reasons:
                return _refused_after(self._reasons[key])
        return None


class QueuedRefusals:
    """An index of the refused changes in one DataStore's queue."""

    def __init__(self) -> None:
        self._rows: dict[Key, list[int]] = defaultdict(list)  # numbers, also of rows that were deleted since
        self._read_up_to = 0

    def read_again_from(self, number: int) -> None:
        """Note that a row may have been refused after later ones."""
        self._read_up_to = min(self._read_up_to, number - 1)

    def read_page(self, database: Database, store_id: bytes) -> bool:
        """Index the next refused rows; whether more may follow."""
        refused = "FROM staged WHERE feed_id = ? AND state = 'refused'"
        if self._rows and not database.has(f"SELECT 1 {refused} LIMIT 1", store_id):
            self._rows.clear()
        query = f"SELECT number, operation {refused} AND number > ? ORDER BY number LIMIT ?"
        rows = database.rows(query, store_id, self._read_up_to, ROWS_PER_READ)
        for number, raw in rows:
            change = database.decode(submit_pb2.StagedOperation, raw)
            if change.refused_nanoseconds or _brings_file(change.operation):  # earlier releases store no time
                for key in _blocked_keys(change.operation):
                    self._rows[key].append(number)
            self._read_up_to = number
        return len(rows) == ROWS_PER_READ

    def dependents(
        self, reader: Reader, store_id: bytes, changes: Sequence[submit_pb2.StagedOperation], *, now: float
    ) -> dict[int, submit_pb2.OperationOutcome]:
        """By index, the outcomes of the changes that depend on an indexed one, directly or through one of `changes`.
        `now` in seconds since 1970."""
        if not self._rows:
            return {}
        database, view = reader.database, CommitView(reader, reader.store(store_id))
        outcomes, batch, ids = {}, BatchRefusals(), {one.operation.id.random for one in changes}
        for index, operation in enumerate(one.operation for one in changes):
            if outcome := batch.refusal_of(view, operation) or self._refusal_of(database, view, operation, ids, now):
                outcomes[index] = outcome
                batch.note(operation, outcome)
        return outcomes

    def _refusal_of(
        self,
        database: Database,
        view: CommitView,
        operation: feed_pb2.TreeOperation,
        sent_again: Container[bytes],
        now: float,
    ) -> submit_pb2.OperationOutcome | None:
        """The newest earlier row of each key decides. A mount that got no answer sends refused changes again, and the
        sender those whose entry did not arrive."""
        query = (
            "SELECT random, reason, operation, number > (SELECT number FROM staged WHERE writer = ? AND random = ?)"
            " FROM staged WHERE number = ?"
        )
        for key in _needed_keys(view, operation):
            numbers = self._rows.get(key, [])
            for position in reversed(range(len(numbers))):
                if (row := database.row(query, operation.id.writer, operation.id.random, numbers[position])) is None:
                    del numbers[position]
                    continue
                random, reason, raw, is_later = row
                if random not in sent_again and not is_later:
                    refused_ns = database.decode(submit_pb2.StagedOperation, raw).refused_nanoseconds
                    if key[0] in LASTING or _was_made_before(operation.time_nanoseconds, refused_ns, now):
                        return _refused_after(reason)
                    break
        return None


def _was_made_before(made_ns: int, refused_ns: int, now: float) -> bool:
    """A refusal from before the clock was set back must not block new changes until the clock has caught up."""
    return made_ns < refused_ns and not made_ns < (now + CLOCK_SLACK_SECONDS) * 1e9 < refused_ns


class DiscardedChanges:
    """Rewrites the preconditions of the changes that follow discarded contents and links in one DataStore's queue."""

    def __init__(self) -> None:
        self._links: dict[int, feed_pb2.ExpectedLink] = {}  # by inode
        self._contents: dict[int, tuple[feed_pb2.ExpectedContent, feed_pb2.ExpectedContent]] = {}  # (before, after)

    def note(self, operation: feed_pb2.TreeOperation) -> None:
        """Take a discarded content or link, after `rebase`."""
        if operation.HasField("link"):
            link = operation.link
            self._links[link.inode] = feed_pb2.ExpectedLink(parent=link.parent, name=link.name, inode=link.inode)
            return
        inode, content = operation.set_content.inode, operation.set_content.content
        after = expectation_of(inode, content).content
        before = next((one.content for one in operation.expectations if one.content.inode == inode), after)
        self._contents[inode] = before, after

    def rebase(self, operation: feed_pb2.TreeOperation) -> bool:
        """Rewrite the next change in place; whether it may have changed.

        A change that overwrites or removes a discarded content now expects the content before that. A change that would
        lose data (remove a file whose other link was discarded, or replace a file by one whose content was) now expects
        the discarded change, so that the owner refuses it.
        """
        rename = operation.rename
        removed = operation.unlink.inode or rename.replaced_inode
        if lost := self._contents.pop(operation.set_content.inode, None) or self._contents.get(removed):
            before, after = lost
            for expectation in operation.expectations:
                if expectation.content == after:
                    expectation.content.CopyFrom(before)
        if link := self._links.get(removed):
            operation.expectations.insert(0, feed_pb2.Expectation(link=link))
        if moved := self._contents.get(rename.inode) if removed else None:
            operation.expectations.insert(0, feed_pb2.Expectation(content=moved[1]))
        return bool(lost or link or moved)
