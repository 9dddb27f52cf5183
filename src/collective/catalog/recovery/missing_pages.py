"""Pages of versions held here that the database lacks, since it was lost or old: they are had back from other holders
(transfer/feeds/page_recovery)."""

from __future__ import annotations

from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.queries.reader import Reader


def want_pages(writer: FeedWriter, wanted: bool = True) -> None:
    """Note that pages may be missing, or that none is any more."""
    writer.database.set_meta("pages_wanted", wanted)


def pages_wanted(reader: Reader) -> bool:
    """Whether pages may be missing."""
    return bool(reader.database.meta("pages_wanted"))


def missing_pages(reader: Reader, store_id: bytes, version_id: bytes) -> list[bytes]:
    """Names of a version's pages, public and encrypted, that are not here."""
    layout = reader.layout(store_id, version_id)
    return [name for name in (*layout.pages, *layout.key_pages) if reader.page(name) is None]
