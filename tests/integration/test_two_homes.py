"""From outside, joined up: a file put at one home is read at another, and only by whom it was given to."""

import hashlib
import os
import urllib.request
from pathlib import Path
from typing import Any

import pytest
from support.homes import Federation, Home, wait_for
from support.terminals import first_line_at_terminal


def random_file(path: Path, size_bytes: int) -> str:
    """Write random bytes and tell their SHA-256."""
    content = os.urandom(size_bytes)
    path.write_bytes(content)
    return hashlib.sha256(content).hexdigest()


def sha256(path: Path) -> str:
    return hashlib.sha256(path.read_bytes()).hexdigest()


@pytest.fixture
def three(federation: Federation) -> Federation:
    """alice founds, bob and carol join; all run and are connected; carol is too small to host."""
    federation.found("alice").start()
    federation.join("bob").start()
    federation.join("carol", storage="20MB").start()
    federation.connected()
    return federation


def movies(three: Federation) -> tuple[Home, Home, Home]:
    """alice's DataStore /media/movies, which carol may read."""
    alice, bob, carol = three.homes["alice"], three.homes["bob"], three.homes["carol"]
    alice.ok("datastore", "create", "/media/movies", "--strategy", "media", "--replicas", "2")
    return alice, bob, carol


def test_put_and_get_within_one_home(federation: Federation, tmp_path: Path) -> None:
    """What was put comes back byte for byte: empty, inline, one chunk, several chunks, with holes."""
    alice = federation.found("alice")
    alice.ok("datastore", "create", "/media")
    alice.start()
    folder = tmp_path / "source"
    folder.mkdir()
    expected = {
        str(size_bytes): random_file(folder / str(size_bytes), size_bytes)
        for size_bytes in (0, 1, 4096, 4097, 65_536, 65_537, 8 << 20, (20 << 20) + 7)
    }
    alice.ok("put", folder, "/media/deep/er")
    alice.ok("get", "/media/deep/er", tmp_path / "back")
    assert {path.name: sha256(path) for path in (tmp_path / "back").iterdir()} == expected
    sparse = tmp_path / "sparse"
    with sparse.open("wb") as file:
        file.truncate(40 << 20)
        file.seek(17 << 20)
        file.write(b"somewhere in the middle")
    alice.ok("put", sparse, "/media/sparse")
    alice.ok("get", "/media/sparse", tmp_path / "sparse-back")
    assert sha256(tmp_path / "sparse-back") == sha256(sparse)
    assert alice.status()["nodes"][0]["used_bytes"] < 60 << 20, "holes take no space"


@pytest.mark.parametrize("running", [True, pytest.param(False, marks=pytest.mark.long)])
def test_names_are_listed_moved_and_removed(federation: Federation, tmp_path: Path, running: bool) -> None:
    """ls, mv, rm and mkdir work with and without a running coordinator."""
    alice = federation.found("alice")
    alice.ok("datastore", "create", "/media")
    (tmp_path / "small").write_bytes(b"small content")
    if running:
        alice.start()
    alice.ok("put", tmp_path / "small", "/media/a/small")
    alice.ok("mkdir", "/media/b")
    alice.ok("mv", "/media/a/small", "/media/b/renamed")
    assert alice.ok("ls", "-R", "/media").out.split() == ["a/", "b/", "b/renamed"]
    assert alice.run("rm", "/media/b").code == 1, "a folder that holds something is not removed without -r"
    alice.ok("rm", "-r", "/media/b")
    alice.ok("rm", "-r", "/media/a")
    assert alice.ok("ls", "/media").out.split() == []


