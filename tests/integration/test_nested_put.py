"""`put` of a folder that spans another member's DataStores."""

from pathlib import Path

import pytest
from support.homes import Federation, wait_for


@pytest.mark.long
def test_a_folder_that_only_leads_to_a_datastore_is_passed_over(federation: Federation, tmp_path: Path) -> None:
    alice = federation.found("alice")
    alice.start()
    bob = federation.join("bob")
    bob.start()
    for path in ("/media", "/media/old/films"):
        alice.ok("datastore", "create", path)
    alice.ok("datastore", "grant", "/media", "read,write", "bob@media.collective")
    wait_for(lambda: not bob.run("ls", "/media/old/films").err, "bob to read it")
    (tmp_path / "old/films").mkdir(parents=True)
    (tmp_path / "old/films/film").write_text("film")
    bob.ok("put", tmp_path / "old", "/media/")
    assert bob.ok("get", "/media/old/films/film", "-").out == "film"
