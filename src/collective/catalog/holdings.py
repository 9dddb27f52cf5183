"""Which homes hold which versions: the statements of this home, and the copies that its own DataStores lack."""

import json
import math
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence, Set

from collective.catalog.feeds.followers import followers_without_snapshot
from collective.catalog.feeds.missing_snapshots import lacks_snapshot
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.models import DataStore, HeldHere, MissingCopy
from collective.catalog.state.stores import SNAPSHOT_COPIES
from collective.core.errors import NotFound
from collective.core.spool import Spool
from collective.wire import feed_pb2

EXCEPTIONS_INLINE = 64  # in a statement's legacy form, for releases that do not read version ids
NAMES_PER_STATEMENT = 16_384  # 300 KiB of an entry
BROKEN_NAMED = 256  # lost versions of this home's writing that the legacy form lists: each statement repeats them
MISSING_SEARCHED = 4096  # rows searched for exceptions while no member needs the legacy form: 7 ms a statement
LOST_PER_QUERY = 1024  # a repair keeps so many in memory for each holder
ANY_NUMBER = 1 << 30  # of copies
FIRST_HOSTS = 2  # at least so many hosts acknowledge new entries promptly
STATEMENT_SECONDS = 1.0  # between two statements about a DataStore: each is an entry here and a commit everywhere …
FURTHER_SECONDS = 10.0  # … and at those hosts for which no writer waits

# a version that a file has, or had and can have again; hosts cannot see that and count every one not released
LIVE = (
    "(EXISTS (SELECT 1 FROM inodes i WHERE i.version_id = v.version_id AND i.store = f.tree)"
    " OR EXISTS (SELECT 1 FROM history y WHERE y.version_id = v.version_id AND y.store = f.tree)"
    " OR EXISTS (SELECT 1 FROM snapshots s WHERE s.feed = f.id"
    " AND v.version_id IN (s.public_version, s.sealed_version)))"
)
SNAPSHOT_VERSIONS = "SELECT public_version FROM snapshots UNION ALL SELECT sealed_version FROM snapshots"
# whether this home (?1) states that it holds a version v; its writer does so implicitly (docs/protocol/feeds.md)
STATED_HERE = (
    "coalesce((SELECT s.held FROM stated_copies s WHERE s.feed_id = v.feed_id AND s.domain = ?1"
    " AND s.version_id = v.version_id), v.writer = ?1)"
)
_OTHER_HOLDERS = (
    "FROM copies c JOIN members o ON o.domain = c.domain AND NOT o.removed WHERE c.feed_id = v.feed_id"
    " AND c.version_id = v.version_id AND c.held AND c.domain <> ?1"
)
_HELD_BY_OTHERS = f"SELECT 1 {_OTHER_HOLDERS}"
# whether a member holds a version v: not this home (?1), nor one in the JSON list ?2
HELD_ELSEWHERE = f"EXISTS ({_HELD_BY_OTHERS} AND c.domain NOT IN (SELECT value FROM json_each(?2)))"
# whether a member that is not in the JSON list ?2 holds a version v in the DataStore ?4, which has adopted it
_HELD_IN_SUCCESSOR = (
    "EXISTS (SELECT 1 FROM copies c JOIN members o ON o.domain = c.domain AND NOT o.removed WHERE c.feed_id = ?4"
    " AND c.version_id = v.version_id AND c.held AND c.domain NOT IN (SELECT value FROM json_each(?2)))"
)
# whether a version v is placed on this home (?1)
PLACED_HERE = (
    "EXISTS (SELECT 1 FROM placements p WHERE p.feed_id = v.feed_id AND p.version_id = v.version_id AND p.domain = ?1)"
)
# placed here, or held without a placement: pinned, popular, or not given up yet
_KEPT_HERE = (
    f"({PLACED_HERE} OR EXISTS (SELECT 1 FROM held h WHERE h.feed_id = v.feed_id AND h.version_id = v.version_id))"
)
# A version that a third home got while the owner was full counts as lost at the owner: its writer may be gone by now.
# So does one that the owner never got from a writer that was removed, unless it is adopted: its holders may have
# stated it in the old DataStore alone.
_COUNTS_AS_LOST = (
    "SELECT 1 FROM placements q CROSS JOIN stated_copies s USING (feed_id, domain, version_id)"
    " WHERE q.feed_id = m.feed_id AND q.version_id = m.version_id AND s.held = (s.domain <> ?1)"
    " UNION ALL SELECT 1 FROM versions w CROSS JOIN members r ON r.domain = w.writer AND r.removed"
    " WHERE w.feed_id = m.feed_id AND w.version_id = m.version_id AND NOT EXISTS (SELECT 1 FROM datastores e"
    " CROSS JOIN versions a ON a.feed_id = e.feed_id AND a.version_id = w.version_id WHERE e.feed_id <> w.feed_id)"
)
# Lost versions that are placed on this home (?1). In own DataStores the search starts from the missing copies, which
# are few even after overflow. In others', where all may still be missing, it starts from those stated as lost.
_LOST_HERE = (
    "(SELECT m.feed_id, m.version_id FROM datastores o CROSS JOIN missing_copies m ON m.domain = ?1"
    f" AND m.feed_id = o.feed_id WHERE o.owner = ?1 AND EXISTS ({_COUNTS_AS_LOST})"
    " UNION ALL SELECT g.feed_id, g.version_id FROM datastores o"
    " CROSS JOIN stated_copies g INDEXED BY stated_copies_lost"
    " ON g.domain = ?1 AND g.feed_id = o.feed_id AND g.held = 0 WHERE o.owner <> ?1"
    # None after a purge. Recent versions of SQLite would turn an EXISTS into the innermost join.
    " AND (SELECT 1 FROM missing_copies WHERE domain = ?1 AND feed_id = o.feed_id)) l"
    " CROSS JOIN versions v ON v.feed_id = l.feed_id AND v.version_id = l.version_id AND NOT v.released"
    " CROSS JOIN placements p ON p.feed_id = l.feed_id AND p.version_id = l.version_id AND p.domain = ?1"
)
# the page backups' positions count too: a database that was rebuilt from a dump has lower rowids than they recorded
_LAST_PAGE_ROW = (
    "max(ifnull((SELECT max(rowid) FROM pages), 0),"
    " ifnull((SELECT max(value) FROM meta WHERE key IN ('last_page_row', 'page_file_row', 'page_bucket_row')), 0))"
)