def test_a_second_member_reads_what_it_was_given(three: Federation, tmp_path: Path) -> None:
    """bob holds the second copy and carol reads; without the grant she gets no name and no byte."""
    alice, _, carol = movies(three)
    expected = random_file(tmp_path / "film", (30 << 20) + 123)
    put = alice.ok("put", tmp_path / "film", "/media/movies/film", "--level", "two", "--json").json
    assert put["level"] == "two"
    assert sorted(put["holders"]) == ["alice.media.collective", "bob.media.collective"]

    refused = carol.run("get", "/media/movies/film", tmp_path / "stolen")
    assert refused.code == 1
    assert "film" not in carol.run("ls", "-R", "/media").out
    assert not (tmp_path / "stolen").exists()
    for written in carol.path.rglob("*"):
        if written.is_file() and written.suffix in (".db", ".db-wal"):
            assert b"film" not in written.read_bytes(), f"a name leaked into {written}"

    alice.ok("datastore", "grant", "/media/movies", "read", "carol@media.collective")
    wait_for(lambda: carol.run("ls", "/media/movies").out.split() == ["film"], "carol to see the name")
    got = carol.ok("get", "/media/movies/film", tmp_path / "got", "--json").json
    assert sha256(tmp_path / "got") == expected
    assert got["bytes"] == (30 << 20) + 123

    (link,) = alice.ok("dashboard", "--json").json["links"]
    browser = urllib.request.build_opener(urllib.request.HTTPCookieProcessor())
    with browser.open(link, timeout=20) as page:
        text = page.read().decode()
    assert [part in text for part in ("/media/movies", "copies of everything", "carol@media.collective")] == [True] * 3


@pytest.mark.long
def test_reading_goes_on_from_the_second_holder(three: Federation, tmp_path: Path) -> None:
    """With alice killed, carol lists and reads from bob's copy; hers exists still, and does not count as readable."""
    alice, _, carol = movies(three)
    expected = random_file(tmp_path / "film", 20 << 20)
    alice.ok("datastore", "grant", "/media/movies", "read", "carol@media.collective")
    alice.ok("put", tmp_path / "film", "/media/movies/film", "--level", "two")
    wait_for(lambda: carol.run("ls", "/media/movies").out.split() == ["film"], "carol to see the name")
    wait_for(
        lambda: len(carol.ok("ls", "-l", "/media/movies", "--json").json["files"][0]["holders"]) == 2,
        "carol to know both holders",
    )
    alice.kill()
    got = carol.ok("get", "/media/movies/film", tmp_path / "got", "--json").json
    assert sha256(tmp_path / "got") == expected
    assert got["served_by"] == {"bob.media.collective": pytest.approx(20 << 20, rel=0.01)}

    def movies_store() -> dict[str, Any]:
        (store,) = carol.status()["datastores"]
        return store

    wait_for(lambda: movies_store()["below_target_now"] == 1, "alice's copy to be told from those that can be read")
    assert (movies_store()["below_target"], movies_store()["unreadable_now"]) == (0, 0)


def test_a_put_that_is_repeated_sends_only_what_is_missing(federation: Federation, tmp_path: Path) -> None:
    """A broken transfer resumes: chunks that are durable already are not sent again."""
    alice = federation.found("alice")
    alice.ok("datastore", "create", "/media")
    alice.start()
    expected = random_file(tmp_path / "film", 48 << 20)
    alice.ok("put", tmp_path / "film", "/media/film")
    again = alice.ok("put", tmp_path / "film", "/media/again", "--json").json
    assert again["sent_bytes"] == 0
    alice.ok("get", "/media/again", tmp_path / "back")
    assert sha256(tmp_path / "back") == expected


def test_a_folder_that_has_not_changed_makes_no_new_versions(federation: Federation, tmp_path: Path) -> None:
    """Put again, its files keep their versions, which need no new copies; one with another time or content does not."""
    alice = federation.found("alice")
    alice.ok("datastore", "create", "/media")
    alice.start()
    (tmp_path / "in").mkdir()
    for name in ("same", "touched", "changed"):
        random_file(tmp_path / "in" / name, 100_000)

    def versions() -> dict[str, tuple[str, int]]:
        listed = alice.ok("ls", "/media/in", "--json").json["files"]
        return {file["path"].rsplit("/", 1)[-1]: (file["version"], file["mtime_nanoseconds"]) for file in listed}

    alice.ok("put", tmp_path / "in", "/media/in")
    first = versions()
    os.utime(tmp_path / "in" / "touched", ns=(5, 5))
    expected = random_file(tmp_path / "in" / "changed", 100_001)
    again = alice.ok("put", tmp_path / "in", "/media/in", "--json").json
    assert (again["files"], again["sent_bytes"]) == (3, 100_001)
    second = versions()
    assert second["same"] == first["same"]
    assert second["touched"] == (first["touched"][0], 5)
    assert second["changed"][0] != first["changed"][0]
    alice.ok("get", "/media/in/changed", tmp_path / "back")
    assert sha256(tmp_path / "back") == expected


