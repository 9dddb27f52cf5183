"""Files whose chunks at this home are broken, lost or not checked yet."""

from collections.abc import Iterable, Mapping

from collective.catalog import holdings
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.models import DataStore, path_text
from collective.core.sizes import format_count
from collective.health.finding import CHECKING, NAMED_AT_MOST, Finding

LOST_LISTED = 10_000  # about a megabyte of a report
SAVE_REMAINS = "to save what is left of a file, copy it from a mount with `dd if=FILE of=COPY bs=64K conv=noerror,sync`"


def lost_file_findings(writer: FeedWriter, reasons: Mapping[tuple[bytes, bytes], str]) -> Iterable[Finding]:
    """Files with broken chunks. `reasons`: why one could not be fetched again, by (store, version)."""
    held, gone = holdings.count_lost(writer)
    if held:
        current = {
            reason
            for version, reason in list(reasons.items())  # a copy: the repair goes on meanwhile
            if holdings.is_missing_here(writer, version) and writer.reader.holders(*version)
        }
        why = "; ".join(sorted(current)[:NAMED_AT_MOST])
        yield Finding(
            "warning", f"being made whole from other copies: {format_count(held, 'file')}", why, "files-repaired"
        )
    if gone:
        more = ", … (`collective health -v` lists them)" if gone > NAMED_AT_MOST else ""
        lost = list(_lost_paths(writer, NAMED_AT_MOST))
        named = ", ".join(path for path, _ in lost) + more
        purge = "".join(
            f"; to give up all files here of {owner}, who was removed: collective federation purge {owner}"
            for owner in sorted({store.owner for _, store in lost if store.is_orphaned})
        )
        yield Finding(
            "error",
            f"{format_count(gone, 'file')} cannot be read whole: chunks are broken or lost and no other copy is"
            f" known: {named}",
            "if a storage node is off, start it; if it may not read its chunks, give them to its user;"
            " if a disk of a pool is missing, mount it; if you replaced a disk and have the old one, copy its chunks/"
            f" over with `rsync -a`, and a file pages-* as pages-{writer.own_domain}, while the node is stopped;"
            " if this home had a bucket before a recovery, start it with that --storage-path;"
            f" else put them again from where they came, or remove them; {SAVE_REMAINS} before you empty a quarantine"
            f" folder{purge}",
            "files-lost",
        )


def lost_files(writer: FeedWriter) -> list[str]:
    """The paths of the first `LOST_LISTED` files that cannot be read whole. Not for event loops."""
    return sorted(path for path, _ in _lost_paths(writer, LOST_LISTED))


def _lost_paths(writer: FeedWriter, limit: int) -> Iterable[tuple[str, DataStore]]:
    """Each with its DataStore, whose path stands in where its names cannot be read, or the folder was removed."""
    tree, stores = writer.reader.tree.committed(), {store.feed_id: store for store in writer.reader.datastores()}
    for store_id, parent, name in holdings.lost_places(writer, limit):
        store = stores[store_id]
        folder = tree.own_path(store, parent) if store.readable else None
        yield path_text(store.path if folder is None else folder + b"/" + name), store


def checking_findings(copies: int) -> Iterable[Finding]:
    """`copies`: those that count as held here, and were not compared with the disks since the start."""
    if copies:
        yield Finding(
            "warning",
            f"being checked: whether {format_count(copies, 'copy', 'copies')} that this home held before a restart"
            f" {'is' if copies == 1 else 'are'} on its disks",
            "it ends by itself; every storage node of this home has to answer for it",
            CHECKING,
        )
