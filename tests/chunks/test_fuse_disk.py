"""A store on disks that mergerfs pools: durable, truthful about its room, and whole while others move its files."""

import os
import re
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing
from pathlib import Path

import pytest
from support.homes import Federation, wait_for
from support.pools import memory_disk, pooled
from support.power import KEEP_NOTHING, CuttableDisk

from collective.chunks import ChunkStore, derive_chunk_key, encrypt_chunk
from collective.chunks.backend import FILE_GONE
from collective.chunks.disk import MARKER, file_system_name
from collective.core.errors import Corrupt, Full, Misconfigured
from collective.core.sizes import MIB

pytestmark = pytest.mark.long  # each opening syncs all disks of the machine

WRITER = Path(__file__).with_name("write_chunks.py")
CHUNKS = 30
CHUNK_BYTES = 200_000
DISK_BYTES, ROOM_BYTES = 4 * MIB, 3 * MIB
OPTIONS = "use_ino,minfreespace=1M,cache.entry=0,cache.attr=0,category.create=epmfs"
HIDDEN = "xattr=nosys"  # the node cannot see the branches, as in a container


@pytest.fixture
def disks(tmp_path: Path) -> Iterator[list[Path]]:
    with memory_disk(tmp_path / "one", DISK_BYTES) as one, memory_disk(tmp_path / "two", DISK_BYTES) as two:
        yield [one, two]


@asynccontextmanager
async def store_on(disks: list[Path], *options: str) -> AsyncIterator[ChunkStore]:
    """In the folder `node` of their pool."""
    with pooled(disks[0].parent / "pool", disks, ",".join([OPTIONS, *options])) as pool:
        store = ChunkStore.open(pool / "node", capacity_bytes=1 << 30)
        try:
            yield store
        finally:
            await store.close()


async def put(store: ChunkStore) -> bytes:
    plain = os.urandom(CHUNK_BYTES)
    chunk = encrypt_chunk(derive_chunk_key(bytes(32), plain), plain)
    await store.put(chunk.id, chunk.encrypted)
    return chunk.id


async def fill(store: ChunkStore) -> Full:
    try:
        while True:
            await put(store)
    except Full as error:
        return error


def chunk_files(*disks: Path) -> list[Path]:
    return [path for disk in disks for path in disk.glob("node/chunks/??/*")]


@pytest.mark.parametrize("policy", ["epmfs", "mfs"])
def test_every_chunk_is_synced_on_the_disk_below_before_and_after_it_gets_its_name(tmp_path: Path, policy: str) -> None:
    for name in ("one/chunks", "two/tmp"):  # as `epmfs` leaves them on two equally empty disks
        (tmp_path / name).mkdir(parents=True)
    traced = ["strace", "-f", "-y", "-o", str(tmp_path / "calls"), "-e", "trace=fsync,fdatasync,rename"]
    with pooled(tmp_path / "pool", [tmp_path / "one", tmp_path / "two"], f"category.create={policy}", traced) as pool:
        command = [sys.executable, str(WRITER), str(pool), "0", str(CHUNKS), "0"]
        wrote = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True)
        chunks = {path.name.partition("-")[0] for path in (pool / "chunks").glob("??/*")}
    assert sorted(wrote.stdout.splitlines()) == sorted(["open", *(f"kept {n}" for n in range(CHUNKS))]), wrote.stderr
    synced = re.findall(r"fsync\(\d+<[^>]*/([0-9a-f]{64})-([^>]*)>", (tmp_path / "calls").read_text())
    assert len(chunks) >= CHUNKS // 2  # a byte's chunk comes from many seeds
    assert {id_ for id_, ending in synced if ending.endswith(".tmp")} >= chunks
    assert {id_ for id_, ending in synced if ending.isdigit()} == chunks


