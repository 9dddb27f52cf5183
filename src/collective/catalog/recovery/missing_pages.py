"""Pages of versions held here that the database lacks, after a loss or restore. They are fetched from other holders
(transfer/feeds/page_recovery)."""

from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.queries.reader import Reader


def want_pages(writer: FeedWriter) -> None:
    """Request a search for missing pages."""
    writer.database.increment("pages_wanted")


def end_search(writer: FeedWriter, requests: int) -> None:
    """Close the `requests` that a finished search began with. Later ones stay open."""
    writer.database.increment("pages_wanted", -requests)


def pages_wanted(reader: Reader) -> int:
    """How many requests for a search are open; 0 when no page is missing. Each search that finds pages changes it."""
    return reader.database.meta("pages_wanted") or 0


def missing_pages(reader: Reader, store_id: bytes, version_id: bytes) -> list[bytes]:
    """Names of a version's pages, public and encrypted, that are not here."""
    layout = reader.layout(store_id, version_id)
    return [name for name in (*layout.pages, *layout.key_pages) if reader.page(name) is None]
