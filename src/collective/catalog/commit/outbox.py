"""Changes on their way to the owner of their DataStore: the writer's side (docs/protocol/write-queue.md).

A change that another member has to commit is kept in the table `staged` until its entry came back by the feed and is
applied, in that very transaction (catalog/state/stores). Until then this home shows it (queries/joined_tree) and holds
its content. While own feeds are unverified after a rollback (catalog/feeds/rollback_check) this home's own
DataStores are written to in the same way: the owner cannot commit just now.

    waiting   not sent, or sent and not answered
    done      the owner has it in its feed; the entry is on its way here
    refused   the owner will not do it; stays, readable and listed, until retried or discarded (a removal, a move or
              attributes that were refused are listed until the file is gone, and what the owner has is shown again,
              unless the owner was removed)

What this home, as the owner, refuses of its own mounts' changes is kept here as refused too: the program's call
succeeded long ago, so the user must be able to find the change.
"""

import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cache
from operator import itemgetter
from typing import Protocol

from collective.catalog.commit.dependencies import LASTING, DiscardedChanges, is_blocking
from collective.catalog.commit.preconditions import changed_inode
from collective.catalog.commit.queued_files import QueuedFiles
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.holdings import put_pages
from collective.catalog.models import DataStore
from collective.catalog.queries.joined_tree import JoinedTree
from collective.catalog.state.validation import ID_BYTES
from collective.catalog.tree.namespace import located
from collective.catalog.tree.operations import named_places
from collective.core.errors import Full, NotFound, Refused, names_removal
from collective.core.sizes import MIB, by_size
from collective.wire import control_pb2, feed_pb2, submit_pb2

Change = submit_pb2.StagedOperation
Outcome = submit_pb2.OperationOutcome
MAX_QUEUED_PER_STORE = 1_000_000  # each takes 250 to 1,000 bytes of memory in a process that looks at its file
PENDING_LISTED = 1000  # of each state
PENDING_LOOKAHEAD = 10_000  # changes past the listed ones whose renames `pending` follows: 0.3 s
REFUSED_PER_PAGE = 256  # that one round of the sender compares with the tree: a few milliseconds
MAX_BATCH_BYTES = 4 * MIB  # of the changes that are sent with one call
WAITING, DONE, REFUSED = "waiting", "done", "refused"
_REFUSED_AFTER = f"FROM staged WHERE feed_id = ? AND state = '{REFUSED}' AND number > ? ORDER BY number"
_IN_STATE = "FROM staged INDEXED BY staged_by_store WHERE feed_id IN (SELECT feed_id FROM datastores) AND state = ?"
_DELETE = "DELETE FROM staged WHERE number = ?"
# an upper bound that reads two rows; a count reads all
_QUEUED_AT_MOST = "SELECT coalesce((SELECT max(number) FROM staged) - (SELECT min(number) FROM staged) + 1, 0)"


@dataclass(frozen=True)
class QueuedRow:
    """One change as it is sent; `number` is its name here."""

    number: int
    change: Change


def enqueue(writer: FeedWriter, store_id: bytes, changes: Sequence[Change], *, now: float) -> list[int]:
    """Keep changes for the owner, in order; their numbers here. Queueing the same id again is the same row.

    A change that is in the feed here already is not queued again: its number is 0. `now` in seconds since 1970.
    Raises: Refused (a change without id), Full.
    """
    with writer.database.change():
        store = writer.reader.store(store_id)
        count = writer.database.value(_QUEUED_AT_MOST)
        if count + len(changes) > MAX_QUEUED_PER_STORE:
            count = writer.database.value("SELECT count(*) FROM staged WHERE feed_id = ?", store_id)
        if count + len(changes) > MAX_QUEUED_PER_STORE:
            raise Full(f"{count} changes wait for {store.owner} already", "see what is pending: collective pending")
        return _add_rows(writer, store_id, changes, now)


