"""Chunks in a bucket: the laws of a store on a disk, and a store that answers badly, is lost or changes its owner.

The bucket is the library's own in memory; `test_object_store` has a real one.
"""

import threading
import time
from collections.abc import Callable
from pathlib import Path
from unittest.mock import patch

import pytest
from obstore.exceptions import GenericError
from obstore.store import MemoryStore
from support.clocks import ManualClock

from collective.chunks import ChunkStore, EncryptedChunk
from collective.chunks.bucket import ABSENT_SECONDS, FRESH_SECONDS, ROUND_SECONDS, Bucket, StoredObject
from collective.chunks.object_index import ObjectIndex, ObjectName
from collective.chunks.write_breaker import MOST_FAILURES
from collective.core.errors import Corrupt, Misconfigured, NotFound, Unreachable
from collective.core.layout import ENCRYPTED_SEGMENT_BYTES

MakeChunk = Callable[[int, int], EncryptedChunk]
DOWN = "Server returned non-2xx status code: 503 Service Unavailable: <Code>SlowDown</Code>"


class Objects(MemoryStore):
    """Answers 503 while it is `down`, and for the folder `unlisted`; `cut` listings fail after their first names."""

    down = False
    cut = False
    unlisted = ""

    def _answer(self) -> None:
        if self.down:
            raise GenericError(DOWN)

    def put(self, *args: object, **options: object) -> object:  # type: ignore[override]
        self._answer()
        return super().put(*args, **options)  # type: ignore[arg-type]

    def get_ranges(self, *args: object, **options: object) -> object:  # type: ignore[override]
        self._answer()
        return super().get_ranges(*args, **options)  # type: ignore[arg-type]

    def get(self, *args: object, **options: object) -> object:  # type: ignore[override]
        self._answer()
        return super().get(*args, **options)  # type: ignore[arg-type]

    def head(self, *args: object) -> object:  # type: ignore[override]
        self._answer()
        return super().head(*args)  # type: ignore[arg-type]

    def delete(self, *args: object) -> None:  # type: ignore[override]
        self._answer()
        super().delete(*args)  # type: ignore[arg-type]

    def list(self, prefix: str, **options: object) -> object:  # type: ignore[override]
        self._answer()
        if prefix == self.unlisted:
            raise GenericError(DOWN)
        if self.cut and prefix != "owner":
            raise GenericError("connection closed before message completed")
        return super().list(prefix, **options)  # type: ignore[arg-type]


