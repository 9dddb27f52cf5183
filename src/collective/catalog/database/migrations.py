"""Brings a database file to this program's schema: copies it first, then runs all migrations, or none.

`user_version` is the number of its schema. `meta.readable_since` is the oldest schema whose readers understand the
present one: a mount that runs on through an upgrade goes on with its own program.
"""

import contextlib
import shutil
import sqlite3
from importlib import resources
from pathlib import Path

from collective.core.errors import Full, Misconfigured
from collective.core.observe import SILENT, Observer
from collective.core.schema import SCHEMA_VERSION
from collective.core.sizes import MIB, format_size
from collective.core.whole_files import sync_folder

READABLE_SINCE = 9  # raise it with a migration that takes away what readers of the schema before it use
FIRST_VERSION = 5  # of the first release, which schema.sql makes; migration-N.sql leads to schema N
SPARE_BYTES = 16 * MIB
COPY_PAGES = 4096  # at a time, so that an interrupt is noticed


def backup_path(database: Path, version: int) -> Path:
    """Where the file is kept as it was with schema `version`."""
    return database.with_name(f"{database.stem}-schema-{version}{database.suffix}")


def migrate(connection: sqlite3.Connection, path: Path, observer: Observer = SILENT) -> None:
    """Apply what is missing, in one transaction. A file with content is copied before, and the copy kept.

    Raises: Misconfigured (written by a newer or an unreleased program), Full (no space for the copy; nothing was
    changed), sqlite3.Error.
    """
    (version,) = connection.execute("PRAGMA user_version").fetchone()
    if version > SCHEMA_VERSION:
        raise Misconfigured(f"{path} has schema {version}, this version knows {SCHEMA_VERSION}", "update Collective")
    if 0 < version < FIRST_VERSION:
        raise Misconfigured(f"{path} has schema {version}, which no release wrote", "start it once with version 0.1.0")
    if version == SCHEMA_VERSION:
        return
    backup = None
    if version:
        observer.info("database.upgrading", schema=version, to_schema=SCHEMA_VERSION)
        backup = _back_up(connection, path, version)
    steps = [_script(number) for number in range(max(version + 1, FIRST_VERSION), SCHEMA_VERSION + 1)]
    readable = f"INSERT OR REPLACE INTO meta VALUES ('readable_since', {READABLE_SINCE});"
    try:
        connection.executescript("\n".join(["BEGIN IMMEDIATE;", *steps, readable, "COMMIT;"]))
    except sqlite3.Error:
        if connection.in_transaction:
            connection.execute("ROLLBACK")
        raise
    if backup is not None:
        for older in path.parent.glob(f"{path.stem}-schema-*{path.suffix}"):
            if older != backup:
                older.unlink(missing_ok=True)
        observer.info(
            "database.upgraded",
            schema=version,
            to_schema=SCHEMA_VERSION,
            kept_before=str(backup),
            kept_bytes=backup.stat().st_size,
        )


def _script(version: int) -> str:
    """The SQL that leads to a schema."""
    name = "schema.sql" if version == FIRST_VERSION else f"migration-{version}.sql"
    return f"{resources.files(__package__).joinpath(name).read_text()}\nPRAGMA user_version = {version};"


def _back_up(connection: sqlite3.Connection, path: Path, version: int) -> Path:
    """Copy the database beside itself, durable before anything is changed. Raises: Full, sqlite3.Error, OSError."""
    target = backup_path(path, version)
    unfinished = target.with_suffix(".new")
    ((pages,), (page_bytes,)) = (
        connection.execute(f"PRAGMA {name}").fetchone() for name in ("page_count", "page_size")
    )
    unfinished.unlink(missing_ok=True)
    # the migrations write into the file's log what they change, which may be all of it
    needed = 2 * pages * page_bytes + SPARE_BYTES
    free = shutil.disk_usage(path.parent).free
    if free < needed:
        raise Full(
            f"upgrading {path} needs {format_size(needed)} of free disk space, and there are {format_size(free)}",
            f"make room on the disk of {path.parent}; nothing was changed, and the version before still works",
        )
    try:
        with contextlib.closing(sqlite3.connect(unfinished)) as copy:
            unfinished.chmod(0o600)  # before anything is in it
            connection.backup(copy, pages=COPY_PAGES)  # synced, as each transaction is
            copy.execute("PRAGMA journal_mode = DELETE")  # one file, without a log beside it
        unfinished.replace(target)
    except BaseException:
        unfinished.unlink(missing_ok=True)
        raise
    sync_folder(path.parent)
    return target
