"""Addresses of the old form: translated at the command line with a warning, refused with `federation_only`."""

import json
import shutil
from pathlib import Path

import pytest
from support.homes import Home

from collective.cli import calls
from collective.cli.legacy_addresses import full_address
from collective.cli.network import _domain_of
from collective.core.errors import Refused
from collective.daemon.home import Home as OpenedHome


@pytest.fixture(scope="module")
def founded(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A founder's home, to be copied."""
    home = Home(tmp_path_factory.mktemp("founded") / "alice", "alice")
    home.ok("federation", "init", "--domain", "media.collective", "--member", "alice", "--no-datastores")
    return home.path


@pytest.fixture
def alice(founded: Path, tmp_path: Path) -> Home:
    """A founder's home; nothing runs."""
    return Home(shutil.copytree(founded, tmp_path / "alice", ignore=shutil.ignore_patterns("place", "here")), "alice")


def test_a_bare_name_is_translated_with_a_warning(alice: Home) -> None:
    """As owner and as whom a grant is for, a member in the member list or one to come."""
    made = alice.ok("datastore", "create", "/media", "--owner", "Alice", "--json")
    assert made.json["owner"] == "alice@media.collective"
    assert "deprecated" in made.err
    assert "alice@media.collective" in made.err
    granted = alice.ok("datastore", "grant", "/media", "read", "bob", "--json")
    assert granted.json["subject"] == "bob@media.collective"
    assert "deprecated" in granted.err
    for whole in ("carol@media.collective", "*@*.collective"):
        assert "deprecated" not in alice.ok("datastore", "grant", "/media", "read", whole).err


def test_federation_only_refuses_it(alice: Home) -> None:
    """The configuration's key counts; whole addresses go on working."""
    config = json.loads((alice.path / "config.json").read_text())
    config["federation"]["federation_only"] = True
    (alice.path / "config.json").write_text(json.dumps(config))
    for words in (("create", "/media", "--owner", "alice"), ("grant", "/media", "read", "bob")):
        refused = alice.run("datastore", *words)
        assert refused.code == 1, words
        assert "federation_only" in refused.err
        assert "@media.collective" in refused.err, "it says what to write instead"
    assert "federation_only" in alice.run("ping", "bob").err
    assert "no effect" not in alice.ok("datastore", "create", "/media", "--owner", "alice@media.collective").err


def test_what_is_no_name_is_refused_as_ever(alice: Home, capsys: pytest.CaptureFixture[str]) -> None:
    """Bare words that could never be a member's name get the usual error."""
    for subject in ("a b", "-x-", "é", "a" * 64):
        assert full_address(OpenedHome(alice.path), subject) == subject
    assert capsys.readouterr().err == "", "no word of another address"
    alice.ok("datastore", "create", "/media")
    refused = alice.run("datastore", "grant", "/media", "read", "--", "-x-")
    assert refused.code == 1
    assert "internal" not in refused.err


def test_a_client_says_which_address_to_write(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It has no member list of its own, and cannot know whether its home is set to `federation_only`."""
    (tmp_path / "client").write_text("laptop\n")
    status = {"address": "coord@alice.media.collective", "peers": [{"member": "bob.garage.collective"}]}
    monkeypatch.setattr(calls, "read_status", lambda home: status)
    monkeypatch.setattr(calls, "list_datastores", lambda home: [])
    with pytest.raises(Refused) as refused:
        full_address(OpenedHome(tmp_path), "bob")
    assert refused.value.hint == "write bob@garage.collective"


def test_ping_takes_an_address_in_any_case(founded: Path) -> None:
    for typed in ("Alice", "Alice@Media.collective", "ALICE.media.collective", "Coord@Alice.media.collective"):
        assert _domain_of(OpenedHome(founded), typed) == "alice.media.collective"
