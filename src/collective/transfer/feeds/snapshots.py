"""Snapshots between members: made by the owner, fetched by members that start from one, followed by log truncation.

A snapshot travels as two ordinary versions: encrypted chunks on disks, copied to the hosts like films, fetched from any
holder and checked against the signed entry that lays them out. The public one's key pages are encrypted under a key
that every follower has.
"""

import asyncio
import struct
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

from collective.catalog import (
    Catalog,
    ChooseMembers,
    Gap,
    OfferedSnapshot,
    Reader,
    VersionReference,
    holdings,
    maintenance,
    public_snapshot_key,
)
from collective.catalog.feeds.missing_snapshots import note_offered
from collective.catalog.feeds.store_keys import open_wraps
from collective.catalog.snapshots import create, load, offers, truncate
from collective.catalog.snapshots.kept import dropped_key
from collective.catalog.state import snapshot_blocks
from collective.catalog.state.stores import SNAPSHOT_COPIES
from collective.chunks import decrypt_key_page, page_name
from collective.core.errors import CollectiveError, Conflict, Corrupt, NotFound
from collective.core.layout import CHUNK_SIZE_BYTES, VersionLayout
from collective.net.paths.table import PathTable
from collective.transfer.content.download import Fetcher, VersionSource
from collective.transfer.content.node_client import UploadPlan
from collective.transfer.content.ticket_client import RpcTicketProvider
from collective.transfer.content.upload import UploadResult, upload
from collective.transfer.feeds.page_backup import PageBackup
from collective.transfer.feeds.page_recovery import PageRecovery
from collective.transfer.nodes.chunk_guard import ChunkGuard
from collective.transfer.nodes.chunk_lists import chunks_of_pages
from collective.transfer.nodes.directory import NodeDirectory
from collective.transfer.nodes.ticket_issuer import TicketIssuer
from collective.transfer.peers.client import PeerCalls
from collective.transfer.peers.connection_pool import ConnectionPool
from collective.transfer.peers.dialing import Dial
from collective.transfer.time_slices import in_slices
from collective.transfer.version_stream import write_version
from collective.wire import control_pb2, feed_pb2

PAUSE_SECONDS = 30.0  # after a snapshot that failed
_LENGTH = struct.Struct(">I")


def write_blocks(path: Path, blocks: Iterator[bytes]) -> None:
    """A snapshot's file: each block after its length."""
    with path.open("wb") as file:
        for block in blocks:
            file.write(_LENGTH.pack(len(block)))
            file.write(block)


def read_blocks(path: Path) -> Iterator[bytes]:
    """The blocks of a snapshot's file. Raises: Corrupt."""
    with path.open("rb") as file:
        while head := file.read(_LENGTH.size):
            size = _LENGTH.unpack(head)[0] if len(head) == _LENGTH.size else -1
            block = file.read(size) if 0 <= size <= 16 << 20 else b""
            if len(block) != size:
                raise Corrupt("a snapshot ends in the middle of a block")
            yield block


