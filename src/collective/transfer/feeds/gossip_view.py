"""What gossip needs to know of the catalogue: read at once on the writer's thread, then looked up without it.

Who may follow which feed and whose key signs what change only with root and member feeds, or by the clock when a
grant ends: the view is made anew when one of those feeds moved, and every `RIGHTS_SECONDS`.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
from cryptography.hazmat.primitives.serialization import Encoding

from collective.catalog import signing_public_key
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.queries.reader import Reader
from collective.core.errors import CollectiveError, Refused
from collective.gossip import REACHABLE, Head, State
from collective.identity import read_authority

RIGHTS_SECONDS = 8.0  # entries may still be pushed for so long after a grant expires; pulls check each message
PUSH_BYTES = 128 * 1024  # read along with a feed that moved; more is not pushed anyway
PUSH_ENTRIES = 256


@dataclass(frozen=True)
class GossipView:
    """Members that are not removed with their signing certificates, who may follow what, own DataStores' paths."""

    member_list: frozenset[str] = frozenset()
    removed: frozenset[str] = frozenset()
    authorities: Mapping[str, bytes] = field(default_factory=dict)
    signing: Mapping[str, bytes] = field(default_factory=dict)
    rights: Mapping[str, frozenset[bytes]] = field(default_factory=dict)
    datastores: tuple[bytes, ...] = ()
    counter: int = -1  # `Reader.settings_counter` when it was read

    def may_follow(self, member: str, feed: bytes) -> bool:
        return feed in self.rights.get(member, frozenset())


@dataclass(frozen=True)
class FeedAdvance:
    """A feed that got further: its head and, when they are few and small, the entries that led there."""

    feed: bytes
    head: Head
    entries: list[tuple[int, bytes]]


@dataclass(frozen=True)
class PeerState:
    """A member's state for `status`. `behind`: entries that it lacks; `ahead`: its entries that this home lacks; both
    None until heads were compared. `heard_seconds_ago` is None before its first message."""

    state: State
    endpoint: str
    heard_seconds_ago: float | None
    behind: int | None
    ahead: int | None
    reason: str

    @property
    def connected(self) -> bool:
        return self.state in REACHABLE

    @property
    def caught_up(self) -> bool:
        return self.ahead == 0


def read_view(reader: Reader, now: float) -> GossipView:
    """`now` in seconds since 1970."""
    counter, members = reader.settings_counter(), reader.members()
    member_list = frozenset(member.domain for member in members if not member.removed)
    return GossipView(
        member_list=member_list,
        removed=frozenset(member.domain for member in members if member.removed),
        authorities={member.domain: member.ca_certificate.public_bytes(Encoding.DER) for member in members},
        signing={member.domain: member.signing_certificate for member in members if member.signing_certificate},
        rights={domain: frozenset(reader.feeds_for(domain, now)) for domain in member_list},
        datastores=tuple(sorted(store.path for store in reader.own_datastores())),
        counter=counter,
    )


def read_heads(reader: Reader) -> dict[bytes, Head]:
    """Every feed that is here."""
    rows = reader.database.rows("SELECT feed_id, epoch_number, epoch_id, seq, hash FROM feeds WHERE seq > 0")
    return {feed: Head(*head) for feed, *head in rows}


def read_moved(writer: FeedWriter, seen: Mapping[bytes, Head]) -> list[FeedAdvance]:
    """What has another head than in `seen`, in the order in which feeds depend on each other. Own heads are synced
    first: until then their entries are not served, and followers would pull in vain."""
    writer.keep_heads()
    heads = {feed: head for feed, head in read_heads(writer.reader).items() if head != seen.get(feed)}
    moved = []
    for feed in writer.reader.in_dependency_order(heads):
        head, before = heads[feed], seen.get(feed)
        after = before.seq if before is not None else 0
        entries: list[tuple[int, bytes]] = []
        same_epoch = before is None or before.epoch_id == head.epoch_id
        if same_epoch and 0 < head.seq - after <= PUSH_ENTRIES:
            raws = writer.entries_after(feed, after, max_bytes=PUSH_BYTES, max_entries=PUSH_ENTRIES)
            entries = list(enumerate(raws, after + 1))
        moved.append(FeedAdvance(feed, head, entries))
    return moved


class MemberKeys:
    """Verifies gossip signatures with the keys in the member feeds, else with certificates that chain to the root."""

    def __init__(self, root: x509.Certificate, federation_domain: str) -> None:
        self.view = GossipView()
        self._root = root
        self._federation = federation_domain
        self._brought: dict[str, tuple[bytes, bytes]] = {}

    def verify(self, domain: str, data: bytes, signature: bytes, certificates: Sequence[bytes]) -> None:
        """Raises: Refused, Corrupt."""
        if domain in self.view.removed:
            raise Refused(f"{domain} was removed from the federation")
        key = self._key(domain, certificates)
        try:
            key.verify(signature, data)
        except InvalidSignature as error:
            raise Refused(f"a gossip message of {domain} has a broken signature") from error

    def _key(self, domain: str, certificates: Sequence[bytes]) -> Ed25519PublicKey:
        authority, signing = self.view.authorities.get(domain), self.view.signing.get(domain)
        if authority is None or signing is None:
            if len(certificates) == 2:
                signing, member_authority = certificates
                if authority is None:
                    self._check_authority(domain, member_authority)
                    authority = member_authority
            elif domain in self._brought:
                signing, authority = self._brought[domain]
        if authority is None or signing is None:
            raise Refused(f"the signing key of {domain} has not arrived yet")
        key = signing_public_key(signing, authority, domain)
        if domain not in self.view.signing and len(self._brought) < len(self.view.member_list) + 64:
            self._brought[domain] = signing, authority
        return key

    def _check_authority(self, domain: str, der: bytes) -> None:
        """A member whose admission has not arrived here shows its CA: the root signed it, for that member."""
        try:
            authority = x509.load_der_x509_certificate(der)
            authority.verify_directly_issued_by(self._root)
            named = read_authority(authority, self._federation)
        except CollectiveError:
            raise
        except Exception as error:
            raise Refused(f"the CA that {domain} shows is not a certificate that the root signed") from error
        if named != domain:
            raise Refused(f"{domain} shows the CA of {named}")
