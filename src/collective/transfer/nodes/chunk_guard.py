"""Prevents that a chunk is deleted while a new content begins to need it.

A content may list chunks that are on a node already and were not sent again, also some that nothing needs any more and
that are about to be deleted. So code that commits, queues or acknowledges a content first registers its chunks here,
and only then asks the nodes for them; missing ones are sent again. A round of deletion skips every chunk that was
registered at any time during it.

    registered --no deletion in flight--> looked up on the nodes --there--> in the catalogue, seen by the next round
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager


class ChunkGuard:
    """One for all of a home's nodes. On the event loop; `is_kept` also from threads."""

    def __init__(self) -> None:
        self._deleting = asyncio.Lock()
        self._needed: Counter[bytes] = Counter()
        self._since: set[bytes] | None = None  # registered at any time during the current round

    @asynccontextmanager
    async def needing(self, chunk_ids: Iterable[bytes]) -> AsyncIterator[None]:
        """Protect these chunks from deletion during the block. By its end the catalogue must refer to them."""
        ids = set(chunk_ids)
        self.keep_on(ids)
        try:
            if self._deleting.locked():
                async with self._deleting:  # let a deletion in flight finish before the nodes are asked
                    pass
            yield
        finally:
            self._needed.subtract(ids)
            for id_ in ids:
                if not self._needed[id_]:
                    del self._needed[id_]

    def keep_on(self, chunk_ids: Iterable[bytes]) -> None:
        """Protect these chunks until this process ends: the entry that refers to them may arrive much later."""
        ids = set(chunk_ids)
        self._needed.update(ids)
        if self._since is not None:
            self._since |= ids

    @asynccontextmanager
    async def round(self) -> AsyncIterator[None]:
        """A round of deletion, one at a time. It skips the chunks that are registered at any time during the block."""
        self._since = set(self._needed)
        try:
            yield
        finally:
            self._since = None

    def is_kept(self, chunk_id: bytes) -> bool:
        """Whether the current round must skip a chunk; True outside a round."""
        return self._since is None or chunk_id in self._since

    @asynccontextmanager
    async def deleting(self, chunk_ids: Iterable[bytes]) -> AsyncIterator[list[bytes]]:
        """Yield the chunks that may be deleted; `needing` waits until the block ends. Use it within a round."""
        async with self._deleting:
            yield [id_ for id_ in chunk_ids if not self.is_kept(id_)]
