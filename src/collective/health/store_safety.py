"""How safe a DataStore is: how many copies its files have, how many can be read now, how many homes may be lost before
a file is, and how old its newest complete backup is."""

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass

from collective.catalog import Catalog, DataStore, Reader
from collective.catalog.feeds.followers import followers_without_snapshot
from collective.catalog.file_counts import StoreCounts
from collective.catalog.key_backups import key_backup
from collective.catalog.models import path_text
from collective.catalog.proofs import failed_members
from collective.catalog.queries.copy_totals import copy_totals
from collective.catalog.retention.pins import pinned
from collective.catalog.snapshots.kept import hosted_copies
from collective.catalog.state.members import RIGHTS_SEQ
from collective.core.address import member_identity, quoted_address
from collective.core.errors import CollectiveError
from collective.core.printable import quote
from collective.core.sizes import format_count, format_size, format_span, parse_duration
from collective.health.finding import Finding
from collective.health.history import HealthHistory
from collective.health.key_safety import reported_lost
from collective.transfer.feeds.gossip_view import PeerState
from collective.transfer.nodes.absent_nodes import nodes_on_record
from collective.transfer.nodes.record import NodeRecord
from collective.transfer.replicas.receiver import PLEDGE_FULL
from collective.wire import feed_pb2

BACKUP_WITHIN = "backup_within"  # in a DataStore's metadata: how old its newest whole backup may be
_KEYS, _SNAPSHOT = "keys", "snapshot"
_MORE_HOSTS = "ask a member for a larger --pledge (`collective df` shows each), or invite another home"
_STORAGE_FULL = re.compile("^the storage (of this home )?is full")  # a member's refusal, worded for its own home
_PLEDGE_FULL = re.compile(rf"^\S+ hosts \d+ of (\d+) {PLEDGE_FULL} \d+ more")


@dataclass(frozen=True)
class ReachableMembers:
    """Members whose copies can be read now. A home is in `surely` and `perhaps` while all its nodes with chunks answer,
    and only in `perhaps` while some do: which node has a file is not known here."""

    surely: frozenset[str]
    perhaps: frozenset[str]
    silent_nodes: Mapping[str, Sequence[str]]  # of the other members that answer and have such: addresses by member
    failing: frozenset[str]  # this home, while an object store with chunks of it may not be readable


def reach_of(
    reader: Reader, nodes: Sequence[NodeRecord], peers: Mapping[str, PeerState], awaited: Set[str] = frozenset()
) -> ReachableMembers | None:
    """None if no peer answers, and this home has no node or only `awaited` ones: those that had no time to register
    yet, and do not count as silent. The state of other members' nodes comes from their member records."""
    others = frozenset(domain for domain, state in peers.items() if state.connected)
    if not others and not nodes and not nodes_on_record(reader) - awaited:
        return None
    listed = {
        domain: one.record.nodes for domain, one in reader.active_members().items() if domain in others and one.record
    }
    silent = {domain: names for domain in listed if (names := [one.address for one in listed[domain] if one.silent])}
    surely = others.difference(silent)
    perhaps = surely.union(domain for domain, names in silent.items() if len(names) < len(listed[domain]))
    if any(node.status is not None for node in nodes):
        perhaps |= {reader.own_domain}
        unregistered = nodes_on_record(reader) - {str(node.address) for node in nodes} - awaited
        if not unregistered and not any(node.is_silent_to_others for node in nodes):
            surely |= {reader.own_domain}
    failing = frozenset({reader.own_domain} if any(node.store_read_error for node in nodes) else ())
    return ReachableMembers(surely, perhaps, silent, failing)


