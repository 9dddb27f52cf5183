"""The disk's folder: the right disk, one process, no leftovers, foreign files left alone, heads kept."""

import asyncio
import errno
import os
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from unittest.mock import Mock

import pytest

from collective.chunks import ChunkStore, EncryptedChunk, disk
from collective.chunks.chunk_file import SLEEPS, BriefWait, Descriptors
from collective.core.errors import Misconfigured


async def test_another_or_no_disk_is_refused_and_nothing_is_written_under_it(tmp_path: Path) -> None:
    store = ChunkStore.open(tmp_path / "disk", capacity_bytes=1)
    marker = store.backend.marker
    await store.close()
    (tmp_path / "empty").mkdir()
    for place in (tmp_path / "empty", tmp_path / "gone"):
        with pytest.raises(Misconfigured, match="no marker"):
            ChunkStore.open(place, capacity_bytes=1, expected_marker=marker)
    assert list((tmp_path / "empty").iterdir()) == []
    assert not (tmp_path / "gone").exists()
    with pytest.raises(Misconfigured, match="another marker"):
        ChunkStore.open(tmp_path / "disk", capacity_bytes=1, expected_marker="0" * 32)
    again = ChunkStore.open(tmp_path / "disk", capacity_bytes=1, expected_marker=marker)
    assert again.backend.marker == marker
    await again.close()


async def test_a_marker_left_empty_by_a_crash_is_made_anew(tmp_path: Path) -> None:
    (tmp_path / "collective-disk").touch()
    store = ChunkStore.open(tmp_path, capacity_bytes=1)
    assert len(store.backend.marker) == 32
    assert (tmp_path / "collective-disk").read_text() == store.backend.marker + "\n"
    await store.close()


async def test_a_disk_is_open_once(tmp_path: Path) -> None:
    store = ChunkStore.open(tmp_path, capacity_bytes=1)
    with pytest.raises(Misconfigured, match="in use"):
        ChunkStore.open(tmp_path, capacity_bytes=1)
    await store.close()
    await ChunkStore.open(tmp_path, capacity_bytes=1).close()


async def test_unfinished_writes_are_cleared_and_foreign_files_are_left_and_not_counted(tmp_path: Path) -> None:
    await ChunkStore.open(tmp_path, capacity_bytes=1).close()
    (tmp_path / "tmp" / f"{'ab' * 32}-0123abcd").write_bytes(b"x" * 1000)
    (users_file := tmp_path / "tmp" / "letter.txt").touch()
    id_ = "ab" + "00" * 31
    names = ["notes.txt", f"{id_}-0", f"{id_}-99999999", f"{id_.upper()}-5", f"{id_}-05", f"{id_}-²", f"cd{id_[2:]}-5"]
    for name in [*names, f"{id_}-5"]:
        (tmp_path / "chunks" / "ab" / name).touch()
    store = ChunkStore.open(tmp_path, capacity_bytes=1)
    assert list((tmp_path / "tmp").iterdir()) == [users_file]
    assert store.status().chunk_count == 1
    assert store.size_of(bytes.fromhex(id_)) == 5
    assert all((tmp_path / "chunks" / "ab" / name).exists() for name in names)
    await store.close()


async def test_what_an_indexer_leaves_is_no_obstacle_and_no_broken_chunk(tmp_path: Path) -> None:
    await ChunkStore.open(tmp_path, capacity_bytes=1).close()
    for folder in ("tmp", "quarantine", "heads", "chunks/ab"):
        (tmp_path / folder / "@eaDir").mkdir()
        (tmp_path / folder / ".DS_Store").touch()
    store = ChunkStore.open(tmp_path, capacity_bytes=1)
    assert (store.status().quarantined_count, store.status().chunk_count, store.heads.all()) == (0, 0, {})
    await store.close()


async def test_an_open_store_writes_at_the_thread_limit(
    store: ChunkStore, make_chunk: Callable[[int, int], EncryptedChunk], monkeypatch: pytest.MonkeyPatch
) -> None:
    chunks = [make_chunk(seed, 1000) for seed in range(8)]
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", Mock(side_effect=RuntimeError("can't start new thread")))
        await asyncio.gather(*(store.put(chunk.id, chunk.encrypted) for chunk in chunks))
    assert store.status().chunk_count == len(chunks)


