"""Real mounts: what programs see, what faults do to them, and that nothing hangs.

The mount is served by this test's own event loop, so it is touched from threads and child processes only.
"""

import asyncio
import errno
import fcntl
import os
import random
import signal
import subprocess
import sys
import threading
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from hashlib import sha256
from pathlib import Path
from unittest.mock import Mock

import pyfuse3
import pytest
from memory_library import MTIME, ROOT_INO, MemoryNames, MemorySource, MemorySources, pattern_bytes, until
from support import fork_server

from collective.core.backoff import Backoff
from collective.core.disk_errors import disk_error
from collective.core.errors import Conflict, Corrupt, Misconfigured, Refused, Unreachable, error_named, kind_name
from collective.core.mount_table import find_mount
from collective.core.sizes import KIB, MIB
from collective.mount.files import listings
from collective.mount.kernel.mount_point import clean_stale, unmount
from collective.mount.kernel.session import run_mount
from collective.mount.library_interface import Library, Sources
from collective.mount.settings import MountSettings

Mounted = Callable[..., AbstractAsyncContextManager[Path]]

MAPPED_READ = """
import hashlib, mmap, sys
with open(sys.argv[1], "rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as mapped:
    for place in range(len(mapped) - 1, 0, -333_333):
        mapped[place]
    print(hashlib.sha256(mapped).hexdigest())
"""


async def away[T](call: Callable[..., T], *args: object) -> T:
    """Run a file system call where waiting for the mount does not stop the mount."""
    async with asyncio.timeout(60):
        return await asyncio.to_thread(call, *args)


async def run(*command: object) -> str:
    """A program's output; fails with what it said on stderr."""

    def call() -> str:
        done = subprocess.run([str(word) for word in command], capture_output=True, text=True, timeout=60, check=False)
        assert done.returncode == 0, done.stderr
        return done.stdout

    return await away(call)


async def seen(condition: Callable[[], bool]) -> None:
    """Ask the mount, away from its event loop, until it shows what it should; fails after 20 seconds."""
    pause = Backoff(0.001, 2.0)  # a file that was locked keeps its content until nobody reads it for a moment
    async with asyncio.timeout(20):
        while not await asyncio.to_thread(condition):
            await asyncio.sleep(pause.next())


@asynccontextmanager
async def child_mount(directory: Path, *words: str) -> AsyncIterator[fork_server.Command]:
    """Another process that mounts a library with one film, until the end of the block."""
    script = Path(__file__).with_name("serve_memory.py")
    child = fork_server.start([str(directory), *words], stderr=2, program=script)
    assert child.stdout is not None
    try:
        async with asyncio.timeout(30):
            assert await away(child.stdout.readline) == "ready\n"
        yield child
    finally:
        if child.returncode is None:
            child.kill()
            child.wait(10)
        child.stdout.close()
        clean_stale(directory)


async def errno_of(call: Callable[..., object], *args: object) -> int:
    """The errno a call fails with."""
    with pytest.raises(OSError) as caught:  # noqa: PT011
        await away(call, *args)
    assert caught.value.errno is not None
    return caught.value.errno


async def test_copied_files_are_equal(mounted: Mounted, names: MemoryNames, tmp_path: Path) -> None:
    """Sizes around every edge: empty, inline, one segment, one chunk, several."""
    sizes = [0, 1, 4096, 4097, 64 * KIB, 64 * KIB + 1, 8 * MIB - 1, 8 * MIB, 8 * MIB + 1, 70 * MIB + 3]
    for size in sizes:
        names.make_file(b"file-%d" % size, pattern_bytes(size, size))
    async with mounted() as directory:
        await run("cp", "-r", directory, tmp_path / "copy")
    for size in sizes:
        assert (tmp_path / "copy" / f"file-{size}").read_bytes() == pattern_bytes(size, size)


async def test_random_reads_are_right(mounted: Mounted, names: MemoryNames) -> None:
    data = pattern_bytes(3, 50 * MIB + 77)
    names.make_file(b"film", data)
    dice = random.Random(1)
    places = [(dice.randrange(len(data)), dice.randrange(1, 300_000)) for _ in range(150)]

    def look(path: Path) -> list[bytes]:
        with path.open("rb", buffering=0) as file:
            return [os.pread(file.fileno(), length, offset) for offset, length in places]

    async with mounted(cache_size_bytes=16 * MIB) as directory:
        got = await away(look, directory / "film")
    assert got == [data[offset : offset + length] for offset, length in places]


