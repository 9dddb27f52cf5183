"""A program that opens a file after a change elsewhere gets neither old pages nor the old size from the kernel."""

import asyncio
import os
import threading
from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest
from memory_library import ROOT_INO, until

from collective.core.layout import INLINE_LIMIT_BYTES
from collective.mount.files import open_files
from collective.mount.files.file_system import FileSystem
from collective.mount.files.kernel_cache import Invalidation, KernelCache
from collective.mount.files.open_files import OpenFiles
from collective.mount.kernel import cache_invalidation
from collective.mount.kernel.cache_invalidation import COMPARISONS_PER_TURN, Invalidator


@pytest.fixture
async def mount(names):
    """The kernel has cached a file. `notes` are the invalidations that it gets."""
    ino, notes, cache = names.make_file(b"a", b"old"), [], KernelCache(names, 5.0)
    invalidator = Invalidator(cache, notes.append, None)
    files = OpenFiles(names, None)
    files.invalidate, files.invalidations_of = invalidator.invalidate, invalidator.under_way
    system = FileSystem(names, files, cache, lambda: 0.0, None, None)
    system.lookup(ROOT_INO, b"a")
    return SimpleNamespace(
        ino=ino,
        notes=notes,
        cache=cache,
        invalidator=invalidator,
        files=files,
        release=system.release,
        getattr=lambda: system.getattr(ino),
        open=lambda: system.open(ino, os.O_RDONLY),
        change=lambda: names.replace_content(ino, b"longer", version=2),
    )


async def test_opens_drop_pages_until_one_of_them_has_finished(mount):
    earlier = await mount.open()
    mount.change()
    first, second = await mount.open(), await mount.open()
    mount.files.flush(earlier.handle)
    assert [first.keep_cache, second.keep_cache, (await mount.open()).keep_cache] == [False] * 3
    assert await mount.files.read(second.handle, 0, 9) == b"longer"
    assert (await mount.open()).keep_cache


async def test_no_open_drops_pages_of_a_file_that_cannot_have_old_ones(mount):
    assert [(await mount.open()).keep_cache for _ in range(2)] == [True, True]


async def test_a_file_whose_content_is_forgotten_may_have_old_pages(names, monkeypatch):
    monkeypatch.setattr(open_files, "REMEMBERED_INODES", 1)
    files = OpenFiles(names, None)
    first, second = (names.get(names.make_file(name, b"old")) for name in (b"a", b"b"))
    for node in first, second:
        files.release(files.open(node, os.O_RDONLY).handle)
        files.invalidate_pages(node.ino)
    assert not files.open(first, os.O_RDONLY).keep_cache


@pytest.mark.parametrize("before", ["stat", "listing", "rename", "xattr"])
async def test_the_old_size_is_invalidated_whatever_came_before_the_open(mount, names, before):
    mount.change()
    match before:
        case "stat":
            mount.cache.add(names.get(mount.ino), 0.0)
        case "listing":
            mount.cache.add_entries([(1, b"a", names.get(mount.ino))], 0.0, ROOT_INO)
        case "rename":
            mount.cache.renamed((ROOT_INO, b"a"), (ROOT_INO, b"a"), 0.0, exchanged=False)
        case "xattr":
            mount.cache.ctime_changed_here(mount.ino)
    await mount.open()
    assert mount.notes == [Invalidation(mount.ino, attributes_only=True)]


async def test_one_invalidation_serves_all_opens_and_none_follows(mount, names):
    await mount.open()
    names.replace_content(mount.ino, b"x", version=2)
    await asyncio.gather(mount.open(), mount.open(), mount.open())
    assert not any([*mount.cache.stale(0.0), *mount.files.stale()])
    mount.cache.add(names.get(mount.ino), 0.0)
    await mount.open()
    assert mount.notes == [Invalidation(mount.ino, attributes_only=True)]


async def test_an_open_waits_for_an_invalidation_that_is_still_being_batched(mount):
    mount.change()
    found = [*mount.cache.stale(0.0), *[None] * 3 * COMPARISONS_PER_TURN]
    await asyncio.gather(mount.invalidator._invalidate_stale(found), mount.open())
    assert mount.notes == [Invalidation(mount.ino)]


