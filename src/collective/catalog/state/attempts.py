"""An operation in a signed entry that cannot be applied is skipped whole, with the reason, and the feed goes on.

Its writer's program may be malicious, broken, or of a later version. An error counts here only when it follows from the
entry and the tables, so that every home skips the same operations; a full disk or a broken database is not such an
error.
"""

import sqlite3
from collections.abc import Callable

from google.protobuf.message import DecodeError

from collective.catalog.database.connection import Database
from collective.core.errors import CollectiveError, Conflict, Corrupt, NotFound, Refused

# a constraint of the tables, a number that no column holds, bytes that are no message or text
_UNUSABLE = (
    Refused,
    Conflict,
    Corrupt,
    NotFound,
    sqlite3.IntegrityError,
    sqlite3.DataError,
    ArithmeticError,
    ValueError,
    DecodeError,
)


def attempt(database: Database, change: Callable[[], str]) -> str:
    """Run a change under a savepoint, inside a transaction. Returns "", or why the change was skipped: its own return
    value, or the error that rolled it back."""
    database.execute("SAVEPOINT attempt")
    try:
        reason = change()
    except _UNUSABLE as error:
        database.execute("ROLLBACK TO attempt")
        reason = error.message if isinstance(error, CollectiveError) else "it says what no home can store"
    database.execute("RELEASE attempt")
    return reason
