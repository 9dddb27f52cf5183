"""Builds and connects the services of one coordinator. Commands use it too, when no coordinator runs."""

from collections import Counter
from collections.abc import Callable, Mapping
from functools import cached_property
from typing import Any

from cryptography.hazmat.primitives.hashes import SHA256

from collective.catalog.feeds import rollback_check
from collective.catalog.models import path_text
from collective.catalog.proofs import failed_members
from collective.core.errors import CollectiveError
from collective.daemon.audit_log import AuditLog
from collective.daemon.auditor import audited, audited_submit
from collective.daemon.coordinator.config_changes import ConfigChanges
from collective.daemon.coordinator.context import HomeContext
from collective.daemon.coordinator.health_watch import AlertService, configured_senders
from collective.daemon.coordinator.http_service import HttpService
from collective.daemon.coordinator.inbound_paths import InboundPaths
from collective.daemon.coordinator.maintenance import Maintenance
from collective.daemon.coordinator.membership import Membership
from collective.daemon.coordinator.services import build_gossip, build_snapshots, build_writing, unsent_bases
from collective.daemon.coordinator.storage import Storage
from collective.daemon.event_loop_monitor import LoopWatch
from collective.daemon.mdns import LocalDiscovery
from collective.daemon.own_disks import LocalNodes
from collective.daemon.unsent_changes import read_unsent
from collective.daemon.write_behind import HOME_WRITES
from collective.health.expected_absence import parse_machine_names
from collective.health.finding import Finding
from collective.health.home_findings import (
    home_disk_findings,
    journal_findings,
    mount_findings,
    page_backup_findings,
    separate_bucket_notes,
    stale_mount_findings,
)
from collective.health.node_findings import overflow_notes, tier_findings
from collective.health.peer_findings import (
    REPLACED_MEND,
    earlier_version_notes,
    replaced_words,
    shut_out_finding,
    who_replaced,
)
from collective.health.report import StatusService
from collective.health.space import ReturningSpace
from collective.identity.renewal import next_certificate
from collective.mount.journal.directory import unreadable_journals
from collective.net.data.responses import DataHandler
from collective.net.methods import COORDINATOR_DATA, Caller, Handler, guarded
from collective.net.processor import lacks_aes
from collective.transfer.api.control import ControlService
from collective.transfer.api.data_calls import data_calls
from collective.transfer.api.federation import FederationService, for_member
from collective.transfer.api.grants import GrantService
from collective.transfer.api.path_changes import PathChangeService
from collective.transfer.feeds.rollback_recovery import RollbackRecovery, SupersededSender
from collective.transfer.feeds.sync import EntryServer, EntryTaker
from collective.transfer.nodes.relay import relay_handlers
from collective.transfer.peers.handshake import Handshakes
from collective.transfer.peers.nat_traversal import punch_handlers
from collective.transfer.peers.path_checks import PathReportService, ReachService
from collective.transfer.replicas.rebalancing import Rebalancer
from collective.transfer.replicas.receiver import ReplicaReceiver
from collective.transfer.writes.folder_to_datastore import FolderToDataStore


