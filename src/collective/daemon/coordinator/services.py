"""Builds a coordinator's services on its context: gossip, snapshots, and the writing half."""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain, repeat
from pathlib import Path
from random import Random

from cryptography.hazmat.primitives.serialization import Encoding

from collective.chunks.disk import file_system_name
from collective.core.address import parse_address
from collective.core.disk_threads import LOOP_SECONDS, unless_hung
from collective.core.file_lookup import exists
from collective.daemon.coordinator.background import guarded
from collective.daemon.coordinator.context import HomeContext
from collective.daemon.home_folder import EMBEDDED_NODE, bucket_of
from collective.daemon.mdns import LocalDiscovery
from collective.daemon.own_disks import is_mounted
from collective.daemon.write_behind import HOME_WRITES
from collective.gossip import LAN, WAN, LocalMember
from collective.mount.journal.directory import JournalWatch, journals_bytes, scan_journals
from collective.mount.journal.segments import disk_failure
from collective.mount.journal.space import JournalSettings
from collective.net.data.responses import DataHandler
from collective.net.dns import places_in_dns
from collective.net.processor import lacks_aes
from collective.transfer.api.mounts import mount_handlers
from collective.transfer.content.ticket_client import RpcTicketProvider
from collective.transfer.feeds.gossip_driver import GossipDriver, GossipParts
from collective.transfer.feeds.gossip_view import MemberKeys
from collective.transfer.feeds.page_backup import PageBackup
from collective.transfer.feeds.page_recovery import PageRecovery
from collective.transfer.feeds.page_stores import PageBucket, PageFile
from collective.transfer.feeds.snapshots import SnapshotMaker, Snapshots, SnapshotTaker
from collective.transfer.feeds.sync import EntryTaker
from collective.transfer.nodes.absent_nodes import holding_for_certain, holding_lately
from collective.transfer.nodes.free_space import JournalDisk, StorageSpace, space_of
from collective.transfer.peers.discovery import Discovery
from collective.transfer.writes.commit_service import CommitService
from collective.transfer.writes.lease_service import LeaseService, lease_handlers
from collective.transfer.writes.number_stock import NumberStock
from collective.transfer.writes.outbox_sender import OutboxSender
from collective.transfer.writes.reservation_service import ReservationService, reservation_handlers
from collective.transfer.writes.upload_service import UploadService
lazy from collective.chunks.bucket import is_held_by  # their library is of use to these homes alone
lazy from collective.chunks.object_client import ObjectClient
lazy from collective.daemon.object_stores import objects_at

REST_SECONDS = 0.25  # between two rounds
SPACE_SECONDS = 3.0  # maximum age of the free-space figure for a mount that has data to store
IDLE_SECONDS = 1.0  # between two rounds of the write queue and the inode number stock when nothing changes


def build_gossip(context: HomeContext, taker: EntryTaker, local_discovery: LocalDiscovery) -> GossipDriver:
    """Build the driver of this home's gossip, not running yet.

    Without `enable_gossip` it talks to the bootstrap peers only, and answers other members. The slower profile is
    for a federation that spans networks, which a home behind a router sees only by the addresses of others.
    """
    federation, keys = context.config.federation, context.home_keys.keys
    bootstrap = [parse_address(text).domain for text in context.config.coordinator.bootstrap_peers]
    profile = WAN if context.settings.open_ports or context.peer_directory.spans_networks(context.endpoints) else LAN
    dns = [("direct", places_in_dns)] if context.config.network.dns else []
    parts = GossipParts(
        catalog=context.catalog,
        coordinators=context.coordinators,
        finder=Discovery([("lan", local_discovery.places), *dns], context.clock),
        own=LocalMember(
            address=context.own.address,
            certificates=(
                keys.signing_certificate.public_bytes(Encoding.DER),
                context.home_keys.coordinator.member_ca.public_bytes(Encoding.DER),
            ),
            endpoints=context.endpoints,  # which may change
        ),
        sign=keys.signing_key.sign,
        keys=MemberKeys(context.root, context.own.federation_domain),
        settings=replace(profile, gossip_seconds=federation.gossip_interval, fanout=federation.gossip_fanout),
        bootstrap=bootstrap,
        only=None if federation.enable_gossip else frozenset(bootstrap),
        load=context.home.saved_gossip,
        save=context.home.save_gossip,
        taker=taker,
    )
    return GossipDriver(parts, Random())


def build_snapshots(context: HomeContext) -> Snapshots:
    """Build the services for snapshots, not running yet."""
    provider = RpcTicketProvider(context.coordinators)
    home, disk = context.home, context.node_disk
    page_backup = PageBackup(
        context.catalog,
        PageFile((disk or home.path) / f"pages-{context.own.member_domain}"),
        lambda: disk is None or is_mounted(home, EMBEDDED_NODE, disk),
    )
    return Snapshots(
        maker=SnapshotMaker(
            catalog=context.catalog,
            nodes=context.nodes,
            tickets=context.tickets,
            dial=context.dial,
            store_secret=context.store_secret,
            choose_members=context.choose_members,
            folder=context.home.snapshots,
            every=context.config.coordinator.snapshot_entries,
            guard=context.guard,
        ),
        taker=SnapshotTaker(
            catalog=context.catalog,
            coordinators=context.coordinators,
            nodes=context.nodes,
            tickets=context.tickets,
            dial=context.dial,
            paths=context.paths,
            folder=context.home.snapshots,
        ),
        pages=PageRecovery(context.catalog, provider),
        page_backup=page_backup,
        bucket_pages=_bucket_pages(context),
    )