@dataclass
class SnapshotMaker:
    """The owner's side: makes snapshots of own DataStores that are due, and records their versions in the feed."""

    catalog: Catalog
    nodes: NodeDirectory
    tickets: TicketIssuer
    dial: Dial
    store_secret: Callable[[bytes], bytes]
    choose_members: ChooseMembers
    folder: Path
    every: int  # entries between two snapshots
    guard: ChunkGuard = field(default_factory=ChunkGuard)
    _not_before: dict[bytes, float] = field(default_factory=dict)  # by DataStore

    async def tick(self, now: float) -> None:
        """One round, `now` in monotonic seconds. Raises: CollectiveError, when all DataStores have had their turn."""
        errors = []
        for store_id in create.due_for_snapshot(self.catalog.writer, self.every):
            if now < self._not_before.get(store_id, now):
                continue
            self._not_before[store_id] = now + PAUSE_SECONDS
            try:
                await self._make(store_id)
                del self._not_before[store_id]
            except CollectiveError as error:
                errors.append(error)
        if errors:
            raise errors[0]

    async def _make(self, store_id: bytes) -> None:
        store = self.catalog.reader.store(store_id)
        store_key = self.catalog.reader.store_key(store.key_name)
        if store_key is None:
            raise NotFound("the DataStore's key is missing here")
        await self.nodes.for_writing(store_id, 0)  # without a node the whole tree would be read in vain
        base = await asyncio.to_thread(create.fold, self.catalog.writer, store_id)
        public_key = public_snapshot_key(store_id)
        public = await self._upload(store_id, base.seq, public_key, public_key, encrypted=False)
        tree = await self._upload(store_id, base.seq, self.store_secret(store_id), store_key, encrypted=True)

        def point() -> None:
            # it may hold what came after the new key
            if self.catalog.reader.store(store_id).key_name != store.key_name:
                raise Conflict("the DataStore got a new key during its snapshot", "the snapshot is made again")
            for made in (public, tree):
                names = [*made.layout.pages, *made.layout.key_pages]
                holdings.put_pages(self.catalog.writer, dict(zip(names, [*made.pages, *made.key_pages], strict=True)))
            create.point_to(self.catalog.writer, store_id, base, public.layout, tree.layout)

        chunks = dict(chunks_of_pages([*public.pages, *tree.pages]))
        async with self.guard.needing(chunks):
            there = await self.nodes.holding(store_id, list(chunks.items()))
            if any(id_ not in there for id_ in chunks):
                raise NotFound("a part of the snapshot was deleted as one of an earlier one", "it is made again")
            await self.catalog.write(point)
        self.catalog.notifier.notify()
        self.catalog.observer.info(
            "snapshot.made", store=store_id.hex(), base=base.seq, size_bytes=tree.layout.size_bytes
        )

    async def _upload(self, store_id: bytes, base: int, secret: bytes, key: bytes, *, encrypted: bool) -> UploadResult:
        """Upload one part of a snapshot to an own node; the result's layout names the members assigned to hold it."""
        self.folder.mkdir(mode=0o700, exist_ok=True)
        path = self.folder / f"{store_id.hex()[:16]}-{base}-{int(encrypted)}"
        try:
            blocks = snapshot_blocks.blocks_here(self.catalog.database, store_id, base, encrypted=encrypted)
            await asyncio.to_thread(write_blocks, path, blocks)
            size = VersionLayout(path.stat().st_size, CHUNK_SIZE_BYTES).encrypted_bytes
            signed, upload_id = self.tickets.upload(self.catalog.own_domain, store_id, size)
            node = await self.nodes.for_writing(upload_id, size)
            plan = UploadPlan(store_id, secret, key, CHUNK_SIZE_BYTES, signed, [node.location()])
            made = await upload(path, plan, self.dial)
        finally:
            path.unlink(missing_ok=True)
        store = self.catalog.reader.store(store_id)
        store = replace(store, replicas=max(store.replicas, SNAPSHOT_COPIES))
        made.layout.members[:] = self.choose_members(store, made.layout.version_id, size, self.catalog.own_domain)
        return made


