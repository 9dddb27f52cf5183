"""How new entries reach all followers: down a tree, then by notices for a few rounds to those who may have missed them.

A new entry goes at once to `fanout` followers of its feed. Each gets a part of the ring of names to pass it on in, and
divides that part again: without loss every follower gets it exactly once, after log n hops. Trees break where messages
are lost or a member is down. So a member with new entries also sends its head, without the entries, to `fanout` others
each round, for about log n rounds or until all are known to have it; a member that lacks it answers and gets the
entries. Every answer "I have it" shortens that. Statements and suspicions are as small as a notice and travel by rounds
alone; receiving one again shortens its life.

During a stream of entries nearly all notices are needless, and outnumber the pushes. So rounds of notices are spaced
out after a burst, until an answer shows that a member lacks something.

Source: Demers et al., "Epidemic algorithms" (PODC 1987); Leitao et al., "Epidemic broadcast trees" (SRDS 2007).
"""

import math
from bisect import bisect_right
from collections.abc import Callable, Collection, Hashable, Iterable, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import NamedTuple

from collective.core.bounded_map import BoundedMap
from collective.core.pacing import TokenBucket
from collective.gossip.messages import VerifiedMessage
from collective.gossip.settings import GossipSettings
from collective.wire.gossip_pb2 import Suspicion

MAX_PUSH_BYTES = 64 * 1024  # entries of one feed in a push; what is larger is pulled
MAX_HOT = 1024  # feeds, statements and suspicions that are relayed at once
LINGER_ROUNDS = 4  # entries stay at hand so long after they were last relayed: a member may just be asking
STREAM_SECONDS, BURST_ROUNDS = 2.0, 16  # rounds with notices
MOST_PER_ROUND = 256  # of each, to one peer in one round


Place = tuple[int, int]
"""(epoch number, seq): the order in which a feed's heads follow each other. A later epoch leaves behind what stood past
its base, so a head may be newer than another of a higher seq."""
NOWHERE: Place = (0, 0)
Entries = Sequence[tuple[int, bytes]]  # (seq, signed entry), in order
Payload = VerifiedMessage | Suspicion  # of a rumour


class Head(NamedTuple):
    """How far a feed has got."""

    epoch_number: int
    epoch_id: bytes
    seq: int
    hash: bytes

    @property
    def place(self) -> Place:
        return self.epoch_number, self.seq


class Interval(NamedTuple):
    """The ring of names past `after` up to and with `up_to`; all of it when they are the same, no member when empty."""

    after: str
    up_to: str


NOBODY = Interval("", "")


def all_but(name: str) -> Interval:
    """The ring without the member that starts a push, which would else get it back and pass it on once more."""
    return Interval(name, name[:-1])  # sorts just before it


class RingSegment(NamedTuple):
    """A peer, and the part of the ring that it forwards the entries to."""

    target: str
    interval: Interval


def divide(ring: Sequence[str], interval: Interval, fanout: int, random: Random) -> list[RingSegment]:
    """Divide the sorted ring's members in the interval into at most `fanout` parts, one member of each to be sent
    to."""
    if not interval.up_to:
        return []
    start, end = bisect_right(ring, interval.after), bisect_right(ring, interval.up_to)
    inside = ring[start:end] if interval.after < interval.up_to else [*ring[start:], *ring[:end]]
    parts: list[RingSegment] = []
    after, begin = interval.after, 0
    count = min(fanout, len(inside))
    for number in range(count):
        stop = (number + 1) * len(inside) // count
        up_to = interval.up_to if number == count - 1 else inside[stop - 1]
        parts.append(RingSegment(random.choice(inside[begin:stop]), Interval(after, up_to)))
        after, begin = up_to, stop
    return parts


@dataclass
class FeedUpdate:
    """A feed's newest entries while they are new. `entries` (seq, bytes) are contiguous and end at the head."""

    head: Head
    entries: list[tuple[int, bytes]]
    rounds_left: int
    acks_left: int  # after so many more answers "I have it", notices stop
    overdue_at: float  # until then a follower that lacks them is most likely about to get them
    has_it: set[str] = field(default_factory=set)
    notified: set[str] = field(default_factory=set)  # who was sent a notice of this head


@dataclass
class Rumour:
    """A statement or a suspicion while it is new."""

    payload: Payload
    rounds_left: int
    has_it: set[str] = field(default_factory=set)


