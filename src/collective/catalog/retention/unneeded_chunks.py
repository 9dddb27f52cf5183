"""Chunks on this home's nodes that nothing needs: since when, and when they may be deleted.

found --needed again--> forgotten here
  |--after a day of running (listed by a released version), or seven (by no version at all)--> due
  +--deleted--> remembered for seven days: an upload that was answered "it is there" is asked to send it again
"""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import islice

from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.holdings import delete_pages
from collective.catalog.retention.needed_chunks import Chunks, Garbage, newest_contents
from collective.catalog.retention.running_time import DAY_SECONDS, running_seconds
from collective.core.layout import ids_in_page

LISTED_SECONDS = DAY_SECONDS  # a safety margin against bugs, unless space is short
UNLISTED_SECONDS = 7 * DAY_SECONDS  # an upload that was begun and is still to be committed
POSTPONED_SECONDS = 7 * 3600  # no divisor of a day, so that a holder which runs a few hours daily is met
ROWS_PER_SLICE = 1024
VERSIONS_PER_SLICE = 256


@dataclass(frozen=True)
class PendingDeletion:
    """Encrypted bytes that nothing needs, and how much longer this home must run until the first of them go.
    `postponed_bytes` are not among them: they stay until another holder can be read."""

    size_bytes: int
    running_seconds: int
    postponed_bytes: int


def note_found(writer: FeedWriter, chunks: Chunks, found: Garbage) -> Iterator[None]:
    """Record the unneeded chunks that a search found; one transaction per step."""
    now = running_seconds(writer)
    query = "SELECT chunk_id FROM unneeded_chunks WHERE chunk_id > ? AND NOT deleted ORDER BY chunk_id"
    for rows in writer.database.batches(query, after=(b"",), size=ROWS_PER_SLICE):
        needed = [row for row in rows if chunks.size_of(row[0]) is None]
        if needed:
            writer.database.execute_many("DELETE FROM unneeded_chunks WHERE chunk_id = ?", needed)
        yield
    unneeded = ((id_, now, size_bytes, id_ in found.listed) for id_, size_bytes in chunks)
    while batch := list(islice(unneeded, ROWS_PER_SLICE)):
        writer.database.execute_many(
            "INSERT INTO unneeded_chunks (chunk_id, since, size_bytes, was_listed) VALUES (?, ?, ?, ?)"
            " ON CONFLICT DO UPDATE SET since = CASE deleted WHEN 0 THEN since ELSE excluded.since END, deleted = 0,"
            " was_listed = max(was_listed, excluded.was_listed)",
            batch,
        )
        if len(batch) == ROWS_PER_SLICE:
            yield
    writer.database.execute("DELETE FROM unneeded_chunks WHERE deleted AND since <= ?", now - UNLISTED_SECONDS)
    writer.database.set_meta("postponed_bytes", sum(chunks.size_of(id_) or 0 for id_ in found.last_readable))


# two ranges of the index by time, so that chunks which still wait are not read
_MAY_GO = (
    "SELECT chunk_id FROM unneeded_chunks WHERE deleted = 0 AND was_listed = 0"
    " AND since <= min(?2, coalesce((SELECT min(running_seconds) - 1 FROM long_uploads WHERE expires_ms > ?3), ?2))"
    " UNION ALL SELECT chunk_id FROM unneeded_chunks WHERE deleted = 0 AND was_listed = 1 AND since <= ?1"
)


def due(writer: FeedWriter, now_wall: float, limit: int, *, is_full: bool) -> list[bytes]:
    """The next chunks that may go now. `is_full`: those that a released version listed do not wait."""
    now = running_seconds(writer)
    return writer.database.column(
        f"{_MAY_GO} LIMIT ?4",
        now if is_full else now - LISTED_SECONDS,
        now - UNLISTED_SECONDS,
        int(now_wall * 1000),
        limit,
    )


def leaving(writer: FeedWriter) -> PendingDeletion:
    """Totals of the chunks that wait for deletion."""
    now = running_seconds(writer)
    ((size_bytes, first_due),) = writer.database.rows(
        "SELECT coalesce(sum(size_bytes), 0), min(since + CASE WHEN was_listed THEN ? ELSE ? END)"
        " FROM unneeded_chunks WHERE NOT deleted",
        LISTED_SECONDS,
        UNLISTED_SECONDS,
    )
    postponed = min(size_bytes, writer.database.meta("postponed_bytes") or 0)
    return PendingDeletion(size_bytes - postponed, max(0, first_due - now) if first_due is not None else 0, postponed)


