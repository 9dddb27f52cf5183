"""Anti-entropy: two members compare what they have, first one hash, then the heads, and pull what is missing.

    A                                             B
    summary of all heads both may follow  ---->   the same: done
                                          <----   not the same: digest {feed: epoch, seq, hash}, statements' stamps
    pulls what it lacks                   ---->   what B lacks: heads, statements
                                                  pulls what it lacks

Only feeds that the other may follow stand in a summary or digest. A feed is pulled from one peer at a time; a member
that offered it meanwhile is compared with again afterwards. Because that one peer may be extremely slow, a member that
has waited for long is pulled from as well; and a peer that did not send everything comes after those who wait.
Comparisons without progress are spaced out up to 5 s.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from blake3 import blake3

from collective.core.bounded_map import BoundedMap
from collective.gossip.dissemination import NOWHERE, Head, Place
from collective.gossip.settings import GossipSettings
from collective.wire.feed_pb2 import FeedHead, Position
from collective.wire.gossip_pb2 import Digest

_CONTEXT = "collective 2026 gossip summary 1"
MAX_DIGEST_HEADS = 1024  # feeds in one digest; more go in several
MAX_DISPUTED = 256
ASK_TIMES = 3
WAIT_SECONDS = 15.0  # per waiting peer, before a feed is pulled from a second peer too: duplicates waste the link
MOST_WAITING = 4  # at most so many waiting peers count, for each pull of the feed that is under way
DEFER_SECONDS = 10.0  # after a pull that broke off, if others wait: enough for two comparisons with them

MayFollow = Callable[[str, bytes], bool]  # (member domain, feed id)


def feed_head(feed: bytes, head: Head) -> FeedHead:
    """The wire form."""
    position = Position(epoch_number=head.epoch_number, epoch_id=head.epoch_id, seq=head.seq, hash=head.hash)
    return FeedHead(feed_id=feed, head=position)


def head_of(sent: FeedHead) -> Head:
    """A head from its wire form."""
    return Head(sent.head.epoch_number, sent.head.epoch_id, sent.head.seq, sent.head.hash)


class Difference(NamedTuple):
    """What a digest showed: feeds to pull, and heads that the other lacks."""

    missing_here: list[bytes]
    missing_there: list[tuple[bytes, Head]]


@dataclass
class _Schedule:
    """When to compare with one peer next, and what the last summaries showed."""

    due: float | None = None
    not_before: float = 0.0
    backoff: float = 0.0
    unanswered: int = 0
    difference: tuple[bytes, bytes] | None = None  # the pair of differing summaries seen last
    recheck_at: float | None = None  # when to send our summary again, to see whether that difference lasts
    same: tuple[float, bytes] | None = None  # when the summaries last matched, and their value

    def due_by(self, moment: float) -> None:
        self.due = moment if self.due is None else min(self.due, moment)


@dataclass
class AntiEntropy:
    """The heads here, the pulls under way, and with whom to compare next."""

    settings: GossipSettings
    may_follow: MayFollow
    own: str
    heads: dict[bytes, Head] = field(default_factory=dict)
    pulling: dict[str, frozenset[bytes]] = field(default_factory=dict)  # peer -> feeds
    _claims: dict[str, frozenset[bytes]] = field(default_factory=dict)  # of those, what no other pull has completed
    _schedules: dict[str, _Schedule] = field(default_factory=lambda: defaultdict(_Schedule))
    _waiting: dict[str, float] = field(default_factory=dict)  # peer with feeds being pulled elsewhere -> since when
    _deferred: dict[str, float] = field(default_factory=dict)  # peer whose pull broke off -> until when others go first
    _disputes: dict[tuple[str, bytes], bytes] = field(default_factory=dict)  # (peer, feed) -> the hash it has there
    _disputed: dict[tuple[bytes, bytes], None] = field(default_factory=lambda: BoundedMap(MAX_DISPUTED))  # fetched

    # ------------------------------------------------------------ when to compare

    def want(self, peer: str, now: float) -> None:
        """Compare with a peer as soon as its back-off allows."""
        schedule = self._schedules[peer]
        schedule.due, schedule.unanswered = max(now, schedule.not_before), 0

    def due(self) -> float:
        """When the next comparison, or recheck, is due."""
        moments = [
            moment
            for schedule in self._schedules.values()
            for moment in (schedule.due, schedule.recheck_at)
            if moment is not None
        ]
        return min(moments, default=float("inf"))

    def schedule_recheck(self, peer: str, now: float) -> None:
        """The summaries differed once: send ours again soon, so that the peer sees before the next heartbeat whether
        the difference lasts."""
        schedule = self._schedules[peer]
        schedule.recheck_at = schedule.recheck_at or now + self.settings.second_look_seconds

    def take_rechecks(self, now: float) -> list[str]:
        """The peers that are due to get our summary again."""
        peers = [
            peer
            for peer, schedule in self._schedules.items()
            if schedule.recheck_at is not None and schedule.recheck_at <= now
        ]
        for peer in peers:
            self._schedules[peer].recheck_at = None
        return peers

    def take_due(self, now: float) -> list[str]:
        """With whom to compare now."""
        peers = []
        for peer, schedule in self._schedules.items():
            if schedule.due is not None and schedule.due <= now:
                peers.append(peer)
                first, last = self.settings.first_backoff_seconds, self.settings.last_backoff_seconds
                schedule.backoff = min(max(schedule.backoff * 2, first), last)
                schedule.not_before = now + schedule.backoff
                schedule.unanswered += 1
                # the question or its answer may be lost; a peer that never answers is the failure detector's matter
                retry = schedule.unanswered < ASK_TIMES
                schedule.due = max(schedule.not_before, now + 2 * self.settings.probe_seconds) if retry else None
        return peers

    def progressed(self, peer: str) -> None:
        """The peer brought new entries, or is back: reset its back-off."""
        self._schedules[peer] = _Schedule()

    def forget(self, peer: str) -> None:
        """The peer is not a member any more, or away: nothing is compared until it sends something again."""
        self._schedules.pop(peer, None)
        self._waiting.pop(peer, None)
        self._deferred.pop(peer, None)

    # ------------------------------------------------------------ comparing

    def summary(self, peer: str, statements: bytes) -> bytes:
        """The hash of every head that the peer may follow, and of the statements."""
        hasher = blake3(derive_key_context=_CONTEXT)
        hasher.update(statements)
        for feed in sorted(self._shared(peer)):
            head = self.heads[feed]
            hasher.update(feed + head.hash + head.seq.to_bytes(8, "big") + head.epoch_number.to_bytes(8, "big"))
        return hasher.digest(16)

    def differs(self, peer: str, ours: bytes, theirs: bytes, now: float, *, again: bool) -> bool:
        """Record a peer's summary; True if it differs from ours. A comparison is scheduled only if the same difference
        is seen twice, or in a recheck (`again`): seen once, it is usually an update in flight.
        """
        schedule = self._schedules[peer]
        if ours == theirs:
            self._waiting.pop(peer, None)
            self._schedules[peer] = _Schedule(same=(now, ours))
            return False
        if again or schedule.difference == (ours, theirs):
            self.want(peer, now)
        schedule.difference, schedule.same = (ours, theirs), None
        return True

    def is_in_sync(self, peer: str, ours: bytes, now: float) -> bool:
        """Whether the peer sent this same summary within the last comparison interval, so that no comparison is
        needed."""
        schedule = self._schedules.get(peer)
        if schedule is None or schedule.same is None:
            return False
        since, summary = schedule.same
        return summary == ours and now - since < self.settings.gossip_seconds

    def digests(self, peer: str) -> list[Digest]:
        """Everything that the peer may follow, in as many digests as it takes."""
        feeds = sorted(self._shared(peer))
        if len(feeds) <= MAX_DIGEST_HEADS:
            return [Digest(heads=[feed_head(feed, self.heads[feed]) for feed in feeds])]
        made = []
        lowest = b"\0" * 32
        for start in range(0, len(feeds), MAX_DIGEST_HEADS):
            part = feeds[start : start + MAX_DIGEST_HEADS]
            highest = part[-1] if start + MAX_DIGEST_HEADS < len(feeds) else b"\xff" * 32
            heads = [feed_head(feed, self.heads[feed]) for feed in part]
            made.append(Digest(heads=heads, from_feed=lowest, to_feed=highest))
            lowest = highest + b"\0"
        return made

    def compare(self, peer: str, digest: Digest, complete: bool) -> Difference:
        """What is missing on either side. `complete`: the peer lacks every feed in the digest's range that the digest
        omits."""
        if schedule := self._schedules.get(peer):  # it has answered
            schedule.due, schedule.unanswered = None, 0
        missing_here: list[bytes] = []
        missing_there: list[tuple[bytes, Head]] = []
        theirs = {sent.feed_id: head_of(sent) for sent in digest.heads}
        for feed, head in theirs.items():
            mine = self.heads.get(feed)
            if self._newer(head, mine):
                missing_here.append(feed)
            elif mine is not None and _contradict(mine, head) and (feed, head.hash) not in self._disputed:
                self._disputes[peer, feed] = head.hash
                missing_here.append(feed)  # fetched once, as evidence
            if mine is not None and mine.place > head.place and self.may_follow(peer, feed):
                missing_there.append((feed, mine))
        if complete:
            for feed in self._shared(peer):
                if feed not in theirs and (not digest.to_feed or digest.from_feed <= feed <= digest.to_feed):
                    missing_there.append((feed, self.heads[feed]))
        if complete and not digest.to_feed and not missing_here:
            self._waiting.pop(peer, None)
        return Difference(missing_here, missing_there)

    # ------------------------------------------------------------ pulling

    def with_other_digests(self, missing: list[bytes], known: Mapping[bytes, Place]) -> list[bytes]:
        """Add the feeds that the peer's other digests showed as missing. Only the first digest starts a pull, and its
        feeds may be defined in a feed of a later one."""
        if not missing or len(known) <= MAX_DIGEST_HEADS:
            return missing
        own = {feed: head.place for feed, head in self.heads.items()}
        return sorted({*missing, *(feed for feed, place in known.items() if place > own.get(feed, NOWHERE))})

    def begin_pull(self, peer: str, feeds: Collection[bytes], now: float) -> list[bytes]:
        """The feeds to pull from this peer now. Feeds that are being pulled from another peer are left out, until this
        peer has waited long enough.
        """
        if peer in self.pulling:
            return []
        if (deferred_until := self._deferred.pop(peer, 0.0)) > now and any(other != peer for other in self._waiting):
            self._deferred[peer] = deferred_until
            self._schedules[peer].due_by(deferred_until)
            return []
        free = [feed for feed in feeds if not self.is_pulled(feed)]
        if len(free) < len(feeds):
            since = self._waiting.setdefault(peer, now)
            pulls = min(sum(feed in some for some in self._claims.values()) for feed in set(feeds).difference(free))
            # if two pulls are slow, this home's link is the likely cause, and a third would only share it
            turns = min(len(self._waiting), MOST_WAITING) if pulls == 1 else MOST_WAITING * pulls
            enough = since + WAIT_SECONDS * turns
            if now < enough:
                self._schedules[peer].due_by(enough)
            else:
                free = list(feeds)
        if len(free) == len(feeds):
            self._waiting.pop(peer, None)
        if free:
            self.pulling[peer] = self._claims[peer] = frozenset(free)
        return free

    def is_pulled(self, feed: bytes) -> bool:
        """Whether a feed is being pulled from a peer that no other has overtaken."""
        return any(feed in feeds for feeds in self._claims.values())

    def end_pull(self, peer: str, now: float, *, complete: bool) -> frozenset[bytes]:
        """End the pull from a peer and return its feeds. Schedules a comparison with the peers that waited."""
        for other in sorted(self._waiting):
            self.want(other, now)
        if not complete:
            self._deferred[peer] = now + DEFER_SECONDS
        feeds = self.pulling.pop(peer, frozenset())
        self._claims.pop(peer, None)
        if complete:
            self._claims = {other: claimed - feeds for other, claimed in self._claims.items()}
        for feed in feeds:
            disputed = self._disputes.pop((peer, feed), None)
            if complete and disputed is not None:
                self._disputed[feed, disputed] = None
        return feeds

    def behind(self, peer: str, known: Mapping[bytes, Place], ignored: Collection[bytes] = ()) -> tuple[int, int]:
        """(entries the peer lacks, entries lacking here outside the `ignored` feeds) as far as is known. May be called
        from any thread."""
        there = sum(_steps(known.get(feed, NOWHERE), self.heads[feed].place) for feed in self._shared(peer))
        here = sum(
            _steps(self.heads[feed].place if feed in self.heads else NOWHERE, at)
            for feed, at in dict(known).items()
            if feed not in ignored
        )
        return there, here

    def known_all(self, peer: str) -> dict[bytes, Place]:
        """The position of each feed at a peer whose summary equals ours."""
        return {feed: self.heads[feed].place for feed in self._shared(peer)}

    def _shared(self, peer: str) -> Iterable[bytes]:
        return [feed for feed in list(self.heads) if self.may_follow(peer, feed) and self.may_follow(self.own, feed)]

    @staticmethod
    def _newer(head: Head, mine: Head | None) -> bool:
        return head.seq > 0 and (mine is None or head.place > mine.place)


def _contradict(one: Head, other: Head) -> bool:
    """Whether two heads show a fork: two hashes at one position, or two epochs with one number."""
    if one.place == other.place:
        return one.hash != other.hash
    return one.epoch_number == other.epoch_number and one.epoch_id != other.epoch_id


def _steps(behind: Place, ahead: Place) -> int:
    """How many entries lie between, as far as that can be known: across epochs at least one."""
    if ahead <= behind:
        return 0
    return ahead[1] - behind[1] if ahead[0] == behind[0] else max(1, ahead[1] - behind[1])
