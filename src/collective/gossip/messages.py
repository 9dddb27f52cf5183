"""The message format: signed by its source, made once and relayed verbatim.

    signature = Ed25519 by the source's signing key over TAG and the message's bytes

JOIN, UPDATE and LEAVE are statements of a member about itself, and any member may relay them. A HEARTBEAT goes one hop
to one recipient and carries statements, suspicions, entries and comparisons. A message that does not verify, is too
large, is for another member or of an unknown version is refused whole. Stamps seen before are ignored (`ReplayWindow`).
"""

from collections import OrderedDict
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from google.protobuf.message import DecodeError

from collective.core.address import parse_address
from collective.core.errors import CollectiveError, Corrupt, Refused
from collective.core.versions import GOSSIP
from collective.wire.gossip_pb2 import HEARTBEAT, JOIN, LEAVE, UPDATE, GossipMessage, SignedGossip

TAG = b"collective gossip 1\0"
MAX_MESSAGE_BYTES = 512 * 1024  # a digest of 1,024 feeds and 1,024 members, or 64 KiB of entries and envelope
MAX_STATEMENT_BYTES = 8 * 1024  # two certificates, some endpoints, the paths of some DataStores
MAX_REPEATED = 1024  # statements, suspicions, pushes, notices, heads, stamps in one message
MAX_ENDPOINTS = 16
MAX_DATASTORES = 64
MAX_ACCUSERS = 8
WINDOW = 256  # stamps of one source that may arrive out of order
MOST_LEAP = 1 << 40  # no honest member's Lamport stamp is further ahead than this

Sign = Callable[[bytes], bytes]
# (member domain, what was signed, signature, certificates the message brought); raises Refused
Verify = Callable[[str, bytes, bytes, Sequence[bytes]], None]


@dataclass(frozen=True)
class VerifiedMessage:
    """A message that verified: its fields, its bytes as they came, its source's member domain."""

    message: GossipMessage
    raw: bytes
    domain: str

    @property
    def stamp(self) -> tuple[int, int]:
        """Statements of one source are ordered by it."""
        return self.message.incarnation, self.message.lamport


def sign_message(message: GossipMessage, sign: Sign) -> bytes:
    """The signed bytes of a message. Raises: Refused when it is larger than any member accepts."""
    encoded = message.SerializeToString()
    raw = SignedGossip(message=encoded, signature=sign(TAG + encoded)).SerializeToString()
    limit = MAX_MESSAGE_BYTES if message.type == HEARTBEAT else MAX_STATEMENT_BYTES
    if len(raw) > limit:
        raise Refused(f"a gossip message of {len(raw)} bytes; the limit is {limit}")
    return raw


def verify_statement(raw: bytes, verify: Verify) -> VerifiedMessage:
    """A JOIN, UPDATE or LEAVE, whichever member relayed it. Raises: Corrupt, Refused."""
    verified = _verify(raw, MAX_STATEMENT_BYTES, verify)
    if verified.message.type not in (JOIN, UPDATE, LEAVE):
        raise Refused("a message for one recipient was relayed")
    return verified


def verify_heartbeat(raw: bytes, sender: str, own: str, verify: Verify) -> VerifiedMessage:
    """A HEARTBEAT from the peer at the other end of the connection. Raises: Corrupt, Refused."""
    verified = _verify(raw, MAX_MESSAGE_BYTES, verify)
    message = verified.message
    if message.type != HEARTBEAT or message.recipient != own:
        raise Refused(f"a gossip message of {verified.domain} that is not for {own}")
    if verified.domain != sender:
        raise Refused(f"{sender} passes on a message of {verified.domain} as its own")
    counts = (
        len(message.statements),
        len(message.suspicions),
        len(message.pushes),
        len(message.notices),
        len(message.digest.heads),
        len(message.digest.stamps),
        len(message.digest.wanted),
        *(len(push.entries) for push in message.pushes),
    )
    if max(counts) > MAX_REPEATED or any(len(each.accusers) > MAX_ACCUSERS for each in message.suspicions):
        raise Refused(f"a gossip message of {sender} carries more than {MAX_REPEATED} of a kind")
    return verified


def _verify(raw: bytes, limit: int, verify: Verify) -> VerifiedMessage:
    if len(raw) > limit:
        raise Refused(f"a gossip message of {len(raw)} bytes; the limit is {limit}")
    try:
        signed = SignedGossip.FromString(raw)
        message = GossipMessage.FromString(signed.message)
    except DecodeError as error:
        raise Corrupt("a gossip message cannot be decoded") from error
    try:
        domain = parse_address(message.source).domain
    except CollectiveError as error:
        raise Refused(f"a gossip message without a sender: {error.message}") from error
    GOSSIP.check(message.version, message.oldest_version)
    verify(domain, TAG + signed.message, signed.signature, list(message.certificates))
    if len(message.endpoints) > MAX_ENDPOINTS or len(message.datastores) > MAX_DATASTORES:
        raise Refused(f"the statement of {domain} names too many endpoints or DataStores")
    return VerifiedMessage(message, raw, domain)


class ReplayWindow:
    """Replay detection for one source: remembers its last WINDOW stamps, and rejects all older ones."""

    def __init__(self) -> None:
        self._seen: OrderedDict[int, None] = OrderedDict()  # the oldest first
        self._floor = 0

    def take(self, stamp: int) -> bool:
        """True the first time; False for a stamp seen before, or too old to know."""
        if stamp <= self._floor or stamp in self._seen:
            return False
        self._seen[stamp] = None
        if len(self._seen) > WINDOW:
            self._floor = max(self._floor, self._seen.popitem(last=False)[0])
        return True
