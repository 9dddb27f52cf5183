"""Dirty files: changes that are in the journal and not yet in the library. Pure; records are known by their seq.

    clean --(write, truncate)--> dirty --freeze--> dirty and being sent --settle--> clean, or dirty on a newer base
                                                    |--mark--> the next freeze takes the content of this moment

A *base* is the content that a file's extents overlay: at first the library's content at the first write, later the
result of the last flush. The next flush expects to find it in the library. A freeze takes everything written so far;
with `growing` (the file is still being written) it leaves out the chunk that the writer is in, so that no chunk is
encrypted twice.
"""

import math
from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from collective.catalog import Inline, Node, VersionReference
from collective.catalog.models import NO_CONTENT, content_in
from collective.catalog.tree.namespace import NUMBER_MASK
from collective.core.errors import Corrupt
from collective.core.layout import MAX_CHUNK_SIZE_BYTES
from collective.core.sizes import KIB
from collective.mount.journal.records import BaseRecord, TruncateRecord, WriteRecord
from collective.mount.writeback.extents import ZEROS, Extents, Piece, merge_ranges
from collective.mount.writeback.sqlite_journal import SqliteJournal
from collective.mount.writeback.storage_need import ChangedChunks, StorageNeed

Base = Inline | VersionReference
IN_FIRST_WRITE = -1
"""In place of a base record's seq: the file was empty, and its first write record says so."""
LAST_BLOCK_BYTES = 64 * KIB  # above the blocks of encrypting file systems: gocryptfs has 4 KiB
_NEVER = 1 << 62


def base_size(base: Base) -> int:
    return len(base.stored) if isinstance(base, Inline) else base.size_bytes


def _hole_bytes(base: Base) -> int:
    return base.hole_bytes if isinstance(base, VersionReference) else 0


class FrozenContent(NamedTuple):
    """A content to be sent: everything up to seq `upto` except what lies in [keep_start, keep_end)."""

    ino: int
    store_id: bytes
    base: Base
    base_limit: int
    extents: Extents
    size_bytes: int
    mtime_ns: int
    time_ns: int
    upto: int
    keep_start: int = 0
    keep_end: int = 0
    provisional: bool = False

    def plan(self, offset: int, size_bytes: int) -> list[Piece]:
        """Where the bytes from `offset` on lie, without gaps."""
        return self.extents.plan(offset, offset + size_bytes, self.base_limit)

    @property
    def previous(self) -> VersionReference | None:
        """The version from which unchanged chunks can be taken; none of an emptied file, whose base may be gone."""
        return self.base if self.base_limit and isinstance(self.base, VersionReference) else None

    def changed(self) -> list[tuple[int, int]]:
        """Outside of these ranges the bytes are those of `previous`, or zeros when there is none or it ends before."""
        ranges = [(piece.start, piece.end) for piece in self.extents]
        if self.previous is None:
            ranges.append((0, min(self.base_limit, self.size_bytes)))
        else:
            ranges.append((self.base_limit, min(self.previous.size_bytes, self.size_bytes)))
        return merge_ranges(ranges)

    def zeros(self) -> list[tuple[int, int]]:
        """The parts of `changed` that were cut off `previous` and not written since."""
        end = min(self.previous.size_bytes, self.size_bytes) if self.previous is not None else 0
        pieces = self.plan(self.base_limit, end - self.base_limit) if end > self.base_limit else ()
        return [(piece.start, piece.end) for piece in pieces if piece.seq == ZEROS]

    def without_chunk_at(self, offset: int) -> FrozenContent:
        """The content without what was written into one chunk. The file's last chunk is left out, or as in the base."""
        start = offset - offset % MAX_CHUNK_SIZE_BYTES
        end = start + MAX_CHUNK_SIZE_BYTES
        size = self.size_bytes if end < self.size_bytes else min(max(start, self.base_limit), self.size_bytes)
        extents = Extents([*self.extents.overlapping(0, start), *self.extents.overlapping(end, _NEVER)])
        return self._replace(extents=extents, size_bytes=size, keep_start=start, keep_end=end)


