"""A database is closed while other threads still ask: they get errors, and the process lives."""

import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from collective.catalog.database.connection import Database
from collective.core.errors import Misconfigured

ENDLESS = "WITH RECURSIVE n(i) AS (SELECT began() UNION ALL SELECT i + 1 FROM n) SELECT max(i) FROM n"
ASK_AND_CLOSE = """
import sys, threading
from pathlib import Path
from collective.catalog.database.connection import Database
from collective.core.errors import Misconfigured

def ask(database, began):
    try:
        for number in range(10**9):
            database.rows(f"SELECT value, {number} FROM meta")
            began.release()
    except Misconfigured:
        pass

for _ in range(60):
    database, began = Database(Path(sys.argv[1])), threading.Semaphore(0)
    threads = [threading.Thread(target=ask, args=(database, began)) for _ in range(3)]
    for thread in threads:
        thread.start()
    began.acquire()
    database.close()
    for thread in threads:
        thread.join()
"""


@pytest.fixture
def path(tmp_path):
    Database(tmp_path / "catalog.db", writable=True).close()
    return tmp_path / "catalog.db"


@pytest.mark.long
def test_closing_beside_queries_does_not_crash(path):
    ran = subprocess.run([sys.executable, "-c", ASK_AND_CLOSE, path], capture_output=True, timeout=100, check=False)
    assert (ran.returncode, ran.stderr) == (0, b"")


def test_a_long_query_is_interrupted(path):
    database, began = Database(path), threading.Event()

    def ask():
        database.connection().create_function("began", 0, lambda: began.set() or 0)
        database.rows(ENDLESS)

    with ThreadPoolExecutor(1) as thread:
        asked = thread.submit(ask)
        assert began.wait(30)
        database.close()
        with pytest.raises(Misconfigured, match="interrupted"):
            asked.result()


def test_a_thread_that_asks_too_late_opens_nothing(path):
    database = Database(path)
    database.close()
    with pytest.raises(Misconfigured, match="was closed"), ThreadPoolExecutor(1) as thread:
        thread.submit(database.rows, "SELECT 1").result()
