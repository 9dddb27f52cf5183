"""Gossip without I/O: takes a message or a moment, and returns what is to be done.

Every call takes `now` (monotonic seconds) and returns effects in the order in which they are to be carried out. The
driver sends, delivers entries to the catalogue, pulls ranges, stores the state, and reports back: `advanced` for every
feed that moved here, however it did, `refused` for what did not fit, `pulled`, `unreachable`. It calls `tick` at
`due()`.

While the driver waits for a peer's reply, all that is for this peer is coalesced, until `flush`. A queue of single
messages would grow on a slow line: probes in it time out, and the suspicions that follow keep it full for good.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from random import Random

from collective.core.errors import CollectiveError, Refused
from collective.gossip.announcements import LocalMember, Statements
from collective.gossip.anti_entropy import MAX_DIGEST_HEADS, AntiEntropy, MayFollow, feed_head, head_of
from collective.gossip.dissemination import (
    MAX_PUSH_BYTES,
    NOBODY,
    NOWHERE,
    Dissemination,
    Head,
    Interval,
    Place,
    all_but,
    divide,
)
from collective.gossip.effects import Deliver, Effect, EndpointsLearned, Persist, Pull, Send
from collective.gossip.membership import Action, Membership, Peer, SendProbe, State, StateChanged
from collective.gossip.message_batch import MessageBatch
from collective.gossip.messages import (
    MAX_REPEATED,
    MOST_LEAP,
    Sign,
    VerifiedMessage,
    Verify,
    sign_message,
    verify_heartbeat,
)
from collective.gossip.settings import GossipSettings
from collective.wire.feed_pb2 import Endpoint
from collective.wire.gossip_pb2 import (
    JOIN,
    LEAVE,
    UPDATE,
    Digest,
    GossipMessage,
    Notice,
    Probe,
    Push,
    SignedGossip,
    Suspicion,
)

MOST_KNOWN = 16 * MAX_DIGEST_HEADS  # feeds of one peer: more than a hundred members have
ASKED_PER_ROUND = 2  # an answer may be lost; measured at 20 % loss, one alone takes a third longer
MAX_WAITING_BYTES = 2 * MAX_PUSH_BYTES  # for a busy peer: one second of a line of 1 Mbit/s
NO_HEAD = Head(0, b"", 0, b"")


@dataclass(frozen=True)
class PendingEntries:
    """Entries being delivered to the catalogue, or `pulled` after a push, and the ring interval to forward them to."""

    place: Place
    interval: Interval
    peer: str
    pulled: bool


class Engine:
    """One member's gossip: connects failure detection, dissemination and anti-entropy to the messages.
    `busy` is the driver's live view of the peers to which a message is under way."""

    def __init__(
        self,
        own: LocalMember,
        settings: GossipSettings,
        random: Random,
        *,
        sign: Sign,
        verify: Verify,
        may_follow: MayFollow,
        wall: Callable[[], float],
        busy: Collection[str] = (),
    ) -> None:
        self.own = own.domain
        self.settings = settings
        self.membership = Membership(own.domain, settings, random)
        self.statements = Statements(own, sign, verify, wall)
        self.dissemination = Dissemination(settings, random)
        self.entropy = AntiEntropy(settings, may_follow, own.domain)
        self._random = random
        self._may_follow = may_follow
        self._busy = busy
        self._batch = MessageBatch()
        self._effects: list[Effect] = []
        self._arriving: dict[bytes, PendingEntries] = {}
        self._asked: dict[bytes, list[float]] = {}  # when entries of a feed were last asked for by answering a notice
        self._introduce: set[str] = set()  # peers that get our certificates with the next message
        self._shared: dict[str, frozenset[bytes]] = {}
        self._next_gossip = float("inf")

    # ------------------------------------------------------------ what the driver calls

    def start(self, saved: bytes, member_list: Iterable[str], heads: Mapping[bytes, Head], now: float) -> list[Effect]:
        """Begin: `saved` is what an earlier run persisted (b"" for none). Raises: Misconfigured when it is broken."""
        own = self.statements.own
        self.statements.own = replace(own, endpoints=tuple(own.endpoints))  # as announced; the driver's may change
        known = self.statements.load(saved)
        self.entropy.heads = dict(heads)
        self.membership.set_member_list(member_list, now)
        self.statements.retain(self.membership.peers)
        for domain in self.membership.peers:
            if (statement := self.statements.get(domain)) is not None:
                self._apply_statement(statement, now)
        # a member that lost its counters begins above them by its clock; if that went back, the others correct it
        first = self.statements.incarnation + 1 if known else max(1, int(self.statements.wall()))
        self.statements.state_myself(UPDATE if known else JOIN, first)
        self.membership.start(now)
        self._next_gossip = now + self._random.uniform(0.5, 1.0) * self.settings.gossip_seconds
        return self._finish()

    def set_member_list(self, domains: Iterable[str], now: float) -> list[Effect]:
        """Set the current members."""
        before = set(self.membership.peers)
        self.membership.set_member_list(domains, now)
        for domain in before - self.membership.peers.keys():
            self.entropy.forget(domain)
            self._shared.pop(domain, None)
        self.statements.retain(self.membership.peers)
        return self._finish()

    def describe(self, endpoints: Sequence[Endpoint], datastores: Sequence[bytes], now: float) -> list[Effect]:
        """Set this member's endpoints and DataStores, and announce them if they changed."""
        own = self.statements.own
        if list(endpoints) != list(own.endpoints) or list(datastores) != list(own.datastores):
            self.statements.own = replace(own, endpoints=tuple(endpoints), datastores=tuple(datastores))
            self._spread(self.statements.state_myself(UPDATE, self.statements.incarnation), now)
        return self._finish()

    def leave(self, now: float) -> list[Effect]:
        """Announce to all members that this one leaves on purpose."""
        statement = self.statements.state_myself(LEAVE, self.statements.incarnation + 1)
        for peer in self.membership.live():
            self._add_statement(peer, statement)
        return self._finish()

    def advanced(self, feed: bytes, head: Head, entries: Sequence[tuple[int, bytes]], now: float) -> list[Effect]:
        """The local feed has reached `head`, by a local write or by received entries. `entries` (seq, bytes) lead up to
        it."""
        before = self.entropy.heads.get(feed)
        self.entropy.heads[feed] = head
        if before is not None and head.place <= before.place:
            return self._finish()  # rolled back or unchanged: there is nothing to spread
        arriving = self._arriving.get(feed)
        if arriving is not None and head.place >= arriving.place:
            del self._arriving[feed]
        if sum(len(raw) for _, raw in entries) > MAX_PUSH_BYTES or not entries or entries[-1][0] != head.seq:
            entries = ()
        peers = self.membership.peers
        had_it = {name for name in self.membership.live() if peers[name].known.get(feed, NOWHERE) >= head.place}
        interval = arriving.interval if arriving else all_but(self.own)
        followers = self._followers(feed)
        self.dissemination.advanced(feed, head, entries, len(followers), had_it, now)
        parts = divide([one for one in followers if one not in had_it], interval, self.settings.fanout, self._random)
        is_catching_up = head.place < arriving.place if arriving else self.entropy.is_pulled(feed)
        if not is_catching_up:  # else the others have these entries already, and notices are enough
            for part in parts:
                self._push(part.target, feed, entries, part.interval)
        if before is None:
            for follower in followers:
                if follower in self._shared:
                    self._shared[follower] |= {feed}
        return self._finish()

    def rights_changed(self, now: float) -> list[Effect]:
        """Rights have changed: send each member a notice of the feeds that it may newly follow."""
        for peer in self.membership.live():
            shared = frozenset(self.entropy.known_all(peer))
            for feed in sorted(shared - self._shared.get(peer, shared)):
                self._notice(peer, feed)
            self._shared[peer] = shared
        return self._finish()

    def refused(self, peer: str, feed: bytes, now: float) -> list[Effect]:
        """Entries from a peer were refused, usually because earlier ones are missing, or did not reach the announced
        head: compare with that peer.
        """
        self._arriving.pop(feed, None)
        self.entropy.want(peer, now)
        return self._finish()

    def pulled(self, peer: str, complete: bool, progress: bool, now: float) -> list[Effect]:
        """A pull ended. `complete`: the peer sent everything; `progress`: some of it was new."""
        for feed in self.entropy.end_pull(peer, now, complete=complete):
            if (arriving := self._arriving.get(feed)) and arriving.peer == peer and arriving.pulled:
                del self._arriving[feed]
        if progress:
            self.entropy.progressed(peer)
        if complete or self.membership.is_live(peer):
            self.entropy.want(peer, now)
        return self._finish()

    def unreachable(self, peer: str, now: float) -> list[Effect]:
        """A message could not be handed over, or a connection to the peer broke."""
        self._carry_out(self.membership.unreachable(peer, now), now)
        return self._finish()

    def flush(self, peer: str) -> list[Effect]:
        """Send what waits for a busy peer: it has replied, or is about to get a reply."""
        return self._finish(flushed=peer)

    def due(self) -> float:
        """When `tick` is to be called next."""
        return min(self.membership.due(), self.dissemination.next_round, self.entropy.due(), self._next_gossip)

    def tick(self, now: float) -> list[Effect]:
        """Run what is due: probes, rounds, comparisons."""
        self._carry_out(self.membership.tick(now), now)
        if now >= self._next_gossip:
            self._next_gossip = now + self.settings.gossip_seconds
            if live := self.membership.live():
                peer = self._random.choice(live)
                if not self.entropy.is_in_sync(peer, self._summary(peer), now):
                    self.entropy.want(peer, now)
        for peer in self.entropy.take_rechecks(now):
            if peer in self.membership.peers:
                # in one message with a probe's answer it would not count as a recheck
                self._batch.to(peer, single="probe", answer=True).summary = self._summary(peer)
        for peer in self.entropy.take_due(now):
            if peer in self.membership.peers:
                message = self._batch.to(peer)
                message.summary, message.compare = self._summary(peer), True
        if now >= self.dissemination.next_round:
            heads, payloads = self.dissemination.round(self.membership.live(), self._followers, now)
            for peer, sent_heads in heads.items():
                for feed in sent_heads:
                    self._notice(peer, feed)
            for peer, rumours in payloads.items():
                for rumour in rumours:
                    if isinstance(rumour, Suspicion):
                        self._batch.to(peer, rumour).suspicions.append(rumour)
                    else:
                        self._add_statement(peer, rumour)
        return self._finish()

    # ------------------------------------------------------------ what comes in

    def receive(self, sender: str, raw: bytes, now: float) -> list[Effect]:
        """A message from the member at the other end of a connection. Raises: Corrupt, Refused."""
        verified = verify_heartbeat(raw, sender, self.own, self.statements.verify)
        message = verified.message
        if message.lamport > self.statements.lamport + MOST_LEAP:
            raise Refused(f"{sender} stamps its messages far beyond every other member's count")
        self.statements.lamport = max(self.statements.lamport, message.lamport)
        peer = self._peer(sender, now)
        if not peer.window.take(message.lamport):
            # a replay, or the sender lost its counters: an empty answer's stamp advances its clock
            if not message.answer:
                self._batch.to(sender, answer=True)
            return self._finish()
        if message.certificates and not message.answer:  # else two would introduce themselves to each other for ever
            self._introduce.add(sender)
        statement = self.statements.get(sender)
        if statement is not None and statement.message.incarnation > message.incarnation:
            self._add_statement(sender, statement)  # it lost its counters, and learns them from this statement
        self._carry_out(self.membership.heard(sender, message.incarnation, now), now)
        for signed in message.statements:
            self._take_statement(peer, signed, now)
        for suspicion in message.suspicions:
            self._take_suspicion(peer, suspicion, now)
        if message.HasField("probe"):
            self._take_probe(peer, message.probe, now)
        for push in message.pushes:
            self._take_push(peer, push, message.answer, now)
        for notice in message.notices:
            self._take_notice(peer, notice, message.answer, now)
        if message.HasField("digest"):
            self._take_digest(peer, message, now)
        if message.summary:
            self._take_summary(peer, message, now)
        return self._finish()

    def _take_statement(self, peer: Peer, signed: SignedGossip, now: float) -> None:
        try:
            verified, newer = self.statements.take(signed)
        except CollectiveError:
            return  # its source is not known here yet, or it was altered; the next comparison brings it
        if not newer:
            self.dissemination.note_duplicate(("statement", verified.domain), peer.domain, is_compared=True)
            return
        if verified.domain == self.own:
            # this member's own statement, from before it lost its counters
            self._spread(self.statements.state_myself(UPDATE, verified.message.incarnation + 1), now)
            return
        self._peer(verified.domain, now)
        self.statements.keep(verified)
        self._apply_statement(verified, now)
        self._spread(verified, now, had_it=(peer.domain, verified.domain))

    def _peer(self, domain: str, now: float) -> Peer:
        """The source of a verified message. Its admission may not have arrived here: it is added to the members then,
        since its certificates lead to the root."""
        if domain not in self.membership.peers:
            self.membership.set_member_list([*self.membership.peers, domain], now)
        return self.membership.peers[domain]

    def _apply_statement(self, verified: VerifiedMessage, now: float) -> None:
        message = verified.message
        if message.type == LEAVE:
            self._carry_out(self.membership.left(verified.domain, message.incarnation, now), now)
            return
        self._effects.append(EndpointsLearned(verified.domain, tuple(message.endpoints)))
        self._carry_out(self.membership.vouched(verified.domain, message.incarnation, now), now)

    def _take_suspicion(self, peer: Peer, suspicion: Suspicion, now: float) -> None:
        if suspicion.member == self.own:
            if suspicion.incarnation == self.statements.incarnation:  # a higher one was never this member's
                self.membership.lower_local_health()
                self._spread(self.statements.state_myself(UPDATE, suspicion.incarnation + 1), now)
            return
        actions = self.membership.accused(suspicion.member, suspicion.incarnation, suspicion.accusers, now)
        if not actions:
            self.dissemination.note_duplicate(("suspicion", suspicion.member), peer.domain, is_compared=False)
        self._carry_out(actions, now)

    def _take_probe(self, peer: Peer, probe: Probe, now: float) -> None:
        match probe.kind:
            case Probe.PING:
                self._probe(SendProbe(peer.domain, Probe.ACK, probe.nonce), with_summary=True)
            case Probe.ACK:
                self._carry_out(self.membership.answered(probe.nonce, peer.domain), now)
            case Probe.PING_REQUEST:
                self._carry_out(self.membership.asked(probe.target, peer.domain, probe.nonce, now), now)
            case Probe.NACK:
                self.membership.not_answered(probe.nonce)

    def _take_push(self, peer: Peer, push: Push, answer: bool, now: float) -> None:
        feed, head = push.head.feed_id, head_of(push.head)
        interval = Interval(push.after, push.up_to)
        epoch, seq = here = self._own_place(feed)
        if head.place <= here and feed in self.dissemination.feeds:
            self._pass_on(feed, interval, peer.domain)  # it came another way before
        if head.place <= here or not self._may_follow(self.own, feed):
            self._take_notice(peer, Notice(head=push.head, first_seq=push.first_seq), answer, now)
            return
        peer.known[feed] = max(peer.known.get(feed, NOWHERE), head.place)
        follow = epoch in (0, head.epoch_number) and push.first_seq <= seq + 1  # a new epoch may not go on from here
        if push.entries and follow and push.first_seq + len(push.entries) == head.seq + 1:
            self._arriving[feed] = PendingEntries(head.place, interval, peer.domain, pulled=False)
            fresh = tuple(push.entries[seq + 1 - push.first_seq :])
            self._effects.append(Deliver(peer.domain, feed, fresh, head.place))
        elif self._pull(peer.domain, [feed], now):
            self._arriving[feed] = PendingEntries(head.place, interval, peer.domain, pulled=True)

    def _pass_on(self, feed: bytes, interval: Interval, source: str) -> None:
        """Forward an update that is here already to an interval of the ring."""
        has_it = self.dissemination.feeds[feed].has_it
        ring = [domain for domain in self._followers(feed) if domain not in has_it and domain != source]
        for part in divide(ring, interval, self.settings.fanout, self._random):
            self._push(part.target, feed, self.dissemination.feeds[feed].entries, part.interval)

    def _take_notice(self, peer: Peer, notice: Notice, answer: bool, now: float) -> None:
        """Handle a peer's head of a feed: ask for or pull the entries if it is ahead, else answer or push what it
        lacks."""
        feed, head = notice.head.feed_id, head_of(notice.head)
        if not self._may_follow(self.own, feed):
            self.entropy.want(peer.domain, now)  # the entry that lets this member follow it has not arrived
            return
        self.dissemination.note_answer(peer.domain, feed, head, answer, now - 2 * peer.round_trip_seconds)
        peer.known[feed] = max(peer.known.get(feed, NOWHERE), head.place)
        here = self._own_place(feed)
        if head.place > here:
            follow = here[0] in (0, head.epoch_number) and 0 < notice.first_seq <= here[1] + 1
            if not follow or answer:
                self._pull(peer.domain, [feed], now)
            elif not self.entropy.is_pulled(feed) and self._may_ask(feed, now):
                self._notice(peer.domain, feed, answer=True)
        elif feed in self.entropy.heads and self._may_follow(peer.domain, feed):
            if not answer:
                if head.place <= self.entropy.heads[feed].place:  # else it is on its way to the catalogue, not missing
                    self._notice(peer.domain, feed, answer=True)
            elif head.epoch_number not in (0, self.entropy.heads[feed].epoch_number):
                self._push(peer.domain, feed, (), NOBODY)  # its epoch may diverge from ours, so it has to pull
            elif entries := self.dissemination.entries_for(peer.domain, feed, head.seq):
                self._push(peer.domain, feed, entries, NOBODY)

    def _may_ask(self, feed: bytes, now: float) -> bool:
        """Whether to ask another peer for this feed's entries: at most ASKED_PER_ROUND are asked in a round."""
        asked = [when for when in self._asked.get(feed, ()) if now - when < self.settings.round_seconds]
        if len(asked) >= ASKED_PER_ROUND:
            return False
        self._asked[feed] = [*asked, now]
        return True

    def _take_summary(self, peer: Peer, message: GossipMessage, now: float) -> None:
        ours = self._summary(peer.domain)
        is_recheck = message.answer and not message.HasField("probe")
        if not self.entropy.differs(peer.domain, ours, message.summary, now, again=is_recheck):
            peer.known = self.entropy.known_all(peer.domain)
            peer.compared = True
            if message.compare:
                self._batch.to(peer.domain, answer=True).summary = ours
        elif message.compare:
            for number, digest in enumerate(self.entropy.digests(peer.domain)):
                if number == 0:
                    digest.stamps.extend(self.statements.stamps())
                self._batch.to(peer.domain, digest, single="digest").digest.CopyFrom(digest)
        elif not message.answer:
            self.entropy.schedule_recheck(peer.domain, now)

    def _take_digest(self, peer: Peer, message: GossipMessage, now: float) -> None:
        digest, complete = message.digest, not message.answer
        if len(peer.known) > MOST_KNOWN:
            peer.known.clear()  # the peer names feeds that do not exist
        for sent in digest.heads:
            peer.known[sent.feed_id] = head_of(sent).place
        peer.compared = True
        difference = self.entropy.compare(peer.domain, digest, complete)
        for feed in {feed for feed, _ in difference.missing_there} - {sent.feed_id for sent in digest.heads}:
            peer.known.pop(feed, None)  # the peer lost the feed with its database
        missing = self.entropy.with_other_digests(difference.missing_here, peer.known)
        self._pull(peer.domain, [feed for feed in missing if not self._is_delivering(feed)], now)
        newer, older = self.statements.differing(digest.stamps, complete and not digest.from_feed.strip(b"\0"))
        for domain in sorted({*newer, *digest.wanted}):
            if (statement := self.statements.get(domain)) is not None:
                self._add_statement(peer.domain, statement)
        if complete and (difference.missing_there or older):
            heads = [feed_head(feed, head) for feed, head in difference.missing_there[:MAX_REPEATED]]
            reply = Digest(heads=heads, wanted=older[:MAX_REPEATED])
            self._batch.to(peer.domain, reply, single="digest", answer=True).digest.CopyFrom(reply)

    # ------------------------------------------------------------ what goes out

    def _carry_out(self, actions: Iterable[Action], now: float) -> None:
        """Carry out what failure detection asks for."""
        for action in actions:
            if isinstance(action, StateChanged):
                self._effects.append(action)
                self._changed(self.membership.peers[action.domain], action.old, now)
            else:
                self._probe(action, with_summary=action.kind == Probe.PING)

    def _changed(self, peer: Peer, old: State, now: float) -> None:
        key = ("suspicion", peer.domain)
        self.dissemination.rumours.pop(key, None)
        if peer.state is State.SUSPECT:
            accusers = sorted(peer.accusers)
            suspicion = Suspicion(member=peer.domain, incarnation=peer.incarnation, accusers=accusers)
            self.dissemination.spread(key, suspicion, len(self.membership.peers), now)
        elif peer.state is State.ALIVE:
            # it is back: it may have missed entries and, after a long absence, our new endpoints
            if old is not State.SUSPECT:
                self.entropy.progressed(peer.domain)
                if (statement := self.statements.get(self.own)) is not None:
                    self._add_statement(peer.domain, statement)
            self.entropy.want(peer.domain, now)
        elif peer.state in (State.DEAD, State.LEFT):
            self.entropy.forget(peer.domain)

    def _spread(self, statement: VerifiedMessage, now: float, had_it: Iterable[str] = ()) -> None:
        key = ("statement", statement.domain)
        self.dissemination.spread(key, statement, len(self.membership.peers), now, had_it)

    def _probe(self, probe: SendProbe, *, with_summary: bool) -> None:
        message = self._batch.to(probe.peer, single="probe", answer=probe.kind in (Probe.ACK, Probe.NACK))
        message.probe.kind, message.probe.nonce, message.probe.target = probe.kind, probe.nonce, probe.target
        if with_summary:
            message.summary = self._summary(probe.peer)

    def _push(self, peer: str, feed: bytes, entries: Sequence[tuple[int, bytes]], interval: Interval) -> None:
        """Send entries, or the head alone where there are none, with the part of the ring to pass them on in."""
        waiting_bytes = self._batch.size_bytes(peer) if peer in self._busy else 0
        if waiting_bytes > MAX_WAITING_BYTES:
            return  # the peer compares after its pull, and finds the rest
        if waiting_bytes + sum(len(raw) for _, raw in entries) > MAX_PUSH_BYTES:
            entries = ()  # the peer pulls them, at the pace of its line
        push = Push(
            head=feed_head(feed, self.entropy.heads[feed]),
            first_seq=entries[0][0] if entries else 0,
            entries=[raw for _, raw in entries],
            after=interval.after,
            up_to=interval.up_to,
        )
        self._batch.to(peer, push).pushes.append(push)

    def _notice(self, peer: str, feed: bytes, *, answer: bool = False) -> None:
        """Send a peer the local head of a feed; seq 0 if the feed is not here."""
        head = self.entropy.heads.get(feed, NO_HEAD)
        notice = Notice(head=feed_head(feed, head), first_seq=self.dissemination.first_seq(feed))
        self._batch.to(peer, notice, answer=answer).notices.append(notice)
        if not answer and (update := self.dissemination.feeds.get(feed)):
            update.notified.add(peer)

    def _add_statement(self, peer: str, statement: VerifiedMessage) -> None:
        signed = SignedGossip.FromString(statement.raw)
        self._batch.to(peer, signed).statements.append(signed)

    def _pull(self, peer: str, feeds: Collection[bytes], now: float) -> bool:
        free = self.entropy.begin_pull(peer, feeds, now) if feeds else []
        if free:
            self._effects.append(Pull(peer, tuple(free)))
        return bool(free)

    def _own_place(self, feed: bytes) -> Place:
        """A feed's local position, including entries being delivered to the catalogue, but not those being pulled,
        which may never come."""
        head = self.entropy.heads.get(feed)
        delivering = self._arriving[feed].place if self._is_delivering(feed) else NOWHERE
        return max(head.place if head else NOWHERE, delivering)

    def _is_delivering(self, feed: bytes) -> bool:
        """Whether entries of a feed are on their way to the catalogue."""
        arriving = self._arriving.get(feed)
        return arriving is not None and not arriving.pulled

    def _followers(self, feed: bytes) -> list[str]:
        return [domain for domain in self.membership.live() if self._may_follow(domain, feed)]

    def _summary(self, peer: str) -> bytes:
        return self.entropy.summary(peer, self.statements.sum())

    def _signed(self, peer: str, message: GossipMessage) -> bytes:
        if message.summary and peer in self._busy:
            message.summary = self._summary(peer)  # one that has waited could show the peer as caught up
        recipient = self.membership.peers.get(peer)
        if recipient is not None and recipient.state in (State.SUSPECT, State.DEAD) and recipient.incarnation:
            # send the suspicion to the suspect itself, so that it can refute it
            message.suspicions.add(member=peer, incarnation=recipient.incarnation, accusers=[self.own])
        if peer in self._introduce or not self.membership.is_live(peer):
            message.certificates.extend(self.statements.own.certificates)
            self._introduce.discard(peer)
        return sign_message(self.statements.fill(message), self.statements.sign)

    def _finish(self, flushed: str = "") -> list[Effect]:
        sends = [Send(peer, raw) for peer, raw in self._batch.take(self._signed, set(self._busy) - {flushed})]
        effects, self._effects = self._effects, []
        if self.statements.dirty:
            effects.insert(0, Persist(self.statements.saved()))
        return [*effects, *sends]