async def test_names_found_at_opening_are_synced_before_they_are_told(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A process killed between rename and folder sync leaves names that a power loss could still take."""

    def fail(_descriptor: int) -> None:
        raise OSError(errno.EIO, "Input/output error")

    with monkeypatch.context() as patched:
        patched.setattr(disk, "sync_everything", fail)
        with pytest.raises(Misconfigured, match="input/output error"):
            ChunkStore.open(tmp_path, capacity_bytes=1)
    await ChunkStore.open(tmp_path, capacity_bytes=1).close()  # the failed opening let go of the lock


async def test_a_folder_that_cannot_be_used_is_misconfigured(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    for place in (tmp_path / "file", tmp_path / "file" / "below"):
        with pytest.raises(Misconfigured):
            ChunkStore.open(place, capacity_bytes=1)


async def test_heads_are_kept_replaced_and_found_again(tmp_path: Path) -> None:
    store = ChunkStore.open(tmp_path, capacity_bytes=1)
    one, two = b"1" * 32, b"2" * 32
    store.heads.keep(one, b"old")
    store.heads.keep(two, b"other")
    store.heads.keep(one, b"new")
    assert store.heads.all() == {one: b"new", two: b"other"}
    await store.close()
    (tmp_path / "heads" / f".{one.hex()}.from-node").write_bytes(b"half")  # killed while it wrote the next
    for name in ("contacts", "recovered"):  # the coordinator keeps its heads in the same folder
        (tmp_path / "heads" / name).write_text("alice.media.collective")
    again = ChunkStore.open(tmp_path, capacity_bytes=1)
    assert again.heads.all() == {one: b"new", two: b"other"}
    (tmp_path / "heads" / "33".zfill(64)).mkdir()  # a disk that cannot be read
    with pytest.raises(Misconfigured):
        again.heads.all()
    await again.close()


async def test_heads_kept_at_once_from_threads_are_whole(tmp_path: Path) -> None:
    store = ChunkStore.open(tmp_path, capacity_bytes=1)
    heads = [bytes([number]) * 500 for number in range(12)]
    threads = [threading.Thread(target=store.heads.keep, args=(b"f" * 32, head)) for head in heads]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert store.heads.all()[b"f" * 32] in heads
    await store.close()


def test_open_descriptors_are_bounded_and_one_in_use_stays_open(tmp_path: Path) -> None:
    paths = [tmp_path / str(number) for number in range(10)]
    for number, path in enumerate(paths):
        path.write_bytes(bytes([number]))
    files = Descriptors(3)
    before = len(os.listdir("/proc/self/fd"))
    with files.reading(b"0", 1, paths[0]) as held:
        for number, path in enumerate(paths):
            with files.reading(str(number).encode(), 1, path) as file:
                assert os.pread(file.descriptor, 1, 0) == bytes([number])
        assert len(files) == 3
        assert held.dropped
        assert os.pread(held.descriptor, 1, 0) == b"\0"
        assert len(os.listdir("/proc/self/fd")) == before + 4
    files.forget(b"9")
    files.forget(b"9")
    assert len(os.listdir("/proc/self/fd")) == before + 2
    files.close()
    assert len(os.listdir("/proc/self/fd")) == before


@pytest.mark.parametrize(
    "take_away",
    [
        Path.unlink,
        lambda path: path.rename(path.with_name("moved")),
        lambda path: path.parent.rename(f"{path.parent}~"),
    ],
    ids=["deleted", "moved", "moved with its folder"],
)
@pytest.mark.parametrize("reopen", [Descriptors.reading, Descriptors.open_at_once])
def test_a_file_that_is_gone_is_not_read_through_its_descriptor(tmp_path: Path, take_away, reopen) -> None:
    """Another home would take that for a copy, and delete its own."""
    files, path = Descriptors(3), tmp_path / "folder/chunk"
    before = len(os.listdir("/proc/self/fd"))
    path.parent.mkdir()
    path.write_bytes(b"1")
    with files.reading(b"0", 1, str(path)) as first, reopen(files, b"0", 1, str(path)) as second:
        assert first is second
    take_away(path)
    with suppress(FileNotFoundError):
        assert reopen(files, b"0", 1, str(path)) is None
    assert len(os.listdir("/proc/self/fd")) == before


def test_a_replaced_file_is_read_anew(tmp_path: Path) -> None:
    """As rsync --backup replaces one."""
    files, path = Descriptors(3), tmp_path / "chunk"
    for content in (b"1", b"2"):
        path.write_bytes(content)
        with files.reading(b"0", 1, str(path)) as file:
            assert os.pread(file.descriptor, 1, 0) == content
        path.rename(tmp_path / content.decode())
    files.close()


def test_a_slow_disk_is_left_to_threads_for_a_while() -> None:
    """After three brief waits in vain, the next 64 reads do not wait."""
    brief_wait, asked = BriefWait(), 0

    def there_at(number: int) -> Callable[[], bool]:
        def is_there() -> bool:
            nonlocal asked
            asked += 1
            return asked >= number

        return is_there

    def times(number: int) -> tuple[bool, int]:
        nonlocal asked
        asked = 0
        return brief_wait.until(there_at(number)), asked

    assert times(1) == (True, 1)
    assert times(2) == (True, 2)
    for _ in range(3):
        assert times(9) == (False, SLEEPS + 1)
    assert [times(2) for _ in range(64)] == [(False, 1)] * 64
    assert times(2) == (True, 2)


def test_a_file_in_the_place_of_a_subfolder_is_named(tmp_path: Path) -> None:
    (tmp_path / "chunks").mkdir()
    (tmp_path / "chunks" / "ab").touch()
    with pytest.raises(Misconfigured) as caught:
        ChunkStore.open(tmp_path, capacity_bytes=1)
    assert f"move {tmp_path}/chunks/ab away" in caught.value.hint
