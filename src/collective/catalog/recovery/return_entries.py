"""Returns entries that were rolled back here to the member who wrote them.

They are sent once for every epoch that their feed opens: an owner whose database was lost again gets them again, and
each operation is absorbed once. They stay here as evidence.
"""

from dataclasses import dataclass

from collective.catalog.entries.chain_rules import ForkState
from collective.catalog.feeds.forks import evidence_for_writer
from collective.catalog.feeds.writer import FeedWriter
from collective.core.sizes import MIB, by_size

MAX_BATCH_BYTES = MIB  # beside one entry, which may be as large
MAX_BATCH_ENTRIES = 256


@dataclass(frozen=True)
class SupersededEntries:
    """Superseded entries of one feed, in order, for its owner; `epoch_number` is the feed's epoch here."""

    owner: str
    feed_id: bytes
    epoch_number: int
    hashes: tuple[bytes, ...]
    entries: tuple[bytes, ...]


def superseded_entries(writer: FeedWriter) -> list[SupersededEntries]:
    """The next batch of every other member's feed that has superseded entries here."""
    signer = writer.reader.root_state().signer
    feeds = writer.database.rows(
        "SELECT DISTINCT f.feed_id, f.kind, f.owner, f.epoch_number FROM abandoned a JOIN feeds f USING (feed_id)"
        " WHERE a.handed_epoch < f.epoch_number AND f.owner <> ?",
        writer.own_domain,
    )
    found = []
    for feed_id, kind, feed_owner, epoch in feeds:
        owner = signer if kind == "root" else feed_owner
        if owner in ("", writer.own_domain):
            continue
        query = "SELECT hash, entry FROM abandoned WHERE feed_id = ? AND handed_epoch < ? ORDER BY epoch_number, seq"
        with writer.database.each(f"{query} LIMIT ?", feed_id, epoch, MAX_BATCH_ENTRIES) as rows:
            batch = next(by_size(rows, lambda row: len(row[1]), MAX_BATCH_BYTES))
        hashes, entries = zip(*batch, strict=True)
        found.append(SupersededEntries(owner, feed_id, epoch, hashes, entries))
    return found


def fork_reports(writer: FeedWriter) -> list[tuple[str, bytes, list[bytes]]]:
    """(writer, feed id, evidence) of other members' feeds that are forked here, and have no later epoch yet."""
    reader, reports = writer.reader, []
    for feed in filter(None, map(reader.feed, writer.forked_feeds())):
        owner = reader.root_state().signer if feed.kind == "root" else feed.owner
        if feed.forked is ForkState.FOUND and owner in reader.active_members().keys() - {writer.own_domain}:
            reports.append((owner, feed.feed_id, evidence_for_writer(reader, feed)))
    return reports


def superseded_state(writer: FeedWriter) -> object:
    """Differs whenever `superseded_entries` may find more, without reading all entries as that does."""
    query = "SELECT (SELECT count(*) FROM abandoned), group_concat(epoch_number) FROM feeds"  # none is ever deleted
    return writer.database.row(query), writer.reader.root_state().signer


def note_returned(writer: FeedWriter, superseded: SupersededEntries) -> None:
    """The owner has stored them durably."""
    writer.database.execute_many(
        "UPDATE abandoned SET handed_epoch = ? WHERE feed_id = ? AND hash = ?",
        [(superseded.epoch_number, superseded.feed_id, hash_) for hash_ in superseded.hashes],
    )