def enqueue_committed(
    writer: FeedWriter,
    store_id: bytes,
    changes: Sequence[Change],
    outcomes: Sequence[Outcome],
    *,
    now: float,
) -> None:
    """Show changes that the owner has committed until their entry comes, unless it is here. May be repeated.

    Until that entry arrives, only these rows keep the chunks on this home's nodes.
    """
    for one, outcome in zip(changes, outcomes, strict=True):
        one.promised = outcome.outcome == submit_pb2.APPLIED
    with writer.database.change():
        note_outcomes(writer, enqueue(writer, store_id, changes, now=now), outcomes, now=now)


def keep_refused(writer: FeedWriter, store_id: bytes, refused: Sequence[tuple[Change, Outcome]], *, now: float) -> None:
    """Keep changes that will not be committed, and why. May be repeated. `now` in seconds since 1970."""
    changes, outcomes = zip(*refused, strict=True)
    with writer.database.change():
        note_outcomes(writer, _add_rows(writer, store_id, changes, now), outcomes, now=now)


def _add_rows(writer: FeedWriter, store_id: bytes, changes: Sequence[Change], now: float) -> list[int]:
    """As `enqueue`, without a limit; inside a change."""
    database, own = writer.database, writer.own_domain
    randoms = [one.operation.id.random for one in changes]
    if any(one.operation.id.writer != own for one in changes) or any(len(one) != ID_BYTES for one in randoms):
        raise Refused("a change without an id of this home cannot be queued")
    applied = "SELECT random, 0 FROM operations WHERE writer = ? AND random IN ({})"
    queued = "SELECT random, number FROM staged WHERE writer = ? AND random IN ({})"
    numbers = dict(database.rows_in(applied, own, ids=randoms) + database.rows_in(queued, own, ids=randoms))
    added: dict[bytes, Change] = {}
    rows = []
    for random, one in zip(randoms, changes, strict=True):
        if random not in numbers and random not in added:
            added[random] = one
            layout = one.layout if one.HasField("layout") else None
            raw = Change(operation=one.operation, promised=one.promised, layout=layout).SerializeToString()
            size = len(raw) + sum(map(len, one.pages)) + sum(map(len, one.key_pages))
            rows.append((store_id, own, random, WAITING, int(now * 1000), size, one.layout.version_id or None, raw))
    database.execute_many(
        "INSERT INTO staged (feed_id, writer, random, state, since_ms, size_bytes, version_id, operation)"
        " VALUES (?, ?, ?, ?, ?, ?, ?, ?)",
        rows,
    )
    numbers.update(database.rows_in(queued, own, ids=[*added]))
    keep_pages(writer, added.values())
    note_queued(writer)
    return [numbers[random] for random in randoms]


def keep_pages(writer: FeedWriter, changes: Iterable[Change]) -> None:
    """Store the pages that changes bring with their layouts, under the names that these give them."""
    pages: dict[bytes, bytes] = {}
    for one in changes:
        if one.HasField("layout"):
            pages.update(zip([*one.layout.pages, *one.layout.key_pages], [*one.pages, *one.key_pages], strict=True))
    put_pages(writer, pages)


def note_queued(writer: FeedWriter) -> None:
    """Raise the counters, so that readers reload the queue."""
    writer.database.execute("UPDATE meta SET value = value + 1 WHERE key IN ('staged', 'changes')")


def stores_with_work(writer: FeedWriter, *, refused: bool = False) -> list[bytes]:
    """The DataStores with changes that wait to be sent; or those with `refused` ones."""
    return writer.database.column(
        "SELECT feed_id FROM datastores d WHERE EXISTS (SELECT 1 FROM staged WHERE feed_id = d.feed_id AND state = ?)",
        REFUSED if refused else WAITING,
    )


def queued_versions(writer: FeedWriter) -> list[tuple[bytes, bytes]]:
    """(store, version) that queued changes bring, also refused ones."""
    return writer.database.rows("SELECT DISTINCT feed_id, version_id FROM staged WHERE version_id IS NOT NULL")


