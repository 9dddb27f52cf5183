"""How safe a DataStore is: how many copies its files have, how many can be read now, how many homes may be lost before
a file is, and how old its newest complete backup is."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass

from collective.catalog import DataStore
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.file_counts import StoreCounts
from collective.catalog.key_backups import key_backup
from collective.catalog.proofs import failed_members
from collective.catalog.queries.copy_totals import copy_totals
from collective.core.errors import CollectiveError
from collective.core.sizes import format_count, format_span, parse_duration
from collective.health.finding import Finding
from collective.health.history import HealthHistory
from collective.transfer.feeds.gossip_view import PeerState
from collective.transfer.nodes.directory import NodeRecord
from collective.wire import feed_pb2

BACKUP_WITHIN = "backup_within"  # in a DataStore's metadata: how old its newest whole backup may be


@dataclass(frozen=True)
class Reach:
    """Members whose copies can be read now. One's own home is in both while all of its nodes answer, in `perhaps` alone
    while only some do: which node has a file is not known here."""

    surely: frozenset[str]
    perhaps: frozenset[str]


@dataclass(frozen=True)
class StoreCopies:
    """How many files have fewer copies than asked for, in all and at homes that answer now, and how many have none
    there. None where it is not known: no home answers."""

    below_target: int
    below_target_now: int | None
    unreadable_now: int | None
    away: tuple[str, ...] = ()  # members that hold some and do not answer


def reach_of(own_domain: str, nodes: Sequence[NodeRecord], peers: Mapping[str, PeerState]) -> Reach | None:
    """None when there is no node and no peer answers, as while no coordinator runs."""
    answering = [node.status is not None for node in nodes]
    others = frozenset(domain for domain, state in peers.items() if state.connected)
    own = frozenset({own_domain})
    if not others and not nodes:
        return None
    return Reach(others | own if all(answering) and nodes else others, others | own if any(answering) else others)


def counted_members(writer: FeedWriter) -> set[str]:
    """Whose copies count: not those of removed members, and of members that could not show what they hold."""
    return {member.domain for member in writer.reader.members() if not member.removed} - failed_members(writer)


def copies_by_member(writer: FeedWriter, store: DataStore) -> dict[str, int]:
    """How many versions, old ones included, each member holds whose copies count."""
    there = counted_members(writer)
    copies = copy_totals(writer.reader, "domain", store_id=store.feed_id)
    return {domain: each.held for domain, each in copies.items() if each.held and domain in there}


def count_copies(writer: FeedWriter, store: DataStore, counts: StoreCounts, reach: Reach | None) -> StoreCopies:
    """`counts`: of that DataStore."""
    below = counts.versions_with_fewer(store.replicas, counted_members(writer))
    if reach is None:
        return StoreCopies(below, None, None)
    away = tuple(domain for domain in copies_by_member(writer, store) if domain not in reach.surely)
    below_now = counts.versions_with_fewer(store.replicas, reach.surely) if away else below
    unreadable = counts.versions_with_fewer(1, reach.perhaps) if below_now else 0
    return StoreCopies(below, below_now, unreadable, away)


def copy_findings(
    store: DataStore,
    copies: StoreCopies,
    reasons: Mapping[str, str],
    homes: int,
    silent_members: Set[str] = frozenset(),
) -> Iterable[Finding]:
    """Of an own DataStore. `reasons`: why copies could not be made, by member; `homes`: how many there are;
    `silent_members`: who does not answer, and so may be gone for good."""
    path = store.path.decode(errors="replace")
    if copies.below_target:
        mend = "; ".join(f"{member}: {reason}" for member, reason in sorted(reasons.items()))
        if lost := reasons.keys() & silent_members:
            mend += f"; if a home is gone for good: collective federation remove {min(lost)}, and others get its copies"
        if homes < store.replicas:  # no waiting helps
            there = "there is only this home" if homes == 1 else f"there are only {homes} homes"
            fewer = f"collective datastore set {shlex.quote(path)} --replicas {homes}"
            mend = f"{there}: collective federation invite create brings another, or {fewer} asks for less"
        yield Finding(
            "warning",
            f"{path}: {files_have(copies.below_target)} fewer than {store.replicas} copies",
            mend or "copies are being made; add a member with room if this stays",
            "copies-missing",
            path,
        )
    silent = ["each storage node of this home" if domain == store.owner else domain for domain in copies.away]
    if copies.away and copies.unreadable_now:
        waiting = f"{format_count(copies.unreadable_now, 'file')} can be read again when {' or '.join(silent)} answers"
        mend = "what lies there alone is not lost: start that machine, or wait for it"
        yield Finding("error", f"{path}: {waiting}", mend, "unreadable", path)
    elif copies.away and (copies.below_target_now or 0) > copies.below_target:
        yield Finding(
            "warning",
            f"{path}: {files_have(copies.below_target_now or 0)} fewer than {store.replicas} copies"
            " that can be read now",
            f"the files can be read; their other copies are back when {' or '.join(silent)} answers",
            "copies-away",
            path,
        )


def files_have(count: int) -> str:
    """`1 file has`, `2 files have`."""
    return f"{format_count(count, 'file')} {'has' if count == 1 else 'have'}"


@dataclass(frozen=True)
class StoreSafety:
    """`files_by_copies`: copies at homes that count -> files. `backup_at`: seconds since 1970; None: no backup.
    `owner_returns`: the owner's keys are backed up at other homes."""

    files_by_copies: Mapping[int, int]
    copies_by_member: Mapping[str, int]
    backup_at: float | None = None
    backup_within_seconds: float | None = None
    owner_returns: bool = False

    @property
    def least_copies(self) -> int | None:
        """Of the file that has fewest; None without files in chunks."""
        return min(self.files_by_copies) if self.files_by_copies else None

    @property
    def survives(self) -> str:
        """The loss of what; "" while nothing is stored."""
        least = self.least_copies
        if least is None:
            return ""
        if least <= 1:
            few = self.files_by_copies.get(0, 0) + self.files_by_copies.get(1, 0)
            return f"no home ({files_have(few)} no second copy)"
        homes = "any one home" if least == 2 else f"any {least - 1} homes"
        return homes if self.owner_returns else f"{homes} except its owner's"


