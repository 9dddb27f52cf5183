"""A dict with a number for each of a million files, in a third of the memory."""

import sqlite3
import weakref

PLAIN_ITEMS = 50_000  # 10 MB; each further one takes some microseconds to set or get


class PackedMap[Key: (int, tuple[int, bytes])]:
    """The first items lie in a dict, the others in an in-memory table of SQLite. For one thread at a time."""

    def __init__(self) -> None:
        self._plain: dict[Key, int] = {}
        self._packed: sqlite3.Connection | None = None

    def __setitem__(self, key: Key, value: int) -> None:
        if len(self._plain) < PLAIN_ITEMS or key in self._plain:
            self._plain[key] = value
            return
        if self._packed is None:
            self._packed = sqlite3.connect(":memory:", check_same_thread=False)
            weakref.finalize(self, self._packed.close)
            self._packed.execute("CREATE TABLE items (key TEXT PRIMARY KEY, value INTEGER) WITHOUT ROWID")
        self._packed.execute("REPLACE INTO items VALUES (?, ?)", (repr(key), value))

    def __contains__(self, key: Key) -> bool:
        return self.get(key) is not None

    def get(self, key: Key) -> int | None:
        if self._packed is None or key in self._plain:
            return self._plain.get(key)
        row = self._packed.execute("SELECT value FROM items WHERE key = ?", (repr(key),)).fetchone()
        return row[0] if row else None
