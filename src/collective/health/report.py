"""The status document: what `collective status --json` prints, made by the running coordinator."""

import asyncio
import json
import math
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from dataclasses import dataclass
from functools import partial
from typing import Any

from collective.catalog import Catalog
from collective.catalog.database.damage import recorded_damage
from collective.catalog.key_backups import homes_with_backup
from collective.catalog.proofs import failed_members
from collective.catalog.retention.overflow import OverflowTotals, elsewhere
from collective.gossip import State
from collective.health.event_loop_lag import hold_findings, holds_document
from collective.health.expected_absence import without_expected
from collective.health.finding import CHECKING, Finding, verdict
from collective.health.history import HealthHistory
from collective.health.home_findings import CERTIFICATE_WARNING_SECONDS, certificate_findings
from collective.health.key_safety import key_findings, key_notes, keys_document, other_homes_notes, stolen_homes
from collective.health.lost_files import checking_findings, lost_file_findings, lost_files
from collective.health.member_findings import access_findings, authority_findings, may_take_over
from collective.health.node_findings import (
    GIVEN_UP,
    drain_notes,
    full_storage_remedy,
    node_findings,
    storage_note,
    unregistered_findings,
)
from collective.health.orphaned_datastores import late_file_findings, missing_snapshot_findings
from collective.health.peer_findings import (
    failed_findings,
    full_member_notes,
    invited_members,
    invited_notes,
    member_node_findings,
    peer_findings,
    slow_findings,
    who_replaced,
)
from collective.health.pending_changes import ChangesReport, UnsentJournal
from collective.health.rollback_status import (
    lost_changes_findings,
    returned_rights_findings,
    unverified_document,
    unverified_findings,
)
from collective.health.space import ReturningSpace, pledges_document, removed_member_notes
from collective.health.store_safety import (
    StoreSafety,
    assess,
    backup_findings,
    copies_under_way,
    copy_findings,
    failing_copy_findings,
    reach_of,
    shared_findings,
)
from collective.identity import Credentials
from collective.net.methods import Caller
from collective.transfer.feeds.gossip_view import PeerState
from collective.transfer.nodes.absent_nodes import absent_nodes, lacks_storage, unregistered_nodes
from collective.transfer.nodes.directory import NodeDirectory
from collective.transfer.nodes.record import NodeRecord
from collective.transfer.peers.answer_times import PathTimes
from collective.transfer.replicas.chunk_repair import ChunkRepair
from collective.transfer.replicas.placement import full_members
from collective.transfer.replicas.sender import ReplicaSender
from collective.wire import control_pb2, feed_pb2, lane_pb2

REGISTERING_SECONDS = 15.0  # after a start; the coordinator is ready with the first of its nodes


