"""Which chunks on this home's nodes are needed, and by what; and which of the others a version listed.

A chunk is needed if it is listed by
- a version that is not released, and that this home holds, wrote, or is to hold;
- a copy that this home gave up, while no member holds the version: repair and adoption read from it;
- a change that waits here for its owner, or was refused and is still readable;
- a released version that such a change names, or that the contents in a mount's journal build on;
- a layout of an entry that was rolled back: its owner will sign it again.
A surplus copy of another member's version is not needed (retention/surplus_copies).

These sources are read in the order in which a content moves through them. Code that starts to use a chunk during the
search notifies the guard (transfer/nodes/chunk_guard).

Every page of what this home wrote or says it holds must be here. One that is missing in an own DataStore stops the
search. In another member's DataStore, the page was lost with a database or the owner invented the version; this home
cannot tell which. So every chunk that the page may list is held back, and the rest is deleted (`_Search.hold_back`).
The same applies while rolled-back entries have not been returned to their owner, since they may name any of its
versions; while a DataStore's snapshot is missing here; and for an adopted version that this home states as lost.
"""

from collections.abc import Container, Generator, Iterator, Set
from dataclasses import dataclass, field
from itertools import dropwhile
from typing import Any, Protocol

from collective.catalog.commit.preconditions import content_of
from collective.catalog.entries.entry import parse_entry, parse_store_public
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.holdings import PLACED_HERE, STATED_HERE
from collective.catalog.retention.conditions import owners_lacking_entries, owners_of_missing_snapshots
from collective.catalog.retention.surplus_copies import Version, holds, is_surplus_here
from collective.core.errors import Corrupt, NotFound
from collective.core.layout import ids_in_page
from collective.wire import feed_pb2, submit_pb2

VERSIONS_AT_ONCE = 512  # some 10 ms between two rests
CHUNKS_AT_ONCE = 2048  # likewise
RELEASED_PER_ROUND = 100_000  # whose lists are in memory; the next round goes on with the others
BEFORE_ALL: Version = (b"", b"")  # in the order of their keys
# whether this home (?1) gave up a version v
_GIVEN_UP = (
    "EXISTS (SELECT 1 FROM stated_copies s"
    " WHERE s.feed_id = v.feed_id AND s.domain = ?1 AND s.version_id = v.version_id AND NOT s.held)"
)
# by DataStore: no index begins with the version
_RELEASED = "SELECT feed_id, layout FROM feeds CROSS JOIN versions USING (feed_id) WHERE version_id = ? AND released"


class Chunks(Protocol):
    """Chunks by id, with their encrypted sizes, and the sum of these."""

    @property
    def total_bytes(self) -> int: ...
    def __iter__(self) -> Iterator[tuple[bytes, int]]:
        """Chunks may be removed meanwhile."""
        ...

    def size_of(self, id_: bytes) -> int | None: ...
    def remove(self, id_: bytes) -> None:
        """May be repeated."""
        ...


@dataclass
class Garbage:
    """What a search found, besides the unneeded chunks themselves.

    `listed`: the unneeded chunks that a released version lists.
    `done`: (store, version, pages that nothing else uses) of released versions that have no chunk left.
    `surplus`: copies to give up. `awaited`: holders that must be in step before more copies become surplus.
    `hosted_bytes`: what versions of others' DataStores need. `newest`: `newest_contents` when the search began.
    `held_back_bytes`: what stays only because of the owners in `lacking_lists`, or because of `lost_lists`.
    `own_held_back_bytes`: the part of that which own versions list.
    `lost_lists`: versions in own DataStores that lack a page and are stated as lost; set even if the search raises.
    `last_readable`: chunks of copies that were given up, while none of the holders can be relied on.
    `released_after`: the search reads the released versions after this one, and sets it for the next search.
    """

    listed: set[bytes] = field(default_factory=set)
    done: list[tuple[bytes, bytes, list[bytes]]] = field(default_factory=list)
    surplus: list[Version] = field(default_factory=list)
    hosted_bytes: int = 0
    newest: object = None
    held_back_bytes: int = 0
    own_held_back_bytes: int = 0
    lost_lists: list[Version] = field(default_factory=list)
    lacking_lists: set[str] = field(default_factory=set)
    last_readable: set[bytes] = field(default_factory=set)
    awaited: set[str] = field(default_factory=set)
    released_after: Version = BEFORE_ALL


def newest_contents(writer: FeedWriter) -> object:
    """A value that changes when a version is added or a change is queued."""
    return writer.database.row("SELECT (SELECT max(rowid) FROM versions), (SELECT max(number) FROM staged)")


