"""Cached results are those of the database, whoever changes it."""

import contextlib
import sqlite3
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from collective.catalog import Reader
from collective.catalog.database.connection import MOST_CACHED, Database

QUESTION = "SELECT value FROM meta WHERE key = ?"


@pytest.fixture
def written(tmp_path):
    database = Database(tmp_path / "catalog.db", writable=True)
    yield database
    database.close()


@pytest.fixture(params=["of a mount", "of the coordinator"])
def reader(written, request):
    opened = Reader.open(written.path, "alice.media.collective")
    yield opened.database if request.param == "of a mount" else written
    opened.close()


def put(database, value):
    with database.change() as connection:
        connection.execute("INSERT OR REPLACE INTO meta (key, value) VALUES ('looked at', ?)", (value,))


def in_another_thread(function, *arguments):
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(function, *arguments).result()


def count_questions(database, monkeypatch):
    asked = []
    rows = Database._query
    monkeypatch.setattr(Database, "_query", lambda self, *question: asked.append(question) or rows(self, *question))
    return asked


def test_the_same_question_is_asked_once_while_nothing_changes(written, reader, monkeypatch):
    put(written, 1)
    asked = count_questions(reader, monkeypatch)
    assert [reader.row(QUESTION, "looked at") for _ in range(5)] == [(1,)] * 5
    assert len(asked) == 1


def test_each_commit_is_seen_at_once(written, reader):
    for value in range(500):
        put(written, value)
        assert reader.row(QUESTION, "looked at") == (value,)


def test_a_commit_of_another_process_is_seen_at_once(written, reader):
    put(written, 1)
    assert reader.row(QUESTION, "looked at") == (1,)
    change = "UPDATE meta SET value = 2 WHERE key = 'looked at'"
    program = f"import sqlite3; c = sqlite3.connect({str(written.path)!r}); c.execute({change!r}); c.commit()"
    subprocess.run([sys.executable, "-c", program], check=True)
    assert reader.row(QUESTION, "looked at") == (2,)


def test_a_checkpoint_and_a_log_that_begins_anew_hide_no_commit(written, reader):
    for value in range(20):
        put(written, value)
        assert reader.row(QUESTION, "looked at") == (value,)
        written._writing.execute("PRAGMA wal_checkpoint(RESTART)").fetchone()
        assert reader.row(QUESTION, "looked at") == (value,)


def test_what_is_rolled_back_is_never_seen(written, reader):
    put(written, 1)
    with contextlib.suppress(ZeroDivisionError), written.change() as connection:
        connection.execute("UPDATE meta SET value = 2 WHERE key = 'looked at'")
        assert written.row(QUESTION, "looked at") == (2,)
        assert in_another_thread(reader.row, QUESTION, "looked at") == (1,)
        raise ZeroDivisionError
    assert reader.row(QUESTION, "looked at") == (1,)


@pytest.mark.parametrize("by_cursor", [False, True])
def test_what_a_read_transaction_sees_is_not_cached(written, reader, by_cursor):
    put(written, 1)
    with reader.each("SELECT * FROM meta") if by_cursor else reader.read_transaction():
        assert reader.value(QUESTION, "looked at") == 1
        put(written, 2)
        assert reader.value(QUESTION, "looked at") == 1
        assert in_another_thread(reader.value, QUESTION, "looked at") == 2
        assert reader.value(QUESTION, "looked at") == 1
    assert reader.value(QUESTION, "looked at") == 2


def test_a_cached_result_is_never_older_than_an_earlier_query(written, reader):
    put(written, 0)
    with ThreadPoolExecutor(1) as thread:
        writing = thread.submit(lambda: [put(written, value) for value in range(100)])
        while not writing.done():
            ((uncached,),) = reader._query(QUESTION, ["looked at"])
            assert reader.value(QUESTION, "looked at") >= uncached
    assert reader.value(QUESTION, "looked at") == 99


def test_a_caller_may_change_its_result(written, reader):
    put(written, 1)
    for _ in range(3):
        assert reader.rows(QUESTION, "looked at").pop() == (1,)


def test_large_results_and_parameters_are_not_cached(reader):
    reader.rows("SELECT zeroblob(100000)")
    reader.rows(QUESTION, "x" * 100_000)
    reader.rows_in("SELECT 1 FROM meta WHERE key IN ({})", ids=range(1000))
    assert not reader.memo()


def test_a_closed_database_leaves_no_mapping(written):
    assert str(written.path) in Path("/proc/self/maps").read_text()
    written.close()
    assert str(written.path) not in Path("/proc/self/maps").read_text()


def test_memory_is_limited(written, reader):
    for value in range(3 * MOST_CACHED):
        reader.row(QUESTION, f"no such key {value}")
    assert len(reader._cached[1]) <= MOST_CACHED


def test_locks_of_sqlite_outlive_a_reader(written, tmp_path):
    """To open and close a file of a database releases every lock that the process has on it."""
    with written.change() as connection:
        connection.execute("UPDATE meta SET value = 3 WHERE key = 'changes'")
        Reader.open(written.path, "alice.media.collective").close()
        other = (
            "import sqlite3, sys\n"
            f"c = sqlite3.connect({str(written.path)!r}, timeout=0)\n"
            "try: c.execute('BEGIN IMMEDIATE')\n"
            "except sqlite3.OperationalError: sys.exit(7)\n"
        )
        assert subprocess.run([sys.executable, "-c", other], check=False).returncode == 7


def test_without_a_wal_index_every_question_is_asked(written, monkeypatch):
    monkeypatch.setattr("collective.catalog.database.wal_index._OPEN_FILES", written.path.parent / "none")
    reader = Database(written.path)
    asked = count_questions(reader, monkeypatch)
    for value in (1, 2):
        put(written, value)
        assert reader.row(QUESTION, "looked at") == (value,)
    assert len([question for question in asked if question[0] == QUESTION]) == 2
    reader.close()
    with pytest.raises(sqlite3.ProgrammingError):
        reader.connection().execute("SELECT 1")


def test_a_change_reads_the_counters_again_only_after_it_wrote(written, monkeypatch):
    counters, asked = Reader(written, "alice.media.collective").counters, count_questions(written, monkeypatch)
    with contextlib.suppress(LookupError), written.change() as connection:
        assert (counters().queue, counters().queue, len(asked)) == (0, 0, 1)
        written.execute("SAVEPOINT before")
        assert counters().queue == 0
        connection.execute("INSERT OR REPLACE INTO meta VALUES ('staged', 5)")
        assert counters().queue == 5
        written.execute("ROLLBACK TO before")
        assert counters().queue == 0
        written.set_meta("staged", 6)
        assert counters().queue == 6
        raise LookupError
    with written.change():
        assert counters().queue == 0
