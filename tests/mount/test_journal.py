"""The journal: what was acknowledged is there after any end, in order, and nothing that was not whole."""

import asyncio
import errno
import itertools
import os
import shutil
import threading
import tracemalloc
from collections.abc import Buffer, Iterator, Sequence
from pathlib import Path
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st
from replay_world import end_segment
from support.laws import law, some_sizes

from collective.core.errors import Full, NotFound, Unreachable
from collective.core.observe import SILENT
from collective.core.sizes import GIB, KIB, MIB
from collective.mount.journal import journal as journal_module
from collective.mount.journal.directory import JournalFolder, JournalLock, note_mountpoint, unfinished_journals
from collective.mount.journal.journal import Journal
from collective.mount.journal.live_records import read_live_records
from collective.mount.journal.records import (
    BaseRecord,
    FillRecord,
    FlushRecord,
    OperationRecord,
    Record,
    TruncateRecord,
    WriteRecord,
)
from collective.mount.journal.segments import Segment
from collective.mount.journal.space import BALLAST, JournalSettings
from collective.wire import feed_pb2, submit_pb2

STORE = b"s" * 32
BOOT, OTHER_BOOT = b"boot one", b"boot two"
INO = 7 << 40 | 100
SETTINGS = JournalSettings(reserve_bytes=0, reserve_share=0.0)


def operation(name: bytes) -> feed_pb2.TreeOperation:
    return feed_pb2.TreeOperation(
        id=feed_pb2.OperationId(writer="alice", random=os.urandom(16)),
        create=feed_pb2.Create(parent=1, name=name, inode=100, mode=0o100644),
    )