async def test_random_reads_cost_segments_not_chunks(
    mounted: Mounted, names: MemoryNames, sources: MemorySources
) -> None:
    names.make_file(b"film", pattern_bytes(3, 128 * MIB))

    def look(path: Path) -> None:
        with path.open("rb", buffering=0) as file:
            for index in range(1, 16):
                os.pread(file.fileno(), 64 * KIB, index * 8 * MIB + 3 * MIB)

    async with mounted() as directory:
        await away(look, directory / "film")
    assert sources.filled_bytes <= 15 * 256 * KIB


async def test_ten_thousand_names_with_attributes(mounted: Mounted, names: MemoryNames) -> None:
    folder = names.make_directory(b"many")
    for index in range(10_000):
        names.make_file(b"file-%05d" % index, b"x" * (index % 100), folder)
    async with mounted() as directory:
        listed = await away(sorted, directory.glob("many/*"))
        assert [path.name for path in listed] == [f"file-{index:05d}" for index in range(10_000)]
        lines = (await run("ls", "-lR", directory)).splitlines()
        assert sum("file-" in line for line in lines) == 10_000
        assert await away(os.path.getsize, directory / "many" / "file-00042") == 42


async def test_attributes_links_and_space(mounted: Mounted, names: MemoryNames) -> None:
    ino = names.make_file(b"film", pattern_bytes(1, 5000))
    names.make_link(b"link", b"film")
    async with mounted(uid=4321) as directory:
        found = await away(os.stat, directory / "film")
        assert (found.st_ino, found.st_size, found.st_mtime_ns) == (ino, 5000, MTIME)
        assert (found.st_uid, found.st_mode & 0o777) == (4321, 0o644)
        assert await away(os.readlink, directory / "link") == "film"
        assert (await away(os.stat, directory / "link")).st_ino == ino
        assert (await away(os.statvfs, directory)).f_namemax == 255
        assert (await away(os.stat, directory)).st_ino == 1
        assert await away(os.listxattr, directory / "film") == []


async def test_fixed_permissions_replace_the_stored_ones(mounted: Mounted, names: MemoryNames) -> None:
    names.make_file(b"film", b"")
    names.make_link(b"link", b"film")
    async with mounted(file_perms=0o666, dir_perms=0o773, umask=0o002) as directory:
        modes = [(await away(os.lstat, directory / name)).st_mode for name in ("film", "", "link")]
    assert modes == [0o100664, 0o040771, 0o120775]


async def test_what_is_not_there_and_what_cannot_be_named(mounted: Mounted) -> None:
    async with mounted() as directory:
        assert await errno_of(os.stat, directory / "absent") == errno.ENOENT
        assert await errno_of(os.stat, directory / ("n" * 256)) == errno.ENAMETOOLONG
        assert await errno_of(os.getxattr, directory, "user.x") == errno.ENODATA


async def test_nothing_can_be_changed(mounted: Mounted, names: MemoryNames) -> None:
    names.make_file(b"film", b"12345")
    async with mounted() as directory:
        film = directory / "film"
        for call, args in (
            (os.mkdir, (directory / "new",)),
            (os.unlink, (film,)),
            (os.rename, (film, directory / "other")),
            (os.chmod, (film, 0o600)),
            (os.truncate, (film, 0)),
            (os.link, (film, directory / "other")),
            (os.symlink, ("film", directory / "other")),
            (os.open, (film, os.O_WRONLY)),
            (os.open, (directory / "new", os.O_CREAT | os.O_WRONLY)),
            (os.setxattr, (film, "user.x", b"1")),
        ):
            assert await errno_of(call, *args) == errno.EROFS, call
        assert await away(film.read_bytes) == b"12345"


async def test_an_unreadable_folder_is_not_an_empty_one(mounted: Mounted, names: MemoryNames, observer: object) -> None:
    folder = names.make_directory(b"sealed")
    names.make_file(b"film", b"12345", folder)
    names.make_unreadable(folder)
    async with mounted() as directory:
        assert await away(os.listdir, directory) == ["sealed"]
        assert await errno_of(os.listdir, directory / "sealed") == errno.EACCES
        assert await errno_of(os.stat, directory / "sealed" / "film") == errno.EACCES
        assert await errno_of(os.stat, directory / "sealed" / "other") == errno.EACCES
    told = observer.named("mount.call_refused")  # type: ignore[attr-defined]
    assert [one["path"] for one in told if one["operation"] == "lookup"] == ["/sealed/film"]


