"""Reports chunks that did not verify to their holders: a broken one is replaced there."""

from __future__ import annotations

from collective.core.errors import CollectiveError
from collective.core.observe import Observer
from collective.core.tasks import Tasks
from collective.transfer.content.holder import Holder

PATIENCE_SECONDS = 2.0  # a reader that is done waits so long for a holder to look at its disk


class Complaints:
    """Those of one reader, each made once unless it fails or the chunk was broken: then it may be needed again."""

    def __init__(self, observer: Observer) -> None:
        self._observer = observer
        self._made: set[tuple[str, bytes]] = set()
        self._under_way = Tasks()

    def make(self, holder: Holder, chunk_id: bytes, page_index: int, page: bytes) -> None:
        """Have the holder check that chunk, in the background."""
        key = (holder.domain, chunk_id)
        if key not in self._made:
            self._made.add(key)
            self._under_way.start(self._ask_to_check(holder, chunk_id, page_index, page))

    @property
    def is_idle(self) -> bool:
        """Whether none is under way."""
        return not self._under_way

    async def close(self) -> None:
        """Break off what takes too long."""
        await self._under_way.ended(PATIENCE_SECONDS)
        await self._under_way.cancel()

    async def _ask_to_check(self, holder: Holder, chunk_id: bytes, page_index: int, page: bytes) -> None:
        try:
            await holder.check(chunk_id, page_index, page)
        except CollectiveError as error:
            self._made.discard((holder.domain, chunk_id))
            self._observer.info("fetch.holder_checked", holder=holder.domain, outcome=error.message)
