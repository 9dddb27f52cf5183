"""What a home costs those who use its machine: memory at rest, and how long small things take."""

import os
import resource
import subprocess
import time
from contextlib import suppress
from pathlib import Path

import pytest
from support.homes import Federation, Home, wait_for
from support.poor_machine import check_mounting
from support.processes import processes_of

pytestmark = pytest.mark.long

FRESH = ["env"]  # before a command: a fresh interpreter, which shares no memory with the tests
MOST_AT_REST_BYTES = 200e6
QUICK_SECONDS = 0.45
MOST_TO_CREATE_SECONDS = 0.005
MOST_CREATED = 500
NAMES = 20_000
MOST_BYTES_A_NAME = 200  # kept until the end each would take 400


def memory_bytes(pids: list[int]) -> float:
    """What these processes have for themselves, and once what the largest of them shares."""
    own, shared = 0, 0
    for pid in pids:
        rows = (line.split() for line in Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()[1:])
        kib = {row[0]: int(row[1]) for row in rows}
        private = kib["Private_Clean:"] + kib["Private_Dirty:"]
        own, shared = own + private, max(shared, kib["Rss:"] - private)
    return (own + shared) * 1024


def test_memory_of_a_home_at_rest(federation: Federation, tmp_path: Path) -> None:
    """Coordinator, storage node and mount together, after each has done something."""
    check_mounting()
    alice = federation.found("alice", prefix=FRESH)
    alice.start()
    alice.ok("datastore", "create", "/media")
    library = tmp_path / "library"
    library.mkdir()
    alice.ok("mount", library)
    (library / "media" / "film").write_bytes(os.urandom(5 << 20))
    wait_for(lambda: alice.run("ls", "/media").out == "film\n", "the film")
    coordinator, node, mount = processes_of(alice).values()
    pids = [coordinator, node, mount]
    wait_for(lambda: memory_bytes(pids) < MOST_AT_REST_BYTES, "the memory of what was done to be free again")


def children_seconds() -> float:
    """Processor time of the commands that have ended."""
    spent = resource.getrusage(resource.RUSAGE_CHILDREN)
    return spent.ru_utime + spent.ru_stime


def test_names_are_listed_at_once(federation: Federation) -> None:
    """Most of what `ls` takes is loading itself, so its processor time is counted, which others disturb least."""
    alice = federation.found("alice", prefix=FRESH)
    alice.start()
    took = []
    for _ in range(10):
        began = children_seconds()
        alice.ok("ls")
        took.append(children_seconds() - began)
    assert min(took) < QUICK_SECONDS


@pytest.mark.parametrize("flags", [0, os.O_EXCL])
def test_a_file_is_created_at_another_member_at_once(federation: Federation, tmp_path: Path, flags: int) -> None:
    """As most programs do, and exclusively, as `cp` does; the fastest of many, since a busy machine delays some."""
    check_mounting()
    alice, bob = federation.found("alice"), federation.join("bob")
    alice.start()
    bob.start()
    federation.connected()
    alice.ok("datastore", "create", "/media")
    alice.ok("datastore", "grant", "/media", "read,write", "bob@media.collective")
    library = tmp_path / "library"
    library.mkdir()
    bob.ok("mount", library)
    wait_for((library / "media").is_dir, "alice's DataStore to show")

    def create(number: int) -> float:
        began = time.perf_counter()
        os.close(os.open(library / "media" / str(number), os.O_CREAT | os.O_WRONLY | flags, 0o644))
        return time.perf_counter() - began

    def may_write() -> bool:
        with suppress(PermissionError):  # its key comes a moment after its name
            return create(MOST_CREATED) > 0
        return False

    wait_for(may_write, "alice's DataStore to be writable")
    took: list[float] = []
    while sum(seconds < MOST_TO_CREATE_SECONDS for seconds in took) <= 12:
        assert len(took) < MOST_CREATED, f"the fastest: {sorted(took)[:13]}"
        took.append(create(len(took)))
    wait_for(lambda: len(alice.ok("ls", "/media").out.splitlines()) == len(took) + 1, "alice to see them")


def peak_bytes(home: Home, *words: str) -> tuple[int, int]:
    """Lines that a command prints, and the most memory that it had at once."""
    command = subprocess.Popen(home.command(*words), stdout=subprocess.PIPE)
    assert command.stdout is not None
    with command.stdout:
        lines = sum(1 for _ in command.stdout)
    _, command.returncode, used = os.wait4(command.pid, 0)
    assert command.returncode == 0
    return lines, used.ru_maxrss * 1024


def test_a_long_listing_is_printed_as_it_arrives(federation: Federation, tmp_path: Path) -> None:
    """`ls -R` of a whole library takes no more memory than that of one folder."""
    alice = federation.found("alice")
    alice.start()
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    for number in range(NAMES):
        folder = tmp_path / "many" / str(number // 1000)
        folder.mkdir(parents=True, exist_ok=True)
        (folder / str(number)).touch()
    alice.ok("put", tmp_path / "many", "/media/many")
    few, least = peak_bytes(alice, "ls", "-R", "/media/many/0")
    many, most = peak_bytes(alice, "ls", "-R", "/media")
    assert many > NAMES > 10 * few
    assert most - least < MOST_BYTES_A_NAME * NAMES