def put_pages(writer: FeedWriter, names_and_pages: dict[bytes, bytes]) -> None:
    """Keep pages under their names (the caller has checked them)."""
    with writer.database.change():
        first = writer.database.value(f"SELECT {_LAST_PAGE_ROW} + 1")
        rows = [(rowid, name, page) for rowid, (name, page) in enumerate(names_and_pages.items(), first)]
        writer.database.execute_many("INSERT OR IGNORE INTO pages (rowid, name, page) VALUES (?, ?, ?)", rows)


def delete_pages(writer: FeedWriter, names: Iterable[bytes]) -> None:
    """Their rowids are not given again: the page backup finds new pages by their higher rowids."""
    with writer.database.change():
        writer.database.execute(f"INSERT OR REPLACE INTO meta VALUES ('last_page_row', {_LAST_PAGE_ROW})")
        writer.database.execute_many("DELETE FROM pages WHERE name = ?", [(name,) for name in names])


# ---------------------------------------------------------------- statements


def hold(writer: FeedWriter, store_id: bytes, versions: Iterable[bytes]) -> None:
    """Record that versions of a DataStore are complete here, and state it in the member feed; also after a loss."""
    here = list(versions)
    with writer.database.change():
        writer.database.execute_many(
            "INSERT OR IGNORE INTO held VALUES (?, ?)", [(store_id, version) for version in here]
        )
        _state(writer, store_id, gained=here)


def lose(writer: FeedWriter, lost: Iterable[tuple[bytes, bytes]], *, even_unheld: bool = False) -> None:
    """State that versions (store, version) are no longer complete here, so that no member counts this copy. What was
    placed here is offered again; what this home wrote or owns stays listed in `versions_lost`. `even_unheld`: also
    those that never counted as held here."""
    by_store: dict[bytes, list[bytes]] = {}
    for store_id, version in lost:
        by_store.setdefault(store_id, []).append(version)
    with writer.database.change():
        for store_id, versions in sorted(by_store.items()):
            writer.database.execute_many(
                "DELETE FROM held WHERE feed_id = ? AND version_id = ?", [(store_id, version) for version in versions]
            )
            _state(writer, store_id, lost=versions, even_unheld=even_unheld)


