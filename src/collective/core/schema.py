"""The version of the database's schema, for processes that do not load the catalogue."""

from contextlib import closing
from pathlib import Path
lazy import sqlite3  # most commands need none

SCHEMA_VERSION = 14
_URI_ESCAPES = str.maketrans({"%": "%25", "?": "%3F", "#": "%23"})  # SQLite takes all else as it stands


def database_uri(database: Path, mode: str) -> str:
    """For `sqlite3.connect`. `Path.as_uri` would load urllib.request, with HTTP and e-mail."""
    return f"file://{str(database.absolute()).translate(_URI_ESCAPES)}?mode={mode}"


def has_older_schema(database: Path) -> bool:
    """Whether an earlier release wrote this file and it was not upgraded since; False if it cannot be read."""
    try:
        with closing(sqlite3.connect(database_uri(database, "ro"), uri=True, timeout=0)) as connection:
            return bool(0 < connection.execute("PRAGMA user_version").fetchone()[0] < SCHEMA_VERSION)
    except sqlite3.Error:
        return False
