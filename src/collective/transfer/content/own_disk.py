"""Reads chunks from this machine's own disks while this home's coordinator and node are stopped.

The node is asked first, since it knows what is broken and has the files open. When it does not answer the disk is read,
and for a moment the node is not asked again. When no disk here has the chunk, the node's error counts.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from collective.chunks import DiskReader
from collective.core.clock import Clock
from collective.core.errors import CollectiveError, NotFound, Unreachable
from collective.core.layout import encrypted_size
from collective.transfer.content.segment_runs import WantedRun

NOT_ASKED_SECONDS = 1.0  # at least: to ask a node that is stopped takes longer than to read its disk
ASKING_SHARE = 20  # one part in so many of a film's time: a suspended coordinator or node takes seconds to fail


class OwnDisk:
    """One for each process. `disks` None: read nothing but through the node."""

    def __init__(self, disks: DiskReader | None, clock: Clock) -> None:
        self._disks = disks
        self._clock = clock
        self._ask_again = float("-inf")

    async def read(
        self,
        ask_node: Callable[[], Awaitable[tuple[int, int]]],
        may_read: Callable[[], bool],
        wanted: WantedRun,
        into: memoryview,
        *,
        hashes: bool,
    ) -> tuple[int, int]:
        """As `Holder.read`, which `ask_node` calls. `may_read`: whether this home may read the DataStore."""
        if self._clock.monotonic() < self._ask_again and may_read():
            try:
                return await self._read(wanted, into, hashes=hashes)
            except NotFound:  # another node of this home has it
                return await ask_node()
        asked = self._clock.monotonic()
        try:
            return await ask_node()
        except Unreachable as error:
            if self._disks is None or not may_read():
                raise
            try:
                found = await self._read(wanted, into, hashes=hashes)
            except CollectiveError:
                raise error from None
            now = self._clock.monotonic()
            self._ask_again = now + max(NOT_ASKED_SECONDS, ASKING_SHARE * (now - asked))
            return found

    async def _read(self, wanted: WantedRun, into: memoryview, *, hashes: bool) -> tuple[int, int]:
        assert self._disks is not None
        size = encrypted_size(wanted.size_bytes)
        return await asyncio.to_thread(
            self._disks.read, wanted.chunk_id, size, wanted.first, wanted.count, into, hashes=hashes
        )