def restate_holdings(writer: FeedWriter, stated_at: dict[bytes, float], away: Set[str] = frozenset()) -> bool:
    """Acknowledge new entries of the hosted feeds with a new statement; whether anything was stated.

    `stated_at` has the monotonic time of each DataStore's last statement, and is updated: a stream of changes is
    acknowledged in batches. The next hosts stand in for those that are `away`.
    After a new epoch of the member feed, or an upgrade from the legacy form, all held versions are compared with the
    statements.
    """
    if not writer.may_publish():
        return False
    ((epoch,),) = writer.database.rows("SELECT epoch_number FROM feeds WHERE feed_id = ?", writer.own_member_feed())
    compared = writer.database.meta("statements_compared")
    rows = writer.database.rows(
        "SELECT f.feed_id, d.owner = ?1, coalesce(h.followed_seq < f.seq OR h.epoch_number < f.epoch_number, 1)"
        " FROM feeds f JOIN datastores d USING (feed_id) LEFT JOIN holdings h ON h.feed_id = f.feed_id"
        " AND h.domain = ?1 WHERE f.kind = 'store' AND f.seq > 0",
        writer.own_domain,
    )
    stated, now = False, writer.clock.monotonic()
    for store_id, is_own, is_behind in rows:
        if epoch == compared and (is_own or not is_behind):
            continue
        store = writer.reader.store(store_id)
        if epoch == compared and now < stated_at.get(store_id, -math.inf) + _statement_interval(writer, store, away):
            continue
        if epoch != compared and not is_own and lacks_snapshot(writer.reader, store_id):
            continue  # an adopter finds the copies of versions that are unknown here only by the earlier statements
        if is_own or writer.own_domain in store.hosts:
            with writer.database.change():
                gained, lost = _statement_differences(writer, store_id) if epoch != compared else ([], [])
                if gained or lost or not is_own:
                    stated = _state(writer, store_id, gained=gained, lost=lost) or stated
            stated_at[store_id] = now
    if epoch != compared:
        writer.database.set_meta("statements_compared", epoch)
    return stated


def _statement_interval(writer: FeedWriter, store: DataStore, away: Set[str]) -> float:
    """The least time between two statements. It is short at the first hosts (one for each replica), since writers wait
    for them; in a backup DataStore at each fsync."""
    hosts = writer.choose_hosts(store.feed_id, store.replicas, [one for one in store.hosts if one not in away])
    if writer.own_domain not in hosts[: max(FIRST_HOSTS, store.replicas)]:
        return FURTHER_SECONDS
    return 0.0 if store.strategy == feed_pb2.BACKUP else STATEMENT_SECONDS


def _statement_differences(writer: FeedWriter, store_id: bytes) -> tuple[list[bytes], list[bytes]]:
    """(held here and not stated, stated and not held here). These differ after a rollback of the member feed."""
    gained = writer.database.column(
        "SELECT h.version_id FROM held h LEFT JOIN stated_copies s ON s.feed_id = h.feed_id AND s.domain = ?"
        " AND s.version_id = h.version_id WHERE h.feed_id = ? AND s.held IS NOT 1",
        writer.own_domain,
        store_id,
    )
    lost = writer.database.column(
        "SELECT s.version_id FROM stated_copies s LEFT JOIN held h USING (feed_id, version_id)"
        " WHERE s.feed_id = ? AND s.domain = ? AND s.held AND h.version_id IS NULL AND NOT EXISTS (SELECT 1"
        " FROM versions v WHERE v.feed_id = s.feed_id AND v.version_id = s.version_id AND v.released)",
        store_id,
        writer.own_domain,
    )
    return gained, lost


def _state(
    writer: FeedWriter,
    store_id: bytes,
    *,
    gained: Iterable[bytes] = (),
    lost: Iterable[bytes] = (),
    even_unheld: bool = False,
) -> bool:
    """State what changed of a DataStore since the last statement; whether anything did. Inside a change."""
    head = writer.reader.head(store_id).position()
    if not head.seq:
        raise NotFound("that DataStore's feed has not arrived here yet")
    key = (store_id, writer.own_domain)
    existing = writer.database.row(
        "SELECT by_name, epoch_number, followed_seq FROM holdings WHERE feed_id = ? AND domain = ?", *key
    )
    new, gone = set(gained), set(lost)
    if existing is None or not existing[0]:  # the first statement by version id replaces all earlier ones
        new |= set(writer.database.column("SELECT version_id FROM held WHERE feed_id = ?", store_id))
        gone |= _written_and_lost(writer, store_id) - new
    else:
        new = {version for version in new if not _is_stated(writer, store_id, version)}
        gone = {version for version in gone if even_unheld or _is_stated(writer, store_id, version)}
        if not new and not gone and existing[1:] == (head.epoch_number, head.seq):
            return False
    names = [*((version, True) for version in sorted(new)), *((version, False) for version in sorted(gone))]
    for start in range(0, len(names) or 1, NAMES_PER_STATEMENT):
        part = names[start : start + NAMES_PER_STATEMENT]
        holding = feed_pb2.Holding(
            feed_id=store_id,
            by_name=True,
            gained_versions=[version for version, is_here in part if is_here],
            lost_versions=[version for version, is_here in part if not is_here],
            followed_seq=head.seq,
        )
        _add_legacy_form(writer, holding, head, new, gone)
        writer.publish(holding)
    return True


def _is_stated(writer: FeedWriter, store_id: bytes, version: bytes) -> bool:
    """Whether the own feed says that a version is whole here."""
    query = (
        f"SELECT {STATED_HERE} FROM (SELECT ?2 AS feed_id, ?3 AS version_id, coalesce((SELECT writer"
        " FROM versions WHERE feed_id = ?2 AND version_id = ?3), '') AS writer) v"
    )
    return bool(writer.database.value(query, writer.own_domain, store_id, version))


