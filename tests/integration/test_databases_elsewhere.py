"""SQLite databases that a program fills at one home, while others read them all the time at another."""

import os
import shutil
import sqlite3
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from threading import Event

import pytest
from support.homes import Federation, Home, wait_for
from support.poor_machine import check_mounting

RIGHTS = {"shared": "read,write,delete", "shown": "read"}
SECONDS = 5.0
NOT_NOW = (
    sqlite3.SQLITE_CANTOPEN,
    sqlite3.SQLITE_READONLY,
    sqlite3.SQLITE_READONLY_CANTINIT,
    sqlite3.SQLITE_READONLY_DIRECTORY,
    sqlite3.SQLITE_READONLY_RECOVERY,
)
TITLES = 200  # in each transaction: more than fits into memory here, so that SQLite writes a part before the commit
PAUSE_SECONDS = 0.1  # within each, so that others look then
KILLED_WRITER = """
import os, sqlite3, sys
database = sqlite3.connect(sys.argv[1])
database.execute("PRAGMA cache_size = 5")
database.execute("UPDATE films SET title = hex(randomblob(500))")
os.kill(os.getpid(), 9)
"""


def fill(path: Path, journal: str, done: Event) -> int:
    """Make transactions, every third rolled back; how many were committed."""
    committed = 0
    with closing(sqlite3.connect(path, isolation_level=None)) as database:
        database.execute("PRAGMA cache_size = 5")
        assert database.execute(f"PRAGMA journal_mode = {journal}").fetchone()[0] == journal
        database.execute("CREATE TABLE films (part INTEGER, title TEXT)")
        database.execute("CREATE INDEX titles ON films (title)")
        while not done.is_set():
            for end in ("COMMIT", "COMMIT", "ROLLBACK"):
                database.execute("BEGIN")
                titles = ((committed, f"{number * 7919 % 1000} of {committed}") for number in range(TITLES))
                database.executemany("INSERT INTO films VALUES (?, ?)", titles)
                done.wait(PAUSE_SECONDS)
                database.execute(end)
                committed += end == "COMMIT"
    return committed


def look(path: Path) -> int:
    """How many transactions are there; fails when the database is not as of a commit."""
    with closing(sqlite3.connect(f"file:{path}?mode=rw", uri=True)) as database:
        assert database.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        if not database.execute("SELECT name FROM sqlite_master WHERE name = 'titles'").fetchall():
            return 0
        parts = dict(database.execute("SELECT part, count(*) FROM films GROUP BY part"))
    assert parts == dict.fromkeys(range(len(parts)), TITLES)
    return len(parts)


def look_again_and_again(path: Path, done: Event) -> list[int]:
    found = []
    while not done.is_set():
        try:
            found.append(look(path))
        except sqlite3.OperationalError as error:
            # Not there yet; or in WAL mode without its log, which a reader without WRITE cannot make, as on any disk.
            if error.sqlite_errorcode not in NOT_NOW:
                raise
            done.wait(PAUSE_SECONDS)
    return found


