"""Inode numbers by key, for plans that must remember each of a million files."""

from __future__ import annotations

import sqlite3
import weakref
from typing import Generic, TypeVar

MAX_UNPACKED = 4096  # most plans have fewer, and need no table
Key = TypeVar("Key", int, tuple[int, bytes])


class PackedNumbers(Generic[Key]):
    """Like a dict, in a quarter of its memory: all but the newest lie in an in-memory table of SQLite. For one thread
    at a time."""

    def __init__(self) -> None:
        self._newest: dict[Key, int] = {}
        self._packed: sqlite3.Connection | None = None

    def __setitem__(self, key: Key, number: int) -> None:
        self._newest[key] = number
        if len(self._newest) <= MAX_UNPACKED:
            return
        if self._packed is None:
            self._packed = sqlite3.connect(":memory:", check_same_thread=False)
            weakref.finalize(self, self._packed.close)
            self._packed.execute("CREATE TABLE numbers (key TEXT PRIMARY KEY, number INTEGER) WITHOUT ROWID")
        rows = ((repr(key), number) for key, number in self._newest.items())
        self._packed.executemany("REPLACE INTO numbers VALUES (?, ?)", rows)
        self._newest.clear()

    def __contains__(self, key: Key) -> bool:
        return self.get(key) is not None

    def get(self, key: Key) -> int | None:
        if self._packed is None or key in self._newest:
            return self._newest.get(key)
        row = self._packed.execute("SELECT number FROM numbers WHERE key = ?", (repr(key),)).fetchone()
        return row[0] if row else None