class Dissemination:
    """Recent feed updates and rumours, and the peers that are known to have them."""

    def __init__(self, settings: GossipSettings, random: Random) -> None:
        self._settings = settings
        self._random = random
        self.feeds = BoundedMap[bytes, FeedUpdate](MAX_HOT)
        self.rumours = BoundedMap[Hashable, Rumour](MAX_HOT)
        self.next_round = math.inf
        self._notice_rounds = TokenBucket(STREAM_SECONDS, BURST_ROUNDS)

    def advanced(self, feed: bytes, head: Head, entries: Entries, followers: int, had_it: set[str], now: float) -> None:
        """A feed has new entries here. `followers`: how many live members may have it."""
        rounds = self._rounds(followers)
        self.feeds[feed] = FeedUpdate(
            head, list(entries), 2 * rounds, rounds, now + self._settings.round_seconds, had_it
        )
        self.next_round = min(self.next_round, now + self._settings.round_seconds)

    def spread(self, key: Hashable, payload: Payload, members: int, now: float, had_it: Iterable[str] = ()) -> None:
        """Relay a statement or a suspicion in the next rounds."""
        self.rumours[key] = Rumour(payload, self._rounds(members), set(had_it))
        self.next_round = min(self.next_round, now)

    def note_duplicate(self, key: Hashable, peer: str, *, is_compared: bool) -> None:
        """A peer sent a rumour that is known here. `is_compared`: anti-entropy repairs a loss of this rumour, so it is
        relayed for one round less.
        """
        if rumour := self.rumours.get(key):
            rumour.has_it.add(peer)
            rumour.rounds_left -= is_compared

    def note_answer(self, peer: str, feed: bytes, head: Head, answer: bool, asked_at: float) -> None:
        """Record a peer's head of a feed. An `answer` that has the update shortens the notices; an overdue one that
        lacks it prolongs them. `asked_at`: the earliest time at which the notice may have been sent.
        """
        update = self.feeds.get(feed)
        if update is None:
            return
        if head.place >= update.head.place:
            update.has_it.add(peer)
            update.acks_left -= answer
        elif answer and peer in update.notified and asked_at >= update.overdue_at:
            update.acks_left = self._rounds(len(update.has_it))
            self._notice_rounds = TokenBucket(STREAM_SECONDS, BURST_ROUNDS)

    def first_seq(self, feed: bytes) -> int:
        """From where on entries of a feed are at hand; 0 when none are."""
        update = self.feeds.get(feed)
        return update.entries[0][0] if update is not None and update.entries else 0

    def entries_for(self, peer: str, feed: bytes, seq: int) -> list[tuple[int, bytes]]:
        """The cached entries that directly follow `seq`, the head in a peer's answer. Empty if the peer answered a
        notice of an earlier head: it gets the newer entries down the tree."""
        first = self.first_seq(feed)
        if 0 < first <= seq + 1 and peer in self.feeds[feed].notified:
            return self.feeds[feed].entries[seq + 1 - first :]
        return []

    def round(
        self, live: Collection[str], followers: Callable[[bytes], Sequence[str]], now: float
    ) -> tuple[dict[str, list[bytes]], dict[str, list[Payload]]]:
        """One round: (peer -> feeds whose heads to send, peer -> statements and suspicions to send)."""
        heads: dict[str, list[bytes]] = {}
        payloads: dict[str, list[Payload]] = {}
        for feed, update in [] if self._notice_rounds.wait_seconds(now) else list(self.feeds.items()):
            if update.rounds_left > 0 and update.acks_left <= 0:
                update.rounds_left = 0
            update.rounds_left -= 1
            if update.rounds_left >= 0:
                open_ = [peer for peer in followers(feed) if peer not in update.has_it]
                for peer in self._draw(open_):
                    feeds = heads.setdefault(peer, [])
                    if len(feeds) < MOST_PER_ROUND:
                        feeds.append(feed)
                if not open_:
                    update.rounds_left = 0
            elif update.rounds_left < -LINGER_ROUNDS:
                del self.feeds[feed]
        if heads:
            self._notice_rounds.take(now)
        if self.rumours:
            peers = self._draw(sorted(live))
            for key, rumour in list(self.rumours.items()):
                for peer in peers:
                    peer_payloads = payloads.setdefault(peer, [])
                    if peer not in rumour.has_it and len(peer_payloads) < MOST_PER_ROUND:
                        peer_payloads.append(rumour.payload)
                rumour.rounds_left -= 1
                if rumour.rounds_left <= 0:
                    del self.rumours[key]
        hot = self.feeds or self.rumours
        self.next_round = now + self._settings.round_seconds if hot else math.inf
        return heads, payloads

    def _draw(self, peers: Sequence[str]) -> list[str]:
        return self._random.sample(peers, min(self._settings.fanout, len(peers)))

    def _rounds(self, members: int) -> int:
        return math.ceil(math.log2(members + 2)) + 2
