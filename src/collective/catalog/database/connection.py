"""The database file: opening and settings.

WAL, so that readers in other processes never wait for the writer; synchronous FULL, since a commit is an
acknowledgement; STRICT tables. A newer file is refused, unless it says that this program may read it.

Only SQLite opens the database, its log and its index: closing any descriptor of a file releases all of the process's
locks on it, and the next process that ends would delete the log with what was committed since.
Source: sqlite.org/howtocorrupt.html (2.2).

A write that fails is rolled back, and the next may succeed. After a failed sync the disk's contents are unknown: the
kernel reports it once and forgets the pages (Rebello et al., "Can applications recover from fsync failures?", 2020).
So nothing more is committed then, and the next open checkpoints the log, which rewrites its pages.

Small results are cached until the next commit of any process. A request makes ten to twenty queries, and the next one
repeats most of them. Each takes SQLite 20 to 40 us, mostly for its locks; the WAL index shows a commit in 1 us.
"""

import contextlib
import errno
import os
import re
import secrets
import sqlite3
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from itertools import chain, islice
from operator import length_hint
from pathlib import Path
from typing import Any

from google.protobuf.message import DecodeError, Message

from collective.catalog.database.damage import record_damage
from collective.catalog.database.migrations import migrate
from collective.catalog.database.wal_index import create_wal_index, map_header
from collective.core.disk_errors import disk_error
from collective.core.errors import CollectiveError, Misconfigured, Unreachable
from collective.core.file_lookup import exists
from collective.core.observe import SILENT, Observer
from collective.core.schema import SCHEMA_VERSION, database_uri
from collective.core.spool import Spool
from collective.wire import feed_pb2

BUSY_MILLISECONDS = 10_000
WRITER_CACHE_KIB = 32_768  # readers have SQLite's 2 MB each, there are many, and each commit empties theirs
WAL_PAGES = 4000  # of 4 KiB, then they go to the file: a large entry changes a page for each hash that it names
IDS_PER_QUERY = 16_384  # SQLite takes twice as many values
ROWS_PER_STATEMENT = (128, 16, 1)  # few forms of a statement: SQLite keeps them
MOST_CACHED = 2048  # results
MOST_CACHED_ROWS = 16  # of one result
MOST_CACHED_VALUES = 8  # parameters of its query
MOST_CACHED_BYTES = 4096  # of both together
PROBE_BYTES = 4096  # as much as the least that SQLite writes
FAILED_SYNCS = (sqlite3.SQLITE_IOERR_FSYNC, sqlite3.SQLITE_IOERR_DIR_FSYNC)  # Source: sqlite.org/rescode.html
# a temporary file fails with these on a full disk, past a quota, and without a free inode
NO_TEMPORARY_FILE = (sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR_WRITE, sqlite3.SQLITE_CANTOPEN)
UNDECODABLE = ("Could not decode to UTF-8", "user-defined function raised")  # a text column; in `removed_mode`
_ONE_ROW = re.compile(r"([^?]*VALUES )(\((?:\?, )*\?\))([^?]*)")  # all parameters stand in one row of VALUES
_Locked = tuple[sqlite3.Connection, AbstractContextManager[object]]  # with the lock that its queries hold


class NotUpgraded(Misconfigured):
    """The file is older than this program; its coordinator converts it at its start."""


class _ThreadState(threading.local):
    reader: _Locked | None = None
    read_transactions = 0  # also open cursors; during one, queries may see an earlier commit