@dataclass(eq=False, slots=True)
class DirtyFile:
    """One changed file: `extents` in the journal, laid over a `base`.

    `hole_bytes` is a lower bound of the zeros that are stored nowhere, since a write is assumed to fill holes. It must
    never be too high: tar reads nothing of a file without blocks.
    """

    ino: int
    store_id: bytes
    base: Base
    size_bytes: int
    mtime_ns: int
    base_limit: int  # the base is cut off from here on
    time_ns: int = 0  # wall time of the last change
    extents: Extents = field(default_factory=Extents)
    hole_bytes: int = field(init=False)
    chunks: ChangedChunks = field(init=False)

    # in the journal
    records: list[int] = field(default_factory=list)  # seqs of the live writes and truncations
    base_seq: int = 0  # of the base record; 0: none yet; or IN_FIRST_WRITE
    busy: int = 0  # writes that are being journalled
    _cuts: set[int] = field(default_factory=set)  # the truncations among the records
    _grown_by: int = 0  # the last truncation, if it only added zeros

    # what the last flush brought into the base
    upto: int = 0  # the records up to this seq, except for the bytes in [keep_start, keep_end)
    keep_start: int = 0
    keep_end: int = 0
    provisional: bool = False  # the file was open, so a final flush must follow

    # whether and when to flush
    unowned: bool = False  # its last name is gone: nothing is sent any more
    is_shared_memory: bool = False  # of a database: unowned although it has a name
    sqlite_journal: SqliteJournal | None = None  # if it is one
    missed_recall: bool = False  # a database that gave up its lease unsent: it is not deferred at its close
    writers_by_ino: Mapping[int, int] = field(default_factory=dict)  # the table's counts; empty when hidden
    touched: float = 0.0  # monotonic time of the last change
    unsent_bytes: int = 0  # written since the last flush began …
    unsent_since: float = math.inf  # … from this monotonic time on …
    reached_back_bytes: int = 0  # … and how far before the end one of those writes began
    zeros_bytes: int = 0  # zeros written into holes, which store nothing; reset by `SendTiming.began`
    appended_zeros_bytes: int = 0  # by how much such writes have made it longer, without gaps of a block or more
    may_be_complete: bool = False  # synced, closed, renamed or truncated since its last whole flush began
    is_renamed: bool = False  # others may take it for finished, so it does not wait until it is filled
    may_complete_early: bool = True  # its final content may go before changes that were queued while it was open

    # the flush under way, and the next
    frozen: FrozenContent | None = None
    _mark: FrozenContent | None = None  # what the next freeze takes
    _last_end: int = 0  # of the last write: a growing flush leaves out that chunk
    _cut_until_mark: int = _NEVER  # the shortest that the file was from the last freeze to the last mark …
    _cut_since_mark: int = _NEVER  # … and since

    def __post_init__(self) -> None:
        self.chunks = ChangedChunks(base_size(self.base))
        self.hole_bytes = _hole_bytes(self.base)

    @property
    def writers(self) -> int:
        """How many handles may still write to it."""
        return self.writers_by_ino.get(self.ino, 0)

    @property
    def is_needed_by_open_database(self) -> bool:
        """Whether it is a hot journal or log of a database that a program has open for writing."""
        if (journal := self.sqlite_journal) is None:
            return False
        return journal.is_hot and self.size_bytes > 0 and journal.database_ino in self.writers_by_ino

    @property
    def is_published_log(self) -> bool:
        """Whether it is a write-ahead log of which the library has an earlier content, as after a program's crash."""
        return self.sqlite_journal is not None and self.sqlite_journal.is_log and base_size(self.base) > 0

    @property
    def dirty(self) -> bool:
        """Whether it has changes that no flush has sent, or a flush that was not the last."""
        return bool(self.records) or self.provisional

    @property
    def grown_bytes(self) -> int:
        """By how much it is larger than in the library; below 0 when it was cut."""
        return self.size_bytes - base_size(self.base)

    @property
    def in_place(self) -> bool:
        """Whether something was written since the last flush began, other than at the end."""
        return self.reached_back_bytes > 0

    @property
    def slack_bytes(self) -> int:
        """How far before the end a write may begin and still count as an append: encrypting file systems rewrite their
        last block. 0 for a file that hardly grows, since that is an update, which others should not see in part."""
        return LAST_BLOCK_BYTES if self.grown_bytes > LAST_BLOCK_BYTES else 0

    @property
    def only_grew(self) -> bool:
        """Whether all unsent changes lie behind the end of the library's content, but for `slack_bytes`."""
        return next(iter(self.extents)).start >= self.base_limit - self.slack_bytes if len(self.extents) else False

    @property
    def is_appended_to(self) -> bool:
        """Whether it `only_grew`, by writes in order."""
        return self.reached_back_bytes <= self.slack_bytes and self.only_grew

    @property
    def has_filled_chunk(self) -> bool:
        """For a file that `only_grew`: whether some of its changes lie before its last chunk."""
        return self.extents.size_bytes > self.size_bytes % MAX_CHUNK_SIZE_BYTES

    @property
    def is_blank(self) -> bool:
        """Whether it has no base, and nothing in the journal."""
        touched = self.base_seq or self.records or self.size_bytes or self.upto or self.provisional
        return not touched and self.base == NO_CONTENT  # an empty version is not nothing: it is expected by its id

    def shown(self, node: Node) -> Node:
        """The file's node with the size and times of these changes."""
        return node._replace(
            size_bytes=self.size_bytes,
            mtime_ns=self.mtime_ns,
            ctime_ns=max(node.ctime_ns, self.time_ns),
            hole_bytes=self.hole_bytes,
        )

    # ------------------------------------------------------------ changes

    def wrote(self, seq: int, offset: int, size_bytes: int, time_ns: int) -> None:
        """A write record of at least one byte."""
        end = offset + size_bytes
        self.reached_back_bytes = max(self.reached_back_bytes, self.size_bytes - offset)
        if offset > self.size_bytes:
            self.hole_bytes += offset - self.size_bytes
        elif self.hole_bytes:
            self.hole_bytes = max(0, self.hole_bytes - (min(end, self.size_bytes) - offset))
        self.extents.put(offset, end, seq)
        self.records.append(seq)
        self.size_bytes = max(self.size_bytes, end)
        self.mtime_ns = self.time_ns = time_ns
        self.unsent_bytes += size_bytes
        self.chunks.wrote(offset, size_bytes)
        self._last_end = end

    def truncated(self, seq: int, size_bytes: int, time_ns: int) -> None:
        """A truncation record: shorter, or longer by zeros."""
        self.records.append(seq)
        self._cuts.add(seq)
        self.may_be_complete = True
        self._grown_by = seq if size_bytes >= self.size_bytes else 0
        self.extents.cut(size_bytes)
        self.base_limit = min(self.base_limit, size_bytes)
        self._cut_since_mark = min(self._cut_since_mark, size_bytes)
        self.chunks.truncated(size_bytes)
        self.size_bytes = size_bytes
        self.mtime_ns = self.time_ns = time_ns
        self._count_holes()

    def supersede(self, size_bytes: int) -> list[int]:
        """Before a truncation to `size_bytes`: if it and the last record only add zeros, drop that record and return
        its seq."""
        if self.frozen is None and 0 < self._grown_by == self._last_seq() and size_bytes >= self.size_bytes:
            self._cuts.remove(self._grown_by)
            return [self.records.pop()]
        return []

    def take_overwritten(self) -> list[int]:
        """For an unowned file: drop the records that hold none of its bytes any more, and return their seqs."""
        if self.frozen is not None:
            return []
        needed = {piece.seq for piece in self.extents}
        gone = [seq for seq in self.records if seq not in needed]
        self.records = sorted(needed)
        self._cuts.clear()
        return gone

    def has_zeros(self, start: int, end: int) -> bool:
        """Whether nothing is stored in [start, end), which may lie behind the end."""
        return all(piece.seq == ZEROS for piece in self.plan(start, end - start))

    def change(self, change: WriteRecord | TruncateRecord) -> None:
        """Replay a journal record; records must come in order."""
        if isinstance(change, WriteRecord):
            self.wrote(change.seq, change.offset, change.size_bytes, change.time_ns)
        else:
            self.truncated(change.seq, change.size_bytes, change.time_ns)

    def _count_holes(self) -> None:
        """Recompute the lower bound: all that was cut off the base or overwritten may have been holes."""
        below = max(0, _hole_bytes(self.base) - (base_size(self.base) - self.base_limit))
        self.hole_bytes = max(0, below + max(0, self.size_bytes - self.base_limit) - self.extents.size_bytes)

    def plan(self, offset: int, size_bytes: int) -> list[Piece]:
        """Where the bytes from `offset` on lie, without gaps, up to the end of the file."""
        return self.extents.plan(offset, max(offset, min(offset + size_bytes, self.size_bytes)), self.base_limit)

    # ------------------------------------------------------------ flushes

    @property
    def is_marked(self) -> bool:
        """Whether the content that was marked, or else frozen, has every change."""
        last = self._mark or self.frozen
        return last is not None and last.upto >= self._last_seq()

    def mark(self) -> None:
        """The next freeze takes the content as it is now, whatever is written until then."""
        self._mark = self._snapshot()
        self._cut_until_mark = min(self._cut_until_mark, self._cut_since_mark)
        self._cut_since_mark = _NEVER

    def _snapshot(self) -> FrozenContent:
        return FrozenContent(
            self.ino,
            self.store_id,
            self.base,
            min(self.base_limit, self.size_bytes),
            self.extents.copy(),
            self.size_bytes,
            self.mtime_ns,
            self.time_ns,
            self.records[-1] if self.records else self.upto,
        )

    def times_set(self) -> None:
        """Copy the file's changed times to the marked content."""
        if self._mark is not None:
            self._mark = self._mark._replace(mtime_ns=self.mtime_ns, time_ns=self.time_ns)

    def freeze(self, *, growing: bool, provisional: bool) -> FrozenContent | None:
        """The content that a flush sends now; None if a growing file has changes only in the chunk being written. One
        at a time: `settle` or `thaw` ends it."""
        assert self.frozen is None, "one flush of a file at a time"
        if self._mark is None:
            self.mark()
            assert self._mark is not None
        mark, self._mark = self._mark, None
        if growing and self._last_end % MAX_CHUNK_SIZE_BYTES:
            mark = mark.without_chunk_at(self._last_end)
        if growing and not len(mark.extents):
            return None
        self._cut_until_mark = _NEVER
        self.chunks.freeze(mark.keep_start, mark.keep_end)
        self.unsent_bytes, self.unsent_since = 0, self.touched if mark.keep_end else math.inf
        if self._last_seq() <= mark.upto:
            self.reached_back_bytes = 0
            self.may_be_complete &= growing
        else:  # written since it was marked
            self.unsent_since = self.touched
            for piece in self.extents:
                if piece.seq > mark.upto:
                    self.unsent_bytes += piece.end - piece.start
                    self.chunks.wrote(piece.start, piece.end - piece.start)
        self.frozen = mark._replace(provisional=True) if provisional else mark
        return self.frozen

    def thaw(self) -> None:
        """Undo `freeze` after a flush was given up: all changes count as unsent again."""
        self.frozen = None
        self.chunks.thaw()
        self.unsent_bytes, self.unsent_since = self.extents.size_bytes, 0.0

    def settle(self, base: Base) -> list[int]:
        """The frozen content is in the library as `base`. Returns the seqs of records that no longer count. When the
        file is still `dirty`, a base record must be appended before those are settled."""
        frozen = self.frozen
        assert frozen is not None, "nothing was frozen"
        self.frozen = None
        self.chunks.settle()
        self.extents.settle(frozen.upto, frozen.keep_start, frozen.keep_end)
        self.base = base
        self.base_limit = min(base_size(base), self._cut_until_mark, self._cut_since_mark)
        self.upto, self.keep_start, self.keep_end = frozen.upto, frozen.keep_start, frozen.keep_end
        self.provisional = frozen.provisional
        self._count_holes()
        if (mark := self._mark) is not None:
            mark.extents.settle(frozen.upto, frozen.keep_start, frozen.keep_end)
            limit = min(base_size(base), self._cut_until_mark, mark.size_bytes)
            self._mark = mark._replace(base=base, base_limit=limit)
        if not len(self.extents) and self._last_seq() <= frozen.upto:
            gone, self.records = self.records, []
            self._cuts.clear()
            return gone
        needed = {piece.seq for piece in self.extents}
        if mark is not None:
            needed |= {piece.seq for piece in mark.extents}
        oldest = min(needed, default=_NEVER)
        # a truncation is needed for as long as an older write is: it says what of that write is gone
        stays = needed | {seq for seq in self._cuts if seq > oldest}
        gone = [seq for seq in self.records if seq <= frozen.upto and seq not in stays]
        self.records = [seq for seq in self.records if seq > frozen.upto or seq in stays]
        self._cuts.difference_update(gone)
        return gone

    # ------------------------------------------------------------ after a crash

    def refreeze(self, upto: int, keep: tuple[int, int], *, last: bool) -> None:
        """Restore the state in which a flush of the file's content up to `upto` was journalled, for `settle`."""
        self.frozen = self._snapshot()._replace(upto=upto, keep_start=keep[0], keep_end=keep[1], provisional=not last)

    def to_record(self) -> BaseRecord:
        """The base record that, with the live records, restores this file (the journal sets its seq)."""
        return BaseRecord(
            0,
            self.ino,
            self.store_id,
            self.base.to_content(),
            self.size_bytes,
            self.mtime_ns,
            self.time_ns,
            self.upto,
            self.keep_start,
            self.keep_end,
            self.provisional,
        )

    @classmethod
    def restore(
        cls, record: BaseRecord, changes: Sequence[WriteRecord | TruncateRecord], frozen_upto: int = 0
    ) -> DirtyFile:
        """The file as it was, from its last base record and its live changes in order of seq. `frozen_upto`: how far a
        flush had taken it that was written down, for `refreeze`."""
        base = content_in(record.store_id, record.content)
        file = cls(
            record.ino,
            record.store_id,
            base,
            record.size_bytes,
            record.mtime_ns,
            base_size(base),
            record.time_ns,
            base_seq=record.seq,
            upto=record.upto,
            keep_start=record.keep_start,
            keep_end=record.keep_end,
            provisional=record.provisional,
        )
        for change in changes:
            if change.seq > frozen_upto >= file._last_seq():
                file._cut_since_mark = _NEVER
            size, mtime_ns, time_ns = file.size_bytes, file.mtime_ns, file.time_ns
            if change.seq <= record.upto:
                file._restore_kept(change)
            else:
                file.change(change)
            if change.seq < record.seq:  # the base record's size and times include it
                file.size_bytes, file.mtime_ns, file.time_ns = size, mtime_ns, time_ns
        if frozen_upto >= file._last_seq():
            file._cut_since_mark = _NEVER
        file._count_holes()
        return file

    def _last_seq(self) -> int:
        return self.records[-1] if self.records else 0

    def _restore_kept(self, change: WriteRecord | TruncateRecord) -> None:
        """Replay a change that the base contains, except for its part in [keep_start, keep_end)."""
        self.records.append(change.seq)
        if isinstance(change, TruncateRecord):
            self._cuts.add(change.seq)
            self.extents.cut(change.size_bytes)
            return
        start = max(change.offset, self.keep_start)
        end = min(change.offset + change.size_bytes, self.keep_end)
        if start < end:
            self.extents.put(start, end, change.seq, start - change.offset)
            self.chunks.wrote(start, end - start)