def _written_and_lost(writer: FeedWriter, store_id: bytes, limit: int = -1, searched: int = ANY_NUMBER) -> set[bytes]:
    """Up to `limit` versions that this home wrote, is to hold, and stated as lost. Reads the copies stated as lost or
    the first `searched` missing ones, whichever are fewer: either may be a whole library that others wrote."""
    here, values = "WHERE domain = ?1 AND feed_id = ?2", (writer.own_domain, store_id, searched)
    rows = f"SELECT feed_id, version_id FROM stated_copies INDEXED BY stated_copies_lost {here} AND held = 0"
    missing = f"ifnull((SELECT missing FROM placed_totals {here}), 0)"
    if writer.database.has(f"{rows} LIMIT 1 OFFSET min(?3, {missing})", *values):
        rows = f"SELECT feed_id, version_id FROM missing_copies {here} ORDER BY seq"
    query = (
        f"SELECT v.version_id FROM ({rows} LIMIT ?3) CROSS JOIN versions v USING (feed_id, version_id)"
        f" WHERE v.writer = ?1 AND NOT v.released AND NOT {STATED_HERE} AND {PLACED_HERE} LIMIT ?4"
    )
    return set(writer.database.column(query, *values, limit))


def _none_needs_legacy_form(writer: FeedWriter) -> bool:
    """Whether every member that has joined reads statements that list version ids."""
    naming = {writer.own_domain, *writer.database.column("SELECT domain FROM holdings WHERE by_name")}
    return all(one.is_current or one.domain in naming for one in writer.reader.active_members().values() if one.record)


def _add_legacy_form(
    writer: FeedWriter, holding: feed_pb2.Holding, head: feed_pb2.Position, new: Set[bytes], gone: Set[bytes]
) -> None:
    """Add the form for releases that do not read version ids: "all that is placed here up to this head, except …".

    If there are too many exceptions, the head is set before them, and advances as copies arrive. Versions that this
    home wrote count regardless of the head, so up to `BROKEN_NAMED` lost ones are listed as exceptions.
    """
    key, searched = (writer.own_domain, holding.feed_id), MISSING_SEARCHED + len(new)
    query = "SELECT seq FROM missing_copies WHERE domain = ? AND feed_id = ? ORDER BY seq LIMIT 1 OFFSET ?"
    limit = writer.database.value(query, *key, searched)
    if limit is None or not _none_needs_legacy_form(writer):
        limit, searched = head.seq + 1, ANY_NUMBER
    broken = (_written_and_lost(writer, holding.feed_id, BROKEN_NAMED + len(new), searched) | gone) - new
    rows = writer.database.rows(
        "SELECT m.version_id, m.seq FROM missing_copies m JOIN versions v USING (feed_id, version_id)"
        " WHERE m.domain = ? AND m.feed_id = ? AND m.seq < ? AND v.writer <> m.domain ORDER BY m.seq LIMIT ?",
        *key,
        limit,
        EXCEPTIONS_INLINE + 1 + len(new),
    )
    missing = [(version, seq) for version, seq in rows if version not in new]
    holding.head.CopyFrom(head)
    limit = missing[EXCEPTIONS_INLINE][1] if len(missing) > EXCEPTIONS_INLINE else limit
    if limit <= head.seq:
        holding.head.seq = limit - 1
        holding.head.hash = writer.reader.entry_hash(holding.feed_id, limit - 1) or b""  # a snapshot stands for it
        missing = [pair for pair in missing if pair[1] < limit]
    holding.except_versions.extend(sorted({version for version, _ in missing}.union(sorted(broken)[:BROKEN_NAMED])))


# ---------------------------------------------------------------- what is to be done


def versions_stated_here(writer: FeedWriter, after: tuple[bytes, bytes], limit: int) -> list[tuple[bytes, bytes]]:
    """(store, version) that this home says it holds whole, in order, past one of them."""
    return _versions_where(writer, f"{STATED_HERE} AND {_KEPT_HERE}", after, limit)


def versions_needing_pages(writer: FeedWriter, after: tuple[bytes, bytes], limit: int) -> list[tuple[bytes, bytes]]:
    """As `versions_stated_here`, with those of `versions_lost`, and all of own DataStores: their owner forwards what
    only other homes hold."""
    here = f"({STATED_HERE} OR v.writer = ?1) AND {_KEPT_HERE}"
    owned = "v.feed_id IN (SELECT feed_id FROM datastores WHERE owner = ?1)"
    return _versions_where(writer, f"{here} OR {owned}", after, limit)