class CoordinatorServices:
    """The coordinator's services, built and connected but not running."""

    def __init__(self, context: HomeContext, stop: Callable[[], None] = lambda: None) -> None:
        """`stop` ends the process that serves."""
        self.context = context
        own_domain = context.own.member_domain
        catalog, coordinators = context.catalog, context.coordinators
        clock, observer = context.clock, context.observer
        self.watch = LoopWatch(clock, observer)
        self.audit = AuditLog(context.home.path, clock, context.observer)
        self.local_nodes = LocalNodes(context.home)
        self.http = HttpService(observer)
        alerts = context.config.alerts
        self.alerts = AlertService(
            own_domain, configured_senders(alerts), context.history.alerts, alerts.after, observer
        )

        self.snapshots = build_snapshots(context)
        self.taker = EntryTaker(catalog, coordinators, context.after_receive, self.snapshots.taker.take)
        self.local_discovery = LocalDiscovery(own_domain, context.root.fingerprint(SHA256()).hex(), observer)
        self.gossip = build_gossip(context, self.taker, self.local_discovery)
        self.inbound = InboundPaths(context, self.gossip.connected)
        self.handshakes = Handshakes(
            catalog, context.peer_directory, coordinators, context.introduction, self.gossip.life
        )
        self.rollback_recovery = RollbackRecovery(catalog, self.taker, coordinators)
        self.superseded_sender = SupersededSender(catalog, coordinators)
        self.writing = build_writing(context, self.gossip.life)
        self.writing.outbox_sender.shut_out = self._shut_out
        self.storage = Storage(
            context, self.gossip, self.snapshots.pages, lambda: unsent_bases(self.writing.leases, context.home.mounts)
        )
        self.writing.uploads.full_for = self.storage.copies.full_for
        self.membership = Membership(
            context, self.taker, self.gossip, self.storage.withdrawal, self.audit, self.inbound, stop
        )
        folders = FolderToDataStore(catalog, self.writing.leases, str(context.own.address))
        self.commands = ControlService(catalog, folders)

    def refusals(self) -> list[str]:
        """Why nothing that is stored here reaches another home until a person acts."""
        writer = self.context.catalog.writer
        if rival := writer.member_responses.rival:
            return [f"{rival}; {rollback_check.mend(writer)}"]
        refusing = who_replaced(self.context.own.member_domain, self.gossip.states(with_lag=False))
        return [f"{replaced_words(refusing)}; {REPLACED_MEND}"] if refusing else []

    def _shut_out(self) -> str:
        """Why the other homes refuse this one; "" if they do not."""
        finding = shut_out_finding(self.context.catalog.reader, self.gossip.states(with_lag=False))
        return finding.message if finding else ""

    def _noting_shut_out(self, handler: Handler) -> Handler:
        """For a change of rights, whose reply has notes: the user must not believe that it holds elsewhere."""

        async def handle(caller: Caller, request: Any) -> Any:
            reply = await handler(caller, request)
            if reason := self._shut_out():
                reply.notes.append(f"{reason}: nothing changes at other homes, which keep their rights")
            return reply

        return handle

    def handlers(self) -> Mapping[str, Handler]:
        """What answers other members, own components and the owner's commands, by method; `net/methods` says who may
        call it."""
        context, writing, commands = self.context, self.writing, self.commands
        catalog, address, own = context.catalog, context.own.address, context.own.member_domain
        federation = self._federation_service()
        copies = ReplicaReceiver(catalog, context.nodes, context.tickets, context.pledge, context.guard)
        paths = PathChangeService(
            catalog,
            writing.submit,
            writing.numbers,
            writing.uploads,
            address,
            self.taker,
            refusals=self.refusals,
            may_answer=self.gossip.may_answer,
        )
        grants = GrantService(catalog, context.coordinators, address)
        reach = self._reach_service()
        path_report = PathReportService(context.coordinators, context.dial)
        handlers: dict[str, Handler] = {
            "PeerConnect": self.handshakes.answer,
            "Gossip": for_member(self.gossip.handle),
            "Follow": for_member(EntryServer(catalog).follow),
            "OpenVersion": federation.open_version,
            "OpenVersions": federation.open_versions,
            "FetchPages": federation.fetch_pages,
            "OfferCopy": for_member(copies.offer),
            "CompleteCopy": for_member(copies.complete),
            "Ping": federation.ping,
            "Reach": reach.reach,
            "ShareRights": grants.share,
            "UnshareRights": grants.unshare,
            "Submit": audited_submit(for_member(writing.submit.receive), self.audit, catalog.reader),
            "LeaseNumbers": for_member(writing.numbers.lease),
            "HandBack": self.rollback_recovery.hand_back,
            "RegisterNode": federation.register_node,
            "CreateDataStore": commands.create_datastore,
            "ListDataStores": commands.list_datastores,
            "ShowDataStore": commands.show_datastore,
            "RenameDataStore": commands.rename_datastore,
            "AdoptDataStore": commands.adopt_datastore,
            "DeleteDataStore": self._noting_shut_out(commands.delete_datastore),
            "GrantRights": self._noting_shut_out(grants.grant),
            "RevokeRights": self._noting_shut_out(grants.revoke),
            "PlanRevocation": grants.plan_revocation,
            "ExplainRight": grants.explain,
            "BeginUpload": paths.begin_upload,
            "Commit": paths.commit,
            "AwaitLevel": lambda caller, request: writing.uploads.await_level(request),
            "ListFiles": commands.list_files,
            "ListVersions": paths.list_versions,
            "ListPending": paths.list_pending,
            "DiscardPending": paths.discard_pending,
            "CatchUp": paths.catch_up,
            "FlushMounts": paths.flush_mounts,
            "RetryPending": paths.retry_pending,
            "Status": self.status.status,
            "CheckReach": reach.ask_all,
            "ShowPaths": path_report.show,
            **self.storage.handlers(),
            **self.membership.handlers,
        }
        return audited(handlers, self.audit, own, self._path_of_version)

    def _path_of_version(self, store_id: bytes, version_id: bytes) -> str:
        try:
            path = self.context.catalog.reader.tree.committed().path_of_version(store_id, version_id)
        except CollectiveError:
            return ""
        return path_text(path)

    def _reach_service(self) -> ReachService:
        context, inbound = self.context, self.inbound
        return ReachService(
            context.dial,
            context.peer_directory,
            context.coordinators,
            inbound.places,
            context.clock,
            router_problem=lambda: inbound.router.problem if inbound.router.ports else None,
            own=lambda: context.endpoints,
        )

    def _federation_service(self) -> FederationService:
        context = self.context
        return FederationService(
            catalog=context.catalog,
            nodes=context.nodes,
            tickets=context.tickets,
            signing_certificate=context.home_keys.keys.signing_certificate,
            renew=lambda certificate: next_certificate(context.home.identity, certificate, context.clock.wall()),
            credentials=context.home_keys.coordinator,
            endpoints=context.endpoints,
            relay=self.storage.relay,
            reached_at=self.inbound.reached_at,
            has_compared=self.storage.chunk_repair.losses.has_compared,
            on_registration=self.local_nodes.registered,
        )

    def data_handlers(
        self, handlers: Mapping[str, Handler], counts: Counter[tuple[str, str]]
    ) -> Mapping[int, DataHandler]:
        """What is answered over data connections; some of it by the same handlers as gRPC."""
        answered = {
            **self.writing.handlers(self.storage.note_read),
            **relay_handlers(self.storage.relay),
            **data_calls(handlers, counts),
            **self.inbound.reverse_server.handlers(),
            **punch_handlers(lambda: self.context.peer_directory.traversal),
        }
        return guarded(answered, COORDINATOR_DATA, self.context.own.member_domain)

    def maintenance(self) -> Maintenance:
        """The periodic upkeep. It re-replicates the copies at homes that were silent for `rereplicate_after`, or that
        lack much of what they claim to hold."""
        context, storage = self.context, self.storage
        after_seconds = context.config.coordinator.rereplicate_after
        placement = Rebalancer(
            context.catalog,
            context.choose_members,
            storage.deletion.in_step,
            storage.chunk_repair.losses.has_compared,
            lambda: context.history.gone(after_seconds) | failed_members(context.catalog.writer),
            lambda: context.history.gone_lately(after_seconds),
            storage.overflow.leaving,
            context.peer_directory.away,
            storage.copies.refusing,
            context.nodes.free_bytes_if_full,
            context.nodes.scrub_soon,
        )
        return Maintenance(context, storage.relay.policy, placement)

    async def close(self) -> None:
        """Stop sending, commit what was accepted, close everything."""
        await self.writing.close()
        await self.storage.holder_connections.close()
        self.audit.close()
        self.local_nodes.close()
        await self.context.close()

    def _page_backup_findings(self) -> list[Finding]:
        failure, bucket_pages = self.snapshots.page_backup.failure, self.snapshots.bucket_pages
        if bucket_pages:
            return [*page_backup_findings(bucket_pages.failure or failure)]
        notes = separate_bucket_notes(self.context.nodes.all(), self.snapshots.page_backup.store.name)
        return [*page_backup_findings(failure), *notes]

    @cached_property
    def status(self) -> StatusService:
        """The report on this home."""
        context, own = self.context, self.context.own
        changes = ConfigChanges(context.home, context.config, context.catalog)
        return StatusService(
            catalog=context.catalog,
            nodes=context.nodes,
            peers=self.gossip.states,
            copies=self.storage.copies,
            chunk_repair=self.storage.chunk_repair,
            relayed_bytes=lambda: self.storage.relay.relayed_bytes,
            pledge=context.pledge,
            returning=ReturningSpace(context.catalog, self.storage.deletion),
            loop=self.watch.report,
            journals=lambda: read_unsent(context.home.mounts),
            http_address=lambda: self.http.address,
            history=context.history,
            sleepers=parse_machine_names(context.config.alerts.not_always_on, own.address, own.federation_domain),
            process_findings=lambda: (
                *self.http.findings(),
                *context.certificates.findings(),
                *self.alerts.findings(),
                *changes.findings(),
                *tier_findings(self.storage.tiers.obstacles),
                *overflow_notes(context.catalog.reader, dict(self.storage.overflow.stuck)),
                *(earlier_version_notes(context.catalog.reader) if lacks_aes() else ()),
                *mount_findings(context.home.unserved_mounts()),
                *stale_mount_findings(context.home.read_mounts(in_any_container=True)),
                *journal_findings(context.home.mounts, unreadable_journals(context.home.mounts)),
                *home_disk_findings(context.home.path, HOME_WRITES.delay_seconds()),
                *self._page_backup_findings(),
            ),
            started_at=context.catalog.clock.monotonic(),
            answer_times=self.gossip.answer_times.copy,
            credentials=context.home_keys.coordinator,
            outdated=lambda: self.handshakes.outdated,
            opened_files=self.audit.opened_files,
            words_checked=context.home.words_checked,
        )