async def test_acknowledged_chunks_survive_a_power_cut_of_all_disks(tmp_path: Path) -> None:
    one, two = (CuttableDisk(tmp_path / name, size_bytes=64 * MIB) for name in ("one", "two"))
    with one, two:
        async with store_on([one.folder, two.folder]) as store:
            ids = [await put(store) for _ in range(CHUNKS)]
        for disk in (one, two):
            disk.cut(KEEP_NOTHING)
            assert chunk_files(disk.folder)
        async with store_on([one.folder, two.folder]) as store:
            for id_ in ids:
                store.check(id_)


@pytest.mark.parametrize("policy", ["epmfs", "epff", "eplfs", "mspmfs", "mfs", "lfs", "ff", "pfrd"])
async def test_all_disks_fill_up_as_far_as_the_node_said(disks: list[Path], policy: str) -> None:
    async with store_on(disks, f"category.create={policy}") as store:
        assert store.status().free_bytes == pytest.approx(2 * ROOM_BYTES, abs=CHUNK_BYTES)
        assert store.backend.file_system != file_system_name(store.backend.directory)
        await fill(store)
        assert store.status().used_bytes == pytest.approx(2 * ROOM_BYTES, abs=2 * CHUNK_BYTES)
        assert store.status().free_bytes < 2 * CHUNK_BYTES


@pytest.mark.parametrize(("mode", "available_bytes"), [("NC", 0), ("RO", 0), ("RW,3M", MIB)])
async def test_the_options_of_a_branch_count(disks: list[Path], mode: str, available_bytes: int) -> None:
    async with store_on([disks[0], Path(f"{disks[1]}={mode}")]) as store:
        assert store.status().free_bytes == pytest.approx(ROOM_BYTES + available_bytes, abs=CHUNK_BYTES)


async def test_a_branch_whose_disk_is_not_mounted_is_not_written_under(disks: list[Path], tmp_path: Path) -> None:
    (tmp_path / "away").mkdir()
    async with store_on([*disks, tmp_path / "away"]) as store:
        await put(store)
    assert list((tmp_path / "away").iterdir()) == []


async def test_a_disk_without_the_folder_is_named_and_used_once_it_has_it(disks: list[Path]) -> None:
    (disks[0] / "node").mkdir()
    async with store_on(disks) as store:
        assert store.status().free_bytes <= ROOM_BYTES
        assert str(disks[1] / "node") in (await fill(store)).hint
        (disks[1] / "node").mkdir()
        store.look()
        await put(store)
        assert chunk_files(disks[1])


async def test_with_hidden_branches_a_refusal_means_no_room_until_there_is_some(disks: list[Path]) -> None:
    async with store_on(disks, HIDDEN) as store:
        ids = [await put(store) for _ in range(3)]
        await fill(store)
        assert store.status().free_bytes == 0
        store.delete(ids)
        await put(store)


async def test_chunks_come_break_and_go_where_no_file_can_leave_its_folder(disks: list[Path]) -> None:
    for disk, name in [(0, "chunks"), (1, "tmp"), (1, "quarantine")]:
        (disks[disk] / "node" / name).mkdir(parents=True)
    async with store_on(disks, HIDDEN) as store:
        store.delete([await put(store)])
        id_ = await put(store)
        (file,) = chunk_files(*disks)
        os.truncate(file, 10)
        with pytest.raises(Corrupt):
            store.check(id_)
    file.with_name(f"{id_.hex()}-01234567.89abcdef.tmp").write_text("left by a kill")
    async with store_on(disks, HIDDEN) as store:
        assert store.missing(b"", 10) == [id_]
        assert chunk_files(*disks) == [file.with_suffix(".broken")]


@pytest.mark.parametrize("options", [OPTIONS, f"{HIDDEN},category.create=mfs"])
async def test_the_chunks_of_a_disk_are_missing_while_it_is_away(disks: list[Path], options: str) -> None:
    async with store_on(disks, options) as store:
        ids = [await put(store) for _ in range(4)]
        away = next(disk for disk in disks if not (disk / "node" / MARKER).exists())
        there = sorted(bytes.fromhex(path.name[:64]) for path in chunk_files(away))
        with memory_disk(away, MIB):
            store.look()
            assert store.missing(b"", 10) == there != []
        store.look()
        assert store.missing(b"", 10) == []
        for id_ in ids:
            store.check(id_)


