"""What a command learns of the database without the catalogue."""

import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

LOOK = """
import pathlib, sys
from collective.core.schema import has_older_schema
print(has_older_schema(pathlib.Path(sys.argv[1])), "urllib.request" in sys.modules)
"""


def test_a_database_of_any_name_is_opened_without_loading_a_web_client(tmp_path: Path) -> None:
    database = tmp_path / "%41 ?mode=x#ä\udcff.db"
    with closing(sqlite3.connect(database)) as connection:
        connection.execute("PRAGMA user_version = 1")
    done = subprocess.run([sys.executable, "-c", LOOK, database], capture_output=True, text=True, check=True)
    assert done.stdout == "True False\n"
