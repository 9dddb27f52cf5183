"""Changes reach the kernel whatever becomes of whoever announces them."""

import asyncio
import threading
from collections.abc import AsyncIterator

import pytest
from memory_library import ROOT_INO, MemoryNames, until

from collective.core.observe import SILENT
from collective.core.tasks import end_all
from collective.mount.files.kernel_cache import Invalidation, KernelCache
from collective.mount.kernel import cache_invalidation


async def announced_once() -> AsyncIterator[None]:
    yield None
    raise ConnectionError("the announcer died")


async def test_a_lost_announcer_is_told_and_the_counter_asked_instead(
    names: MemoryNames, observer: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cache_invalidation, "CHANGE_POLL_SECONDS", 0.0)
    ino = names.make_file(b"film", b"1")
    cache = KernelCache(names, 3600.0)
    cache.add(names.get(ino), asyncio.get_running_loop().time(), ROOT_INO, b"film")
    notes: list[Invalidation] = []
    following = asyncio.create_task(
        cache_invalidation.Invalidator(cache, notes.append, observer).follow_changes(names, announced_once())  # type: ignore[arg-type]
    )
    await until(lambda: observer.named("mount.changes_lost"))  # type: ignore[attr-defined]
    names.remove(b"film")
    await until(lambda: len(notes) == 2)
    assert notes == [Invalidation(ino), Invalidation(ROOT_INO, b"film")]
    following.cancel()
    await asyncio.wait({following})
    assert following.cancelled()


async def test_a_note_that_waits_for_a_silent_home_holds_up_no_other(
    names: MemoryNames, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Neither one of its own batch, nor one of a later change."""
    monkeypatch.setattr(cache_invalidation, "BATCH_SECONDS", 0.01)
    silent, beside, later = map(Invalidation, (2, 3, 4))
    back, notes = threading.Event(), []

    def note(stale: Invalidation) -> None:
        if stale == silent:
            back.wait(5)
        notes.append(stale)

    invalidator = cache_invalidation.Invalidator(KernelCache(names, 5.0), note, SILENT)
    following = asyncio.create_task(invalidator.follow_open_files([[later], [silent, beside]].pop))
    invalidator._changed.set()
    await until(lambda: beside in notes)
    invalidator._changed.set()
    await until(lambda: later in notes)
    await end_all([following])
    assert silent not in notes
    back.set()
    await invalidator.stop()
    assert silent in notes