async def test_heads_are_kept_while_the_disk_with_their_folder_is_away(disks: list[Path]) -> None:
    async with store_on(disks, "category.create=mfs") as store:
        for disk in disks:
            shutil.rmtree(disk / "node" / "heads", ignore_errors=True)
        store.look()
        store.heads.keep(bytes(32), b"head")
        assert store.heads.all() == {bytes(32): b"head"}


async def test_heads_on_a_later_branch_are_missing_while_it_is_away(disks: list[Path]) -> None:
    """The pool shows the ctime of the folder on its first branch, which stays the same."""
    (disks[0] / "node").mkdir()
    (disks[0] / "node" / MARKER).touch()
    (disks[1] / "node" / "heads").mkdir(parents=True)
    (disks[1] / "node" / "heads" / bytes(32).hex()).write_bytes(b"head")
    async with store_on(disks) as store:
        assert store.heads.all()
        with memory_disk(disks[1], MIB):
            store.look()
            assert not store.heads.all()
        store.look()
        assert store.heads.all()


async def test_empty_folders_that_a_mover_removed_are_made_again(disks: list[Path]) -> None:
    async with store_on(disks) as store:
        for disk in disks:
            shutil.rmtree(disk / "node" / "chunks")
        store.check(await put(store))


async def test_a_partial_duplicate_is_set_aside_without_the_whole_one(disks: list[Path]) -> None:
    async with store_on(disks, "category.create=ff") as store:
        id_ = await put(store)
        (shown,) = chunk_files(*disks)
        shutil.copytree(shown.parent, disks[1] / shown.parent.relative_to(disks[0]), dirs_exist_ok=True)
        os.truncate(shown, 10)
        with pytest.raises(Corrupt):
            store.check(id_)
        store.look()
        store.check(id_)
        assert store.status().quarantined_count == 1


async def test_a_chunk_that_was_gone_only_while_it_moved_is_taken_back(disks: list[Path]) -> None:
    async with store_on(disks) as store:
        id_ = await put(store)
        store.quarantine(id_, FILE_GONE)
        store.look()
        store.check(id_)


async def test_a_moved_marker_is_not_called_an_unmounted_disk(disks: list[Path]) -> None:
    async with store_on(disks, "category.create=ff") as store:
        (disks[1] / "node").mkdir(exist_ok=True)
        shutil.move(disks[0] / "node" / MARKER, disks[1] / "node")
        with pytest.raises(Misconfigured, match="moved or replaced"):
            store.status()


def test_a_home_on_a_pool_without_mmap_names_the_option(disks: list[Path], tmp_path: Path) -> None:
    with pooled(tmp_path / "pool", disks, f"{OPTIONS},cache.files=off") as pool:
        home = Federation(pool).home("alice")
        made = home.run("federation", "init", "--domain", "a.collective", "--member", "alice", *home.endpoint_option)
    assert made.code == 0 or "cache.files=partial" in made.err  # a newer mergerfs may allow mmap


def test_status_and_doctor_tell_the_room_of_a_pool(disks: list[Path], tmp_path: Path) -> None:
    (disks[0] / "node").mkdir()
    with pooled(tmp_path / "pool", disks, OPTIONS) as pool, closing(Federation(tmp_path)) as federation:
        home = federation.found(storage_path=pool / "node")
        home.start()
        wait_for(lambda: home.status()["nodes"], "the node")
        (disks[0] / "film").write_bytes(bytes(ROOM_BYTES))
        wait_for(lambda: str(disks[1] / "node") in home.run("status", "--json").out, "the unused disk to be named")
        assert f"{pool / 'node'} has 0 " in home.run("doctor", "--json").out
