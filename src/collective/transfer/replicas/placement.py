"""Chooses the members that hold a version: the catalogue's facts, given to the pure ranking of `chunks.placement`."""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Callable, Container, Mapping, Sequence, Set
from dataclasses import dataclass, field, replace
from functools import partial

from collective.catalog import Catalog, ChooseMembers, DataStore, Member
from collective.catalog.commit.batch import NO_MEMBERS
from collective.catalog.holdings import snapshot_versions, versions_off_target
from collective.catalog.hosted import free_for_others, offered_by
from collective.catalog.proofs import count_missed, failed_members, missed_members, place_anew
from collective.catalog.queries.copy_totals import CopyTotals, copy_totals
from collective.catalog.queries.reader import Reader
from collective.catalog.retention.surplus_copies import Version, members_to_keep
from collective.catalog.state.stores import SNAPSHOT_COPIES
from collective.chunks import CandidateMember, PlacementInput, place_members, rank_hosts
from collective.core.backoff import Backoff
from collective.transfer.nodes.absent_nodes import lacks_storage
from collective.transfer.nodes.directory import NodeDirectory
from collective.wire import feed_pb2

PLACED_AT_ONCE = 256  # in one entry and one turn of the writer thread
LOOK_SECONDS = 60.0  # between two searches for versions off their target, while no definition and no member changes …
LEAST_SECONDS = 1.0  # … and after a change
SURPLUS_SECONDS = 3600.0  # the same for copies beyond those asked for: they wait for members that may be away for long
SLICE_SECONDS = 0.5  # of one round that places nothing: the home's other upkeep waits meanwhile
PAUSE_FACTOR = 50  # a search that placed nothing is repeated after so many times its duration, within the hour
FETCHED_AT_MOST = 8192  # versions of a DataStore that come back here: a statement names all that are not there yet
HOSTS_AT_MOST = 9  # that follow a store feed without its key: among ten homes copies go wherever there is room


def choose_hosts(store_id: bytes, replicas: int, others: Sequence[str]) -> list[str]:
    """The other members that follow a DataStore's feed, by rendezvous order: stable when members come and go."""
    return rank_hosts(store_id, others)[: max(HOSTS_AT_MOST, replicas)]