def _versions_where(
    writer: FeedWriter, condition: str, after: tuple[bytes, bytes], limit: int
) -> list[tuple[bytes, bytes]]:
    return writer.database.rows(
        "SELECT v.feed_id, v.version_id FROM versions v WHERE (v.feed_id, v.version_id) > (?2, ?3) AND NOT v.released"
        f" AND ({condition}) ORDER BY v.feed_id, v.version_id LIMIT ?4",
        writer.own_domain,
        *after,
        limit,
    )


def has_versions(writer: FeedWriter, feed_id: bytes) -> bool:
    """Whether a feed names any version, at any home."""
    return writer.database.has("SELECT 1 FROM versions WHERE feed_id = ? LIMIT 1", feed_id)


def all_lost_here(writer: FeedWriter) -> set[tuple[bytes, bytes]]:
    """(store, version) that are to be here and are not whole, also those that other homes repair."""
    return set(writer.database.rows(f"SELECT v.feed_id, v.version_id FROM {_LOST_HERE}", writer.own_domain))


_WHERE_WANTED = (
    "CROSS JOIN datastores d ON d.feed_id = v.feed_id CROSS JOIN feeds f ON f.feed_id = v.feed_id"
    f" WHERE (v.writer = ?1 OR d.owner = ?1 AND NOT ({LIVE} AND EXISTS ({_HELD_BY_OTHERS} AND c.domain = v.writer)"
    " AND v.writer NOT IN (SELECT value FROM json_each(?2))))"
)
_TO_FETCH = f"FROM {_LOST_HERE} {_WHERE_WANTED}"


def versions_lost(
    writer: FeedWriter, holder: str | None = None, away: Set[str] = frozenset()
) -> Iterator[tuple[bytes, bytes]]:
    """(store, version) that this home has lost and has to fetch itself: what it wrote, and in own DataStores what the
    writer will not send, because the writer lacks it or is `away`, or no file refers to it.

    `holder`: only what that member holds; "": what none holds. The DataStore that lacks the fewest bytes comes first:
    documents do not wait for films. Not for event loops.
    """
    query = (
        "SELECT m.feed_id, m.seq, m.version_id FROM missing_copies m CROSS JOIN versions v USING (feed_id, version_id)"
        f" {_WHERE_WANTED} AND m.domain = ?1 AND m.feed_id = ?4 AND (m.seq, m.version_id) > (?5, ?6)"
        f" AND (?3 IS NULL OR (?3 <> '') = EXISTS ({_HELD_BY_OTHERS} AND ?3 IN ('', c.domain)))"
        f" AND EXISTS ({_COUNTS_AS_LOST}) ORDER BY 2, 3 LIMIT {LOST_PER_QUERY}"
    )
    stores = "SELECT feed_id FROM placed_totals WHERE domain = ? ORDER BY missing_bytes, feed_id"
    for store_id in writer.database.column(stores, writer.own_domain):
        rows = [(store_id, 0, b"")]
        while rows := writer.database.rows(query, writer.own_domain, json.dumps(sorted(away)), holder, *rows[-1]):
            yield from ((store_id, version_id) for _, _, version_id in rows)


def count_lost_by_holder(writer: FeedWriter, away: Set[str]) -> Counter[str]:
    """How many `versions_lost` there are for each holder. Not for event loops."""
    query = f"SELECT (SELECT coalesce(group_concat(c.domain), '') {_OTHER_HOLDERS}), count(*) {_TO_FETCH} GROUP BY 1"
    rows = writer.database.rows(query, writer.own_domain, json.dumps(sorted(away)))
    return sum((Counter(dict.fromkeys(holders.split(","), count)) for holders, count in rows), Counter())


_LOST_VERSIONS = f"SELECT v.feed_id, v.version_id, f.tree, EXISTS ({_HELD_BY_OTHERS}) AS held {_TO_FETCH}"
_NAMES = (  # of the files whose present content is the version x
    "inodes i INDEXED BY inodes_by_version CROSS JOIN links n INDEXED BY links_by_inode"
    " WHERE i.version_id = x.version_id AND i.store = x.tree AND n.store = i.store AND n.inode = i.number"
)


def count_lost(writer: FeedWriter) -> tuple[int, int]:
    """Of all `versions_lost`: how many another home holds, and how many paths have one of the others as their present
    content. Not for event loops."""
    query = (
        f"SELECT total(held), total(CASE WHEN NOT held THEN (SELECT count(*) FROM {_NAMES}) END)"
        f" FROM ({_LOST_VERSIONS} LIMIT -1) x"  # LIMIT: `held` is read once
    )
    ((held, paths),) = writer.database.rows(query, writer.own_domain, "[]")
    return int(held), int(paths)


def lost_places(writer: FeedWriter, limit: int) -> list[tuple[bytes, int, bytes]]:
    """Up to `limit` of the paths that `count_lost` counts, as (store, number of the folder, name). Not for event
    loops. They are not sorted: that would read all."""
    query = f"SELECT x.feed_id, n.parent, n.name FROM ({_LOST_VERSIONS}) x CROSS JOIN {_NAMES} AND NOT x.held LIMIT ?3"
    return writer.database.rows(query, writer.own_domain, "[]", limit)