def find_unneeded(
    writer: FeedWriter,
    chunks: Chunks,
    bases: Set[bytes],
    found: Garbage,
    in_step: Container[str],
    adopted: Container[bytes] = (),
) -> Iterator[None]:
    """Take all that is needed out of `chunks`, then fill `found`. Reads every version, some 10 ms at each step.

    `bases`: versions that contents in journals build on. `in_step`: members whose newest statements are here.
    `adopted`: DataStores that an adopter may still need, purged or not.
    Raises: NotFound (a page of what this home holds of an own DataStore is missing), Corrupt (it is no list).
    """
    found.newest = newest_contents(writer)
    released = yield from _find_released(writer, found.released_after)
    found.released_after = released[-1][0] if len(released) >= RELEASED_PER_ROUND else BEFORE_ALL
    pages = {name for _, layout in released for name in (*layout.pages, *layout.key_pages)}
    search = _Search(writer, chunks, pages, set(bases))
    search.rolled_back()
    yield
    yield from search.queued()
    yield from search.versions(found, in_step)
    if not all(writer.reader.has_version(writer.reader.store(store).adopts, id_) for store, id_ in found.lost_lists):
        raise _list_is_lost()
    for number, ((store_id, version_id), layout) in enumerate(released):
        if number % VERSIONS_AT_ONCE == 0:
            yield
        if version_id in search.named:
            continue
        listed = search.left_of(layout)
        found.listed.update(listed)
        if not listed:
            unused = [name for name in (*layout.pages, *layout.key_pages) if name in pages]
            found.done.append((store_id, version_id, unused))
    found.lacking_lists = owners_lacking_entries(writer) | owners_of_missing_snapshots(writer, adopted)
    if search.lacking or found.lacking_lists or found.lost_lists:
        yield from search.hold_back(found)


def may_be_garbage(writer: FeedWriter, found: Garbage, bases: Set[bytes]) -> bool:
    """Whether `find_unneeded` might have kept more with these `bases` too: one of them is released, or surplus here."""
    is_released = any(writer.database.has(_RELEASED, version_id) for version_id in bases)
    return is_released or (bool(bases) and any(version_id in bases for _, version_id in found.surplus))


def _find_released(writer: FeedWriter, after: Version) -> Generator[None, None, list[tuple[Version, feed_pb2.Layout]]]:
    """Released versions whose lists are still here: something of them may be on a node."""
    found = []
    for rows in _version_batches(writer, "released", after):
        for store_id, version_id, raw, *_ in rows:
            layout = writer.database.decode(feed_pb2.Layout, raw)
            if any(writer.reader.page(name) is not None for name in layout.pages[:1]):
                found.append(((store_id, version_id), layout))
        if len(found) >= RELEASED_PER_ROUND:
            break
        yield
    return found


def _version_batches(
    writer: FeedWriter, condition: str, after: Version = BEFORE_ALL
) -> Iterator[list[tuple[Any, ...]]]:
    """Versions in order: (store, version, layout, and whether this home states it, is assigned it, holds it, gave it
    up, wrote it)."""
    query = (
        f"SELECT v.feed_id, v.version_id, v.layout, {STATED_HERE}, {PLACED_HERE}, EXISTS (SELECT 1 FROM held h"
        f" WHERE h.feed_id = v.feed_id AND h.version_id = v.version_id), {_GIVEN_UP}, v.writer = ?1"
        f" FROM versions v WHERE (v.feed_id, v.version_id) > (?2, ?3) AND {condition}"
        " ORDER BY v.feed_id, v.version_id"
    )
    return writer.database.batches(query, writer.own_domain, after=after, size=VERSIONS_AT_ONCE)


def _list_is_lost() -> NotFound:
    return NotFound(
        "a file's list of chunks was lost with a database: start the other homes, which may have it; if one is gone for"
        " good, at the home that admits members: collective federation remove MEMBER",
        "files that cannot be read whole are to be stored again, or removed for good: see `status`",
    )


