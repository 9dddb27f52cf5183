"""The database needs no room outside the home's folder."""

import os
from pathlib import Path

import pytest
from support.homes import Federation


@pytest.mark.long
def test_a_large_commit_writes_nothing_to_the_systems_temporary_folder(federation: Federation, tmp_path: Path) -> None:
    (temporary := tmp_path / "temporary").mkdir()
    (photos := tmp_path / "photos").mkdir()
    for number in range(1200):
        (photos / str(number)).write_bytes(os.urandom(5000))
    alice = federation.found("alice")
    alice.prefix = ["/usr/bin/env", f"SQLITE_TMPDIR={temporary}"]  # not forked: SQLite reads it when it is loaded
    alice.start()
    alice.prefix = []
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    os.utime(temporary, (0, 0))  # SQLite removes the names of its files at once
    alice.ok("put", photos, "/media/photos")
    assert temporary.stat().st_mtime == 0
