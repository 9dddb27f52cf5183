"""Drives the gossip engine: carries out what it decides, and reports what happened here.

    catalogue moved  --notifier-->  what moved is read on the writer's thread  -->  engine.advanced
    message came     ------->   engine.receive  -->  answers to the caller go back with the reply
    time             ------->   engine.tick

Each peer has a short queue of messages; an unreachable peer does not delay the others, and gets no old messages when it
is back. The effects of one call are carried out in order, the engine's state first.
"""

import asyncio
import contextlib
import math
from collections import deque
from collections.abc import Callable, Coroutine, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from random import Random

from collective.catalog import Catalog
from collective.catalog.feeds import contacts
from collective.core.errors import CollectiveError, Misconfigured, Unreachable
from collective.core.full_seconds import up_to
from collective.core.rare_events import RareEvents
from collective.core.tasks import is_set_within
from collective.gossip import (
    REACHABLE,
    Deliver,
    Effect,
    EndpointsLearned,
    Engine,
    GossipSettings,
    Head,
    LocalMember,
    Persist,
    Pull,
    Send,
    State,
    StateChanged,
)
from collective.transfer.feeds.gossip_transport import GossipDial, log_message
from collective.transfer.feeds.gossip_view import (
    RIGHTS_SECONDS,
    FeedAdvance,
    GossipView,
    MemberKeys,
    PeerState,
    read_heads,
    read_moved,
    read_view,
)
from collective.transfer.feeds.sync import EntryTaker, PullResult
from collective.transfer.peers.client import PeerCalls
from collective.transfer.peers.discovery import Discovery
from collective.wire import control_pb2
from collective.wire.feed_pb2 import Position
from collective.wire.gossip_pb2 import SignedGossip

ANSWER_SECONDS = 0.002  # the answer to a commit goes first: the writer thread would delay it by half a millisecond
REST_SECONDS = 0.05  # after a push, so that the next entries share one: a call costs each side about 1 ms
LEAVE_SECONDS = 5.0  # for a last message to everybody
QUEUE_LENGTH = 64  # messages waiting for one peer; what is older than that is stale anyway
DELIVERIES_WAITING = 256  # pushes of up to 64 KiB; what comes beyond is asked for later


@dataclass(frozen=True)
class GossipParts:
    """What the driver needs. `only`: the members it talks to (None: all). `load`, `save`: for the engine's state."""

    catalog: Catalog
    coordinators: PeerCalls
    finder: Discovery
    own: LocalMember
    sign: Callable[[bytes], bytes]
    keys: MemberKeys
    settings: GossipSettings
    bootstrap: Sequence[str]
    only: frozenset[str] | None
    load: Callable[[], bytes]
    save: Callable[[bytes], None]
    taker: EntryTaker


