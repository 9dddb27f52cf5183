"""A friend joins with 15 TB and limited rights."""

import os
import time
from collections.abc import Callable
from itertools import count
from pathlib import Path

from support.homes import Federation, wait_for

FILE_BYTES, PHOTO_BYTES = 3 << 20, 100_000
IN_WITHIN_SECONDS = 120.0


def test_a_friend_joins(federation: Federation, tmp_path: Path, minutes: float, told: Callable[[str], None]) -> None:
    """Within two minutes he reads what he may, and nothing else; soon his disk has copies for the others."""
    alice, bob = federation.found("alice", storage="25TB"), federation.join("bob", storage="20TB")
    for home in (alice, bob):
        home.start()
    federation.connected()
    (tmp_path / "film").write_bytes(os.urandom(FILE_BYTES))
    for path in ("/media", "/private"):
        alice.ok("datastore", "create", path, "--replicas", "3")
        for number in range(max(2, int(10 * minutes))):
            (tmp_path / "film").write_bytes(os.urandom(FILE_BYTES))
            alice.ok("put", tmp_path / "film", f"{path}/{number}", "--quiet")
    # These need no third home. A copy that its holder begins to read during its challenge counts ten minutes later.
    for path in ("/films", "/photos"):
        alice.ok("datastore", "create", path, "--replicas", "2")
        alice.ok("put", tmp_path / "film", f"{path}/first", "--level", "two", "--quiet")

    began = time.monotonic()
    invite = alice.ok("federation", "invite", "create", "--datastores", "/media:read,/films:read", "--json").json[
        "join"
    ]
    dave = federation.home("dave", storage="15TB")
    dave.ok("federation", "join", "--invite", invite.rpartition(" ")[2], "--member", "dave", *dave.endpoint_option)
    dave.start()
    wait_for(lambda: dave.run("get", "/films/first", tmp_path / "got").code == 0, "dave to read a film")
    joined = time.monotonic() - began
    assert (tmp_path / "got").stat().st_size == FILE_BYTES

    wait_for(lambda: "0" in dave.run("ls", "/media").out.split(), "dave to see the other films")
    assert dave.run("ls", "/private").code != 0
    assert "/private" not in dave.ok("ls", "/").out
    dave.run("put", tmp_path / "film", "/media/mine", "--timeout", "5")
    assert dave.run("datastore", "grant", "/media", "read", "*@media.collective").code != 0

    def lacking() -> int:
        stores = alice.ok("datastore", "list", "--json").json["datastores"]
        return sum(int(store["below_target"]) for store in stores)

    wait_for(lambda: lacking() == 0, "his disk to hold the third copies", 60 + 60 * minutes)
    used = time.monotonic() - began
    numbers = count()

    def takes_a_new_photo() -> bool:
        (tmp_path / "photo").write_bytes(os.urandom(PHOTO_BYTES))
        put = alice.ok("put", tmp_path / "photo", f"/photos/{next(numbers)}", "--level", "two", "--json").json
        return any("dave" in holder for holder in put["holders"])

    wait_for(takes_a_new_photo, "his disk to get a share of new files", 60 + 60 * minutes)
    shared = time.monotonic() - began
    assert "mine" not in alice.ok("ls", "/media").out
    told(
        f"Dave joined with 15 TB and a code that lets him read films: after {joined:.0f} s he watched one. He "
        f"neither saw the private folder nor could change anything, and after {used:.0f} s his disk held a copy "
        f"of every file that lacked one. After {shared:.0f} s it also took a share of new files with two copies."
    )
    assert joined < IN_WITHIN_SECONDS
