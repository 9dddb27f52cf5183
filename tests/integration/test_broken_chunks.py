"""A byte flips on a disk: the copy is no longer counted, and becomes whole again by itself."""

import os
import shutil
import signal
from pathlib import Path

import pytest
from support.homes import Federation, Home, chunks_of, flip_a_byte, wait_for

SIZE_BYTES = (17 << 20) + 5


def holders(home: Home) -> list[str]:
    listed: list[str] = home.ok("ls", "-l", "/media/film", "--json").json["files"][0]["holders"]
    return sorted(name.split(".")[0] for name in listed)


@pytest.fixture
def film(federation: Federation, tmp_path: Path) -> bytes:
    """alice's film with a copy at bob's."""
    alice = federation.found("alice")
    alice.ok("datastore", "create", "/media", "--replicas", "2")
    alice.start()
    federation.join("bob").start()
    federation.connected()
    content = os.urandom(SIZE_BYTES)
    (tmp_path / "film").write_bytes(content)
    put = alice.ok("put", tmp_path / "film", "/media/film", "--level", "two", "--json").json
    assert put["level"] == "two"
    return content


@pytest.mark.long
def test_a_file_is_not_moved_onto_chunks_that_are_broken_or_gone(federation: Federation, tmp_path: Path) -> None:
    """The node has not noticed yet, and lists them still."""
    alice, content = federation.found("alice"), os.urandom(SIZE_BYTES)
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    alice.start()
    (tmp_path / "film").write_bytes(content)
    alice.ok("put", tmp_path / "film", "/media/film")
    alice.ok("get", "/media/film", tmp_path / "got")  # now the node has the files open
    gone, broken, _ = (alice.path / "storage" / "chunks").rglob("*-*")
    gone.unlink()
    with broken.open("r+b") as file:
        file.write(bytes(100))
    alice.ok("put", "--move", tmp_path / "film", "/media/film")
    alice.stop()
    alice.start()
    alice.ok("get", "/media/film", tmp_path / "film")
    assert (tmp_path / "film").read_bytes() == content


@pytest.mark.long
@pytest.mark.parametrize("whose", ["alice", "bob"])
def test_a_flipped_byte_is_found_and_made_good(federation: Federation, film: bytes, tmp_path: Path, whose: str) -> None:
    """The scrub finds it; the owner's comes back from the host, the host's from the owner."""
    alice, home = federation.homes["alice"], federation.homes[whose]
    broken = flip_a_byte(home)
    wait_for(lambda: (home.path / "storage" / "quarantine" / broken.name).exists(), "the broken chunk to be set aside")
    other = "bob" if whose == "alice" else "alice"
    log = home.path / "coordinator.log"
    wait_for(lambda: "refetch.lost" in log.read_text(), "the loss to be stated")
    wait_for(broken.exists, "the chunk to come back")
    wait_for(lambda: holders(alice) == ["alice", "bob"], "both copies to be counted again")
    alice.ok("get", "/media/film", tmp_path / "got")
    assert (tmp_path / "got").read_bytes() == film
    # what came back is whole: with the other home gone, everything is read from this one
    federation.homes[other].kill()
    if whose == "alice":
        (tmp_path / "got").unlink()
        alice.ok("get", "/media/film", tmp_path / "got")
        assert (tmp_path / "got").read_bytes() == film


@pytest.mark.long
def test_the_last_copy_is_checked_while_the_surplus_one_can_repair_it(
    federation: Federation, film: bytes, tmp_path: Path
) -> None:
    """No member audits the owner, and its next check is a month away."""
    alice = federation.homes["alice"]
    wait_for(lambda: "background check: last finished" in alice.run("health", "-v").out, "the first check to end")
    chunks = list(alice.path.glob("storage/chunks/*/*"))
    for chunk in chunks:
        os.truncate(chunk, 0)
    alice.ok("datastore", "set", "/media", "--replicas", "1")
    wait_for(lambda: all(chunk.exists() and chunk.stat().st_size for chunk in chunks), "the repair", 90)
    federation.homes["bob"].kill()
    alice.ok("get", "/media/film", tmp_path / "got")
    assert (tmp_path / "got").read_bytes() == film


@pytest.mark.long
def test_a_check_is_started_by_a_command_and_its_end_is_shown(federation: Federation) -> None:
    alice = federation.found("alice")
    (alice.path / "node-01.checked").write_text(" 864000")
    alice.start()
    assert "background check: no finished round known; next in" in alice.run("health", "-v").out
    alice.ok("node", "scrub")
    wait_for(lambda: "background check: last finished" in alice.run("health", "-v").out, "a round to end")


@pytest.mark.long
def test_two_copies_broken_at_different_places_heal_each_other(
    federation: Federation, film: bytes, tmp_path: Path
) -> None:
    alice, bob = federation.homes["alice"], federation.homes["bob"]
    name = max((alice.path / "storage").glob("chunks/*/*"), key=lambda path: path.stat().st_size).name
    paths = [home.path / "storage" / "chunks" / name[:2] / name for home in (alice, bob)]
    whole = paths[0].read_bytes()
    for path, at in zip(paths, (100_000, 2_500_000), strict=True):
        path.write_bytes(whole[:at] + bytes(100) + whole[at + 100 :])
    alice.ok("get", "/media/film", tmp_path / "got")
    assert (tmp_path / "got").read_bytes() == film
    wait_for(lambda: all(path.exists() and path.read_bytes() == whole for path in paths), "both copies to be whole")
    wait_for(lambda: holders(alice) == ["alice", "bob"], "both copies to be counted again")