class Database:
    """One database file: each thread reads on its own connection, and its owner has one that writes. Thread-safe."""

    def __init__(self, path: Path, *, writable: bool = False) -> None:
        """Raises: Misconfigured."""
        self.path = path
        self.unfinished_trees: set[int] = set()  # being built: not garbage, though no feed shows them
        self._local = _ThreadState()
        self._readers: list[_Locked] = []
        self._readers_lock = threading.Lock()
        self._is_closed = False
        self.after_commit: list[Callable[[], None]] = []  # run before `change` returns: the change is durable
        self.after_rollback: list[Callable[[], None]] = []  # the change did not happen: what was read in it is void
        self.lock = threading.RLock()  # held by every change; for what must be read and changed without another between
        self._writing = open_for_writing(path) if writable else None
        self._writer_thread: int | None = None
        self._memo: tuple[int, dict[Any, Any]] | None = None  # of the open change, with the count of changed rows
        self._sync_failed = False
        if not writable:
            self.connection()  # SQLite opens the index
        self._index_header = map_header(path)  # without one nothing is cached
        self._cached: tuple[bytes, dict[Any, Any]] = b"", {}  # with the header that it is valid for

    def check(self) -> None:
        """Raises: Misconfigured when a sync has failed: nothing more is committed before the file was opened anew."""
        if self._sync_failed:
            what = f"the database {self.path} may not be on the disk as it was written"
            failure = disk_error(OSError(errno.EIO, ""), what)
            hint = f"{failure.hint}; nothing more is stored before the next start"
            raise Misconfigured(failure.message, hint).local()

    def close(self) -> None:
        """Close every thread's connection. Queries under way are interrupted and fail, as do later ones.

        Each is waited for: sqlite3 may crash when a connection is closed during its query.
        """
        self._index_header = None  # SQLite may truncate the file now
        with self._readers_lock:
            self._is_closed = True
            readers, self._readers = self._readers, []
        for connection, lock in readers:
            connection.interrupt()
            with lock:
                connection.close()
        if self._writing is not None:
            with self.lock:
                self._writing.close()

    def connection(self) -> sqlite3.Connection:
        """This thread's, opened if need be. Only `rows` and `each` may run while another thread calls `close`. Outside
        a change, leave no cursor open: `rows` would cache results of its older state."""
        return self._connection()[0]

    def _connection(self) -> _Locked:
        """This thread's; inside a change the one that writes, so that it sees what it did."""
        if self._writing is not None and self._writer_thread == threading.get_ident():
            return self._writing, self.lock
        reader = self._local.reader
        if reader is None:
            with self._readers_lock:
                if self._is_closed:
                    raise Misconfigured(f"the database {self.path} was closed").local()
                reader = self._local.reader = open_for_reading(self.path), threading.RLock()
                self._readers.append(reader)
        return reader

    def memo(self) -> dict[Any, Any]:
        """A cache for values derived from the queries that follow; it is dropped when the tables change."""
        if self._writing is None or self._writer_thread != threading.get_ident():
            return self._cache()
        if self._memo is None or self._memo[0] != self._writing.total_changes:
            self._memo = self._writing.total_changes, {}
        return self._memo[1]

    def _cache(self) -> dict[Any, Any]:
        """The cache of the latest commit; a throwaway one for a thread that may see another state."""
        header = self._index_header
        if header is None or self._local.read_transactions:
            return {}
        state = header.raw  # before the query: a result may only be newer than its state
        valid_for, cache = self._cached
        if valid_for != state or len(cache) >= MOST_CACHED:
            cache = {}
            self._cached = state, cache
        return cache

    def rows(self, query: str, *values: object) -> list[tuple[Any, ...]]:
        """All rows of a query; `values` must be hashable. Raises: what `database_error` makes of a failure."""
        if len(values) > MOST_CACHED_VALUES or self._writer_thread == threading.get_ident():
            return self._query(query, values)
        cache, key = self._cache(), (query, values)
        if (cached := cache.get(key)) is not None:
            return list(cached)
        found = self._query(query, values)
        if len(found) <= MOST_CACHED_ROWS and _blob_bytes(values, *found) <= MOST_CACHED_BYTES:
            cache[key] = tuple(found)
        return found

    def spooled_rows(self, query: str, *values: object) -> Sequence[Any]:
        """As `rows`, for a query with a row for each file: they lie on the disk when they are many."""
        return self._collect(query, values, partial(Spool, self.path.parent))

    def _query(self, query: str, values: Sequence[object]) -> list[tuple[Any, ...]]:
        return self._collect(query, values, sqlite3.Cursor.fetchall)

    def _collect[Rows](self, query: str, values: Sequence[object], collect: Callable[[sqlite3.Cursor], Rows]) -> Rows:
        connection, lock = self._connection()
        try:
            with lock:
                in_transaction = connection.in_transaction  # a failure may end it, and a retry see a later state
                try:
                    return collect(connection.execute(query, values))
                except sqlite3.OperationalError as error:
                    if in_transaction or _code(error) not in NO_TEMPORARY_FILE:
                        raise
                    with _sorting_in_memory(connection):
                        return collect(connection.execute(query, values))
        except sqlite3.Error as error:
            raise self._error(error) from error

    @contextmanager
    def each(self, query: str, *values: object) -> Iterator[Iterator[tuple[Any, ...]]]:
        """Row after row while the block lasts: what is not asked for is not read from the disk. Raises as `rows`.

        The rows end with the block: an open query keeps this thread's connection in the past.
        """
        connection, lock = self._connection()
        self._local.read_transactions += 1
        try:
            with lock, contextlib.closing(connection.execute(query, values)) as cursor:
                yield cursor
        except sqlite3.Error as error:
            raise self._error(error) from error
        finally:
            self._local.read_transactions -= 1

    @contextmanager
    def read_transaction(self) -> Iterator[None]:
        """This thread's queries see one state of the database while the block lasts. Raises as `rows`."""
        self._local.read_transactions += 1
        try:
            self.rows("SAVEPOINT reading")  # unlike BEGIN it works inside a change
            yield
        finally:
            with contextlib.suppress(CollectiveError):  # a failed query may have ended it
                self.rows("RELEASE reading")
            self._local.read_transactions -= 1

    def _error(self, error: sqlite3.Error) -> CollectiveError:
        self._sync_failed = self._sync_failed or _code(error) in FAILED_SYNCS
        return database_error(error, self.path)

    def damaged(self, reason: str) -> Misconfigured:
        """Record that a row is not what was written; the error to raise."""
        return record_damage(self.path, reason)

    def decode[Kind: Message](self, kind: type[Kind], stored: bytes | None) -> Kind:
        """The message in a column, empty for NULL. Each was decoded before it was stored. Raises: Misconfigured."""
        try:
            return kind.FromString(stored or b"")
        except DecodeError as error:
            raise self.damaged(f"a stored {kind.__name__} cannot be decoded") from error

    def row(self, query: str, *values: object) -> tuple[Any, ...] | None:
        """The first row of a query, None when there is none."""
        rows = self.rows(query, *values)
        return rows[0] if rows else None

    def has(self, query: str, *values: object) -> bool:
        """Whether a query has a row."""
        return bool(self.rows(query, *values))

    def value(self, query: str, *values: object) -> Any:
        """The first value of the first row, None when there is none."""
        row = self.row(query, *values)
        return row[0] if row is not None else None

    def column(self, query: str, *values: object) -> list[Any]:
        """The first value of every row."""
        return [row[0] for row in self.rows(query, *values)]

    def rows_in(self, query: str, *values: object, ids: Sequence[bytes | int]) -> list[tuple[Any, ...]]:
        """The rows of a query whose last condition is `IN ({})`, for any number of ids."""
        rows = []
        for start in range(0, len(ids), IDS_PER_QUERY):
            part = ids[start : start + IDS_PER_QUERY]
            count = 1 << (len(part) - 1).bit_length()  # few forms of the query: SQLite keeps them
            padding = [part[0]] * (count - len(part))
            rows += self.rows(query.format(",".join("?" * count)), *values, *part, *padding)
        return rows

    def batches(
        self, query: str, *values: object, after: tuple[object, ...], size: int
    ) -> Iterator[list[tuple[Any, ...]]]:
        """Keyset pagination: `size` rows at a time, and no query is open in between.

        The query selects its key first, orders by it, and takes the key to continue `after` as its last parameters.
        """
        while rows := self.rows(f"{query} LIMIT {size}", *values, *after):
            yield rows
            after = rows[-1][: len(after)]

    @contextmanager
    def change(self) -> Iterator[sqlite3.Connection]:
        """One transaction; nested ones join the outer. What `after_commit` lists runs before it returns.

        Raises: what `database_error` makes of a failure, and as `check`.
        """
        if self._writing is None:
            raise Misconfigured(f"{self.path} was opened for reading only")
        with self.lock:
            if self._writer_thread == threading.get_ident():
                yield self._writing
                return
            self.check()
            self._writer_thread = threading.get_ident()
            try:
                self._writing.execute("BEGIN IMMEDIATE")
                yield self._writing
                self._writing.execute("COMMIT")
            except BaseException as error:
                failure = self._error(error) if isinstance(error, sqlite3.Error) else None
                for forget in self.after_rollback:
                    forget()
                if self._writing.in_transaction:
                    self._writing.execute("ROLLBACK")
                if failure is not None:
                    raise failure from error
                raise
            finally:
                self._writer_thread = self._memo = None
            for finish in self.after_commit:
                finish()

    def execute(self, statement: str, *values: object) -> int:
        """One statement as a `change`; how many rows it changed."""
        if self._writing is not None and self._writer_thread == threading.get_ident():  # spares a nested `change`
            self._memo = None  # the count of changed rows does not show a ROLLBACK TO
            return self._writing.execute(statement, values).rowcount
        with self.change():
            return self.execute(statement, *values)

    def execute_many(self, statement: str, rows: Iterable[Sequence[object]]) -> int:
        """As `execute`, for each row of values in order. A plain `VALUES (?, ?)` takes many rows at once: a statement
        with triggers copies each page that it changes to a journal of its own (sqlite.org/tempfiles.html, 2.5)."""
        with self.change() as connection:
            if (parts := _ONE_ROW.fullmatch(statement)) is None:
                return connection.executemany(statement, rows).rowcount
            before, row, after = parts.groups()
            return sum(
                connection.execute(before + ",".join([row] * len(batch)) + after, [*chain(*batch)]).rowcount
                for batch in _batches(iter(rows))
            )

    def execute_in(self, statement: str, *values: object, ids: Sequence[bytes | int]) -> None:
        """As `execute`, where the last condition is `IN ({})`, for any number of ids."""
        with self.change() as connection:
            for batch in _batches(iter(ids)):
                connection.execute(statement.format(",".join("?" * len(batch))), (*values, *batch))

    def meta(self, key: str) -> int | None:
        """The number that the table `meta` has under a key."""
        return self.value("SELECT value FROM meta WHERE key = ?", key)

    def set_meta(self, key: str, value: int) -> None:
        """Keep a number under a key, as a `change`."""
        self.execute("INSERT OR REPLACE INTO meta VALUES (?, ?)", key, value)

    def increment(self, key: str, by: int = 1) -> None:
        """Add to the number under a key, which begins at 0, as a `change`."""
        self.execute("INSERT INTO meta VALUES (?1, ?2) ON CONFLICT DO UPDATE SET value = value + ?2", key, by)

    def meta_with_prefix(self, prefix: str) -> dict[str, int]:
        """The numbers whose keys begin with a prefix, by the rest of the key, in key order."""
        rows = self.rows("SELECT key, value FROM meta WHERE key GLOB ? ORDER BY key", f"{prefix}*")
        return {key.removeprefix(prefix): value for key, value in rows}

    def trim_meta(self, prefix: str, keep: int) -> None:
        """Delete the keys that begin with a prefix, except the `keep` with the highest numbers, as a `change`."""
        lowest = "SELECT key FROM meta WHERE key GLOB ? ORDER BY value DESC LIMIT -1 OFFSET ?"
        self.execute(f"DELETE FROM meta WHERE key IN ({lowest})", f"{prefix}*", keep)

    def move_marks(self, tree: int, new_tree: int) -> None:
        """Move a tree's pins and read times (catalog/retention) to another. Their `meta` keys are KIND TREE INODE."""
        query = "UPDATE OR REPLACE meta SET key = replace(key, ?1, ?2) WHERE instr(key, ?1)"
        self.execute(query, f" {tree} ", f" {new_tree} ")

    def delete_marks(self, tree: int) -> None:
        """Delete a tree's pins and times of reading."""
        self.execute("DELETE FROM meta WHERE instr(key, ?)", f" {tree} ")

    def add_triggers(self, script: str, **functions: Callable[..., None]) -> None:
        """Create temporary triggers, which may call these functions. Under `lock`, outside a change."""
        if self._writing is None:
            raise Misconfigured(f"{self.path} was opened for reading only")
        assert not self._writing.in_transaction
        for name, function in functions.items():
            self._writing.create_function(name, -1, function)
        self._writing.executescript(script)