@dataclass
class SnapshotTaker:
    """The follower's side: starts feeds from snapshots, fetches trees whose key came later, drops entries."""

    catalog: Catalog
    coordinators: PeerCalls
    nodes: NodeDirectory
    tickets: TicketIssuer
    dial: Dial
    paths: PathTable
    folder: Path
    _gates: dict[bytes, asyncio.Lock] = field(default_factory=dict)

    async def take(self, peer: str, entry: bytes) -> bool:
        """Start a feed from the snapshot that a peer offers; False when the feed here needs it no more.

        Raises: Unreachable, and as `FeedReceiver.receive`.
        """
        offer = offers.offer_in(self.catalog.writer, entry)
        if offer is None:
            return False
        if offer.owner == self.catalog.own_domain and not self.catalog.writer.is_unverified(offer.store_id):
            await self.catalog.write(partial(self.catalog.receiver.receive, entry))  # it is unknown, so signing stops
        async with self._gates.setdefault(offer.store_id, asyncio.Lock()):
            if not load.can_start_from(self.catalog.writer, offer.store_id, offer.base):
                return False
            await self.catalog.write(partial(note_offered, self.catalog.database, offer.store_id, offer.base))
            place = offer.store_id, offer.owner, offer.base.seq
            await self._fetch(offer, peer, encrypted=False)
            await self.catalog.change(open_wraps)  # the key may have come with the same pull
            with_encrypted = offers.is_readable(self.catalog.writer, offer, self.catalog.clock.wall())
            if with_encrypted:
                await self._fetch(offer, peer, encrypted=True)
            await in_slices(
                self.catalog.write, load.start_from(self.catalog.writer, *place, with_encrypted=with_encrypted)
            )
            with suppress(Gap):  # without that entry this home cannot offer the snapshot, not even to its owner
                await self.catalog.write(partial(self.catalog.receiver.receive, entry))
            self.catalog.notifier.notify()
            self.catalog.observer.info(
                "snapshot.started_from", store=offer.store_id.hex(), base=offer.base.seq, peer=peer
            )
            return True

    async def tick(self, wall: float) -> None:
        """Sweep leftovers, decrypt the snapshots whose key has arrived, then truncate the feeds that snapshots cover.

        `wall` in seconds since 1970. Raises: as `take`, when all other DataStores have had their turn.
        """
        while await self.catalog.change(maintenance.sweep):
            continue
        database = self.catalog.database
        for offer in offers.droppable(self.catalog.writer, wall, at_hosts=True):
            if (database.meta(key := dropped_key(offer.store_id)) or 0) < offer.base.seq:
                await self.catalog.write(partial(database.set_meta, key, offer.base.seq))
        errors = []
        for due, work in ((offers.unopened_offers, self._open), (offers.droppable, self._drop)):
            for offer in due(self.catalog.writer, wall):
                try:
                    await work(offer)
                except CollectiveError as error:
                    errors.append(error)
        if errors:
            raise errors[0]

    async def _open(self, offer: OfferedSnapshot) -> None:
        await self._fetch(offer, offer.owner, encrypted=True)
        await self._drop(offer)
        await in_slices(self.catalog.write, load.open_base(self.catalog.writer, offer.store_id))
        self.catalog.notifier.notify()

    async def _drop(self, offer: OfferedSnapshot) -> None:
        """Truncate the feed up to the snapshot's base, after fetching the snapshot if it is not here."""
        feed, place = self.catalog.reader.feed(offer.store_id), (offer.store_id, offer.base.seq)
        if feed is None or feed.dropped_seq >= offer.base.seq:
            return
        for encrypted in (False, True) if feed.opened_seq else (False,):
            first = next(snapshot_blocks.blocks_here(self.catalog.database, *place, encrypted=encrypted), None)
            # a superseded epoch may have had a snapshot at the same seq
            if not first or snapshot_blocks.read_head(first, offer.store_id, encrypted=encrypted).base != offer.base:
                await self._fetch(offer, offer.owner, encrypted=encrypted)
        await self.catalog.change(truncate.drop_entries, *place)
        self.catalog.observer.info("snapshot.dropped", store=offer.store_id.hex(), up_to=offer.base.seq)

    async def _fetch(self, offer: OfferedSnapshot, peer: str, *, encrypted: bool) -> None:
        """One part from its holders into the database's blocks; every byte verified against the offer's layout."""
        layout = offer.encrypted if encrypted else offer.public
        key = self.catalog.reader.store_key(offer.key_name) if encrypted else public_snapshot_key(offer.store_id)
        if key is None:
            raise NotFound("the key of that DataStore is not here")
        reader, own = self.catalog.reader, self.catalog.own_domain
        named = [peer, *reader.holders(offer.store_id, layout.version_id), offer.owner, *layout.members]
        named += reader.database.column(  # member feeds also name the copies that were made later
            "SELECT domain FROM members CROSS JOIN stated_copies s USING (domain)"
            " WHERE s.feed_id = ? AND version_id = ? AND held AND NOT removed",
            offer.store_id,
            layout.version_id,
        )
        holders = [domain for domain in dict.fromkeys(named) if domain != own]
        if all(map(reader.page, layout.pages)):  # after a lost database nothing else says that it is here
            holders.append(own)
        if encrypted:
            key = await self._key_that_opens(offer, holders) or key
        connections = ConnectionPool(self.dial, self.catalog.clock, self.paths)
        fetcher = Fetcher(
            _OfferedVersion(layout, holders, reader),
            _SnapshotTickets(self.coordinators, own, partial(self._own_ticket, layout)),
            connections,
            self.catalog.own_domain,
            self.catalog.clock,
            self.catalog.observer,
        )
        reference = VersionReference(
            offer.store_id, layout.version_id, layout.size_bytes, tuple(layout.key_pages), offer.key_name
        )
        self.folder.mkdir(mode=0o700, exist_ok=True)
        path = self.folder / f"{offer.store_id.hex()[:16]}-{offer.base.seq}-{int(encrypted)}.part"
        source = VersionSource(fetcher, reference, key)
        try:
            await source.prepare()
            with path.open("wb", buffering=0) as file:
                await write_version(source, file.fileno())
            place = self.catalog.database, offer.store_id, offer.base.seq
            await asyncio.to_thread(snapshot_blocks.keep_blocks, *place, read_blocks(path), encrypted=encrypted)
        finally:
            path.unlink(missing_ok=True)
            await fetcher.close()

    async def _key_that_opens(self, offer: OfferedSnapshot, holders: Sequence[str]) -> bytes | None:
        """Which of several keys of a DataStore its snapshot has. The entry of an earlier release names the wrong one
        if the key was rotated while the snapshot was made."""
        keys: list[bytes] = self.catalog.database.column("SELECT key FROM keys WHERE feed_id = ?", offer.store_id)
        if len(keys) < 2 or not (names := offer.encrypted.key_pages[:1]):
            return None
        pages, provider = self.catalog.reader.pages(names), RpcTicketProvider(self.coordinators)
        for holder in holders:
            if names[0] not in pages:
                with suppress(CollectiveError):
                    sent = await provider.fetch_pages(holder, offer.store_id, offer.encrypted.version_id, names)
                    pages = {page_name(page): page for page in sent}
        for key in keys:
            with suppress(Corrupt):
                decrypt_key_page(key, pages.get(names[0], b""))
                return key
        return None

    def _own_ticket(self, layout: feed_pb2.Layout) -> control_pb2.OpenVersionReply:
        signed, expires = self.tickets.read(self.catalog.own_domain, layout.layout_hash)
        nodes = self.nodes.locations()
        return control_pb2.OpenVersionReply(
            layout=layout, signed_ticket=signed, expires_milliseconds=expires, nodes=nodes
        )