def holds_backups(store: DataStore) -> bool:
    """Whether it is of interest when its newest file was changed: by its strategy, or since its owner asks for it."""
    return store.strategy == feed_pb2.BACKUP or bool(store.metadata.get(BACKUP_WITHIN))


def assess(writer: FeedWriter, store: DataStore, counted: StoreCounts, history: HealthHistory) -> StoreSafety:
    """`counted`: of that DataStore, with times. Copies at members that were silent for long do not count."""
    members = counted_members(writer) - set(history.long_silent())
    counts = counted.files_by_copies(members)
    where = copies_by_member(writer, store)
    returns = (
        bool(history.key_backups)
        if store.owner == writer.own_domain
        else (key_backup(writer.reader, store.owner) is not None)
    )
    if not holds_backups(store):
        return StoreSafety(counts, where, owner_returns=returns)
    try:
        within = parse_duration(store.metadata.get(BACKUP_WITHIN, ""))
    except CollectiveError:  # not set, or its owner wrote something that is no duration
        within = None
    return StoreSafety(counts, where, counted.newest_complete(store.replicas, members), within, returns)


def safety_findings(store: DataStore, safety: StoreSafety, now: float) -> Iterator[Finding]:
    """A backup that is older than its owner wants. `now` in seconds since 1970."""
    within = safety.backup_within_seconds
    if within is None or (safety.backup_at is not None and now - safety.backup_at <= within):
        return
    path = store.path.decode(errors="replace")
    age = f"is {format_span(now - safety.backup_at)} old" if safety.backup_at is not None else "does not exist"
    yield Finding(
        "warning",
        f"{path}: the newest backup with all its copies {age}; you want one every {format_span(within)}",
        "start the backup program and look at what it says; collective status shows whether copies are missing",
        "backup-old",
        path,
    )
