"""Transfers ranges of entries between members: what a feed has past a head.

Gossip decides which member is asked for what (`gossip_driver`); a home that lost entries asks all members
(`rollback_recovery`). Before every message the answering side judges again what the asker may follow. It sends the root
feed, member feeds, then store feeds, because an entry is judged by the feeds before it. It finds where its chain meets
the head that was reported, and offers a snapshot where that stands in for entries. The catalogue verifies all that
arrives as if its writer had sent it.
"""

import asyncio
import contextlib
import math
from collections.abc import AsyncGenerator, Awaitable, Callable, Container, Iterable, Sequence
from dataclasses import dataclass, field
from functools import cached_property, partial

from collective.catalog import Catalog, Gap, GoesBack, position_in
from collective.catalog.entries.chain_rules import FeedState, Fork
from collective.catalog.entries.entry import MAX_ENTRY_BYTES, parse_entry, parse_store_public
from collective.catalog.feeds import contacts, rollback_check
from collective.catalog.feeds.forks import positions_to_ask
from collective.catalog.recovery.late_answers import keeps_nothing_of
from collective.catalog.snapshots import offers
from collective.core.errors import CollectiveError, Conflict, Unreachable
from collective.core.rare_events import RareEvents
from collective.core.sizes import by_size
from collective.net.calls import FOLLOW
from collective.transfer.peers.client import LEAST_BYTES_PER_SECOND, PeerCalls
from collective.transfer.time_slices import in_slices
from collective.wire import control_pb2, feed_pb2

REPLY_BYTES = 256 * 1024  # per message, a single entry apart: two seconds of a line of 1 Mbit/s
REPLY_ENTRIES = 256
BYTES_AT_ONCE = 256 * 1024  # applied in one turn of the writer thread: some 3,000 operations, 0.15 s
SILENCE_SECONDS = 15.0
MOST_TIMEOUT_SECONDS = 240.0  # a message arrives at 1 KiB/s, the largest entry at 3
CONGESTED_SECONDS = 3600.0  # a longer timeout lasts so long: small pulls succeed on a congested line too
LARGEST_ENTRY_SECONDS = MAX_ENTRY_BYTES / LEAST_BYTES_PER_SECOND
CONNECT_SECONDS = 10.0
ORPHANED_RETRY_SECONDS = 60.0


class EntryServer:
    """The answering side of `Follow`."""

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog

    async def follow(
        self, member_domain: str, request: control_pb2.FollowRequest
    ) -> AsyncGenerator[control_pb2.FollowReply]:
        """Yield the entries beyond the request's heads, of the named feeds or of all, as far as the member may follow
        them; then `caught_up`. Over a data connection only the first message is sent, and the next request's `after`
        says where to continue."""
        their_heads = {head.feed_id: head.head for head in request.heads}
        await asyncio.to_thread(contacts.note_contact, self._catalog.writer, member_domain)
        self._catalog.writer.member_responses.note_heads(member_domain, request.heads)
        reader = self._catalog.reader
        feeds = reader.in_dependency_order(reader.heads() if request.all_feeds else their_heads)
        after = request.after
        if after.feed_id in feeds:  # else that feed is gone here: start from the first feed again
            feeds = feeds[feeds.index(after.feed_id) + (not after.HasField("head")) :]
        for feed_id in feeds:
            theirs = after.head if feed_id == after.feed_id else their_heads.get(feed_id)
            if request.all_feeds and feed_id != after.feed_id:
                theirs = _at_most(reader.head(feed_id), theirs)
            while self._may_follow(member_domain, feed_id, is_named=feed_id in their_heads):
                head = reader.head(feed_id).position()
                # in a thread: what is read from the disk may take a while
                offer, entries = await asyncio.to_thread(self._beyond, feed_id, theirs, request.entries_only)
                if offer is not None:
                    yield control_pb2.FollowReply(feed_id=feed_id, snapshot_entry=offer)
                    break  # they start from it and ask anew
                if not entries:
                    break
                theirs = position_in(entries[-1])
                at_head = theirs.epoch_number == head.epoch_number and theirs.seq >= head.seq
                yield control_pb2.FollowReply(feed_id=feed_id, entries=entries, at_head=at_head)
        returned = request.all_feeds and keeps_nothing_of(self._catalog.writer, member_domain, their_heads)
        yield control_pb2.FollowReply(caught_up=True, keeps_nothing=returned)

    def _beyond(
        self, feed_id: bytes, theirs: feed_pb2.Position | None, entries_only: bool
    ) -> tuple[bytes | None, list[bytes]]:
        """The entry that points to a snapshot to start from, else the next entries."""
        offer = offers.offer_for(self._catalog.writer, feed_id, theirs, entries_wanted=entries_only)
        if offer is not None:
            return offer, []
        return None, self._catalog.writer.entries_beyond(
            feed_id, theirs, max_bytes=REPLY_BYTES, max_entries=REPLY_ENTRIES
        )

    def _may_follow(self, member_domain: str, feed_id: bytes, *, is_named: bool) -> bool:
        """As `Reader.feeds_for`, of one feed. `is_named`: in the member's request."""
        reader, database = self._catalog.reader, self._catalog.database
        if (feed := reader.feed(feed_id)) is None or member_domain in reader.removed_members():
            return False
        if feed.kind != "store":  # the asker could not verify the feed of a member whose admission was rolled back
            return feed.kind == "root" or database.has("SELECT 1 FROM members WHERE feed_id = ?", feed_id)
        if is_named and feed.owner == member_domain and member_domain in reader.active_members():
            return True  # also without a definition here: the request may overtake the one that is signed again
        store = reader.find_store(feed_id)
        return store is not None and reader.may_follow(member_domain, store, self._catalog.clock.wall())