class Place:
    """A folder of journals; journals opened here are closed at the end of the test."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._open: list[tuple[Journal, JournalFolder]] = []

    async def open(
        self, boot: bytes = BOOT, settings: JournalSettings = SETTINGS, path: Path | None = None, at: str = "/mnt"
    ) -> Journal:
        folder = JournalFolder(path or self.path, settings, boot, SILENT)
        journal = await folder.open(Path(at))
        note_mountpoint(journal.folder, Path(at))
        self._open.append((journal, folder))
        return journal

    def copy(self, name: str) -> Path:
        """What a kill at this very moment would leave."""
        return Path(shutil.copytree(self.path, self.path.with_name(name)))

    async def close(self, journal: Journal) -> None:
        for pair in list(self._open):
            if pair[0] is journal:
                self._open.remove(pair)
                await journal.close()
                pair[1].release()

    async def close_all(self) -> None:
        for journal, folder in self._open:
            await journal.close()
            folder.release()


@pytest.fixture
async def place(tmp_path: Path) -> Iterator[Place]:
    made = Place(tmp_path / "mounts")
    yield made
    await made.close_all()


def data_of(journal: Journal, record: Record) -> bytes:
    assert isinstance(record, WriteRecord)
    return journal.read(record.seq, 0, record.size_bytes)


async def fill(journal: Journal) -> list[int]:
    """One of each kind; the seqs."""
    base = BaseRecord(0, INO, STORE, feed_pb2.Content(size_bytes=3, inline=b"abc"), 9, 5, 6, 2, 8, 16, provisional=True)
    staged = submit_pb2.StagedOperation(operation=operation(b"flush"), pages=[b"page"])
    flush = FlushRecord(0, INO, STORE, staged, upto=3, place=2, create_seq=1, keep_start=8, keep_end=16, last=False)
    return [
        journal.append_operation(STORE, operation(b"one"), of_directory=True),
        journal.append_base(base),
        await journal.append_write(INO, 10, b"small", 77),
        await journal.append_write(INO, 1 << 40, b"L" * (300 * KIB), 78),
        journal.append_truncate(INO, 12, 79),
        journal.hold_flush(flush),
        journal.hold_flush(FillRecord(0, INO, 3, 1, 81)),
        await journal.append_write(INO + 1, 20, b"first", 82, store_id=STORE),
    ]


async def test_every_kind_of_record_comes_back(place: Place) -> None:
    """After a kill: the same records, in order, with their data."""
    journal = await place.open()
    seqs = await fill(journal)
    journal.write_held()
    again = await place.open(path=place.copy("killed"))
    assert [record.seq for record in again.recovered] == seqs
    made, base, small, large, cut, flush, filled, first = again.recovered
    assert isinstance(made, OperationRecord)
    assert (made.store_id, made.operation.create.name, made.of_directory) == (STORE, b"one", True)
    assert isinstance(base, BaseRecord)
    assert base.content.inline == b"abc"
    assert (base.size_bytes, base.mtime_ns, base.time_ns, base.upto) == (9, 5, 6, 2)
    assert (base.keep_start, base.keep_end, base.provisional) == (8, 16, True)
    assert isinstance(small, WriteRecord)
    assert (small.ino, small.offset, small.time_ns, data_of(again, small)) == (INO, 10, 77, b"small")
    assert isinstance(large, WriteRecord)
    assert (large.offset, data_of(again, large)) == (1 << 40, b"L" * (300 * KIB))
    assert cut == TruncateRecord(seqs[4], INO, 12, 79)
    assert isinstance(flush, FlushRecord)
    assert (flush.upto, flush.place, flush.create_seq) == (3, 2, 1)
    assert (flush.keep_start, flush.keep_end, flush.last) == (8, 16, False)
    assert flush.change.pages == [b"page"]
    assert filled == FillRecord(seqs[6], INO, 3, 1, 81)
    assert isinstance(first, WriteRecord)
    assert (first.ino, first.offset, first.time_ns, first.store_id) == (INO + 1, 20, 82, STORE)
    assert data_of(again, first) == b"first"
    assert small.store_id == large.store_id == b""
    assert again.last_seq > seqs[-1], "numbers go on"


async def test_settled_and_disowned_records_do_not_come_back(place: Place) -> None:
    """What the library shows is over; what has no name any more goes with its mount, and is readable until then."""
    journal = await place.open()
    seqs = await fill(journal)
    journal.settle([seqs[0], 4711])
    journal.disown([seqs[2]])
    unowned = await journal.append_write(INO, 0, b"unowned", 80, unowned=lambda: True)
    unowned_cut = journal.append_truncate(INO, 0, 80, unowned=True)
    assert journal.read(seqs[2], 1, 3) == b"mal"
    assert journal.read(unowned, 0, 7) == b"unowned"
    journal.write_held()
    again = await place.open(path=place.copy("killed"))
    kept = [record.seq for record in again.recovered]
    assert kept == [seq for seq in seqs if seq not in (seqs[0], seqs[2])]
    assert unowned_cut not in kept
    journal.settle([seqs[2]])
    with pytest.raises(NotFound):
        journal.read(seqs[2], 0, 1)


@pytest.mark.law
@pytest.mark.parametrize("boot", [BOOT, OTHER_BOOT])
async def test_every_torn_end_leaves_a_prefix(place: Place, boot: bytes) -> None:
    """Cut at every byte: the records that lie wholly before it, and none other."""
    journal = await place.open()
    ends: list[tuple[int, int]] = []
    segment = next(iter(place.path.glob("*/*.segment")))
    for index in range(3):
        seq = journal.append_operation(STORE, operation(b"%d" % index))
        ends.append((seq, segment.stat().st_size))
    whole = segment.read_bytes()
    copies = place.copy("torn")
    torn = next(iter(copies.glob("*/*.segment")))
    for size in some_sizes(len(whole)):
        for other in copies.glob("*/*.segment"):
            other.unlink()
        torn.write_bytes(whole[:size])
        again = await place.open(boot, path=copies)
        assert [record.seq for record in again.recovered] == [seq for seq, end in ends if end <= size]
        more = again.append_operation(STORE, operation(b"more"))
        assert more > max((seq for seq, end in ends if end <= size), default=0)
        await place.close(again)
        for damaged in copies.glob("*/*.damaged"):
            damaged.unlink()


@law(150)
@given(st.integers(0, 1 << 32), st.integers(1, 255))
def test_a_flipped_byte_ends_the_prefix(tmp_path_factory: pytest.TempPathFactory, place_in: int, flip: int) -> None:
    """Wherever a byte is wrong after a power failure: what came before it is all there, what it is in is not."""

    async def run() -> None:
        place = Place(tmp_path_factory.mktemp("flip") / "mounts")
        journal = await place.open()
        segment = next(iter(place.path.glob("*/*.segment")))
        ends: list[tuple[int, int]] = []
        for index in range(5):
            if index == 2:
                seq = await journal.append_write(INO, 0, os.urandom(256 * KIB), 1)
            else:
                seq = await journal.append_write(INO, 0, os.urandom(100), 1)
            ends.append((seq, segment.stat().st_size))
        copies = place.copy("flipped")
        torn = next(iter(copies.glob("*/*.segment")))
        data = bytearray(torn.read_bytes())
        at = place_in % len(data)
        data[at] ^= flip
        torn.write_bytes(data)
        again = await place.open(OTHER_BOOT, path=copies)
        found = [record.seq for record in again.recovered]
        # the blob of the third record lies before it: a byte of it takes that record, not the second
        assert found == [seq for seq, end in ends if end <= at]
        await place.close_all()

    asyncio.run(run())


async def test_small_records_go_on_while_a_large_one_is_written(place: Place, monkeypatch: pytest.MonkeyPatch) -> None:
    """The event loop is not held up, and a kill in between loses only what nobody was told of."""
    import threading

    gate = threading.Event()
    real = Segment.write_at

    def write_at(self: Segment, position: int, parts: list[bytes]) -> int:
        if sum(map(len, parts)) > 256 * KIB:
            assert gate.wait(10)
        return real(self, position, parts)

    monkeypatch.setattr(Segment, "write_at", write_at)
    journal = await place.open()
    large = asyncio.create_task(journal.append_write(INO, 0, b"L" * MIB, 1))
    await asyncio.sleep(0)
    small = [await journal.append_write(INO, index, b"s", 2) for index in range(3)]
    assert not large.done()
    killed = await place.open(path=place.copy("killed"))
    assert [record.seq for record in killed.recovered] == small
    gate.set()
    seq = await large
    assert seq > small[-1], "it counts from when it was acknowledged"
    assert journal.read(seq, MIB - 3, 3) == b"LLL"
    again = await place.open(OTHER_BOOT, path=place.copy("after"))
    assert [record.seq for record in again.recovered] == [*small, seq]


async def test_large_data_is_synced_though_a_sync_came_while_it_was_written(
    place: Place, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its record lies in the next segment, so nothing more is appended to the one that has the data."""
    gate = threading.Event()
    real = Segment.write_at
    synced: list[int] = []

    def write_at(self: Segment, position: int, parts: list[bytes]) -> int:
        if sum(map(len, parts)) > 256 * KIB:
            assert gate.wait(10)
        return real(self, position, parts)

    monkeypatch.setattr(Segment, "write_at", write_at)
    monkeypatch.setattr(os, "fdatasync", synced.append)
    journal = await place.open(settings=JournalSettings(segment_bytes=MIB, reserve_bytes=0))
    with_data = journal._active
    large = asyncio.create_task(journal.append_write(INO, 0, b"L" * MIB, 1))
    await asyncio.sleep(0)
    await journal.sync()
    gate.set()
    await large
    synced.clear()
    await journal.sync()
    assert synced == [with_data.descriptor, journal._active.descriptor]


