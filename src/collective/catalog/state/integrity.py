"""Checks of whole tables for damage: before a snapshot is signed, and for `doctor`."""

import sqlite3
from collections.abc import Callable
from contextlib import closing

from collective.catalog.database.connection import Database, database_error, open_for_reading
from collective.catalog.database.damage import DAMAGED_FILE
from collective.catalog.models import is_damaged
from collective.catalog.queries.reader import Reader
from collective.wire import feed_pb2

NAME_TABLES = ("links", "gone")  # an index has a second copy of each name
STEPS_PER_POLL = 10_000  # of SQLite's virtual machine: about a millisecond


def check_before_snapshot(database: Database, connection: sqlite3.Connection, store_id: bytes, tree: int) -> None:
    """Check the names, contents and layouts of an own DataStore. Raises: Misconfigured, sqlite3.Error.

    Earlier contents are exempt: their checksums go into the snapshot, so they are not read as intact anywhere.
    """
    for table in NAME_TABLES:
        _check_table(database, connection, table)
    _check_contents(database, connection, store_id, tree)


def check_database(reader: Reader, is_late: Callable[[], bool]) -> bool:
    """Check heads, keys, the contents and layouts of own DataStores, and each table.

    Returns False if `is_late` has ended that early. Raises: Misconfigured, and as `Database.rows`.
    """
    database = reader.database
    for feed_id in reader.heads():
        reader.check_head(feed_id)
        reader.keys_of(feed_id)
    tables = database.column("SELECT name FROM sqlite_schema WHERE type = 'table'")
    with closing(open_for_reading(database.path)) as connection:
        connection.set_progress_handler(is_late, STEPS_PER_POLL)
        try:
            for store in reader.own_datastores():
                _check_contents(database, connection, store.feed_id, store.store_number)
            # One table at a time: SQLite before 3.41 cannot be interrupted while it checks pages.
            for table in dict.fromkeys([*NAME_TABLES, *tables]):
                if is_late():
                    return False
                _check_table(database, connection, table)
        except sqlite3.Error as error:
            if getattr(error, "sqlite_errorcode", 0) == sqlite3.SQLITE_INTERRUPT:
                if not is_late():  # sqlite3 swallows what the progress handler raises
                    raise KeyboardInterrupt from None
                return False
            raise database_error(error, database.path) from error
    return True


def _check_table(database: Database, connection: sqlite3.Connection, table: str) -> None:
    (verdict,) = connection.execute("SELECT * FROM pragma_integrity_check(?) LIMIT 1", (table,)).fetchone()
    if verdict != "ok":
        raise database.damaged(f"table {table} fails SQLite's integrity check")


def _check_contents(database: Database, connection: sqlite3.Connection, store_id: bytes, tree: int) -> None:
    for (layout,) in connection.execute("SELECT layout FROM versions WHERE feed_id = ?", (store_id,)):
        database.decode(feed_pb2.Layout, layout)
    for (content,) in connection.execute("SELECT content FROM inodes WHERE store = ? AND content NOT NULL", (tree,)):
        if is_damaged(database.decode(feed_pb2.Content, content)):
            raise database.damaged(DAMAGED_FILE)
