"""The disks of simulated homes, and what looks after them: deletion, copies, repair. The product's code over a dict.

A disk outlives its home's coordinator and database, and holds ids alone. Copies do not travel over the wire of the
simulation: who may reach whom decides, and the receiving home's own service states them.
"""

import asyncio
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from collective.catalog import holdings
from collective.core.errors import CollectiveError, Unreachable
from collective.transfer.deletion.rounds import Deletion
from collective.transfer.feeds.page_recovery import PageRecovery
from collective.transfer.nodes.chunk_lists import chunks_of_pages
from collective.transfer.nodes.record import EmbeddedNode, NodeRecord
from collective.transfer.replicas.chunk_repair import ChunkRepair
from collective.transfer.replicas.receiver import ReplicaReceiver
from collective.wire import control_pb2, lane_pb2

if TYPE_CHECKING:
    from simulation.homes import Home, Life

__all__ = ["Care", "Disk"]

CHUNKS_PER_REPLY = 7  # few, so that rounds take several answers
CALL_SECONDS = 0.01


class Disk:
    """One node, as its coordinator sees it."""

    def __init__(self) -> None:
        self.chunks: dict[bytes, int] = {}  # id -> encrypted size
        self.freed = 0
        self.client = self
        self.embedded = EmbeddedNode()
        status = lane_pb2.NodeStatusReply(free_bytes=1 << 40, capacity_bytes=1 << 40)
        name: Any = "node-01"
        self._record = NodeRecord(name, 1 << 40, {}, [], [], status=status)

    def all(self) -> list[Any]:
        return [self._record]

    async def refresh(self) -> None:
        await asyncio.sleep(CALL_SECONDS)

    async def holding(self, store_id: bytes, chunks: Sequence[tuple[bytes, int]]) -> dict[bytes, Any]:
        await asyncio.sleep(CALL_SECONDS)
        return {id_: self._record for id_, _ in chunks if id_ in self.chunks}

    async def holding_in_reach(self, store_id: bytes, chunks: Sequence[tuple[bytes, int]]) -> dict[bytes, Any]:
        return await self.holding(store_id, chunks)

    async def senders(self, member: str, chunk_ids: list[bytes]) -> tuple[set[bytes], set[bytes]]:
        return set(), set()  # as after a restart: honest homes may name all the same what they name

    async def chunks_after(self, node: Any, after: bytes) -> list[tuple[bytes, int]]:
        await asyncio.sleep(CALL_SECONDS)
        return sorted(chunk for chunk in self.chunks.items() if chunk[0] > after)[:CHUNKS_PER_REPLY]

    async def delete_chunks(self, node: Any, chunk_ids: Sequence[bytes]) -> int:
        await asyncio.sleep(CALL_SECONDS)
        freed = sum(self.chunks.pop(id_, 0) for id_ in chunk_ids)
        self.freed += freed
        return freed

    async def for_writing(self, key: bytes, needed_bytes: int, strategy: int = 0) -> Any:
        return self._record


class _Refetcher(ChunkRepair):
    """Has chunks from the other homes' disks."""

    life: Life

    async def _pull(self, version: Any, lacking: Any, pages: Any) -> None:
        for domain in self.catalog.reader.holders(*version):
            other = self.life.home.street.homes[domain]
            if reaches(self.life.home, other) and all(id_ in other.disk.chunks for id_, _ in lacking):
                self.life.home.disk.chunks.update(lacking)
                return
        raise Unreachable("nobody has it")


def reaches(one: Home, other: Home) -> bool:
    """Whether a call and its answer come through now."""
    blocked = one.street.network.blocked
    return (
        one is not other
        and other.life is not None
        and not {(one.domain, other.domain), (other.domain, one.domain)} & blocked
    )


class Care:
    """What one life of a coordinator does for its disk."""

    def __init__(self, life: Life) -> None:
        self._life = life
        home, catalog = life.home, life.catalog
        disk: Any = home.disk
        unused: Any = None
        self.deletion = Deletion(catalog, disk, life.guard, frozenset, rest_seconds=0.0)
        self.chunk_repair = _Refetcher(catalog, disk, unused, unused, life.guard)
        self.chunk_repair.life = life
        provider: Any = self
        self._mender = PageRecovery(catalog, provider)
        self._receiver = ReplicaReceiver(catalog, disk, unused, lambda: 1 << 40, life.guard)

    async def fetch_pages(self, domain: str, store_id: bytes, version_id: bytes, names: list[bytes]) -> list[bytes]:
        """As another home answers. Raises: Unreachable."""
        other = self._life.home.street.homes[domain]
        if not reaches(self._life.home, other):
            raise Unreachable(f"{domain} is away")
        return [page for name in names if (page := other.catalog.reader.page(name)) is not None]

    async def first_pages(self, domain: str, store_id: bytes, version_ids: list[bytes]) -> list[bytes]:
        layouts = [self._life.catalog.reader.layout(store_id, id_) for id_ in version_ids]
        names = [name for one in layouts for name in (*one.pages, *one.key_pages)]
        return await self.fetch_pages(domain, store_id, b"", names)

    async def repair(self) -> None:
        """Claims are compared with the disk, what is lost is stated and had back."""
        now = self._life.clock.monotonic()
        self._mender._not_before = self.chunk_repair.losses._comparison.due_at = 0.0
        await self._mender.tick(now)
        for _ in range(3):
            for last in self.chunk_repair._passes.values():
                last.pause.until = 0.0
            await self.chunk_repair.losses.tick(now)
            await self.chunk_repair.tick(now)

    async def take_copies(self) -> None:
        """From every home that has something for this one."""
        home = self._life.home
        for other in home.street.homes.values():
            if not reaches(home, other):
                continue
            writer = other.catalog.writer
            stores = holdings.members_lacking_copies(writer).get(home.domain, [])
            found = [one for id_ in stores for one in holdings.missing_copies(writer, home.domain, id_, 0, 100)[0]]
            for missing in sorted(found, key=lambda one: one.number)[:100]:
                layout = other.catalog.reader.layout(missing.store_id, missing.version_id)
                pages, key_pages = (
                    [other.catalog.reader.page(name) for name in names] for names in (layout.pages, layout.key_pages)
                )
                if None in (*pages, *key_pages):
                    continue
                chunks = chunks_of_pages(pages)  # type: ignore[arg-type]  # none is missing
                if any(id_ not in other.disk.chunks for id_, _ in chunks):
                    continue
                there = await home.disk.holding(missing.store_id, chunks)
                home.disk.chunks.update(chunk for chunk in chunks if chunk[0] not in there)
                await asyncio.sleep(CALL_SECONDS)
                request = control_pb2.CompleteCopyRequest(
                    store_id=missing.store_id, version_id=missing.version_id, pages=pages, key_pages=key_pages
                )
                try:
                    await self._receiver.complete(other.domain, request)
                except CollectiveError as error:
                    home.witness.info("copies.refused", reason=error.message)