async def test_a_torn_blob_ends_what_counts(place: Place) -> None:
    journal = await place.open()
    first = await journal.append_write(INO, 0, b"A" * MIB, 1)
    await journal.append_write(INO, 0, b"B" * MIB, 1)
    journal.append_operation(STORE, operation(b"later"))
    copies = place.copy("torn")
    segment = next(iter(copies.glob("*/*.segment")))
    data = bytearray(segment.read_bytes())
    data[data.index(b"B" * 100) + 5000] = 0
    segment.write_bytes(data)
    again = await place.open(OTHER_BOOT, path=copies)
    assert [record.seq for record in again.recovered] == [first]


async def test_a_settlement_behind_a_torn_blob_does_not_count(place: Place) -> None:
    journal = await place.open()
    first = journal.append_operation(STORE, operation(b"first"))
    journal.settle([first, await journal.append_write(INO, 0, b"B" * MIB, 1)])
    journal.write_held()
    copies = place.copy("torn")
    (segment,) = copies.glob("*/*.segment")
    segment.write_bytes(segment.read_bytes().replace(b"B" * 1000, b"B" * 500 + bytes(500), 1))
    again = await place.open(OTHER_BOOT, path=copies)
    assert [record.seq for record in again.recovered] == [first]


async def test_settled_records_take_no_memory_in_recovery(place: Place) -> None:
    journal = await place.open()
    stuck = journal.append_operation(STORE, operation(b"stuck"))
    for _ in range(1000):
        journal.settle([journal.append_operation(STORE, operation(b"sent"))])
    await place.close(journal)
    peaks = []
    for path in (place.copy("copy"), place.path):  # the whole process is traced, and its other work may add to one
        tracemalloc.start()
        try:
            again = await place.open(path=path)
            peaks.append(tracemalloc.get_traced_memory()[1])
        finally:
            tracemalloc.stop()
        assert [record.seq for record in again.recovered] == [stuck]
    assert min(peaks) < 200 * KIB


async def test_many_small_writes_fill_the_journal(place: Place, monkeypatch: pytest.MonkeyPatch) -> None:
    """Those of a file without a name do not count, since sending frees none of them. Names still change."""
    monkeypatch.setattr(journal_module, "MOST_RECORDS", 3)
    journal = await place.open(settings=JournalSettings(reserve_bytes=0, deadline_seconds=0.1))
    journal.disown([await journal.append_write(INO + 1, 0, b"x", 1)])
    seqs = [await journal.append_write(INO, offset, b"x", 1) for offset in range(3)]
    with pytest.raises(Full, match="journal is full"):
        await journal.append_write(INO, 3, b"x", 1)
    await journal.wait_for_space(0)
    journal.on_pressure = lambda: journal.settle(seqs)
    await journal.append_write(INO, 3, b"x", 1)


async def test_segments_go_when_all_in_them_is_settled(place: Place) -> None:
    """Oldest first; a record that stays keeps the later ones too, since they say what of it is settled."""
    journal = await place.open(settings=JournalSettings(segment_bytes=MIB, reserve_bytes=0, reserve_share=0.0))

    def segments() -> list[str]:
        return sorted(path.name for path in place.path.glob("*/*.segment"))

    first = journal.append_operation(STORE, operation(b"first"))
    seqs = [await journal.append_write(INO, 0, b"x" * (200 * KIB), 1) for _ in range(20)]
    assert len(segments()) >= 4
    before = journal.size_bytes
    journal.settle(seqs)
    assert len(segments()) >= 4
    journal.settle([first])
    assert len(segments()) >= 4, "that they are settled may be lost with the machine still"
    assert journal.has_retired_segments
    await journal.sync()
    assert len(segments()) == 1
    assert journal.size_bytes < before / 2
    journal.write_held()
    again = await place.open(path=place.copy("killed"))
    assert again.recovered == ()


@pytest.mark.parametrize("boot", [BOOT, OTHER_BOOT])
async def test_data_that_went_with_its_segment_was_settled(place: Place, boot: bytes) -> None:
    """On a full disk an earlier release deletes a segment before it writes the settlement. If it is killed then, the
    record in the next segment is no change any more."""
    settings = JournalSettings(segment_bytes=MIB, reserve_bytes=0, reserve_share=0.0)
    journal = await place.open(settings=settings)
    filled = journal.append_operation(STORE, operation(b"first"))
    written = [await journal.append_write(INO, at * MIB, bytes([at]) * MIB, 1) for at in range(3)]
    kept = journal.append_operation(STORE, operation(b"kept"))
    before = {path.name for path in place.path.rglob("*.segment")}
    journal.settle([filled, *written[:2]])
    journal._sync.settled.pop(0).remove()
    copy = place.copy("killed")
    assert {path.name for path in copy.rglob("*.segment")} < before, "a segment went"
    again = await place.open(boot, settings=settings, path=copy)
    found = {record.seq for record in again.recovered}
    assert found >= {written[2], kept}, "what was not settled is there"
    assert again.read(written[2], 0, MIB) == bytes([2]) * MIB


async def test_the_ballast_holds_the_settlement_of_many_small_writes(place: Place) -> None:
    journal = await place.open(settings=JournalSettings(segment_bytes=4 * KIB, reserve_bytes=0, reserve_share=0.0))
    seqs = [await journal.append_write(INO, 0, b"x", 1) for _ in range(600)]
    journal.disown(seqs)
    journal.settle(seqs)
    before = journal.size_bytes
    journal.write_held()
    assert journal.size_bytes - before <= (journal.folder / BALLAST).stat().st_size


def fill_disk_but_for_ballast(journal: Journal, monkeypatch: pytest.MonkeyPatch) -> None:
    write, ballast = Segment.write_at, journal.folder / BALLAST
    before_bytes = ballast.stat().st_size

    def full(segment: Segment, position: int, parts: list[bytes]) -> int:
        if sum(map(len, parts)) > before_bytes - ballast.stat().st_size:
            raise Full("the disk is full")
        return write(segment, position, parts)

    monkeypatch.setattr(Segment, "write_at", full)


