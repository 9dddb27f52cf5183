"""A dict with a small value for each of a million files, in a third of the memory."""

import marshal
import sqlite3
import weakref
from typing import Any

PLAIN_ITEMS = 50_000  # 10 MB; each further one takes some microseconds to set or get


class PackedMap[Key: int | tuple[int | bytes, ...], Value: int | bytes | tuple[Any, ...] = int]:
    """The first items lie in a dict, the others in an in-memory table of SQLite. For one thread at a time."""

    def __init__(self) -> None:
        self._plain: dict[Key, Value] = {}
        self._packed: sqlite3.Connection | None = None

    def __setitem__(self, key: Key, value: Value) -> None:
        if len(self._plain) < PLAIN_ITEMS or key in self._plain:
            self._plain[key] = value
            return
        if self._packed is None:
            self._packed = sqlite3.connect(":memory:", check_same_thread=False)
            weakref.finalize(self, self._packed.close)
            self._packed.execute("CREATE TABLE items (key TEXT PRIMARY KEY, value) WITHOUT ROWID")
        self._packed.execute("REPLACE INTO items VALUES (?, ?)", (repr(key), marshal.dumps(value)))

    def __getitem__(self, key: Key) -> Value:
        if (value := self.get(key)) is None:
            raise KeyError(key)
        return value

    def setdefault(self, key: Key, value: Value) -> Value:
        if (known := self.get(key)) is None:
            self[key] = known = value
        return known

    def __contains__(self, key: Key) -> bool:
        return self.get(key) is not None

    def get(self, key: Key) -> Value | None:
        if self._packed is None or key in self._plain:
            return self._plain.get(key)
        row = self._packed.execute("SELECT value FROM items WHERE key = ?", (repr(key),)).fetchone()
        return marshal.loads(row[0]) if row else None
