"""Threads use a few names in one mount at once. They meet only what they would on a disk, and nothing is lost."""

import errno
import json
import mmap
import os
import signal
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from ctypes import CDLL, c_long, get_errno
from pathlib import Path
from random import Random
from zlib import crc32

import pytest
from support.homes import Federation, Home, is_shown, wait_for

from collective.core.file_locks import is_locked

THREADS = 5
ROUND_SECONDS = 2.0
ROUNDS = int(os.environ.get("COLLECTIVE_TEST_ROUNDS", "30"))
FOLDERS = ["a", "b", "a/a", "b/a"]
KINDS = ["any", "saved", "log", "own"]
"""A file keeps its kind: changed in any way; never changed; appended to and emptied; changed by its creator alone."""
ERRORS = {  # on a disk, besides ENOENT
    "rename": {errno.EEXIST},
    "link": {errno.EEXIST},
    "create": {errno.EEXIST},
    "folders": {errno.EEXIST, errno.ENOTEMPTY, errno.EINVAL},
    "attributes": {errno.ENODATA},
}
AT_FDCWD = -100
libc = CDLL(None, use_errno=True)


def checked(result: int) -> None:
    if result:
        raise OSError(get_errno(), os.strerror(get_errno()))


class Program:
    """The programs of one seed share a few kinds, calls and sizes, so that those meet often (swarm testing)."""

    def __init__(self, top: Path, seed: int, thread: int) -> None:
        self.top, self.random, shared = top, Random(seed * THREADS + thread), Random(seed)
        self.kinds = shared.choices(KINDS, k=2)
        calls = [self.rename, self.link, self.unlink, self.folders, self.attributes, self.read, self.use_handle]
        self.calls = [self.create, *shared.sample([*calls, self.use_state], shared.randint(2, 6))]
        self.places = ["", "", *FOLDERS] if self.folders in self.calls else [""]
        self.sizes = [1, 2000, 40_000, 40_000, 1 << 20, 9 << 20][: shared.randint(2, 6)]
        self.handles: list[tuple[int, bytearray | None]] = []  # with the content, of a file of its own

    def run(self) -> None:
        end = time.monotonic() + ROUND_SECONDS
        try:
            while time.monotonic() < end:
                self.kind = self.random.choice(self.kinds)
                self.call(self.random.choice(self.calls))
        finally:
            for handle, _ in self.handles:
                os.close(handle)

    def call(self, call: Callable[[], None]) -> None:
        try:
            call()
        except OSError as error:
            may_fail = call not in (self.use_handle, self.use_state)
            if not may_fail or error.errno not in {errno.ENOENT, *ERRORS.get(call.__name__, ())}:
                raise

    def path(self) -> Path:
        return self.top / self.random.choice(self.places) / f"{self.kind}{self.random.randrange(2)}"

    def size(self) -> int:
        return self.random.randrange(self.random.choice(self.sizes))

    def rename(self, *paths: Path) -> None:
        old, new = map(bytes, paths or (self.path(), self.path()))
        checked(libc.renameat2(AT_FDCWD, old, AT_FDCWD, new, self.random.choice([0, 0, 1, 2])))

    def link(self) -> None:
        os.link(self.path(), self.path())

    def unlink(self) -> None:
        self.path().unlink()

    def folders(self) -> None:
        one, other = (self.top / name for name in self.random.sample(FOLDERS, 2))
        calls = [os.mkdir, os.mkdir, os.rmdir, os.listdir, os.utime, lambda one: self.rename(one, other)]
        self.random.choice(calls)(one)

    def attributes(self, handle: int = 0) -> None:
        file, number = handle or self.path(), self.random.randrange(64)
        match self.random.randrange(3 if handle else 6):
            case 0:
                os.chmod(file, 0o600 + number)
            case 1:
                os.utime(file, (number, number))
            case 2:
                os.setxattr(file, "user.a", b"%d" % number)
            case 3:
                os.removexattr(file, "user.a")
            case 4 if self.kind == "any":
                os.truncate(file, self.size())
            case _:
                os.stat(file), os.getxattr(file, "user.a")

    def read(self) -> None:
        data = self.path().read_bytes()
        assert self.kind != "saved" or data[:4] == crc32(data[4:]).to_bytes(4), "a saved file is not whole"

    def save(self, path: Path) -> None:
        data, aside = self.random.randbytes(self.size()), self.top / f"new{self.random.random()}"
        aside.write_bytes(crc32(data).to_bytes(4) + data)
        aside.rename(path)

    def use_state(self) -> None:
        """This name always exists."""
        for call in self.random.choices([self.save, self.save, Path.read_bytes, os.utime, os.listxattr], k=8):
            call(self.top / "state")

    def create(self) -> None:
        if self.kind == "saved":
            self.save(self.path())
        elif self.kind == "log":
            handle = os.open(self.path(), os.O_CREAT | os.O_WRONLY | os.O_APPEND | self.random.choice([0, os.O_TRUNC]))
            with open(handle, "wb", buffering=0) as file:
                file.write(b"x" * self.size())
        else:
            flags = os.O_EXCL if self.kind == "own" else self.random.choice([0, os.O_TRUNC, os.O_APPEND, os.O_SYNC])
            handle = os.open(self.path(), os.O_CREAT | os.O_RDWR | flags)
            self.handles.append((handle, bytearray() if self.kind == "own" else None))
            self.use_handle()

    def use_handle(self) -> None:
        while self.handles and self.random.randrange(4):
            handle, known = self.random.choice(self.handles)
            content = bytearray() if known is None else known
            start, data = self.size(), self.random.randbytes(self.size() + 1)
            end = start + len(data)
            match self.random.randrange(9):
                case 0 | 1:
                    os.pwrite(handle, data, start)
                    content[:] = content[:start].ljust(start, b"\0") + data + content[end:]
                case 2:
                    os.ftruncate(handle, start)
                    content[:] = content[:start].ljust(start, b"\0")
                case 3 if start % 2:
                    os.posix_fallocate(handle, start, len(data))
                    content[:] = content.ljust(end, b"\0")
                case 3:
                    checked(libc.fallocate(handle, 3, c_long(start), c_long(len(data))))  # punches a hole
                    content[start:end] = bytes(len(content[start:end]))
                case 4:
                    with suppress(ValueError), mmap.mmap(handle, 0) as pages:  # unless it is empty
                        if known is not None:
                            pages[start:end] = content[start:end] = data[: len(content[start:end])]
                        else:  # the kernel writes, so that a truncation causes EFAULT and not SIGBUS
                            with suppress(OSError), open("/dev/urandom", "rb", buffering=0) as noise:
                                noise.readinto(pages)
                case 5:
                    (self.attributes if start % 3 else os.fsync)(handle)
                case 6:
                    os.posix_fadvise(handle, 0, 0, os.POSIX_FADV_DONTNEED)
                    found = os.pread(handle, os.fstat(handle).st_size, 0)
                    assert known is None or (len(found), crc32(found)) == (len(known), crc32(known))
                case _:
                    self.handles.remove((handle, known))
                    os.close(handle)


