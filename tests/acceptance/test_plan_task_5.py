"""The plan's lines and cases for task 5, DataStore permissions, between homes with the plan's names."""

import json
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.homes import Federation, Home, wait_for

pytestmark = [pytest.mark.timeout(300), pytest.mark.long]


@pytest.fixture
def federation(tmp_path: Path) -> Iterator[Federation]:
    made = Federation(tmp_path)
    yield made
    made.close()


def test_the_plans_lines(federation: Federation, tmp_path: Path) -> None:
    """Owner, grant, no write without permission, a wildcard, an end, and permissions from the configuration."""
    alice, bob = federation.home("alice"), federation.home("bob")
    alice.ok(
        "federation",
        "init",
        "--domain",
        "home.collective",
        "--member",
        "alice",
        "--no-datastores",
        *alice.endpoint_option,
    )
    alice.start()
    code = alice.ok("federation", "invite", "create", "--json").json["join"].split()[-1]
    bob.ok("federation", "join", "--invite", code, "--domain", "bob.garage.collective", *bob.endpoint_option)
    bob.start()

    alice.ok("datastore", "create", "/media/movies", "--owner", "alice@home.collective")
    (tmp_path / "film").write_text("a film")
    alice.ok("put", tmp_path / "film", "/media/movies/film")
    alice.ok("datastore", "grant", "/media/movies", "read", "bob@garage.collective")
    wait_for(lambda: bob.run("get", "/media/movies/film", tmp_path / "got").code == 0, "bob to read the film")
    assert (tmp_path / "got").read_text() == "a film"
    refused = bob.run("put", tmp_path / "film", "/media/movies/mine")
    assert refused.code == 1
    assert "may not write" in refused.err

    alice.ok("datastore", "create", "/music")
    alice.ok("datastore", "grant", "/music", "read", "*@*.collective")
    wait_for(lambda: "/music" in _readable(bob), "a wildcard to count for bob")
    alice.ok("datastore", "grant", "/media/movies", "write", "bob@garage.collective", "--until", "8s")
    until = time.monotonic() + 8
    wait_for(lambda: bob.run("put", tmp_path / "film", "/media/movies/mine").code == 0, "bob to write", 8)
    wait_for(lambda: time.monotonic() > until and _may_not_write(bob, tmp_path), "the grant to end")

    document = json.loads((alice.path / "config.json").read_text())
    document["datastores"] = [
        {
            "path": "/photos",
            "owner": "alice@home.collective",
            "permissions": [
                {"subject": "*@*.collective", "rights": ["READ"]},
                {"subject": "bob@garage.collective", "rights": ["READ", "WRITE"]},
            ],
            "strategy": "media",
            "replicas": 2,
        }
    ]
    (alice.path / "config.json").write_text(json.dumps(document))
    alice.stop()
    alice.start()
    shown = alice.ok("datastore", "show", "/photos").out
    assert "*@*.collective may read" in shown
    assert "bob@garage.collective may read,write" in shown


def _readable(home: Home) -> list[str]:
    return [row["path"] for row in home.ok("datastore", "list", "--json").json["datastores"] if row["readable"]]


def _may_not_write(home: Home, folder: Path) -> bool:
    return home.run("put", folder / "film", "/media/movies/late").code == 1
