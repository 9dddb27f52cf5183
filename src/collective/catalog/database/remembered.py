"""A database that this process only reads, with the answers to the last questions.

One request to a mount asks some ten questions, and the next one half of them again. An answer takes SQLite 20 to 40 us,
most of it for the locks of a transaction. Asking it whether anything changed takes as long; the WAL index tells that in
a microsecond.

Processes that use one database in WAL mode share its WAL index, a file that begins with a header. Each commit writes
that anew, with a counter in it, before it returns: while the header is the same, so is every answer. It is mapped from
the descriptor that SQLite has open itself: to open and close the file once more would release SQLite's own locks on it.
Source: sqlite.org/walformat.html (The WAL-Index File Format), sqlite.org/howtocorrupt.html (2.2).
"""

from __future__ import annotations

import ctypes
import os
import struct
from pathlib import Path
from typing import Any

from collective.catalog.database.connection import Database

MOST_ANSWERS = 2048
MOST_ROWS = 2  # of one answer: pages of folders are asked for once
Rows = list[tuple[Any, ...]]
HEADER_BYTES = 48
VERSION = 3007000  # of the format, in the first four bytes
_PROT_READ, _MAP_SHARED = 1, 1
_OPEN_FILES = Path("/proc/self/fd")


class RememberingDatabase(Database):
    """Answers are those of SQLite at every moment: all are forgotten with the next commit of any process."""

    def __init__(self, path: Path) -> None:
        """Raises: Misconfigured."""
        super().__init__(path)
        self.connection()  # SQLite opens the index
        self._index = _map_index_header(path)  # without one every question goes to SQLite
        self._answers: tuple[bytes, dict[Any, Any]] = (b"", {})

    def close(self) -> None:
        self._index = None  # SQLite may cut the file now
        super().close()

    def memo(self) -> dict[Any, Any]:
        index = self._index
        if index is None or self._read_transactions:  # their answers may be older than the index
            return {}
        state = index.raw  # before SQLite is asked: an answer may only be newer than its state
        seen, answers = self._answers
        if seen != state or len(answers) >= MOST_ANSWERS:
            answers = {}
            self._answers = state, answers
        return answers

    def rows(self, query: str, *values: object) -> Rows:
        answers, question = self.memo(), (query, *values)
        found: Rows | None = answers.get(question)
        if found is None:
            found = super().rows(query, *values)
            if len(found) <= MOST_ROWS:
                answers[question] = found
        return found


def _map_index_header(database: Path) -> ctypes.Array[ctypes.c_char] | None:
    """The header of the WAL index, good for as long as this process has the database open; None where it cannot be had.
    The page stays mapped for as long as the process runs, since another thread may be reading it."""
    try:
        wanted = os.stat(f"{database}-shm")
        opened = next(file for file in _OPEN_FILES.iterdir() if _is(file, wanted))
        libc = ctypes.CDLL(None, use_errno=True)
        libc.mmap.restype = ctypes.c_void_p
        libc.mmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t, *[ctypes.c_int] * 3, ctypes.c_long]
        address = libc.mmap(None, HEADER_BYTES, _PROT_READ, _MAP_SHARED, int(opened.name), 0)
    except (OSError, StopIteration, AttributeError):
        return None
    if address is None or address == ctypes.c_void_p(-1).value:
        return None
    header = (ctypes.c_char * HEADER_BYTES).from_address(address)
    return header if struct.unpack_from("=I", header.raw)[0] == VERSION else None


def _is(file: Path, wanted: os.stat_result) -> bool:
    try:
        return os.path.samestat(file.stat(), wanted)
    except OSError:  # closed meanwhile
        return False
