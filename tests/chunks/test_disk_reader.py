"""The beginnings of many chunks, read from a node's disk without the node."""

import os

from collective.chunks.disk_reader import read_beginnings
from collective.core.layout import ENCRYPTED_SEGMENT_BYTES, SEGMENT_BYTES


async def test_each_chunk_gives_its_hashes_and_first_segments_and_no_file_stays_open(store, make_chunk, monkeypatch):
    """A small chunk lies beside its hash list, so the disk gets one request for both."""
    small, absent, large = make_chunk(1, 30_000), make_chunk(2, 30_000), make_chunk(3, 3 * SEGMENT_BYTES)
    for chunk in (small, large):
        await store.put(chunk.id, chunk.encrypted)
    requests = []
    monkeypatch.setattr(os, "posix_fadvise", lambda descriptor, start, size, advice: requests.append((start, size)))
    descriptors = set(os.listdir("/proc/self/fd"))

    found = read_beginnings(store.backend.directory, [(c.id, len(c.encrypted), 1) for c in (small, absent, large)])

    assert found == [(small.hashes, small.encrypted), None, (large.hashes, large.encrypted[:ENCRYPTED_SEGMENT_BYTES])]
    assert requests == [(0, 0), (0, ENCRYPTED_SEGMENT_BYTES), (len(large.encrypted), 0)]
    assert set(os.listdir("/proc/self/fd")) <= descriptors