@dataclass(frozen=True)
class StoreSafety:
    """A DataStore with what its list of files says of their copies. Copies do not count at removed members, and at
    members that could not show what they hold."""

    store: DataStore
    counts: StoreCounts
    below_target: int  # files with fewer copies than asked for
    below_target_now: int | None  # the same at homes that answer now; None when it is not known: no home answers
    unreadable_now: int | None  # files without a copy there
    without_holder: int  # files that no member states, whether it answers or not
    away: tuple[str, ...]  # members that hold some and do not answer, or have a node that does not
    files_by_copies: Mapping[int, int]  # without the copies at members that left, or were silent for long
    copies_by_member: Mapping[str, int]  # versions, old ones included
    backup_at: float | None  # seconds since 1970; None: no backup
    recovery_copies: Mapping[str, int]  # at other homes than the owner's, of each thing that its recovery needs
    unreadable_at_most: int  # `unreadable_now`, and files that may lie on a silent node or failing store alone
    silent_nodes: Mapping[str, Sequence[str]]  # as `ReachableMembers` has them, of the members that are `away`
    counts_on_suspect_disks: bool  # it has copies at a home with a silent node, or at one that is reported lost
    may_be_pinned: bool = False  # a pin of this home may hold files that `unreadable_now` counts

    @property
    def path(self) -> str:
        return path_text(self.store.path)

    @property
    def address(self) -> str:
        """The path with its owner: two members may use one path."""
        return f"{self.path}@{self.store.owner}"

    @property
    def available(self) -> bool | None:
        """Whether all of its files can be read now; None when it is not known."""
        if not self.counts.files:
            return True
        return None if self.unreadable_now is None else self.unreadable_now == 0

    @property
    def survives(self) -> str:
        """In words, how many homes may be lost; "" while it has no chunks, has no owner, or its disks may be dead."""
        if not self.files_by_copies:
            return ""
        least = min(self.files_by_copies)
        if least <= 1:
            few = self.files_by_copies.get(0, 0) + self.files_by_copies.get(1, 0)
            return f"no home ({_files_have(few)} no second copy)"
        if self.counts_on_suspect_disks or self.store.is_orphaned:  # the latter is lost with its last reader
            return ""
        rarest, copies = min(self.recovery_copies.items(), key=lambda item: item[1])
        count = min(least - 1, copies or least)
        homes = "any one home" if count == 1 else f"any {count} homes"
        if copies:
            return homes
        reason = "" if rarest == _KEYS else f" (no other home has confirmed its {rarest})"  # keys have a note
        return f"{homes} except its owner's{reason}"

    @property
    def backup_within_seconds(self) -> float | None:
        """How old its owner allows the newest whole backup to be."""
        try:
            return parse_duration(self.store.metadata.get(BACKUP_WITHIN, ""))
        except CollectiveError:  # not set, or its owner wrote something that is no duration
            return None


def assess(
    catalog: Catalog,
    store: DataStore,
    reach: ReachableMembers | None,
    history: HealthHistory,
    left: Set[str] = frozenset(),
) -> StoreSafety:
    """`left`: members that left the federation. The first time it counts all files: not for event loops."""
    reader = catalog.reader
    holds_backups = store.strategy == feed_pb2.BACKUP or bool(store.metadata.get(BACKUP_WITHIN))
    counts = catalog.file_counts.of(store.feed_id, with_times=holds_backups)
    members = reader.active_domains() - failed_members(catalog.writer)
    members -= followers_without_snapshot(catalog.writer, store)
    totals = copy_totals(reader, "domain", store_id=store.feed_id)
    held = {domain: copies.held for domain, copies in totals.items() if copies.held and domain in members}
    # a former reader's tree still has the files that were removed since
    wanted = store.replicas if store.readable or store.owner == reader.own_domain else 0
    below = counts.versions_with_fewer(wanted, members)
    away: tuple[str, ...] = ()
    below_now = unreadable = None
    at_most = 0
    if reach is not None:
        away = tuple(domain for domain in held if domain not in reach.surely)
        below_now = counts.versions_with_fewer(wanted, reach.surely) if away else below
        unreadable = counts.versions_with_fewer(1, reach.perhaps) if below_now else 0
        at_most = counts.versions_with_fewer(1, reach.surely - reach.failing) if below_now or reach.failing else 0
    heard_lately = members.difference(history.long_silent(), left)
    lost = held.keys() & heard_lately & set(reported_lost(reader, catalog.clock.wall()))
    silent_nodes = {domain: reach.silent_nodes[domain] for domain in away if reach and domain in reach.silent_nodes}
    return StoreSafety(
        store=store,
        counts=counts,
        below_target=below,
        below_target_now=below_now,
        unreadable_now=unreadable,
        without_holder=counts.versions_with_fewer(1, reader.active_domains()),
        away=away,
        files_by_copies=counts.files_by_copies(heard_lately),
        copies_by_member=held,
        backup_at=counts.newest_complete(store.replicas, heard_lately) if holds_backups else None,
        recovery_copies=_recovery_copies(reader, store, history, heard_lately - {store.owner}),
        unreadable_at_most=at_most,
        silent_nodes=silent_nodes,
        counts_on_suspect_disks=bool(silent_nodes or lost) or reader.own_domain in away,
        may_be_pinned=bool(unreadable) and any(one.store.feed_id == store.feed_id for one in pinned(catalog.writer)),
    )