class _Search:
    """The mark phase: removes needed chunks from `chunks`, and needed pages from `pages`. `named`: released versions
    that are still needed. `lacking`: other members' DataStores in which a needed manifest is missing."""

    def __init__(self, writer: FeedWriter, chunks: Chunks, pages: set[bytes], named: set[bytes]) -> None:
        self._writer = writer
        self._chunks = chunks
        self._pages = pages
        self._own = {store.feed_id for store in writer.reader.own_datastores()}
        self.named = named
        self.lacking: set[bytes] = set()

    def left_of(self, layout: feed_pb2.Layout) -> list[bytes]:
        """Those of its chunks that lie here and were not found to be needed."""
        return [id_ for id_ in self._writer.reader.chunk_ids(layout) if self._chunks.size_of(id_) is not None]

    def _keep(
        self, store_id: bytes, layout: feed_pb2.Layout, *, must_be_here: bool = False, needs_chunks: bool = True
    ) -> int:
        """Mark a version as needed; returns the bytes of its chunks that were not marked before. Raises: as
        `find_unneeded`."""
        if self._pages:
            self._pages.difference_update(layout.pages, layout.key_pages)
        before = self._chunks.total_bytes
        for page in map(self._writer.reader.page, layout.pages) if needs_chunks else ():
            try:
                if page is not None:
                    for id_ in ids_in_page(page):
                        self._chunks.remove(id_)
                elif must_be_here:
                    raise _list_is_lost()
            except NotFound, Corrupt:
                if store_id in self._own:
                    raise
                self.lacking.add(store_id)
        return before - self._chunks.total_bytes

    def rolled_back(self) -> None:
        """Mark the versions of superseded entries that are not signed again yet."""
        query = "SELECT a.feed_id, a.entry FROM abandoned a JOIN datastores d USING (feed_id)"
        with self._writer.database.each(query) as rows:
            for feed_id, raw in rows:
                for layout in parse_store_public(parse_entry(raw).public_part).layouts:
                    if not self._writer.reader.has_version(feed_id, layout.version_id):
                        self._keep(feed_id, layout)

    def queued(self) -> Iterator[None]:
        query = "SELECT number, feed_id, operation FROM staged WHERE number > ? ORDER BY number"
        for rows in self._writer.database.batches(query, after=(0,), size=VERSIONS_AT_ONCE):
            for _, store_id, raw in rows:
                change = self._writer.database.decode(submit_pb2.StagedOperation, raw)
                self._keep(store_id, change.layout)
                if version_id := content_of(change.operation).version_id:
                    self.named.add(version_id)
            yield

    def versions(self, found: Garbage, in_step: Container[str]) -> Iterator[None]:
        for version in self.named:
            for store_id, raw in self._writer.database.rows(_RELEASED, version):
                self._keep(store_id, self._writer.database.decode(feed_pb2.Layout, raw))
        members = self._writer.reader.active_members()
        for rows in _version_batches(self._writer, "NOT released"):
            for store_id, version_id, raw, is_here, is_placed, is_held, is_given_up, is_written_here in rows:
                if not (is_here or is_placed or is_held or is_given_up or self._pages):
                    continue
                place, layout = (store_id, version_id), self._writer.database.decode(feed_pb2.Layout, raw)
                needs_chunks = bool(is_here or is_placed or is_held)
                if needs_chunks and not is_placed and is_surplus_here(self._writer, place, in_step):
                    found.surplus.append(place)
                    needs_chunks = place[1] in self.named
                elif needs_chunks and not is_placed and is_surplus_here(self._writer, place, members):
                    found.awaited.update(self._writer.reader.placed_members(*place))
                elif is_given_up and not needs_chunks:
                    holders = self._writer.reader.holders(*place)
                    needs_chunks = not holders
                    if holders and not any(holds(self._writer, place, one, in_step) for one in holders):
                        found.last_readable.update(self.left_of(layout))
                must_be_here = bool(is_here or is_written_here)  # also when it is stated as lost: for want of a list
                if must_be_here and needs_chunks and not is_here and self._lacks_own_page(store_id, layout):
                    found.lost_lists.append(place)
                    must_be_here = False
                found.hosted_bytes += (store_id not in self._own) * self._keep(
                    store_id, layout, must_be_here=must_be_here, needs_chunks=needs_chunks
                )
            yield

    def _lacks_own_page(self, store_id: bytes, layout: feed_pb2.Layout) -> bool:
        return store_id in self._own and None in map(self._writer.reader.page, layout.pages)

    def _own_since_adoption(self) -> set[bytes]:
        """Own DataStores from the first adopted one on: nothing records which were made of an adopted folder."""
        reader = self._writer.reader
        query = "SELECT feed_id FROM datastores WHERE owner = ? ORDER BY lamport"
        by_age = reader.database.column(query, reader.own_domain)
        return set(dropwhile(lambda store_id: not reader.store(store_id).adopts, by_age))

    def hold_back(self, found: Garbage) -> Iterator[None]:
        """Mark every chunk that a missing manifest may list: all but those known to belong only to other owners.

        Chunk keys differ by DataStore. Two share chunks only where a folder became a DataStore of the same owner, or a
        removed member's was adopted: so a removed member's versions do not show whose a chunk is.
        """
        owners: dict[bytes, str] = dict(self._writer.database.rows("SELECT feed_id, owner FROM feeds"))
        found.lacking_lists |= {owners[store_id] for store_id in self.lacking & owners.keys()}
        adopted = {store_id for store_id, _ in found.lost_lists}
        suspects = found.lacking_lists | {owners[self._writer.reader.store(one).adopts] for one in adopted}
        related = self._own_since_adoption() if adopted else set()
        members = self._writer.reader.active_members()
        of_others: set[bytes] = set()
        before = self._chunks.total_bytes
        for rows in _version_batches(self._writer, "TRUE"):
            for store_id, _, raw, *_ in rows:
                left, owner = self.left_of(self._writer.database.decode(feed_pb2.Layout, raw)), owners.get(store_id)
                if owner in suspects or store_id in related:
                    for id_ in left:
                        found.own_held_back_bytes += (store_id in related) * (self._chunks.size_of(id_) or 0)
                        self._chunks.remove(id_)
                elif owner in members:
                    of_others.update(left)
            yield
        for number, (id_, _) in enumerate(self._chunks, 1):
            if id_ not in of_others:
                self._chunks.remove(id_)
            if number % CHUNKS_AT_ONCE == 0:
                yield
        found.held_back_bytes = before - self._chunks.total_bytes
