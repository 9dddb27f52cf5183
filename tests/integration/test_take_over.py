"""A federation goes on without the home that founded it."""

from pathlib import Path

import pytest
from support.homes import Federation, Home, wait_for


def members(home: Home) -> set[str]:
    return {row["domain"].partition(".")[0] for row in home.ok("federation", "members", "--json").json["members"]}


def admitted_by(home: Home) -> str:
    return str(home.status()["admits_members"]).partition(".")[0]


@pytest.mark.long
def test_a_deputy_takes_over_and_the_founder_follows(federation: Federation, tmp_path: Path) -> None:
    """Whom the founder admitted while he was cut off stays a member, and so does whom the deputy admitted."""
    alice = federation.found("alice")
    alice.start()
    bob = federation.join("bob")
    bob.start()
    federation.connected()
    assert "cannot be taken back" in alice.ok("federation", "deputy", "add", "bob").out
    wait_for(lambda: bob.status()["deputies"], "bob to have the key")
    refused = bob.run("federation", "take-over")
    assert refused.code != 0
    assert "answers" in refused.err
    bob.stop()
    alice.ok("federation", "bundle", "--member", "carol", "--out", tmp_path / "carol.bundle")
    alice.kill()
    bob.start()
    bob.ok("federation", "take-over")
    assert admitted_by(bob) == "bob"
    bob.ok("federation", "bundle", "--member", "dave", "--out", tmp_path / "dave.bundle")
    dave = federation.home("dave")
    dave.ok("federation", "join", "--bundle", tmp_path / "dave.bundle", *dave.endpoint_option)
    dave.start()
    alice.start()
    everybody = {"alice", "bob", "carol", "dave"}
    wait_for(lambda: all(members(home) == everybody for home in (alice, bob, dave)), "all to know each other")
    assert {admitted_by(home) for home in (alice, bob, dave)} == {"bob"}
    assert alice.run("federation", "bundle", "--member", "erin", "--out", tmp_path / "erin.bundle").code != 0


@pytest.mark.byhand
def test_two_deputies_who_could_not_meet(federation: Federation, tmp_path: Path) -> None:
    """Each took over from the founder and admitted somebody: one of them goes on, and all are members."""
    alice = federation.found("alice")
    alice.start()
    deputies = [federation.join(name) for name in ("bob", "carol")]
    for home in deputies:
        home.start()
    federation.connected()
    for home in deputies:
        alice.ok("federation", "deputy", "add", home.name)
    wait_for(lambda: all(len(home.status()["deputies"]) == 2 for home in deputies), "both to have the key")
    for home in deputies:
        home.stop()
    alice.kill()
    for home, newcomer in zip(deputies, ("dave", "erin"), strict=True):
        home.start()
        home.ok("federation", "take-over")
        home.ok("federation", "bundle", "--member", newcomer, "--out", tmp_path / newcomer)
        home.stop()
    homes = [*deputies, alice]
    for home in homes:
        home.start()
    everybody = {"alice", "bob", "carol", "dave", "erin"}
    wait_for(lambda: all(members(home) == everybody for home in homes), "all to know each other", 100)
    wait_for(lambda: {admitted_by(home) for home in homes} == {"bob"}, "one home to admit members")
