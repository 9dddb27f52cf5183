"""Chooses the home that a file is read from, where several have it: the one that answers first.

The home is chosen when a program opens the file, and stays until the last close: two homes' files of one name and size
may still differ, and are never mixed. Some players reopen a film for every read, so the same home is preferred for a
while, unless it does not answer. So is a home whose file is partly in the disk cache.

The kernel keeps a file open while its read-ahead waits, even after the player has ended. So after a failed read the
home is chosen again for an open file too, and further opens get another inode.
"""

import asyncio
import errno
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

from collective.catalog import VersionReference
from collective.core.bounded_map import BoundedMap
from collective.core.errors import CollectiveError
from collective.mount.merged.tree import MOST_CHOSEN, MergedTree
from collective.net.racing import first_to_succeed

CHOICE_SECONDS = 5.0  # when no home has answered by then, the first one is waited for as for any file
KEPT_SECONDS = 600.0
SURE_SECONDS = 2.0  # a home that answered so lately is not asked again
HEAD_START_SECONDS = 1.0  # of the home that was chosen before


class NearestVersion:
    """`lies_here` tells whether a content lies on this home's own nodes, `cache_rank` how much of it the disk cache has
    (0: none), `has_failed` whether a read failed. `probe` raises a CollectiveError if it cannot be played now."""

    def __init__(
        self,
        tree: MergedTree,
        probe: Callable[[VersionReference], Awaitable[None]],
        lies_here: Callable[[VersionReference], bool],
        cache_rank: Callable[[VersionReference], Awaitable[int]],
        has_failed: Callable[[VersionReference], bool],
    ) -> None:
        self._tree = tree
        self._probe = probe
        self._lies_here = lies_here
        self._cache_rank = cache_rank
        self._has_failed = has_failed
        self._choosing: dict[int, asyncio.Task[None]] = {}
        self._opened = BoundedMap[int, float](MOST_CHOSEN)  # when a home was chosen for a file, monotonic

    async def choose(self, ino: int) -> None:
        """Before a file is opened. Raises: OSError (ESTALE), upon which the kernel looks the name up again."""
        choosing = self._choosing.get(ino)
        if choosing is None:
            choosing = self._choosing[ino] = asyncio.create_task(self._choose(ino))
            choosing.add_done_callback(lambda task: self._choosing.pop(ino, None))
        await asyncio.wait({choosing})
        if ino in self._tree.superseded:
            raise OSError(errno.ESTALE, "the name stands for another home's file")

    async def _choose(self, ino: int) -> None:
        with suppress(CollectiveError, TimeoutError):
            versions = self._tree.versions(ino)
            if not versions:
                return
            now, opened = asyncio.get_running_loop().time(), self._tree.open_as(ino)
            before = opened or self._tree.chosen(ino)
            unused_seconds = now - self._opened.get(ino, -KEPT_SECONDS)
            head_start = HEAD_START_SECONDS
            if not opened and (before not in versions or unused_seconds >= KEPT_SECONDS):
                here = [one for one in versions if self._lies_here(versions[one])]
                before = here[0] if here else await self._best_cached(versions)
                head_start = CHOICE_SECONDS if here else head_start if before else 0.0  # an own disk may be spinning up
                if before is not None:
                    self._tree.choose(ino, before)  # also if no home answers
            elif (opened or unused_seconds < SURE_SECONDS) and not (
                before in versions and self._has_failed(versions[before])
            ):
                return
            in_order = sorted(versions, key=lambda one: one != before)
            attempts = [partial(self._try, one, versions[one]) for one in in_order]
            async with asyncio.timeout(CHOICE_SECONDS):
                self._tree.choose(ino, await first_to_succeed(attempts, lambda late: None, head_start))
            self._opened[ino] = now

    async def _best_cached(self, versions: dict[int, VersionReference]) -> int | None:
        ranks = {one: rank for one in versions if (rank := await self._cache_rank(versions[one]))}
        return max(ranks, key=ranks.__getitem__, default=None)

    async def _try(self, ino: int, reference: VersionReference) -> int:
        await self._probe(reference)
        return ino
