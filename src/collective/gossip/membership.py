"""Failure detection: SWIM's probes with suspicion, indirect probes and local-health awareness.

    state     it is heard     no probe is answered     time is over      says LEAVE
    unknown   alive           unknown                   dead              left
    alive     alive           suspect                                     left
    suspect   alive           suspect                   dead              left
    dead      alive           dead                                        left
    left      alive (newer incarnation)

In every heartbeat a member probes the next one on the ring of names, so that each member is probed by one other, and
some more in shuffled order. Where there are only two members, they take turns.

An unanswered probe is repeated through helpers; then the member is suspected, and all members are informed. A suspect
answers by a statement of a higher incarnation. Each member declares another one dead by its own clock and its own
probes only. A member that gets neither answers nor refusals through its helpers assumes that it is slow itself, and
waits longer. A dead member stays in the member list and is dialled again, with growing pauses, until it is removed.
So is one that left, once a minute.

Source: Das, Gupta, Motivala, "SWIM" (DSN 2002); Dadgar, Phillips, Currey, "Lifeguard" (DSN-W 2018).
"""

import math
from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import StrEnum
from random import Random

from collective.core.backoff import Backoff
from collective.gossip.dissemination import Place
from collective.gossip.messages import MAX_ACCUSERS, ReplayWindow
from collective.gossip.settings import GossipSettings
from collective.wire.gossip_pb2 import Probe

DIALS_AT_ONCE = 16  # probes of members that are not alive, in one tick
TURN_SECONDS = 0.5  # how much later one of two asks than the other: more than a round trip
MOST_ROUND_TRIP_SECONDS = 5.0  # behind a modem's full buffer; a slower call stretches the timeouts no further
SUSPECT_ROUND_TRIPS = 4  # a new connection, and a call over it
OWN_PROBE_SECONDS = 60.0  # home routers forget connections that were idle for minutes; each member dials its own
LEFT_PROBE_SECONDS = 60.0  # a member that comes back cannot dial those behind routers


class State(StrEnum):
    """What one member thinks of another."""

    UNKNOWN = "unknown"
    ALIVE = "alive"
    SUSPECT = "suspect"
    DEAD = "dead"
    LEFT = "left"


REACHABLE = (State.ALIVE, State.SUSPECT)


@dataclass
class Peer:
    """Another member as it looks from here. Times are monotonic seconds; `known` is how far each feed is there."""

    domain: str
    backoff: Backoff  # between dials while it is away
    state: State = State.UNKNOWN
    incarnation: int = 0
    last_seen: float | None = None
    last_probed: float = -math.inf
    round_trip_seconds: float = 0.0  # of the last call to it
    accusers: set[str] = field(default_factory=set)
    suspected_at: float = 0.0
    probe_at: float = 0.0  # the next probe while it is not alive
    window: ReplayWindow = field(default_factory=ReplayWindow)
    known: dict[bytes, Place] = field(default_factory=dict)
    compared: bool = False  # whether heads were ever compared with it


@dataclass(frozen=True)
class SendProbe:
    """Send a peer a PING, ask it to probe `target` (PING_REQUEST), or answer such a request (ACK, NACK)."""

    peer: str
    kind: Probe.Kind.ValueType
    nonce: int  # the answer repeats it
    target: str = ""


@dataclass(frozen=True)
class StateChanged:
    """This member takes another one to be in a new state."""

    domain: str
    old: State
    new: State


Action = SendProbe | StateChanged


@dataclass
class _Probe:
    target: str
    due: float
    counts: bool  # whether a timeout leads to a suspicion
    asked: bool = False  # helpers were asked
    helpers: int = 0
    answers: int = 0  # NACKs from helpers
    asker: str = ""  # the member that requested this indirect probe, and its nonce
    asker_nonce: int = 0