def _bucket_pages(context: HomeContext) -> PageBackup | None:
    """None unless the coordinator's own node has a bucket. That node answers only while the bucket is this home's."""
    url, nodes = context.settings.storage_path, context.nodes
    if not context.settings.storage_bytes or not bucket_of(url)[0]:
        return None
    index = context.home.path / f"{EMBEDDED_NODE}.bucket"
    return PageBackup(
        context.catalog,
        PageBucket(url, lambda: ObjectClient(objects_at(url), url), lambda client: is_held_by(index, client)),
        lambda: any(node.is_bucket and str(node.address) == nodes.embedded.address for node in nodes.all()),
    )


@dataclass(frozen=True)
class WriteServices:
    """The services that take changes. `start` it when the coordinator serves, `close` it before the connections end."""

    leases: LeaseService
    outbox_sender: OutboxSender
    submit: CommitService
    numbers: NumberStock
    uploads: UploadService

    def handlers(self, note_read: Callable[[Iterable[bytes]], None]) -> Mapping[int, DataHandler]:
        """What mounts may call over data connections: this home's own, and those of others for their changes here.
        `note_read` takes the versions that programs read."""
        mounts = mount_handlers(self.submit, self.numbers, self.uploads, note_read)
        reservations = reservation_handlers(ReservationService(self.submit))
        return {**mounts, **lease_handlers(self.leases), **reservations}

    async def run(self) -> None:
        """Send what an earlier run left queued, and keep inode numbers in stock. Ends by cancellation."""

        async def look() -> None:
            with guarded(self.submit.catalog.observer, "forwarding"):
                await self.outbox_sender.tick()
            with guarded(self.submit.catalog.observer, "numbers"):
                await self.numbers.tick()

        await self.submit.catalog.notifier.rounds(look, idle_seconds=IDLE_SECONDS, rest_seconds=REST_SECONDS)

    async def close(self) -> None:
        """Recall the leases, commit accepted changes, stop sending."""
        await self.leases.close()
        await self.outbox_sender.close()
        await self.submit.close()


def unsent_bases(leases: LeaseService, mounts: Path) -> set[bytes] | None:
    """`LeaseService.bases`, and None while a journal fails. Another user's journal does not count: it stays unreadable
    when it is empty, and would stop deletion for good."""
    is_locked, unreadable = scan_journals(mounts, LOOP_SECONDS)
    if not all(is_locked.values()):  # orphaned: `leases` may have looked last while the disk did not answer
        return None
    return leases.bases if all(isinstance(error, PermissionError) for error in unreadable.values()) else None


@dataclass
class JournalDiskGauge:
    """Measures the disk with the journals of a home's mounts, for each renewal of their leases."""

    mounts: Path
    _last: JournalDisk | None = None

    def read(self) -> JournalDisk:
        """The last figures while the disk is slow: a renewal that fails ends all leases of its mount. Raises:
        Unreachable."""
        try:
            self._last = unless_hung(self.mounts, self._measure, LOOP_SECONDS)
        except OSError as error:
            if self._last is None or not isinstance(error, TimeoutError):
                raise disk_failure(error, f"{self.mounts} does not tell its free space") from error
        return self._last

    def _measure(self) -> JournalDisk:
        mounts = self.mounts
        return JournalDisk(file_system_name(mounts), *JournalSettings().disk(mounts), journals_bytes(mounts))


def build_writing(context: HomeContext, life: Callable[[str], int]) -> WriteServices:
    """Build the services that take changes. `life` gives a member's incarnation number, 0 while it is unreachable.

    The file `leases-out` exists while mounts may hold leases, so that the next start knows that after a crash.
    """
    leases_out = context.home.path / "leases-out"
    journal_disk = JournalDiskGauge(context.home.mounts)

    def mark(out: bool) -> None:
        if out:
            HOME_WRITES.save("leases", lambda: leases_out.touch(mode=0o600))
        else:
            HOME_WRITES.save("leases", lambda: leases_out.unlink(missing_ok=True))

    def space() -> StorageSpace:
        age_seconds = context.nodes.status_age_seconds
        if leases.waiting_bytes and age_seconds > SPACE_SECONDS:  # else the nodes are left alone
            context.nodes.refresh_soon()
        return space_of(context.nodes.all(), journal_disk.read(), age_seconds, context.nodes.draining)

    catalog, coordinators = context.catalog, context.coordinators
    journals = JournalWatch(context.home.mounts)
    timeouts = chain([None], repeat(LOOP_SECONDS))  # the first look has no earlier one to fall back on
    leases = LeaseService(
        context.clock,
        context.observer,
        out_before=exists(leases_out),
        mark=mark,
        space=space,
        journals=lambda: journals.look(context.clock.monotonic(), next(timeouts)),
    )
    context.nodes.promised_bytes = lambda: leases.waiting_bytes
    outbox_sender = OutboxSender(catalog, coordinators, life)
    return WriteServices(
        leases=leases,
        outbox_sender=outbox_sender,
        submit=CommitService(
            catalog,
            leases,
            outbox_sender,
            context.choose_members,
            partial(holding_lately, catalog.reader, context.nodes),
            partial(holding_for_certain, catalog.reader, context.nodes),
            context.guard,
        ),
        numbers=NumberStock(catalog, coordinators, context.own.address, life),
        uploads=UploadService(
            catalog,
            context.nodes,
            context.tickets,
            context.store_secret,
            context.peer_directory.away,
            lacks_aes(),
            context.copy_waiters,
        ),
    )
