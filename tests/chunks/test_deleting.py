"""Chunks that nothing needs any more: listed in portions, removed for good."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

from collective.chunks import ChunkStore, chunk_id, hash_segments
from collective.chunks.index import ChunkIndex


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