def _blob_bytes(*rows: Sequence[object]) -> int:
    """The length of their blobs and texts."""
    return sum(map(length_hint, chain(*rows)))


@contextmanager
def _sorting_in_memory(connection: sqlite3.Connection) -> Iterator[None]:
    """For a query whose sort found the disk full. Not for the connection that writes: the pragma would
    drop its temporary triggers."""
    connection.execute("PRAGMA temp_store = MEMORY")
    try:
        yield
    finally:
        connection.execute("PRAGMA temp_store = DEFAULT")


def _batches(items: Iterator[Any]) -> Iterator[list[Any]]:
    """In order, each of the largest size in `ROWS_PER_STATEMENT` that is left."""
    for size in ROWS_PER_STATEMENT:
        while len(batch := list(islice(items, size))) == size:
            yield batch
        items = iter(batch)


def _connect(file: Path | str, *, uri: bool = False) -> sqlite3.Connection:
    """Its queries may call `removed_mode(history.content)`: the mode of a removed inode, else 0."""
    connection = sqlite3.connect(file, uri=uri, isolation_level=None, check_same_thread=False)
    connection.create_function("removed_mode", 1, lambda raw: feed_pb2.Content.FromString(raw or b"").removed.mode)
    return connection


def open_for_writing(path: Path, observer: Observer = SILENT) -> sqlite3.Connection:
    """The one connection that changes the file; made and migrated when needed, reported to `observer`.

    Raises: Misconfigured, Full, Unreachable (another program locks it).
    """
    try:
        connection = _connect(path)
        path.chmod(0o600)
        create_wal_index(path)
        connection.execute(f"PRAGMA busy_timeout = {BUSY_MILLISECONDS}")
        connection.execute(f"PRAGMA cache_size = -{WRITER_CACHE_KIB}")
        connection.execute("PRAGMA journal_mode = WAL")
        connection.execute("PRAGMA synchronous = FULL")
        connection.execute(f"PRAGMA wal_autocheckpoint = {WAL_PAGES}")
        connection.execute("PRAGMA foreign_keys = ON")
        _checkpoint(connection)
        migrate(connection, path, observer)
    except (sqlite3.Error, OSError) as error:
        raise database_error(error, path) from error
    return connection


