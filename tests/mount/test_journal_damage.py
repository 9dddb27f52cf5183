"""Damage in the synced part of a journal is reported, kept and never sent; a torn end is none."""

import errno
import os
import shutil
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from home_in_memory import home_in_memory, mount_in_memory
from memory_library import until
from support.memory import tmp_path as tmp_path
from test_journal_power import INO, open_journal
from test_writing import create, folder, names_in, top

from collective.core.errors import Unreachable
from collective.core.observe import SILENT
from collective.core.sizes import KIB
from collective.daemon.unsent_changes import UnsentRecord, count_unsent, note_damage, read_unsent
from collective.mount.journal import bad_sectors
from collective.mount.journal.records import HEADER_BYTES
from collective.mount.journal.recovery import Recovery, recover
from collective.mount.journal.segments import SYNC_MARK, read_sync_mark
from collective.mount.journal.space import JournalSettings
from collective.mount.writeback.described import ChangeDescription
from collective.wire import feed_pb2

STORE = b"s" * 32
SETTINGS = JournalSettings(reserve_bytes=0, reserve_share=0.0)


def flip(segment: Path, needle: bytes, offset: int = 0) -> bytes:
    data = bytearray(segment.read_bytes())
    data[data.index(needle) + offset] ^= 1
    segment.write_bytes(data)
    return bytes(data)


def recovered(path: Path) -> Recovery:
    found = recover(path, SILENT)
    for segment in found.segments:
        segment.close()
    return found


async def killed_journal(tmp_path: Path, size_bytes: int, *, synced: bool = True, settled: bool = False) -> Path:
    """The segment of a journal in which three files begin, and then get a write each, of a, b and c."""
    journal = open_journal(tmp_path / "running", SETTINGS)
    journal.append_operation(STORE, feed_pb2.TreeOperation())
    for index in range(3):
        await journal.append_write(INO + index, 0, b"first", 1, store_id=STORE)
    await journal.sync()
    seqs = [await journal.append_write(INO + index, 5, b"abc"[index:][:1] * size_bytes, 1) for index in range(3)]
    journal.settle(seqs[1:2] if settled else ())
    if synced:
        await journal.sync()
    await until(lambda: read_sync_mark(journal.folder)[1] > synced * 3 * size_bytes)
    shutil.copytree(journal.folder, tmp_path / "journal-1")
    await journal.close()
    return tmp_path / "journal-1/00000001.segment"


async def test_a_new_segment_without_its_head_is_no_damage(tmp_path: Path) -> None:
    """The power was cut after all earlier segments had been settled and deleted."""
    segment = await killed_journal(tmp_path, 100)
    segment.rename(segment.with_stem("00000002")).write_bytes(b"")
    assert recovered(segment.parent).damage is None