def _at_most(head: FeedState, theirs: feed_pb2.Position | None) -> feed_pb2.Position | None:
    """A recovering home that is ahead in the same epoch gets the last entry here, which may show it a fork."""
    if theirs is None or theirs.epoch_id != head.epoch_id or theirs.seq <= head.seq:
        return theirs
    return head._replace(hash=b"").position()


@dataclass(frozen=True)
class PullResult:
    """How a pull ended: whether anything was new here, and whether nothing that was announced is lacking any more.
    `returned`: the peer also said that it keeps nothing of this home's feeds that is not on their chains."""

    progress: bool
    complete: bool
    returned: bool = False


@dataclass(frozen=True)
class EntryTaker:
    """Takes entries into the catalogue, pushed or pulled."""

    catalog: Catalog
    coordinators: PeerCalls
    after_receive: Callable[[], Awaitable[None]]
    take_snapshot: Callable[[str, bytes], Awaitable[bool]]  # (peer, entry that points to it)
    orphaned: dict[bytes, float] = field(default_factory=dict)
    """Removed members' feeds whose snapshot could not be fetched, and when to try again. Nothing waits for them, since
    no owner makes another."""
    _entries_only: set[str] = field(default_factory=set)  # peers from or through whom a snapshot could not be had
    _bases: dict[str, dict[bytes, feed_pb2.Position]] = field(default_factory=dict)  # of snapshots, by peer and feed
    _timeouts: dict[str, tuple[float, float]] = field(default_factory=dict)  # by peer: seconds, and until when

    @cached_property
    def _log(self) -> RareEvents:
        """A refused entry is pulled again every few seconds."""
        return RareEvents(self.catalog.observer, self.catalog.clock)

    async def take(self, domain: str, feed: bytes, entries: Sequence[bytes]) -> int:
        """Apply entries of one feed in order; how many were new. Raises: what the catalogue raises at the first bad."""

        new = 0
        try:
            for some in by_size(entries, len, BYTES_AT_ONCE):
                new += await self._receive(some)
        except CollectiveError as error:
            self.catalog.notifier.notify()  # the ones before it count
            if isinstance(error, Gap):
                self.catalog.observer.debug("sync.gap", peer=domain, feed=feed.hex(), reason=error.message)
            else:
                self._log.warning("sync.entry_refused", peer=domain, feed=feed.hex(), reason=error.message)
            raise
        if new:
            self.catalog.notifier.notify()
            last = position_in(entries[-1]).seq
            self.catalog.observer.debug("change.applied", peer=domain, feed=feed.hex()[:8], entries=new, seq=last)
            await self.after_receive()
        return new

    async def _receive(self, entries: Sequence[bytes]) -> int:
        """Apply entries in one turn of the writer thread; before a rollback, rebuild the earlier tree in slices."""
        taken = new = 0

        def receive() -> int:
            nonlocal taken, new
            for entry in entries[taken:]:
                new += self.catalog.receiver.receive(entry, at_once=False)
                taken += 1
            return new

        while True:
            try:
                return await self.catalog.write(receive)
            except GoesBack as back:
                await in_slices(self.catalog.write, self.catalog.receiver.go_back(back))

    async def pull(self, domain: str, feeds: Iterable[bytes] | None = None) -> PullResult:
        """Ask for what these feeds, or all there are, have past our heads. Raises: Unreachable, Refused.

        Of a forked feed only a branch that wins is asked for. A pull that runs out of time doubles the timeout of the
        next ones: they would else break off at the same message for as long as the line is congested.
        """
        writer = self.catalog.writer
        forked = await self.catalog.write(partial(positions_to_ask, writer)) if writer.forked_feeds() else {}
        here = self.catalog.reader.heads() | forked
        nothing = feed_pb2.Position()
        if feeds is None:
            theirs = self.catalog.reader.feeds_for(domain, writer.clock.wall())  # it need not know others
            wanted = [(feed, here[feed]) for feed in here.keys() & theirs]
            # we send a former follower no head, so it would offer its snapshot without end
            bases = self._bases.get(domain, {})
            wanted += [(feed, bases[feed]) for feed in bases.keys() - theirs]
            lacking = {store.feed_id for store in self.catalog.reader.own_datastores()} - here.keys()
            wanted += [(feed, nothing) for feed in sorted(lacking)]
        else:
            wanted = [(feed, here.get(feed, nothing)) for feed in feeds]
            if not wanted:
                return PullResult(progress=False, complete=True)
        heads = [feed_pb2.FeedHead(feed_id=feed, head=head) for feed, head in wanted]
        entries_only = domain in self._entries_only or any(feed in forked for feed, _ in wanted)
        request = control_pb2.FollowRequest(heads=heads, entries_only=entries_only, all_feeds=feeds is None)
        now = asyncio.get_running_loop().time
        began = now()
        longer_seconds, until = self._timeouts.get(domain, (0.0, began))
        timeout_seconds = longer_seconds if began < until else SILENCE_SECONDS
        try:
            return await self._take_answers(domain, request, timeout_seconds)
        except Unreachable:
            if now() >= began + timeout_seconds:
                self._timeouts[domain] = min(2 * timeout_seconds, MOST_TIMEOUT_SECONDS), now() + CONGESTED_SECONDS
            raise

    async def await_head(self, domain: str, feed_id: bytes, timeout_seconds: float) -> bool:
        """Ask where a peer's feed ends, and wait until gossip has brought it that far; whether it did in time."""
        reader = self.catalog.reader
        last = reader.heads().get(feed_id, feed_pb2.Position())
        request = control_pb2.FollowRequest(heads=[feed_pb2.FeedHead(feed_id=feed_id, head=last)])

        def is_applied() -> bool:
            feed = reader.feed(feed_id)
            return feed is not None and feed.head.epoch_number >= last.epoch_number and feed.opened_seq >= last.seq

        try:
            async with (
                asyncio.timeout(timeout_seconds),
                contextlib.aclosing(self._answers(domain, request, timeout_seconds, ())) as answers,
            ):
                async for message in answers:
                    if message.snapshot_entry:
                        return False
                    if message.entries:
                        last = position_in(message.entries[-1])
                    if message.at_head:
                        break
                await self.catalog.notifier.wait_until(is_applied, timeout_seconds)
        except CollectiveError, TimeoutError:
            return False
        return is_applied()

    async def _take_answers(
        self, domain: str, request: control_pb2.FollowRequest, timeout_seconds: float
    ) -> PullResult:
        now = asyncio.get_running_loop().time
        asked_at, overdue_seconds = now(), 0.0  # waited for longer than the entries take at the least rate
        progress, complete, returned, left = False, True, False, set[bytes]()
        async with contextlib.aclosing(self._answers(domain, request, timeout_seconds, left)) as answers:
            async for message in answers:
                overdue_seconds += now() - asked_at
                returned = returned or message.keeps_nothing
                try:
                    if request.all_feeds and complete and self._is_of_another_branch(message.feed_id):
                        left.add(message.feed_id)
                    elif message.snapshot_entry:
                        started = await self._start_from(domain, message)
                        progress = started or progress
                        is_last_resort = request.all_feeds and request.entries_only
                        if started or not is_last_resort or self._is_awaited(message.feed_id):
                            complete = False  # what follows it is asked for next
                    elif message.entries and message.feed_id not in left:
                        new = await self.take(domain, message.feed_id, message.entries)
                        progress = new > 0 or progress
                        if not request.all_feeds and 2 * new < len(message.entries) and self._has_last(message):
                            return PullResult(progress, complete=False)  # they come from another member, and sooner
                        if request.all_feeds and message.at_head:
                            left.add(message.feed_id)  # a busy feed has a new entry for each question
                        earned_seconds = sum(map(len, message.entries)) / LEAST_BYTES_PER_SECOND
                        overdue_seconds = max(0.0, overdue_seconds - earned_seconds)
                except Conflict as error:
                    left.add(message.feed_id)  # a fork, or a foreign entry of our own
                    complete = complete and not isinstance(error, Fork)  # the next pull shows which branch wins
                except CollectiveError:
                    left.add(message.feed_id)  # reported by `take`; the other feeds may be fine
                    complete = False
                if overdue_seconds > timeout_seconds and not message.caught_up:
                    raise Unreachable(f"{domain} has sent next to nothing for {overdue_seconds:.0f} s")
                asked_at = now()
        return PullResult(progress, complete, returned)

    async def _answers(
        self, domain: str, request: control_pb2.FollowRequest, timeout_seconds: float, left: Container[bytes]
    ) -> AsyncGenerator[control_pb2.FollowReply]:
        """A member's replies, up to `caught_up`. Each takes a request; homes of earlier releases stream them by gRPC.
        The rest of a feed that the caller adds to `left` is not asked for.

        Raises: Unreachable (the member is silent, or its replies make no progress).
        """
        while (reply := await self.coordinators.call_by_data(domain, FOLLOW, request, timeout_seconds)) is not None:
            yield reply
            if reply.caught_up:
                return
            after = feed_pb2.FeedHead(feed_id=reply.feed_id)
            with contextlib.suppress(CollectiveError):  # what cannot be read was refused: on with the next feed
                if reply.entries and reply.feed_id not in left:
                    after.head.CopyFrom(position_in(reply.entries[-1]))
            if after == request.after or not (reply.entries or reply.snapshot_entry):
                raise Unreachable(f"{domain} says that there is more, and does not send it")
            request.after.CopyFrom(after)
        timeout_seconds += LARGEST_ENTRY_SECONDS  # gRPC shows only whole messages
        async with contextlib.aclosing(
            self.coordinators.stream(domain, FOLLOW.name, request, FOLLOW.reply, CONNECT_SECONDS)
        ) as replies:
            try:
                while True:
                    async with asyncio.timeout(timeout_seconds):
                        if (reply := await anext(replies, None)) is None:
                            return
                    yield reply
            except TimeoutError:
                raise Unreachable(f"{domain} has sent nothing for {timeout_seconds:.0f} s") from None

    def _is_of_another_branch(self, feed_id: bytes) -> bool:
        """Whether a feed is still unknown after all that the peer has of the feeds before it. A branch that has lost a
        fork defines it, and is returned only after the recovery."""
        return feed_id != self.catalog.writer.root_feed_id and not self.catalog.reader.knows_writer(feed_id)

    def _is_awaited(self, feed_id: bytes) -> bool:
        """Whether a recovery waits for a feed's snapshot. An owner named with `--without` may have the only copy."""
        store = self.catalog.reader.find_store(feed_id)
        absent = rollback_check.excused(self.catalog.writer)
        return feed_id not in self.orphaned and not (store and store.owner in absent)

    def _has_last(self, message: control_pb2.FollowReply) -> bool:
        """Whether a message's last entry is on this home's chain. An entry of a superseded epoch is skipped and is not,
        so what follows it may be new. So may what follows a known entry of a forked feed."""
        feed_id, last = message.feed_id, position_in(message.entries[-1])
        return self.catalog.reader.has_entry(feed_id, last) and not self.catalog.writer.is_forked(feed_id)

    async def _start_from(self, domain: str, message: control_pb2.FollowReply) -> bool:
        """Start a feed from a snapshot; a peer through whom it cannot be had is asked for entries the next time."""
        now, reader = self.catalog.clock.monotonic, self.catalog.reader
        if now() < self.orphaned.get(message.feed_id, -math.inf):
            self._entries_only.add(domain)
            return False
        try:
            started = await self.take_snapshot(domain, message.snapshot_entry)
        except CollectiveError as error:
            self.catalog.observer.warning(
                "sync.snapshot_refused", peer=domain, feed=message.feed_id.hex(), reason=error.message
            )
            self._entries_only.add(domain)
            if (store := reader.find_store(message.feed_id)) and store.owner in reader.removed_members():
                self.orphaned[store.feed_id] = now() + ORPHANED_RETRY_SECONDS
            return False
        self._entries_only.discard(domain)
        self.orphaned.pop(message.feed_id, None)
        entry = parse_entry(message.snapshot_entry)
        for pointer in parse_store_public(entry.public_part).snapshots:
            self._bases.setdefault(domain, {})[entry.header.feed_id] = pointer.base
        return started