def members_lacking_copies(writer: FeedWriter) -> dict[str, list[bytes]]:
    """For each other member, the DataStores (this home's or that member's) in which it lacks copies. This home may have
    none of them to send."""
    lacking: dict[str, list[bytes]] = {}
    for member, store_id in writer.database.rows(
        "SELECT o.domain, d.feed_id FROM members o CROSS JOIN datastores d WHERE o.domain <> ?1 AND NOT o.removed"
        " AND EXISTS (SELECT 1 FROM missing_copies WHERE domain = o.domain)"  # spares an idle home the rest
        " AND d.owner IN (?1, o.domain)"
        " AND EXISTS (SELECT 1 FROM missing_copies WHERE domain = o.domain AND feed_id = d.feed_id)",
        writer.own_domain,
    ):
        lacking.setdefault(member, []).append(store_id)
    return lacking


# A writer sends a version of the last opened entry though no file has it: after a recovery the next entry names it.
_TO_SEND = (
    "SELECT m.number, v.feed_id, v.version_id, v.size_bytes FROM missing_copies m {}"
    " CROSS JOIN versions v USING (feed_id, version_id) CROSS JOIN datastores d USING (feed_id)"
    f" CROSS JOIN feeds f USING (feed_id) WHERE m.domain = ?2 AND ({STATED_HERE} OR d.owner = ?1"
    f" AND (v.size_bytes > ?3 OR NOT {PLACED_HERE})"
    " AND EXISTS (SELECT 1 FROM copies c WHERE c.feed_id = v.feed_id AND c.version_id = v.version_id"
    f" AND c.domain NOT IN (?1, ?2) AND c.held)) AND (d.owner <> ?1 AND f.opened_seq <= v.seq OR {LIVE})"
    " AND ?1 IN (d.owner, v.writer) AND (d.owner = ?1 OR m.domain = d.owner)"
)


def missing_copies(
    writer: FeedWriter,
    member: str,
    store_id: bytes,
    after: int,
    limit: int,
    least_bytes: int = 0,
    most_bytes: int | None = None,
    own_free_bytes: float = math.inf,
) -> tuple[list[MissingCopy], int]:
    """Up to `limit` copies that this home has to send to a member, in a range of sizes and past the number `after` in
    the member's list for a DataStore; and the last number examined.

    In own DataStores: versions that this home holds, and those that it forwards from other holders because they are not
    placed here or exceed `own_free_bytes`. In the member's DataStores: versions that this home wrote; the owner sends
    them on.
    """
    query = "SELECT coalesce(max(number), 0) FROM missing_copies WHERE domain = ? AND feed_id = ?"
    if (last := writer.database.value(query, member, store_id)) <= after:
        return [], after
    rows = writer.database.rows(
        f"{_TO_SEND.format('INDEXED BY missing_copies_in_order')} AND m.feed_id = ?9 AND m.number > ?4"
        " AND m.number <= ?5 AND v.size_bytes >= ?6 AND (?7 IS NULL OR v.size_bytes <= ?7) ORDER BY m.number LIMIT ?8",
        writer.own_domain,
        member,
        own_free_bytes,
        after,
        last,
        least_bytes,
        most_bytes,
        limit,
        store_id,
    )
    found = [MissingCopy(*row) for row in rows]
    return found, found[-1].number if len(found) == limit else last


def missing_copies_numbered(
    writer: FeedWriter, member: str, numbers: Sequence[int], own_free_bytes: float = math.inf
) -> list[MissingCopy]:
    """Those of a member's lists with these numbers that are still to be sent, in the order given."""
    rows = writer.database.rows(
        f"{_TO_SEND.format('NOT INDEXED')} AND m.number IN (SELECT value FROM json_each(?4))",
        writer.own_domain,
        member,
        own_free_bytes,
        json.dumps(list(numbers)),
    )
    found = {row[0]: MissingCopy(*row) for row in rows}
    return [found.pop(number) for number in numbers if number in found]


def lost_before_copied(writer: FeedWriter, member: str, oldest: int) -> list[MissingCopy]:
    """Versions that this home wrote and lost before a member got them, and that no other home holds. Examines the
    `oldest` copies that the member lacks in each DataStore."""
    rows = writer.database.rows(
        "SELECT w.number, v.feed_id, v.version_id, v.size_bytes FROM datastores d CROSS JOIN feeds f USING (feed_id)"
        " CROSS JOIN missing_copies w ON w.number IN (SELECT number FROM missing_copies WHERE domain = ?2"
        " AND feed_id = d.feed_id ORDER BY seq LIMIT ?3) CROSS JOIN versions v ON v.feed_id = w.feed_id"
        f" AND v.version_id = w.version_id WHERE d.owner IN (?1, ?2) AND v.writer = ?1 AND NOT {STATED_HERE}"
        f" AND NOT EXISTS ({_HELD_BY_OTHERS}) AND {LIVE}",
        writer.own_domain,
        member,
        oldest,
    )
    return [MissingCopy(*row) for row in rows]