def has_work(writer: FeedWriter, store_id: bytes, *, refused: bool = False) -> bool:
    """Whether a change waits to be sent, which later ones must not overtake; with `refused`, or one was refused."""
    states = WAITING, REFUSED if refused else WAITING  # in one query: a waiting change may be refused between two
    query = "SELECT 1 FROM staged WHERE feed_id = ? AND state IN (?, ?) LIMIT 1"
    return writer.database.has(query, store_id, *states)


def awaits_entry(writer: FeedWriter, store_id: bytes) -> bool:
    """Whether the owner has done a change whose entry has not arrived."""
    return writer.reader.has_queued(store_id, DONE)


def queued_batch(writer: FeedWriter, store_id: bytes, limit: int = 256) -> list[QueuedRow]:
    """The next changes to be sent, in order, complete with their pages; at least one when there is any."""
    rows = writer.database.rows(
        "SELECT number, size_bytes, operation FROM staged WHERE feed_id = ? AND state = ? ORDER BY number LIMIT ?",
        store_id,
        WAITING,
        limit,
    )
    fitting = next(by_size(rows, itemgetter(1), MAX_BATCH_BYTES), [])
    batch = [QueuedRow(number, writer.database.decode(Change, raw)) for number, _, raw in fitting]
    versions = [row.change for row in batch if row.change.HasField("layout")]
    names = [name for one in versions for name in (*one.layout.pages, *one.layout.key_pages)]
    pages = writer.reader.pages(names)
    if missing := [name for name in names if name not in pages]:
        raise NotFound(f"page {missing[0].hex()[:12]} of a queued version is missing here")
    for one in versions:
        one.pages.extend([pages[name] for name in one.layout.pages])
        one.key_pages.extend([pages[name] for name in one.layout.key_pages])
    return batch


def note_outcomes(writer: FeedWriter, numbers: Sequence[int], outcomes: Sequence[Outcome], *, now: float) -> None:
    """Record the owner's answer to a batch. May be repeated. `now` in seconds since 1970.

    A committed change stays queued until its entry is applied here. If this home cannot decrypt the feed, that never
    happens, so the row is deleted at once.
    """
    statement = "UPDATE staged SET state = ?, reason = ?, shown = shown AND ?, operation = ? WHERE number = ?"
    database, store_of = writer.database, cache(writer.reader.store)
    done = defaultdict[str, list[int]](list)  # by reason
    with database.change():
        feeds = dict(database.rows_in("SELECT number, feed_id FROM staged WHERE number IN ({})", ids=numbers))
        for number, outcome in dict(zip(numbers, outcomes, strict=True)).items():
            if number not in feeds:
                continue
            if outcome.outcome in (submit_pb2.REFUSED, submit_pb2.MISSED):
                raw = database.value("SELECT operation FROM staged WHERE number = ?", number)
                change = database.decode(Change, raw)
                change.promised = False  # no reservation lasts until a retry
                change.refused_nanoseconds = int(now * 1e9) if is_blocking(change.operation, outcome) else 0
                # an adopter gets all of these, so later changes have to be made on top of them
                awaits_adopter = names_removal(outcome.reason, store_of(feeds[number]).owner)
                shown = awaits_adopter or change.operation.WhichOneof("change") in LASTING
                database.execute(statement, REFUSED, outcome.reason, shown, change.SerializeToString(), number)
            elif outcome.outcome in (submit_pb2.APPLIED, submit_pb2.CONFLICT):
                if store_of(feeds[number]).readable:
                    done[outcome.reason].append(number)
                else:
                    database.execute(_DELETE, number)
        for reason, alike in done.items():
            database.execute_in("UPDATE staged SET state = ?, reason = ? WHERE number IN ({})", DONE, reason, ids=alike)
        note_queued(writer)


