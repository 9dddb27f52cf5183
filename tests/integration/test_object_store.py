"""A home whose storage node keeps its chunks in SeaweedFS, or in a mock of S3."""

import os
import random
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.homes import Federation, Home, wait_for
from support.object_store import SeaweedFS
from support.s3_mock import Answers, serve_answers

pytestmark = pytest.mark.long


@pytest.fixture
def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[SeaweedFS]:
    server = SeaweedFS(tmp_path / "seaweedfs")
    for name, value in server.environment.items():
        monkeypatch.setenv(name, value)
    server.start()
    yield server
    server.stop()


def test_a_home_on_an_object_store_that_goes_away_and_comes_back(
    federation: Federation, store: SeaweedFS, tmp_path: Path
) -> None:
    """Nothing is stated lost meanwhile, and errors name the store."""
    alice = federation.found("alice", storage_path="s3://films/alice", prefix=["env"])
    alice.start()
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    film = tmp_path / "film.mkv"
    film.write_bytes(random.Random(1).randbytes(20_000_000))
    alice.ok("put", film, "/media/film.mkv")
    store.stop()
    refused = alice.run("get", "/media/film.mkv", tmp_path / "none.mkv")
    assert refused.code == 3
    assert "the object store of s3://films/alice" in refused.err
    node = wait_for(lambda: _failing_node(alice), "the status to name the object store")
    assert node["chunks"] == 3
    # that may have been a write which the starting store failed; failed reads show after the node's next check
    wait_for(lambda: [one["unreadable_at_most"] for one in alice.status()["datastores"]] == [1], "the film to count")
    store.start()
    # SeaweedFS answers 500 until its volumes are registered again
    wait_for(lambda: alice.run("get", "/media/film.mkv", tmp_path / "back.mkv").code == 0, "the film to be read again")
    assert (tmp_path / "back.mkv").read_bytes() == film.read_bytes()


def _failing_node(home: Home) -> dict[str, object] | None:
    found = home.status()
    is_named = any("the object store of node-01" in finding["message"] for finding in found["findings"])
    return found["nodes"][0] if is_named else None


@pytest.fixture
def answers(monkeypatch: pytest.MonkeyPatch) -> Iterator[type[Answers]]:
    yield from serve_answers(monkeypatch)


def test_a_moved_file_is_whole_in_the_bucket_with_its_lists_of_chunks(
    answers: type[Answers], federation: Federation, tmp_path: Path
) -> None:
    answers.objects[obsolete := "a/pages/0123456789abcd-00000000-01234567"] = b"no page"
    alice = federation.found("alice", storage_path="s3://films/a", prefix=["env"])
    alice.start()
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    (film := tmp_path / "film").write_bytes(content := os.urandom(100_000))
    alice.ok("put", film, "/media/film")
    (name,) = (name for name in list(answers.objects) if "chunks/" in name)
    answers.objects[name] = bytes(8) + answers.objects[name][8:]
    alice.ok("put", "--move", film, "/media/film")
    alice.ok("get", "/media/film", film)
    assert film.read_bytes() == content
    assert alice.stop() == 0
    assert any("pages/" in name for name in answers.objects)
    assert obsolete in answers.deleted