@pytest.mark.long
@pytest.mark.timeout(110)
def test_readers_at_another_home_find_databases_as_of_a_commit(federation: Federation, tmp_path: Path) -> None:
    """With either journal, with WRITE and without: never broken, never half a transaction or one that was rolled back.
    What alice commits is neither lost nor hidden because bob has opened it."""
    check_mounting()
    alice, bob = federation.found("alice"), federation.join("bob")
    here, there = tmp_path / "at alice", tmp_path / "at bob"
    for store, rights in RIGHTS.items():
        alice.ok("datastore", "create", f"/{store}", "--replicas", "1")
        alice.ok("datastore", "grant", f"/{store}", rights, "bob@media.collective")
    for home, mountpoint in ((alice, here), (bob, there)):
        home.start()
        mountpoint.mkdir()
        home.ok("mount", mountpoint)
    wait_for(lambda: all((there / store).is_dir() for store in RIGHTS), "the DataStores at bob's")
    databases = [(f"{store}/{journal}.db", journal) for store in RIGHTS for journal in ("delete", "wal")]
    done = Event()
    with ThreadPoolExecutor(2 * len(databases)) as threads:
        writers = [threads.submit(fill, here / path, journal, done) for path, journal in databases]
        readers = [threads.submit(look_again_and_again, there / path, done) for path, _ in databases]
        done.wait(SECONDS)
        done.set()
        committed, seen = [writer.result() for writer in writers], [reader.result() for reader in readers]
    for (path, journal), count, found in zip(databases, committed, seen, strict=True):
        print(path, count, found)
        assert found == sorted(found), "no reader goes back"
        assert max(found) > 0 or journal == "wal", "others see what is committed, without a log"
        assert look(here / path) == count
        wait_for(lambda path=path: (there / path).read_bytes() == (here / path).read_bytes(), f"all of {path}")  # type: ignore[misc]
    content = (here / "shared/delete.db").read_bytes()
    subprocess.run([sys.executable, "-c", KILLED_WRITER, here / "shared/delete.db"], check=False)
    assert (here / "shared/delete.db").read_bytes() != content, "it left half a transaction"
    (here / "shared/later").touch()
    wait_for((there / "shared/later").exists, "what follows the writer's end")
    assert look(there / "shared/delete.db") == committed[0]
    assert (there / "shared/delete.db").read_bytes() == content, "its journal came too, and bob's reader rolled it back"


def add_part(database: sqlite3.Connection) -> None:
    with database:
        (part,) = database.execute("SELECT count(DISTINCT part) FROM films").fetchone()
        database.executemany("INSERT INTO films VALUES (?, hex(randomblob(50)))", [(part,)] * TITLES)


@pytest.fixture
def alice(federation: Federation, tmp_path: Path) -> Home:
    """With a mount at `here`."""
    check_mounting()
    home = federation.found("alice")
    home.ok("datastore", "create", "/media", "--replicas", "1")
    home.start()
    (tmp_path / "here").mkdir()
    home.ok("mount", tmp_path / "here")
    return home


def make_database(path: Path, journal: str) -> None:
    with closing(sqlite3.connect(path)) as database:
        database.execute(f"PRAGMA journal_mode = {journal}")
        database.execute("CREATE TABLE padding AS SELECT randomblob(7000000)")
        database.execute("CREATE TABLE films (part INTEGER, title TEXT)")
        database.execute("CREATE INDEX titles ON films (title)")


def parts_in_library(home: Home, folder: Path) -> int:
    """As `look`, at a copy of the database with its journal or log."""
    shutil.rmtree(folder, ignore_errors=True)
    home.ok("get", "/media", folder)
    return look(folder / "x.db")


def publish_log_of_killed_program(alice: Home, tmp_path: Path) -> Path:
    """A database with one part, whose write-ahead log is in the library."""
    make_database(path := tmp_path / "here/media/x.db", "wal")
    with closing(sqlite3.connect(path)) as database:
        add_part(database)
    subprocess.run(
        [sys.executable, "-c", KILLED_WRITER.replace("os.kill", "database.commit(); os.kill"), path], check=False
    )
    assert parts_in_library(alice, tmp_path / "copy") == 1
    return path


def defer(home: Home, path: Path) -> None:
    """Use up what the database may waste, and leave two commits unsent."""
    for number in range(14):
        with closing(sqlite3.connect(path)) as database:
            add_part(database)
        if number < 12:
            home.ok("get", "/media/x.db", path.parents[2] / "sent")


@pytest.mark.long
@pytest.mark.parametrize("journal", ["delete", "wal"])
def test_a_restart_of_the_coordinator_sends_no_journal_without_its_database(
    alice: Home, tmp_path: Path, journal
) -> None:
    make_database(path := tmp_path / "here/media/x.db", journal)
    defer(alice, path)
    with closing(sqlite3.connect(path)) as database:
        add_part(database)
        if journal == "delete":
            database.execute("PRAGMA cache_size = 5")
            database.execute("UPDATE films SET title = hex(randomblob(50))")
        alice.stop()
        alice.start()
        assert parts_in_library(alice, tmp_path / "copy") == 12
        database.commit()
    assert parts_in_library(alice, tmp_path / "copy") == 15