@dataclass
class MemberChooser:
    """Ranks the members which may hold a version of an own DataStore; a `ChooseMembers`. Those that are not `present`
    come last, as do those that could not show what they hold: the file might have one copy for so long.

    A file that was changed stays where it was: only what changed is sent there. Where too few are sure to have room,
    those that may have it are chosen too, unless `surely_room` is asked for.

    What another member wrote goes to the owner too, whatever the ranking says: the writer pushes to the owner, and
    the owner to the rest. An owner without storage forwards it from the writer instead (replicas/forwarding).
    """

    catalog: Catalog
    nodes: NodeDirectory
    own_domain: str
    present: Set[str] = frozenset()
    often_away: Callable[[], Set[str]] = frozenset
    surely_room: bool = False
    _known: dict[str, CandidateMember] = field(default_factory=dict)  # at `_known_at`, less what was placed since
    _offered: dict[str, int] = field(default_factory=dict)  # what members may still take, at most
    _known_at: int = -1  # the catalogue's change counter

    def __call__(
        self,
        store: DataStore,
        version_id: bytes,
        encrypted_bytes: int,
        writer: str,
        /,
        earlier: Mapping[str, int] = NO_MEMBERS,
    ) -> Sequence[str]:
        self._refresh()
        own, able = self.own_domain, self.present - failed_members(self.catalog.writer)
        allowed = [self._known[domain] for domain in sorted({own, writer, *store.hosts} & self._known.keys())]
        wanted = PlacementInput(
            key=version_id,
            strategy=store.strategy,
            copies=store.replicas,
            writer=writer,
            needed_bytes=encrypted_bytes,
            members=[one for one in allowed if one.domain in able or one.domain in (own, writer)],
        )
        chosen = self._ranked(wanted, allowed, earlier)
        for domain in self._known.keys() & chosen:  # those placed together must not all count on the same room
            there, taken_bytes = self._known[domain], earlier.get(domain, encrypted_bytes)
            self._known[domain] = replace(there, free_bytes=max(0, there.free_bytes - taken_bytes))
            self._offered[domain] -= taken_bytes
        if writer == own:
            return chosen
        others = [domain for domain in chosen[1:] if domain != own]
        if store.replicas > 1 and not self.nodes.all() and lacks_storage(self.catalog.reader, own):
            return [writer, *others]
        return [writer, own, *others[: max(0, store.replicas - 2)]]

    def _refresh(self) -> None:
        reader = self.catalog.reader
        if (counter := reader.change_counter()) != self._known_at:
            members, away = reader.active_members(), self.often_away()
            self._known = {name: _candidate(reader, one, self.nodes, name in away) for name, one in members.items()}
            self._offered = {name: offered_by(reader, one) for name, one in members.items()}
            self._known_at = counter

    def _ranked(
        self, wanted: PlacementInput, allowed: Sequence[CandidateMember], earlier: Mapping[str, int]
    ) -> tuple[str, ...]:
        """As many as wanted of: the writer, those with the version before, those sure to have room, those that may have
        it, all who are `allowed`."""
        staying = [
            one.domain
            for one in wanted.members
            if one.domain in earlier
            and min(one.pledge_bytes, self._optimistic(one).free_bytes) >= max(1, earlier[one.domain])
        ]
        chosen = dict.fromkeys([wanted.writer, *staying, *place_members(wanted)])
        for among in (wanted.members, allowed):
            if len(chosen) < wanted.copies:
                members = among if self.surely_room else [self._optimistic(one) for one in among]
                chosen |= dict.fromkeys(place_members(replace(wanted, members=members)))
        return tuple(chosen)[: max(1, wanted.copies)]

    def _optimistic(self, member: CandidateMember) -> CandidateMember:
        """With the room that it offers, if that is more: the estimate counts chunks that versions share repeatedly."""
        return replace(member, free_bytes=max(member.free_bytes, self._offered[member.domain]))


