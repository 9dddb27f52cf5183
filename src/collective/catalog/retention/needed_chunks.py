"""Which chunks on this home's nodes are needed, and by what; and which of the others a version listed.

Needed is what is listed by
- a version that is not released, and that this home holds, wrote, or is to hold;
- a change that waits here for its owner, or was refused and is still readable;
- a released version that such a change names, or that the contents in a mount's journal build on;
- a layout of an entry that was taken back: its owner will sign it anew.
Not needed is a surplus copy of another member's version (retention/surplus_copies).

They are read in this order, since that is how a content moves from one to the next; what begins to need a chunk
meanwhile tells the guard (transfer/nodes/chunk_guard). Every page of what this home wrote or says it holds must be
here.
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Set
from dataclasses import dataclass, field
from typing import Any, Protocol

from collective.catalog.entries.entry import parse_entry
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.holdings import PLACED_HERE, STATED_HERE
from collective.catalog.retention.surplus_copies import Version, is_surplus_here
from collective.catalog.state.stores import parse_store_public
from collective.core.errors import NotFound
from collective.core.layout import ids_in_page
from collective.wire import feed_pb2, submit_pb2

VERSIONS_AT_ONCE = 512  # some 10 ms between two rests
RELEASED_PER_ROUND = 100_000  # whose lists are in memory; the others come when these are done


class Chunks(Protocol):
    """Chunks by id, with their encrypted sizes, and the sum of these."""

    @property
    def total_bytes(self) -> int: ...
    def size_of(self, id_: bytes) -> int | None: ...
    def remove(self, id_: bytes) -> None:
        """May be repeated."""
        ...


@dataclass
class Unneeded:
    """What was found beside the chunks that are left: those of them that a released version lists, and (store, version,
    its pages that nothing else uses) of released versions of which no chunk is left. `surplus`: copies to give up.
    `hosted_bytes`: what versions of others' DataStores need. `newest`: `newest_contents` when the search began."""

    listed: set[bytes] = field(default_factory=set)
    done: list[tuple[bytes, bytes, list[bytes]]] = field(default_factory=list)
    surplus: list[Version] = field(default_factory=list)
    hosted_bytes: int = 0
    newest: object = None


def newest_contents(writer: FeedWriter) -> object:
    """A value that changes when a version is added or a change is queued."""
    return writer.database.row("SELECT (SELECT max(rowid) FROM versions), (SELECT max(number) FROM staged)")


def find_unneeded(
    writer: FeedWriter, chunks: Chunks, bases: Set[bytes], found: Unneeded, in_step: Container[str]
) -> Iterator[None]:
    """Take all that is needed out of `chunks`, then fill `found`. Reads every version, some 10 ms at each step.

    `bases`: versions that contents in journals build on. `in_step`: members whose newest statements are here.
    Raises: NotFound (a page of what this home holds is missing), Corrupt.
    """
    found.newest = newest_contents(writer)
    released: list[tuple[tuple[bytes, bytes], feed_pb2.Layout]] = []
    yield from _find_released(writer, released)
    pages = {name for _, layout in released for name in (*layout.pages, *layout.key_pages)}
    search = _Search(writer, chunks, pages, set(bases))
    search.taken_back()
    yield
    yield from search.queued()
    yield from search.versions(found, in_step)
    for number, ((store_id, version_id), layout) in enumerate(released):
        if number % VERSIONS_AT_ONCE == 0:
            yield
        if version_id in search.named:
            continue
        listed = [id_ for name in layout.pages for id_ in search.ids(name) if chunks.size_of(id_) is not None]
        found.listed.update(listed)
        if not listed:
            unused = [name for name in (*layout.pages, *layout.key_pages) if name in pages]
            found.done.append((store_id, version_id, unused))


def _find_released(writer: FeedWriter, found: list[tuple[tuple[bytes, bytes], feed_pb2.Layout]]) -> Iterator[None]:
    """Released versions whose lists are still here: something of them may be on a node."""
    for rows in _portions(writer, "released"):
        for store_id, version_id, raw, *_ in rows:
            layout = feed_pb2.Layout.FromString(raw)
            if any(writer.reader.page(name) is not None for name in layout.pages[:1]):
                found.append(((store_id, version_id), layout))
        if len(found) >= RELEASED_PER_ROUND:
            return
        yield


