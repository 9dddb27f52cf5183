"""How much of a DataStore is used, by its files and by earlier contents, and what its quotas leave.

files           as they are, up to the quota: a removed file frees its space at once
earlier ones    up to as much again; what they take beyond is not left for files
"""

import json
import stat
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from collective.catalog.database.connection import Database
from collective.catalog.models import DataStore, path_text
from collective.catalog.queries.earlier_contents import earlier_contents, member_of, small_earlier_bytes
from collective.catalog.queries.reader import Reader
from collective.catalog.tree.operations import RENAME_EXCHANGE
from collective.core.address import member_identity
from collective.core.printable import quote
from collective.core.sizes import format_size
from collective.wire import submit_pb2

FEW_ENTRIES = 16  # after which earlier contents are counted anew …
CONTENTS_PER_ENTRY = 100  # … or after one for so many of them: counting 100 takes a millisecond


class QuotaLeft(NamedTuple):
    """What a quota leaves. `is_spent`: even overwriting is refused, since that keeps the old content too. `message`:
    the error for a write that does not fit."""

    left_bytes: int
    quota_bytes: int
    message: str
    is_spent: bool

    def refuses(self, more_bytes: int) -> bool:
        """Whether a write that grows a file by `more_bytes` exceeds the quota; 0: an overwrite without growth."""
        return more_bytes > max(0, self.left_bytes) or (more_bytes == 0 and self.is_spent)


class FileUsage:
    """Plain bytes of existing files and their extended attributes, by creator; growth by another member is charged to
    that member. Recounted when `counted_state` has changed without a call of `note`."""

    def __init__(self) -> None:
        self._known: dict[bytes, tuple[object, dict[str, int]]] = {}  # by DataStore: its state, bytes by member

    def of(self, reader: Reader, store: DataStore) -> dict[str, int]:
        """A copy."""
        state = counted_state(reader, store)
        known = self._known.get(store.feed_id)
        if known is None or known[0] != state:
            known = self._known[store.feed_id] = (state, count_used(reader, store))
        return dict(known[1])

    def note(self, reader: Reader, store: DataStore, used: dict[str, int]) -> None:
        """What is used at this moment."""
        self._known[store.feed_id] = (counted_state(reader, store), used)


def counted_state(reader: Reader, store: DataStore) -> object:
    """All that `count_used` depends on: a key that arrives and a quota that is set do not move the feed's head."""
    feed = reader.feed(store.feed_id)
    return feed and (feed.head.hash, feed.opened_seq, store.store_number, bool(store.limits.member_quotas))


def count_used(reader: Reader, store: DataStore, inodes: Iterable[int] | None = None) -> Counter[str]:
    """What `FileUsage` keeps, of all inodes or of these."""
    which = "" if inodes is None else " AND i.number IN (SELECT value FROM json_each(?))"
    values = (store.store_number,) if inodes is None else (store.store_number, json.dumps(list(inodes)))
    files = f"FROM inodes i WHERE i.store = ?{which} AND (i.mode & {stat.S_IFMT(0xFFFF)}) = {stat.S_IFREG}"
    rows = reader.database.rows(f"SELECT creator, total(size_bytes) {files} GROUP BY creator", *values)
    rows += reader.database.rows(
        "SELECT i.creator, total(length(x.name) + length(x.value)) FROM xattrs x"
        f" JOIN inodes i ON i.store = x.store AND i.number = x.inode WHERE x.store = ?{which} GROUP BY i.creator",
        *values,
    )
    if store.limits.member_quotas:
        rows += _grown_by_others(reader, store, files, *values)
    used = Counter[str]()
    for member, total in rows:
        used[member] += int(total)
    return used


def note_overwritten(database: Database, store_id: bytes, sizes: Mapping[int, int]) -> None:
    """Record the sizes (inode -> bytes) of files before a member other than the creator overwrites them. They are
    needed once the earlier contents are released."""
    if sizes:
        database.execute_many(
            "INSERT OR REPLACE INTO overwritten_sizes VALUES (?, ?, ?)",
            [(store_id, inode, size) for inode, size in sizes.items()],
        )


def _grown_by_others(reader: Reader, store: DataStore, files: str, *values: object) -> list[tuple[Any, ...]]:
    """Corrections (member, bytes) for files that are larger than their creators last wrote them, where that size is
    known: the growth is charged to the last writer. `files`: the clauses that select them, with these `values`."""
    found: list[tuple[Any, ...]] = []
    for creator, actor, size, before in reader.database.rows(
        "SELECT i.creator, i.content_actor, i.size_bytes, coalesce((SELECT h.size_bytes FROM history h"
        " WHERE h.store = i.store AND h.inode = i.number AND h.actor LIKE '%@' || i.creator"
        " ORDER BY h.change DESC LIMIT 1), (SELECT o.size_bytes FROM overwritten_sizes o"
        " WHERE o.feed_id = ? AND o.inode = i.number))"
        f" {files} AND i.content_actor LIKE '%@%' AND i.content_actor NOT LIKE '%@' || i.creator",
        store.feed_id,
        *values,
    ):
        more = float(max(0, size - before)) if before is not None else 0.0
        found += [(creator, -more), (member_of(actor), more)]
    return found


