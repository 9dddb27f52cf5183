"""A home that lost others' files and goes on stating them."""

import os
from pathlib import Path

import pytest
from support.calendar import following
from support.homes import Federation, chunks_of, wait_for

FILES = 40
CAROL = "carol.media.collective"
SOON = """
from collective.chunks import chunk_file
from collective.transfer.replicas import examiner, questions
questions.AGAIN_SECONDS, examiner.REST_SECONDS = 3.0, 0.0  # in place of 20 minutes, and of a second
chunk_file.OPEN_SECONDS = 0.0  # in place of ten minutes
"""


@pytest.mark.byhand
@pytest.mark.timeout(300)
def test_copies_that_were_deleted_do_not_count_the_next_day(federation: Federation, tmp_path: Path) -> None:
    """bob's chunk files go while he states them. A day later the owner's `status` counts none, and carol has them."""
    clock, hasty = tmp_path / "clock", tmp_path / "hasty"
    clock.write_text("+0s")
    hasty.mkdir()
    (hasty / "sitecustomize.py").write_text(SOON)
    path = os.pathsep.join(filter(None, (str(hasty), os.environ.get("PYTHONPATH"))))
    soon = ["nice", "-n", "0", "env", f"PYTHONPATH={path}"]
    alice = federation.found("alice", prefix=[*soon, *following(clock)])
    alice.start()
    bob, carol = federation.join("bob", prefix=soon), federation.join("carol")
    bob.start()
    federation.connected()
    alice.ok("datastore", "create", "/photos", "--replicas", "2")
    (tmp_path / "photos").mkdir()
    for number in range(FILES):
        (tmp_path / "photos" / f"{number}.jpg").write_bytes(os.urandom(100_000))
    alice.ok("put", tmp_path / "photos", "/photos/all")

    def store() -> dict[str, dict[str, int]]:
        (found,) = alice.status()["datastores"]
        return dict(found)

    wait_for(lambda: store()["files_by_copies"] == {"2": FILES}, "bob to have all photos")
    carol.start()
    federation.connected()
    for chunk in [path for path in (bob.path / "storage").rglob("*") if path.name in chunks_of(bob)]:
        chunk.unlink()
    clock.write_text("+1d")
    wait_for(lambda: store()["copies_by_member"].get(CAROL) == FILES, "carol to have all photos", 200)
    assert len(chunks_of(carol)) == FILES
    assert store()["files_by_copies"].keys() <= {"2", "3"}  # bob notices too, and is sent some again