async def test_failing_bytes_are_an_error_and_the_mount_lives_on(
    mounted: Mounted, names: MemoryNames, sources: MemorySources, observer: object
) -> None:
    """The log says why, and does not fill when a program tries again and again."""
    names.make_file(b"film", pattern_bytes(1, MIB))
    async with mounted() as directory:
        sources.failure = Corrupt("a segment is not what its hash says", "repair it")
        for _ in range(3):
            assert await errno_of((directory / "film").read_bytes) == errno.EIO
        (told,) = observer.named("mount.call_failed")  # type: ignore[attr-defined]
        assert (told["operation"], told["reason"]) == ("read", "a segment is not what its hash says")
        assert (told["hint"], told["path"]) == ("repair it", "/film")
        sources.failure = None
        assert await away((directory / "film").read_bytes) == pattern_bytes(1, MIB)


async def test_a_read_only_disk_is_erofs(mounted: Mounted, names: MemoryNames) -> None:
    """Also as the coordinator reports it: with kind and message alone."""
    async with mounted(names_timeout_seconds=0.0) as directory:
        failure = disk_error(OSError(errno.EROFS, ""), "the database cannot be used")
        names.broken = error_named(kind_name(failure), failure.message).local()
        assert await errno_of(os.mkdir, directory / "new") == errno.EROFS
        names.broken = None


async def test_a_surprise_in_the_names_is_eio_and_told(mounted: Mounted, names: MemoryNames, observer: object) -> None:
    """An exception nobody expected neither escapes the handler nor hangs the caller."""
    async with mounted(names_timeout_seconds=0.0) as directory:
        names.broken = ZeroDivisionError("surprise")
        assert await errno_of(os.listdir, directory) == errno.EIO
        names.broken = None
        assert await away(os.listdir, directory) == []
    (told,) = observer.named("mount.call_failed")  # type: ignore[attr-defined]
    assert told["reason"] == "surprise"


async def test_bytes_that_never_come_are_eio_after_the_deadline(
    mounted: Mounted, names: MemoryNames, sources: MemorySources
) -> None:
    names.make_file(b"film", pattern_bytes(1, MIB))
    sources.gate.clear()
    async with mounted(deadline_seconds=0.3, away_seconds=0.3) as directory:
        assert await errno_of((directory / "film").read_bytes) == errno.EIO
        assert await away(os.listdir, directory) == ["film"]


async def test_many_readers_over_a_tiny_cache(mounted: Mounted, names: MemoryNames) -> None:
    for seed in range(8):
        names.make_file(b"%d" % seed, pattern_bytes(seed, 12 * MIB + seed))

    def digest(path: Path) -> str:
        return sha256(path.read_bytes()).hexdigest()

    async with mounted(cache_size_bytes=16 * MIB) as directory:
        got = await asyncio.gather(*(away(digest, directory / str(seed)) for seed in range(8)))
    assert got == [sha256(pattern_bytes(seed, 12 * MIB + seed)).hexdigest() for seed in range(8)]


async def test_a_mapped_file_reads_the_same(mounted: Mounted, names: MemoryNames) -> None:
    data = pattern_bytes(9, 20 * MIB + 5)
    names.make_file(b"film", data)

    async with mounted() as directory:
        # In a child: a fault in a mapped page waits for the mount while holding the interpreter that serves it.
        assert await run(sys.executable, "-c", MAPPED_READ, directory / "film") == f"{sha256(data).hexdigest()}\n"


async def test_a_replaced_content_is_seen_by_whoever_has_the_file_open(mounted: Mounted, names: MemoryNames) -> None:
    """A change is pushed: the new size and bytes are there without waiting for a timeout."""
    old, new = pattern_bytes(1, 3 * MIB), pattern_bytes(2, 2 * MIB + 1)
    ino = names.make_file(b"film", old)
    changed: asyncio.Queue[None] = asyncio.Queue()

    async def changes() -> AsyncIterator[None]:
        while True:
            yield await changed.get()

    async with mounted(changes=changes(), names_timeout_seconds=3600.0) as directory:
        film = directory / "film"
        assert await away(film.read_bytes) == old
        held = await away(os.open, film, os.O_RDONLY)
        names.replace_content(ino, new, version=2)
        changed.put_nowait(None)
        await seen(lambda: film.stat().st_size == len(new))
        assert await away(film.read_bytes) == new
        assert await away(os.pread, held, 3 * MIB, 0) == new
        await away(os.close, held)
        names.remove(b"film")
        changed.put_nowait(None)
        await seen(lambda: not film.exists())


