"""Sends files away while this home's storage is nearly full, from DataStores that ask for it (`--overflow`).

    least recently opened --assigned to one more home--> copied --every chunk audited there--> unassigned here

Deletion then frees the space here. If such a version later has too few holders, it is forwarded to other homes
(`forwarding`), or assigned to this home again and fetched back.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence, Set
from dataclasses import dataclass, field, replace
from functools import partial

from collective.catalog import Catalog, ChooseMembers, DataStore
from collective.catalog.holdings import is_wanted_at
from collective.catalog.proofs import place_anew
from collective.catalog.retention import overflow
from collective.catalog.retention.surplus_copies import Version, holds
from collective.catalog.retention.unneeded_chunks import leaving
from collective.transfer.nodes.absent_nodes import absent_nodes
from collective.transfer.nodes.directory import NodeDirectory
from collective.transfer.nodes.free_space import space_on_nodes
from collective.transfer.replicas.placement import full_members, sizes_to_place
from collective.wire import feed_pb2

FREE_PART = 10  # a tenth of the nodes' capacity is kept free
LOOK_SECONDS = 60.0  # between two searches for files: each reads every version …
PAUSE_FACTOR = 20  # … and when something does not fit, so many times as long as the last one took
WANTED_SECONDS = 3600.0  # after a write did not fit, space is freed for it for this long
NOT_SHOWN_SECONDS = 1200.0  # until other homes are asked again for a file that one did not show
AWAITED_SECONDS = 600.0  # for a home that is away, or took no more, before a file is sent to another one
LEAVING_AT_ONCE = 256
MOST_OPENED = 10_000


@dataclass
class Overflow:
    """`shows`: whether a member gives a segment of every chunk of a version. `free` has released chunks deleted."""

    catalog: Catalog
    nodes: NodeDirectory
    choose: ChooseMembers
    shows: Callable[[str, Version], Awaitable[bool]]
    in_step: Callable[[], Set[str]]
    free: Callable[[], None]
    leaving: dict[bytes, tuple[bytes, int]] = field(default_factory=dict)
    """Version -> (DataStore, bytes): on as many other homes as copies are asked for, or on its way there."""
    stuck: dict[bytes, int] = field(default_factory=dict)
    """DataStore -> how many other homes its files need to leave, where fewer answer and have free space."""
    _stuck_with: Set[str] = frozenset()  # the members that were in step then
    _opened: dict[bytes, float] = field(default_factory=dict)  # version -> when (seconds since 1970)
    _wanted: tuple[int, float] = (0, 0.0)  # bytes that did not fit, and until when space is freed for them
    _look_at: float = 0.0  # monotonic seconds
    _soonest: float = 0.0  # the same, when something does not fit: programs try again and again
    _not_shown: dict[bytes, float] = field(default_factory=dict)  # version -> not before
    _awaited: dict[bytes, float] = field(default_factory=dict)  # version that too few homes take now -> until when

    def note_read(self, version_ids: Iterable[bytes]) -> None:
        """Programs read these contents through a mount."""
        now = self.catalog.clock.wall()
        for version_id in version_ids:
            if len(self._opened) < MOST_OPENED:
                self._opened[version_id] = now

    def request_space(self, needed_bytes: int) -> None:
        """A write of this size did not fit: free that much soon."""
        now = self.catalog.clock.monotonic()
        most = max(needed_bytes, self._wanted[0] if now < self._wanted[1] else 0)
        self._wanted, self._look_at = (most, now + WANTED_SECONDS), min(self._look_at, self._soonest)
        self.catalog.notifier.notify()

    async def tick(self, now: float) -> None:
        """Begin and go on with what is due, `now` in monotonic seconds."""
        if opened := self._opened:
            self._opened = {}
            await self.catalog.change(overflow.note_opened, opened)
        lacking = self._lacking_bytes(now)
        if lacking <= 0 and not self.leaving:
            self.stuck.clear()
            return
        stores = [
            store for store in self.catalog.reader.own_datastores() if store.readable and overflow.overflows(store)
        ]
        await self._evict_shown({store.feed_id for store in stores})
        if self.stuck and not self.in_step() <= self._stuck_with:  # as after a commit, which others answer with entries
            self._look_at = min(self._look_at, self._soonest)
        if lacking > 0 and stores and now >= self._look_at:
            self._look_at, began = now + LOOK_SECONDS, self.catalog.clock.monotonic()
            lacking -= await asyncio.to_thread(self._coming_bytes, stores)
            if lacking > 0:
                await self._choose(stores, lacking, now)
            self._soonest = now + PAUSE_FACTOR * (self.catalog.clock.monotonic() - began)

    def _lacking_bytes(self, now: float) -> int:
        free, total = space_on_nodes(self.nodes.all())
        reserve = total // FREE_PART
        if now >= self._wanted[1] or free >= self._wanted[0]:
            self._wanted = 0, 0.0
        lacking = min(self._wanted[0], total - reserve) - free
        if free < reserve and not absent_nodes(self.catalog.reader, self.nodes.all()):  # an absent one may have room
            return max(lacking, reserve - free)
        return lacking

    def _coming_bytes(self, stores: Sequence[DataStore]) -> int:
        """The bytes that will be freed by evictions and deletions that are already under way."""
        writer = self.catalog.writer
        given_up = sum(overflow.leaving_bytes(writer, store) for store in stores)
        return leaving(writer).size_bytes + given_up + sum(size for _, size in self.leaving.values())

    async def _choose(self, stores: Sequence[DataStore], lacking_bytes: int, now: float) -> None:
        """Assign the least recently opened files to further homes, until their eviction will free `lacking_bytes`."""

        def look() -> list[tuple[float, bytes, int, DataStore]]:
            found = [(*one, store) for store in stores for one in overflow.longest_unopened(self.catalog.writer, store)]
            return sorted(found, key=lambda one: one[0])

        found = await asyncio.to_thread(look)
        self.stuck.clear()
        self._not_shown = {version_id: until for version_id, until in self._not_shown.items() if until > now}
        left = deque(one for one in found if one[1] not in self.leaving and one[1] not in self._not_shown)
        while left and lacking_bytes > 0 and (places := LEAVING_AT_ONCE - len(self.leaving)) > 0:
            going: dict[bytes, list[tuple[bytes, int]]] = {}
            while left and lacking_bytes > 0 and sum(map(len, going.values())) < places:
                _, version_id, size_bytes, store = left.popleft()
                layout = self.catalog.reader.layout(store.feed_id, version_id)
                encrypted, holes = sizes_to_place(self.catalog.reader, layout)
                size_bytes = min(size_bytes, encrypted - holes)
                going.setdefault(store.feed_id, []).append((version_id, size_bytes))
                lacking_bytes -= size_bytes
            for store_id, versions in going.items():
                await self.catalog.write(partial(self._place, store_id, versions))
                lacking_bytes += sum(size for id_, size in versions if id_ not in self.leaving)  # no home takes these
        if lacking_bytes <= 0:
            self.stuck.clear()
        self.catalog.notifier.notify()

    def _place(self, store_id: bytes, versions: Sequence[tuple[bytes, int]]) -> None:
        if self.catalog.writer.is_unverified(store_id):
            return  # nothing is signed there now
        store, placements = self.catalog.reader.store(store_id), []
        in_step = self.in_step()
        if len(self._others(in_step)) < store.replicas:  # else `choose` would reserve space in vain
            self.stuck[store_id], self._stuck_with = store.replicas, in_step
            return
        full = full_members(self.catalog.reader)
        for version_id, size_bytes in versions:
            standing = self.catalog.reader.placed_members(store_id, version_id)
            layout = self.catalog.reader.layout(store_id, version_id)
            author = next(iter(layout.members), self.catalog.own_domain)
            encrypted, holes = sizes_to_place(self.catalog.reader, layout)
            chosen = self.choose(replace(store, replicas=store.replicas + 1), version_id, encrypted, author, holes)
            others = self._able_to_hold((store_id, version_id), dict.fromkeys([*standing, *chosen]), full)
            if len(others) < store.replicas:
                self.stuck[store_id], self._stuck_with = store.replicas, in_step & self.in_step()
                continue
            self.leaving[version_id] = store_id, size_bytes
            members = list(dict.fromkeys([*standing, *others[: store.replicas]]))
            if members != standing:
                placements.append(feed_pb2.Placement(version_id=version_id, members=members))
        if placements:
            place_anew(self.catalog.writer, store_id, placements)

    def _others(self, members: Iterable[str]) -> list[str]:
        return [one for one in members if one != self.catalog.own_domain]

    def _able_to_hold(self, version: Version, members: Iterable[str], full: Set[str]) -> list[str]:
        """The other `members` that are in step, and hold the version or have space for it."""
        there = [one for one in self._others(members) if one in self.in_step()]
        held = self.catalog.reader.holders(*version) if not full.isdisjoint(there) else ()
        return [one for one in there if one not in full or one in held]

    def _holders(self, version: Version) -> list[str]:
        """`replicas` other homes that hold the version now; [] if there are fewer, or it is not assigned here."""
        placed, replicas = self.catalog.reader.placed_members(*version), self.catalog.reader.store(version[0]).replicas
        in_step = self.in_step()
        there = [one for one in self._others(placed) if holds(self.catalog.writer, version, one, in_step)]
        return there[:replicas] if len(there) >= replicas and self.catalog.own_domain in placed else []

    async def _evict_shown(self, stores: Set[bytes]) -> None:
        """Give up this home's copy of each leaving version that enough other homes hold and pass an audit for."""
        gone, now, full = 0, self.catalog.clock.monotonic(), full_members(self.catalog.reader)
        self._awaited = {version_id: until for version_id, until in self._awaited.items() if version_id in self.leaving}
        for version_id, (store_id, size_bytes) in list(self.leaving.items()):
            version = store_id, version_id
            placed = self.catalog.reader.placed_members(*version)
            if store_id not in stores or not is_wanted_at(self.catalog.writer, version, self.catalog.own_domain):
                del self.leaving[version_id]  # it may stay, or was removed
                continue
            takers = self._able_to_hold(version, placed, full)
            if len(takers) >= self.catalog.reader.store(store_id).replicas:
                self._awaited.pop(version_id, None)
            elif not takers or now >= self._awaited.setdefault(version_id, now + AWAITED_SECONDS):
                del self.leaving[version_id]  # others may take it
                continue
            if not (holders := self._holders(version)):
                continue  # it is on its way
            if all([await self.shows(one, version) for one in holders]):
                await self.catalog.write(partial(self._evict, version, holders))
                gone += size_bytes
            else:
                self._not_shown[version_id] = self.catalog.clock.monotonic() + NOT_SHOWN_SECONDS
            self.leaving.pop(version_id, None)
        if gone:
            self.catalog.observer.info("overflow.left", size_bytes=gone)
            self.catalog.notifier.notify()
            self.free()

    def _evict(self, version: Version, shown: Sequence[str]) -> None:
        if self._holders(version) == shown and not self.catalog.writer.is_unverified(version[0]):
            overflow.leave(self.catalog.writer, version, shown)
