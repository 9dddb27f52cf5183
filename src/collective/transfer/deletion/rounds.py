"""Frees space: owners release contents whose time is over, and every home deletes its own unneeded chunks.

    once a day of running:
        own DataStores:  contents that ended --forgotten--> versions that nothing names --released
    then too, soon after a start, a release or the return of an awaited member, and while a node is nearly full:
        own nodes:       all chunks - what is needed = unneeded --a day, or seven--> deleted

Everything is compared each time, so an interrupted round leaves nothing to continue. It begins only when everything is
known that may need a chunk (`waits_for`), and stops when a part of that is missing.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Set
from dataclasses import dataclass, field
from itertools import groupby

from collective.catalog import Catalog
from collective.catalog.adopted_datastores import release_replaced
from collective.catalog.hosted import counted_here, note_counted
from collective.catalog.purge import needed_by_adopters, release_purged
from collective.catalog.queries.copy_totals import copy_totals
from collective.catalog.retention import release
from collective.catalog.retention import unneeded_chunks as unneeded
from collective.catalog.retention.conditions import chains, deletion_waits_for, is_round_due, note_round
from collective.catalog.retention.needed_chunks import BEFORE_ALL, Garbage, find_unneeded, may_be_garbage
from collective.catalog.retention.popular import forget_longest_unread, missing_space_bytes
from collective.catalog.retention.release import GivenUp, Rule
from collective.catalog.retention.running_time import note_running
from collective.catalog.retention.surplus_copies import Version, give_up, split_unpinned
from collective.core.backoff import Backoff
from collective.core.errors import CollectiveError, Conflict
from collective.core.full_seconds import sleep_about
from collective.transfer.nodes.absent_nodes import absent_nodes
from collective.transfer.nodes.chunk_guard import ChunkGuard
from collective.transfer.nodes.chunk_lists import list_chunks
from collective.transfer.nodes.directory import NodeDirectory
from collective.transfer.nodes.free_space import space_on_nodes
from collective.transfer.time_slices import by_count, in_slices

NOTE_SECONDS = 600.0  # running time is written down so often: a crash forgets no more
LOOK_SECONDS = 5.0
START_SECONDS = 5.0  # until the nodes have registered and the mounts have reported what they have
SETTLE_SECONDS = 600.0  # until a home that has started has its entries, and has compared its nodes with them
RETRY_SECONDS = 300.0  # at most, after a round that had to stop; the first pauses are shorter …
PAUSE_FACTOR = 10  # … but so many times as long as the round took
LEAST_SECONDS = 3600.0  # between two rounds, each of which reads every list of chunks there is; unless a node is full
DELETED_AT_ONCE = 64  # chunks in one call: a home that stores something waits no longer
GIVEN_UP_AT_ONCE = 1024  # copies in one statement
NEARLY_FULL = 20  # less than one part in so many of a node is free
REST_SECONDS = 0.02  # between two portions of some 10 ms: films go first


@dataclass
class Deletion:
    """Releases versions and deletes chunks. `bases` returns the versions that contents in mounts' journals build on;
    None while that is not known for all journals."""

    catalog: Catalog
    nodes: NodeDirectory
    guard: ChunkGuard
    bases: Callable[[], Set[bytes] | None]
    long_uploads: list[int] = field(default_factory=list)  # TicketIssuer's
    in_step: Callable[[], Set[str]] = frozenset  # members whose newest entries are here now
    unconfirmed: Callable[[], Awaitable[Set[str]]] | None = None  # those whose statements may be wrong all the same
    rest_seconds: float = REST_SECONDS
    spot_check: Callable[[Set[Version]], Awaitable[bool]] | None = None  # whether other homes show that they hold these
    stopped_by: str = ""  # why the last round did not come to its end
    held_back_bytes: int = 0  # encrypted bytes that the last round kept for …
    held_back_for: tuple[str, ...] = ()  # … owners whose lists of chunks are missing, or who await their entries
    lost_lists: list[Version] = field(default_factory=list)  # own versions that stopped or limited the last round
    _unpinned: set[Version] = field(default_factory=set)  # or not popular any more; not spot-checked yet
    _waited_for: str = ""  # why a round last did not begin
    _noted_at: float = math.nan  # monotonic seconds
    _next_at: float = math.inf  # a round that is due before its day
    _last_at: float = -math.inf
    _pause: Backoff = field(default_factory=lambda: Backoff(2 * LOOK_SECONDS, RETRY_SECONDS))  # after a round stopped
    _full_until: float = -math.inf
    _released_after: Version = BEFORE_ALL  # as in `Garbage`
    _placed: int = 0  # versions on this home at the last look
    _awaited: Set[str] = frozenset()  # absent members for which the last round kept surplus copies
    _has_kept_surplus: bool = False  # the last round, for any member
    _surplus_pause: Backoff = field(default_factory=lambda: Backoff(2 * LOOK_SECONDS, LEAST_SECONDS))
    _sweep_lock: asyncio.Lock = field(default_factory=asyncio.Lock)

    async def run(self) -> None:
        """For ever. Ends by cancellation."""
        self._noted_at = self.catalog.clock.monotonic()
        self._pause.until = self._noted_at + START_SECONDS
        self._next_at = min(self._next_at, self._noted_at + SETTLE_SECONDS)  # the last process may have planned one
        while True:
            await sleep_about(LOOK_SECONDS)
            now = self.catalog.clock.monotonic()
            try:
                await self._note_running(now)
                self._note_releases(now)
                self._note_returns(now)
                if self._pause.is_over(now):
                    await self.tick(now)
                    self._pause.reset()
            except CollectiveError as error:
                self.pause(error, now)

    def pause(self, error: CollectiveError, began: float) -> float:
        """Back off after a round that began at `began` and had to stop. Returns the seconds until the next."""
        now = self.catalog.clock.monotonic()
        if error.message != self.stopped_by:
            self.catalog.observer.warning("deletion.stopped", reason=error.message)
        self.stopped_by = error.message
        self._pause.begin(now, min(PAUSE_FACTOR * (now - began), RETRY_SECONDS))
        self._next_at = min(self._next_at, self._pause.until)
        return self._pause.until - now

    async def _note_running(self, now: float) -> None:
        if now - self._noted_at >= NOTE_SECONDS:
            seconds, self._noted_at = int(now - self._noted_at), now
            await self.catalog.change(note_running, seconds)
            await self._note_long_uploads()

    async def _note_long_uploads(self) -> None:
        if ends := self.long_uploads[:]:
            await self.catalog.change(unneeded.note_long_uploads, ends, self.catalog.clock.wall())
            self.long_uploads[:] = set(self.long_uploads).difference(ends)  # more may have begun meanwhile

    def _note_releases(self, now: float) -> None:
        """Schedule a round when fewer versions are assigned to this home than before, as after another owner's release;
        and hourly while a node is nearly full."""
        here = copy_totals(self.catalog.reader, "feed_id", domain=self.catalog.own_domain)
        placed = sum(copies.versions for copies in here.values())
        if placed < self._placed or (self.is_full() and now - self._last_at >= LEAST_SECONDS):
            self.soon()
        self._placed = placed

    def _note_returns(self, now: float) -> None:
        """Schedule a round when an awaited member is back: its home may be off at every daily round."""
        if self._awaited and self._awaited & self.in_step():
            self._next_at = min(self._next_at, max(now + SETTLE_SECONDS, self._last_at + LEAST_SECONDS))

    def request_space(self) -> None:
        """A write did not fit: count as full for an hour, and start a round."""
        if self.catalog.clock.monotonic() >= self._full_until:
            self._full_until = self.catalog.clock.monotonic() + LEAST_SECONDS
            self.soon()

    def note_unpinned(self, versions: Set[Version]) -> None:
        """Copies that were here for these pins alone go without the week's delay, if they pass a spot check."""
        self._unpinned |= versions
        self.soon()

    def soon(self) -> None:
        """Something was released: look at the nodes before the day is over; at once when one is nearly full."""
        rest = 0.0 if self.is_full() else max(0.0, self._last_at + LEAST_SECONDS - self.catalog.clock.monotonic())
        self._next_at = min(self._next_at, self.catalog.clock.monotonic() + rest)

    async def tick(self, now: float) -> None:
        """A round when one is due, `now` in monotonic seconds. Raises: what stops it."""
        is_due = is_round_due(self.catalog.writer)
        if is_due:
            await self.release_ended()
        if is_due or now >= self._next_at:
            self._next_at, self._last_at = math.inf, now
            await self.sweep()
            self._retry_for_space(now)
        if is_due:  # rounds in between release nothing, so they must not put off the next daily one
            await self.catalog.change(note_round)

    def _retry_for_space(self, began: float) -> None:
        """A full home does not wait an hour for copies whose holders were only behind, or slow to answer."""
        if self._has_kept_surplus and self.is_full():
            now = self.catalog.clock.monotonic()
            self._surplus_pause.begin(now, PAUSE_FACTOR * (now - began))
            self._next_at = min(self._next_at, self._surplus_pause.until)
        else:
            self._surplus_pause.reset()

    # ------------------------------------------------------------ the owner's half

    async def release_ended(self) -> GivenUp:
        """Give up what ended in all own DataStores, in portions."""
        total = GivenUp()
        for store in self.catalog.reader.own_datastores():
            if store.readable:
                total += await self.release_portions(store.feed_id, None)
                total += await self._release_unnamed(store.feed_id)
        if total.contents or total.size_bytes:
            self.catalog.observer.info("deletion.released", contents=total.contents, size_bytes=total.size_bytes)
            self.soon()
        return total

    async def release_portions(self, store_id: bytes, rule: Rule | None) -> GivenUp:
        """Give up what ended in an own DataStore by a rule (None: its own), one transaction after the other."""
        total, after = GivenUp(), 0
        while True:
            given_up = await self.catalog.change(release.release_ended, store_id, rule, after)
            total += given_up
            after = given_up.looked_up_to
            if not after:
                return total
            await asyncio.sleep(self.rest_seconds)

    async def _release_unnamed(self, store_id: bytes) -> GivenUp:
        total = GivenUp()
        portions = release.unnamed(self.catalog.writer, store_id)
        while (found := await asyncio.to_thread(next, portions, None)) is not None:
            for part in by_count(found, release.AT_ONCE):
                total += await self.catalog.change(release.release_unnamed, store_id, part)
            await asyncio.sleep(self.rest_seconds)
        return total

    # ------------------------------------------------------------ each home's half

    def waits_for(self) -> list[str]:
        """Why nothing may be deleted from this home's nodes now, in sentences with remedies; [] when it may."""
        found = deletion_waits_for(self.catalog.writer)
        if self.bases() is None:
            found.append(
                "a mount that is not connected, is suspended or is of an older version may have changes that are not"
                " sent: continue its process, or see what holds them up with `collective pending`"
            )
        for address in absent_nodes(self.catalog.reader, self.nodes.all()):
            remedy = f"start it, or if it is gone for good: collective enroll revoke {address.partition('@')[0]}"
            if address == self.nodes.embedded.address:
                remedy = "see its error in `collective status`"
            found.append(f"{address} does not answer: {remedy}")
        return found

    def held_up_by(self) -> list[str]:
        """`waits_for`, or else what stopped the last round after it had begun."""
        had_begun = self.stopped_by not in ("", self._waited_for)
        return self.waits_for() or ([f"{self.stopped_by}; it is tried again within five minutes"] if had_begun else [])

    async def sweep(self) -> int:
        """Delete the unneeded chunks that are due from this home's nodes. Returns the encrypted bytes freed.

        Raises: Unreachable, NotFound, Corrupt, Refused, Conflict, when it cannot tell what is needed; nothing more is
        deleted then.
        """
        async with self._sweep_lock, self.guard.round():
            await self.nodes.refresh()
            if reasons := self.waits_for():
                self._waited_for = "; ".join(reasons)
                raise Conflict(self._waited_for, "it goes on by itself")
            await in_slices(self.catalog.write, release_replaced(self.catalog.writer))
            await in_slices(self.catalog.write, release_purged(self.catalog.writer, self.in_step()))
            lacking_bytes = missing_space_bytes(*space_on_nodes(self.nodes.all())) if self.is_full() else 0
            self._unpinned |= await self.catalog.change(forget_longest_unread, lacking_bytes)
            counted = counted_here(self.catalog.writer)
            before, bases = chains(self.catalog.writer), self.bases() or set()
            chunks = await list_chunks(self.nodes, self.nodes.all(), self.rest_seconds)
            await self._note_long_uploads()  # also those that began while the chunks were listed
            found = Garbage(released_after=self._released_after)
            unconfirmed = await self.unconfirmed() if self.unconfirmed else frozenset[str]()
            adopted = needed_by_adopters(self.catalog.writer, self.in_step())
            steps = find_unneeded(self.catalog.writer, chunks, bases, found, self.in_step() - unconfirmed, adopted)
            try:
                while await asyncio.to_thread(next, steps, True) is None:  # noqa: ASYNC110 - each step is work
                    await asyncio.sleep(self.rest_seconds)
            finally:
                self.lost_lists = found.lost_lists
            self._awaited, self._has_kept_surplus = found.awaited - self.in_step(), bool(found.awaited)
            for_others_bytes = found.held_back_bytes - found.own_held_back_bytes
            await self.catalog.change(note_counted, found.hosted_bytes, counted, for_others_bytes)
            self.held_back_bytes, self.held_back_for = found.held_back_bytes, tuple(sorted(found.lacking_lists))
            own = {store.feed_id for store in self.catalog.reader.own_datastores()}
            unpinned = set(self._unpinned)
            whole, unheld = await asyncio.to_thread(split_unpinned, self.catalog.writer, unpinned, chunks.size_of)
            for part in by_count(found.surplus, GIVEN_UP_AT_ONCE):  # no home counts on them when they are deleted
                staying = await self.catalog.change(give_up, part, self.in_step())
                self._has_kept_surplus |= bool(staying)
                at_once = {one for one in part if one[0] in own} - {*staying}  # others showed them (replicas/overflow)
                unheld |= whole.intersection(part) - {*staying}
                found.listed |= await asyncio.to_thread(unneeded.chunks_of, self.catalog.writer, at_once)
                await asyncio.to_thread(unneeded.keep_chunks, self.catalog.writer, chunks, staying)
                self.catalog.notifier.notify()
            self._unpinned -= unpinned - whole - unheld
            found.listed |= await self._chunks_shown_elsewhere(unheld)
            await in_slices(self.catalog.write, unneeded.note_found(self.catalog.writer, chunks, found))
            freed = await self._delete_due(before, bases, found)
            await in_slices(self.catalog.write, unneeded.note_done(self.catalog.writer, found, self.guard.is_kept))
            self._released_after = found.released_after
        self.stopped_by = ""
        left = await asyncio.to_thread(unneeded.leaving, self.catalog.writer)
        if left.size_bytes or left.postponed_bytes:
            due_at = self.catalog.clock.monotonic() + max(left.running_seconds, LEAST_SECONDS)
            self._next_at = min(self._next_at, due_at)  # `soon` may have been called meanwhile
        if freed:
            await self.nodes.refresh()
            self.catalog.observer.info("deletion.freed", size_bytes=freed, left_bytes=left.size_bytes)
        return freed

    async def _chunks_shown_elsewhere(self, unpinned: Set[Version]) -> set[bytes]:
        """Of the versions whose DataStore passes a spot check. For the others a later round asks again."""
        shown = set[Version]()
        for _, versions in groupby(sorted(unpinned), lambda version: version[0]):
            if self.spot_check and await self.spot_check(of_store := set(versions)):
                shown |= of_store
        self._unpinned -= shown
        self._has_kept_surplus |= shown != unpinned
        return await asyncio.to_thread(unneeded.chunks_of, self.catalog.writer, shown) if shown else set()

    async def _delete_due(self, chains_before: Set[tuple[str, ...]], bases_before: Set[bytes], found: Garbage) -> int:
        freed = 0
        while True:
            now, is_full = self.catalog.clock.wall(), self.is_full()
            ids = await asyncio.to_thread(unneeded.due, self.catalog.writer, now, DELETED_AT_ONCE, is_full=is_full)
            if not ids:
                return freed
            if staying := found.last_readable.intersection(ids):
                await self.catalog.change(unneeded.postpone, staying)
                continue
            async with self.guard.deleting(ids) as going:
                bases = self.bases()
                if bases is None or may_be_garbage(self.catalog.writer, found, bases - bases_before):
                    raise Conflict("something changed that may need what is to be deleted", "it is looked at again")
                bases_before = bases_before | bases
                if epochs := chains(self.catalog.writer) ^ chains_before:
                    owners = ", ".join(sorted({owner or "the federation" for owner, *_ in epochs}))
                    raise Conflict(f"a history of {owners} began or was set back meanwhile", "it is looked at again")
                # first: while a node is away, a commit learns from this record alone that its chunks are gone
                await self.catalog.change(unneeded.note_deleted, going, set(ids) - set(going))
                for node in self.nodes.all():
                    freed += await self.nodes.client.delete_chunks(node, going)
            await asyncio.sleep(self.rest_seconds)

    def is_full(self) -> bool:
        """Whether a node of this home is nearly full, or something did not fit: what was released goes at once."""
        if self.catalog.clock.monotonic() < self._full_until:
            return True
        known = [node.writable_status for node in self.nodes.all() if node.writable_status is not None]
        return any(status.free_bytes * NEARLY_FULL < status.capacity_bytes for status in known)