class DirtyTable:
    """The changed files of a mount, the longest untouched first. `need` counts what they will take at the nodes."""

    def __init__(self, need: StorageNeed) -> None:
        self.need = need
        self.writers: dict[int, int] = {}  # by ino, also of files that are not changed yet
        self._files: OrderedDict[int, DirtyFile] = OrderedDict()
        self._by_number: dict[tuple[bytes, int], DirtyFile] = {}
        self._shown: dict[int, DirtyFile] = {}
        self.get: Callable[[int], DirtyFile | None] = self._shown.get
        """By ino. None: the catalogue has the file's present state."""

    def __len__(self) -> int:
        return len(self._files)

    def __iter__(self) -> Iterator[DirtyFile]:
        return iter(list(self._files.values()))

    def find(self, store_id: bytes, number: int) -> DirtyFile | None:
        """By the number within the DataStore; hidden ones too."""
        return self._by_number.get((store_id, number))

    def base_versions(self) -> set[bytes]:
        """The versions that contents build on: unchanged chunks are taken from them."""
        bases = [file.base for file in self._files.values()]
        bases += [file.frozen.base for file in self._files.values() if file.frozen is not None]
        return {base.version_id for base in bases if isinstance(base, VersionReference)}

    def begin(self, ino: int, store_id: bytes, base: Base, mtime_ns: int) -> DirtyFile:
        """The changed file of this ino; created when there is none. Raises: Corrupt when it is hidden."""
        file = self._files.get(ino)
        if file is None:
            size_bytes = base_size(base)
            file = DirtyFile(ino, store_id, base, size_bytes, mtime_ns, size_bytes)
            self.add(file)
        elif ino not in self._shown:
            raise Corrupt("a change to an earlier, damaged version of the file is pending", "see `collective pending`")
        return file

    def add(self, file: DirtyFile) -> None:
        self._files[file.ino] = self._shown[file.ino] = file
        self._by_number[file.store_id, file.ino & NUMBER_MASK] = file
        file.writers_by_ino = self.writers
        file.chunks.count_in(self.need, file.ino)

    def hide(self, file: DirtyFile) -> None:
        """Programs get the library's content, while the changes wait to be sent. They cannot change it meanwhile: a
        journal has one base for each file."""
        self._shown.pop(file.ino, None)
        file.writers_by_ino = {}

    def touch(self, file: DirtyFile, now: float) -> None:
        """The file was changed just now."""
        file.touched = now
        file.unsent_since = min(file.unsent_since, now)
        self._files.move_to_end(file.ino)

    def drop(self, file: DirtyFile) -> None:
        """Remove a file from the table, unless another `DirtyFile` has replaced it."""
        if self._files.get(file.ino) is file:
            del self._files[file.ino]
            self.hide(file)
            del self._by_number[file.store_id, file.ino & NUMBER_MASK]
            file.chunks.count_in(None)
