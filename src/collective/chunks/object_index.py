"""Which objects of a bucket are a node's chunks: an SQLite file on the node's machine.

A store that answers slowly, or not at all, makes no chunk absent, and a start needs no listing of millions of names.
"""

import sqlite3
import threading
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple, Self

from collective.chunks.backend import GONE
from collective.core.errors import Full, Misconfigured
from collective.core.file_lookup import exists
from collective.core.layout import CHUNK_ID_BYTES, MAX_ENCRYPTED_CHUNK_BYTES

INDEX_FILE = "index.db"
SUFFIX_BYTES = 4

_SCHEMA = """
    CREATE TABLE bucket (owner TEXT NOT NULL) STRICT;
    CREATE TABLE objects (
        id BLOB NOT NULL, suffix BLOB NOT NULL, size INTEGER NOT NULL,
        reason TEXT NOT NULL DEFAULT '',  -- why it was set aside
        PRIMARY KEY (id, suffix)
    ) STRICT, WITHOUT ROWID;
    CREATE INDEX set_aside ON objects (reason) WHERE reason <> '';
"""


class ObjectName(NamedTuple):
    """The name of a chunk's object. The suffix is new each time the chunk is stored, so a delayed delete request cannot
    remove the newer object."""

    id: bytes
    size_bytes: int  # encrypted, without the trailer
    suffix: bytes

    def __str__(self) -> str:
        return f"{self.folder(self.id[0])}/{self.id.hex()}-{self.size_bytes}-{self.suffix.hex()}"

    @staticmethod
    def folder(number: int) -> str:
        """Where the chunks lie whose ids begin with this byte."""
        return f"chunks/{number:02x}"

    @classmethod
    def parse(cls, text: str) -> Self | None:
        """None for an object that is no chunk."""
        id_hex, _, rest = text.rpartition("/")[2].partition("-")
        size_text, _, suffix_hex = rest.partition("-")
        try:
            name = cls(bytes.fromhex(id_hex), int(size_text), bytes.fromhex(suffix_hex))
        except ValueError:
            return None
        is_whole = len(name.id) == CHUNK_ID_BYTES and len(name.suffix) == SUFFIX_BYTES
        return name if is_whole and 0 < name.size_bytes <= MAX_ENCRYPTED_CHUNK_BYTES and str(name) == text else None


class ObjectIndex:
    """Open in one process alone; thread-safe. A change is durable when its call returns. Every method raises Full or
    Misconfigured when this machine's disk refuses."""

    def __init__(self, path: Path) -> None:
        """Raises: Misconfigured (another process has it open)."""
        self._path = path
        self._lock = threading.Lock()
        try:
            self._database = sqlite3.connect(path, timeout=0, isolation_level=None, check_same_thread=False)
        except sqlite3.Error as error:
            raise Misconfigured(f"{path} cannot be opened: {error}", "look at whom it belongs to") from error
        try:
            self._run("PRAGMA locking_mode=EXCLUSIVE")
            self._run("PRAGMA journal_mode=WAL")
            self._run("PRAGMA synchronous=FULL")
            self._run("BEGIN IMMEDIATE")
            self._run("COMMIT")
            self.is_new = not self._run("SELECT 1 FROM sqlite_schema")
        except BaseException:
            self._database.close()
            raise

    def _run(self, statement: str, values: Iterable[object] = ()) -> list[tuple[Any, ...]]:
        try:
            with self._lock:
                return self._database.execute(statement, tuple(values)).fetchall()
        except sqlite3.OperationalError as error:
            if error.sqlite_errorcode == sqlite3.SQLITE_BUSY:
                raise Misconfigured(
                    f"{self._path.parent} is in use by another process", "one node per bucket"
                ) from None
            if error.sqlite_errorcode == sqlite3.SQLITE_FULL:
                raise Full(f"the disk of {self._path} is full", "make room there") from error
            raise Misconfigured(f"{self._path} cannot be used: {error}", "look at its disk and at `dmesg`") from error
        except sqlite3.DatabaseError as error:
            hint = f"stop the node, rm {self._path}*, and start it again: it asks the bucket then"
            raise Misconfigured(f"{self._path} is broken: {error}", hint) from error

    def close(self) -> None:
        with self._lock:
            self._database.close()

    def begin(self, owner: str, objects: Iterable[ObjectName]) -> None:
        """Fill a new index, whole or not at all. `owner` is the name of the node's marker in the bucket."""
        self._run("BEGIN")
        for statement in _SCHEMA.split(";")[:-1]:
            self._run(statement)
        self._run("INSERT INTO bucket VALUES (?)", (owner,))
        for name in objects:
            self.add(name)
        self._run("COMMIT")
        self.is_new = False

    def owner(self) -> str:
        return str(self._run("SELECT owner FROM bucket")[0][0])

    def add(self, name: ObjectName) -> None:
        """Record an object that holds an intact chunk. May be repeated."""
        self._run("INSERT OR REPLACE INTO objects (id, size, suffix) VALUES (?, ?, ?)", name)

    def find(self, id_: bytes) -> ObjectName | None:
        """The object of a chunk that is here."""
        rows = self._run("SELECT id, size, suffix FROM objects WHERE id = ? AND reason = ''", (id_,))
        return ObjectName(*rows[0]) if rows else None

    def names(self, id_: bytes) -> list[ObjectName]:
        """All objects of a chunk, also those that were set aside."""
        return [ObjectName(*row) for row in self._run("SELECT id, size, suffix FROM objects WHERE id = ?", (id_,))]

    def objects(self, folder: int) -> dict[ObjectName, str]:
        """All whose chunk's id begins with this byte, and why they were set aside ("" for those that are here)."""
        last = bytes([folder]) + b"\xff" * CHUNK_ID_BYTES
        rows = self._run(
            "SELECT id, suffix, size, reason FROM objects WHERE id BETWEEN ? AND ?", (bytes([folder]), last)
        )
        return {ObjectName(id_, size_bytes, suffix): reason for id_, suffix, size_bytes, reason in rows}

    def remove(self, name: ObjectName) -> None:
        self._run("DELETE FROM objects WHERE id = ? AND suffix = ?", (name.id, name.suffix))

    def set_aside(self, id_: bytes, reason: str) -> None:
        """From now on the chunk is not here; its object stays."""
        self._run("UPDATE objects SET reason = ? WHERE id = ? AND reason = ''", (reason, id_))

    def set_aside_ids(self) -> set[bytes]:
        return {id_ for (id_,) in self._run("SELECT id FROM objects WHERE reason <> ''")}

    def broken_count(self) -> int:
        """Objects that were set aside and are not gone, of chunks that have no other object."""
        whole = "SELECT 1 FROM objects WHERE id = broken.id AND reason = ''"
        count = f"SELECT count(*) FROM objects broken WHERE reason <> '' AND reason <> ? AND NOT EXISTS ({whole})"
        return int(self._run(count, (GONE,))[0][0])


def has_index(directory: Path) -> bool:
    """Whether a node has taken a bucket; a start that failed leaves an empty database. Raises: Misconfigured."""
    if not exists(directory / INDEX_FILE):
        return False
    with closing(ObjectIndex(directory / INDEX_FILE)) as index:
        return not index.is_new