async def test_a_locked_file_keeps_its_content_until_the_lock_is_gone(mounted: Mounted, names: MemoryNames) -> None:
    """SQLite reads a database under a lock, and takes parts of two states for a broken one."""
    old, new = pattern_bytes(1, 12 * MIB), pattern_bytes(2, 2 * MIB + 1)
    ino = names.make_file(b"library.db", old)
    changed: asyncio.Queue[None] = asyncio.Queue()

    async def changes() -> AsyncIterator[None]:
        while True:
            yield await changed.get()

    async with mounted(changes=changes(), names_timeout_seconds=3600.0) as directory:
        reader = await away(os.open, directory / "library.db", os.O_RDONLY)
        await away(fcntl.lockf, reader, fcntl.LOCK_SH)
        assert await away(os.pread, reader, 100, 0) == old[:100]
        names.replace_content(ino, new, version=2)
        changed.put_nowait(None)
        for offset in (11 * MIB, 0, 5 * MIB):
            assert await away(os.pread, reader, MIB, offset) == old[offset : offset + MIB]
            assert (await away(os.fstat, reader)).st_size == len(old)
        await away(fcntl.lockf, reader, fcntl.LOCK_UN)
        await seen(lambda: os.pread(reader, 12 * MIB, 0) == new)
        await away(os.close, reader)


async def test_who_locks_a_file_after_asking_for_its_size_reads_the_content_of_that_size(
    mounted: Mounted, names: MemoryNames
) -> None:
    """SQLite takes a database for broken whose end is elsewhere than the file's."""
    ino = names.make_file(b"library.db", b"")
    async with mounted(names_timeout_seconds=0.0) as directory:
        reader = await away(os.open, directory / "library.db", os.O_RDONLY)
        for version, size in enumerate((5_000_000, 300_000), start=2):
            new = pattern_bytes(version, size)
            names.replace_content(ino, new, version=version)
            assert (await away(os.fstat, reader)).st_size == size
            await away(fcntl.lockf, reader, fcntl.LOCK_SH)
            assert await away(os.pread, reader, 6_000_000, 0) == new
            await away(fcntl.lockf, reader, fcntl.LOCK_UN)
        await away(os.close, reader)


async def test_a_content_that_was_replaced_a_moment_ago_is_read_to_its_end(
    mounted: Mounted, names: MemoryNames
) -> None:
    """Who opens a file whose old size the kernel still has cached gets neither a part of the new content nor zeros."""
    contents = [pattern_bytes(version, size) for version, size in enumerate((5000, 5001, 300_000, 100), start=1)]
    ino = names.make_file(b"film", contents[0])

    async def changes() -> AsyncIterator[None]:
        await asyncio.Event().wait()  # the mount is told of none, so what the kernel has cached stays
        yield

    async with mounted(changes=changes(), names_timeout_seconds=3600.0) as directory:
        film = directory / "film"
        for version, content in enumerate(contents, start=1):
            if version > 1:
                names.replace_content(ino, content, version=version)
            assert await away(film.read_bytes) == content
            assert (await away(film.stat)).st_size == len(content)


