"""Reads chunks from the disks of this machine's storage nodes directly: the nodes may be stopped."""

import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from collective.chunks.chunk_file import BrokenFileError, OpenFile, chunk_path
from collective.chunks.encryption import range_of
from collective.core.errors import Corrupt, NotFound
from collective.core.layout import ENCRYPTED_SEGMENT_BYTES


@dataclass(frozen=True)
class DiskReader:
    """`folders` returns the chunk folders of this home's nodes on this machine; `folder_of` that of one node by its
    name, unless it wants all reads to pass it. No file stays open: the node may delete a chunk at any moment."""

    folders: Callable[[], Sequence[Path]]
    folder_of: Callable[[str], Path | None] = lambda node: None


def read_beginnings(folder: Path, wanted: Sequence[tuple[bytes, int, int]]) -> list[tuple[bytes, bytes] | None]:
    """The hash lists of several chunks and their first encrypted segments, by (id, encrypted size, segments); None
    for what the disk does not have whole. It reads all of them at the same time. Blocks."""
    files: list[OpenFile | None] = [None] * len(wanted)
    try:
        for index, (id_, size_bytes, segments) in enumerate(wanted):
            with suppress(NotFound, OSError):
                files[index] = file = _open(folder, id_, size_bytes)
                file.prefetch_beginning(segments * ENCRYPTED_SEGMENT_BYTES)
        return [None if file is None else _beginning(file, *one) for file, one in zip(files, wanted, strict=True)]
    finally:
        for file in filter(None, files):  # an ExitStack would take a twentieth of a coordinator's time for small files
            file.close()


def find_chunk(folder: Path, id_: bytes, size_bytes: int) -> Path:
    """Returns the folder, if the chunk is there. Blocks. Raises: NotFound."""
    with _open(folder, id_, size_bytes):
        return folder


def read_run(
    folder: Path, id_: bytes, size_bytes: int, first: int, count: int, memory: memoryview, *, hashes: bool
) -> tuple[bytes, memoryview]:
    """The hash list of a chunk of this encrypted size, if asked for, and encrypted segments, in `memory` as
    `ChunkStore.read_segments` puts them there. Blocks. Raises: NotFound, Corrupt."""
    with _open(folder, id_, size_bytes) as file:
        try:
            start, wanted = range_of(size_bytes, first, count, memory)
            return file.hash_list(id_) if hashes else b"", file.read(memory, start, wanted)
        except (BrokenFileError, OSError) as error:
            raise Corrupt(f"a stored chunk cannot be read: {error}") from error


def _open(folder: Path, id_: bytes, size_bytes: int) -> OpenFile:
    try:
        return OpenFile(chunk_path(folder, id_, size_bytes), size_bytes)
    except OSError as error:  # not there, or the disk is not
        raise NotFound("this disk does not have that chunk") from error


def _beginning(file: OpenFile, id_: bytes, size_bytes: int, segments: int) -> tuple[bytes, bytes] | None:
    wanted = min(segments * ENCRYPTED_SEGMENT_BYTES, size_bytes)
    try:
        encrypted = os.pread(file.descriptor, wanted, 0)
        return (file.hash_list(id_), encrypted) if len(encrypted) == wanted else None
    except BrokenFileError, OSError:
        return None