@dataclass(frozen=True)
class StatusService:
    """Answers `Control/Status`."""

    catalog: Catalog
    nodes: NodeDirectory
    peers: Callable[[], Mapping[str, PeerState]]
    copies: ReplicaSender
    chunk_repair: ChunkRepair
    relayed_bytes: Callable[[], int]
    pledge: Callable[[], int]
    returning: ReturningSpace
    loop: Callable[[], lane_pb2.LoopHolds]
    journals: Callable[[], Sequence[UnsentJournal]]
    http_address: Callable[[], str]  # HOST:PORT of metrics and dashboard, "" while they are not served
    history: HealthHistory
    sleepers: frozenset[str]  # members and nodes that may be away
    process_findings: Callable[[], Iterable[Finding]]  # about the web server, alerts, the configuration and mounts
    answer_times: Callable[[], Mapping[tuple[str, str], PathTimes]]
    credentials: Credentials
    outdated: Callable[[], Mapping[str, float]]  # as `authority_findings` takes them
    words_checked: Callable[[], float | None]  # when the owner last typed the recovery words
    started_at: float  # monotonic seconds
    opened_files: Mapping[tuple[bytes, str], int]  # by DataStore and member

    async def status(self, caller: Caller, request: control_pb2.StatusRequest) -> control_pb2.StatusReply:
        """The report as one JSON document."""
        report = await self.look()
        has_lost = any(finding["kind"] == "files-lost" for finding in report["findings"])
        report["lost_files"] = await asyncio.to_thread(lost_files, self.catalog.writer) if has_lost else []
        if request.connections:
            report["connections"] = [
                {"peer": peer["member"], "endpoint": peer["endpoint"], "connected": peer["connected"]}
                for peer in report["peers"]
            ]
        return control_pb2.StatusReply(json=json.dumps(report))

    async def look(self, *, fresh: bool = True) -> dict[str, Any]:
        """Everything as plain values, `fresh`: after asking the nodes."""
        if fresh:
            await self.nodes.refresh()
        nodes, peers = self.nodes.all(), dict(sorted(self.peers().items()))
        # in a thread: the first time all files are counted, seconds where there are millions
        return await asyncio.to_thread(self.document, nodes, peers)

    def document(self, nodes: Sequence[NodeRecord], peers: Mapping[str, PeerState]) -> dict[str, Any]:
        """The report as plain values; sizes in bytes, times in seconds."""
        reader, writer, now = self.catalog.reader, self.catalog.writer, self.catalog.clock.wall()
        self.history.key_backups = homes_with_backup(writer, self.history.key_backups)
        changes = ChangesReport(self.catalog, [journal for journal in self.journals() if journal.reason])
        invited = invited_members(writer)
        unchecked, moved = self.chunk_repair.losses.unchecked(), elsewhere(writer)
        stores = self._assess(nodes, peers)
        own_stores = [safety for safety in stores if safety.store.owner == reader.own_domain]
        silent_nodes = {domain: names for safety in stores for domain, names in safety.silent_nodes.items()}
        damage = recorded_damage(self.catalog.database.path)
        found = [  # the gravest first
            *([Finding("error", damage.message, damage.hint, "database-damaged")] if damage else ()),
            *unverified_findings(writer),
            *missing_snapshot_findings(reader),
            *late_file_findings(writer),
            *lost_changes_findings(reader, now),
            *returned_rights_findings(reader, now),
            *self._node_findings(nodes),
            *self._store_findings(own_stores, peers),
            *(one for safety in stores if safety.store.owner != reader.own_domain for one in shared_findings(safety)),
            *self._sending_findings(nodes, peers, silent_nodes.keys()),
            *checking_findings(sum(unchecked.values())),
            *self._member_findings(peers, invited),
            *member_node_findings(silent_nodes),
            *changes.findings(now),
            *self._own_findings(),
        ]
        found.sort(key=lambda one: one.kind not in ("database-damaged", "clock"))  # these may cause the others
        asleep = self._asleep(nodes, silent_nodes)
        away = {one.path: one.away for one in own_stores} | {one.address: one.away for one in stores if one.away}
        findings, notes = without_expected(found, asleep, away)
        ends = self.credentials.ends()
        return {
            "health": verdict(findings),
            "available": _all(
                one.available for one in stores if one.store.readable or one.store.owner == reader.own_domain
            ),
            "healthy": not unchecked and all(not safety.below_target for safety in stores),
            "copies_being_checked": sum(unchecked.values()),
            "findings": [vars(finding) for finding in findings],
            "notes": [vars(note) for note in notes],
            "address": str(self.credentials.identity.address),
            "federation": self.credentials.identity.federation_domain,
            "doubt": unverified_document(writer),
            "nodes": [self._node(node) for node in nodes],
            "object_store_errors": any(node.store_read_error for node in nodes),
            "relayed_bytes": self.relayed_bytes(),
            "loop": holds_document(self.loop()),
            "http": self.http_address(),
            "peers": [self._peer(domain, state, invited) for domain, state in peers.items()],
            "datastores": [self._store(safety, unchecked, moved) for safety in stores],
            "pledges": pledges_document(writer, self.pledge()),
            "returning_space": self.returning.document(),
            "transfers": self._transfers(own_stores),
            "certificate_ends": ends["coordinator"],
            "certificates": ends,
            "admits_members": reader.root_state().signer,
            "deputies": sorted(reader.root_state().deputies),
            "may_take_over": may_take_over(reader),
            "recovery": keys_document(writer, self.history.key_backups, self.words_checked()),
            "pending": changes.pending(),
            "conflicts": changes.conflicts,
        }

    def _assess(self, nodes: Sequence[NodeRecord], peers: Mapping[str, PeerState]) -> list[StoreSafety]:
        """Every DataStore that is not deleted."""
        is_starting = self.catalog.clock.monotonic() - self.started_at < REGISTERING_SECONDS
        awaited = unregistered_nodes(self.catalog.reader, self.nodes) if is_starting else set()
        stores, reach = self.catalog.reader.datastores(), reach_of(self.catalog.reader, nodes, peers, awaited)
        self.catalog.file_counts.forget(store.feed_id for store in stores)
        left = {domain for domain, peer in peers.items() if peer.state is State.LEFT}
        return [assess(self.catalog, store, reach, self.history, left) for store in stores if not store.is_deleted]

    def _asleep(self, nodes: Sequence[NodeRecord], of_others: Mapping[str, Sequence[str]]) -> frozenset[str]:
        """The machines whose absence is expected: those in `sleepers`, the silent nodes of such members, and each home
        whose silent nodes are all among these. `of_others`: addresses of silent nodes by member."""
        asleep = self.sleepers.union(*(names for domain, names in of_others.items() if domain in self.sleepers))
        own = [str(node.address) for node in nodes if node.status is None]
        silent = {**of_others, self.catalog.own_domain: own + absent_nodes(self.catalog.reader, nodes)}
        return asleep.union(domain for domain, names in silent.items() if names and asleep.issuperset(names))

    # ------------------------------------------------------------ parts of the document

    def _node(self, node: NodeRecord) -> dict[str, object]:
        status = node.status
        row: dict[str, object] = {
            "address": str(node.address),
            "lane": node.data_addresses,
            "pledged_bytes": node.capacity_bytes,
            "answers": status is not None,
            "empty": node.is_empty,
            "labels": node.labels,
            "draining": str(node.address) in self.nodes.draining,
        }
        if status is not None:
            row |= {
                "capacity_bytes": status.capacity_bytes,
                "used_bytes": status.used_bytes,
                "free_bytes": status.free_bytes,
                "chunks": status.chunk_count,
                "quarantined": status.quarantined_count,
                "disk_errors": status.disk_errors or int(status.is_read_only),
                "read_only": status.is_read_only,
                "served_bytes": status.served_bytes,
                "received_bytes": status.received_bytes,
                "storage_path": status.storage_path,
                "loop": holds_document(status.loop),
            }
            if status.HasField("scrub"):
                row["scrub"] = {
                    key: getattr(status.scrub, key) for key in ("done_share", "wait_seconds", "finished_at")
                }
        return row

    def _peer(self, domain: str, state: PeerState, invited: Set[str]) -> dict[str, object]:
        return {
            "member": domain,
            "state": "invited" if domain in invited else str(state.state),
            "entries_behind": state.behind,
            "entries_ahead": state.ahead,
            "connected": state.connected,
            "caught_up": state.caught_up,
            "endpoint": state.endpoint,
            "heard_seconds_ago": state.heard_seconds_ago,
            "reason": state.reason,
            "often_away": domain in self.history.often_away(),
            "paths": [
                {
                    "type": path,
                    "median_ms": round(times.recent_seconds(0.5) * 1000, 1),
                    "p99_ms": round(times.recent_seconds(0.99) * 1000, 1),
                }
                for (member, path), times in self.answer_times().items()
                if member == domain
            ],
        }

    def _transfers(self, assessed: Iterable[StoreSafety]) -> list[dict[str, object]]:
        """The copies of this home's files that other members still have to get."""
        files, left = copies_under_way(self.catalog, self.catalog.reader.own_datastores(), assessed)
        return [
            {"member": one, "files": files[one], "left_bytes": left[one], "reason": self.copies.reasons.get(one, "")}
            for one in sorted(files.keys() - {self.catalog.own_domain})
        ]

    def _store(
        self, safety: StoreSafety, unchecked: Mapping[bytes, int], moved_out: Mapping[bytes, OverflowTotals]
    ) -> dict[str, object]:
        """`unchecked`: copies of this home that were not compared with its disks since the start."""
        store, opened = safety.store, sorted(self.opened_files.items())
        being_checked, moved = unchecked.get(store.feed_id, 0), moved_out.get(store.feed_id, OverflowTotals(0, 0))
        return {
            "id": store.feed_id.hex(),
            "path": safety.path,
            "owner": store.owner,
            "strategy": feed_pb2.Strategy.Name(feed_pb2.Strategy.ValueType(store.strategy)).lower(),
            "replicas": store.replicas,
            "readable": store.readable,
            "files": safety.counts.files,
            "size_bytes": safety.counts.size_bytes,
            "below_target": safety.below_target,
            "healthy": safety.below_target == 0 and not being_checked,
            "being_checked": being_checked,
            "below_target_now": safety.below_target_now,
            "unreadable_now": safety.unreadable_now,
            "without_holder": safety.without_holder,
            "unreadable_at_most": safety.unreadable_at_most,
            "available": safety.available,
            "availability_30_days": self.history.availability(store.feed_id.hex()),
            "watched_seconds": self.history.watched_seconds(store.feed_id.hex()),
            "survives": "" if being_checked else safety.survives,  # a copy that is being checked may be gone
            "files_by_copies": {str(copies): files for copies, files in sorted(safety.files_by_copies.items())},
            "copies_by_member": safety.copies_by_member,
            "moved_files": moved.files,
            "moved_bytes": moved.size_bytes,
            "opened_by_member": {member: files for (store_id, member), files in opened if store_id == store.feed_id},
            "backup_at": safety.backup_at,
            "backup_within_seconds": safety.backup_within_seconds,
        }

    # ------------------------------------------------------------ findings

    def _store_findings(self, own_stores: Iterable[StoreSafety], peers: Mapping[str, PeerState]) -> Iterable[Finding]:
        is_refused = bool(who_replaced(self.catalog.own_domain, peers))  # then it is not the others who are away
        silent = set() if is_refused else {domain for domain, state in peers.items() if not state.connected}
        homes = len(self.catalog.reader.active_members())
        has_storage = not lacks_storage(self.catalog.reader, self.catalog.own_domain)
        reasons, bwlimit = dict(self.copies.reasons), self.copies.pacer.bwlimit()
        for safety in own_stores:
            yield from copy_findings(safety, reasons, homes, silent, has_storage=has_storage, bwlimit=bwlimit)
            yield from backup_findings(safety, self.catalog.clock.wall())
        yield from lost_file_findings(self.catalog.writer, self.chunk_repair.reasons)

    def _sending_findings(
        self, nodes: Sequence[NodeRecord], peers: Mapping[str, PeerState], with_silent_nodes: Set[str]
    ) -> Iterable[Finding]:
        """Failing copies that this home sends, of any DataStore; none where another finding names the cause."""
        if (failing := self.copies.failing()) and all(node.status is not None for node in nodes):
            silent = {domain for domain, state in peers.items() if not state.connected}
            explained = silent.union(with_silent_nodes, full_members(self.catalog.reader), self.copies.refusing())
            yield from failing_copy_findings(failing, explained)

    def _node_findings(self, nodes: Sequence[NodeRecord]) -> Iterable[Finding]:
        embedded = self.nodes.embedded
        embedded_log = embedded.log
        unregistered, start_error = unregistered_nodes(self.catalog.reader, self.nodes), embedded.start_error()
        is_starting = self.catalog.clock.monotonic() - self.started_at < REGISTERING_SECONDS
        if is_starting and nodes and unregistered and not start_error[0]:
            yield Finding("warning", "being checked: whether all storage nodes answer", "it ends by itself", CHECKING)
            embedded_log = ""
        else:
            yield from unregistered_findings(unregistered - {embedded.address}, self.nodes.start_problems)
        given_up = {*self.nodes.given_up} - unregistered
        problems = self.nodes.problems() | ({embedded.address: start_error} if start_error[0] else {})
        yield from unregistered_findings(given_up, problems, GIVEN_UP)
        if embedded.address in given_up:
            embedded_log = ""
        when_full = partial(full_storage_remedy, self.catalog.reader)
        yield from node_findings(nodes, self.nodes.draining, embedded_log, start_error, when_full)
        yield from drain_notes(nodes, self.nodes.draining, embedded.address)
        if not unregistered and not given_up:
            yield from storage_note(self.catalog.reader, nodes, embedded_log)

    def _member_findings(self, peers: Mapping[str, PeerState], invited: Set[str]) -> Iterable[Finding]:
        """About other members, and who admits them."""
        reader, writer, now = self.catalog.reader, self.catalog.writer, self.catalog.clock.wall()
        removed = reader.removed_members()
        outdated = {domain: ends for domain, ends in dict(self.outdated()).items() if domain not in removed}
        yield from access_findings(writer)
        yield from peer_findings(reader, peers, invited)
        yield from slow_findings(self.answer_times(), peers)
        yield from failed_findings(failed_members(writer).difference(removed))
        yield from stolen_homes(writer)
        root_ends = self.credentials.ends().get("root-ca", math.inf)
        yield from authority_findings(reader, self.history.missed_seconds, outdated, now, root_ends)
        yield from invited_notes(writer, invited)
        yield from full_member_notes(reader)
        yield from removed_member_notes(writer)
        yield from other_homes_notes(reader, now)

    def _own_findings(self) -> Iterable[Finding]:
        """About this home's coordinator, its keys, its settings and its mounts."""
        now = self.catalog.clock.wall()
        if (damage := self.catalog.writer.key_damage) is not None:
            yield Finding("error", damage.message, damage.hint, "key-damaged")
        yield from key_findings(self.catalog.reader, self.words_checked(), now)
        yield from key_notes(self.catalog.writer, self.history.key_backups)
        yield from hold_findings("the coordinator", self.loop())
        ends = self.credentials.ends()
        needs_root = (
            min(ends.get(name, math.inf) for name in ("root-ca", "member-ca")) - now < CERTIFICATE_WARNING_SECONDS
        )
        yield from certificate_findings(min(ends.values()) - now, needs_root=needs_root)
        yield from self.returning.findings()
        yield from self.process_findings()


def _all(each: Iterable[bool | None]) -> bool | None:
    """Three-valued AND: False if any is False, else None if any is unknown."""
    found = set(each)
    return False if False in found else None if None in found else True
