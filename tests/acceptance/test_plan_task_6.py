"""Plan, task 6: where a file's chunks lie, and that media files go to fast nodes first."""

import os
from pathlib import Path

import pytest
from support.homes import Federation, wait_for

CHUNK_BYTES = 8 << 20


@pytest.mark.long
def test_where_the_chunks_of_a_film_lie(federation: Federation, tmp_path: Path) -> None:
    alice = federation.found("alice")
    alice.start()
    bob = federation.join("bob")
    bob.start()
    federation.connected()
    alice.ok("datastore", "create", "/media", "--strategy", "media")
    alice.ok("datastore", "grant", "/media", "read", "bob@media.collective")
    film, note = tmp_path / "movie.mp4", tmp_path / "note"
    film.write_bytes(os.urandom(2 * CHUNK_BYTES + 5000))
    note.write_text("small")
    alice.ok("put", film, note, "/media/")

    def show(home: object = alice) -> dict[str, object]:
        return home.ok("debug", "chunks", "--file", "/media/movie.mp4", "--json").json

    wait_for(lambda: all(member["whole"] for member in show()["members"]), "the second copy")
    shown = show()
    assert [chunk["size_bytes"] for chunk in shown["chunks"]] == [CHUNK_BYTES, CHUNK_BYTES, 5000]
    assert {tuple(chunk["nodes"]) for chunk in shown["chunks"]} == {("node-01@alice.media.collective",)}
    assert [(member["member"], member["wrote"]) for member in shown["members"]] == [
        ("alice.media.collective", True),
        ("bob.media.collective", False),
    ]
    text = alice.ok("debug", "chunks", "--file", "/media/movie.mp4").out
    assert "3 of 3 chunks" in text
    assert "first where it was written, there on fast nodes" in text
    wait_for(lambda: bob.run("ls", "/media").out.split() == ["movie.mp4", "note"], "bob to list the film")
    assert {tuple(chunk["nodes"]) for chunk in show(bob)["chunks"]} == {("node-01@bob.media.collective",)}
    assert "lies in the catalogue" in alice.ok("debug", "chunks", "--file", "/media/note").out
    alice.ok("datastore", "create", "/here alone", "--replicas", "1")
    alice.ok("datastore", "grant", "/here alone", "read", "bob@media.collective")
    alice.ok("put", film, "/here alone/movie.mp4")
    wait_for(lambda: bob.run("ls", "/here alone").out, "bob to list the other film")
    elsewhere = bob.ok("debug", "chunks", "--file", "/here alone/movie.mp4", "--json").json
    assert [member["member"] for member in elsewhere["members"]] == ["alice.media.collective"]
    assert [chunk["nodes"] for chunk in elsewhere["chunks"]] == [[], [], []]
    refused = alice.run("debug", "chunks", "--file", "/media")
    assert (refused.code, "name a file in it" in refused.err) == (1, True)
    alice.stop()
    assert "No storage node of this home is connected" in alice.ok("debug", "chunks", "--file", "/media/movie.mp4").out