def send_again(writer: FeedWriter, store_id: bytes) -> int:
    """Requeue committed changes whose entries have not arrived, since the owner's database may have been restored; how
    many.

    Sending twice changes nothing, so this is safe whenever the owner reconnects.
    """
    statement = "UPDATE staged SET state = ? WHERE feed_id = ? AND state = ?"
    return writer.database.execute(statement, WAITING, store_id, DONE)


def pending(writer: FeedWriter, limit: int = PENDING_LISTED) -> list[control_pb2.PendingChange]:
    """What waits and what was refused, up to `limit` of each; the oldest first.

    Only refused changes are worth reading a long queue to its end: a user has to find their files.
    """
    query = f"SELECT number, feed_id, state, reason, since_ms, operation {_IN_STATE} ORDER BY number LIMIT ?"
    waiting, refused = (writer.database.rows(query, state, limit) for state in (WAITING, REFUSED))
    tree, up_to = writer.reader.tree, math.inf
    if waiting and not refused:
        tree = JoinedTree(writer.reader, up_to := waiting[-1][0] + PENDING_LOOKAHEAD)
    unshown = cache(lambda feed_id: QueuedFiles(writer.reader, writer.reader.store(feed_id), up_to))
    listed = []
    for number, feed_id, state, reason, since, raw in sorted(waiting + refused):
        store = writer.reader.store(feed_id)
        operation = writer.database.decode(Change, raw).operation
        change = control_pb2.PendingChange(
            number=number,
            store_id=feed_id,
            owner=store.owner,
            path=changed_path(tree if store.readable and not store.is_deleted else unshown(feed_id), store, operation),
            change=change_word(operation),
            state=state,
            reason=reason,
            staged_milliseconds=since,
        )
        listed.append(change)
    return listed


def pending_reply(writer: FeedWriter) -> control_pb2.ListPendingReply:
    """What `pending` lists, and how many changes it leaves out."""
    changes, query = pending(writer), f"SELECT max(0, count(*) - {PENDING_LISTED}) {_IN_STATE}"
    waiting, refused = (writer.database.value(query, state) for state in (WAITING, REFUSED))
    return control_pb2.ListPendingReply(changes=changes, unlisted_waiting=waiting, unlisted_refused=refused)


def pending_totals(writer: FeedWriter) -> list[tuple[str, str, int, int, str]]:
    """(owner, state, changes, time of the oldest in milliseconds, reason of the newest) of all that is pending."""
    return writer.database.rows(
        "SELECT t.owner, t.state, t.changes, o.since_ms, n.reason FROM"
        " (SELECT owner, state, count(*) changes, min(s.number) oldest, max(s.number) newest FROM staged s"
        " JOIN datastores USING (feed_id) WHERE state <> ? GROUP BY 1, 2) t"
        " JOIN staged o ON o.number = oldest JOIN staged n ON n.number = newest ORDER BY 1, 2",
        DONE,
    )


_WORDS = {
    "create": "create",
    "link": "link",
    "unlink": "remove",
    "rename": "rename",
    "set_attributes": "attributes",
    "set_xattr": "attributes",
    "set_content": "write",
}


class PathLookup(Protocol):
    """A tree that knows the path of an inode."""

    def path_of(self, store: DataStore, number: int) -> bytes: ...


def change_word(operation: feed_pb2.TreeOperation) -> str:
    """What kind of change it is, for people."""
    return _WORDS.get(operation.WhichOneof("change") or "", "change")


def changed_path(tree: PathLookup, store: DataStore, operation: feed_pb2.TreeOperation) -> bytes:
    """The path in the joined tree of what an operation makes, moves, removes or changes."""
    if places := named_places(operation):
        parent, name = places[-1]
        return tree.path_of(store, parent) + b"/" + name
    return tree.path_of(store, changed_inode(operation))


