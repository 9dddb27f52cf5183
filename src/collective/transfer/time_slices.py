"""Cuts long work into slices, so that users' changes get the catalogue's one writer thread in between."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TypeVar

from collective.catalog import Write

Item = TypeVar("Item")


async def in_slices(write: Write, steps: Iterator[None]) -> None:
    """Take every step in a turn of its own. Raises: what a step raises."""

    def step() -> bool:
        return next(steps, False) is None

    while await write(step):
        continue


def by_count(items: Sequence[Item], most: int) -> Iterator[list[Item]]:
    """The items in order, in batches of up to `most`."""
    return (list(items[start : start + most]) for start in range(0, len(items), most))


def by_size(
    items: Iterable[Item], size_of: Callable[[Item], int], limit_bytes: int, most: int | None = None
) -> Iterator[list[Item]]:
    """The items in order, in batches of up to `limit_bytes` and `most` items. A larger item is a batch by itself."""
    batch: list[Item] = []
    size_bytes = 0
    for item in items:
        more_bytes = size_of(item)
        if batch and (len(batch) == most or size_bytes + more_bytes > limit_bytes):
            yield batch
            batch, size_bytes = [], 0
        batch.append(item)
        size_bytes += more_bytes
    if batch:
        yield batch