@pytest.mark.long
def test_a_pledge_counts_a_version_once(federation: Federation, tmp_path: Path) -> None:
    """What is offered is placed already: a home that pledges 12 MB takes 10 MB, and no more than that."""
    alice = federation.found("alice")
    alice.ok("datastore", "create", "/media", "--replicas", "2")
    alice.start()
    federation.join("bob", storage="12MB").start()
    federation.connected()
    random_file(tmp_path / "fits", 10_000_000)
    random_file(tmp_path / "too-much", 3_000_000)
    assert alice.ok("put", tmp_path / "fits", "/media/fits", "--level", "two", "--json").json["level"] == "two"
    alone = alice.run("put", tmp_path / "too-much", "/media/too-much", "--level", "two", "--timeout", "2")
    assert alone.code == 1
    assert "only at level local" in alone.err
    assert "waiting until a second home" in first_line_at_terminal(
        alice.command("put", tmp_path / "too-much", "/media/too-much", "--level", "two", "--quiet")
    )


def test_a_sparse_file_gets_its_copy_where_its_data_fits(federation: Federation, tmp_path: Path) -> None:
    """When it is stored, and when a home joins later."""
    alice = federation.found("alice")
    alice.ok("datastore", "create", "/media", "--replicas", "2")
    alice.start()
    for name in ("early", "late"):
        random_file(tmp_path / name, 1000)
        os.truncate(tmp_path / name, 100_000_000)
    alice.ok("put", tmp_path / "early", "/media/early")
    federation.join("bob", storage="30MB").start()
    federation.connected()
    wait_for(lambda: "alice,bob" in alice.ok("ls", "-l", "/media/early").out, "the copy of the earlier file")
    assert alice.ok("put", tmp_path / "late", "/media/late", "--level", "two", "--json").json["level"] == "two"


def test_clean_stop_and_start(federation: Federation, tmp_path: Path) -> None:
    """SIGTERM ends both processes with exit code 0; everything is there after a start."""
    alice = federation.found("alice")
    alice.ok("datastore", "create", "/media")
    alice.start()
    expected = random_file(tmp_path / "film", 9 << 20)
    alice.ok("put", tmp_path / "film", "/media/film")
    node = alice.node_pid()
    assert alice.stop() == 0
    wait_for(lambda: not Path(f"/proc/{node}").exists(), "the node to end with its coordinator")
    alice.start()
    alice.ok("get", "/media/film", tmp_path / "back")
    assert sha256(tmp_path / "back") == expected


def test_the_node_ends_with_a_killed_coordinator(federation: Federation) -> None:
    """kill -9 of the coordinator alone leaves no node behind, and both start again by themselves."""
    alice = federation.found("alice")
    alice.start()
    node = alice.node_pid()
    alice.kill_coordinator_alone()
    wait_for(lambda: not Path(f"/proc/{node}").exists(), "the node to end")
    alice.start()
    assert alice.status()["nodes"][0]["answers"]


def test_a_new_small_file_is_not_safe_for_lying_beside_one_that_is(federation: Federation, tmp_path: Path) -> None:
    """The second backup of a folder, while the other home is off: the small file lies in the entry alone."""
    alice, bob = federation.found("alice"), federation.join("bob")
    for home in (alice, bob):
        home.start()
    federation.connected()
    alice.ok("datastore", "create", "/safe", "--strategy", "backup", "--replicas", "2")
    folder = tmp_path / "papers"
    folder.mkdir()
    random_file(folder / "scan", 5000)
    alice.ok("put", folder, "/safe", "--level", "two")
    bob.kill()
    (folder / "note").write_text("new")
    moved = alice.run("put", "--move", folder, "/safe", "--level", "two", "--timeout", "0.1", "--json")
    assert (moved.json["level"], (folder / "note").exists()) == ("local", True)
