"""Homes whose storage services take turns under a clock that the test moves.

Placement, sending, repair, pins and deletion are the product's. Entries are handed over without gossip, and a disk
holds chunk ids alone.
"""

import asyncio
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from simulation.disks import Disk
from support.catalogs import TestFederation

from collective.catalog import maintenance
from collective.catalog.retention.running_time import DAY_SECONDS, note_running
from collective.core.errors import NotFound, Unreachable
from collective.net.calls import OFFER_COPY
from collective.transfer.deletion.rounds import Deletion
from collective.transfer.feeds.page_recovery import PageRecovery
from collective.transfer.nodes.chunk_guard import ChunkGuard
from collective.transfer.replicas import sender
from collective.transfer.replicas.chunk_repair import ChunkRepair
from collective.transfer.replicas.forwarding import RemoteCopies
from collective.transfer.replicas.kept_copies import KeptCopies
from collective.transfer.replicas.orphaned_copies import OrphanedCopies
from collective.transfer.replicas.pacing import CopyPacer
from collective.transfer.replicas.placement import MemberChooser
from collective.transfer.replicas.rebalancing import Rebalancer
from collective.transfer.replicas.receiver import ReplicaReceiver
from collective.wire import feed_pb2

ROOM_BYTES = 1 << 40
GONE_SECONDS = 2 * DAY_SECONDS  # `rereplicate_after`


class Homes:
    """`members` were not removed; `present` has the domains of those that run."""

    def __init__(self, folder: Path, names: list[str]) -> None:
        self.federation = TestFederation(folder)
        self.clock = self.federation.clock
        self.present: set[str] = set()
        self.stopped_at: dict[str, float] = {}
        self.calls = 0
        self.members = {home.domain: home for home in [Home(self, name) for name in names]}
        self.sync()

    def running(self) -> list[Home]:
        return [home for home in self.members.values() if home.domain in self.present]

    def gone(self) -> set[str]:
        return {domain for domain, at in self.stopped_at.items() if self.clock.monotonic() - at >= GONE_SECONDS}

    def reach(self, domain: str) -> Home:
        self.calls += 1
        if domain not in self.present:
            raise Unreachable(f"{domain} is away")
        return self.members[domain]

    def sync(self) -> None:
        while changed := [one for one in self.running() if one.sent != one.catalog.reader.change_counter()]:
            for source in changed:
                source.sent = source.catalog.reader.change_counter()
                maintenance.maintain(source.catalog.writer, self.clock.wall())
                for target in self.running():
                    self.federation.pull(source.catalog, target.catalog)

    async def run(self, seconds: int) -> None:
        self.clock.advance(seconds)
        for home in self.running():
            self.sync()
            await home.work(seconds)
        self.sync()