class HistoryUsage:
    """Bytes of earlier contents, by writer. Counted now and then, and before a change is refused for them."""

    def __init__(self) -> None:
        self._known: dict[bytes, tuple[bytes, int, dict[str, int]]] = {}  # by DataStore: head's hash, next count, bytes

    def of(self, reader: Reader, store: DataStore, *, exactly: bool = True) -> dict[str, int]:
        """Bytes by member domain. Reads all earlier contents at times."""
        head = reader.head(store.feed_id)
        known = self._known.get(store.feed_id)
        if known is None or (known[0] != head.hash and (exactly or head.seq >= known[1])):
            found, count = small_earlier_bytes(reader, store), 0
            for content in earlier_contents(reader, store):
                count += 1
                found[content.member] += content.size_bytes
            again = head.seq + max(FEW_ENTRIES, count // CONTENTS_PER_ENTRY)
            known = self._known[store.feed_id] = (head.hash, again, found)
        return known[2]

    def quota_left(
        self, reader: Reader, store: DataStore, used: dict[str, int], member: str, more_bytes: int = 0
    ) -> QuotaLeft | None:
        """What a member that wants to add `more_bytes` may still add to a DataStore; None: no quota counts for it."""
        if not store.limits.quota_bytes and not store.limits.member_quotas.get(member):
            return None
        left = quota_left(store, used, member, self.of(reader, store, exactly=False))
        if left is not None and (left.is_spent or more_bytes > left.left_bytes):
            left = quota_left(store, used, member, self.of(reader, store))
        return left


def count_for(reader: Reader, store: DataStore, member: str) -> tuple[dict[str, int], dict[str, int]]:
    """`used` and `earlier` for a member's `quota_left`. Earlier contents are counted only if the sum of their sizes,
    which is far quicker to get, says that they may matter."""
    used = count_used(reader, store)
    most = reader.database.value("SELECT total(size_bytes) FROM history WHERE store = ?", store.store_number)
    may_matter = quota_left(store, used, member, {member: int(most)}) != quota_left(store, used, member, {})
    return used, HistoryUsage().of(reader, store) if may_matter else {}


def count_queued(reader: Reader, store: DataStore) -> tuple[Counter[str], Counter[str]]:
    """What this home's write queue will add to `used` and to `earlier`, by member. An estimate: it leaves out extended
    attributes, and contents that are overwritten or replaced, since those may share chunks with the next."""
    sizes: dict[int, int] = {}  # by inode
    links, unlinked = Counter[int](), set[int]()  # names given less names taken; inodes that lose one by unlink
    query = (
        "SELECT operation FROM staged s WHERE feed_id = ? AND state <> 'refused' AND NOT EXISTS"
        " (SELECT 1 FROM operations o WHERE o.writer = s.writer AND o.random = s.random) ORDER BY number"
    )
    with reader.database.each(query, store.feed_id) as rows:
        for (raw,) in rows:
            change = reader.database.decode(submit_pb2.StagedOperation, raw).operation
            if (written := change.create if change.HasField("create") else change.set_content).inode:
                sizes[written.inode] = written.content.size_bytes
            elif change.HasField("link"):
                links[change.link.inode] += 1
            elif not change.rename.flags & RENAME_EXCHANGE:
                links[change.unlink.inode or change.rename.replaced_inode] -= 1
                unlinked.add(change.unlink.inode)
    query = "SELECT number, size_bytes, creator, link_count FROM inodes WHERE store = ? AND number IN ({})"
    inodes = [*sizes.keys() | links.keys()]
    committed = {row[0]: row[1:] for row in reader.database.rows_in(query, store.store_number, ids=inodes)}
    used, earlier = Counter[str](), Counter[str]()
    for inode in inodes:
        before, creator, link_count = committed.get(inode, (0, reader.own_domain, 1))
        size_bytes = sizes.get(inode, before)
        if link_count + links[inode] <= 0:
            earlier[creator] += size_bytes if inode in unlinked else 0
            size_bytes = 0
        used[reader.own_domain if size_bytes > before else creator] += size_bytes - before
    return used, earlier


def quota_left(store: DataStore, used: dict[str, int], member: str, earlier: dict[str, int]) -> QuotaLeft | None:
    """How much a member may still add to a DataStore; None: no quota counts for it."""
    path = path_text(store.path)
    found: list[QuotaLeft] = []
    if store.limits.quota_bytes:
        total = sum(used.values())
        found.append(_left(store.limits.quota_bytes, total, sum(earlier.values()), path, path, "--quota SIZE"))
    quota = store.limits.member_quotas.get(member, 0)
    if quota:
        name = member_identity(member)
        taken = used.get(member, 0), earlier.get(member, 0)
        found.append(_left(quota, *taken, f"{name} in {path}", path, f"--quota-for {name} SIZE"))
    return min(found, key=lambda left: (not left.is_spent, left.left_bytes), default=None)


def _left(quota: int, used: int, earlier: int, whose: str, path: str, option: str) -> QuotaLeft:
    address = quote(path)
    for_all = 2 * quota - used - earlier
    left = min(quota - used, for_all)
    message = f"the quota of {whose} is {format_size(quota)}, of which {format_size(max(0, left))} are left;"
    if for_all < quota - used:
        message += (
            f" removed files and earlier versions take {format_size(earlier)}. Let the owner raise it:"
            f" collective datastore set {address} {option}; or delete them for good, if none is needed:"
            f" collective trash empty {address} --versions"
        )
    else:
        or_remove = "remove files there, or " if used else ""
        message += f" {or_remove}let the owner raise it: collective datastore set {address} {option}"
    return QuotaLeft(left, quota, message, for_all <= 0)


def earlier_bytes(reader: Reader, store: DataStore, usage: HistoryUsage) -> int:
    """Bytes of all earlier contents that are kept; where names cannot be read, of all that is not released."""
    if store.readable:
        return sum(usage.of(reader, store).values())
    query = "SELECT total(size_bytes) FROM versions WHERE feed_id = ? AND NOT released"
    return int(reader.database.value(query, store.feed_id))
