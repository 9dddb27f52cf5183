"""A folder in memory for databases, whose every write is synced: for tests that are not about that. And the
size of objects."""

import gc
import os
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

MEMORY = "/dev/shm"


def has_memory() -> bool:
    return os.access(MEMORY, os.W_OK)


@contextmanager
def folder_in_memory(otherwise: Path) -> Iterator[Path]:
    """A new folder, or `otherwise` on a machine without such a place."""
    if not has_memory():
        yield otherwise
        return
    with tempfile.TemporaryDirectory(dir=MEMORY) as folder:
        yield Path(folder)


def held_bytes(*objects: object) -> int:
    """The size of these objects and of all that they refer to, without classes and functions."""
    sizes: dict[int, int] = {}
    waiting = [*objects]
    while waiting:
        if id(one := waiting.pop()) not in sizes and not callable(one):
            sizes[id(one)] = sys.getsizeof(one)
            waiting += gc.get_referents(one)
    return sum(sizes.values())


@pytest.fixture
def tmp_path(tmp_path: Path) -> Iterator[Path]:
    """Takes the place of pytest's own where it is imported: a federation is made in 0.10 s, and in 0.16 s on a disk."""
    with folder_in_memory(tmp_path) as folder:
        yield folder
