"""Measures ages by running time: how long this home's coordinator has run since a change, whatever any clock says.

About once a day of running, the positions of own DataStores' feeds are noted. What was replaced or removed by then is
at least as old as the note. Running time that a crash loses makes contents younger, never older.
"""

from collections.abc import Iterable

from collective.catalog.feeds.writer import FeedWriter

DAY_SECONDS = 86_400
_ABSENT = "absent_node "  # in `meta`, before an address


def running_seconds(writer: FeedWriter) -> int:
    """How long this home's coordinator has run, summed over restarts."""
    return writer.database.meta("running_seconds") or 0


def note_running(writer: FeedWriter, seconds: int) -> int:
    """Add to the running time, and return the total. Records each own store feed's head once per day of running."""
    with writer.database.change():
        writer.database.increment("running_seconds", seconds)
        now = running_seconds(writer)
        rows = writer.database.rows(
            "SELECT f.feed_id, f.epoch_number, f.epoch_id, f.seq FROM feeds f WHERE f.kind = 'store' AND f.owner = ?"
            " AND NOT EXISTS (SELECT 1 FROM noted_heads n WHERE n.feed_id = f.feed_id AND n.running_seconds > ?)",
            writer.own_domain,
            now - DAY_SECONDS,
        )
        for feed_id, *head in rows:
            if not writer.is_unverified(feed_id):
                writer.database.execute("INSERT INTO noted_heads VALUES (?, ?, ?, ?, ?)", feed_id, now, *head)
        return now


def note_absent_nodes(writer: FeedWriter, addresses: Iterable[str]) -> None:
    """Record since when these nodes of this home are absent, and that all others are not."""
    with writer.database.change():
        now, before = running_seconds(writer), absent_seconds(writer)
        writer.database.execute("DELETE FROM meta WHERE key GLOB ?", f"{_ABSENT}*")
        for address in addresses:
            writer.database.set_meta(_ABSENT + address, now - before.get(address, 0))


def absent_seconds(writer: FeedWriter) -> dict[str, int]:
    """By address: how long this home has run without each node of `note_absent_nodes`."""
    absent = writer.database.meta_with_prefix(_ABSENT)
    return {address: running_seconds(writer) - since for address, since in absent.items()}