class _SnapshotTickets(RpcTicketProvider):
    """Issues the ticket for this home's nodes itself: its catalogue may not know the version yet."""

    def __init__(self, coordinators: PeerCalls, own: str, issue: Callable[[], control_pb2.OpenVersionReply]) -> None:
        super().__init__(coordinators, own)
        self._own = own
        self._issue = issue

    async def open(
        self, holder_domain: str, store_id: bytes, version_id: bytes, *, with_content: bool = False
    ) -> control_pb2.OpenVersionReply:
        if holder_domain == self._own:
            return self._issue()
        return await super().open(holder_domain, store_id, version_id, with_content=with_content)


@dataclass(frozen=True)
class _OfferedVersion:
    """What a fetch asks of the catalogue, for a version whose feed is not here yet."""

    offered: feed_pb2.Layout
    domains: Sequence[str]
    reader: Reader

    def layout(self, store_id: bytes, version_id: bytes) -> feed_pb2.Layout:
        return self.offered

    def holders(self, store_id: bytes, version_id: bytes) -> list[str]:
        return list(self.domains)

    def partial_holders(self, store_id: bytes, version_id: bytes) -> list[str]:
        return []

    def page(self, name: bytes) -> bytes | None:
        return self.reader.page(name)

    def store_key(self, key_name: bytes) -> bytes | None:
        return None

    def may_read_here(self, store_id: bytes, now: float) -> bool:
        return True  # its encrypted part stays closed


@dataclass(frozen=True)
class Snapshots:
    """Runs page backup and recovery, then the maker and the taker: a snapshot needs the pages of what it covers."""

    maker: SnapshotMaker
    taker: SnapshotTaker
    pages: PageRecovery
    page_backup: PageBackup
    bucket_pages: PageBackup | None = None  # has rounds of its own: its store may hang

    def __post_init__(self) -> None:
        """Delete the temporary files that a crash left: they are not encrypted."""
        for path in {*self.maker.folder.glob("*-*-[01]"), *self.taker.folder.glob("*.part")}:
            path.unlink()

    async def tick(self, now: float) -> None:
        """A round of each, `now` in monotonic seconds. Raises: CollectiveError (made again in the next)."""
        await self.page_backup.tick(now)
        is_restored = self.page_backup.is_restored and (self.bucket_pages is None or self.bucket_pages.is_restored)
        await self.pages.tick(now, may_give_up=is_restored)
        await self.maker.tick(now)
        await self.page_backup.tick(now)  # the pages of a new snapshot, before the entries go that it stands for
        await self.taker.tick(self.taker.catalog.clock.wall())