@dataclass
class PlacementRetry:
    """Places versions that found too few members when they were written, once more are there or have room; and takes
    them from members beyond those asked for, once enough others hold them.

    A member that is `gone` keeps what is placed on it, and another one gets a copy too. When it returns, its own
    copy is the surplus one, so a home that is away every weekend costs one transfer.

    A member is replaced for a version that it lacks and cannot take now (it is silent, or its disk is missing or full),
    or whose proof it failed. The writer and this home are never replaced; another member is added.

    It goes through all of them, in portions: those that no home has room for hold up no other.
    """

    catalog: Catalog
    choose: ChooseMembers
    in_step: Callable[[], Set[str]] = frozenset  # members whose newest statements are here now
    own_is_compared: Callable[[], bool] = lambda: True  # whether this home has what it says it holds
    gone: Callable[[], Set[str]] = frozenset  # members that have not answered for so long that they may be lost
    gone_lately: Callable[[], Set[str]] = frozenset  # their surplus copies are removed first
    leaving: Container[bytes] = ()  # versions that are on one member more until they left this home
    silent: Set[str] = frozenset()  # members that gossip counts as dead now
    refusing: Callable[[], Set[str]] = frozenset  # members that take no copies, whatever their records say
    own_room_bytes: Callable[[], float] = lambda: math.inf  # larger versions cannot come here now
    _left: deque[bytes] = field(default_factory=deque)  # DataStores still to be gone through
    _after: bytes = b""  # the version reached in the first of them
    _on_target: dict[bytes, object] = field(default_factory=dict)  # by DataStore: the inputs of an empty search
    _full: Set[str] = frozenset()  # members that take nothing now
    _stalled: Set[str] = frozenset()  # silent or refusing
    _looked: float = -LOOK_SECONDS  # when the last search began
    _pause: Backoff = field(default_factory=lambda: Backoff(LOOK_SECONDS))
    _futile_seconds: float = 0.0  # spent in the last search on versions that stayed where they were
    _has_placed: bool = False  # in that search
    _with_surplus: bool = True
    _surplus_pause: Backoff = field(default_factory=lambda: Backoff(SURPLUS_SECONDS))
    _on_target_expiry: Backoff = field(default_factory=lambda: Backoff(SURPLUS_SECONDS))

    async def tick(self, now: float) -> bool:
        """One portion, `now` in monotonic seconds; whether anything was placed."""
        gone, self._full = frozenset(self.gone()), members_without_room(self.catalog.reader)
        if self.own_room_bytes() < math.inf:
            self._full |= {self.catalog.own_domain}
        self._stalled = frozenset(self.silent | self.refusing())
        defined = self.catalog.reader.counters().joined, gone, self._full, self._stalled
        if not self._left:
            rest = 0.0 if self._has_placed else min(PAUSE_FACTOR * self._futile_seconds, SURPLUS_SECONDS)
            self._pause.begin(self._looked, rest)
            if now - self._looked < LEAST_SECONDS or not self._pause.is_over(now, defined):
                return False
            self._with_surplus = self._surplus_pause.is_over(now, defined) and self.own_is_compared()
            if self._with_surplus:
                self._surplus_pause.begin(now)
            if self._on_target_expiry.is_over(now, defined) or self._with_surplus:
                self._on_target_expiry.begin(now)
                self._on_target.clear()
            self._looked, self._futile_seconds, self._has_placed = now, 0.0, False
            self._left.extend(store.feed_id for store in self.catalog.reader.own_datastores())
        most_seconds = self._futile_seconds + SLICE_SECONDS
        while self._left and self._futile_seconds < most_seconds:
            store_id, began = self._left[0], self.catalog.clock.monotonic()
            short = await asyncio.to_thread(self._search, store_id, gone, self._full | self._replaceable(store_id))
            if len(short) < PLACED_AT_ONCE:
                self._left.popleft()
                self._after = b""
            else:
                self._after = short[-1][0]
            if len(short) > 0 and await self.catalog.write(partial(self._place, store_id, short)):
                self._has_placed = True
                return True
            self._futile_seconds += self.catalog.clock.monotonic() - began
        return False

    def _search(self, store_id: bytes, gone: Set[str], full: Set[str]) -> list[tuple[bytes, int, list[str]]]:
        """The next portion. A search reads all versions, so one that found nothing is repeated only when its inputs
        have changed, or after an hour."""
        reader, writer = self.catalog.reader, self.catalog.writer
        copies = copy_totals(reader, "domain", store_id=store_id)
        target = reader.store(store_id).replicas, set(reader.active_members()), gone, full
        inputs = reader.head(store_id), target, copies, count_missed(writer)
        if self._on_target.get(store_id) == inputs:
            return []
        short = versions_off_target(
            writer, store_id, self._after, PLACED_AT_ONCE, with_surplus=self._with_surplus, gone=gone, full=full
        )
        if not short and not self._after:
            self._on_target[store_id] = inputs
        return short

    def _replaceable(self, store_id: bytes) -> Set[str]:
        """The stalled members, if another host may stand in. Else all that they lack would be read each minute."""
        store = self.catalog.reader.store(store_id)
        hosts = set(store.hosts)
        return self._stalled if len(hosts) >= store.replicas and hosts - self.silent - self._full else frozenset()

    def _blocked(self, version: Version, size_bytes: int, placed: Sequence[str]) -> set[str]:
        """Those of the `placed` members that lack a version and cannot take it now."""
        blocked = {*placed} & (self._full | self._stalled)
        if size_bytes <= self.own_room_bytes():
            blocked.discard(self.catalog.own_domain)
        return blocked and blocked - {*self.catalog.reader.holders(*version)}

    def _place(self, store_id: bytes, short: Sequence[tuple[bytes, int, list[str]]]) -> bool:
        if self.catalog.writer.is_unverified(store_id):
            return False  # nothing is signed there now
        store = self.catalog.reader.store(store_id)
        placements, in_step, is_compared = [], self.in_step(), self.own_is_compared()
        gone, gone_lately, own = self.gone(), self.gone_lately(), self.catalog.own_domain
        here = copy_totals(self.catalog.reader, "domain", domain=own, store_id=store_id).get(own, CopyTotals())
        may_come, stalled = FETCHED_AT_MOST - here.missing, self._stalled
        snapshots = snapshot_versions(self.catalog.writer)
        for version_id, size_bytes, standing in short:
            replicas = max(store.replicas, SNAPSHOT_COPIES) if version_id in snapshots else store.replicas
            author = writer = next(iter(self.catalog.reader.layout(store_id, version_id).members), "")
            if author not in standing and author != self.catalog.own_domain:  # whose copies may have left this home
                author = standing[0] if standing else ""
            blocked = self._blocked((store_id, version_id), size_bytes, standing)
            idle = missed_members(self.catalog.writer, (store_id, version_id)) | blocked
            idle -= {author, own}  # its writer and this home stay, whatever they have
            away = [one for one in standing if (one in gone or one in blocked) and one not in idle]
            there = [one for one in standing if one not in away and one not in idle]
            if len(there) > replicas:
                if not is_compared or version_id in self.leaving:
                    continue
                version = store_id, version_id
                steady = sorted(sorted(there, key=gone_lately.__contains__), key=writer.__ne__)  # its writer first
                members = [*members_to_keep(self.catalog.writer, version, steady, replicas, in_step), *away]
            elif standing:
                more = replace(store, replicas=replicas + len(away) + len(idle | stalled) + (own not in standing))
                chosen = [one for one in self.choose(more, version_id, size_bytes, author) if one not in gone]
                if own not in standing:
                    chosen.sort(key=own.__eq__)  # what left this home goes from one of the others to the next
                wanted = max(len(there), replicas) + len(away)
                kept = [one for one in standing if one not in idle]
                able = [one for one in chosen if one not in idle]
                answering = [one for one in able if one not in stalled]
                # a refusing member may have refused only one large file: it replaces a silent or full one, no other
                others = sorted([*standing, *able], key=lambda one: one in self.silent or one in self._full)
                members = list(dict.fromkeys([*kept, *answering, *others]))[:wanted]
            else:  # all that it left this home for were removed: repair looks for what remains of it
                members = [own] if own in self.catalog.reader.partial_holders(store_id, version_id) else []
            if own in members and own not in standing:
                if may_come <= 0:
                    continue  # when others have arrived
                may_come -= 1
            if set(members) != set(standing):
                placements.append(feed_pb2.Placement(version_id=version_id, members=members))
        if placements:
            place_anew(self.catalog.writer, store_id, placements)
        return bool(placements)


def members_without_room(reader: Reader) -> frozenset[str]:
    """Other members that offer nothing to others, at all or as long as their disks are missing or full."""
    return frozenset(
        member.domain
        for member in reader.members()
        if member.record is not None and not member.record.pledge_bytes and member.domain != reader.own_domain
    )


def _candidate(reader: Reader, member: Member, nodes: NodeDirectory, often_away: bool) -> CandidateMember:
    """What is known of a member: pledge, nodes and room from its member record."""
    record = member.record
    capacity = sum(node.capacity_bytes for node in record.nodes) if record else 0
    pledge = record.pledge_bytes if record else 0
    free = free_for_others(reader, member)
    labels = {key: value for node in reversed(record.nodes) for key, value in node.labels.items()} if record else {}
    if member.domain == reader.own_domain:
        statuses = [node.status for node in nodes.all() if node.status is not None]
        free = max((status.free_bytes for status in statuses), default=free)
        pledge = max(pledge, capacity)  # it says what others may use
    return CandidateMember(member.domain, capacity, free, pledge, labels, often_away=often_away)