@pytest.mark.long
@pytest.mark.parametrize("checkpoint", ["RESTART", "TRUNCATE"])
def test_the_log_of_a_killed_program_does_not_stay_beside_later_contents(
    alice: Home, tmp_path: Path, checkpoint
) -> None:
    path = publish_log_of_killed_program(alice, tmp_path)
    with closing(sqlite3.connect(path)) as database:

        def shows_a_later_commit() -> bool:
            add_part(database)
            database.execute(f"PRAGMA wal_checkpoint({checkpoint})")
            return parts_in_library(alice, tmp_path / "copy") > 2

        wait_for(shows_a_later_commit, "a later commit in the library")


@pytest.mark.long
def test_a_reader_at_another_mount_does_not_remove_a_log_in_use(alice: Home, tmp_path: Path) -> None:
    """The library has the log of a killed program; the reader applies it, and tries to remove it at its close."""
    (tmp_path / "there").mkdir()
    alice.ok("mount", tmp_path / "there")
    path = publish_log_of_killed_program(alice, tmp_path)
    with closing(sqlite3.connect(path)) as database:
        add_part(database)
        look(tmp_path / "there/media/x.db")
        assert "x.db-wal" in alice.ok("ls", "/media").out
        add_part(database)
    assert look(path) == 3


@pytest.mark.long
def test_a_log_that_a_person_removes_at_another_mount_stays_removed(alice: Home, tmp_path: Path) -> None:
    """It would be applied to the backup that is restored next."""
    (tmp_path / "there").mkdir()
    alice.ok("mount", tmp_path / "there")
    (tmp_path / "here/media/x.db").touch()
    (log := tmp_path / "here/media/x.db-wal").write_bytes(os.urandom(100_000))
    alice.ok("get", "/media/x.db-wal", tmp_path / "first")
    wait_for((tmp_path / "there/media/x.db-wal").exists, "the log at the other mount")
    log.write_bytes(os.urandom(100_000))
    with (tmp_path / "there/media/x.db").open():  # a backup program reads it
        (tmp_path / "there/media/x.db-wal").unlink()
    wait_for(lambda: not any(mount["pending"] for mount in alice.status()["mounts"]), "nothing to be left")
    assert "x.db-wal" not in alice.ok("ls", "/media").out.split()


@pytest.mark.long
def test_the_journal_of_a_killed_program_waits_for_the_others(alice: Home, tmp_path: Path) -> None:
    make_database(path := tmp_path / "here/media/x.db", "delete")
    defer(alice, path)
    with closing(sqlite3.connect(path)):
        subprocess.run([sys.executable, "-c", KILLED_WRITER, path], check=False)
        assert parts_in_library(alice, tmp_path / "copy") == 12
    assert parts_in_library(alice, tmp_path / "copy") == 14


@pytest.mark.long
def test_a_file_that_is_only_named_like_a_journal_is_sent(alice: Home, tmp_path: Path) -> None:
    notes, journal = tmp_path / "here/media/notes", tmp_path / "here/media/notes-journal"
    journal.write_text("1")
    with notes.open("a"):
        alice.ok("get", "/media/notes-journal", tmp_path / "first")
        with journal.open("a") as file:
            file.write("2")
        assert alice.ok("get", "/media/notes-journal", "-").out == "12"
        with journal.open("w"):
            wait_for(lambda: not alice.ok("get", "/media/notes-journal", "-").out, "the empty file")
        wait_for(lambda: not alice.status()["mounts"][0]["pending"], "nothing to be left")
    with (tmp_path / "here/media/app-journal").open("wb", buffering=0) as file:  # no file is called "app"
        file.write(b"line")
        os.fsync(file.fileno())
        wait_for(lambda: alice.run("get", "/media/app-journal", "-").out == "line", "the open file")