def _checkpoint(connection: sqlite3.Connection) -> None:
    """Checkpoint and truncate the log, so that every visible commit is on the disk: an earlier process may have ended
    after a failed sync. A full disk is ignored. Raises: sqlite3.Error when a sync fails."""
    try:
        connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    except sqlite3.OperationalError as error:
        if _code(error) in FAILED_SYNCS:
            raise


def open_for_reading(path: Path) -> sqlite3.Connection:
    """A connection that cannot write. Raises: Misconfigured."""
    try:
        # not mode=ro: a reader of a WAL file whose writer died must be able to make the shared memory file
        connection = _connect(database_uri(path, "rw"), uri=True)
        create_wal_index(path)
        connection.execute(f"PRAGMA busy_timeout = {BUSY_MILLISECONDS}")
        connection.execute("PRAGMA query_only = ON")
        (version,) = connection.execute("PRAGMA user_version").fetchone()
    except sqlite3.Error as error:
        raise database_error(error, path) from error
    if version < SCHEMA_VERSION:
        connection.close()
        hint = "start the coordinator; if the one from before the upgrade still runs, restart it"
        raise NotUpgraded(f"{path} has schema {version}, this version reads {SCHEMA_VERSION}", hint)
    if version > SCHEMA_VERSION and not _understood(connection):
        connection.close()
        raise Misconfigured(
            f"{path} was upgraded to schema {version}, this program reads {SCHEMA_VERSION}",
            "start this program again, a mount by unmounting and mounting; if that does not help, update Collective",
        )
    return connection