async def test_on_a_full_disk_the_ballast_makes_room_for_a_settlement(
    place: Place, monkeypatch: pytest.MonkeyPatch
) -> None:
    journal = await place.open(settings=JournalSettings(segment_bytes=MIB, reserve_bytes=0, reserve_share=0.0))
    seqs = [await journal.append_write(INO, 0, b"x" * (200 * KIB), 1) for _ in range(12)]
    kept = journal.append_operation(STORE, operation(b"kept"))
    journal.settle(seqs)
    before = journal_numbers(place.path)
    fill_disk_but_for_ballast(journal, monkeypatch)
    assert (journal.folder / BALLAST).stat().st_size
    await journal.sync()
    monkeypatch.undo()
    assert (journal.folder / BALLAST).stat().st_size
    assert journal_numbers(place.path) == before[-1:]
    again = await place.open(path=place.copy("killed"))
    assert [record.seq for record in again.recovered] == [kept]


async def test_a_sync_that_frees_nothing_leaves_ballast_for_the_next(place: Place) -> None:
    """The program that filled the disk takes what the first sync leaves free."""
    journal = await place.open(settings=JournalSettings(segment_bytes=MIB, reserve_bytes=0, reserve_share=0.0))
    seqs = [await journal.append_write(INO, 0, bytes(KIB), 1) for _ in range(1200)]
    for part in seqs[-1:], seqs[:-1]:
        with pytest.MonkeyPatch.context() as patches:
            fill_disk_but_for_ballast(journal, patches)
            journal.settle(part)
            await journal.sync()
    assert journal.size_bytes < MIB


async def test_on_a_full_disk_the_ballast_makes_room_for_a_flag(place: Place, monkeypatch: pytest.MonkeyPatch) -> None:
    """Else the rename would hold up the changes whose settlement frees segments."""
    journal = await place.open(settings=JournalSettings(segment_bytes=KIB, reserve_bytes=0, reserve_share=0.0))
    await journal.append_write(INO, 0, bytes(KIB), 1)
    seq = journal.append_operation(STORE, sent := operation(b"sent"))
    journal.rewrite_operation(seq, STORE, sent, in_doubt=True)
    fill_disk_but_for_ballast(journal, monkeypatch)
    await journal.sync()
    again = await place.open(path=place.copy("killed"))
    assert again.recovered[-1] == OperationRecord(seq, STORE, sent, in_doubt=True)


