"""Estimates how many bytes of a large version a member lacks. An offer names them, and they count against its pledge.

The member has the chunks of the same file's earlier contents. A file that is still open, such as a disk image, lists no
earlier contents, so versions that were delivered lately are compared too.
"""

import heapq

from collective.catalog import holdings
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.retention.surplus_copies import Version
from collective.core.bounded_map import BoundedMap
from collective.core.layout import bytes_beyond
from collective.transfer.nodes.chunk_lists import Chunks

SKETCH_CHUNKS = 4  # a version is recognised by its smallest chunk ids (MinHash), of which an edit leaves most
REMEMBERED_VERSIONS = 1024


class LackingBytes:
    """An estimate that is too low fails the push; `offer_in_full` then makes the next attempt."""

    def __init__(self, writer: FeedWriter) -> None:
        self._writer = writer
        self._delivered = BoundedMap[tuple[str, bytes], bytes](SKETCH_CHUNKS * REMEMBERED_VERSIONS)
        """(member, chunk id) -> id of the last version with that chunk that the member took."""
        self._in_full: set[tuple[str, bytes]] = set()  # (member, version id)

    def estimate(self, member: str, version: Version, pages: dict[bytes, bytes], chunks: Chunks) -> int:
        """The encrypted bytes to offer of a version with these pages (by name) and chunks."""
        (store_id, version_id), reader = version, self._writer.reader
        if (member, version_id) in self._in_full:
            self._in_full.remove((member, version_id))  # once only: the member may have space for just the changes
            return sum(size for _, size in chunks)
        similar = {self._delivered.get((member, id_)) for id_ in _sketch(chunks)} - {version_id}
        held = [id_ for id_ in similar if id_ and holdings.is_held_at(self._writer, (store_id, id_), member)]
        held += filter(None, [holdings.earlier_held(self._writer, store_id, version_id, member)])
        earlier = {name for layout, _ in reader.committed_layouts(store_id, held).values() for name in layout.pages}
        replaced = reader.pages([*earlier - pages.keys()])
        return bytes_beyond([page for name, page in pages.items() if name not in earlier], [*replaced.values()])

    def note_delivered(self, member: str, version_id: bytes, chunks: Chunks) -> None:
        """The member has acknowledged a large version."""
        for id_ in _sketch(chunks):
            self._delivered[member, id_] = version_id

    def offer_in_full(self, member: str, version_id: bytes) -> None:
        """A push failed, perhaps because earlier contents lack chunks there."""
        self._in_full.add((member, version_id))


def _sketch(chunks: Chunks) -> list[bytes]:
    return heapq.nsmallest(SKETCH_CHUNKS, (id_ for id_, _ in chunks))
