"""What members state about themselves: the newest JOIN, UPDATE or LEAVE of each, and this member's own counters.

A statement is ordered by its source's (incarnation, Lamport stamp) alone. The counters survive a restart: the
incarnation is raised at every start, stamps are reserved in blocks so that not every message needs a write. A member
that lost them learns its last incarnation from the statement that others kept, and continues above it.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from itertools import accumulate

from blake3 import blake3
from google.protobuf.message import DecodeError

from collective.core.address import FederatedAddress
from collective.core.errors import CollectiveError, Corrupt, Misconfigured
from collective.core.versions import GOSSIP
from collective.gossip.messages import (
    MAX_DATASTORES,
    MAX_ENDPOINTS,
    MAX_STATEMENT_BYTES,
    Sign,
    VerifiedMessage,
    Verify,
    sign_message,
    verify_statement,
)
from collective.wire.feed_pb2 import Endpoint
from collective.wire.gossip_pb2 import (
    JOIN,
    LEAVE,
    GossipMessage,
    GossipState,
    GossipType,
    SignedGossip,
    StatementStamp,
)

FORMAT = 1
STAMP_BLOCK = 4096  # stamps reserved at once
PATHS_BYTES = MAX_STATEMENT_BYTES // 2  # of DataStores in a statement; the rest is for certificates and endpoints


@dataclass(frozen=True)
class LocalMember:
    """This member as it presents itself. `certificates`: signing certificate and member CA, DER."""

    address: FederatedAddress
    certificates: Sequence[bytes] = ()
    endpoints: Sequence[Endpoint] = ()
    datastores: Sequence[bytes] = ()

    @property
    def domain(self) -> str:
        return self.address.domain


@dataclass
class Statements:
    """The newest statement of every member; `incarnation` and `lamport` are this member's own."""

    own: LocalMember
    sign: Sign
    verify: Verify
    wall: Callable[[], float]
    incarnation: int = 0
    lamport: int = 0
    dirty: bool = False  # something here must be persisted before the next message leaves
    _reserved: int = 0
    _latest: dict[str, VerifiedMessage] = field(default_factory=dict)
    _sum: int = 0

    # ------------------------------------------------------------ counters and own statements

    def load(self, saved: bytes) -> bool:
        """Take over what an earlier run kept; False when there is nothing. Raises: Misconfigured when it is broken."""
        if not saved:
            return False
        try:
            state = GossipState.FromString(saved)
        except DecodeError as error:
            raise Misconfigured(
                "the kept state of gossip is broken", "delete gossip.state; it is learned anew"
            ) from error
        self.incarnation, self.lamport = state.incarnation, state.lamport
        for signed in state.statements:
            try:
                self.keep(verify_statement(signed.SerializeToString(), self.verify))
            except CollectiveError:
                continue  # of a former member, or of an unsupported version: a valid one will arrive again
        return True

    def saved(self) -> bytes:
        """What must survive a restart."""
        self.dirty = False
        statements = [SignedGossip.FromString(self._latest[domain].raw) for domain in sorted(self._latest)]
        state = GossipState(format=FORMAT, incarnation=self.incarnation, lamport=self._reserved, statements=statements)
        return state.SerializeToString()

    def next_stamp(self) -> int:
        """A Lamport stamp above every one used or seen."""
        self.lamport += 1
        if self.lamport > self._reserved:
            self._reserved = self.lamport + STAMP_BLOCK
            self.dirty = True
        return self.lamport

    def state_myself(self, kind: GossipType.ValueType, incarnation: int) -> VerifiedMessage:
        """Make a new statement of this member under this incarnation (>= the current one)."""
        self.incarnation = incarnation
        message = self.fill(GossipMessage(type=kind))
        if kind != LEAVE:
            message.endpoints.extend(self.own.endpoints[:MAX_ENDPOINTS])
            message.datastores.extend(_fitting(self.own.datastores))
        if kind == JOIN:
            message.certificates.extend(self.own.certificates)
        verified = VerifiedMessage(message, sign_message(message, self.sign), self.own.domain)
        self.keep(verified)
        return verified

    def fill(self, message: GossipMessage) -> GossipMessage:
        """Set the fields that every message of this member has."""
        message.version, message.oldest_version = GOSSIP.newest, GOSSIP.oldest
        message.source = str(self.own.address)
        message.incarnation = self.incarnation
        message.lamport = self.next_stamp()
        message.timestamp_milliseconds = max(0, int(self.wall() * 1000))
        return message

    # ------------------------------------------------------------ others' statements

    def take(self, signed: SignedGossip) -> tuple[VerifiedMessage, bool]:
        """A relayed statement, and whether it is newer than the one here. Raises: Corrupt, Refused."""
        try:
            message = GossipMessage.FromString(signed.message)
        except DecodeError as error:
            raise Corrupt("a gossip message cannot be decoded") from error
        latest = self._latest.get(message.source.partition("@")[2])
        if latest is not None and (message.incarnation, message.lamport) <= latest.stamp:
            return latest, False  # without the cost of checking the signature
        verified = verify_statement(signed.SerializeToString(), self.verify)
        latest = self._latest.get(verified.domain)
        if latest is not None and verified.stamp <= latest.stamp:
            return latest, False
        return verified, True

    def keep(self, verified: VerifiedMessage) -> None:
        """Remember a member's newest statement."""
        if (earlier := self._latest.get(verified.domain)) is not None:
            self._sum ^= _number(earlier)
        self._latest[verified.domain] = verified
        self._sum ^= _number(verified)
        self.dirty = True

    def get(self, domain: str) -> VerifiedMessage | None:
        return self._latest.get(domain)

    def retain(self, domains: Iterable[str]) -> None:
        """Forget the statements of all but these members."""
        for domain in self._latest.keys() - set(domains) - {self.own.domain}:
            self._sum ^= _number(self._latest.pop(domain))
            self.dirty = True

    def sum(self) -> bytes:
        """A hash of all stamps; equal when two members know the same statements."""
        return self._sum.to_bytes(16, "big")

    def stamps(self) -> list[StatementStamp]:
        return [
            StatementStamp(member=domain, incarnation=verified.stamp[0], lamport=verified.stamp[1])
            for domain, verified in sorted(self._latest.items())
        ]

    def differing(self, stamps: Iterable[StatementStamp], complete: bool) -> tuple[list[str], list[str]]:
        """(members whose newest statement the peer lacks, members whose newest statement this member lacks)."""
        theirs = {stamp.member: (stamp.incarnation, stamp.lamport) for stamp in stamps}
        newer = [
            domain
            for domain, verified in sorted(self._latest.items())
            if verified.stamp > theirs.get(domain, (0, 0)) and (complete or domain in theirs)
        ]
        older = [
            domain
            for domain, stamp in sorted(theirs.items())
            if domain not in self._latest or stamp > self._latest[domain].stamp
        ]
        return newer, older


def _fitting(paths: Sequence[bytes]) -> Sequence[bytes]:
    """The first paths, as many as a statement may name. The member feed has all of them."""
    count = sum(size_bytes <= PATHS_BYTES for size_bytes in accumulate(map(len, paths[:MAX_DATASTORES])))
    return paths[:count]


def _number(verified: VerifiedMessage) -> int:
    incarnation, lamport = verified.stamp
    stamped = f"{verified.domain}\0{incarnation}\0{lamport}".encode()
    return int.from_bytes(blake3(stamped).digest(16), "big")
