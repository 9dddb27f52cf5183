"""Cuts long work into slices, so that users' changes get the catalogue's one writer thread in between."""

from collections.abc import Iterator, Sequence

from collective.catalog import Write


async def in_slices(write: Write, steps: Iterator[None]) -> None:
    """Take every step in a turn of its own. Raises: what a step raises."""

    def step() -> bool:
        return next(steps, False) is None

    while await write(step):
        continue


def by_count[Item](items: Sequence[Item], most: int) -> Iterator[list[Item]]:
    """The items in order, in batches of up to `most`."""
    return (list(items[start : start + most]) for start in range(0, len(items), most))
