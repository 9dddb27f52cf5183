"""A spool reads like the list of its items, and keeps few of them in memory."""

import os
import tracemalloc
from pathlib import Path

import pytest

from collective.core.spool import PAGE_ITEMS, Spool


@pytest.mark.parametrize("count", [0, 1, PAGE_ITEMS, PAGE_ITEMS + 1, 3 * PAGE_ITEMS])
@pytest.mark.parametrize("folder", [".", "missing"])
def test_it_reads_like_a_list(tmp_path: Path, folder: str, count: int) -> None:
    spool, items = Spool(tmp_path / folder, range(count)), list(range(count))
    assert (len(spool), list(spool), list(reversed(spool))) == (count, items, items[::-1])
    assert spool[PAGE_ITEMS - 2 : PAGE_ITEMS + 2] == items[PAGE_ITEMS - 2 : PAGE_ITEMS + 2]
    assert not list(tmp_path.iterdir())


def test_a_disk_that_is_full_for_a_while_loses_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    spool, write = Spool(tmp_path, range(2000)), os.pwrite
    with monkeypatch.context() as patch:
        patch.setattr(os, "pwrite", lambda descriptor, data, at: write(descriptor, data[:10], at))
        spool.extend(range(2000, 4000))
    spool.extend(range(4000, 6000))
    assert list(spool) == list(range(6000))


def test_memory_does_not_grow_with_the_items(tmp_path: Path) -> None:
    tracemalloc.start()
    try:
        size_bytes = sum(map(len, Spool(tmp_path, (bytes(500) for _ in range(30 * PAGE_ITEMS)))))
        assert tracemalloc.get_traced_memory()[1] < size_bytes / 4
    finally:
        tracemalloc.stop()
