"""Programs at several mounts take turns under a lock file: each holder sees what the last one wrote."""

import fcntl
import mailbox
import os
import sqlite3
from collections.abc import Callable
from contextlib import ExitStack, closing
from itertools import cycle, product
from pathlib import Path

import pytest
from support.homes import Federation, wait_for

from collective.transfer.writes.lease_table import RELEASED_PER_DIRECTORY

pytestmark = [
    pytest.mark.usefixtures("need_fuse"),
    pytest.mark.long,
    pytest.mark.timeout(110),
]


@pytest.fixture
def turns(federation: Federation, tmp_path: Path) -> list[Path]:
    """One folder at two mounts of its owner and two of a friend, in an order in which each mount follows each."""
    alice = federation.found("alice")
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    alice.start()
    bob = federation.join("bob")
    bob.start()
    federation.connected()
    alice.ok("datastore", "grant", "/media", "read,write,delete", "bob@media.collective")
    tops = []
    for number, home in enumerate((alice, alice, bob, bob)):
        (mountpoint := tmp_path / f"mount{number}").mkdir()
        home.ok("mount", mountpoint)
        tops.append(mountpoint / "media")
    for name in ("open", "closed", "replaced", "mbox"):
        (tops[0] / name).touch()
    wait_for(lambda: all((top / "mbox").exists() for top in tops), "the files at all mounts")
    return [top for pair in product(tops, tops) for top in pair]


def take(lock: Callable[[], object]) -> None:
    def is_taken() -> bool:
        try:
            lock()
        except FileExistsError, mailbox.ExternalClashError:
            return False
        return True

    wait_for(is_taken, "the lock")


def test_the_next_holder_sees_open_closed_and_replaced_files(turns: list[Path]) -> None:
    """The replaced file is kept under another name, so only the kernel's entry for its first one is stale."""
    ways = cycle((Path.mkdir, lambda lock: lock.touch(exist_ok=False), lambda lock: lock.symlink_to("x")))
    with ExitStack() as stack:
        files = {top: stack.enter_context((top / "open").open("rb", buffering=0)) for top in set(turns)}
        for turn, (top, create) in enumerate(zip(turns, ways, strict=False)):
            lock, written = top / "lock", b"x" * turn
            take(lambda: create(lock))  # noqa: B023  # called within this turn
            sizes = [(top / name).stat().st_size for name in ("replaced", "closed")]
            assert [*sizes, files[top].seek(0, os.SEEK_END)] == [turn] * 3, top
            assert os.pread(files[top].fileno(), 100, 0) == written
            for name in ("open", "closed", "new"):
                (top / name).write_bytes(written + b"x")
            (top / "replaced").rename(top / f"backup{turn}")
            (top / "new").rename(top / "replaced")
            for other, name in product(files, ("replaced", "closed")):
                os.access(other / name, os.R_OK)  # the kernel caches what is about to be stale
            (lock.rmdir if lock.is_dir() else lock.unlink)()


def test_mails_that_are_added_under_a_dot_lock_all_reach_one_file(turns: list[Path]) -> None:
    """Each mount keeps the mbox open throughout, and locks it with fcntl(2) before it takes the lock file."""
    with ExitStack() as stack:
        boxes = {top: stack.enter_context(closing(mailbox.mbox(top / "mbox"))) for top in set(turns)}
        for turn, top in enumerate(turns):
            take(boxes[top].lock)
            boxes[top].add(f"Subject: {turn}\n\n" + "x\n" * 1500)
            boxes[top].flush()
            boxes[top].unlock()
    with closing(mailbox.mbox(turns[0] / "mbox")) as box:
        take(box.lock)
        assert [mail["Subject"] for mail in box] == [str(turn) for turn in range(len(turns))]
    assert not list(turns[0].glob("*conflict*"))


def test_a_dot_lock_does_not_store_a_large_file_for_each_edit(federation: Federation, turns: list[Path]) -> None:
    """Nor does it hold back the last edit, or hide from `restore` that the file is open."""
    alice, database, lock = federation.homes["alice"], turns[0] / "database", turns[0] / "database.lock"
    database.write_bytes(os.urandom(8_000_000))
    with database.open("r+b", buffering=0) as file:
        for number in range(20):
            lock.mkdir()
            os.pwrite(file.fileno(), b"%02d" % number, 0)
            lock.rmdir()
            (turns[0] / f"marker{number}").touch()
            wait_for((turns[-1] / f"marker{number}").exists, "the friend to see what follows the release")
            if not number:
                assert "database open for writing" in alice.run("restore", "/media", "--at", "1s").err
    wait_for(lambda: (turns[-1] / "database").read_bytes()[:2] == b"19", "the last edit at the friend's")
    assert len(alice.ok("versions", "/media/database", "--json").json["versions"]) < 8


