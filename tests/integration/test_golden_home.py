"""Homes that earlier releases left, opened by this one: whatever was stored is there, whole.

`tests/golden/home-COMMIT` was made by that commit and is never made again: it holds two small homes and, in
`expected.json`, what has to be found. To add a release's, run its own code in a checkout of it, then commit the folder:

    cd CHECKOUT && MDNS_ENABLED=false PYTHONPATH=$PWD/src:$PWD/tests .venv-dev/bin/python \\
        THIS/tests/support/make_golden_home.py THIS/tests/golden/home-COMMIT

The keys inside are those of throw-away homes.
"""

import hashlib
import json
import subprocess
import tarfile
from pathlib import Path
from typing import Any

import pytest
from support.calendar import since
from support.homes import Federation, Home, wait_for
from support.make_golden_home import tell
from support.poor_machine import check_mounting

from collective.catalog.entries.head_files import NOTE_NAME

GOLDEN = sorted((Path(__file__).parent.parent / "golden").glob("home-*"))


def digest(path: Path) -> str:
    return hashlib.sha256(path.read_bytes()).hexdigest()


def unpack(golden: Path, folder: Path) -> None:
    """With the permissions that were stored: keys that others may read are refused."""
    with tarfile.open(golden / "homes.tar.xz") as archive:
        archive.extraction_filter = lambda member, _: member
        archive.extractall(folder)
    for note in folder.glob(f"*/heads/{NOTE_NAME}"):
        note.unlink()  # they are where they were: a home that was copied asks its friends first


def old_home(federation: Federation, name: str, expected: dict[str, Any]) -> Home:
    """One of the unpacked homes, on the day on which it was left."""
    home = Home(federation.root / name, name, storage="1GB", prefix=since(expected["seconds"]))
    federation.homes[name] = home
    return home


def bring_old_versions_back(home: Home, path: str, folder: str) -> int:
    """Each replaced version of a file as `folder/N`, the newest as 1; how many there are."""
    old = [row for row in home.ok("versions", path, "--json").json["versions"] if not row["current"]]
    for number, row in enumerate(old, 1):
        home.ok("restore", path, "--version", str(row["version"]), "--as", f"{folder}/{number}")
    return len(old)


@pytest.mark.parametrize("golden", GOLDEN, ids=lambda golden: golden.name)
def test_what_a_release_left_is_there(federation: Federation, golden: Path, tmp_path: Path) -> None:
    """Files, a copy held for a friend, and what a killed mount had not sent, from outside; also at a mount that was
    started before the coordinator had converted the database."""
    check_mounting()
    expected = json.loads((golden / "expected.json").read_text())
    unpack(golden, tmp_path)
    alice = old_home(federation, "alice", expected)
    (library := tmp_path / "library").mkdir()
    with (log := tmp_path / "mount.log").open("w") as errors:
        mount = subprocess.Popen(alice.command("mount", "--foreground", library), stderr=errors)
    wait_for(lambda: "mount.waiting" in log.read_text(), "the mount to wait")
    alice.start()
    wait_for(lambda: sent(alice, expected), "the killed mount's changes to be sent")
    alice.ok("get", "/", tmp_path / "back")
    files = expected["files"] | expected["pending"]
    assert {path: digest(tmp_path / "back" / path[1:]) for path in files} == files
    link, target = expected["link"]
    assert (tmp_path / "back" / link[1:]).readlink() == Path(target)
    wait_for(library.is_mount, "the mount")
    assert {path: digest(library / path[1:]) for path in files} == files
    alice.ok("umount", library)
    assert mount.wait(20) == 0
    bob_is_away = ["bob.media.collective cannot be reached"]
    wait_for(lambda: findings(alice) == bob_is_away, "its copies to be checked")


def sent(home: Home, expected: dict[str, Any]) -> bool:
    """Whether the names that a killed mount had made are in the library, with their contents."""
    rows = home.ok("ls", "/media/new", "--json").json["files"]
    return {row["path"] for row in rows if row["size_bytes"]} >= set(expected["pending"])


@pytest.mark.long
@pytest.mark.timeout(400)  # many commands, each a process of its own
@pytest.mark.parametrize("golden", GOLDEN, ids=lambda golden: golden.name)
def test_the_homes_of_a_release_meet_again(federation: Federation, golden: Path, tmp_path: Path) -> None:
    """Both start, find each other and are healthy; every old version comes back; each reads what the other owns."""
    expected = json.loads((golden / "expected.json").read_text())
    unpack(golden, tmp_path)
    alice, bob = (old_home(federation, name, expected) for name in ("alice", "bob"))
    tell(alice, bob)
    tell(bob, alice)
    alice.start()
    bob.start()
    federation.connected()
    alice.ok("restore", "/media/gone.txt")
    alice.ok("get", "/media/gone.txt", tmp_path / "gone.txt")
    assert digest(tmp_path / "gone.txt") == expected["versions"]["/media/gone.txt"][0]
    for number, path in enumerate(("/media/diary.txt", "/media/films/film.mkv")):
        digests = expected["versions"][path][1:]
        assert bring_old_versions_back(alice, path, f"/media/old-{number}") == len(digests)
        alice.ok("get", f"/media/old-{number}", tmp_path / f"old-{number}")
        found = [digest(tmp_path / f"old-{number}" / str(place)) for place in range(1, len(digests) + 1)]
        assert found == digests
    wait_for(lambda: sent(bob, expected), "the killed mount's changes to reach bob")
    bob.ok("get", "/media/new", tmp_path / "new")
    pending = expected["pending"]
    assert {path: digest(tmp_path / path.removeprefix("/media/")) for path in pending} == pending
    for home in (alice, bob):
        wait_for(lambda home=home: not findings(home), f"{home.name} to be healthy")


def findings(home: Home) -> list[str]:
    """But for a machine that was busy."""
    return [finding["message"] for finding in home.status()["findings"] if finding["kind"] != "process-held"]