class World:
    """One bucket, and nodes with folders of their own."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.objects = Objects()
        self.clock = ManualClock()

    def open(self, node: str = "node-02", member: str = "alice", ca_key_hash: bytes = b"key") -> ChunkStore:
        address = f"{node}@{member}.media.collective"
        bucket = Bucket.open(self.objects, "s3://films/a", self.folder / node, address, ca_key_hash, self.clock)
        return ChunkStore(bucket, capacity_bytes=1 << 30)

    def names(self) -> list[str]:
        return [found["path"] for found in MemoryStore.list(self.objects, "chunks").collect()]


@pytest.fixture
def world(tmp_path: Path) -> World:
    return World(tmp_path)


async def test_a_chunk_in_a_bucket_is_read_as_from_a_disk(world: World, make_chunk: MakeChunk) -> None:
    store = world.open()
    chunk = make_chunk(1, 300_000)
    assert await store.put(chunk.id, chunk.encrypted) is False
    assert await store.put(chunk.id, chunk.encrypted) is True
    with pytest.raises(Corrupt, match="not the ones"):
        await store.put(make_chunk(2, 5).id, chunk.encrypted)
    await store.close()
    store = world.open()
    memory = memoryview(bytearray(2 * ENCRYPTED_SEGMENT_BYTES))
    assert (
        store.read_segments(chunk.id, 1, 2, memory)
        == chunk.encrypted[ENCRYPTED_SEGMENT_BYTES : 3 * ENCRYPTED_SEGMENT_BYTES]
    )
    assert store.read_hashes(chunk.id) == chunk.hashes
    whole = memoryview(bytearray(400_000))
    assert store.read_short(chunk.id, len(chunk.encrypted), 0, 1, whole, hashes=True) is None
    listed, end = store.read_short_from_disk(chunk.id, len(chunk.encrypted), 0, 1, whole, hashes=True)
    assert whole[:listed] == chunk.hashes
    assert whole[listed:end] == chunk.encrypted[:ENCRYPTED_SEGMENT_BYTES]
    store.check(chunk.id)
    assert store.delete([chunk.id]) == len(chunk.encrypted)
    assert world.names() == []
    with pytest.raises(NotFound):
        store.read_hashes(chunk.id)
    await store.close()


def test_two_threads_may_ask_for_a_hash_list_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """The second finds that it is here when it is about to ask."""
    chunk = StoredObject(b"id", 5, lambda ranges: pytest.fail(f"asked for {ranges}"), Unreachable)
    read = chunk._read

    def read_after_another(start: int, end: int) -> memoryview:
        chunk.hashes = b"hashes"
        return read(start, end)

    monkeypatch.setattr(chunk, "_read", read_after_another)
    assert chunk.hash_list(b"id") == b"hashes"


async def test_a_broken_object_is_set_aside_and_comes_again_under_another_name(
    world: World, make_chunk: MakeChunk
) -> None:
    store = world.open()
    chunk = make_chunk(1, 100_000)
    await store.put(chunk.id, chunk.encrypted)
    [name] = world.names()
    world.objects.put(name, bytes(len(chunk.encrypted) + 65), use_multipart=False)
    with pytest.raises(Unreachable, match="gives wrong bytes"):
        store.check(chunk.id)
    world.clock.advance(ABSENT_SECONDS)
    store.look()
    assert store.missing(b"", 10) == [chunk.id]
    assert store.status().quarantined_count == 1
    await store.close()
    store = world.open()
    assert store.missing(b"", 10) == [chunk.id]
    store.look()
    assert not store.has(chunk.id)  # the listing shows it still
    await store.put(chunk.id, chunk.encrypted)
    store.check(chunk.id)
    assert store.status().quarantined_count == 0
    assert len(world.names()) == 2
    store.delete([chunk.id])
    assert (store.status().quarantined_count, world.names()) == (0, [])
    await store.close()


async def test_an_hour_without_the_store_loses_nothing_and_states_nothing_lost(
    world: World, make_chunk: MakeChunk
) -> None:
    store = world.open()
    chunks = [make_chunk(seed, 1000) for seed in range(20)]
    for chunk in chunks:
        await store.put(chunk.id, chunk.encrypted)
    memory = memoryview(bytearray(ENCRYPTED_SEGMENT_BYTES))
    world.objects.down = True
    for _ in range(MOST_FAILURES):
        with pytest.raises(Unreachable, match=r"503 Service Unavailable \(SlowDown\)"):
            await store.put(make_chunk(99, 1000).id, make_chunk(99, 1000).encrypted)
    assert store.status().is_read_only, "and not full, which has a home delete early"
    assert "servers" in store.status().last_disk_hint
    for _ in range(7):
        world.clock.advance(ABSENT_SECONDS)
        store.look()
        with pytest.raises(Unreachable):
            store.read_segments(chunks[0].id, 0, 1, memory)
        with pytest.raises(Unreachable):
            store.delete([chunks[0].id])
    assert store.status().disk_errors
    world.objects.down, world.objects.cut = False, True
    world.clock.advance(ROUND_SECONDS)
    store.look()
    world.objects.cut = False
    store.look()
    assert store.status().chunk_count == 20
    assert store.missing(b"", 10) == []
    assert store.status().free_bytes
    assert not store.status().disk_errors
    for chunk in chunks:
        store.check(chunk.id)
    await store.close()


async def test_what_others_delete_is_missing_once_it_was_not_found_twice(world: World, make_chunk: MakeChunk) -> None:
    store = world.open()
    kept, gone = make_chunk(1, 1000), make_chunk(2, 1000)
    for chunk in (kept, gone):
        await store.put(chunk.id, chunk.encrypted)
    MemoryStore.delete(world.objects, next(name for name in world.names() if gone.id.hex() in name))
    with pytest.raises(Unreachable):
        store.read_hashes(gone.id)
    store.look()
    assert store.has(gone.id)
    world.clock.advance(ABSENT_SECONDS)
    store.look()
    assert store.missing(b"", 10) == [gone.id]
    assert store.has(kept.id)
    await store.close()


async def test_the_older_of_two_nodes_on_one_bucket_stops(world: World, make_chunk: MakeChunk) -> None:
    """The newer begins with all that is there. Started again, the older does not take the bucket back by itself."""
    older = world.open()
    chunk = make_chunk(1, 1000)
    await older.put(chunk.id, chunk.encrypted)
    older.look()
    newer = world.open("node-03")
    assert newer.has(chunk.id)
    with pytest.raises(Misconfigured, match="taken over by node-03@alice"):
        older.look()
    with pytest.raises(Misconfigured, match="taken over by node-03@alice"):
        older.delete([chunk.id])
    await older.close()
    with pytest.raises(Misconfigured, match="taken over by node-03@alice"):
        world.open()
    newer.look()
    newer.check(chunk.id)
    with pytest.raises(Misconfigured, match="in use by another process"):
        world.open("node-03")
    await newer.close()


async def test_another_bucket_is_refused_and_a_new_index_needs_a_whole_listing(
    world: World, make_chunk: MakeChunk
) -> None:
    store = world.open()
    chunk = make_chunk(1, 1000)
    await store.put(chunk.id, chunk.encrypted)
    await store.close()
    full, world.objects = world.objects, Objects()
    with pytest.raises(Misconfigured, match="not the bucket that was here before"):
        world.open()
    assert world.names() == []
    world.objects = full
    full.cut = True
    with pytest.raises(Unreachable, match="cannot be listed"):
        world.open("node-03")
    full.cut = False
    store = world.open("node-03")
    assert store.has(chunk.id)
    await store.close()


async def test_a_chunk_deleted_while_its_folder_is_compared_does_not_come_back(
    world: World, make_chunk: MakeChunk, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It would count as stored, and whoever sends it again would be told that it is here."""
    store = world.open()
    chunk = make_chunk(1, 1000)
    await store.put(chunk.id, chunk.encrypted)
    world.clock.advance(ROUND_SECONDS)
    read, deleting = ObjectIndex.objects, []

    def delete_first(index: ObjectIndex, folder: int) -> dict[ObjectName, str]:
        if folder == chunk.id[0]:
            deleting.append(threading.Thread(target=store.delete, args=([chunk.id],)))
            deleting[0].start()
            while index.find(chunk.id) is not None:
                time.sleep(0.001)
        return read(index, folder)

    monkeypatch.setattr(ObjectIndex, "objects", delete_first)
    while not deleting:
        store.look()
    deleting[0].join()
    assert not store.has(chunk.id)
    assert await store.put(chunk.id, chunk.encrypted) is False
    store.check(chunk.id)
    await store.close()