async def test_a_full_journal_makes_writers_wait_and_then_says_so(place: Place) -> None:
    """A writer waits for the uploader; with nobody to make room it gets Full after the deadline, and changes of names
    still fit."""
    limit = JournalSettings(2 * MIB, MIB, 0, 0.0, deadline_seconds=0.05)
    journal = await place.open(settings=limit)
    pressed: list[int] = []
    journal.on_pressure = lambda: pressed.append(1)
    first = await journal.append_write(INO, 0, b"x" * MIB, 1)
    with pytest.raises(Full):
        await journal.append_write(INO, 0, b"x" * (MIB + MIB // 2), 1)
    assert pressed
    assert journal.append_operation(STORE, operation(b"name")) > first
    journal.on_pressure = lambda: journal.settle([first])
    second = await journal.append_write(INO, 0, b"y" * (MIB + MIB // 2 - 8 * KIB), 1)
    assert journal.read(second, 0, 2) == b"yy"


async def test_the_journal_leaves_the_disk_its_reserve(place: Place) -> None:
    """A disk with less than the reserve free takes no data."""
    journal = await place.open(
        settings=JournalSettings(reserve_bytes=1 << 60, reserve_share=1.0, deadline_seconds=0.01)
    )
    with pytest.raises(Full):
        await journal.append_write(INO, 0, b"x", 1)


async def test_a_full_disk_is_an_error_of_that_append_alone(place: Place, monkeypatch: pytest.MonkeyPatch) -> None:
    """ENOSPC in the middle of a record: it is not there, the next one is, and a settlement waits its turn."""
    journal = await place.open()
    first = journal.append_operation(STORE, operation(b"first"))
    real = os.pwritev

    def full(descriptor: int, parts: list[bytes], position: int) -> int:
        os.pwrite(descriptor, b"".join(parts)[:10], position)
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "pwritev", full)
    with pytest.raises(Full):
        journal.append_operation(STORE, operation(b"lost"))
    journal.settle([first])
    with pytest.raises(Full):
        journal.write_held()
    monkeypatch.setattr(os, "pwritev", real)
    again = await place.open(path=place.copy("killed"))
    assert [record.seq for record in again.recovered] == [first], "sent again, and absorbed"
    second = journal.append_operation(STORE, operation(b"second"))
    again = await place.open(path=place.copy("later"))
    assert [record.seq for record in again.recovered] == [second]


@pytest.mark.parametrize("number", [errno.EIO, errno.ENOSPC])
async def test_failed_writes_are_counted_unless_the_disk_is_full(
    place: Place, number: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    journal = await place.open()
    with monkeypatch.context() as patched:
        patched.setattr(os, "pwritev", Mock(side_effect=OSError(number, "")))
        with pytest.raises((Full, Unreachable)):
            journal.append_operation(STORE, operation(b"lost"))
        with pytest.raises((Full, Unreachable)):
            end_segment(journal)
    assert journal.write_errors.total() == (2 if number == errno.EIO else 0)


async def test_a_record_that_found_the_disk_full_cuts_off_no_later_segment(
    place: Place, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Segments are smaller on a full disk, so the next record may begin another one: nothing is written over the part
    that the disk took."""
    journal = await place.open()
    first = journal.append_operation(STORE, operation(b"first"))

    def full(descriptor: int, parts: list[bytes], position: int) -> int:
        os.pwrite(descriptor, b"".join(parts)[:1000], position)
        raise OSError(28, "No space left on device")

    with monkeypatch.context() as patched:
        patched.setattr(os, "pwritev", full)
        with pytest.raises(Full):
            await journal.append_write(INO, 0, b"x" * 2000, 1)
    end_segment(journal)
    second = journal.append_operation(STORE, operation(b"second"))
    await journal.sync()
    again = await place.open(path=place.copy("killed"))
    assert [record.seq for record in again.recovered] == [first, second]


async def test_syncs_are_shared_and_a_failed_one_ends_the_journal(
    place: Place, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Many who wait need few syncs; after a failed one nothing is promised any more."""
    journal = await place.open()
    calls: list[int] = []
    real = os.fdatasync

    def counted(descriptor: int) -> None:
        calls.append(descriptor)
        real(descriptor)

    monkeypatch.setattr(os, "fdatasync", counted)
    for index in range(20):
        journal.append_operation(STORE, operation(b"%d" % index))
    await asyncio.gather(*(journal.sync() for _ in range(20)))
    assert len(calls) == 1
    await journal.sync()
    assert len(calls) == 1, "nothing new, nothing to do"

    def broken(descriptor: int) -> None:
        raise OSError(5, "Input/output error")

    monkeypatch.setattr(os, "fdatasync", broken)
    seq = journal.append_operation(STORE, operation(b"last"))
    with pytest.raises(Unreachable):
        await journal.sync()
    monkeypatch.setattr(os, "fdatasync", real)
    for attempt in (journal.sync, lambda: journal.append_write(INO, 0, b"x", 1)):
        with pytest.raises(Unreachable):
            await attempt()
    journal.settle([seq])


@pytest.mark.parametrize("is_lost", [False, True])
async def test_after_a_failed_sync_it_goes_on_when_nothing_is_lost(
    place: Place, monkeypatch: pytest.MonkeyPatch, is_lost: bool
) -> None:
    """The kernel may have dropped what it could not write, and says nothing of it at the next sync."""
    journal = await place.open()
    small = await journal.append_write(INO, 0, b"small", 1)
    large = await journal.append_write(INO, 5, b"L" * MIB, 1)
    real = os.fdatasync

    def broken(descriptor: int) -> None:
        raise OSError(5, "Input/output error")

    monkeypatch.setattr(os, "fdatasync", broken)
    with pytest.raises(Unreachable):
        await journal.sync()
    for _ in range(2):
        with pytest.raises(Unreachable):
            await journal.repair()
    monkeypatch.setattr(os, "fdatasync", real)
    monkeypatch.setattr(journal._sync, "_repair_at", 0.0)
    if is_lost:
        (segment,) = place.path.glob("*/*.segment")
        with segment.open("r+b") as file:
            file.seek(-MIB // 2, os.SEEK_END)
            file.write(b"old")
        with pytest.raises(Unreachable):
            await journal.repair()
        assert journal.failure is not None
        return
    await journal.repair()
    later = await journal.append_write(INO, 0, b"later", 2)
    await journal.sync()
    assert [journal.read(seq, 0, 5) for seq in (small, large, later)] == [b"small", b"LLLLL", b"later"]


async def test_data_on_its_way_while_a_sync_fails_is_refused_before_the_journal_goes_on(
    place: Place, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else what is written anew could be put over it, and its record would come after."""
    journal = await place.open()
    write_at, begun, go_on = Segment.write_at, threading.Event(), threading.Event()

    def slow(segment: Segment, position: int, parts: Sequence[Buffer]) -> int:
        if threading.current_thread() is not threading.main_thread():
            begun.set()
            assert go_on.wait(20)
        return write_at(segment, position, parts)

    monkeypatch.setattr(Segment, "write_at", slow)
    writing = asyncio.create_task(journal.append_write(INO, 0, b"L" * MIB, 1))
    await asyncio.to_thread(begun.wait, 20)
    monkeypatch.setattr(Segment, "write_at", write_at)

    def broken(descriptor: int) -> None:
        raise OSError(5, "Input/output error")

    with monkeypatch.context() as disk:
        disk.setattr(os, "fdatasync", broken)
        with pytest.raises(Unreachable):
            await journal.sync()
    with pytest.raises(Unreachable):
        await journal.repair()
    go_on.set()
    with pytest.raises(Unreachable):
        await writing
    await journal.repair()
    seq = await journal.append_write(INO, 0, b"M" * MIB, 2)
    await journal.sync()
    assert journal.read(seq, 0, MIB) == b"M" * MIB


async def test_a_failed_sync_counts_also_when_nobody_waits_for_it(
    place: Place, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The kernel tells of it once. The next process has all written anew, and is right to say that it is safe."""
    journal = await place.open()
    kept = journal.append_operation(STORE, operation(b"kept"))
    real, begun, go_on = os.fdatasync, threading.Event(), threading.Event()

    def fails_once(descriptor: int) -> None:
        monkeypatch.setattr(os, "fdatasync", real)
        begun.set()
        assert go_on.wait(20)
        raise OSError(5, "Input/output error")

    monkeypatch.setattr(os, "fdatasync", fails_once)
    given_up = asyncio.create_task(journal.sync())
    await asyncio.to_thread(begun.wait, 20)
    given_up.cancel()
    await asyncio.gather(given_up, return_exceptions=True)
    later = asyncio.create_task(journal.sync())
    await asyncio.sleep(0)
    go_on.set()
    with pytest.raises(Unreachable):
        await later

    written: list[int] = []
    write_anew = Segment.write_anew
    monkeypatch.setattr(Segment, "write_anew", lambda self: (written.append(self.end), write_anew(self)))
    for expected in (1, 0):  # once it is safe, it stays so
        written.clear()
        await place.close(journal)
        journal = await place.open()
        assert len(written) == expected
        assert [record.seq for record in journal.recovered] == [kept]
        await journal.sync()


async def names_recovered(place: Place, at: str) -> list[bytes]:
    return [record.operation.create.name for record in (await place.open(at=at)).recovered]


@pytest.mark.parametrize("order", list(itertools.permutations(["/a", "/idle", "/not utf-8 \udce9\n"])))
async def test_each_mount_resumes_the_journal_of_its_mountpoint(place: Place, order: tuple[str, ...]) -> None:
    journals = {at: await place.open(at=at) for at in sorted(order)}
    for at, journal in journals.items():
        if at != "/idle":
            journal.append_operation(STORE, operation(os.fsencode(at)))
        await place.close(journal)
    for at in order:
        assert await names_recovered(place, at) == ([] if at == "/idle" else [os.fsencode(at)])


async def test_a_mount_waits_for_a_recovery_process_that_is_ending(place: Place) -> None:
    """Such a process keeps its locks until its last thread is gone."""
    journal = await place.open()
    journal.append_operation(STORE, operation(b"own"))
    await place.close(journal)
    dying = JournalLock(journal.folder)
    assert await dying.take(0, for_recovery=False)
    (journal.folder / "lock").write_bytes(bytes(1))
    asyncio.get_running_loop().call_later(0.1, dying.release)
    assert await names_recovered(place, "/mnt") == [b"own"]


async def test_a_mount_that_was_moved_takes_its_journal_along(place: Place) -> None:
    running, idle, moved = [await place.open(at=at) for at in ("/running", "/idle", "/old")]
    moved.append_operation(STORE, operation(b"moved"))
    running.append_operation(STORE, operation(b"running"))
    await place.close(idle)
    await place.close(moved)
    assert await names_recovered(place, "/running") == [], "its predecessor is still ending"
    assert await names_recovered(place, "/new") == [b"moved"]


@pytest.mark.parametrize(
    "name", ["journal-1.bak/00000001.segment", "journal-20261230/00000001.segment", "journal-1/00000001 (copy).segment"]
)
async def test_a_users_copy_is_no_journal(place: Place, name: str) -> None:
    journal = await place.open()
    seq = journal.append_operation(STORE, operation(b"x"))
    (place.path / name).parent.mkdir(exist_ok=True)
    shutil.copy(journal.folder / "00000001.segment", place.path / name)
    journal.settle([seq])
    await place.close(journal)
    assert unfinished_journals(place.path) == {}
    assert await names_recovered(place, "/new") == []


async def test_a_kill_while_a_segment_is_created_is_no_damage(place: Place) -> None:
    journal = await place.open()
    journal.append_operation(STORE, operation(b"x"))
    await place.close(journal)
    (journal.folder / "00000002.segment").touch()
    assert await names_recovered(place, "/mnt") == [b"x"]
    assert not list(journal.folder.glob("*.damaged"))


async def test_a_segment_of_a_later_version_is_set_aside(place: Place) -> None:
    """Not read, not deleted."""
    journal = await place.open()
    journal.append_operation(STORE, operation(b"x"))
    copies = place.copy("later")
    segment = next(iter(copies.glob("*/*.segment")))
    data = bytearray(segment.read_bytes())
    data[11] = 9
    segment.write_bytes(data)
    again = await place.open(path=copies)
    assert again.recovered == ()
    assert [path.read_bytes() for path in copies.glob("*/*.damaged")] == [bytes(data)]


def test_the_bound_of_data_that_is_written_at_once() -> None:
    """Where the event loop does the writing itself, it is over in a fraction of a millisecond."""
    assert journal_module.THREAD_BYTES <= 256 * KIB
    assert JournalSettings().bound_bytes == 4 * GIB


# ---------------------------------------------------------------- what keeps a segment from going

SMALL = JournalSettings(bound_bytes=256 * KIB, segment_bytes=16 * KIB, reserve_bytes=0, reserve_share=0.0)


async def test_what_cannot_be_sent_does_not_keep_what_could(place: Place, monkeypatch: pytest.MonkeyPatch) -> None:
    """One of each kind stays unsettled in the oldest segment while much goes through: the journal stays small, and what
    stays is readable, and recovered, as it was."""
    monkeypatch.setattr(journal_module, "THREAD_BYTES", 8 * KIB)
    journal = await place.open(settings=SMALL)
    kept = [*await fill_small(journal), await journal.append_write(INO, 5000, b"B" * (10 * KIB), 80)]
    for round_ in range(200):
        seq = await journal.append_write(INO + 1, 0, bytes([round_]) * (4 * KIB), 81)
        journal.settle([seq])
        while await journal.compact():
            continue
        await journal.sync()
        assert journal.size_bytes <= SMALL.bound_bytes // 2 + 2 * SMALL.segment_bytes
    assert journal.read(kept[-1], 0, 10 * KIB) == b"B" * (10 * KIB)
    assert [number for number in journal_numbers(place.path) if number < 5] == [], "the oldest went"
    journal.write_held()
    again = await place.open(path=place.copy("killed"), settings=SMALL)
    assert [record.seq for record in again.recovered] == kept
    assert data_of(again, again.recovered[-1]) == b"B" * (10 * KIB)
    assert [type(record) for record in again.recovered] == [
        OperationRecord,
        BaseRecord,
        WriteRecord,
        TruncateRecord,
        FlushRecord,
        FillRecord,
        WriteRecord,
        WriteRecord,
    ]
    first = again.recovered[-2]
    assert isinstance(first, WriteRecord)
    assert (first.store_id, data_of(again, first)) == (STORE, b"first")


async def test_a_record_that_was_written_again_is_read_where_it_stands_last(
    place: Place, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A large write's record names data in the segment before; its copy stands behind it, and needs that no more."""
    monkeypatch.setattr(journal_module, "THREAD_BYTES", 3 * KIB)
    journal = await place.open(settings=JournalSettings(32 * KIB, 4 * KIB, 0, 0.0))
    await journal.append_write(INO + 1, 0, b"x" * (2 * KIB), 1)
    seq = await journal.append_write(INO, 0, b"L" * (3 * KIB), 2)
    first, second = journal._segments.values()
    (copy,) = read_live_records({first: first.end, second: second.end}, {seq})
    journal._copy_forward(copy)
    assert read_live_records({second: second.end}, {seq}) == [copy]
    assert journal.read(seq, 0, 3 * KIB) == b"L" * (3 * KIB)


def journal_numbers(path: Path) -> list[int]:
    return sorted(int(segment.stem) for segment in path.rglob("*.segment"))


async def fill_small(journal: Journal) -> list[int]:
    staged = submit_pb2.StagedOperation(operation=operation(b"flush"), pages=[b"page"])
    return [
        journal.append_operation(STORE, operation(b"one")),
        journal.append_base(BaseRecord(0, INO, STORE, feed_pb2.Content(size_bytes=3, inline=b"abc"), 9, 5, 6)),
        await journal.append_write(INO, 10, b"small", 77),
        journal.append_truncate(INO, 12, 79),
        journal.hold_flush(FlushRecord(0, INO, STORE, staged, upto=3, place=2)),
        journal.hold_flush(FillRecord(0, INO, 3, 1, 81)),
        await journal.append_write(INO + 2, 20, b"first", 82, store_id=STORE),
    ]


async def test_rewritten_operations_count_together_wherever_the_journal_ends(place: Place) -> None:
    journal = await place.open()
    old, new = [operation(b"a"), operation(b"b")], [operation(b"c"), operation(b"d")]
    seqs = [journal.append_operation(STORE, one) for one in old]
    begin = journal.size_bytes
    for seq, one in zip(seqs, new, strict=True):
        journal.rewrite_operation(seq, STORE, one)
    journal.write_held()
    end = journal.size_bytes
    rewrites_end = end - 32
    for size in (begin + 1, (begin + rewrites_end) // 2, rewrites_end, end - 1, end):
        copy = place.copy(f"cut-{size}")
        os.truncate(next(copy.rglob("*.segment")), size)
        for _ in range(2):  # a later settlement must not complete them
            again = await place.open(path=copy)
            assert [record.operation for record in again.recovered] == (new if size == end else old)
            again.settle([again.append_operation(STORE, operation(b"later"))])
            await place.close(again)


async def test_more_operations_are_rewritten_at_once_than_a_write_takes_buffers(place: Place) -> None:
    journal = await place.open()
    seqs = [journal.append_operation(STORE, operation(b"old")) for _ in range(os.sysconf("SC_IOV_MAX"))]
    new = operation(b"new")
    for seq in seqs:
        journal.rewrite_operation(seq, STORE, new)
    journal.write_held()
    again = await place.open(path=place.copy("killed"))
    assert [record.operation for record in again.recovered] == [new] * len(seqs)


async def test_compaction_copies_an_operation_as_it_was_rewritten(
    place: Place, monkeypatch: pytest.MonkeyPatch
) -> None:
    journal = await place.open()
    seq = journal.append_operation(STORE, operation(b"old"))
    end_segment(journal)
    journal.rewrite_operation(seq, STORE, new := operation(b"new"), in_doubt=True)
    monkeypatch.setattr(journal.space, "is_worth_compacting", lambda live_bytes: True)
    assert await journal.compact()
    assert (await place.open(path=place.copy("killed"))).recovered == (OperationRecord(seq, STORE, new, in_doubt=True),)


async def test_a_removed_file_stays_removed_when_its_segment_is_written_again(place: Place) -> None:
    """What was disowned is moved like all else, stays readable, and is not recovered."""
    journal = await place.open(settings=SMALL)
    seq = await journal.append_write(INO, 0, b"removed, and open", 77)
    stays = journal.append_operation(STORE, operation(b"stays"))
    journal.disown([seq])
    for _ in range(60):
        journal.settle([await journal.append_write(INO + 1, 0, b"x" * (4 * KIB), 78)])
    assert await journal.compact()
    assert journal.read(seq, 0, 7) == b"removed"
    journal.write_held()
    again = await place.open(path=place.copy("killed"), settings=SMALL)
    assert [record.seq for record in again.recovered] == [stays]


@law(40)
@given(
    steps=st.lists(
        st.tuples(st.sampled_from(["write", "large", "name", "settle", "compact", "sync"]), st.integers(0, 1 << 16)),
        min_size=20,
        max_size=60,
    )
)
def test_whatever_is_written_again_a_kill_loses_nothing(
    tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch, steps: list[tuple[str, int]]
) -> None:
    """After any steps, with a kill at every write of a compaction: exactly what is live comes back, in order, as it
    was."""
    monkeypatch.setattr(journal_module, "THREAD_BYTES", 3 * KIB)
    top = tmp_path_factory.mktemp("compaction")
    tiny = JournalSettings(bound_bytes=32 * KIB, segment_bytes=4 * KIB, reserve_bytes=0, reserve_share=0.0)

    async def run() -> None:
        place = Place(top / "mounts")
        journal = await place.open(settings=tiny)
        live = {await journal.append_write(INO, 7, b"first of all", 1): b"first of all"}
        for _ in range(12):  # beyond half the bound, nearly nothing of it live
            journal.settle([await journal.append_write(INO, 0, b"went" * 400, 1)])
        copies: list[tuple[Path, dict[int, bytes]]] = []
        real = Segment.append

        def append(segment: Segment, parts: list[bytes]) -> int:
            written = real(segment, parts)
            copies.append((place.copy(f"killed-{len(copies)}"), dict(live)))
            return written

        for kind, value in [*steps, ("compact", 0)]:
            if kind in ("write", "large") and sum(map(len, live.values())) < 3 * KIB:
                data = bytes([value % 256]) * (value % 2000 + 1 if kind == "write" else 3 * KIB + value % 1000)
                live[await journal.append_write(INO, value, data, value)] = data
            elif kind == "name":
                live[journal.append_operation(STORE, operation(b"%d" % value))] = b""
            elif kind == "settle" and live:
                gone = sorted(live)[value % len(live)]
                del live[gone]
                journal.settle([gone])
                journal.settle([await journal.append_write(INO, 0, b"later" * 300, 1)])
            elif kind == "sync":
                await journal.sync()
            elif kind == "compact":
                journal.write_held()
                with monkeypatch.context() as patch:
                    patch.setattr(Segment, "append", append)
                    while await journal.compact():
                        continue
        journal.write_held()
        copies.append((place.copy("killed-last"), live))
        for seq, data in live.items():
            if data:
                assert journal.read(seq, 0, len(data)) == data
        assert journal.unsettled_count == len(live)
        for copied, expected in copies:
            found = await place.open(path=copied, settings=tiny)
            assert [record.seq for record in found.recovered] == sorted(expected)
            for record in found.recovered:
                assert (data_of(found, record) if isinstance(record, WriteRecord) else b"") == expected[record.seq]
            await place.close(found)
        await place.close_all()

    asyncio.run(run())
    shutil.rmtree(top)


async def test_an_empty_journal_takes_data_after_others_filled_most_of_its_disk(
    place: Place, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its newest segment is larger than what the disk allows it now."""
    journal = await place.open()
    journal.settle([await journal.append_write(INO, 0, bytes(9 * MIB), 77)])
    monkeypatch.setattr(JournalSettings, "disk", lambda *_: (8 * MIB, 0))
    await journal.append_write(INO, 0, b"more", 78)
    assert journal.size_bytes < MIB


@pytest.mark.parametrize("has_records", [False, True])
async def test_a_journal_opens_on_a_full_disk_and_takes_records_once_there_is_room(
    place: Place, monkeypatch: pytest.MonkeyPatch, has_records: bool
) -> None:
    earlier = await place.open()
    seqs = [await earlier.append_write(INO, 0, b"unsent", 1)] if has_records else []
    await place.close(earlier)

    def full(*arguments: object) -> int:
        raise OSError(28, "No space left on device")

    with monkeypatch.context() as patched:
        patched.setattr(os, "pwritev", full)
        await place.close(await place.open(OTHER_BOOT))
        journal = await place.open(OTHER_BOOT)
        assert all(journal.read(seq, 0, 6) == b"unsent" for seq in seqs)
        with pytest.raises(Full):
            journal.append_operation(STORE, operation(b"refused"))
        with pytest.raises(Full):
            await journal.append_write(INO, 0, bytes(MIB), 2)
        await journal.sync()
        assert not await journal.compact()
    seqs.append(journal.append_operation(STORE, operation(b"taken")))
    again = await place.open(path=place.copy("killed"))
    assert [record.seq for record in again.recovered] == seqs


async def test_torn_data_is_found_after_the_segment_with_the_boot_record_was_deleted(place: Place) -> None:
    journal = await place.open()
    end_segment(journal)
    journal.settle([journal.append_operation(STORE, operation(b"sent"))])
    whole = await journal.append_write(INO, 0, b"W" * MIB, 1)
    await journal.sync()
    await journal.append_write(INO, 0, b"T" * MIB, 2)
    copy = place.copy("power cut")
    (segment,) = copy.glob("*/*.segment")
    segment.write_bytes(segment.read_bytes().replace(b"T" * MIB, b"T" * KIB + bytes(MIB - 2 * KIB) + b"T" * KIB))
    again = await place.open(OTHER_BOOT, path=copy)
    assert [record.seq for record in again.recovered] == [whole]


async def test_segments_are_deleted_in_order_while_a_cancelled_sync_holds_the_oldest(place: Place) -> None:
    """The record that settles its operation lies in the next one."""
    journal = await place.open()
    oldest, sent = journal._active, journal.append_operation(STORE, operation(b"sent"))
    end_segment(journal)
    journal.settle([sent, journal.append_operation(STORE, operation(b"sent too"))])
    end_segment(journal)
    journal.settle([journal.append_operation(STORE, operation(b"sent last"))])
    oldest.pins += 1
    await journal.sync()
    oldest.pins -= 1
    assert (await place.open(path=place.copy("killed"))).recovered == ()


async def test_making_room_waits_for_a_pinned_segment(place: Place) -> None:
    """The caller retries at once, and only the event loop can release the pin of a cancelled sync."""
    journal = await place.open()
    end_segment(journal)
    journal.settle([])
    (segment,) = journal._sync.settled
    segment.pins = 1
    await journal.sync()
    asyncio.get_running_loop().call_soon(setattr, segment, "pins", 0)
    await journal.reclaim_space()
    assert not segment.pins


async def test_mapped_writes_do_not_each_wait_for_a_journal_that_stays_full(place: Place) -> None:
    journal = await place.open(settings=JournalSettings(2 * MIB, MIB, 0, 0.0, deadline_seconds=0.05))

    async def waits(*, is_mapped: bool) -> bool:
        journal.on_pressure = Mock()
        with pytest.raises(Full):
            await journal.wait_for_space(MIB + MIB // 2, is_mapped=is_mapped)
        return journal.on_pressure.called

    for _ in range(2):  # after it has drained, the first one waits again
        seq = await journal.append_write(INO, 0, b"x" * MIB, 1)
        assert [await waits(is_mapped=one) for one in (True, True, True, False)] == [True, False, False, True]
        journal.settle([seq])
        await journal.wait_for_space(MIB + MIB // 2)