class Home:
    """A member. To its services it is also the network."""

    paths = SimpleNamespace(connector=SimpleNamespace(proxy=lambda connect: nullcontext("")))

    def __init__(self, homes: Homes, name: str) -> None:
        self.homes, self.name, self.sent = homes, name, -1
        self.disk: Any = Disk()
        self.disk.senders = self._senders
        self.domain = homes.federation.add(name, sync=False).own_domain
        self.start()
        self.pledge(ROOM_BYTES)

    def start(self) -> None:
        homes, disk, guard = self.homes, self.disk, ChunkGuard()
        catalog = self.catalog = homes.federation.restart(self.name)
        present, away = homes.present, homes.stopped_at.keys()
        present.add(self.domain)
        homes.stopped_at.pop(self.domain, None)
        calls: Any = self
        remote = RemoteCopies(catalog, calls, calls, calls, present, away)
        self.repair = ChunkRepair(catalog, disk, calls, remote, guard, present, away)
        self.sender = sender.ReplicaSender(catalog, disk, calls, remote, CopyPacer(disk, homes.clock), present=present)
        self.repair._pull, self.sender._transfer = self._pull, self._push
        self.receiver = ReplicaReceiver(catalog, disk, calls, lambda: self.pledge_bytes, guard)
        self.pages = PageRecovery(catalog, calls)
        self.kept = KeptCopies(catalog, self.repair, self.pages.fetch)
        self.orphaned = OrphanedCopies(catalog, self.kept)
        self.deletion = Deletion(catalog, disk, guard, frozenset, in_step=present.copy, rest_seconds=0.0)
        self.choose = MemberChooser(catalog, disk, self.domain, present)
        compared, refusing = self.repair.losses.has_compared, self.sender.refusing
        self.rebalancer = Rebalancer(
            catalog, self.choose, present.copy, compared, homes.gone, silent=away, refusing=refusing
        )

    def stop(self) -> None:
        self.homes.present.remove(self.domain)
        self.homes.stopped_at[self.domain] = self.homes.clock.monotonic()

    def pledge(self, size_bytes: int) -> None:
        record = self.catalog.reader.own_member_record()
        self.pledge_bytes = record.pledge_bytes = record.free_bytes = size_bytes
        del record.nodes[:]
        record.nodes.append(feed_pb2.NodeCard(address="node-01", capacity_bytes=ROOM_BYTES))
        self.catalog.writer.publish(record)

    async def work(self, seconds: int) -> None:
        note_running(self.catalog.writer, seconds)
        now = self.homes.clock.monotonic()
        for service in (self.pages, self.repair.losses, self.repair, self.kept, self.orphaned, self.deletion):
            await service.tick(now)
        while await self.rebalancer.tick(now):
            pass
        self.homes.sync()
        await self.sender.tick(now)
        await asyncio.gather(*self.sender._busy.values())

    def upload(self, *wanted: object, everything: bool) -> tuple[bytes, int]:
        return b"ticket", 0

    def located(self, member: str, node: Any) -> Any:
        return node

    async def call(self, member: str, method: object, request: Any, timeout_seconds: float) -> Any:
        receiver = self.homes.reach(member).receiver
        return await (receiver.offer if method is OFFER_COPY else receiver.complete)(self.domain, request)

    async def fetch_pages(self, domain: str, store_id: bytes, version_id: bytes, names: list[bytes]) -> list[bytes]:
        other = self.homes.reach(domain)
        if not other.serves(self, (store_id, version_id)):
            raise NotFound("no such version here for you")
        return [other.catalog.reader.page(name) or b"" for name in names]

    async def first_pages(self, domain: str, store_id: bytes, version_ids: list[bytes]) -> list[bytes]:
        other = self.homes.reach(domain)
        reader = other.catalog.reader
        layouts = [reader.layout(store_id, id_) for id_ in version_ids if other.serves(self, (store_id, id_))]
        return [*reader.pages([name for one in layouts for name in (*one.pages, *one.key_pages)]).values()]

    def serves(self, caller: Home, version: tuple[bytes, bytes]) -> bool:
        reader = self.catalog.reader
        holders = reader.holders(*version) + reader.partial_holders(*version)
        return self.domain in holders and reader.may_read(caller.domain, version[0], self.homes.clock.wall())

    def at_others(self, version: tuple[bytes, bytes]) -> set[bytes]:
        """The chunks of the homes that this one would ask for a version, and that would answer."""
        remote = self.repair.remote
        holders = self.homes.present.intersection(remote.sources(version, remote.holders(version)))
        return {id_ for one in map(self.homes.reach, holders) if one.serves(self, version) for id_ in one.disk.chunks}

    async def _senders(self, member: str, chunk_ids: list[bytes]) -> tuple[set[bytes], set[bytes]]:
        return {*chunk_ids}, set()  # `_push` sends all of them

    async def _pull(self, version: Any, lacking: Any, pages: Any) -> None:
        if dict(lacking).keys() - self.at_others(version):
            raise Unreachable("no home has it")
        self.disk.chunks.update(lacking)

    async def _push(self, worker, push: Any) -> Any:
        for copy in push.copies:
            there = self.disk.chunks.keys() | self.at_others((copy.missing.store_id, copy.missing.version_id))
            self.homes.reach(worker.member).disk.chunks.update(one for one in copy.chunks if one[0] in there)
        return await self.call(worker.member, None, sender._completion(push.copies), 0)
