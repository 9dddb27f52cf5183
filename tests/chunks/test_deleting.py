"""Chunks that nothing needs any more: listed in portions, removed for good."""

import asyncio
import itertools
import os
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

import pytest

from collective.chunks import ChunkStore, chunk_id, hash_segments
from collective.chunks.disk import Disk
from collective.chunks.index import ChunkIndex
from collective.core.errors import Corrupt, NotFound


def test_what_is_deleted_is_gone_and_can_come_again(tmp_path: Path) -> None:
    """Its bytes are free, also after a restart; what is not there is passed over."""
    encrypted = [os.urandom(5000 + number) for number in range(3)]
    ids = [chunk_id(hash_segments(memoryview(one))) for one in encrypted]

    async def run() -> None:
        store = ChunkStore.open(tmp_path, capacity_bytes=1 << 20)
        for id_, one in zip(ids, encrypted, strict=True):
            await store.put(id_, one)
        assert store.delete([ids[0], os.urandom(32), ids[0]]) == 5000
        assert [store.has(id_) for id_ in ids] == [False, True, True]
        assert store.status().used_bytes == 5001 + 5002
        await store.close()
        assert len(list(tmp_path.rglob("*-500?"))) == 2
        store = ChunkStore.open(tmp_path, capacity_bytes=1 << 20)
        assert not store.has(ids[0])
        assert not await store.put(ids[0], encrypted[0])
        assert store.has(ids[0])
        await store.close()

    asyncio.run(run())


def test_all_chunks_are_listed_in_portions() -> None:
    index = ChunkIndex()
    chunks = sorted((os.urandom(32), number + 1) for number in range(1000))
    for id_, size in chunks:
        index.add(id_, size)
    found, after = [], b""
    while rows := index.rows_after(after, 7):
        portion = [
            (rows[at : at + 32], int.from_bytes(rows[at + 32 : at + 36], "big")) for at in range(0, len(rows), 36)
        ]
        assert len(portion) <= 7
        found += portion
        after = portion[-1][0]
    assert found == chunks


async def put_random(store: ChunkStore) -> bytes:
    encrypted = memoryview(os.urandom(5000))
    await store.put(id_ := chunk_id(hash_segments(encrypted)), encrypted)
    return id_


async def test_chunks_are_read_while_the_disk_moves_another(store: ChunkStore, monkeypatch: pytest.MonkeyPatch) -> None:
    played, deleted, broken = [await put_random(store) for _ in range(3)]
    rename, read = Path.rename, []
    with ThreadPoolExecutor(1) as reader:

        def slow_rename(path: Path, target: Path) -> Path:
            read.append(reader.submit(store.read_hashes, played).result(timeout=5))
            return rename(path, target)

        monkeypatch.setattr(Path, "rename", slow_rename)
        store.delete([deleted])
        store.quarantine(broken, "a test")
    assert [*map(chunk_id, read)] == [played, played]
    assert [*map(store.has, (played, deleted, broken))] == [True, False, False]


async def test_a_read_in_the_event_loop_leaves_the_quarantine_to_a_thread(store: ChunkStore) -> None:
    id_ = await put_random(store)
    (file,) = store.backend.directory.glob("chunks/*/*")
    file.write_bytes(bytes(file.stat().st_size))
    assert store.read_cached_hashes(id_) is None
    with pytest.raises(Corrupt):
        store.read_hashes(id_)
    assert not store.has(id_)


async def test_a_chunk_that_is_put_during_its_deletion_is_kept(
    store: ChunkStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The disk is still busy with an earlier chunk of the same deletion."""
    first, second = await put_random(store), await put_random(store)
    encrypted = bytes(store.read_segments(second, 0, 1, memoryview(bytearray(5000))))
    loop, unlink, puts = asyncio.get_running_loop(), Path.unlink, []

    def slow_unlink(path: Path, missing_ok: bool) -> None:
        if not puts:
            puts.append(asyncio.run_coroutine_threadsafe(store.put(second, encrypted), loop))
            asyncio.run_coroutine_threadsafe(put_random(store), loop).result(timeout=5)
        unlink(path, missing_ok)

    monkeypatch.setattr(Path, "unlink", slow_unlink)
    await asyncio.to_thread(store.delete, [first, second])
    await asyncio.wrap_future(puts[0])
    store.check(second)


async def test_a_chunk_that_is_deleted_under_a_read_is_absent_and_not_broken(
    store: ChunkStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It may have moved to another node of the home, which a reader asks only after NotFound."""
    id_, reading = await put_random(store), Disk.reading
    monkeypatch.setattr(Disk, "reading", lambda *chunk: store.delete([id_]) and reading(*chunk))
    with pytest.raises(NotFound):
        store.read_hashes(id_)


async def test_chunks_are_written_while_the_disk_lists_a_folder(
    store: ChunkStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The listing lacks the chunk that arrives meanwhile, and has the one whose write fails meanwhile."""
    encrypted, loop = memoryview(os.urandom(5000)), asyncio.get_running_loop()
    new = chunk_id(hash_segments(encrypted))
    failed = new[:1] + bytes(31)

    def slow_load(disk: Disk, folder: int) -> list[tuple[bytes, int]]:
        puts = asyncio.run_coroutine_threadsafe(store.put_many([(new, encrypted), (failed, encrypted)]), loop)
        assert wait([puts], 5).done
        return [(failed, 5000)]

    monkeypatch.setattr(store.backend, "is_local", False)
    monkeypatch.setattr(Disk, "changed_folders", lambda _: [new[0]])
    monkeypatch.setattr(Disk, "load", slow_load)
    await asyncio.to_thread(store.look)
    assert (store.has(new), store.has(failed)) == (True, False)


@pytest.mark.parametrize("is_listed", [False, True])
async def test_no_deletion_or_read_waits_while_the_disk_lists_a_folder(
    store: ChunkStore, monkeypatch: pytest.MonkeyPatch, is_listed: bool
) -> None:
    """A pool lists for minutes, and a call that waits for one counts as hung. The listing is outdated when it ends."""
    loop, contents = asyncio.get_running_loop(), (number.to_bytes(8) for number in itertools.count())
    in_folder = ((id_, one) for one in contents if not (id_ := chunk_id(hash_segments(memoryview(one))))[0])
    deleted, lost, rewritten, brief = chunks = list(itertools.islice(in_folder, 4))
    await store.put_many([deleted, lost, rewritten])
    next(store.backend.directory.rglob(f"{lost[0].hex()}-*")).unlink()

    async def meanwhile() -> None:
        await store.put(*brief)
        await asyncio.to_thread(store.delete, [deleted[0], rewritten[0], brief[0]])
        await store.put(*rewritten)
        with pytest.raises(Corrupt):
            await asyncio.to_thread(store.check, lost[0])

    def slow_load(disk: Disk, folder: int) -> list[tuple[bytes, int]]:
        calls = asyncio.run_coroutine_threadsafe(meanwhile(), loop)
        assert wait([calls], 5).done
        calls.result()
        return [(id_, 8) for id_, _ in chunks if is_listed]

    monkeypatch.setattr(store.backend, "is_local", False)
    monkeypatch.setattr(Disk, "changed_folders", lambda _: [0])
    monkeypatch.setattr(Disk, "load", slow_load)
    await asyncio.to_thread(store.look)
    assert [chunk for chunk in chunks if store.has(chunk[0])] == [rewritten]
    assert store.missing(b"", 9) == [lost[0]]