async def test_of_a_very_large_folder_the_kernel_keeps_the_first_names(
    mounted: Mounted, names: MemoryNames, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Of the others it is told the attributes when a program asks for them while it lists."""
    monkeypatch.setattr(listings, "WITH_ATTRIBUTES", 10)
    inos = {f"{number:04}": names.make_file(b"%04d" % number, b"1") for number in range(4000)}
    looked_up: list[bytes] = []
    lookup = names.lookup
    monkeypatch.setattr(names, "lookup", lambda parent, name: looked_up.append(name) or lookup(parent, name))

    def listed(directory: Path) -> dict[str, int]:
        with os.scandir(directory) as entries:
            return {entry.name: entry.inode() for entry in entries if entry.is_file()}

    def sizes(directory: Path) -> set[int]:
        with os.scandir(directory) as entries:
            return {entry.stat().st_size for entry in entries}

    async with mounted(names_timeout_seconds=3600.0) as directory:
        assert await away(listed, directory) == inos
        assert not looked_up
        names.replace_content(inos["3999"], b"22", version=2)
        assert (await away((directory / "3999").stat)).st_size == 2
        assert looked_up == [b"3999"]
    async with mounted() as directory:
        assert await away(sizes, directory) == {1, 2}
        assert 0 < len(looked_up) < 2500


async def test_a_listing_without_attributes_reports_a_failure(
    mounted: Mounted, names: MemoryNames, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listings, "WITH_ATTRIBUTES", 0)
    names.make_file(b"film", b"1")
    async with mounted() as directory:
        opened = await away(os.open, directory, os.O_RDONLY)
        monkeypatch.setattr(names, "list", Mock(side_effect=Refused("READ was revoked")))
        assert await errno_of(partial(os.listdir, opened)) == errno.EACCES
        await away(os.close, opened)


async def test_a_repeated_listing_comes_from_memory_until_something_changes(
    mounted: Mounted, names: MemoryNames, monkeypatch: pytest.MonkeyPatch
) -> None:
    inos = {f"{number:04}": names.make_file(b"%04d" % number, b"1") for number in range(1000)}
    inos["empty"] = names.make_directory(b"empty")
    asked: list[object] = []
    list_, lookup = names.list, names.lookup
    monkeypatch.setattr(names, "list", lambda ino, after, limit: asked.append(limit) or list_(ino, after, limit))
    monkeypatch.setattr(names, "lookup", lambda parent, name: asked.append(name) or lookup(parent, name))

    def listed(directory: Path) -> dict[str, int]:
        return {name: (directory / name).stat().st_ino for name in os.listdir(directory)}

    def first_entry(directory: Path) -> None:
        with os.scandir(directory) as entries:
            next(entries)

    async with mounted(names_timeout_seconds=3600.0) as directory:
        await away(first_entry, directory)  # a part is not taken for the whole
        assert await away(listed, directory) == inos
        asked.clear()
        assert await away(listed, directory) == inos
        assert asked == [1]  # opendir checks that the folder is readable
        assert [await away(listed, directory / "empty") for _ in range(2)] == [{}, {}]
        inos["new"] = names.make_file(b"new", b"1")
        assert await away(listed, directory) == inos


async def test_what_another_home_replaced_is_found_by_its_name(mounted: Mounted, names: MemoryNames) -> None:
    """The kernel knows a name's old inode for a while: whatever a program does with the name finds the new one."""

    def make(version: bytes) -> None:
        names.make_file(b"film", version * 9)
        folder = names.make_directory(b"season")
        names.make_file(b"episode", version * 9, folder)
        names.make_link(b"link", version)
        names.make_file(b"after " + version, b"")  # inode numbers are not used again

    def look(directory: Path) -> list[object]:
        film, episode = directory / "film", directory / "season" / "episode"
        return [
            film.stat().st_size,
            os.listxattr(film),
            os.access(film, os.R_OK),
            os.listdir(directory / "season"),
            episode.stat().st_size,
            os.readlink(directory / "link"),
            film.read_bytes(),
            episode.read_bytes(),
        ]

    make(b"1")
    async with mounted() as directory:
        before = await asyncio.to_thread(look, directory)
        names.remove(b"episode", names.lookup(ROOT_INO, b"season").ino)
        for name in (b"film", b"season", b"link"):
            names.remove(name)
        make(b"2")
        assert await asyncio.to_thread(look, directory) == [*before[:5], "2", b"2" * 9, b"2" * 9]
        names.remove(b"film")
        with pytest.raises(FileNotFoundError):
            await asyncio.to_thread((directory / "film").read_bytes)


async def test_a_replaced_folder_is_found_by_its_name_while_a_program_has_it_open(
    mounted: Mounted, names: MemoryNames
) -> None:
    """As when it becomes a DataStore. In one that was only removed, that program finds no such file."""
    old = names.make_directory(b"films")
    names.make_directory(b"kids", old)
    names.make_directory(b"gone")
    async with mounted() as directory:
        held = [await away(os.open, directory / path, os.O_RDONLY) for path in ("films", "films/kids", "gone")]
        try:
            names.remove(b"kids", old)
            names.remove(b"films")
            names.remove(b"gone")
            names.make_file(b"ponyo", b"a fish", names.make_directory(b"kids", names.make_directory(b"films")))
            assert await away(os.listdir, directory / "films/kids") == ["ponyo"]
            assert await errno_of(partial(os.stat, "file", dir_fd=held[2])) == errno.ENOENT
        finally:
            for number in held:
                await away(os.close, number)


async def test_the_kernel_keeps_pages_of_an_unchanged_content(
    mounted: Mounted, names: MemoryNames, sources: MemorySources
) -> None:
    names.make_file(b"film", pattern_bytes(1, 4 * MIB))
    async with mounted(cache_size_bytes=16 * MIB) as directory:
        await away((directory / "film").read_bytes)
        sources.failure = Corrupt("nobody may ask again")
        assert await away((directory / "film").read_bytes) == pattern_bytes(1, 4 * MIB)


async def test_the_kernel_asks_for_more_than_by_default(mounted: Mounted, names: MemoryNames, observer: object) -> None:
    names.make_file(b"film", pattern_bytes(1, 64 * MIB))
    async with mounted() as directory:
        await run("dd", f"if={directory}/film", "of=/dev/null", "bs=1M")
    ready, stopped = observer.named("mount.ready"), observer.named("mount.stopped")  # type: ignore[attr-defined]
    assert ready[0]["kernel_read_ahead"] is True
    assert stopped[0]["reads"] <= 64 * 4 + 16


async def test_unmounting_while_somebody_reads_ends_both(
    mounted: Mounted, names: MemoryNames, sources: MemorySources
) -> None:
    names.make_file(b"film", pattern_bytes(1, MIB))
    sources.gate.clear()
    async with mounted() as directory:
        reading = asyncio.create_task(away((directory / "film").read_bytes))
        await until(lambda: sources.fills)
    with pytest.raises(OSError):  # noqa: PT011
        await reading
    assert find_mount(directory) is None
    assert directory.stat().st_mode & 0o777 == 0, "unmounted looks broken, not empty"


async def test_unmounting_does_not_wait_for_a_home_that_is_away(
    mounted: Mounted, names: MemoryNames, sources: MemorySources, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Not even when the film was changed while its reader waits: the kernel forgets its pages only after the read."""
    ino = names.make_file(b"film", pattern_bytes(1, MIB))
    sources.failure = Unreachable("alice is away")
    changed: asyncio.Queue[None] = asyncio.Queue()
    forgetting = threading.Event()
    forget = pyfuse3.invalidate_inode

    def note(ino: int, attr_only: bool) -> None:
        forgetting.set()
        forget(ino, attr_only)

    async def changes() -> AsyncIterator[None]:
        while True:
            yield await changed.get()

    monkeypatch.setattr(pyfuse3, "invalidate_inode", note)
    async with mounted(changes=changes(), away_seconds=20.0) as directory:
        reading = asyncio.create_task(away((directory / "film").read_bytes))
        await until(lambda: sources.fills)
        names.replace_content(ino, pattern_bytes(2, MIB), version=2)
        changed.put_nowait(None)
        await until(forgetting.is_set)
        began = time.monotonic()
    assert time.monotonic() - began < 10
    with pytest.raises(OSError):  # noqa: PT011
        await reading


async def test_unmounted_from_outside_it_returns(
    need_fuse: None, names: MemoryNames, sources: MemorySources, tmp_path: Path
) -> None:
    names.make_file(b"film", b"12345")
    ready = asyncio.Event()
    running = asyncio.create_task(
        run_mount(Library(names, Sources(sources.open)), MountSettings(tmp_path), on_ready=ready.set)
    )
    await ready.wait()
    # another process holds the file: one that serves a mount must not fork with a file of it open (the child's
    # close would wait for the very process that waits for the child)
    code = "import sys; held = open(sys.argv[1]); print('open', flush=True); sys.stdin.read()"
    command = [sys.executable, "-c", code, str(tmp_path / "film")]
    holder = await away(partial(subprocess.Popen, command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
    assert await away(holder.stdout.readline) == b"open\n"
    with pytest.raises(Conflict, match="in use"):
        await away(unmount, tmp_path)
    await away(holder.communicate)
    await away(unmount, tmp_path)
    async with asyncio.timeout(20):
        await running


async def test_a_mountpoint_in_use_is_refused(mounted: Mounted, names: MemoryNames, sources: MemorySources) -> None:
    async with mounted() as directory:
        with pytest.raises(Misconfigured, match=r"mounted at .* already"):
            await run_mount(Library(names, Sources(sources.open)), MountSettings(directory))


async def test_impossible_settings_are_refused(tmp_path: Path, names: MemoryNames, sources: MemorySources) -> None:
    with pytest.raises(Misconfigured, match="--vfs-cache-max-size"):
        await run_mount(Library(names, Sources(sources.open)), MountSettings(tmp_path, cache_size_bytes=MIB))


async def test_a_dead_mount_is_cleaned_and_mounted_again(mounted: Mounted, names: MemoryNames, tmp_path: Path) -> None:
    """Killed with -9 while it serves: broken, not empty; the next mount clears it away by itself."""
    directory = tmp_path / "library"
    directory.mkdir()
    async with child_mount(directory) as child:
        assert await away(os.listdir, directory) == ["film"]
        child.kill()
        child.wait(10)
        assert await errno_of(os.listdir, directory) == errno.ENOTCONN
        names.make_file(b"other", b"12345")
        async with mounted() as again:
            assert again == directory
            assert await away(os.listdir, directory) == ["other"]


async def test_sigterm_unmounts_and_uvloop_serves(need_fuse: None, tmp_path: Path) -> None:
    async with child_mount(tmp_path, "--uvloop") as child:
        assert await away((tmp_path / "film").read_bytes) == pattern_bytes(1, 3 * MIB)
        child.terminate()
        assert await away(child.wait, 30) == 0
        assert find_mount(tmp_path) is None


@pytest.mark.long
async def test_readers_of_what_is_away_hold_up_no_other_and_can_be_killed(
    mounted: Mounted, names: MemoryNames, sources: MemorySources, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Twenty programs wait for films that nobody has just now; another file is read meanwhile, whole; those that wait
    die when they are killed, and who is left alone gets its film when the holder is back."""
    gone = [pattern_bytes(seed, 12 * MIB) for seed in range(20)]
    for number, film in enumerate(gone):
        names.make_file(b"gone-%d" % number, film)
    there = pattern_bytes(99, 30 * MIB)
    names.make_file(b"there", there)
    real = MemorySource.fill
    away_now = True

    async def fill(source: MemorySource, index: int, first: int, count: int, out: memoryview) -> None:
        if away_now and len(source._data) == 12 * MIB:
            raise Unreachable("the node is starting")
        await real(source, index, first, count, out)

    monkeypatch.setattr(MemorySource, "fill", fill)
    async with mounted(kernel_read_ahead_bytes=4 * MIB) as library:
        readers = [
            await asyncio.create_subprocess_exec(
                "sha256sum", library / f"gone-{number}", stdout=asyncio.subprocess.PIPE
            )
            for number in range(20)
        ]
        assert await away(lambda: (library / "there").read_bytes()) == there
        waiting = [reader for reader in readers if reader.returncode is None]
        for reader in waiting[::2]:
            reader.kill()
            async with asyncio.timeout(10):
                await reader.wait()
        away_now = False
        sums = {f"{sha256(film).hexdigest()}  {library}/gone-{number}\n" for number, film in enumerate(gone)}
        outputs = {(await reader.communicate())[0].decode() for reader in readers} - {""}
        assert outputs, "some waited, and got their films"
        assert outputs <= sums


@pytest.mark.long
async def test_readers_of_a_silent_home_hold_up_no_other(
    mounted: Mounted, names: MemoryNames, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They are more than the kernel's default of background requests, and than the cache has slots."""
    silent, there = pattern_bytes(1, 40 * MIB), pattern_bytes(2, 5 * MIB)
    names.make_file(b"silent", silent)
    names.make_file(b"there", there)
    real, asked, back = MemorySource.fill, [], asyncio.Event()

    async def fill(source: MemorySource, index: int, first: int, count: int, out: memoryview) -> None:
        if len(source._data) == len(silent):
            asked.append(index)
            await back.wait()
        await real(source, index, first, count, out)

    monkeypatch.setattr(MemorySource, "fill", fill)
    async with mounted(cache_size_bytes=16 * MIB) as library:
        await run("dd", f"if={library}/silent", "count=0")  # a first open waits for the pages that others are reading
        dd, places = ("dd", f"if={library}/silent", "bs=1", "count=9"), range(MIB, len(silent), 2 * MIB)
        readers = [await asyncio.create_subprocess_exec(*dd, f"skip={at}", stdout=subprocess.PIPE) for at in places]
        async with asyncio.timeout(10):
            await until(lambda: len(asked) >= len(readers))
            assert await away((library / "there").read_bytes) == there
        back.set()
        assert [(await reader.communicate())[0] for reader in readers] == [silent[at : at + 9] for at in places]


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
async def test_a_signal_ends_a_direct_read_of_what_is_away_and_no_other(
    mounted: Mounted, names: MemoryNames, monkeypatch: pytest.MonkeyPatch, number: int
) -> None:
    film = pattern_bytes(1, 12 * MIB)
    names.make_file(b"film", film)
    real, asked, away_now = MemorySource.fill, set(), True

    async def fill(source: MemorySource, index: int, first: int, count: int, out: memoryview) -> None:
        if away_now:
            asked.add(index)
            raise Unreachable("the node is starting")
        await real(source, index, first, count, out)

    monkeypatch.setattr(MemorySource, "fill", fill)
    async with mounted() as library:
        dd = "env", "--default-signal", "dd", f"if={library}/film", "iflag=direct", "bs=4K", "count=1"
        patient = await asyncio.create_subprocess_exec(*dd, stdout=asyncio.subprocess.PIPE)
        await until(lambda: 0 in asked)
        ended = await asyncio.create_subprocess_exec(*dd, "skip=3000")
        await until(lambda: len(asked) > 1)
        ended.send_signal(number)
        async with asyncio.timeout(10):
            assert await ended.wait() == -number
        away_now = False
        assert (await patient.communicate())[0] == film[: 4 * KIB]


@pytest.mark.parametrize("read", ["mapped[0]", "threading.Thread(target=mapped.read_byte).start()"])
async def test_a_program_that_waits_for_a_mapped_page_can_be_killed(
    mounted: Mounted, names: MemoryNames, sources: MemorySources, read: str
) -> None:
    names.make_file(b"film", pattern_bytes(1, 12 * MIB))
    sources.failure = Unreachable("the node is starting")
    program = f"""import mmap, os, sys, threading
mapped = mmap.mmap(os.open(sys.argv[1], os.O_RDONLY), 4096, prot=mmap.PROT_READ, offset={8 * MIB})
mapped.madvise(mmap.MADV_RANDOM)
{read}"""
    async with mounted() as library:
        reader = await asyncio.create_subprocess_exec(sys.executable, "-c", program, library / "film")
        await until(lambda: any(fill[0] for fill in sources.fills))
        reader.terminate()
        async with asyncio.timeout(10):
            assert await reader.wait() == -signal.SIGTERM


async def test_a_large_direct_read_waits_for_a_home_that_restarts(
    mounted: Mounted, names: MemoryNames, sources: MemorySources
) -> None:
    """The kernel splits it into requests that look like its read-ahead, but does not repeat those that fail."""
    film = pattern_bytes(1, 6 * MIB)
    names.make_file(b"film", film)
    sources.failure = Unreachable("the node is starting")
    async with mounted() as library:
        dd = "dd", f"if={library}/film", "iflag=direct", "bs=6M", "count=1"
        reader = await asyncio.create_subprocess_exec(*dd, stdout=asyncio.subprocess.PIPE)
        await until(lambda: sum(fill[:2] == (0, 0) for fill in sources.fills) > 3)
        sources.failure = None
        is_whole = (await reader.communicate())[0] == film
    assert is_whole


async def test_an_open_file_follows_a_change_that_keeps_size_and_date(mounted: Mounted, names: MemoryNames) -> None:
    """Tag editors and VeraCrypt change files so. The kernel sees no reason to drop its pages."""
    ino = names.make_file(b"song", b"old")
    async with mounted(names_timeout_seconds=0.0) as directory:
        held = await away(os.open, directory / "song", os.O_RDONLY)
        try:
            assert await away(os.pread, held, 3, 0) == b"old"
            names.replace_content(ino, b"new", version=0)
            await seen(lambda: os.pread(held, 3, 0) == b"new")
        finally:
            await away(os.close, held)
