"""An edit of a large content sends what it changed, and the writer's node holds all of it afterwards."""

import errno
import os
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock, patch

import pytest

from collective.chunks import (
    decrypt_key_page,
    decrypt_segments,
    derive_chunk_key,
    encrypt_chunk,
    encrypt_key_page,
    verify_hashes,
)
from collective.core import layout
from collective.core.errors import Corrupt
from collective.core.layout import (
    AES_GCM,
    CHACHA20_POLY1305,
    CHUNKS_PER_PAGE,
    ChunkReference,
    VersionLayout,
    chunks_on,
    decode_page,
    segment_count,
)
from collective.transfer.content import upload
from collective.transfer.content.node_client import UploadPlan
from collective.transfer.content.upload import BaseVersion, UploadResult, upload_content, upload_file
from collective.transfer.nodes.chunk_lists import chunks_of_pages
from collective.transfer.writes.validation import _verify_layout
from collective.wire import feed_pb2, submit_pb2

CHUNK = 1 << 20
SECRET, STORE_KEY = b"x" * 32, b"k" * 32


class MemoryNodeClient:
    """A node's chunks in a dict, with the shape of NodeClient."""

    def __init__(self) -> None:
        self.chunks: dict[bytes, bytes] = {}
        self.sent: list[bytes] = []

    async def present(self, chunks: Sequence[tuple[bytes, int]]) -> set[bytes]:
        return {id_ for id_, _ in chunks if id_ in self.chunks}

    async def send(self, id_: bytes, encrypted: memoryview) -> bool:
        if id_ in self.chunks:
            return False
        self.chunks[id_] = bytes(encrypted)
        self.sent.append(id_)
        return True


class MemoryBytes:
    def __init__(self, data: bytes) -> None:
        self._data = data
        self.reads: list[tuple[int, int]] = []

    @property
    def size_bytes(self) -> int:
        return len(self._data)

    async def read(self, offset: int, into: memoryview) -> None:
        self.reads.append((offset, len(into)))
        into[:] = self._data[offset : offset + len(into)]


def plan(secret: bytes = SECRET, chunk_format: int = AES_GCM) -> UploadPlan:
    return UploadPlan(b"s" * 32, secret, STORE_KEY, CHUNK, b"", [], chunk_format)


def as_previous(uploaded: UploadResult, chunk_size: int = CHUNK) -> BaseVersion:
    async def page(index: int) -> tuple[Sequence[ChunkReference], Sequence[bytes | None]]:
        return decode_page(uploaded.pages[index]), decrypt_key_page(STORE_KEY, uploaded.key_pages[index])

    return BaseVersion(VersionLayout(uploaded.layout.size_bytes, chunk_size), page, uploaded.layout.pages)


def read_back(client: MemoryNodeClient, uploaded: UploadResult) -> bytes:
    """The plain bytes that a reader gets from this node alone."""
    parts = []
    for page, key_page in zip(uploaded.pages, uploaded.key_pages, strict=True):
        for chunk, key in zip(decode_page(page), decrypt_key_page(STORE_KEY, key_page), strict=True):
            out = bytearray(chunk.size_bytes)
            if chunk.id is not None:
                assert key is not None
                encrypted = client.chunks[chunk.id]
                hashes = encrypt_chunk(key, _open(key, encrypted, out)).hashes
                verify_hashes(chunk.id, hashes, len(encrypted))
            parts.append(bytes(out))
    return b"".join(parts)


def _open(key: bytes, encrypted: bytes, out: bytearray) -> bytearray:
    from collective.chunks import hash_segments

    hashes = hash_segments(encrypted)
    assert len(hashes) == 32 * segment_count(len(out))
    decrypt_segments(key, encrypted, hashes, first_segment=0, chunk_size_bytes=len(out), out=memoryview(out))
    return out


async def first_version(data: bytes, client: MemoryNodeClient) -> UploadResult:
    return await upload_content(MemoryBytes(data), plan(), client)  # type: ignore[arg-type]


async def test_only_changed_chunks_are_read_and_sent() -> None:
    """One byte in the third of five chunks: one chunk read, one sent, the others taken over with their keys."""
    client = MemoryNodeClient()
    data = bytearray(os.urandom(5 * CHUNK - 100))
    before = await first_version(bytes(data), client)
    client.sent.clear()
    data[2 * CHUNK + 17] ^= 1
    source = MemoryBytes(bytes(data))
    spot = 2 * CHUNK + 17
    made = await upload_content(source, plan(), client, changed=[(spot, spot + 1)], previous=as_previous(before))  # type: ignore[arg-type]
    assert source.reads == [(2 * CHUNK, CHUNK)]
    assert len(client.sent) == 1
    assert made.sent_bytes == CHUNK
    assert read_back(client, made) == data


