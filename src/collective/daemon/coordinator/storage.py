"""The coordinator's services for where chunks lie: copies at other homes, own nodes, deletion."""

import math
from collections.abc import Callable, Iterable, Mapping, Set
from functools import partial

from collective.catalog import DataStore
from collective.catalog.datastores import former_paths
from collective.catalog.models import path_text
from collective.catalog.retention.overflow import overflows
from collective.daemon.config import DataStoreConfig
from collective.daemon.coordinator.context import HomeContext
from collective.daemon.own_disks import disk_reader
from collective.net.methods import Handler
from collective.transfer.api.chunk_places import ChunkPlaces
from collective.transfer.api.pins import PinService
from collective.transfer.api.purge import PurgeService
from collective.transfer.api.trash import TrashService
from collective.transfer.content.ticket_client import BatchingTicketProvider
from collective.transfer.deletion.rounds import Deletion
from collective.transfer.feeds.gossip_driver import GossipDriver
from collective.transfer.feeds.page_recovery import PageRecovery
from collective.transfer.nodes.absent_nodes import unregistered_nodes
from collective.transfer.nodes.free_space import space_on_nodes
from collective.transfer.nodes.relay import RelayService
from collective.transfer.nodes.ticket_sessions import NodePolicy
from collective.transfer.peers.connection_pool import ConnectionPool
from collective.transfer.replicas.chunk_repair import ChunkRepair
from collective.transfer.replicas.examiner import Examiner
from collective.transfer.replicas.forwarding import RemoteCopies
from collective.transfer.replicas.kept_copies import KeptCopies, PopularCopies
from collective.transfer.replicas.node_drain import NodeDrain
from collective.transfer.replicas.node_tiers import NodeTiers
from collective.transfer.replicas.node_withdrawal import NodeWithdrawal
from collective.transfer.replicas.orphaned_copies import OrphanedCopies
from collective.transfer.replicas.overflow import Overflow
from collective.transfer.replicas.pacing import CopyPacer
from collective.transfer.replicas.placement import MemberChooser
from collective.transfer.replicas.sender import ReplicaSender
from collective.transfer.replicas.unconfirmed import unconfirmed_members


class Storage:
    """Of one coordinator. `bases`: versions that mounts' journals build on, None while that is not known of all."""

    def __init__(
        self, context: HomeContext, gossip: GossipDriver, pages: PageRecovery, bases: Callable[[], Set[bytes] | None]
    ) -> None:
        self._context = context
        self._fetch_pages = pages.fetch
        own_domain = context.own.member_domain
        catalog, nodes, coordinators, tickets = context.catalog, context.nodes, context.coordinators, context.tickets
        clock = context.clock
        policy = NodePolicy(own_domain, context.home_keys.keys.signing_key.public_key(), tickets.policy_epoch)
        disks = disk_reader(context.home)
        self.relay = RelayService(nodes, coordinators.connections, policy, clock, self._awaits_node, disks)
        self.drain = NodeDrain(nodes, tickets, clock, context.observer, own_domain, context.home.note_draining)
        self.drain.resume(context.home.draining())
        self.tiers = NodeTiers(catalog, nodes, self.drain)
        provider = BatchingTicketProvider(coordinators)
        self.holder_connections = ConnectionPool(context.dial, clock, context.paths)
        present, away = context.peer_directory.present, context.peer_directory.away
        remote = RemoteCopies(catalog, provider, self.holder_connections, context.dial, present, away, nodes.uplink)
        self.chunk_repair = ChunkRepair(catalog, nodes, tickets, remote, context.guard, present, away)
        nodes.on_possible_loss = self.chunk_repair.losses.compare_soon
        self.copies = ReplicaSender(
            catalog,
            nodes,
            coordinators,
            remote,
            CopyPacer(nodes, clock, lambda: context.copy_rate.now(clock.wall()), context.copy_waiters.is_set),
            self.chunk_repair.losses.check_soon,
            present,
            context.copy_waiters,
            nodes.free_bytes_if_full,
        )
        unconfirmed = partial(
            unconfirmed_members, catalog, coordinators, present, self.chunk_repair.losses.has_compared
        )
        self.withdrawal = NodeWithdrawal(catalog, nodes, self.chunk_repair.losses, self.drain, unconfirmed)
        self.kept_copies = KeptCopies(catalog, self.chunk_repair, pages.fetch)
        self.orphaned_copies = OrphanedCopies(catalog, self.kept_copies)
        self.popular_copies = PopularCopies(
            catalog, nodes, self.kept_copies, partial(keeps_popular_files, context.config.datastores)
        )
        self.examiner = Examiner(
            catalog,
            provider,
            self.holder_connections,
            gossip.connected,
            tickets.may_read_now,
            context.config.coordinator.rereplicate_after,
        )
        self.deletion = Deletion(
            catalog, nodes, context.guard, bases, tickets.long_uploads, gossip.in_step, unconfirmed
        )
        self.deletion.spot_check = self.examiner.spot_check
        self.overflow = Overflow(
            catalog,
            nodes,
            MemberChooser(catalog, nodes, own_domain, present, context.history.often_away, needs_certain_space=True),
            self.examiner.shows_every_chunk,
            gossip.in_step,
            self.deletion.soon,
        )
        nodes.when_full = self._request_space
        nodes.has_overflow = lambda: any(map(overflows, catalog.reader.own_datastores()))

    def handlers(self) -> Mapping[str, Handler]:
        """By method."""
        context = self._context
        trash = TrashService(context.catalog, self.deletion)
        purging = PurgeService(
            context.catalog, self.deletion, context.own.federation_domain, self.withdrawal.unconfirmed
        )
        return {
            "ShowChunks": ChunkPlaces(
                context.catalog, context.nodes, self._fetch_pages, context.peer_directory.present
            ).show,
            "ReadSegments": self.relay.read_segments,
            "ListRemoved": trash.list_removed,
            "EmptyTrash": trash.empty,
            "PurgeMember": purging.purge,
            "ListFilesAt": trash.list_files_at,
            "Pin": PinService(context.catalog, self.kept_copies, self.deletion.note_unpinned, self._free_bytes).pin,
            "DrainNode": self.drain.answer,
        }

    def note_read(self, version_ids: Iterable[bytes]) -> None:
        """Programs read these versions through a mount."""
        read = [*version_ids]
        self.popular_copies.note_read(read)
        self.overflow.note_read(read)

    async def stop(self) -> None:
        """Stop sending copies and asking for them."""
        await self.copies.close()
        await self.examiner.close()

    def _awaits_node(self) -> bool:
        return bool(unregistered_nodes(self._context.catalog.reader, self._context.nodes))

    def _free_bytes(self) -> float:
        """Infinite while no node has reported."""
        free_bytes, total_bytes = space_on_nodes(self._context.nodes.all())
        return free_bytes if total_bytes else math.inf

    def _request_space(self, needed_bytes: int) -> None:
        self.deletion.request_space()
        self.overflow.request_space(needed_bytes)


def keeps_popular_files(configured: Iterable[DataStoreConfig], store: DataStore) -> bool:
    """Whether the configuration says so of a DataStore."""
    paths = path_text(store.path), *former_paths(store)
    return any(one.cache_popular and one.path in paths and one.is_owned_by(store.owner) for one in configured)