def _recovery_copies(reader: Reader, store: DataStore, history: HealthHistory, others: Set[str]) -> dict[str, int]:
    """For each thing that a recovery needs, how many of the `others` have it. Only the owner's home knows who has its
    keys and grants."""
    up_to_date = reader.holders_of_entry(store.feed_id, reader.head(store.feed_id).position())
    copies = {
        _KEYS: len(others) if key_backup(reader, store.owner) else 0,
        _SNAPSHOT: hosted_copies(reader, store.feed_id, others, as_offered=True),
        "latest changes": len(others & {reader.own_domain, *up_to_date}),
    }
    if store.owner == reader.own_domain:
        heads = [seq for domain, seq in history.key_backups.items() if domain in others]
        changed = reader.database.meta(RIGHTS_SEQ) or 0
        copies |= {_KEYS: len(heads), "owner's latest grants and revocations": sum(seq >= changed for seq in heads)}
    return {what: count for what, count in copies.items() if count is not None}


def copies_under_way(
    catalog: Catalog, stores: Iterable[DataStore], assessed: Iterable[StoreSafety] = ()
) -> tuple[Counter[str], Counter[str]]:
    """(versions, plain bytes) that each member lacks and will get. Counts the DataStores that are not in `assessed`, so
    it is not for event loops.

    A version is not sent if it is not live, or has no holder or no owner. Without the key this home cannot tell which
    are live: it counts what it holds or lacks itself, and the owner withdraws the others (`withdraw_unnamed`).
    """
    versions, size_bytes, members = Counter[str](), Counter[str](), catalog.reader.active_members()
    counted = {safety.store.feed_id: safety.counts for safety in assessed}
    for store in (one for one in stores if one.owner in members):
        counts = counted.get(store.feed_id) or catalog.file_counts.of(store.feed_id)
        for (holders, lacking, is_live), group in counts.copies.items():
            if holders and (is_live if store.readable else catalog.own_domain in holders | lacking):
                versions.update(dict.fromkeys(lacking, group.versions))
                size_bytes.update(dict.fromkeys(lacking, group.lacking_bytes))
    return versions, size_bytes


def as_said_of_member(refusal: str) -> str:
    """Reword a member's refusal of a copy, in which "this home" means that member's."""
    refusal = _PLEDGE_FULL.sub(
        lambda found: f"its pledge of {format_size(int(found[1]))} has no room for them", refusal
    )
    return _STORAGE_FULL.sub("its storage is full", refusal)


def _why_copies_are_missing(safety: StoreSafety, reasons: Mapping[str, str], *, has_storage: bool, bwlimit: int) -> str:
    """The cause and its remedy; arguments as for `copy_findings`."""
    if refusals := "; ".join(f"{member}: {as_said_of_member(reason)}" for member, reason in sorted(reasons.items())):
        if any(map(_STORAGE_FULL.match, reasons.values())):
            return (
                f"{refusals}; ask for more storage there, invite another home, or remove files"
                " (`collective trash empty`)"
            )
        return f"{refusals}; {_MORE_HOSTS}" if any(map(_PLEDGE_FULL.match, reasons.values())) else refusals
    if safety.files_by_copies.get(0, 0) >= safety.below_target:
        return "no home that answers is known to hold them, so no copies can be made"
    if not has_storage:
        return "this home has no storage for a copy: if this stays, start its coordinator with --storage SIZE"
    if not any(one.lacking and one.is_live for one in safety.counts.copies):
        return f"no other home is chosen for them yet; if this stays, {_MORE_HOSTS}"
    if bwlimit:
        return (
            f"copies are being made, at most {format_size(bwlimit)} a second now (--bwlimit, network.bwlimit);"
            " raise that, or add a member with room if this stays"
        )
    return "copies are being made; add a member with room if this stays"