async def test_what_is_in_the_bucket_besides_comes_into_the_index(world: World, make_chunk: MakeChunk) -> None:
    """As after a write whose answer was lost, or a bucket that was restored; also when the store fails before all is
    compared."""
    store = world.open()
    chunk = make_chunk(1, 1000)
    await store.put(chunk.id, chunk.encrypted)
    [name] = world.names()
    await store.close()
    other = World(world.folder / "other")
    other.objects.put(name, bytes(world.objects.get(name).bytes()), use_multipart=False)
    other.objects.put("chunks/ab/notes.txt", b"", use_multipart=False)
    store = other.open()
    assert store.status().chunk_count == 1
    second = make_chunk(2, 1000)
    await store.put(second.id, second.encrypted)
    [added] = set(other.names()) - {name, "chunks/ab/notes.txt"}
    encrypted = bytes(other.objects.get(added).bytes())
    store.delete([second.id])
    other.objects.put(added, encrypted, use_multipart=False)
    other.clock.advance(ROUND_SECONDS)
    other.objects.unlisted = "chunks/ff"
    store.look()
    assert "503" in store.status().last_disk_error
    other.objects.unlisted = ""
    store.look()
    store.check(second.id)
    await store.close()


async def test_a_store_that_is_empty_for_a_while_takes_nothing_and_loses_nothing(
    world: World, make_chunk: MakeChunk
) -> None:
    """As one that started without its disks."""
    store = world.open()
    chunk, other = make_chunk(1, 1000), make_chunk(2, 1000)
    await store.put(chunk.id, chunk.encrypted)
    paths = [*world.names(), f"owner/{store.backend.marker}"]
    for path in paths:
        world.objects.rename(path, f"away/{path}")
    for _ in range(2):
        with pytest.raises(Unreachable):
            store.check(chunk.id)
        world.clock.advance(ABSENT_SECONDS)
        store.look()
    with pytest.raises(Unreachable, match="lacks this node's marker"):
        await store.put(other.id, other.encrypted)
    for path in paths:
        world.objects.rename(f"away/{path}", path)
    store.look()
    store.check(chunk.id)
    await store.put(other.id, other.encrypted)
    await store.close()


