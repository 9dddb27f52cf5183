"""Upgrading the database: copied first, whole or not at all, and told."""

import sqlite3
import stat
from collections import namedtuple
from contextlib import closing
from importlib import resources
from pathlib import Path

import pytest

from collective.catalog.database import migrations
from collective.catalog.database.connection import is_upgraded, open_for_reading, open_for_writing, upgrade_database
from collective.catalog.database.migrations import backup_path
from collective.core.errors import Full, Misconfigured
from collective.core.observe import Field, Observer
from collective.core.schema import SCHEMA_VERSION

OLD = 5


class Events(dict[str, dict[str, Field]], Observer):
    def event(self, name: str, severity: str, **fields: Field) -> None:
        self[name] = fields


@pytest.fixture
def database(tmp_path: Path) -> Path:
    """A file as the first release left it, with something in it."""
    path = tmp_path / "catalog.db"
    with closing(sqlite3.connect(path)) as connection:
        connection.execute("PRAGMA journal_mode = WAL")
        connection.executescript(resources.files(migrations.__package__).joinpath("schema.sql").read_text())
        connection.executescript(f"PRAGMA user_version = {OLD}; UPDATE meta SET value = 77 WHERE key = 'changes'")
    return path


def state(path: Path) -> tuple[int, int]:
    with closing(sqlite3.connect(path)) as connection:
        (version,) = connection.execute("PRAGMA user_version").fetchone()
        (changes,) = connection.execute("SELECT value FROM meta WHERE key = 'changes'").fetchone()
    return version, changes


def test_an_upgrade_keeps_the_file_from_before(database: Path) -> None:
    """Private, readable by itself; copies of earlier upgrades go; a second start does nothing."""
    backup_path(database, 3).touch()
    events = Events()
    assert not is_upgraded(database)
    upgrade_database(database, events)
    assert is_upgraded(database)
    assert state(database) == (SCHEMA_VERSION, 77)
    kept = backup_path(database, OLD)
    assert state(kept) == (OLD, 77)
    assert stat.S_IMODE(kept.stat().st_mode) == 0o600
    assert [path.name for path in database.parent.glob("*schema*")] == [kept.name]
    told = events["database.upgraded"]
    assert (told["schema"], told["to_schema"], told["kept_before"]) == (OLD, SCHEMA_VERSION, str(kept))
    again = Events()
    upgrade_database(database, again)
    assert again == {}


def test_a_schema_before_the_first_release_is_refused(database: Path) -> None:
    with closing(sqlite3.connect(database)) as connection:
        connection.execute(f"PRAGMA user_version = {OLD - 1}")
    with pytest.raises(Misconfigured, match="no release"):
        upgrade_database(database, Events())
    assert state(database) == (OLD - 1, 77)


def test_without_room_nothing_is_changed(database: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    usage = namedtuple("usage", "total used free")
    monkeypatch.setattr(migrations.shutil, "disk_usage", lambda _: usage(1 << 40, 1 << 40, 1 << 20))
    with pytest.raises(Full, match="free disk space"):
        upgrade_database(database, Events())
    assert state(database) == (OLD, 77)
    assert list(database.parent.glob("*schema*")) == []


def test_a_migration_that_fails_changes_nothing(database: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Not even the migrations before it."""
    with closing(sqlite3.connect(database)) as connection:
        connection.execute("CREATE TABLE enrolments (taken)")  # a name that a later migration wants
    with pytest.raises(Misconfigured):
        upgrade_database(database, Events())
    assert state(database) == (OLD, 77)


@pytest.mark.parametrize(("since", "may_read"), [(SCHEMA_VERSION, True), (SCHEMA_VERSION + 1, False)])
def test_a_running_mount_reads_what_a_newer_program_upgraded(tmp_path: Path, since: int, may_read: bool) -> None:
    """As long as the new schema says that this program's readers understand it."""
    path = tmp_path / "catalog.db"
    with closing(open_for_writing(path)) as connection:
        connection.execute("UPDATE meta SET value = ? WHERE key = 'readable_since'", (since,))
        connection.execute(f"PRAGMA user_version = {SCHEMA_VERSION + 1}")
    if may_read:
        open_for_reading(path).close()
    else:
        with pytest.raises(Misconfigured, match="was upgraded"):
            open_for_reading(path)