def versions_with_chunks(writer: FeedWriter, chunk_ids: set[bytes]) -> dict[bytes, set[tuple[bytes, bytes]]]:
    """Chunk id -> the (store, version) kept at this home that list it. Reads every page: not for event loops."""
    found: dict[bytes, set[tuple[bytes, bytes]]] = {id_: set() for id_ in chunk_ids}
    query = f"SELECT v.feed_id, v.version_id, v.layout FROM versions v WHERE NOT v.released AND {_KEPT_HERE}"
    with writer.database.each(query, writer.own_domain) as rows:
        versions = Spool(writer.database.path.parent, rows)  # an open query would keep the write-ahead log growing
    for store_id, version_id, layout in versions:
        for id_ in found.keys() & writer.reader.chunk_ids(writer.database.decode(feed_pb2.Layout, layout)):
            found[id_].add((store_id, version_id))
    return found


def snapshot_versions(writer: FeedWriter) -> set[bytes]:
    """The ids of both parts of all snapshots that are kept."""
    return set(writer.database.column(SNAPSHOT_VERSIONS))


def versions_off_target(
    writer: FeedWriter,
    store_id: bytes,
    after: bytes,
    limit: int,
    *,
    with_surplus: bool,
    gone: Set[str] = frozenset(),
    full: Set[str] = frozenset(),
) -> list[tuple[bytes, int, list[str]]]:
    """Live versions of an own DataStore that are under-replicated, or `with_surplus` also over-replicated; by id past
    `after`. Each with its plain bytes and the members that it is placed on, in order, without removed ones.

    The target is the DataStore's replicas, for a snapshot at least two, and at most the number of members. Two copies
    of a version that another member wrote are never surplus. Placements do not count on members that are removed or
    `gone`, on `full` members that lack the copy, or where the copy failed a challenge. A placement that another, `full`
    member lacks is surplus once enough others count.
    """
    replicas = writer.reader.store(store_id).replicas
    members = len(writer.reader.active_members().keys() - gone)
    too_few = f"placed < ?3 OR placed < ?9 AND p.version_id IN ({SNAPSHOT_VERSIONS})"
    blocked = (
        "p.domain IN (SELECT value FROM json_each(?8)) AND EXISTS (SELECT 1 FROM copies c WHERE c.feed_id = ?1"
        " AND c.version_id = p.version_id AND c.domain = p.domain AND NOT c.held)"
    )
    removed = writer.reader.removed_members()
    rows = writer.database.rows(
        # One pass in the order in which placements lie, which ends at the limit: a subquery around the groups would be
        # computed and sorted whole for each portion. Only what is off the target is looked at more closely.
        "SELECT p.version_id, (SELECT size_bytes FROM versions WHERE feed_id = ?1 AND version_id = p.version_id),"
        " count(m.domain) AS placed FROM placements p LEFT JOIN members m ON m.domain = p.domain AND NOT m.removed"
        f" AND m.domain NOT IN (SELECT value FROM json_each(?7)) AND NOT ({blocked}) AND NOT EXISTS (SELECT 1"
        " FROM unproven_copies u WHERE u.domain = p.domain AND u.feed_id = ?1 AND u.version_id = p.version_id"
        " AND u.missed_at IS NOT NULL) WHERE p.feed_id = ?1 AND p.version_id > ?2 GROUP BY p.version_id"
        f" HAVING ({too_few} OR placed >= ?5 AND count(*) FILTER (WHERE m.domain IS NULL AND p.domain <> ?6"
        f" AND {blocked}) OR placed > ?5 AND placed > 1 + (SELECT writer <> ?6 AND writer NOT IN"
        " (SELECT domain FROM members WHERE removed) FROM versions WHERE feed_id = ?1"
        " AND version_id = p.version_id)) AND EXISTS (SELECT 1 FROM versions v CROSS JOIN feeds f"
        " ON f.feed_id = v.feed_id WHERE v.feed_id = ?1 AND v.version_id = p.version_id AND NOT v.released"
        f" AND {LIVE}) ORDER BY p.version_id LIMIT ?4",
        store_id,
        after,
        min(replicas, members),
        limit,
        replicas if with_surplus else ANY_NUMBER,
        writer.own_domain,
        json.dumps(sorted(gone)),
        json.dumps(sorted(full - removed)),
        min(SNAPSHOT_COPIES, members),
    )
    return [
        (version, size, [one for one in writer.reader.placed_members(store_id, version) if one not in removed])
        for version, size, _ in rows
    ]