async def test_a_listing_shows_an_object_that_was_cut_off(world: World, make_chunk: MakeChunk) -> None:
    """Nobody has to read it, and a new index leaves it out."""
    store = world.open()
    chunk = make_chunk(1, 1000)
    await store.put(chunk.id, chunk.encrypted)
    world.objects.put(world.names()[0], chunk.encrypted[:500], use_multipart=False)
    for missing in ([], [chunk.id]):
        store.look()
        assert store.missing(b"", 10) == missing
        world.clock.advance(ABSENT_SECONDS)
    await store.close()
    store = world.open("node-03")
    store.look()
    assert not store.has(chunk.id)
    await store.close()


async def test_the_bucket_of_another_member_is_left_alone(world: World) -> None:
    """Its chunks are in no catalogue of this home, which would delete them."""
    await world.open().close()
    before = world.objects.list("owner").collect()
    with pytest.raises(Misconfigured, match="has the data of node-02@alice"):
        world.open("node-03", "bob")
    assert world.objects.list("owner").collect() == before


@pytest.mark.parametrize("is_upgraded", [False, True])
async def test_the_bucket_of_another_home_of_the_same_name_is_left_alone(world: World, is_upgraded: bool) -> None:
    """As after `federation init` in place of `recover`."""
    await world.open().close()
    if is_upgraded:
        world.objects.delete(f"owner/home-{b'key'.hex()}")
        await world.open().close()
    with pytest.raises(Misconfigured, match="another home of this name"):
        world.open("node-03", ca_key_hash=b"other")
    await world.open().close()


async def test_a_chunk_with_two_objects_is_one_chunk(world: World, make_chunk: MakeChunk) -> None:
    """As after a write whose answer was lost, for a node that begins with a listing of the bucket."""
    chunk = make_chunk(1, 1000)
    first = world.open()
    await first.put(chunk.id, chunk.encrypted)
    await first.close()
    (name,) = world.names()
    world.objects.copy(name, str(ObjectName(chunk.id, len(chunk.encrypted), b"more")))
    store = world.open("node-03")
    assert store.chunks_after(chunk.id, 10) == b"", "a listing ends"
    assert store.status().chunk_count == 1
    for left in (1, 0):
        assert store.delete([chunk.id]) == len(chunk.encrypted)
        assert not store.has(chunk.id)
        assert len(world.names()) == left
        world.clock.advance(ROUND_SECONDS)
        store.look()
    await store.close()