def _portions(writer: FeedWriter, condition: str) -> Iterator[list[tuple[Any, ...]]]:
    """Versions in order: (store, version, layout, whether this home says it holds it, is to, does, wrote it)."""
    after = (b"", b"")
    while rows := writer.database.rows(
        f"SELECT v.feed_id, v.version_id, v.layout, {STATED_HERE}, {PLACED_HERE}, EXISTS (SELECT 1 FROM held h"
        " WHERE h.feed_id = v.feed_id AND h.version_id = v.version_id), v.writer = ?1"
        f" FROM versions v WHERE (v.feed_id, v.version_id) > (?2, ?3) AND {condition}"
        " ORDER BY v.feed_id, v.version_id LIMIT ?4",
        writer.own_domain,
        *after,
        VERSIONS_AT_ONCE,
    ):
        yield rows
        after = rows[-1][0], rows[-1][1]


class _Search:
    """What is needed, taken out of `chunks`; the names of its pages out of `pages`. `named`: versions that stay though
    they are released."""

    def __init__(self, writer: FeedWriter, chunks: Chunks, pages: set[bytes], named: set[bytes]) -> None:
        self._writer = writer
        self._chunks = chunks
        self._pages = pages
        self.named = named

    def ids(self, page: bytes, *, must_be_here: bool = False) -> list[bytes]:
        """The chunks that a page lists; none when it is not here. Raises: NotFound."""
        found = self._writer.reader.page(page)
        if found is None:
            if must_be_here:
                raise NotFound(
                    "of a file that was written here, or is held here, the list of chunks was lost with a database",
                    "files that cannot be read whole are to be stored again, or removed for good: see `status`",
                )
            return []
        return ids_in_page(found)

    def _keep(self, layout: feed_pb2.Layout, *, must_be_here: bool = False, needs_chunks: bool = True) -> int:
        """The bytes of those of its chunks that nothing needed before."""
        if self._pages:
            self._pages.difference_update(layout.pages, layout.key_pages)
        before = self._chunks.total_bytes
        for page in layout.pages if needs_chunks else ():
            for id_ in self.ids(page, must_be_here=must_be_here):
                self._chunks.remove(id_)
        return before - self._chunks.total_bytes

    def taken_back(self) -> None:
        """Versions of entries that a later epoch left behind, and that did not come again yet."""
        for feed_id, raw in self._writer.database.rows(
            "SELECT a.feed_id, a.entry FROM abandoned a JOIN datastores d USING (feed_id)"
        ):
            for layout in parse_store_public(parse_entry(raw).public_part).layouts:
                if not self._writer.reader.has_version(feed_id, layout.version_id):
                    self._keep(layout)

    def queued(self) -> Iterator[None]:
        after = 0
        while rows := self._writer.database.rows(
            "SELECT number, operation FROM staged WHERE number > ? ORDER BY number LIMIT ?", after, VERSIONS_AT_ONCE
        ):
            for number, raw in rows:
                after = number
                staged = submit_pb2.StagedOperation.FromString(raw)
                self._keep(staged.layout)
                for content in (staged.operation.create.content, staged.operation.set_content.content):
                    if content.version_id:
                        self.named.add(content.version_id)
            yield

    def versions(self, found: Unneeded, in_step: Container[str]) -> Iterator[None]:
        own = {store.feed_id for store in self._writer.reader.own_datastores()}
        for version in self.named:
            for (raw,) in self._writer.database.rows(
                # by DataStore: no index begins with the version
                "SELECT layout FROM feeds CROSS JOIN versions USING (feed_id) WHERE version_id = ? AND released",
                version,
            ):
                self._keep(feed_pb2.Layout.FromString(raw))
        for rows in _portions(self._writer, "NOT released"):
            for store_id, version_id, raw, is_here, is_placed, is_held, is_written_here in rows:
                if not (is_here or is_placed or is_held or self._pages):
                    continue
                place = store_id, version_id
                needs_chunks = bool(is_here or is_placed or is_held)
                if needs_chunks and not is_placed and is_surplus_here(self._writer, place, in_step):
                    found.surplus.append(place)
                    needs_chunks = place[1] in self.named
                found.hosted_bytes += (place[0] not in own) * self._keep(
                    feed_pb2.Layout.FromString(raw),
                    must_be_here=bool(is_here or is_written_here),  # also when it is stated as lost: for want of a list
                    needs_chunks=needs_chunks,
                )
            yield
