"""Real processes: `doctor` says what is wrong with a home, and asks others whether they reach it."""

from __future__ import annotations

from typing import Any

import pytest
from support.homes import Federation, Home, wait_for

pytestmark = pytest.mark.timeout(300)


def checks(home: Home, subject: str) -> list[dict[str, Any]]:
    document = home.run("doctor", "--json").json
    return [check for check in document["checks"] if check["subject"] == subject]


@pytest.mark.long
def test_what_doctor_finds(federation: Federation) -> None:
    """One home is reached, another tells a port where nobody listens; a third is stopped."""
    alice = federation.found("alice")
    alice.start()
    federation.join("carol").start()
    federation.connected()
    bob = federation.join("bob", published_ports=[1, 2])
    bob.start()
    wait_for(lambda: all(peer["connected"] for peer in bob.status()["peers"]), "bob to reach the others")
    wait_for(lambda: checks(alice, "ports")[0]["state"] == "ok", "alice to be reached")
    wait_for(lambda: {check["state"] for check in checks(bob, "ports")} == {"ok"}, "others to keep lines to bob")
    said = checks(bob, "ports")[0]["message"]
    assert "over a reverse connection that this home keeps to it, not at 127.0.0.1:1: nothing listens" in said
    for subject in ("certificates", "disk", "coordinator"):
        assert {check["state"] for check in checks(alice, subject)} == {"ok"}
    bob.stop()
    assert bob.run("doctor").code == 1
    assert "start it: collective" in checks(bob, "coordinator")[0]["mend"]


def test_doctor_reads_the_configuration_of_a_home_that_never_ran(federation: Federation) -> None:
    alice = federation.found("alice")
    (alice.path / "config.json").write_text('{"coordinator": {"lisen": ":8001"}}')
    assert "lisen" in alice.run("doctor").err
