"""Real processes: homes join with a code, one while the home that admits is away."""

import signal
import subprocess
from pathlib import Path

import pytest
from support.homes import Federation, Home, wait_for

pytestmark = pytest.mark.timeout(300)


def invite(home: Home, *options: str) -> str:
    """What a friend is sent: the code and the address."""
    line: str = home.ok("federation", "invite", "create", *options, "--json").json["join"]
    return line.rpartition(" ")[2]


def test_join_with_a_code(federation: Federation, tmp_path: Path) -> None:
    """Two commands from an empty folder to a film, and no question for a script."""
    alice = federation.found("alice")
    alice.start()
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    (tmp_path / "film").write_bytes(bytes(range(256)) * 1000)
    alice.ok("put", tmp_path / "film", "/media/film")
    alice.ok("datastore", "create", "/family")
    invited = alice.ok("federation", "invite", "create", "--datastores", "/media:read,/family:write", "--json").json
    code = invited["join"].rpartition(" ")[2]

    bob = federation.home("bob")
    pasted = invited["join"].replace("--", "\u2014").replace(code, f"\u2068{code}\u2069").split()  # as phones do
    joined = bob.run(*pasted[1:], *bob.endpoint_option, "--json", stdin=subprocess.DEVNULL)
    assert joined.code == 0, joined.err
    assert invited["root_certificate"] in joined.err, "what both compare"
    assert "--member" in joined.err, "nobody was asked for the home's name"
    assert sorted(joined.json["readable"]) == ["/family", "/media"]
    assert "needs no invite" in bob.run("federation", "join", "--invite", code).err
    bob.start()
    bob.ok("get", "/media/film", tmp_path / "seen")
    assert (tmp_path / "seen").read_bytes() == (tmp_path / "film").read_bytes()

    carol = federation.home("carol")
    late = carol.run("federation", "join", "--invite", code, "--member", "carol", "--yes")
    assert late.code == 1
    assert "used up" in late.err
    assert "alice@media.collective" in late.err


@pytest.mark.long
def test_access_after_a_confirmation(federation: Federation) -> None:
    """alice sees who joined, and opens /media for him with the command that `status` shows."""
    alice = federation.found("alice")
    alice.start()
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    code = invite(alice, "--datastores", "/media:read", "--confirm")
    bob = federation.home("bob")
    joined = bob.ok("federation", "join", "--invite", code, "--member", "bob", *bob.endpoint_option)
    assert "Access begins when alice@media.collective has confirmed" in joined.out
    bob.start()
    assert bob.run("ls", "/media").code == 1
    assert "collective federation invite confirm bob.media.collective" in alice.ok("status").out
    alice.ok("federation", "invite", "confirm", "bob")
    assert "ConfirmMember" in alice.ok("audit", "--member", "bob").out
    wait_for(lambda: bob.run("ls", "/media").code == 0, "bob to see what alice confirmed")


@pytest.mark.long
def test_the_owner_sees_who_removed_a_file(federation: Federation, tmp_path: Path) -> None:
    alice, bob = federation.found("alice"), federation.home("bob")
    alice.start()
    alice.ok("datastore", "create", "/family", "--replicas", "1")
    (tmp_path / "taxes").mkdir()
    (tmp_path / "taxes" / "a.pdf").write_text("a")
    alice.ok("put", tmp_path / "taxes", "/family/")
    code = invite(alice, "--datastores", "/family:write")
    bob.ok("federation", "join", "--invite", code, "--member", "bob", *bob.endpoint_option)
    alice.ok("datastore", "grant", "/family", "delete", "bob@media.collective")
    bob.start()
    wait_for(lambda: bob.run("mv", "/family/taxes/a.pdf", "/family/taxes/b.pdf").code == 0, "bob's rights")
    bob.ok("rm", "-r", "/family/taxes")
    found = alice.ok("audit", "--member", "bob@media.collective", "--path", "/family/taxes", "--json").json["entries"]
    assert [(one["event"], one["path"], one.get("new_path")) for one in found] == [
        ("file.moved", "/family/taxes/a.pdf", "/family/taxes/b.pdf"),
        ("file.removed", "/family/taxes/b.pdf", None),
        ("file.removed", "/family/taxes", None),
    ]


@pytest.mark.long
def test_an_interrupted_join_goes_on(federation: Federation) -> None:
    """bob invites while alice's home, which admits, is away: `coordinator` finishes what Ctrl-C stopped."""
    alice = federation.found("alice")
    alice.start()
    bob = federation.join("bob")
    bob.start()
    bob.ok("datastore", "create", "/films")
    federation.connected()
    code = invite(bob, "--datastores", "/films")
    alice.kill()

    carol = federation.home("carol")
    command = carol.command("federation", "join", "--invite", code, "--member", "carol", *carol.endpoint_option)
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as joining:
        assert joining.stderr is not None
        said = iter(joining.stderr.readline, "")
        assert any("waiting for the home of alice@media.collective" in line for line in said)
        joining.send_signal(signal.SIGINT)
        assert joining.wait(20) == 130
    alice.start()
    carol.start()
    wait_for(lambda: "films" in carol.ok("ls", "/").out, "carol to see what bob granted")
