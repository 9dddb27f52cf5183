"""Chooses the home that a file is read from, where several have it: the one whose first bytes are here first.

It is chosen when a program opens the file, and stays until the last one has closed it: two homes' files of one name and
size may still differ, and are never mixed. Some players open a film anew for every read. So the same home goes on for a
while, unless it does not answer.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from collective.catalog import VersionReference
from collective.core.bounded_map import BoundedMap
from collective.core.errors import CollectiveError
from collective.core.layout import SEGMENT_BYTES
from collective.mount.library_interface import OpenSource
from collective.mount.merged.tree import MOST_CHOSEN, MergedTree
from collective.net.racing import first_to_succeed

CHOICE_SECONDS = 5.0  # when no home has answered by then, the first one is waited for as for any file
KEPT_SECONDS = 600.0
SURE_SECONDS = 2.0  # a home that answered so lately is not asked again
HEAD_START_SECONDS = 1.0  # of the home that was chosen before


class NearestVersion:
    """`lies_here` tells whether a content lies on this home's own nodes."""

    def __init__(
        self, tree: MergedTree, open_source: OpenSource, lies_here: Callable[[VersionReference], bool]
    ) -> None:
        self._tree = tree
        self._open_source = open_source
        self._lies_here = lies_here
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
        """Returns the inode number when the first bytes are here. Raises: CollectiveError."""
        source = await self._open_source(reference)
        wanted = bytearray(min(SEGMENT_BYTES, source.layout.chunk_size(0)))
        await source.fill(0, 0, 1, memoryview(wanted))
        return ino
