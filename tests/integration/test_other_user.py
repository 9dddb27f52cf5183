"""What a home's user is told after somebody ran its coordinator with sudo."""

import os
from dataclasses import replace
from pathlib import Path

import pytest
from support.homes import Federation, wait_for

AS_USER = ["setpriv", "--bounding-set", "-dac_override,-dac_read_search,-fowner"]
pytestmark = [pytest.mark.long, pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file away")]


def test_the_remedies_for_files_of_another_user_are_whole_commands(federation: Federation) -> None:
    """Root without its capabilities stands for the home's user, 1234 for the one who came with sudo."""
    alice = federation.found("alice")
    alice.start()
    user = replace(alice, prefix=AS_USER, coordinator=None)
    os.chown(alice.path / "control.sock", 1234, 1234)
    refused = user.run("status")
    assert "runs as another user (uid 1234)" in refused.err
    assert f"sudo chown -R 0 {alice.path}" in refused.err
    alice.stop()
    for head in (alice.path / "heads").iterdir():
        os.chown(head, 1234, 1234)
    assert user.run("datastore", "create", "/media").err.endswith(f"sudo chown -R 0 {alice.path}\n")


def test_chunks_of_another_user_are_named_after_each_start(federation: Federation, tmp_path: Path) -> None:
    """They are intact. Without that warning `status` would only call them lost."""
    alice, disk = federation.found("alice", prefix=AS_USER), tmp_path / "disk"
    alice.start("--storage-path", str(disk))
    (tmp_path / "film").write_bytes(os.urandom(300_000))
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    alice.ok("put", tmp_path / "film", "/media/film")
    (chunk,) = disk.glob("chunks/*/*")
    os.chown(chunk, 1234, 1234)
    alice.stop()
    for _ in range(2):
        alice.start("--storage-path", str(disk))
        assert alice.run("get", "/media/film", tmp_path / "back").code
        wait_for(lambda: "may not use it: a stored chunk" in alice.ok("status").out, "the warning")
        alice.stop()
    for head in (alice.path / "heads").iterdir():
        os.chown(head, 1234, 1234)
    assert alice.run("datastore", "create", "/new").err.endswith(f"sudo chown -R 0 {alice.path} {disk}\n")


def test_the_owner_of_a_home_that_cannot_be_entered_is_named(federation: Federation) -> None:
    """As after a change of `user:` in a compose file."""
    alice = federation.found("alice", prefix=AS_USER)
    os.chown(alice.path, 1234, 1234)
    assert f"{alice.path} belongs to uid 1234" in alice.run("status").err


def test_a_segment_of_another_user_in_the_own_journal_is_named(federation: Federation) -> None:
    alice = federation.found("alice", prefix=AS_USER)
    (journal := alice.path / "mounts" / "journal-1").mkdir(parents=True)
    (journal / "00000001.segment").touch(0o600)
    os.chown(journal / "00000001.segment", 1234, 1234)
    alice.start()
    assert "a mount's journal belongs to another user" in alice.ok("status").out
    assert "is not known" in alice.ok("pending").out