def note_deleted(writer: FeedWriter, chunk_ids: Iterable[bytes], needed: Iterable[bytes]) -> None:
    """Mark `chunk_ids` as deleted, before their deletion, and forget the `needed` ones. A chunk that the next search
    still finds starts its wait again."""
    now = running_seconds(writer)
    with writer.database.change():
        writer.database.execute_many(
            "UPDATE unneeded_chunks SET deleted = 1, since = ? WHERE chunk_id = ?", [(now, id_) for id_ in chunk_ids]
        )
        writer.database.execute_many("DELETE FROM unneeded_chunks WHERE chunk_id = ?", [(id_,) for id_ in needed])


def postpone(writer: FeedWriter, chunk_ids: Iterable[bytes]) -> None:
    """Make these chunks due again in POSTPONED_SECONDS, also on a full node."""
    since = running_seconds(writer) + POSTPONED_SECONDS - UNLISTED_SECONDS
    writer.database.execute_many(
        "UPDATE unneeded_chunks SET since = ?, was_listed = 0 WHERE chunk_id = ?", [(since, id_) for id_ in chunk_ids]
    )


def any_unneeded(writer: FeedWriter, chunk_ids: Iterable[bytes]) -> bool:
    """Whether the last round found one of these chunks unneeded."""
    return any(writer.database.has("SELECT 1 FROM unneeded_chunks WHERE chunk_id = ?", id_) for id_ in chunk_ids)


def deleted_among(writer: FeedWriter, chunk_ids: Iterable[bytes]) -> list[bytes]:
    """Which of these chunks were deleted here lately."""
    query = "SELECT 1 FROM unneeded_chunks WHERE chunk_id = ? AND deleted"
    return [id_ for id_ in chunk_ids if writer.database.has(query, id_)]


def note_done(writer: FeedWriter, found: Garbage, is_kept: Callable[[bytes], bool]) -> Iterator[None]:
    """Delete the pages and the `held` rows of released versions that have no chunk left on the nodes.

    `is_kept`: whether a chunk has become needed since the search; its new version may use the same page. A page of
    holes lists no chunk, so any version added since may use it.
    """

    def may_be_used(store_id: bytes, version_id: bytes) -> bool:
        lists = map(ids_in_page, writer.reader.pages_of(writer.reader.committed_layout(store_id, version_id)))
        return any(any(map(is_kept, ids)) if ids else newest_contents(writer) != found.newest for ids in lists)

    for start in range(0, len(found.done), VERSIONS_PER_SLICE):
        with writer.database.change():
            part = [
                (store, version, names)
                for store, version, names in found.done[start : start + VERSIONS_PER_SLICE]
                if not may_be_used(store, version)
            ]
            delete_pages(writer, (name for *_, names in part for name in names))
            versions = [(store, version) for store, version, _ in part]
            writer.database.execute_many("DELETE FROM held WHERE feed_id = ? AND version_id = ?", versions)
        yield


def keep_chunks(writer: FeedWriter, chunks: Chunks, versions: Iterable[tuple[bytes, bytes]]) -> None:
    """Versions (store, version) that are needed after all: take theirs out of what a search left over."""
    for version in versions:
        for id_ in chunks_of(writer, [version]):
            chunks.remove(id_)


def chunks_of(writer: FeedWriter, versions: Iterable[tuple[bytes, bytes]]) -> set[bytes]:
    """The chunks that these versions (store, version) list."""
    return {id_ for version in versions for id_ in writer.reader.chunk_ids(writer.reader.committed_layout(*version))}


def note_long_uploads(writer: FeedWriter, ends_milliseconds: Iterable[int], now_wall: float) -> None:
    """Record upload tickets that outlast `UNLISTED_SECONDS`. Chunks found since are kept until those tickets expire."""
    now = running_seconds(writer)
    with writer.database.change():
        writer.database.execute("DELETE FROM long_uploads WHERE expires_ms <= ?", int(now_wall * 1000))
        writer.database.execute_many(
            "INSERT INTO long_uploads VALUES (?, ?)", [(now, end) for end in ends_milliseconds]
        )