class GossipDriver:
    """One coordinator's gossip. `run` once; belongs to its event loop."""

    def __init__(self, parts: GossipParts, random: Random) -> None:
        self._parts = parts
        self._catalog, self._clock, self._observer = parts.catalog, parts.catalog.clock, parts.catalog.observer
        self._log = RareEvents(self._observer, self._clock)
        self._queues: dict[str, deque[bytes]] = {}  # by peer, while a task sends to it
        self._engine = Engine(
            parts.own,
            parts.settings,
            random,
            sign=parts.sign,
            verify=parts.keys.verify,
            may_follow=lambda member, feed: parts.keys.view.may_follow(member, feed),
            wall=self._clock.wall,
            busy=self._queues.keys(),
        )
        self._running: asyncio.TaskGroup | None = None
        self._alarm = asyncio.Event()
        self._report_lock = asyncio.Lock()
        self._seen: dict[bytes, Head] = {}
        self._view_due = 0.0
        self._deliveries: asyncio.Queue[Deliver] = asyncio.Queue(DELIVERIES_WAITING)
        self._dial = GossipDial(parts.coordinators, parts.finder, self._observer, self._clock)
        self.answer_times = self._dial.answer_times
        self._reasons: dict[str, str] = {}
        self._left, self._drained = False, asyncio.Event()
        self._catalog.writer.member_responses.present_heads = self._present_heads

    def _present_heads(self) -> dict[str, dict[bytes, tuple[int, int]]]:
        """May be called from any thread."""
        peers = self._engine.membership.peers.copy()
        return {domain: peer.known for domain, peer in peers.items() if peer.compared and peer.state in REACHABLE}

    def states(self, *, with_lag: bool = True) -> dict[str, PeerState]:
        """The state of every other member as this one sees it. `with_lag` compares each feed for each member."""
        now, states = self._clock.monotonic(), {}
        for domain, peer in sorted(self._engine.membership.peers.items()):
            behind = ahead = None
            if with_lag and peer.compared:
                behind, ahead = self._engine.entropy.behind(domain, peer.known, self._parts.taker.orphaned)
            states[domain] = PeerState(
                state=peer.state,
                endpoint=self._dial.used(domain),
                heard_seconds_ago=None if peer.last_seen is None else max(0.0, now - peer.last_seen),
                behind=behind,
                ahead=ahead,
                reason=self._reasons.get(domain, ""),
            )
        return states

    def connected(self) -> dict[str, str]:
        """The members that are connected, and where they answered last."""
        return {domain: state.endpoint for domain, state in self.states(with_lag=False).items() if state.connected}

    def in_step(self) -> frozenset[str]:
        """The members that are connected and have no entries that this one lacks."""
        return frozenset(domain for domain, state in self.states().items() if state.connected and state.caught_up)

    def may_answer(self, domain: str) -> bool:
        """Whether gossip runs, and another member is reachable or has not been judged since the start."""
        peer = self._engine.membership.peers.get(domain)
        return self._running is not None and peer is not None and peer.state in (*REACHABLE, State.UNKNOWN)

    def life(self, domain: str) -> int:
        """A number that differs at each start of a member; 0 while it cannot be reached."""
        peer = self._engine.membership.peers.get(domain)
        return peer.incarnation if peer is not None and peer.state in REACHABLE else 0

    async def leave(self) -> tuple[list[str], list[str]]:
        """Announce to all members that this one leaves on purpose, and send nothing after it. Returns who was notified
        and who could not be.

        Raises: Unreachable while it does not run.
        """
        if self._running is None:
            raise Unreachable("this coordinator is starting or stopping", "try again in a moment")
        peers = list(self._engine.membership.peers)
        live = self._engine.membership.live()
        self._left = True
        for peer in live:  # the LEAVE must be the newest message, which alone outlasts a failed call
            self._carry_out(self._engine.flush(peer))
        self._carry_out(self._engine.leave(self._clock.monotonic()))
        try:
            async with asyncio.timeout(LEAVE_SECONDS):
                while self._queues:
                    self._drained.clear()
                    await self._drained.wait()
        except TimeoutError:
            self._observer.info("gossip.leave_unfinished", waiting=", ".join(self._queues))
        reached = [peer for peer in live if peer not in self._reasons and peer not in self._queues]
        return reached, sorted(set(peers) - set(reached))

    # ------------------------------------------------------------ running

    async def run(self) -> None:
        """Gossip until cancelled."""
        async with asyncio.TaskGroup() as group:
            self._running = group
            self._parts.coordinators.paths.on_lost.append(self._lost)
            try:
                self._seen = read_heads(self._catalog.reader)
                self._take_view(read_view(self._catalog.reader, self._clock.wall()))
                self._start()
                group.create_task(self._deliver_for_ever(), name="gossip deliveries")
                group.create_task(self._keep_time(), name="gossip time")
                await self._watch()
            finally:
                self._running = None

    def _start(self) -> None:
        parts, engine = self._parts, self._engine
        now = self._clock.monotonic()
        try:
            effects = engine.start(parts.load(), self._member_list(), self._seen, now)
        except Misconfigured as error:
            # losing the state costs only one exchange: other members know this one's incarnation
            self._observer.error("gossip.state_broken", reason=error.message)
            effects = engine.start(b"", self._member_list(), self._seen, now)
        self._carry_out(effects)
        self._carry_out(engine.describe(engine.statements.own.endpoints, parts.keys.view.datastores, now))

    async def _watch(self) -> None:
        """Report every change of the catalogue to the engine."""
        counter = -1
        while True:
            before, counter = counter, await self._catalog.notifier.wait_past(counter, up_to(RIGHTS_SECONDS))
            if counter == before:
                self._view_due = -math.inf  # only time passed: a grant may have ended
            else:
                await asyncio.sleep(ANSWER_SECONDS)
            try:
                await self._report()
            except CollectiveError as error:
                self._observer.warning("gossip.unreadable", reason=error.message)
                await asyncio.sleep(self._parts.settings.first_backoff_seconds)
            if counter != before:
                await asyncio.sleep(REST_SECONDS)

    async def _report(self) -> None:
        """Read what changed in the catalogue once, and report it to the engine."""
        if self._left:
            return  # any further message would make this member count as alive again
        async with self._report_lock:
            view, moved = await self._catalog.write(self._read_changes)
            now = self._clock.monotonic()
            if view is not None:
                self._take_view(view)
                self._carry_out(self._engine.set_member_list(self._member_list(), now))
                self._carry_out(self._engine.describe(self._parts.own.endpoints, view.datastores, now))
            for advance in moved:
                self._seen[advance.feed] = advance.head
                self._carry_out(self._engine.advanced(advance.feed, advance.head, advance.entries, now))
            if view is not None:
                self._carry_out(self._engine.rights_changed(now))

    def _read_changes(self) -> tuple[GossipView | None, list[FeedAdvance]]:
        """What changed, read on the writer's thread; also rights and keys when they may have changed."""
        moved = read_moved(self._catalog.writer, self._seen)
        view, reader = None, self._catalog.reader
        if self._clock.monotonic() >= self._view_due or reader.settings_counter() != self._parts.keys.view.counter:
            view = read_view(reader, self._clock.wall())
        return view, moved

    def _take_view(self, view: GossipView) -> None:
        responses = self._catalog.writer.member_responses
        for domain, peer in self._engine.membership.peers.items():
            if peer.compared:  # entries are dropped when all members are past them
                for feed, (_, seq) in peer.known.items():
                    responses.note_seq(domain, feed, seq)
        self._parts.keys.view = view
        self._view_due = self._clock.monotonic() + RIGHTS_SECONDS

    def _member_list(self) -> set[str]:
        """The members, and homes known from earlier: a home that lost its database knows no others."""
        parts = self._parts
        earlier = parts.coordinators.peer_directory.domains()
        known = {*parts.keys.view.member_list, *parts.bootstrap, *earlier} - parts.keys.view.removed
        return known if parts.only is None else known & (parts.only | self._engine.membership.peers.keys())

    async def _keep_time(self) -> None:
        while not self._left:
            self._alarm.clear()
            wait = self._engine.due() - self._clock.monotonic()
            if wait > 0:
                await is_set_within(self._alarm, wait)
                continue
            self._carry_out(self._engine.tick(self._clock.monotonic()))
            await asyncio.sleep(0)

    # ------------------------------------------------------------ messages

    async def handle(self, sender: str, message: SignedGossip) -> control_pb2.GossipReply:
        """Handle a message that came over `sender`'s connection. Raises: Refused, Corrupt, Unreachable (starting)."""
        if self._running is None or self._left:
            raise Unreachable("this coordinator is starting or stopping", "try again in a moment")
        contacts.note_contact(self._catalog.writer, sender)  # the answer may carry entries
        replies: list[bytes] = []
        self._receive(sender, message, replies)
        self._carry_out(self._engine.flush(sender), replies, sender)
        return control_pb2.GossipReply(messages=[SignedGossip.FromString(reply) for reply in replies])

    def _receive(self, sender: str, message: SignedGossip, replies: list[bytes] | None = None) -> None:
        """Give the engine a message, and carry out what follows. Raises: Refused, Corrupt, after logging them."""
        raw = message.SerializeToString()
        try:
            effects = self._engine.receive(sender, raw, self._clock.monotonic())
            log_message(self._observer, "gossip.received", sender, raw)
            self._carry_out(effects, replies, sender)
        except CollectiveError as error:
            self._observer.warning("gossip.refused", peer=sender, reason=error.message)
            raise

    def _carry_out(self, effects: Iterable[Effect], replies: list[bytes] | None = None, caller: str = "") -> None:
        """Carry out the engine's effects. With `replies`, messages to the caller are collected there."""
        for effect in effects:
            match effect:
                case Persist(state):
                    self._parts.save(state)
                case Send(peer, raw) if replies is not None and peer == caller:
                    log_message(self._observer, "gossip.sent", peer, raw)
                    replies.append(raw)
                case Send(peer, raw):
                    self._queue(peer, raw)
                case Deliver(peer, feed):
                    try:
                        self._deliveries.put_nowait(effect)
                    except asyncio.QueueFull:
                        self._carry_out(self._engine.refused(peer, feed, self._clock.monotonic()))
                case Pull(peer, feeds):
                    self._spawn(partial(self._pull, peer, feeds), f"pull from {peer}")
                case EndpointsLearned(domain, endpoints):
                    self._parts.coordinators.peer_directory.learn(domain, endpoints)
                case StateChanged(domain, old, new):
                    self._dial.heard(domain, answers=new in REACHABLE)
                    log = self._observer.warning if new is State.DEAD else self._observer.info
                    log("gossip.member", member=domain, was=str(old), now=str(new))
        self._alarm.set()

    def _spawn(self, work: Callable[[], Coroutine[object, object, None]], name: str) -> None:
        async def guarded() -> None:
            try:
                await work()
            except Exception as error:
                # what one peer sends must never end the coordinator; it is reported loudly
                self._observer.error("gossip.unexpected", what=name, error=f"{type(error).__name__}: {error}")

        if self._running is not None:  # else stopping
            self._running.create_task(guarded(), name=name)

    def _queue(self, peer: str, raw: bytes) -> None:
        if peer not in self._queues:
            self._queues[peer] = deque(maxlen=QUEUE_LENGTH)
            self._spawn(partial(self._send_all, peer), f"gossip to {peer}")
        self._queues[peer].append(raw)

    async def _send_all(self, peer: str) -> None:
        waiting = self._queues[peer]
        try:
            while waiting:
                await self._send(peer, waiting.popleft())
                if not waiting:
                    self._carry_out(self._engine.flush(peer))
        finally:
            del self._queues[peer]
            self._drained.set()

    async def _send(self, peer: str, raw: bytes) -> None:
        log_message(self._observer, "gossip.sent", peer, raw)
        try:
            if self.life(peer):  # others get no entries
                contacts.note_contact(self._catalog.writer, peer)
            began = self._clock.monotonic()
            reply = await self._dial.call(peer, raw)
        except CollectiveError as error:
            self._reasons[peer] = error.message
            self._carry_out(self._engine.flush(peer))
            waiting = self._queues[peer]
            while isinstance(error, Unreachable) and len(waiting) > 1:
                waiting.popleft()  # stale by now, and may hold refuted suspicions: only the newest is retried
            self._lost(peer)
            return
        self._reasons.pop(peer, None)
        if self._dial.is_indirect(peer):
            self._spawn(partial(self._dial.search_lan, peer), f"search for {peer}")
        self._engine.membership.note_round_trip(peer, self._clock.monotonic() - began)
        for message in () if self._left else reply.messages:
            with contextlib.suppress(CollectiveError):
                self._receive(peer, message)

    def _lost(self, peer: str) -> None:
        """A connection to a member broke, or a call failed: it is probed at once."""
        if self._running is not None and not self._left:
            self._carry_out(self._engine.unreachable(peer, self._clock.monotonic()))

    # ------------------------------------------------------------ entries

    async def _deliver_for_ever(self) -> None:
        """Apply pushed entries, one batch after the other, in the order in which they came."""
        while True:
            batch = await self._deliveries.get()
            try:
                await self._parts.taker.take(batch.peer, batch.feed, batch.entries)
                epoch_number, seq = batch.place
                if self._catalog.reader.has_reached(batch.feed, Position(epoch_number=epoch_number, seq=seq)):
                    continue  # else the push did not bring the feed as far as it claimed
            except Exception as error:
                if not isinstance(error, CollectiveError):
                    reason = f"{type(error).__name__}: {error}"
                    self._observer.error("gossip.unexpected", what="deliver", error=reason)
            self._carry_out(self._engine.refused(batch.peer, batch.feed, self._clock.monotonic()))

    async def _pull(self, peer: str, feeds: Sequence[bytes]) -> None:
        """The engine allows one pull for each peer. Under a common limit, hanging peers would delay all others."""
        pulled = PullResult(progress=False, complete=False)
        try:
            pulled = await self._parts.taker.pull(peer, feeds)
            await self._report()  # the next comparison must see what came
        except CollectiveError as error:
            self._log.warning("sync.broken", peer=peer, reason=error.message)
        finally:
            now = self._clock.monotonic()
            self._carry_out(self._engine.pulled(peer, pulled.complete, pulled.progress, now))
