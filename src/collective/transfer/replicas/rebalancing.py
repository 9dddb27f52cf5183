"""Changes the members that a version is placed on, where it has too few copies or too many."""

import asyncio
import math
from collections import deque
from collections.abc import Callable, Container, Sequence, Set
from dataclasses import dataclass, field, replace
from functools import partial

from collective.catalog import Catalog, ChooseMembers, DataStore
from collective.catalog.holdings import snapshot_versions, versions_off_target
from collective.catalog.proofs import count_missed, missed_members, place_anew
from collective.catalog.queries.copy_totals import CopyTotals, copy_totals
from collective.catalog.retention.surplus_copies import Version, members_to_keep
from collective.catalog.state.stores import SNAPSHOT_COPIES
from collective.core.backoff import Backoff
from collective.transfer.replicas.placement import full_members, sizes_to_place
from collective.wire import feed_pb2

PLACED_AT_ONCE = 256  # in one entry and one turn of the writer thread
LOOK_SECONDS = 60.0  # between two searches for versions off their target, while no definition and no member changes …
LEAST_SECONDS = 1.0  # … and after a change
SURPLUS_SECONDS = 3600.0  # the same for copies beyond those asked for: they wait for members that may be away for long
SLICE_SECONDS = 0.5  # of one round that places nothing: the home's other upkeep waits meanwhile
PAUSE_FACTOR = 50  # a search that placed nothing is repeated after so many times its duration, within the hour
FETCHED_AT_MOST = 8192  # versions of a DataStore assigned back here at once: each statement lists all missing ones


@dataclass(frozen=True)
class _Assignment:
    """The members that a version is placed on. Each of `members` is in one of `counted`, `away` and `replaced`."""

    layout: feed_pb2.Layout
    members: list[str]
    writer: str
    source: str  # the writer, or the first member if a foreign writer is not among them
    counted: list[str]  # toward the copies asked for
    away: list[str]  # they stay, and another member is added for each
    replaced: Set[str]


@dataclass
class Rebalancer:
    """Assigns under-replicated versions to more members once these are available or have space; and unassigns surplus
    copies once enough other members hold the version.

    A member that is `gone` keeps its assignments, and another member gets a copy too. When it returns, its own copy is
    the surplus one, so a home that is away every weekend costs one transfer.

    A member is replaced for a version that it lacks and cannot take now (it is silent, or its disk is missing or full),
    or whose audit it failed. The writer and this home are never replaced; another member is added.

    A search covers all versions in batches, so those that no home has space for do not block the rest.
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
    own_free_bytes: Callable[[], float] = lambda: math.inf  # larger versions cannot come here now
    on_last_copy: Callable[[], None] = lambda: None  # a version is left to this home's nodes, which no member audits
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
        gone, self._full = frozenset(self.gone()), full_members(self.catalog.reader)
        if self.own_free_bytes() < math.inf:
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
        if size_bytes <= self.own_free_bytes():
            blocked.discard(self.catalog.own_domain)
        return blocked and blocked - {*self.catalog.reader.holders(*version)}

    def _place(self, store_id: bytes, off_target: Sequence[tuple[bytes, int, list[str]]]) -> bool:
        """Sign new members for these (version id, size, members); whether any differ."""
        reader, writer, own = self.catalog.reader, self.catalog.writer, self.catalog.own_domain
        if writer.is_unverified(store_id):
            return False  # nothing is signed there now
        store, snapshots = reader.store(store_id), snapshot_versions(writer)
        in_step, is_compared = self.in_step(), self.own_is_compared()
        gone, gone_lately = self.gone(), self.gone_lately()
        here = copy_totals(reader, "domain", domain=own, store_id=store_id).get(own, CopyTotals())
        may_come = FETCHED_AT_MOST - here.missing
        placements = []
        for version_id, size_bytes, placed in off_target:
            version = store_id, version_id
            replicas = max(store.replicas, SNAPSHOT_COPIES) if version_id in snapshots else store.replicas
            current = self._assignment(version, size_bytes, placed, gone)
            if len(current.counted) > replicas:
                if not is_compared or version_id in self.leaving:
                    continue
                preferred = sorted(current.counted, key=lambda one: (one != current.writer, one in gone_lately))
                kept = members_to_keep(writer, version, preferred, replicas, in_step)
                if kept == [own] and {*reader.holders(*version)} - {own}:
                    self.on_last_copy()
                members = [*kept, *current.away]
            elif placed:
                members = self._filled_up(store, current, replicas, gone)
            else:  # all members that it moved to were removed: repair looks for what remains of it
                members = [own] if own in reader.partial_holders(*version) else []
            if own in members and own not in placed:
                if may_come <= 0:
                    continue  # until others have arrived
                may_come -= 1
            if set(members) != set(placed):
                placements.append(feed_pb2.Placement(version_id=version_id, members=members))
        if placements:
            place_anew(writer, store_id, placements)
        return bool(placements)

    def _assignment(self, version: Version, size_bytes: int, placed: list[str], gone: Set[str]) -> _Assignment:
        own, layout = self.catalog.own_domain, self.catalog.reader.layout(*version)
        source = writer = next(iter(layout.members), "")
        if writer not in placed and writer != own:
            source = placed[0] if placed else ""
        blocked = self._blocked(version, size_bytes, placed)
        replaced = (missed_members(self.catalog.writer, version) | blocked) - {source, own}
        away = [one for one in placed if (one in gone or one in blocked) and one not in replaced]
        counted = [one for one in placed if one not in away and one not in replaced]
        return _Assignment(layout, placed, writer, source, counted, away, replaced)

    def _filled_up(self, store: DataStore, current: _Assignment, replicas: int, gone: Set[str]) -> list[str]:
        """The members that stay, and new ones until `replicas` of them count."""
        own, wanted = self.catalog.own_domain, replicas + len(current.away)
        has_left_home = own not in current.members
        with_spares = replace(store, replicas=wanted + len(current.replaced | self._stalled) + has_left_home)
        encrypted, holes = sizes_to_place(self.catalog.reader, current.layout)
        chosen = self.choose(with_spares, current.layout.version_id, encrypted, current.source, holes)
        able = [one for one in chosen if one not in gone and one not in current.replaced]
        if has_left_home:
            able.sort(key=lambda one: one == own)  # it moves from one of the others to the next
        kept = [one for one in current.members if one not in current.replaced]
        answering = [one for one in able if one not in self._stalled]
        # a refusing member may have refused only one large file: it replaces a silent or full one, no other
        others = sorted([*current.members, *able], key=lambda one: one in self.silent or one in self._full)
        return list(dict.fromkeys([*kept, *answering, *others]))[:wanted]