def copy_findings(
    safety: StoreSafety,
    reasons: Mapping[str, str],
    homes: int,
    silent_members: Set[str],
    *,
    has_storage: bool = True,
    bwlimit: int = 0,
) -> Iterable[Finding]:
    """Of an own DataStore. `reasons`: why copies could not be made, by member; `homes`: how many there are;
    `silent_members`: who does not answer, and so may be gone for good; `has_storage`: this home; `bwlimit`: its
    present limit for copies in bytes per second, 0 without one."""
    store, path = safety.store, safety.path
    too_few = "no copy" if store.replicas == 1 else f"fewer than {store.replicas} copies"
    if safety.below_target:
        mend = _why_copies_are_missing(safety, reasons, has_storage=has_storage, bwlimit=bwlimit)
        if lost := reasons.keys() & silent_members:
            mend += f"; if a home is gone for good: collective federation remove {min(lost)} at the home that admits"
            mend += " members, and others get its copies"
        if homes < store.replicas:  # no waiting helps
            there = "there is only this home" if homes == 1 else f"there are only {homes} homes"
            fewer = f"collective datastore set {quote(store.path)} --replicas {homes}"
            mend = f"{there}: collective federation invite create brings another, or {fewer} asks for less"
        yield Finding(
            "warning",
            f"{path}: {_files_have(safety.below_target)} {too_few}",
            mend,
            "copies-missing",
            path,
        )
    elif min(store.replicas, homes) > 1 and not safety.away and safety.recovery_copies.get(_SNAPSHOT) == 0:
        what = f"{path}: no other home offers its snapshot, which a recovery of this home needs"
        mend = "if this stays, add a member with room, or update the hosts that run an earlier release"
        yield Finding("warning", what, mend, "snapshot-missing", path)
    waited_for = {domain: f"each storage node of {domain}" for domain in safety.silent_nodes}
    waited_for[store.owner] = "each storage node of this home"
    silent = [waited_for.get(domain, domain) for domain in safety.away]
    if safety.away and safety.unreadable_now and safety.without_holder:
        what = f"{path}: {format_count(safety.unreadable_now, 'file')} cannot be read now"
        mend = (
            f"no home is known to hold {safety.without_holder} of them; look again when {' or '.join(silent)} answers"
        )
        yield Finding("error", what, mend, "unreadable", path)
    elif safety.away and safety.unreadable_now:
        waiting = f"{format_count(safety.unreadable_now, 'file')} can be read again when {' or '.join(silent)} answers"
        mend = "what lies there alone is not lost: start that machine, or wait for it"
        yield Finding("error", f"{path}: {waiting}", mend, "unreadable", path)
    elif safety.away and safety.unreadable_at_most:
        perhaps = f"{format_count(safety.unreadable_at_most, 'file')} may lie on a silent storage node alone"
        mend = "such files cannot be read now, and are not lost: start that node, or wait for it"
        yield Finding("warning", f"{path}: {perhaps}", mend, "copies-away", path)
    elif safety.away and (safety.below_target_now or 0) > safety.below_target:
        yield Finding(
            "warning",
            f"{path}: {_files_have(safety.below_target_now or 0)} {too_few} that can be read now",
            f"the files can be read; their other copies are back when {' or '.join(silent)} answers",
            "copies-away",
            path,
        )


def failing_copy_findings(failing: Mapping[str, str], explained: Set[str]) -> Iterator[Finding]:
    """`failing`: the last reason, by member to which no copy gets through. `explained`: members of which another
    finding names the cause."""
    for domain in sorted(failing.keys() - explained):
        yield Finding(
            "warning",
            f"copies to {domain} keep failing, although it answers",
            f"{failing[domain]}; look for a router, firewall or VPN at either home that cuts long transfers, and at"
            " `collective status` there; this home keeps trying",
            "copies-failing",
            domain,
        )


def shared_findings(safety: StoreSafety) -> Iterable[Finding]:
    """Of another member's DataStore. Missing copies are left to its owner, unless that was removed."""
    if safety.store.is_orphaned and safety.store.readable and safety.below_target and safety.available is not False:
        too_few = f"{_files_have(safety.below_target)} fewer than {safety.store.replicas} copies"
        yield Finding(
            "warning",
            f"{safety.address}: {too_few}, and none are made, since its owner was removed",
            "one member takes it over: collective datastore adopt"
            f" {quoted_address(safety.store.path, safety.store.owner)}; or give it up here:"
            f" collective federation purge {member_identity(safety.store.owner)}",
            "orphan-copies-missing",
            safety.address,
        )
    if safety.available is not False or not safety.store.readable:
        return
    owner = member_identity(safety.store.owner)
    mends = [f"look again when {' or '.join(safety.away)} answers with all its storage nodes"] if safety.away else []
    if safety.without_holder or not mends:
        gone = (
            "adopt the DataStore, which finds pinned and surplus copies, and remove what `status` calls lost then;"
            f" or give it up: collective federation purge {owner}"
        )
        mends.append(f"no member is known to hold some of them: {gone if safety.store.is_orphaned else f'ask {owner}'}")
    what = f"{safety.address}: {format_count(safety.unreadable_now or 0, 'file')} cannot be read now"
    what += ", unless pinned here" if safety.may_be_pinned else ""
    yield Finding("warning", what, "; ".join(mends), "shared-unreadable", safety.address)


def _files_have(count: int) -> str:
    """`1 file has`, `2 files have`."""
    return f"{format_count(count, 'file')} {'has' if count == 1 else 'have'}"


def backup_findings(safety: StoreSafety, now: float) -> Iterator[Finding]:
    """A backup that is older than its owner wants. `now` in seconds since 1970."""
    within = safety.backup_within_seconds
    if within is None or (safety.backup_at is not None and now - safety.backup_at <= within):
        return
    age = f"is {format_span(now - safety.backup_at)} old" if safety.backup_at is not None else "does not exist"
    yield Finding(
        "warning",
        f"{safety.path}: the newest backup with all its copies {age}; you want one every {format_span(within)}",
        "start the backup program and look at what it says; collective status shows whether copies are missing",
        "backup-old",
        safety.path,
    )
