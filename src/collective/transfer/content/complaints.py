"""Reports chunks that did not verify to their holders: a broken one is replaced there."""

from __future__ import annotations

from collective.core.errors import CollectiveError
from collective.core.layout import ENCRYPTED_SEGMENT_BYTES
from collective.core.observe import Observer
from collective.core.tasks import Tasks
from collective.transfer.content.holder import Holder
from collective.transfer.content.segment_runs import WantedRun

PATIENCE_SECONDS = 2.0  # a reader that is done waits so long for a holder to look at its disk


class Complaints:
    """Those of one reader, each made once."""

    def __init__(self, observer: Observer) -> None:
        self._observer = observer
        self._made: set[tuple[str, bytes]] = set()
        self._under_way = Tasks()

    def make(self, holder: Holder, wanted: WantedRun) -> None:
        """Have the holder check that chunk, in the background."""
        key = (holder.domain, wanted.chunk_id)
        if key not in self._made:
            self._made.add(key)
            self._under_way.start(self._ask_to_check(holder, wanted))

    @property
    def is_idle(self) -> bool:
        """Whether none is under way."""
        return not self._under_way

    async def close(self) -> None:
        """Break off what takes too long."""
        await self._under_way.ended(PATIENCE_SECONDS)
        await self._under_way.cancel()

    async def _ask_to_check(self, holder: Holder, wanted: WantedRun) -> None:
        buffer = memoryview(bytearray(ENCRYPTED_SEGMENT_BYTES))
        try:
            await holder.read(wanted.chunk_id, wanted.page_index, wanted.page, 0, 1, buffer, hashes=False, check=True)
        except CollectiveError as error:
            self._observer.info("fetch.holder_checked", holder=holder.domain, outcome=error.message)
