"""Small changes of a large file wait in the mount's journal, and must reach the trash with the file."""

import os
from pathlib import Path

import pytest
from support.homes import Federation, wait_for
from support.poor_machine import check_mounting

pytestmark = pytest.mark.long


@pytest.mark.parametrize("how", ["removed", "replaced"])
def test_the_last_edit_comes_back(federation: Federation, tmp_path: Path, how: str) -> None:
    check_mounting()
    alice = federation.found("alice")
    alice.start()
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    alice.ok("mount", tmp_path / "library")
    (database := tmp_path / "library/media/metadata.db").write_bytes(os.urandom(8 << 20))
    for edit in range(12):
        alice.ok("get", "/media/metadata.db", tmp_path / "sent")  # has the mount send it, which counts as waste
        with database.open("r+b") as file:
            file.write(b"edit %02d" % edit)
    last = database.read_bytes()
    wait_for(lambda: "1 often edited file" in alice.ok("pending").out, "the last edit to wait")
    if how == "removed":
        database.unlink()
        alice.ok("trash", "restore", "/media/metadata.db", "--as", "/media/back")
    else:
        (new := database.with_name("new")).write_text("another")
        new.rename(database)
        versions = alice.ok("versions", "/media/metadata.db", "--json").json["versions"]
        number = next(one["version"] for one in versions if one["size_bytes"] == len(last))
        alice.ok("restore", "/media/metadata.db", "--version", str(number), "--as", "/media/back")
    alice.ok("get", "/media/back", tmp_path / "back")
    assert (tmp_path / "back").read_bytes()[:7] == last[:7]
