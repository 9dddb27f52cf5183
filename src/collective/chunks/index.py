"""Which chunks a folder holds: sorted records in one bytearray per folder, since millions of Python objects cost too
much. 36 bytes a chunk, about 150 in a dict: 90 MB for the 2.5 million of a 20 TB node, 0.9 GB for 25 million.
Measured with a million: 1.2 s to load, 3 us to look up, 6 us to add.
"""

import struct
from collections.abc import Iterable, Iterator

CHUNK_ROW = struct.Struct(">32sI")  # a record: id and encrypted size
_ID_BYTES = 32
_RECORD_BYTES = CHUNK_ROW.size


class ChunkIndex:
    """id (32 bytes) -> encrypted size. Lookup is a binary search, adding moves the folder's tail (256 folders)."""

    def __init__(self) -> None:
        self._folders = [bytearray() for _ in range(256)]
        self.total_bytes = 0

    def __len__(self) -> int:
        return sum(map(len, self._folders)) // _RECORD_BYTES

    def load(self, folder: int, chunks: Iterable[tuple[bytes, int]]) -> None:
        """Fill one empty folder at once."""
        rows = sorted(id_ + size.to_bytes(4, "big") for id_, size in chunks)
        self._folders[folder] = bytearray().join(rows)
        self.total_bytes += sum(int.from_bytes(row[_ID_BYTES:], "big") for row in rows)

    def size_of(self, id_: bytes) -> int | None:
        """The encrypted size, None when the chunk is not there or the id is malformed."""
        if len(id_) != _ID_BYTES:
            return None
        rows, at = self._find(id_)
        row = rows[at : at + _RECORD_BYTES]
        return int.from_bytes(row[_ID_BYTES:], "big") if row[:_ID_BYTES] == id_ else None

    def add(self, id_: bytes, size_bytes: int) -> None:
        """Add a chunk; adding it again changes nothing."""
        rows, at = self._find(id_)
        if rows[at : at + _ID_BYTES] != id_:
            rows[at:at] = id_ + size_bytes.to_bytes(4, "big")
            self.total_bytes += size_bytes

    def remove(self, id_: bytes) -> None:
        """Forget a chunk; forgetting it again changes nothing."""
        rows, at = self._find(id_)
        row = rows[at : at + _RECORD_BYTES]
        if row[:_ID_BYTES] == id_:
            del rows[at : at + _RECORD_BYTES]
            self.total_bytes -= int.from_bytes(row[_ID_BYTES:], "big")

    def rows_after(self, id_: bytes, limit: int) -> bytes:
        """Up to `limit` raw records after an id (b"" to start at the first). Empty only at the end."""
        found = bytearray()
        folder = id_[0] if id_ else 0
        at = self._find(id_)[1] if id_ else 0
        if id_ and self._folders[folder][at : at + _ID_BYTES] == id_:
            at += _RECORD_BYTES
        while folder < len(self._folders) and len(found) < limit * _RECORD_BYTES:
            found += self._folders[folder][at : at + limit * _RECORD_BYTES - len(found)]
            folder, at = folder + 1, 0
        return bytes(found)

    def __iter__(self) -> Iterator[tuple[bytes, int]]:
        for folder in range(len(self._folders)):
            yield from self.in_folder(folder)

    def in_folder(self, folder: int) -> Iterator[tuple[bytes, int]]:
        return CHUNK_ROW.iter_unpack(bytes(self._folders[folder]))  # a copy: the caller may remove chunks meanwhile

    def _find(self, id_: bytes) -> tuple[bytearray, int]:
        """The folder's records and the byte where the id stands or belongs."""
        rows = self._folders[id_[0]]
        if rows[-_RECORD_BYTES:] < id_:  # a node's listing arrives in order
            return rows, len(rows)
        low, high = 0, len(rows) // _RECORD_BYTES
        while low < high:
            middle = (low + high) // 2
            if rows[middle * _RECORD_BYTES : middle * _RECORD_BYTES + _ID_BYTES] < id_:
                low = middle + 1
            else:
                high = middle
        return rows, low * _RECORD_BYTES
