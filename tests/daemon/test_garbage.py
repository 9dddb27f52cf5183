"""Few objects that keep much memory are collected before there are many."""

import gc
import weakref
from collections.abc import Iterator

import pytest

from collective.core.sizes import MIB
from collective.daemon.garbage import GROWTH_BYTES, GrowthWatch


class Failure:
    """Refers to itself."""

    def __init__(self) -> None:
        self.itself = self


@pytest.fixture
def no_collector() -> Iterator[None]:
    gc.collect()
    gc.disable()
    yield
    gc.enable()


def test_what_grown_memory_keeps_is_collected(monkeypatch: pytest.MonkeyPatch, no_collector: None) -> None:
    """Counted from where the process was smallest, and again from what is left."""
    size = 300 * MIB
    monkeypatch.setattr(GrowthWatch, "_resident_bytes", lambda watch: size)
    watch = GrowthWatch()
    for size, is_collected in [
        (200 * MIB, False),
        (200 * MIB + GROWTH_BYTES, False),
        (201 * MIB + GROWTH_BYTES, True),
        (300 * MIB + GROWTH_BYTES, False),
        (202 * MIB + 2 * GROWTH_BYTES, True),
    ]:
        kept = weakref.ref(Failure())
        watch.look()
        assert (kept() is None) == is_collected, size // MIB
    watch.close()


@pytest.mark.parametrize(("blocks", "growth"), [(1, 5 * MIB), (10**9, 5 * MIB), (1, -5 * MIB)])
def test_garbage_is_collected_at_rest(
    monkeypatch: pytest.MonkeyPatch, no_collector: None, blocks: int, growth: int
) -> None:
    """After it grew or shrank. A process with very many objects examines the new ones alone."""
    size = 100 * MIB
    monkeypatch.setattr(GrowthWatch, "_resident_bytes", lambda watch: size)
    monkeypatch.setattr("sys.getallocatedblocks", lambda: blocks)
    watch, in_use = GrowthWatch(), [Failure()]
    watch.rest()
    old, new = weakref.ref(in_use.pop()), weakref.ref(Failure())
    watch.rest()
    assert new() is not None
    size += growth
    watch.rest()
    assert new() is None
    assert (old() is None) == (blocks == 1)
    watch.close()


def test_free_memory_goes_back_at_rest() -> None:
    """What glibc kept; the second time there is none."""
    watch = GrowthWatch()
    watch.rest()
    before = watch._resident_bytes()
    blocks = [bytearray(100_000) for _ in range(600)]
    last = bytearray(100_000)  # without it the memory above the others would go back by itself
    assert watch._resident_bytes() > before + 50 * MIB
    blocks.clear()
    watch.rest()
    assert watch._resident_bytes() < before + 10 * MIB
    assert last
    watch.close()


def test_the_memory_of_this_process() -> None:
    watch = GrowthWatch()
    assert 5 * MIB < watch._resident_bytes() < 100_000 * MIB
    watch.close()