@pytest.mark.parametrize("size", [CHUNK // 2, 3 * CHUNK, 3 * CHUNK + 5, 9 * CHUNK + 7])
async def test_a_new_size_seals_the_chunk_at_the_old_end_and_leaves_holes(size: int) -> None:
    """Shorter or longer: the chunk whose plain size changes is encrypted again, what lies beyond is a hole."""
    client = MemoryNodeClient()
    data = os.urandom(3 * CHUNK + 1000)
    before = await first_version(data, client)
    wanted = (data + bytes(size))[:size]
    source = MemoryBytes(wanted)
    made = await upload_content(source, plan(), client, changed=[], previous=as_previous(before))  # type: ignore[arg-type]
    assert read_back(client, made) == wanted
    assert len(source.reads) <= 1
    assert made.layout.size_bytes == size


async def test_chunks_the_node_lacks_come_back_as_they_were() -> None:
    """What another member wrote and this node never had is read, and encrypted to the very same chunk."""
    theirs, ours = MemoryNodeClient(), MemoryNodeClient()
    data = os.urandom(3 * CHUNK)
    before = await upload_content(MemoryBytes(data), plan(b"their secret".ljust(32)), theirs)  # type: ignore[arg-type]
    wanted = b"!" + data[1:]
    source = MemoryBytes(wanted)
    made = await upload_content(source, plan(), ours, changed=[(0, 1)], previous=as_previous(before))  # type: ignore[arg-type]
    assert read_back(ours, made) == wanted
    assert set(theirs.chunks) & set(ours.chunks) == {chunk.id for chunk in decode_page(before.pages[0])[1:]}


@pytest.mark.parametrize(
    ("before_format", "after_format"), [(AES_GCM, CHACHA20_POLY1305), (CHACHA20_POLY1305, AES_GCM)]
)
async def test_an_edit_on_a_machine_with_another_cipher_leaves_the_other_chunks_as_they_are(
    before_format: int, after_format: int
) -> None:
    """Also those that its own node lacks. One page then has the keys of both formats."""
    theirs, ours = MemoryNodeClient(), MemoryNodeClient()
    data = os.urandom(3 * CHUNK)
    before = await upload_content(MemoryBytes(data), plan(chunk_format=before_format), theirs)  # type: ignore[arg-type]
    wanted = b"!" + data[1:]
    changed = plan(chunk_format=after_format)
    made = await upload_content(
        MemoryBytes(wanted),
        changed,
        ours,
        changed=[(0, 1)],
        previous=as_previous(before),  # type: ignore[arg-type]
    )
    assert read_back(ours, made) == wanted
    assert [chunk.id for chunk in decode_page(made.pages[0])][1:] == [
        chunk.id for chunk in decode_page(before.pages[0])
    ][1:]
    lengths = {AES_GCM: 32, CHACHA20_POLY1305: 33}
    keys = decrypt_key_page(STORE_KEY, made.key_pages[0])
    assert [len(key or b"") for key in keys] == [lengths[one] for one in (after_format, before_format, before_format)]


async def test_a_wrong_previous_is_noticed_before_anything_is_sent() -> None:
    """Under a key that encrypted other bytes nothing may be encrypted and sent: that would break both."""
    theirs, ours = MemoryNodeClient(), MemoryNodeClient()
    before = await upload_content(MemoryBytes(os.urandom(CHUNK)), plan(), theirs)  # type: ignore[arg-type]
    with pytest.raises(Corrupt):
        await upload_content(
            MemoryBytes(os.urandom(CHUNK)),
            plan(),
            ours,
            changed=[],
            previous=as_previous(before),  # type: ignore[arg-type]
        )
    assert ours.chunks == {}


async def test_without_a_previous_what_is_not_changed_is_a_hole() -> None:
    """A sparse file is encrypted where it was written, and read nowhere else."""
    client = MemoryNodeClient()
    piece = os.urandom(100)
    wanted = bytes(6 * CHUNK) + piece + bytes(4 * CHUNK)
    source = MemoryBytes(wanted)
    made = await upload_content(source, plan(), client, changed=[(6 * CHUNK, 6 * CHUNK + 100)])  # type: ignore[arg-type]
    assert source.reads == [(6 * CHUNK, CHUNK)]
    assert read_back(client, made) == wanted
    assert derive_chunk_key(SECRET, wanted[6 * CHUNK : 7 * CHUNK]) in decrypt_key_page(STORE_KEY, made.key_pages[0])


async def test_another_chunk_size_seals_everything_again() -> None:
    """A DataStore whose chunk size changed: nothing can be taken over."""
    client = MemoryNodeClient()
    data = os.urandom(2 * CHUNK)
    before = await first_version(data, client)
    source = MemoryBytes(data)
    other = UploadPlan(b"s" * 32, SECRET, STORE_KEY, 2 * CHUNK, b"", [])
    made = await upload_content(source, other, client, changed=[], previous=as_previous(before))  # type: ignore[arg-type]
    assert source.reads == [(0, 2 * CHUNK)]
    assert read_back(client, made) == data


class SparseBytes:
    """Zeros, and a one at each of these offsets."""

    def __init__(self, size_bytes: int, ones: Sequence[int]) -> None:
        self.size_bytes, self._ones = size_bytes, ones

    async def read(self, offset: int, into: memoryview) -> None:
        into[:] = bytes(len(into))
        for at in self._ones:
            if offset <= at < offset + len(into):
                into[at - offset] = 1


@pytest.mark.parametrize("end_bytes", [0, 5, 3 * CHUNK])
async def test_an_edit_of_a_sparse_file_does_not_work_through_its_holes(end_bytes: int) -> None:
    """The result is that of writing all at once, and the coordinator accepts it."""
    client, page_bytes = MemoryNodeClient(), CHUNKS_PER_PAGE * CHUNK
    size, ones = 100 * page_bytes + end_bytes, [7, 40 * page_bytes - 1, 70 * page_bytes]
    spots = [(at, at + 1) for at in ones]
    before = await upload_content(SparseBytes(size, ones[:2]), plan(), client, changed=spots[:2])
    previous = replace(base := as_previous(before), page=(read := AsyncMock(side_effect=base.page)))
    with patch("collective.transfer.content.upload.encrypt_key_page", wraps=encrypt_key_page) as encrypted:
        made = await upload_content(SparseBytes(size, ones), plan(), client, changed=spots[2:], previous=previous)
    assert read.call_count <= 3
    assert encrypted.call_count == 5  # three with data, one of holes, the last
    with patch("collective.core.layout._rows", wraps=layout._rows) as decoded:
        assert len(chunks_of_pages(made.pages)) == len(chunks_on(made.pages)) == 3
        _verify_layout(
            feed_pb2.Content(size_bytes=size, version_id=made.layout.version_id, key_pages=made.layout.key_pages),
            submit_pb2.StagedOperation(layout=made.layout, pages=made.pages, key_pages=made.key_pages),
        )
    assert decoded.call_count <= 3 * 5
    whole = await upload_content(SparseBytes(size, ones), plan(), client, changed=spots)
    assert (made.pages, made.key_pages, made.hole_bytes) == (whole.pages, whole.key_pages, size - 3 * CHUNK)
    listed = [chunk for page in made.pages for chunk in decode_page(page)]
    assert [index for index, chunk in enumerate(listed) if chunk.id] == [at // CHUNK for at in ones]


async def test_what_was_cut_off_and_grew_again_is_not_read() -> None:
    """Its old chunks do not come back; those at its edges and those written since are read."""
    client, size, cut, written = MemoryNodeClient(), 40 * CHUNK + 5, 2 * CHUNK + 9, 20 * CHUNK
    before = await upload_content(SparseBytes(size, [7, cut - 1, cut, 9 * CHUNK, size - 1]), plan(), client)
    source, zeros = SparseBytes(size, [7, cut - 1, written]), [(cut, written), (written + 1, size)]
    with patch.object(source, "read", wraps=source.read) as read:
        made = await upload_content(
            source, plan(), client, changed=[(cut, size)], previous=as_previous(before), zeros=zeros
        )
    assert [call.args[0] // CHUNK for call in read.call_args_list] == [2, 20, 40]
    whole = await upload_content(source, plan(), client)
    assert (made.pages, made.key_pages, made.hole_bytes) == (whole.pages, whole.key_pages, whole.hole_bytes)


@pytest.mark.parametrize("places", [(), (0,), (CHUNK - 2, 9 * CHUNK + 70_000), (5 * CHUNK, 20 * CHUNK + 96)])
@pytest.mark.parametrize("knows_holes", [True, False])
async def test_the_holes_of_a_local_file_are_not_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, places: tuple[int, ...], knows_holes: bool
) -> None:
    image = tmp_path / "image"
    with image.open("wb", buffering=0) as file:
        file.truncate(20 * CHUNK + 100)
        for offset in places:
            os.pwrite(file.fileno(), b"data", offset)
    monkeypatch.setattr(upload, "SPARSE_BYTES", CHUNK)
    client = MemoryNodeClient()
    with (
        patch("os.preadv", wraps=os.preadv) as reads,
        patch("os.lseek", wraps=os.lseek, side_effect=None if knows_holes else OSError(errno.EINVAL, "")),
    ):
        uploaded = await upload_file(image, plan(), client, lambda done: None)
    assert read_back(client, uploaded) == image.read_bytes()
    with_data = {(offset + at) // CHUNK for offset in places for at in range(4)}
    assert {call.args[2] // CHUNK for call in reads.call_args_list} == (with_data if knows_holes else set(range(21)))