def needless_changes(writer: FeedWriter, store: DataStore, after: int = 0) -> list[int]:
    """Refused changes that need no decision: attributes, names and removals of files that are gone. Reads one page of
    refused changes, past the number `after`.

    Empty while changes wait, since a file that one of them removes comes back if that is refused too; and in a deleted
    DataStore, where all files look gone.
    """
    query = f"SELECT number, shown, operation {_REFUSED_AFTER} LIMIT ?"
    before = writer.reader.counters().queue
    if not store.readable or store.is_deleted or has_work(writer, store.feed_id):
        return []
    rows = writer.database.rows(query, store.feed_id, after, REFUSED_PER_PAGE)
    needless = [number for number, shown, raw in rows if not shown and _is_of_a_gone_file(writer, store, raw)]
    return needless if writer.reader.counters().queue == before else []


def next_refused_page(writer: FeedWriter, store: DataStore, after: int) -> int:
    """The `after` of the next page of refused changes; 0 when this is the last."""
    query = f"SELECT number {_REFUSED_AFTER} LIMIT 1 OFFSET ?"
    return writer.database.value(query, store.feed_id, after, REFUSED_PER_PAGE - 1) or 0


def _is_of_a_gone_file(writer: FeedWriter, store: DataStore, raw: bytes) -> bool:
    operation = writer.database.decode(Change, raw).operation
    try:
        writer.reader.tree.get(located(store, getattr(operation, str(operation.WhichOneof("change"))).inode))
    except NotFound:
        return True
    return False


def retry_refused(writer: FeedWriter) -> int:
    """Queue all refused changes again, in their order among the others; how many there were."""
    database = writer.database
    with database.change():
        ((count, first),) = database.rows("SELECT count(*), min(number) FROM staged WHERE state = ?", REFUSED)
        if count:
            database.execute("UPDATE staged SET state = ?, reason = '', shown = 1 WHERE number >= ?", WAITING, first)
            renumber(writer, first)
        return int(count)


def renumber(writer: FeedWriter, first: int) -> None:
    """Give the rows from `first` on new numbers, since readers of the queue read each number once. Inside a change."""
    shift = writer.database.value("SELECT seq + 1 - ? FROM sqlite_sequence WHERE name = 'staged'", first)
    writer.database.execute("UPDATE staged SET number = number + ? WHERE number >= ?", shift, first)
    writer.database.execute("UPDATE sqlite_sequence SET seq = seq + ? WHERE name = 'staged'", shift)
    note_queued(writer)


def discard(writer: FeedWriter, numbers: Iterable[int]) -> int:
    """Drop those of these changes that are refused, for good; how many there were. All others stay."""
    database, kinds = writer.database, {}
    with database.change():
        for number in numbers:
            if raw := database.value("SELECT operation FROM staged WHERE number = ? AND state = ?", number, REFUSED):
                kinds[number] = database.decode(Change, raw).operation.WhichOneof("change")
        if built_on := {number for number, kind in kinds.items() if kind in ("link", "set_content")}:
            _rebase_later_changes(writer, built_on)
        for number in kinds:
            database.execute(_DELETE, number)
        if kinds:
            note_queued(writer)
        return len(kinds)


def _rebase_later_changes(writer: FeedWriter, discarded: set[int]) -> None:
    stores: dict[bytes, DiscardedChanges] = defaultdict(DiscardedChanges)
    query = "SELECT number, feed_id, operation FROM staged WHERE state <> ? AND number > ? ORDER BY number"
    for rows in writer.database.batches(query, DONE, after=(min(discarded) - 1,), size=REFUSED_PER_PAGE):
        for number, store_id, raw in rows:
            change = writer.database.decode(Change, raw)
            is_rebased = stores[store_id].rebase(change.operation)
            if number in discarded:
                stores[store_id].note(change.operation)
            elif is_rebased:
                statement = "UPDATE staged SET operation = ? WHERE number = ?"
                writer.database.execute(statement, change.SerializeToString(), number)
