"""What keeps the database from being used is told as what it is, each cause with its own remedy."""

import errno
import os
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from collective.catalog.database.connection import Database, database_error, open_for_writing
from collective.core.disk_errors import disk_error
from collective.core.errors import CollectiveError, Full, Misconfigured, Unreachable


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A file system of its own, of 1 MiB."""
    if os.geteuid() != 0:
        if os.environ.get("CI") == "true":
            pytest.fail("only root can mount a small disk")
        pytest.skip("only root can mount a small disk")
    place = tmp_path / "mounted"
    place.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1m", "tmpfs", str(place)], check=True, timeout=20)
    yield place
    subprocess.run(["umount", "--lazy", str(place)], check=False, timeout=20)


def failure_of(path: Path) -> CollectiveError:
    """What a write to the database at a path meets."""
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        try:
            connection.execute("CREATE TABLE IF NOT EXISTS t (x)")
            connection.execute("INSERT INTO t VALUES (zeroblob(2000000))")
        except sqlite3.Error as error:
            return database_error(error, path)
    raise AssertionError("the database took it")


def test_a_full_and_a_read_only_disk_are_two_things(small_disk: Path) -> None:
    path = small_disk / "catalog.db"
    full = failure_of(path)
    assert isinstance(full, Full)
    assert "disk is full" in full.message
    subprocess.run(["mount", "-o", "remount,ro", str(small_disk)], check=True, timeout=20)
    read_only = failure_of(path)
    assert isinstance(read_only, Misconfigured)
    assert "read-only" in read_only.message
    assert "dmesg" in read_only.hint


def test_a_broken_file_is_named(tmp_path: Path) -> None:
    (tmp_path / "catalog.db").write_bytes(b"no database" * 1000)
    with pytest.raises(Misconfigured, match="is broken") as raised:
        open_for_writing(tmp_path / "catalog.db")
    assert f"move {tmp_path}/catalog.db* to another folder" in raised.value.hint


def from_sqlite(code: int, message: str) -> sqlite3.OperationalError:
    error = sqlite3.OperationalError(message)
    error.sqlite_errorcode = code
    return error


@pytest.mark.parametrize(
    ("number", "kind", "cause"),
    [(errno.EIO, Misconfigured, "disk fails"), (errno.EDQUOT, Full, "quota"), (errno.ENOSPC, Full, "disk is full")],
)
def test_what_sqlite_calls_an_io_error_is_asked_of_the_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int, kind: type[CollectiveError], cause: str
) -> None:
    path = tmp_path / "catalog.db"
    path.touch()

    def refuse(_descriptor: int) -> None:
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(os, "fsync", refuse)
    told = database_error(from_sqlite(sqlite3.SQLITE_IOERR_WRITE, "disk I/O error"), path)
    assert isinstance(told, kind)
    assert cause in told.message
    assert list(tmp_path.iterdir()) == [path], "nothing of the question stays"


def test_a_sector_that_cannot_be_read_and_a_lock_are_no_full_disk(tmp_path: Path) -> None:
    path = tmp_path / "catalog.db"
    path.touch()
    unreadable = database_error(from_sqlite(sqlite3.SQLITE_IOERR_READ, "disk I/O error"), path)
    assert isinstance(unreadable, Misconfigured)
    assert "smartctl" in unreadable.hint
    locked = database_error(from_sqlite(sqlite3.SQLITE_BUSY, "database is locked"), path)
    assert isinstance(locked, Unreachable)
    assert "another program" in locked.message


def test_each_cause_has_its_remedy() -> None:
    numbers = (errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EIO, errno.EACCES, errno.ENOENT, errno.EMFILE)
    told = [disk_error(OSError(number, os.strerror(number)), "a file cannot be written") for number in numbers]
    assert len({error.hint for error in told}) == len(numbers)
    assert [type(error) for error in told[:4]] == [Full, Full, Misconfigured, Misconfigured]


FAILS_ONCE = """
import os, resource, sys
from pathlib import Path
from collective.catalog.database.connection import Database
from collective.core.errors import Misconfigured

database = Database(Path(sys.argv[1]), writable=True)
database.rows("SELECT * FROM meta")
room = Path(sys.argv[1] + "-wal").stat().st_size + 4096
resource.setrlimit(resource.RLIMIT_FSIZE, (room, resource.RLIM_INFINITY))
try:
    with database.change() as connection:
        connection.execute("INSERT INTO meta VALUES (hex(zeroblob(1500000)), 1)")
