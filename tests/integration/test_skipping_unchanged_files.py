"""Real processes: `put --skip-unchanged`."""

import mmap
import os
import subprocess
from pathlib import Path

import pytest
from support.homes import Federation


@pytest.mark.long
def test_only_files_with_another_size_or_time_are_read(federation: Federation, tmp_path: Path) -> None:
    alice = federation.found("alice")
    alice.start()
    alice.ok("datastore", "create", "/media")
    (source := tmp_path / "source").mkdir()

    def write(name: str, size_bytes: int = 9000, mtime_ns: int = 10**18) -> None:
        (source / name).write_bytes(os.urandom(size_bytes))
        os.utime(source / name, ns=(mtime_ns, mtime_ns))

    def different() -> set[str]:
        alice.ok("get", "/media/all", copy := tmp_path / "copy")
        return {file.name for file in source.iterdir() if file.read_bytes() != (copy / file.name).read_bytes()}

    for name in ("linked", "private", "longer", "older", "disguised"):
        write(name)
    write("tiny", 100)
    assert alice.ok("put", source, "/media/all", "--skip-unchanged", "--json").json["unread_files"] == 0
    write("longer", 9001)
    write("older", mtime_ns=10**18 - 1)
    write("disguised")
    write("tiny", 100)
    write("new")
    (source / "private").chmod(0o600)
    (source / "second name").hardlink_to(source / "linked")

    assert "3 files not read" in alice.ok("put", source, "/media/all", "--skip-unchanged").out
    assert different() == {"disguised"}
    assert (tmp_path / "copy/private").stat().st_mode & 0o777 == 0o600
    assert (tmp_path / "copy/second name").samefile(tmp_path / "copy/linked")
    assert alice.run("put", source, "/media/all", "--skip-unchanged", "--move").code == 2
    assert "level local" in alice.run("put", source, "/media/all", "--skip-unchanged", "--level=two", "--timeout=0").err

    assert alice.ok("put", source, "/media/all", "--json").json["unread_files"] == 0
    assert different() == set()


@pytest.mark.long
def test_a_file_is_skipped_only_while_a_node_has_it(federation: Federation, tmp_path: Path) -> None:
    """Asking the node needs no room in the quota."""
    alice = federation.found("alice", storage="")
    alice.start()
    alice.storage = "1GB"
    alice.add_node()
    alice.ok("datastore", "create", "/media")
    alice.ok("datastore", "set", "/media", "--quota", "100kB")
    (film := tmp_path / "film").write_bytes(os.urandom(100_000))
    put = ("put", film, "/media/film", "--skip-unchanged", "--json")
    alice.ok(*put)
    assert alice.ok(*put).json["unread_files"] == 1

    alice.nodes[0].terminate()
    alice.nodes[0].wait()
    alice.add_node()
    assert alice.ok(*put).json["sent_bytes"] == 100_000
    alice.ok("get", "/media/film", tmp_path / "copy")
    assert (tmp_path / "copy").read_bytes() == film.read_bytes()


@pytest.mark.long
def test_changes_that_the_stored_time_would_hide_are_stored(federation: Federation, tmp_path: Path) -> None:
    """A second write to a mapped page sets no mtime, and all times after 2262 are stored as one."""
    if subprocess.check_output(["stat", "-f", "-c%T", tmp_path], text=True).strip() == "tmpfs":
        pytest.skip("tmpfs does not track writes to mapped pages")
    alice = federation.found("alice")
    alice.start()
    alice.ok("datastore", "create", "/media")
    (source := tmp_path / "source").mkdir()
    (source / "mapped").write_bytes(bytes(9000))
    with (source / "mapped").open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
        for night in (1, 2):
            mapped[0] = night
            (source / "future").write_bytes(mapped[:])
            os.utime(source / "future", (0, 10**10 + night))
            if (source / "future").stat().st_mtime < 10**10:  # this file system ends in 2038
                os.utime(source / "future", (0, night))
            alice.ok("put", source, "/media/all", "--skip-unchanged")
    alice.ok("get", "/media/all", copy := tmp_path / "copy")
    assert {file.name: file.read_bytes()[0] for file in copy.iterdir()} == {"mapped": 2, "future": 2}
