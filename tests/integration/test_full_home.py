"""A home with little room left: what is stored already takes none, and what was taken in arrives."""

import os
from pathlib import Path

import pytest
from support.homes import Federation, Home, wait_for

from collective.core.sizes import MIB

needs_mount = pytest.mark.usefixtures("need_fuse")


@pytest.fixture
def alice(federation: Federation) -> Home:
    made = federation.found("alice", storage="120MB")
    made.ok("datastore", "create", "/media", "--replicas", "1")
    made.start()
    return made


@pytest.mark.long
def test_only_what_is_not_stored_yet_needs_room(alice: Home, tmp_path: Path) -> None:
    """A file that fits once is put again, and again with a few bytes changed; one that does not fit is refused."""
    film = tmp_path / "film"
    film.write_bytes(os.urandom(70 * MIB))
    alice.ok("put", film, "/media/film")
    assert alice.ok("put", film, "/media/again", "--json").json["sent_bytes"] == 0
    with film.open("r+b") as file:
        file.write(b"changed")
    assert alice.ok("put", film, "/media/film", "--json").json["sent_bytes"] == 8 * MIB
    film.write_bytes(os.urandom(70 * MIB))
    # by an older status of the node the upload would begin, and the node would refuse it in its own words
    wait_for(lambda: alice.status()["nodes"][0]["free_bytes"] < 70 * MIB, "the coordinator to know the free space")
    refused = alice.run("put", film, "/media/other")
    assert refused.code != 0
    assert "the storage of this home is full" in refused.err
    assert "--overflow" in refused.err
    alice.ok("datastore", "set", "/media", "--overflow")
    assert "overflow is on" in alice.run("put", film, "/media/other").err


@needs_mount
@pytest.mark.long
def test_a_few_bytes_of_a_large_file_are_changed_in_a_mount(alice: Home, tmp_path: Path) -> None:
    """Twice the file would not fit; the change arrives, and so does the file itself while it is being written."""
    mountpoint = tmp_path / "library"
    mountpoint.mkdir()
    alice.ok("mount", mountpoint)
    film = mountpoint / "media" / "film"
    content = bytearray(os.urandom(70 * MIB))
    film.write_bytes(content)
    wait_for(lambda: alice.status()["datastores"][0]["size_bytes"] == len(content), "the film in the library")
    with film.open("r+b") as file:
        file.write(b"changed")
    content[:7] = b"changed"
    alice.ok("umount", mountpoint)
    alice.ok("get", "/media/film", tmp_path / "back")
    assert (tmp_path / "back").read_bytes() == content


@needs_mount
@pytest.mark.long
def test_what_does_not_fit_is_refused_while_the_program_writes(alice: Home, tmp_path: Path) -> None:
    """The second copy, by an error of write; what was taken in arrives, and df counts it at once."""
    mountpoint = tmp_path / "library"
    mountpoint.mkdir()
    alice.ok("mount", mountpoint)
    media = mountpoint / "media"
    wait_for(lambda: free_bytes(media) > 100_000_000, "the free space")
    (media / "first").write_bytes(content := os.urandom(70 * MIB))
    assert free_bytes(media) < 50_000_000
    with pytest.raises(OSError, match="No space left on device"):
        (media / "second").write_bytes(content[::-1])
    (media / "second").unlink()
    alice.ok("umount", mountpoint)
    alice.ok("get", "/media/first", tmp_path / "back")
    assert (tmp_path / "back").read_bytes() == content


def free_bytes(folder: Path) -> int:
    figures = os.statvfs(folder)
    return figures.f_bavail * figures.f_frsize


@pytest.mark.long
@needs_mount
def test_what_a_mount_left_is_told_until_it_arrives(alice: Home, tmp_path: Path) -> None:
    """By umount, status and pending, with its reason, also when neither mount nor coordinator runs."""
    mountpoint = tmp_path / "library"
    mountpoint.mkdir()
    alice.ok("mount", mountpoint)
    letter = mountpoint / "media" / "letter"
    letter.write_bytes(b"draft")
    wait_for(lambda: "letter" in alice.ok("ls", "/media").out, "the draft in the library")
    alice.kill()
    letter.write_bytes(b"x" * 5000)
    told = alice.ok("umount", mountpoint).err
    assert "/media/letter@alice.media.collective  5.00 kB" in told
    assert "the coordinator of this home sends them" in told
    rows = alice.ok("pending", "--json").json["pending"]
    assert {(row["path"], row["state"]) for row in rows} == {("/media/letter", "unsent")}
    assert any("not in the library" in finding["message"] for finding in alice.status()["findings"])
    assert [row["state"] for row in alice.status()["pending"]] == ["unsent"]
    alice.start()
    wait_for(lambda: not alice.status()["pending"], "the letter to arrive")
    assert alice.ok("pending", "--json").json["pending"] == []
    alice.ok("get", "/media/letter", tmp_path / "back")
    assert (tmp_path / "back").read_bytes() == b"x" * 5000