@pytest.mark.parametrize("size_bytes", [100, 100 * KIB, 300 * KIB])
async def test_damaged_data_costs_only_its_file(
    tmp_path: Path, size_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It was saved by a rename over an older file, which stays. The warning lasts until its folder is deleted."""
    monkeypatch.setattr("collective.mount.writer.DRAIN_SECONDS", 0.01)
    running, left = tmp_path / "running", tmp_path / "left"
    with home_in_memory(tmp_path / "home", b"/media") as (coordinator, open_reader):
        async with mount_in_memory(coordinator, open_reader(), running) as mount:
            media = (await mount.files.make(top(mount), b"d", folder())).ino
            await create(mount, media, b"b", b"old")
            await mount.settled()
            for name in "submit", "upload":
                monkeypatch.setattr(mount.committer, name, AsyncMock(side_effect=Unreachable("away")))
            for name in b"a", b"t", b"c":
                await create(mount, media, name, name * size_bytes)
            await mount.files.rename((media, b"t"), (media, b"b"), 0)
            await mount.writing.journal.sync()
            mount.writing.journal._sync.write_mark()
            shutil.copytree(running, left)
        damaged = flip(left / "journal-1/00000001.segment", b"t" * 100, 50)
        async with mount_in_memory(coordinator, open_reader(), left) as mount:
            await mount.settled()
            sizes = {name: mount.files.lookup(media, name).size_bytes for name in names_in(mount, media)}
            assert sizes == {b"a": size_bytes, b"b": 3, b"c": size_bytes}
            damage = mount.writing.journal.damage
            assert damage is not None
            note_damage(damage, mount.writing.lost, 1)
    assert (damage.folder / "00000001.segment").read_bytes() == damaged
    (lost,) = read_unsent(left)
    assert lost.reason.endswith("has lost what was written to /media/d/b")
    assert lost.hint.endswith(f"rm -r {damage.folder}")
    assert not count_unsent(left)
    shutil.rmtree(damage.folder)
    assert read_unsent(left) == []


@pytest.mark.parametrize("size_bytes", [100, 300 * KIB])
@pytest.mark.parametrize(("synced", "settled", "count"), [(False, False, 5), (True, True, 6)])
async def test_a_torn_end_and_settled_data_are_no_loss(
    tmp_path: Path, size_bytes: int, synced: bool, settled: bool, count: int
) -> None:
    segment = await killed_journal(tmp_path, size_bytes, synced=synced, settled=settled)
    flip(segment, b"b" * 100, 50)
    found = recovered(segment.parent)
    assert (len(found.records), found.damage) == (count, None)


@pytest.mark.parametrize("offset", [-17, -24 - HEADER_BYTES + 4, -24 - HEADER_BYTES + 15], ids=["ino", "kind", "seq"])
async def test_a_damaged_head_cuts_the_journal_and_is_reported_once(tmp_path: Path, offset: int) -> None:
    """The wrong ino is another file's, which must not take the blame. What is cut off is kept."""
    segment = await killed_journal(tmp_path, 100)
    before = UnsentRecord(segment.parent, "/mnt")
    before.note(1, 100, [ChangeDescription("write", "/media/c", "alice", 100, "away", "wait", 7)], 1)
    before.close()
    damaged = flip(segment, b"b" * 100, offset)
    found = recovered(segment.parent)
    assert found.damage is not None
    assert (len(found.records), found.damage.inos, found.damage.is_cut) == (5, set(), True)
    assert recovered(segment.parent).damage is None
    assert (found.damage.folder / segment.name).read_bytes() == damaged
    note_damage(found.damage, [], 1)
    assert read_unsent(tmp_path)[-1].reason.endswith("may have lost what was written to /media/c")


async def test_the_sync_mark_of_deleted_segments_does_not_count(tmp_path: Path) -> None:
    segment = await killed_journal(tmp_path, 100)
    head = segment.read_bytes()[:20]
    segment.unlink()
    recovered(segment.parent)
    segment.write_bytes(head)
    assert recovered(segment.parent).damage is None


def fail_reads(monkeypatch: pytest.MonkeyPatch, path: Path, start: int, end: int) -> None:
    """As bad sectors do: a read that reaches them ends short, one that begins there fails. Copies are good."""
    inode, pread = path.stat().st_ino, os.pread
    os.link(path, path.parents[1] / "keeps-its-inode-number")

    def read(descriptor: int, size_bytes: int, position: int) -> bytes:
        if os.fstat(descriptor).st_ino != inode or position >= end:
            return pread(descriptor, size_bytes, position)
        if position >= start:
            raise OSError(errno.EIO, "Input/output error")
        return pread(descriptor, min(size_bytes, start - position), position)

    def read_into(descriptor: int, views: list[memoryview], position: int) -> int:
        data = read(descriptor, len(views[0]), position)
        views[0][: len(data)] = data
        return len(data)

    monkeypatch.setattr(bad_sectors, "PAUSE_SECONDS", 0)
    monkeypatch.setattr(os, "pread", read)
    monkeypatch.setattr(os, "preadv", read_into)


@pytest.mark.parametrize("size_bytes", [100 * KIB, 300 * KIB])
@pytest.mark.parametrize("settled", [False, True])
async def test_a_bad_sector_costs_at_most_its_file(
    tmp_path: Path, size_bytes: int, settled: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    segment = await killed_journal(tmp_path, size_bytes, settled=settled)
    start = (segment.read_bytes().index(b"b" * 100) // 4096 + 2) * 4096
    fail_reads(monkeypatch, segment, start, start + 4096)
    found = recovered(segment.parent)
    assert INO + 2 in [record.ino for record in found.records[-1:]]
    if settled:
        assert found.damage is None
    else:
        assert (found.damage.inos, found.damage.is_cut) == ({INO + 1}, False)
    kept = [path.parent for path in segment.parent.rglob("*.unreadable")]
    assert kept == ([] if settled else [found.damage.folder])


async def test_a_bad_sector_is_no_torn_end_without_the_sync_mark(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    segment = await killed_journal(tmp_path, 100 * KIB)
    segment.with_name(SYNC_MARK).unlink()
    fail_reads(monkeypatch, segment, 8192, 12288)
    found = recovered(segment.parent)
    assert found.damage.is_cut
    assert list(found.damage.folder.glob("*.unreadable"))


@pytest.mark.parametrize("has_links", [True, False])
async def test_a_bad_sector_in_sent_data_and_a_torn_end_cost_no_file(
    tmp_path: Path, has_links: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    segment = await killed_journal(tmp_path, 100 * KIB, settled=True)
    data = segment.read_bytes()
    torn = data.index(b"c" * 100) - 24 - HEADER_BYTES
    with segment.open("ab") as file:
        file.write(data[torn : torn + 50 * KIB].ljust(101 * KIB, b"\0"))
    start = (data.index(b"b" * 100) // 4096 + 2) * 4096
    fail_reads(monkeypatch, segment, start, start + 4096)
    if not has_links:
        monkeypatch.setattr(os, "link", Mock(side_effect=PermissionError(errno.EPERM, "no links")))
    found = recovered(segment.parent)
    assert (found.damage.inos, found.records[-1].ino) == (frozenset(), INO + 2)


async def test_a_sector_that_works_again_after_the_pause_costs_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    segment = await killed_journal(tmp_path, 100 * KIB)
    fail_reads(monkeypatch, segment, 8192, 12288)
    monkeypatch.setattr(bad_sectors, "time", Mock(sleep=lambda seconds: monkeypatch.undo()))
    found = recovered(segment.parent)
    assert (found.damage, len(found.records)) == (None, 7)


async def test_zeros_that_begin_inside_an_ino_blame_no_other_file(tmp_path: Path) -> None:
    segment = await killed_journal(tmp_path, 100 * KIB)
    data = segment.read_bytes()
    start = data.index(b"c" * 100) - 17
    known = (INO + 1).to_bytes(8, "big")[-1:]
    segment.write_bytes(data[:start] + known + bytes(4096) + data[start + 4097 :])
    damage = recovered(segment.parent).damage
    assert (damage.inos, damage.is_cut) == (frozenset(), True)


@pytest.mark.parametrize("start", [0, 8192])
async def test_a_disk_that_fails_as_a_whole_for_a_while_costs_nothing(
    tmp_path: Path, start: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    segment = await killed_journal(tmp_path, 100 * KIB)
    before, descriptors = sorted(segment.parent.iterdir()), len(os.listdir("/proc/self/fd"))
    fail_reads(monkeypatch, segment, start, 1 << 30)
    with pytest.raises(Unreachable, match="journal-1 cannot be read"):
        recovered(segment.parent)
    monkeypatch.undo()
    assert (sorted(segment.parent.iterdir()), len(os.listdir("/proc/self/fd"))) == (before, descriptors)
    found = recovered(segment.parent)
    assert (found.damage, len(found.records)) == (None, 7)
