"""Real processes: a member is removed, a machine's certificate withdrawn; both are shut out within seconds."""

import asyncio
from pathlib import Path

import pytest
from support.homes import Federation, Home, wait_for

from collective.core.address import FederatedAddress
from collective.daemon.runtime import SystemClock
from collective.identity import Credentials, TrustStore
from collective.net.data.connection import DataConnection
from collective.net.data.dial import Dialer
from collective.net.paths.table import PathTable

pytestmark = [pytest.mark.timeout(300), pytest.mark.long]

SECONDS = 10.0


async def _connected_to_node(caller: Home, called: Home) -> DataConnection:
    """An idle data connection, as a program of the caller's own would keep it."""
    credentials = Credentials.load(caller.path / "identity", "coord")
    trust = TrustStore(credentials.root, credentials.identity.member_domain)
    dial = Dialer(credentials, trust, PathTable(SystemClock()), SystemClock())
    return await dial(FederatedAddress("node-01", f"{called.name}.media.collective"), f"127.0.0.1:{called.ports[2]}")


def test_a_member_is_removed(federation: Federation, tmp_path: Path) -> None:
    """What it means is said first. Then it reads nothing more, hears why, and no code brings it back."""
    alice = federation.found("alice")
    alice.start()
    bob = federation.join("bob")
    bob.start()
    federation.connected()
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    (tmp_path / "letter").write_text("from alice " * 1000)  # more than lies in the catalogue
    alice.ok("put", tmp_path / "letter", "/media/letter")
    alice.ok("datastore", "grant", "/media", "read", "bob@media.collective")
    wait_for(lambda: bob.run("ls", "/media").out == "letter\n", "bob to see the letter")

    bob.ok("get", "/media/letter", tmp_path / "got")
    runner = asyncio.Runner()
    connection = runner.run(_connected_to_node(bob, alice))
    alice.ok("federation", "deputy", "add", "bob")
    wait_for(lambda: bob.status()["deputies"], "bob to have the root key")
    asked = alice.run("federation", "remove", "bob")
    assert asked.code == 1
    assert "end within seconds" in asked.out
    assert "keeps its copy of the root key" in asked.out
    assert "--now" in asked.err
    assert bob.run("federation", "remove", "alice", "--now").code == 1
    assert alice.ok("federation", "remove", "bob", "--now", "--json").json["removed"]
    runner.run(asyncio.wait_for(connection.closed.wait(), SECONDS))  # alice's node was told
    runner.close()
    wait_for(lambda: bob.run("ping", "alice").code != 0, "bob to be refused", SECONDS)
    assert "was removed from the federation" in bob.run("ping", "alice").err
    assert "was removed from the federation" in bob.run("federation", "take-over").err
    wait_for(lambda: "this home was removed" in bob.run("status").out, "bob's status to say so")
    assert "this home was removed" in bob.run("federation", "invite", "create").err
    assert "ports" not in {check["subject"] for check in bob.run("doctor", "--json").json["checks"]}
    noted = {(row["event"], row.get("path")) for row in alice.ok("audit", "--member", "bob", "--json").json["entries"]}
    assert noted >= {("GrantRights", "/media"), ("file.opened", "/media/letter"), ("RemoveMember", None)}
    assert ("member.admitted", None) in noted
    alice.ok("audit", "--verify")
    (tmp_path / "news").write_text("after bob")
    alice.ok("put", tmp_path / "news", "/media/news")
    assert "news" not in bob.run("ls", "/media").out
    code = alice.ok("federation", "invite", "create", "--json").json["join"].rpartition(" ")[2]
    again = Home(tmp_path / "again", "again").run("federation", "join", "--invite", code, "--member", "bob")
    assert again.code == 1
    assert "member already" in again.err or "removed" in again.err


@pytest.mark.long
def test_both_homes_say_what_a_removal_leaves(federation: Federation, tmp_path: Path) -> None:
    alice = federation.found("alice")
    alice.start()
    bob = federation.join("bob")
    bob.start()
    federation.connected()
    for owner, path, replicas, other in (
        (alice, "/copied", "2", bob),
        (alice, "/far", "1", bob),
        (bob, "/bobs", "1", alice),
    ):
        (tmp_path / "film").write_text(path * 2000)
        owner.ok("datastore", "create", path, "--replicas", replicas)
        owner.ok("datastore", "grant", path, "read,write", f"{other.name}@media.collective")
        owner.ok("put", tmp_path / "film", f"{path}/film", "--level", "two" if replicas == "2" else "local")
        wait_for(lambda other=other, path=path: other.run("ls", path).out == "film\n", "the film to show")

    said = alice.ok("federation", "remove", "bob", "--now").out
    assert "/copied: its home has copies and the key" in said
    assert "/far: its home" not in said
    assert (
        "collective datastore adopt /bobs@bob.media.collective" in alice.run("put", tmp_path / "film", "/bobs/new").err
    )
    wait_for(lambda: "this home was removed" in bob.run("status").out, "bob's status to say so")
    assert "nothing changes at other homes" in bob.ok("datastore", "revoke", "/bobs", "alice@media.collective").err
    said = bob.run("put", tmp_path / "film", "/far/new").err  # alice's refusal may arrive before the command ends
    assert "kept here alone: this home was removed" in said or "was removed from the federation" in said
    refused = bob.run("get", "/far/film", tmp_path / "got")
    assert (refused.code, "was removed" in refused.err) == (1, True)


def test_a_machine_is_withdrawn(federation: Federation, tmp_path: Path) -> None:
    """A lost laptop asks nothing more, and its name may be given again."""
    alice = federation.found("alice")
    alice.start()

    def enrolled(folder: str) -> Home:
        line = alice.ok("enroll", "token", "--as", "laptop", "--json").json["enroll"]
        machine = Home(tmp_path / folder, folder)
        machine.ok("enroll", "--token", line.split()[-1])
        return machine

    lost = enrolled("lost")
    lost.ok("ls", "/")
    alice.ok("enroll", "revoke", "laptop")
    refused = lost.run("ls", "/")
    assert refused.code == 1
    assert "revoked" in refused.err
    enrolled("new").ok("ls", "/")
    assert alice.run("enroll", "revoke", "toaster").code == 1
