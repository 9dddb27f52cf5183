"""Chooses the home that a file is read from, where several have it: the one that answers first.

It is chosen when a program opens the file, and stays until the last one has closed it: two homes' files of one name and
size may still differ, and are never mixed. Some players open a film anew for every read. So the same home goes on for a
while, unless it does not answer. So does the home whose file is partly in the disk cache.
"""

from __future__ import annotations

import asyncio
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
    """`lies_here` tells whether a content lies on this home's own nodes, `is_cached` whether the disk cache has a part
    of it. `probe` raises a CollectiveError if it cannot be played now."""

    def __init__(
        self,
        tree: MergedTree,
        probe: Callable[[VersionReference], Awaitable[None]],
        lies_here: Callable[[VersionReference], bool],
        is_cached: Callable[[VersionReference], bool],
    ) -> None:
        self._tree = tree
        self._probe = probe
        self._lies_here = lies_here
        self._is_cached = is_cached
        self._choosing: dict[int, asyncio.Task[None]] = {}
        self._opened = BoundedMap[int, float](MOST_CHOSEN)  # when a home was chosen for a file, monotonic

    async def choose(self, ino: int) -> None:
        """Before a file is opened that no program has open; never raises."""
        choosing = self._choosing.get(ino)
        if choosing is None:
            choosing = self._choosing[ino] = asyncio.create_task(self._choose(ino))
            choosing.add_done_callback(lambda task: self._choosing.pop(ino, None))
        await asyncio.wait({choosing})

    async def _choose(self, ino: int) -> None:
        with suppress(CollectiveError, TimeoutError):
            versions = self._tree.versions(ino)
            if not versions:
                return
            now, before = asyncio.get_running_loop().time(), self._tree.chosen(ino)
            unused_seconds = now - self._opened.get(ino, -KEPT_SECONDS)
            if before not in versions or unused_seconds >= KEPT_SECONDS:
                before = next((one for one, reference in versions.items() if self._lies_here(reference)), None)
                if before is not None:
                    self._choose_now(ino, before, now)
                    return
                before = next((one for one, reference in versions.items() if self._is_cached(reference)), None)
                if before is not None:
                    self._tree.choose(ino, before)  # also if no home answers
            elif unused_seconds < SURE_SECONDS:
                return
            in_order = sorted(versions, key=lambda one: one != before)
            attempts = [partial(self._try, one, versions[one]) for one in in_order]
            head_start = HEAD_START_SECONDS if before is not None else 0.0
            async with asyncio.timeout(CHOICE_SECONDS):
                self._choose_now(ino, await first_to_succeed(attempts, lambda late: None, head_start), now)

    def _choose_now(self, ino: int, chosen: int, now: float) -> None:
        self._tree.choose(ino, chosen)
        self._opened[ino] = now

    async def _try(self, ino: int, reference: VersionReference) -> int:
        await self._probe(reference)
        return ino