def set_temporary_folder(folder: Path) -> None:
    """Where SQLite keeps statement journals and large sorts, for the whole process; call it before any query runs.

    In /var/tmp, which stays in use if SQLite refuses the folder, a full system disk would fail every large commit.
    """
    quoted = str(folder.absolute()).replace("'", "''")
    with contextlib.suppress(sqlite3.Error, UnicodeError), contextlib.closing(sqlite3.connect(":memory:")) as database:
        database.execute(f"PRAGMA temp_store_directory = '{quoted}'")


def upgrade_database(path: Path, observer: Observer) -> None:
    """Convert a file that an older program left, and tell `observer` what was done. Raises as `open_for_writing`."""
    if exists(path):
        open_for_writing(path, observer).close()


def is_upgraded(path: Path) -> bool:
    """Whether this program's readers can open the file; False until its coordinator has converted it.

    Raises as `open_for_reading` for everything else.
    """
    try:
        open_for_reading(path).close()
    except NotUpgraded:
        return False
    return True


def _understood(connection: sqlite3.Connection) -> bool:
    """Whether a newer schema says that this program's readers may go on."""
    row = connection.execute("SELECT value FROM meta WHERE key = 'readable_since'").fetchone()
    return row is not None and bool(row[0] <= SCHEMA_VERSION)