@pytest.mark.parametrize("damage", ["is gone", "was cut off", "was changed"])
async def test_a_chunk_that_is_offered_again_replaces_its_object_at_once(
    world: World, make_chunk: MakeChunk, damage: str
) -> None:
    """Who offers it may remove the source next. A store that is empty for a while loses nothing by the question."""
    store = world.open()
    chunk = make_chunk(1, 1000)
    await store.put(chunk.id, chunk.encrypted)
    store.set_aside_broken([chunk.id])
    assert store.has(chunk.id)
    (name,) = world.names()
    if damage == "is gone":
        world.objects.delete(name)
    elif damage == "was cut off":
        world.objects.put(name, chunk.encrypted[:500], use_multipart=False)
    else:
        world.objects.put(name, bytes(world.objects.head(name)["size"]), use_multipart=False)
    world.objects.rename(f"owner/{store.backend.marker}", "away")
    with pytest.raises(Unreachable, match="lacks this node's marker"):
        store.set_aside_broken([chunk.id])
    world.objects.rename("away", f"owner/{store.backend.marker}")
    store.look()
    assert store.has(chunk.id)
    store.set_aside_broken([chunk.id])
    assert await store.put(chunk.id, chunk.encrypted) is False
    store.check(chunk.id)
    await store.close()


async def test_failing_writes_do_not_hide_that_reads_fail_too(world: World, make_chunk: MakeChunk) -> None:
    """A store that lost its data servers still lists its objects."""
    store = world.open()
    chunk, other = make_chunk(1, 1000), make_chunk(2, 1000)
    await store.put(chunk.id, chunk.encrypted)
    with patch.object(Objects, "put", side_effect=GenericError(DOWN)):
        with patch.object(Objects, "get_ranges", side_effect=GenericError(DOWN)):
            with pytest.raises(Unreachable):
                await store.put(other.id, other.encrypted)
            with pytest.raises(Unreachable):
                store.read_hashes(chunk.id)
            store.look()
            assert "cannot be read" in store.status().last_disk_error
        store.look()
        assert "cannot be written to" in store.status().last_disk_error
    await store.close()


async def test_no_upload_relies_on_an_object_that_a_look_has_just_found_broken(
    world: World, make_chunk: MakeChunk
) -> None:
    """The look goes on for seconds, with listings and retries."""
    store = world.open()
    chunk = make_chunk(1, 1000)
    await store.put(chunk.id, chunk.encrypted)
    (name,) = world.names()
    world.objects.put(name, bytes(world.objects.head(name)["size"]), use_multipart=False)
    with pytest.raises(Unreachable):
        store.check(chunk.id)
    world.clock.advance(ABSENT_SECONDS)
    answers = set()

    def ask(*unused: object) -> None:
        store.set_aside_broken([chunk.id])
        answers.add(store.has(chunk.id))

    with patch.object(Bucket, "_compare", ask):
        store.look()
    await store.close()
    assert answers == {False}


async def test_a_drain_reads_back_only_older_objects_and_one_wrong_answer_loses_none(
    world: World, make_chunk: MakeChunk
) -> None:
    store = world.open()
    chunk = make_chunk(1, 1000)
    await store.put(chunk.id, chunk.encrypted)
    (name,) = world.names()
    world.objects.put("wrong", bytes(world.objects.head(name)["size"]), use_multipart=False)
    with patch.object(Objects, "get", side_effect=[world.objects.get("wrong"), world.objects.get(name)]) as get:
        for reads in (0, 2):
            store.set_aside_broken([chunk.id], for_drain=True)
            assert (store.has(chunk.id), get.call_count) == (True, reads)
            world.clock.advance(FRESH_SECONDS)
    await store.close()


async def test_small_chunks_are_checked_at_once(world: World, make_chunk: MakeChunk) -> None:
    store, chunks = world.open(), [make_chunk(seed, 1000) for seed in range(4)]
    for chunk in chunks:
        await store.put(chunk.id, chunk.encrypted)
    world.objects.delete(next(name for name in world.names() if chunks[2].id.hex() in name))
    all_asked, fault_of = threading.Barrier(len(chunks), timeout=10), Bucket.fault_of

    def together(bucket: Bucket, id_: bytes, size_bytes: int, *, for_drain: bool) -> str:
        all_asked.wait()
        return fault_of(bucket, id_, size_bytes, for_drain=for_drain)

    with patch.object(Bucket, "fault_of", together):
        store.set_aside_broken(chunk.id for chunk in chunks)
    assert [store.has(chunk.id) for chunk in chunks] == [True, True, False, True]
    await store.close()