class Membership:
    """The member list with the state of each member. Methods return what is to be done."""

    def __init__(self, own: str, settings: GossipSettings, random: Random) -> None:
        self.own = own
        self.peers: dict[str, Peer] = {}
        self.health = 0  # Lifeguard's local health multiplier: 0 is healthy
        self._settings = settings
        self._random = random
        self._probes: dict[int, _Probe] = {}
        self._probe_order: list[str] = []
        self._not_alive: set[str] = set()  # all but the alive: they are suspected or dialled
        self._next_heartbeat = math.inf
        self._probed_at = math.inf
        self._ring: list[str] | None = None

    # ------------------------------------------------------------ the member list

    def start(self, now: float) -> None:
        """Begin to probe, at a moment of one's own within the first heartbeat."""
        self._next_heartbeat = now + self._random.uniform(0.2, 1.0) * self._settings.heartbeat_seconds

    def set_member_list(self, domains: Iterable[str], now: float) -> None:
        """These are the members; those not seen yet are dialled, those gone from it are forgotten."""
        wanted = set(domains) - {self.own}
        for domain in self.peers.keys() - wanted:
            del self.peers[domain]
            self._not_alive.discard(domain)
        for domain in sorted(wanted - self.peers.keys()):
            pauses = Backoff(self._settings.first_backoff_seconds, self._settings.last_backoff_seconds)
            self.peers[domain] = Peer(domain, pauses, suspected_at=now, probe_at=now)
            self._not_alive.add(domain)
        self._ring = None

    def live(self) -> list[str]:
        """The members that are expected to answer, in ring order. The caller must not change the result."""
        if self._ring is None:
            self._ring = sorted(domain for domain, peer in self.peers.items() if peer.state in REACHABLE)
        return self._ring

    def is_live(self, domain: str) -> bool:
        return domain in self.peers and self.peers[domain].state in REACHABLE

    # ------------------------------------------------------------ what members send

    def heard(self, domain: str, incarnation: int, now: float) -> list[Action]:
        """A message that is no replay came from the member itself."""
        peer = self.peers.get(domain)
        if peer is None or (peer.state is State.LEFT and incarnation <= peer.incarnation):
            return []
        peer.last_seen = now
        peer.incarnation = max(peer.incarnation, incarnation)
        peer.backoff.reset()
        for probe in self._probes.values():
            if probe.target == domain:
                probe.counts = False  # its ACK is late or lost: more probes would only load the line
        return self._become(peer, State.ALIVE, now)

    def vouched(self, domain: str, incarnation: int, now: float) -> list[Action]:
        """A statement of the member came through others; a newer one than the suspicion clears it."""
        peer = self.peers.get(domain)
        if peer is None or incarnation <= peer.incarnation:
            return []
        peer.incarnation = incarnation
        if peer.state in REACHABLE:
            return self._become(peer, State.ALIVE, now)
        peer.probe_at = now  # dial it now: it reached a member
        return self._become(peer, State.UNKNOWN, now) if peer.state is State.LEFT else []

    def left(self, domain: str, incarnation: int, now: float) -> list[Action]:
        """The member announced that it leaves."""
        peer = self.peers.get(domain)
        if peer is None or incarnation < peer.incarnation:
            return []
        peer.incarnation = incarnation
        return self._become(peer, State.LEFT, now)

    def accused(self, domain: str, incarnation: int, accusers: Iterable[str], now: float) -> list[Action]:
        """Others suspect a member. Returns actions only if it was not suspected here yet."""
        peer = self.peers.get(domain)
        if peer is None or incarnation < peer.incarnation or peer.state not in REACHABLE:
            return []
        fresh = {name for name in accusers if name in self.peers or name == self.own} - peer.accusers
        if peer.state is State.SUSPECT:
            free_slots = MAX_ACCUSERS - len(peer.accusers)
            peer.accusers.update(sorted(fresh)[:free_slots])
            return []
        return self._suspect(peer, sorted(fresh)[:MAX_ACCUSERS], now)

    def answered(self, nonce: int, source: str) -> list[Action]:
        """An ACK came from the target or from a helper. It is passed on when the probe was made for another member."""
        probe = self._probes.pop(nonce, None)
        if probe is None:
            return []
        if source == probe.target and self.health:
            self.health -= 1
        return [SendProbe(probe.asker, Probe.ACK, probe.asker_nonce, source)] if probe.asker else []

    def not_answered(self, nonce: int) -> None:
        """A helper sent a NACK: the helper is reachable, but the target did not answer it."""
        if probe := self._probes.get(nonce):
            probe.answers += 1

    def asked(self, target: str, asker: str, nonce: int, now: float) -> list[Action]:
        """Probe the target for another."""
        if target not in self.peers:
            return []
        return [self._probe(target, now, counts=False, asker=asker, asker_nonce=nonce)]

    def note_round_trip(self, domain: str, seconds: float) -> None:
        """A call to the member took so long."""
        if peer := self.peers.get(domain):
            peer.round_trip_seconds = min(seconds, MOST_ROUND_TRIP_SECONDS)

    def unreachable(self, domain: str, now: float) -> list[Action]:
        """A message could not be handed over, or a connection broke: a probe under way need not be waited for, and
        without one the member is probed now.
        """
        probes = [probe for probe in self._probes.values() if probe.target == domain]
        for probe in probes:
            if not probe.asked:
                probe.due = min(probe.due, now)
        peer = self.peers.get(domain)
        if peer is None or peer.state is not State.ALIVE or any(probe.counts for probe in probes):
            return []
        if now - peer.last_probed < self._settings.second_look_seconds:
            return []  # if every send fails while others reach the member, probes must not double the traffic
        return [self._probe(domain, now, counts=True)]

    # ------------------------------------------------------------ what time brings

    def due(self) -> float:
        """When `tick` has something to do next."""
        moments = [probe.due for probe in self._probes.values()]
        for domain in self._not_alive:
            peer = self.peers[domain]
            moments.append(peer.probe_at)
            if peer.state in (State.SUSPECT, State.UNKNOWN):
                moments.append(self._deadline(peer))
        return min([self._next_heartbeat, *moments])

    def tick(self, now: float) -> list[Action]:
        """Send the heartbeat's probes, time out unanswered ones, and probe suspects and absent members."""
        actions: list[Action] = []
        if now >= self._next_heartbeat:
            actions += self._heartbeat(now)
        for nonce, probe in list(self._probes.items()):
            if now >= probe.due:
                actions += self._probe_timed_out(nonce, probe, now)
        dials = 0
        for domain in self._random.sample(sorted(self._not_alive), len(self._not_alive)):
            peer = self.peers[domain]
            if peer.state in (State.SUSPECT, State.UNKNOWN) and now >= self._deadline(peer):
                actions += self._become(peer, State.DEAD, now)
            if now < peer.probe_at or dials >= DIALS_AT_ONCE:
                continue
            dials += 1
            actions.append(self._probe(domain, now, counts=False))
            if peer.state is State.SUSPECT:
                peer.probe_at = now + self._settings.second_look_seconds
            elif peer.state is State.LEFT:
                peer.probe_at = now + LEFT_PROBE_SECONDS
            else:
                peer.probe_at = now + peer.backoff.next() * self._random.uniform(0.8, 1.0)
        return actions

    def _heartbeat(self, now: float) -> list[Action]:
        ring = self.live()
        period = self._period()
        if len(ring) == 1:
            other = self.peers[ring[0]]
            period += TURN_SECONDS * (other.domain < self.own)  # both would go on asking at the same time
            if (heard := self._recently_seen(other, now)) is not None:
                self._next_heartbeat = heard + period
                return []
            period += 2 * TURN_SECONDS  # the other's turn
        self._probed_at = now
        self._next_heartbeat = max(self._next_heartbeat + period, now + period / 2)
        return [self._probe(target, now, counts=True) for target in self._targets()]

    def _recently_seen(self, peer: Peer, now: float) -> float | None:
        """When the only other member last sent a message, if that is recent enough to skip the probe.

        With more members there is more to learn: each probe also compares what the two have.
        """
        if self.health or peer.state is not State.ALIVE or now - peer.last_probed >= OWN_PROBE_SECONDS:
            return None
        fresh = peer.last_seen is not None and now - peer.last_seen < self._settings.heartbeat_seconds / 2
        return peer.last_seen if fresh else None

    def _period(self) -> float:
        """Between two heartbeats: shorter while local health is poor, since answers restore it."""
        return self._settings.heartbeat_seconds / (1 + self.health)

    def lower_local_health(self) -> None:
        """This member may be the slow one: it was suspected itself, or none of its helpers answered."""
        self.health = min(self.health + 1, self._settings.most_health)
        self._next_heartbeat = min(self._next_heartbeat, self._probed_at + self._period())

    def _targets(self) -> list[str]:
        """The next on the ring, then some in shuffled turns, so that no member waits for its turn for long."""
        ring = self.live()
        if not ring:
            return []
        following = next((domain for domain in ring if domain > self.own), ring[0])
        targets = [following]
        while len(targets) < min(self._settings.fanout, len(ring)):
            if not self._probe_order:
                self._probe_order = self._random.sample(ring, len(ring))
            drawn = self._probe_order.pop()
            if drawn not in targets and self.is_live(drawn):
                targets.append(drawn)
        return targets

    def _probe(self, target: str, now: float, *, counts: bool, asker: str = "", asker_nonce: int = 0) -> SendProbe:
        nonce = self._random.getrandbits(63)
        self.peers[target].last_probed = now
        wait = self._settings.probe_seconds
        if not asker:  # two round trips, since a call may be under way before it
            wait = max(wait * (1 + self.health), 2 * self.peers[target].round_trip_seconds)
        self._probes[nonce] = _Probe(target, now + wait, counts, asker=asker, asker_nonce=asker_nonce)
        return SendProbe(target, Probe.PING, nonce)

    def _probe_timed_out(self, nonce: int, probe: _Probe, now: float) -> list[Action]:
        peer = self.peers.get(probe.target)
        if peer is None or not probe.counts or peer.state is not State.ALIVE:
            del self._probes[nonce]
            return [SendProbe(probe.asker, Probe.NACK, probe.asker_nonce)] if probe.asker else []
        if not probe.asked:
            others = [domain for domain in self.live() if domain != probe.target]
            helpers = self._random.sample(others, min(self._settings.helpers, len(others)))
            probe.asked, probe.helpers = True, len(helpers)
            # helpers wait one probe themselves and then say so: their refusal must be here before time is over
            probe.due = now + self._settings.probe_seconds * (1 + self.health) * (1.2 if helpers else 0.5)
            requests = [SendProbe(helper, Probe.PING_REQUEST, nonce, probe.target) for helper in helpers]
            return [self._probe(probe.target, now, counts=False), *requests]
        del self._probes[nonce]
        if probe.helpers and not probe.answers:
            self.lower_local_health()
        return self._suspect(peer, [self.own], now)

    def _suspect(self, peer: Peer, accusers: Iterable[str], now: float) -> list[Action]:
        peer.accusers = set(accusers)
        peer.suspected_at = now
        peer.probe_at = now + self._settings.second_look_seconds
        return self._become(peer, State.SUSPECT, now)

    def _deadline(self, peer: Peer) -> float:
        """When a suspect's time is over: the sooner the more accuse it, the later the less this member trusts itself.

        Source: Lifeguard, section IV-B.
        """
        least, most = self._settings.suspicion_least_seconds, self._settings.suspicion_most_seconds
        confirmed = min(max(len(peer.accusers) - 1, 0), self._settings.accusers)
        share = math.log(confirmed + 1) / math.log(self._settings.accusers + 1)
        seconds = (most - (most - least) * share) * (1 + self.health)
        return peer.suspected_at + max(seconds, SUSPECT_ROUND_TRIPS * peer.round_trip_seconds)

    def _become(self, peer: Peer, state: State, now: float) -> list[Action]:
        if peer.state is state:
            return []
        old, peer.state = peer.state, state
        if state is State.ALIVE:
            peer.accusers.clear()
            self._not_alive.discard(peer.domain)
        else:
            self._not_alive.add(peer.domain)
        if state is State.DEAD:
            peer.probe_at = now
        if state is State.LEFT and old in REACHABLE:
            peer.probe_at = now + LEFT_PROBE_SECONDS
        if state is State.UNKNOWN:
            peer.suspected_at = now
        self._ring = None
        return [StateChanged(peer.domain, old, state)]