def database_error(error: sqlite3.Error | OSError, path: Path) -> CollectiveError:
    """Map an error of SQLite or the disk to a local `CollectiveError` with a remedy.

    SQLite reports everything but ENOSPC as "disk I/O error" (a spent quota, a read-only disk, a bad sector), so the
    cause is found by writing a probe file.
    """
    return _kind_of(error, path).local()


def _kind_of(error: sqlite3.Error | OSError, path: Path) -> CollectiveError:
    what = f"the database {path} cannot be used"
    if isinstance(error, OSError):
        return disk_error(error, what)
    code = _code(error)
    message = f"{what}: {error}"
    match code & 0xFF:  # the rest of an extended code says where it arose
        case sqlite3.SQLITE_FULL:
            return disk_error(OSError(errno.ENOSPC, ""), what)
        case sqlite3.SQLITE_CORRUPT | sqlite3.SQLITE_NOTADB:
            # SQLite also says this of a read that met EIO.
            if (refusal := _probe_disk(path)) is not None and refusal.errno == errno.EIO:
                return disk_error(refusal, what)
            return record_damage(path, str(error))
        case _ if str(error).startswith(UNDECODABLE):
            return record_damage(path, "a row cannot be decoded")
        case sqlite3.SQLITE_BUSY | sqlite3.SQLITE_LOCKED:
            return Unreachable(
                f"the database {path} is locked by another program",
                f"end what has it open (`fuser {path}` names it): a backup, a sync service, an sqlite3 shell",
            )
        case sqlite3.SQLITE_IOERR if code == sqlite3.SQLITE_IOERR_SHMMAP:
            return Misconfigured(
                f"{what}: it cannot be mapped into memory (mmap)",
                "keep the home on a plain disk, or mount its mergerfs pool with `-o cache.files=partial`",
            )
        case sqlite3.SQLITE_IOERR | sqlite3.SQLITE_READONLY | sqlite3.SQLITE_CANTOPEN | sqlite3.SQLITE_PERM:
            refusal = _probe_disk(path)
            if refusal is None and code in (sqlite3.SQLITE_IOERR_READ, *FAILED_SYNCS):
                refusal = OSError(errno.EIO, "")
            return disk_error(refusal, what) if refusal is not None else Misconfigured(message, "look at `dmesg`")
    return Misconfigured(message)


def _code(error: sqlite3.Error) -> int:
    """SQLite's extended result code; 0 where the module itself raised."""
    return getattr(error, "sqlite_errorcode", 0)


def _probe_disk(path: Path) -> OSError | None:
    """The error from writing a small file beside the database, or EACCES if the database is not writable; else None."""
    probe = path.with_name(f"{path.name}.probe-{secrets.token_hex(4)}")
    try:
        path.stat()
        try:
            with probe.open("xb") as file:
                file.write(bytes(PROBE_BYTES))
                file.flush()
                os.fsync(file.fileno())
        finally:
            probe.unlink(missing_ok=True)
    except OSError as error:
        return error
    return None if os.access(path, os.R_OK | os.W_OK) else OSError(errno.EACCES, "")
