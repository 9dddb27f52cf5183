"""A configuration that is edited while the coordinator runs: `status` says that it does not count yet."""

from pathlib import Path

import pytest
from support.catalogs import TestFederation

from collective.catalog import Catalog, datastores
from collective.daemon.coordinator.config_changes import ConfigChanges
from collective.daemon.home import Home


@pytest.fixture
def alice(tmp_path: Path) -> Catalog:
    return TestFederation(tmp_path / "federation").add("alice")


def test_what_was_edited_since_the_start_is_named(tmp_path: Path, alice: Catalog) -> None:
    """Also that the coordinator would not start again; spaces and settings that were undone are nothing."""
    home, file = Home(tmp_path), tmp_path / "config.json"
    file.write_text('{"alerts": {"after": "20m"}}')
    changes = ConfigChanges(home, home.config(), alice)
    assert not list(changes.findings())
    file.write_text('{"alerts": {"after": 1200 }}')
    assert not list(changes.findings())
    file.write_text('{"alerts": {"after": "1h"}}')
    (found,) = changes.findings()
    assert (found.severity, found.mend) == ("note", "restart the coordinator")
    file.write_text('{"alerts": {"afterr": "1h"}}')
    (found,) = changes.findings()
    assert found.severity == "warning"
    assert "line 1: alerts.afterr: unknown key" in found.message
    file.unlink()
    (found,) = changes.findings()
    assert found.severity == "note"


def test_a_datastore_that_could_not_be_made_is_named(tmp_path: Path, alice: Catalog) -> None:
    """Its path is taken, for one. The log alone would say so, once."""
    home = Home(tmp_path)
    (tmp_path / "config.json").write_text(
        '{"datastores": [{"path": "/a b"}, {"path": "/c"}, {"path": "/d", "owner": "bob"}]}'
    )
    datastores.create_datastore(alice.writer, b"/c", 0, 1, {})
    (found,) = ConfigChanges(home, home.config(), alice).findings()
    assert found.subject == "/a b"
    assert found.mend.startswith("collective datastore create '/a b'")


def test_a_mistyped_machine_is_named(tmp_path: Path, alice: Catalog) -> None:
    home = Home(tmp_path)
    (tmp_path / "config.json").write_text('{"alerts": {"not_always_on": ["alice", "Alice", "allice"]}}')
    (found,) = ConfigChanges(home, home.config(), alice).findings()
    assert (found.severity, found.subject) == ("note", "allice")


def test_keys_that_prevent_the_next_start_are_named(tmp_path: Path, alice: Catalog) -> None:
    """`chmod -R` on a home that runs would otherwise show at the next power failure."""
    home = Home(tmp_path)
    home.identity.mkdir(mode=0o700)
    (home.identity / "coord.crt").touch()
    home.identity.chmod(0o755)
    (found,) = ConfigChanges(home, home.config(), alice).findings()
    assert found.mend.startswith("chmod 700")


def test_members_with_domains_of_their_own_may_be_off(tmp_path: Path) -> None:
    """A bare name is one of the federation, also at a home outside of its domain."""
    federation = TestFederation(tmp_path / "federation")
    federation.add("alice")
    federation.add("carol", "carol.example.net")
    home, bob = Home(tmp_path), federation.add("bob", "bob.example.org")
    (tmp_path / "config.json").write_text('{"alerts": {"not_always_on": ["alice", "carol@example.net"]}}')
    assert [found.subject for found in ConfigChanges(home, home.config(), bob).findings()] == []