async def test_a_removed_file_does_not_pass_its_size_on_with_its_number(mount, names):
    await mount.open()
    names.remove(b"a")
    await mount.invalidator._invalidate_stale(mount.cache.stale(0.0))
    assert mount.cache.stale_attributes(mount.getattr()._replace(size_bytes=9))


async def test_an_open_file_grows_only_after_its_padded_page_is_dropped(mount):
    await mount.open()
    mount.change()
    assert mount.getattr().size_bytes == len(b"old")
    await mount.open()
    assert mount.notes[:2] == [Invalidation(mount.ino), Invalidation(mount.ino, attributes_only=True)]
    assert mount.getattr().size_bytes == len(b"longer")


async def test_an_idle_reader_finds_the_new_size_at_its_first_call(mount):
    await mount.open()
    mount.change()
    await mount.invalidator._invalidate_stale(mount.files.stale())
    await until(lambda: len(mount.notes) == 2)
    assert mount.getattr().size_bytes == len(b"longer")


async def test_pages_stay_after_an_open_that_read_nothing(mount):
    await mount.open()
    mount.release((await mount.open()).handle)
    assert (await mount.open()).keep_cache


async def test_pages_of_a_silent_home_delay_no_open_of_another_file(mount, monkeypatch):
    monkeypatch.setattr(cache_invalidation, "BATCH_SECONDS", 0.0)
    back, silent = threading.Event(), Invalidation(mount.ino + 1)
    mount.invalidator.note = lambda stale: stale == silent and back.wait(10)
    stuck = [asyncio.create_task(mount.invalidator.invalidate(silent, Invalidation(mount.ino))) for _ in range(20)]
    mount.change()
    await asyncio.create_task(mount.open())
    assert not mount.invalidator.under_way(mount.ino)
    assert not any(batch.done() for batch in stuck)
    back.set()
    await asyncio.gather(*stuck)


async def test_an_open_does_not_wait_until_a_file_stops_growing(mount, names):
    sizes = list(range(99, 9, -1))

    async def grow(stale):
        await asyncio.sleep(0)
        if sizes:
            names.replace_content(mount.ino, bytes(sizes.pop()), version=2)
            mount.getattr()

    await mount.open()
    mount.files.invalidate = grow
    mount.change()
    await mount.open()
    assert sizes
    await until(lambda: mount.getattr().size_bytes == 99)


async def test_a_lock_keeps_the_content_that_has_the_withheld_size(mount):
    reader = await mount.open()
    mount.change()
    size_bytes = mount.getattr().size_bytes
    mount.files.is_locked = lambda ino: True
    assert await mount.files.read(reader.handle, 0, size_bytes) == b"old"
    await mount.files.stop()


async def test_growth_is_withheld_again_after_the_last_writer(mount, names):
    await mount.open()
    writer = mount.files.open(names.get(mount.ino), os.O_RDWR)
    mount.change()
    mount.release(writer.handle)
    names.replace_content(mount.ino, b"longer still", version=3)
    assert mount.getattr().size_bytes == len(b"longer")
    await mount.files.stop()


async def test_an_open_file_s_content_is_looked_up_only_when_its_version_changes(names):
    """A torrent client has thousands open, and each is compared after every change of the library."""
    ino, files = names.make_file(b"a", bytes(INLINE_LIMIT_BYTES + 1)), OpenFiles(names, Mock())
    files.open(names.get(ino), os.O_RDONLY)
    with patch.object(names, "content", wraps=names.content) as asked:
        assert not any(files.stale())
    assert not asked.called
    names.replace_content(ino, bytes(INLINE_LIMIT_BYTES + 1), version=2)
    assert [*files.stale()] == [Invalidation(ino)]
    assert not any(files.stale())


async def test_a_mount_that_stops_sends_no_invalidation(mount):
    await mount.open()
    await mount.files.stop()
    mount.change()
    await until(lambda: mount.getattr().size_bytes == len(b"longer"))
    assert not mount.notes


async def test_a_file_that_is_removed_while_its_size_is_withheld_does_not_shrink(mount, names):
    await mount.open()
    mount.change()
    assert not any(mount.files.stale())
    await until(lambda: len(mount.notes) == 2)
    names.replace_content(mount.ino, b"longer still", version=3)
    shown_bytes = mount.getattr().size_bytes
    names.remove(b"a")
    assert mount.getattr().size_bytes >= shown_bytes
    await mount.files.stop()