@pytest.mark.long
@pytest.mark.parametrize("whose", ["alice", "bob"])
def test_a_new_disk_is_filled_again(federation: Federation, film: bytes, tmp_path: Path, whose: str) -> None:
    """A home that comes back with an empty storage folder does not count what lay there, and gets it back. Its `status`
    says that all copies are there when they are."""
    alice, home = federation.homes["alice"], federation.homes[whose]
    chunks = chunks_of(home).keys()
    home.stop()
    shutil.rmtree(home.path / "storage")
    (home.path / "node-01.disk").unlink()
    home.start()
    if whose == "alice":
        wait_for(lambda: "all copies there" in alice.ok("status").out, "the status to say so")
        assert chunks_of(home).keys() == chunks
    log = home.path / "coordinator.log"
    wait_for(lambda: "refetch.lost" in log.read_text(), "the loss to be stated")
    wait_for(lambda: any((home.path / "storage" / "chunks").rglob("*-*")), "chunks to come back")
    wait_for(lambda: holders(alice) == ["alice", "bob"], "both copies to be counted again")
    if whose == "alice":
        federation.homes["bob"].kill()
        alice.ok("get", "/media/film", tmp_path / "got")
        assert (tmp_path / "got").read_bytes() == film


@pytest.mark.long
def test_a_node_that_restarts_with_less_is_filled_again(federation: Federation, film: bytes) -> None:
    """Its coordinator keeps running, as when the disk of a second machine is repaired or replaced."""
    alice = federation.homes["alice"]
    wait_for(lambda: "all copies there" in alice.ok("status").out, "the first comparison")
    node, chunks = alice.node_pid(), chunks_of(alice).keys()
    os.kill(node, signal.SIGSTOP)
    next((alice.path / "storage" / "chunks").rglob("*-*")).unlink()
    os.kill(node, signal.SIGKILL)
    wait_for(lambda: chunks_of(alice).keys() == chunks, "the chunk to come back")


@pytest.mark.long
def test_a_folder_emptied_under_a_running_node_is_filled_again(federation: Federation, film: bytes) -> None:
    bob = federation.homes["bob"]
    node, chunks = bob.node_pid(), chunks_of(bob).keys()
    (bob.path / "storage" / "chunks").rename(bob.path / "removed")
    wait_for(lambda: chunks_of(bob).keys() == chunks, "the chunks to come back", 90)
    assert bob.node_pid() == node


@pytest.mark.long
def test_a_chunk_lost_for_good_leaves_the_rest_readable(federation: Federation, tmp_path: Path) -> None:
    """With one copy only nothing can be made good: status says so, and what is there is still given out."""
    alice = federation.found("alice")
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    alice.start()
    content = os.urandom(SIZE_BYTES)
    (tmp_path / "film").write_bytes(content)
    alice.ok("put", tmp_path / "film", "/media/film")
    flip_a_byte(alice)
    wait_for(lambda: holders(alice) == [], "the only copy not to be counted")
    status = alice.status()
    assert status["health"] == "HEALTH_ERR"
    assert any("cannot be read whole" in finding["message"] for finding in status["findings"])
    assert status["datastores"][0]["below_target"] == 1
    assert status["lost_files"] == ["/media/film"]
    failed = alice.run("get", "/media/film", tmp_path / "got")
    assert failed.code == 1, "there is nobody to wait for"
    assert not (tmp_path / "got").exists()
    alice.ok("put", tmp_path / "film", "/media/again")
    wait_for(lambda: holders(alice) == ["alice"], "the same chunk, put again, to make the first film whole")


@pytest.mark.long
@pytest.mark.parametrize("reader", ["get", "mount"])
def test_a_read_has_a_small_file_repaired(federation: Federation, film: bytes, tmp_path: Path, reader: str) -> None:
    """Its bytes come with the ticket, and the friend's copy hides from the program that they were damaged."""
    alice, photos, read = federation.homes["alice"], tmp_path / "photos", tmp_path / "read"
    alice.stop()
    (alice.path / "node-01.checked").write_text(" 86400")  # else the first scrub finds it
    alice.start()
    photos.mkdir()
    for number in range(10, 30):
        (photos / str(number)).write_bytes(os.urandom(30_000 + number))
    alice.ok("put", photos, "/media/photos", "--level", "two")
    chunk = sorted((alice.path / "storage" / "chunks").rglob("*-300??"), key=lambda path: path.stat().st_size)[15]
    whole = chunk.read_bytes()
    chunk.write_bytes(bytes(100) + whole[100:])
    if reader == "get":
        alice.ok("get", "/media/photos", read)
    else:
        read.mkdir()
        alice.ok("mount", read)
        read /= "media/photos"
    assert all((read / photo.name).read_bytes() == photo.read_bytes() for photo in sorted(photos.iterdir()))
    wait_for((alice.path / "storage" / "quarantine" / chunk.name).exists, "the chunk to be set aside")
    wait_for(chunk.exists, "the chunk to come back")
    assert chunk.read_bytes() == whole