except Misconfigured as error:
    print(error.message, flush=True)
resource.setrlimit(resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
if not os.fork():  # another process that reads and ends
    os.execv(sys.executable, [sys.executable, "-c", sys.argv[2], sys.argv[1]])
os.wait()
for number in range(3):
    with database.change() as connection:
        connection.execute("INSERT INTO meta VALUES (?, 1)", (f"later {number}",))
os._exit(0)  # as a process that is killed
"""
LOOKS = """
import sqlite3, sys
print(sqlite3.connect(sys.argv[1]).execute("SELECT count(*) FROM meta WHERE key LIKE 'later %'").fetchone()[0])
"""


def test_commits_after_a_failed_write_outlive_the_process(tmp_path: Path) -> None:
    """To look for the cause of the error releases no lock of SQLite, so nobody else takes the log for a dead one's."""
    path = tmp_path / "catalog.db"
    program = [sys.executable, "-c", FAILS_ONCE, str(path), LOOKS]
    done = subprocess.run(program, capture_output=True, text=True, check=True, timeout=60)
    assert "disk I/O error" in done.stdout, done.stderr
    with closing(sqlite3.connect(path)) as connection:
        assert connection.execute("SELECT count(*) FROM meta WHERE key LIKE 'later %'").fetchone() == (3,)


@pytest.mark.parametrize(
    ("code", "goes_on"),
    [
        (sqlite3.SQLITE_IOERR_FSYNC, False),
        (sqlite3.SQLITE_IOERR_DIR_FSYNC, False),
        (sqlite3.SQLITE_IOERR_WRITE, True),
        (sqlite3.SQLITE_FULL, True),
    ],
)
def test_nothing_is_acknowledged_after_a_failed_sync(tmp_path: Path, code: int, goes_on: bool) -> None:
    """Until the file was opened anew; a write that fails concerns its own change alone."""
    database = Database(tmp_path / "catalog.db", writable=True)

    def fail() -> None:
        with database.change() as connection:
            connection.execute("INSERT INTO meta VALUES ('first', 1)")
            raise from_sqlite(code, "disk I/O error")

    with pytest.raises(CollectiveError):
        fail()
    if goes_on:
        database.check()
    else:
        for attempt in (database.check, database.change().__enter__):
            with pytest.raises(Misconfigured, match="the disk fails"):
                attempt()
    database.close()
    again = Database(tmp_path / "catalog.db", writable=True)
    with again.change() as connection:
        assert not connection.execute("SELECT 1 FROM meta WHERE key = 'first'").fetchone()
    again.close()


def test_who_opens_a_database_has_its_log_written_into_it(tmp_path: Path) -> None:
    """An earlier process may have ended over a failed sync: the log that the kernel shows is not on the disk then."""
    path = tmp_path / "catalog.db"
    program = "import sys, os; from pathlib import Path; from collective.catalog.database.connection import Database\n"
    program += "Database(Path(sys.argv[1]), writable=True); os._exit(0)"
    subprocess.run([sys.executable, "-c", program, str(path)], check=True, timeout=60)
    log = Path(f"{path}-wal")
    assert log.stat().st_size
    opened = open_for_writing(path)
    assert not log.stat().st_size
    opened.close()


@pytest.mark.long
def test_a_large_sort_works_on_a_full_disk(small_disk: Path) -> None:
    """As that of `status`, which groups all files. In another process: the temporary folder is the whole process's."""
    script = """if True:
        import pathlib, sys
        from collective.catalog.database.connection import Database, set_temporary_folder
        set_temporary_folder(pathlib.Path(sys.argv[1]))
        database = Database(pathlib.Path(sys.argv[1]).parent / "catalog.db", writable=True)
        numbers = "WITH RECURSIVE r(n) AS (VALUES(1) UNION ALL SELECT n + 1 FROM r WHERE n < 6000)"
        query = f"{numbers} SELECT count(*) FROM r, (SELECT count(*) FROM meta) GROUP BY printf('%1000d', n % 2)"
        print(database.column(query), database.value("PRAGMA temp_store"))
        with database.read_transaction():
            print(database.column(query))
    """
    done = subprocess.run([sys.executable, "-c", script, small_disk], capture_output=True, text=True, check=False)
    assert done.stdout.splitlines() == ["[3000, 3000] 0"], done.stderr
    assert "the disk is full" in done.stderr  # SQLite has ended the transaction: a retry would read outside it