def earlier_held(writer: FeedWriter, store_id: bytes, version_id: bytes, domain: str) -> bytes | None:
    """The newest other content of the same file that a member holds."""
    return writer.database.value(
        # joined with the view, a list of contents would be made of all files first
        "WITH x AS (SELECT store, number AS inode FROM inodes WHERE version_id = ?2 UNION SELECT store, inode"
        " FROM history WHERE version_id = ?2) SELECT version_id FROM copies WHERE feed_id = ?1 AND domain = ?3 AND held"
        " AND version_id <> ?2 AND version_id IN (SELECT o.version_id FROM x CROSS JOIN inodes o ON o.store = x.store"
        " AND o.number = x.inode UNION ALL SELECT o.version_id FROM x CROSS JOIN history o ON o.store = x.store"
        " AND o.inode = x.inode) ORDER BY seq DESC LIMIT 1",
        store_id,
        version_id,
        domain,
    )


def is_wanted_at(writer: FeedWriter, version: tuple[bytes, bytes], domain: str) -> bool:
    """Whether a version (store, version) is placed on a member, and not released."""
    query = "SELECT 1 FROM copies WHERE feed_id = ? AND version_id = ? AND domain = ? AND NOT released"
    return writer.database.has(query, *version, domain)


def is_held_at(writer: FeedWriter, version: tuple[bytes, bytes], domain: str) -> bool:
    """As `is_wanted_at`, and the member states that it holds the version."""
    query = "SELECT 1 FROM copies WHERE feed_id = ? AND version_id = ? AND domain = ? AND NOT released AND held"
    return writer.database.has(query, *version, domain)


def is_missing_here(writer: FeedWriter, version: tuple[bytes, bytes]) -> bool:
    """Whether this home is to hold a version (store, version), and does not."""
    query = "SELECT 1 FROM copies WHERE feed_id = ? AND version_id = ? AND domain = ? AND NOT released AND NOT held"
    return writer.database.has(query, *version, writer.own_domain)


def holds_copies(writer: FeedWriter, store_id: bytes, domain: str) -> bool:
    """Whether a member, not removed, says that it holds something of a DataStore, placed there or not."""
    return writer.database.has(
        "SELECT 1 FROM members m JOIN stated_copies s ON s.domain = m.domain AND s.feed_id = ?1 AND s.held"
        " JOIN versions v ON v.feed_id = s.feed_id AND v.version_id = s.version_id AND NOT v.released"
        " WHERE m.domain = ?2 AND NOT m.removed LIMIT 1",
        store_id,
        domain,
    )


def has_stated_copies(writer: FeedWriter, store_id: bytes, domain: str) -> bool:
    """Whether a member has stated any copy of a DataStore, also one that is lost or released by now."""
    return writer.database.has("SELECT 1 FROM stated_copies WHERE feed_id = ? AND domain = ? LIMIT 1", store_id, domain)


def held_here(writer: FeedWriter, ignored: Set[str] = frozenset()) -> list[HeldHere]:
    """Totals of what this home holds, also by a pin, for each DataStore: its live versions, or all unreleased ones if
    it is not readable here; without snapshots. For `alone`, copies do not count at the `ignored` members, nor at those
    that lack the DataStore's snapshot. A version that is held after an adoption counts only in the adopted DataStore.
    A deleted DataStore is listed only if it has last copies here. Not for event loops."""
    held = []
    for store in writer.reader.datastores():
        ((versions, size_bytes, alone, alone_bytes),) = writer.database.rows(
            "SELECT count(*), CAST(total(size_bytes) AS INTEGER), sum(alone),"
            " CAST(total(alone * size_bytes) AS INTEGER) FROM (SELECT v.size_bytes,"
            f" NOT {HELD_ELSEWHERE} AS alone FROM versions v CROSS JOIN feeds f USING (feed_id)"
            f" WHERE v.feed_id = ?3 AND NOT v.released AND {STATED_HERE} AND (f.opened_seq = 0 OR {LIVE})"
            f" AND v.version_id NOT IN ({SNAPSHOT_VERSIONS}) AND (?4 IS NULL OR NOT {_HELD_IN_SUCCESSOR})"
            " LIMIT -1)",  # LIMIT: `alone` is read once
            writer.own_domain,
            json.dumps(sorted(ignored | followers_without_snapshot(writer, store))),
            store.feed_id,
            next((new.feed_id for new in writer.reader.successors(store, feed_pb2.READ)), None),
        )
        is_deleted = store.path != store.path_before
        if alone or (versions and not is_deleted):
            held.append(HeldHere(store.path_before, store.owner, versions, size_bytes, alone, alone_bytes, is_deleted))
    return sorted(held, key=lambda each: (each.owner, each.path))