def test_a_dot_lock_beside_a_database_disturbs_no_transaction(turns: list[Path]) -> None:
    """It does not have a half-written database sent, and its creation does not switch a reader's content."""
    ours, theirs = turns[0], turns[-1]

    def lock_and_release(marker: str, top: Path = ours) -> None:
        take((top / "x.db.lock").mkdir)
        (top / "x.db.lock").rmdir()
        (top / marker).touch()
        wait_for((theirs / marker).exists, "the friend to see what follows the release")

    def values(top: Path) -> list[tuple[int]]:
        with closing(sqlite3.connect(top / "x.db")) as reading:
            return reading.execute("SELECT DISTINCT v FROM t").fetchall()

    with closing(sqlite3.connect(ours / "x.db")) as database, database:
        database.execute("CREATE TABLE t (v, padding)")
        database.executemany("INSERT INTO t VALUES (0, ?)", [("x" * 900,)] * 3000)
    lock_and_release("made")
    with closing(sqlite3.connect(ours / "x.db")) as database:
        database.execute("PRAGMA cache_size = 10")
        database.execute("UPDATE t SET v = 1")
        lock_and_release("written")
        lock_and_release("locked at the other mount", turns[3])
        assert values(theirs) == [(0,)]
        assert (ours / "x.db-journal").exists()
        database.commit()
    lock_and_release("committed")
    wait_for(lambda: values(theirs) == [(1,)], "the commit at the friend's")
    with closing(sqlite3.connect(ours / "x.db")) as database:
        rows = database.execute("SELECT v FROM t")
        assert rows.fetchone() == (1,)
        with closing(sqlite3.connect(theirs / "x.db")) as other, other:
            other.execute("UPDATE t SET v = 2")
        wait_for(lambda: values(turns[3]) == [(2,)], "the owner's other mount to have it")
        lock_and_release("read")
        assert set(rows) == {(1,)}


@pytest.mark.parametrize(("member", "is_release_forgotten"), [("alice", False), ("alice", True), ("bob", False)])
def test_a_deferred_mbox_reaches_the_next_holder_at_the_same_home(
    federation: Federation, turns: list[Path], member: str, is_release_forgotten: bool
) -> None:
    """After 64 MiB of waste its content stays in the journal. The next holder would write over the last mail."""
    ours, other = (turns[0], turns[3]) if member == "alice" else (turns[-1], turns[-3])
    (ours / "mbox").write_bytes(b"From a\nSubject: old\n\n" + (b"x" * 999 + b"\n") * 7000 + b"\n")
    federation.homes[member].ok("get", "/media/mbox", ours.parent.with_name("back"))
    with closing(mailbox.mbox(ours / "mbox")) as first, closing(mailbox.mbox(other / "mbox")) as second:
        for turn, box in enumerate([first, second] * 14):
            take(box.lock)
            box.add(f"Subject: {turn}\n\nx\n")
            box.flush()
            box.unlock()
            if is_release_forgotten:  # as after ten seconds
                names = [(ours, other)[turn % 2] / f"{turn}-{number}" for number in range(RELEASED_PER_DIRECTORY)]
                for name in names:
                    name.touch()
                federation.homes["alice"].ok("rm", *(f"/media/{name.name}" for name in names))
    with closing(mailbox.mbox(ours / "mbox")) as box:
        take(box.lock)
        assert [mail["Subject"] for mail in box] == ["old", *map(str, range(28))]


@pytest.mark.parametrize("journal", ["truncate", "persist"])
def test_a_database_under_dot_locks_loses_no_commit_at_two_mounts(turns: list[Path], journal: str) -> None:
    """In these modes the journal stays between transactions. The later commits are deferred."""
    with ExitStack() as stack:
        uris = (f"file:{top}/x.db?vfs=unix-dotfile" for top in (turns[0], turns[3]))
        first = stack.enter_context(closing(sqlite3.connect(next(uris), uri=True, timeout=20)))
        with first:
            first.execute("CREATE TABLE turns (number)")
            first.execute("CREATE TABLE padding AS SELECT randomblob(7000000)")
        wait_for((turns[3] / "x.db").exists, "the database at the other mount")
        second = stack.enter_context(closing(sqlite3.connect(next(uris), uri=True, timeout=20)))
        for turn, database in enumerate([first, second] * 12):
            database.execute(f"PRAGMA journal_mode = {journal}")
            with database:
                database.execute("INSERT INTO turns VALUES (?)", (turn,))
        assert [number for (number,) in first.execute("SELECT number FROM turns")] == [*range(24)]
    assert not list(turns[0].glob("x*conflict*.db"))


def test_each_of_two_released_locks_shows_what_was_written(turns: list[Path]) -> None:
    """A reader has the file locked while the first one is taken, so it cannot switch then."""
    ours, other = turns[0], turns[3]
    with (ours / "open").open("rb", buffering=0) as file:
        assert not file.read()
        for name in ("one", "two"):
            (other / name).mkdir()
        (other / "open").write_bytes(b"new")
        for name in ("one", "two"):
            (other / name).rmdir()
        fcntl.flock(file, fcntl.LOCK_SH)
        take((ours / "one").mkdir)
        fcntl.flock(file, fcntl.LOCK_UN)
        take((ours / "two").mkdir)
        fcntl.flock(file, fcntl.LOCK_SH)
        assert file.read() == b"new"


def test_a_dot_lock_does_not_complete_an_append_only_file(federation: Federation, turns: list[Path]) -> None:
    alice, ours, other = federation.homes["alice"], turns[0].with_name("logs"), turns[3].with_name("logs")
    alice.ok("datastore", "create", "/logs", "--replicas", "1", "--append-only")
    wait_for(ours.exists, "the DataStore")
    with (ours / "log").open("wb", buffering=0) as file:
        file.write(b"x" * 100_000)
        wait_for((other / "log").exists, "the file at the other mount")
        file.write(b"y")
        (other / "log.lock").mkdir()
        file.write(b"z")
    alice.ok("get", "/logs/log", back := ours.parent.with_name("back"))
    assert back.read_bytes()[-3:] == b"xyz"
    assert not alice.ok("pending", "--json").json["pending"]