def run_programs(top: Path, seed: int) -> None:
    top.mkdir()
    (top / "state").touch()
    with ThreadPoolExecutor(THREADS) as threads:
        list(threads.map(Program.run, [Program(top, seed, one) for one in range(THREADS)]))


def tree(top: Path) -> dict[str, object]:
    found: dict[str, object] = {}
    for path in top.rglob("*"):
        found[name := str(path.relative_to(top))] = None
        if path.is_file():
            data, status = path.read_bytes(), path.stat()
            xattrs = [os.getxattr(path, key) for key in os.listxattr(path)]
            assert not (path.name.startswith("log") and data.count(0)), f"an append left a hole in {path}"
            found[name] = len(data), crc32(data), status.st_mode, status.st_nlink, status.st_mtime_ns, xattrs
    return found


def mount(home: Home) -> Path:
    library = home.path.with_suffix(".library")
    with suppress(FileExistsError):
        library.mkdir()
    home.ok("mount", library)
    wait_for(lambda: is_shown(library / "media") and os.access(library / "media", os.W_OK), "the DataStore")
    return library / "media"


@pytest.mark.long
@pytest.mark.byhand
@pytest.mark.timeout(60 * ROUNDS)
@pytest.mark.parametrize("is_owner", [True, False])
def test_concurrent_calls_in_one_mount(federation: Federation, tmp_path: Path, is_owner: bool) -> None:
    run_programs(tmp_path / "disk", 0)
    alice, bob = federation.found("alice"), federation.join("bob")
    alice.start()
    bob.start()
    federation.connected()
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    alice.ok("datastore", "grant", "/media", "read,write,delete", "bob@media.collective")
    writer, other = (alice, bob) if is_owner else (bob, alice)
    tops = mount(writer), mount(other)
    for seed in range(ROUNDS):
        here, there = (top / str(seed) for top in tops)
        run_programs(here, seed)
        expected = tree(here)
        if seed % 2:
            record = max((writer.path / "mounts").glob("*.json"), key=os.path.getmtime)
            os.kill(json.loads(record.read_text())["pid"], signal.SIGKILL)
            wait_for(lambda record=record: not is_locked(record.with_suffix(".lock")), "the mount to end")
            mount(writer)
            assert tree(here) == expected
        (tops[0] / f"{seed}.done").mkdir()
        wait_for((tops[1] / f"{seed}.done").exists, "the last change", 100)
        wait_for(lambda: not any(writer.ok("pending", "--json").json.values()), "the changes to be sent", 100)
        with suppress(AssertionError):  # the assertion below shows the difference
            wait_for(lambda there=there, expected=expected: tree(there) == expected, "the other home")
        assert tree(here) == tree(there) == expected
        assert not alice.status()["conflicts"]
    assert not [log for log in tmp_path.glob("*/*.log") if "refused" in log.read_text()]
