"""Prevents that a chunk is deleted while a new content begins to need it.

A content may list chunks that are on a node already and were not sent again, also some that nothing needs any more and
that are about to be deleted. So a process that commits, queues or states a content names its chunks here first, and
asks the nodes for them after that; what is missing is sent again. A round of deletion passes over what was named since
it began.

    named --nothing is being deleted--> asked for at the nodes --there--> in the catalogue, found by the next round
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager


class ChunkGuard:
    """One for all of a home's nodes. On the event loop; `is_kept` also from threads."""

    def __init__(self) -> None:
        self._deleting = asyncio.Lock()
        self._needed: Counter[bytes] = Counter()
        self._since: set[bytes] | None = None  # named since the round under way began

    @asynccontextmanager
    async def needing(self, chunk_ids: Iterable[bytes]) -> AsyncIterator[None]:
        """Nothing deletes these chunks until the catalogue shows who needs them, which it does when the block ends."""
        ids = set(chunk_ids)
        self.keep_on(ids)
        try:
            if self._deleting.locked():
                async with self._deleting:  # what is on its way to a node now is gone before the nodes are asked
                    pass
            yield
        finally:
            self._needed.subtract(ids)
            for id_ in ids:
                if not self._needed[id_]:
                    del self._needed[id_]

    def keep_on(self, chunk_ids: Iterable[bytes]) -> None:
        """Nothing deletes these chunks as long as this process runs: who needs them may show much later."""
        ids = set(chunk_ids)
        self._needed.update(ids)
        if self._since is not None:
            self._since |= ids

    @asynccontextmanager
    async def round(self) -> AsyncIterator[None]:
        """What is named from now on is passed over until the block ends. One at a time."""
        self._since = set(self._needed)
        try:
            yield
        finally:
            self._since = None

    def is_kept(self, chunk_id: bytes) -> bool:
        """Whether the round under way passes over a chunk."""
        return self._since is None or chunk_id in self._since

    @asynccontextmanager
    async def deleting(self, chunk_ids: Iterable[bytes]) -> AsyncIterator[list[bytes]]:
        """Those that may go; no process begins to need one of them before the block ends. Within a round."""
        async with self._deleting:
            yield [id_ for id_ in chunk_ids if not self.is_kept(id_)]
