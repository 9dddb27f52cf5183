"""Decides which certificates are trusted: the federation's root, the members' CAs, and a verdict for each certificate.

Chains are checked by OpenSSL (signatures, times, name constraints), then by the federation's own rules: leaf and CA
have the same member domain, that member is not removed, the component is of a kind that was asked for, nothing was
revoked. For a listed member, a presented CA certificate is accepted only if it has the listed key: it is then a renewal
that has not arrived here yet. Verdicts are cached until they could change.
"""

import datetime
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from hashlib import sha256
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from OpenSSL import crypto

from collective.core.errors import Corrupt, Refused
from collective.identity.certificates import (
    OID_FEDERATION_DOMAIN,
    X509_ERRORS,
    ComponentKind,
    PeerIdentity,
    fingerprint,
    read_authority,
    read_identity,
    read_text_extension,
    valid_from,
    valid_until,
)

SPEAKING_KINDS = frozenset({ComponentKind.COORDINATOR, ComponentKind.NODE, ComponentKind.CLIENT})
MAX_INTERMEDIATES = 8  # one is needed; a chain search over many is an attack
CACHE_ENTRIES = 4096  # ten members' components many times over; bounded against a flood of fresh leaves

_Verdict = tuple[PeerIdentity, float, float]  # a leaf's identity, and the start and end of its chain's validity


@dataclass(frozen=True)
class _Policy:
    """Whom a home trusts at one moment. Each policy has its own cache, so no verdict outlives a change."""

    root: x509.Certificate
    authorities: Mapping[str, x509.Certificate | None]  # by member domain; None: the member was removed
    untrusted: frozenset[str] = frozenset()
    limited_to: frozenset[str] = frozenset()  # empty: no limit
    revoked_keys: frozenset[tuple[str, bytes]] = frozenset()
    verdicts: dict[bytes, _Verdict] = field(default_factory=dict, init=False, compare=False)  # by fingerprint

    def is_removed(self, domain: str) -> bool:
        return domain in self.authorities and self.authorities[domain] is None

    def excludes(self, domain: str, own_domain: str) -> bool:
        is_unlisted = bool(self.limited_to) and domain not in self.limited_to
        return domain != own_domain and (domain in self.untrusted or is_unlisted)


class TrustStore:
    """The root, the members' CAs and the verdicts. Every change drops the cache and calls the subscribers.

    A member has one CA. Safe to use from several threads: a change replaces the whole policy.
    """

    def __init__(self, root: x509.Certificate, own_domain: str) -> None:
        self.own_domain = own_domain
        self.federation_domain = read_text_extension(root, OID_FEDERATION_DOMAIN)
        self._policy = _Policy(root, {})
        self._subscribers: list[Callable[[], None]] = []
        self._lock = threading.Lock()

    # ------------------------------------------------------------ changes

    def set_root(self, root: x509.Certificate) -> None:
        """Take over the root's certificate that was signed again."""
        self._change(root=root)

    def add_member(self, authority: x509.Certificate) -> None:
        """Take in a member's CA, in place of the one it had; a member removed before is trusted again.

        Doing so twice changes nothing. Raises: Refused when the root did not sign it, or its constraints are wrong.
        """
        domain = read_authority(authority, self.federation_domain)
        try:
            authority.verify_directly_issued_by(self._policy.root)
        except X509_ERRORS as error:
            raise Refused(f"the CA of {domain} is not signed by the root of {self.federation_domain}") from error
        self._change({domain: authority})

    def set_member_list(self, member_list: Iterable[tuple[str, x509.Certificate, bool]]) -> None:
        """Take over the member list as it stands now: (member domain, its CA, whether it was removed) of each member.

        Members that are not named keep what they have (the own one, before its admission has arrived).
        Raises: Refused, as `add_member`.
        """
        for domain, authority, removed in member_list:
            if removed:
                self.remove_member(domain)
            elif self._policy.authorities.get(domain) != authority:  # runs after nearly every entry; reading is 0.5 ms
                self.add_member(authority)

    def remove_member(self, domain: str) -> None:
        """None of the member's certificates is trusted from now on."""
        self._change({domain: None})

    def limit_to(self, domains: Iterable[str]) -> None:
        """Trust these members alone, and the own one; none named: all of the federation."""
        self._change(limited_to=frozenset(domains))

    def set_untrusted(self, domains: Iterable[str], revoked_keys: Iterable[tuple[str, bytes]]) -> None:
        """For a node, which has no member list: set the members that its coordinator refuses, and the revoked machine
        keys (`key_hash`)."""
        self._change(untrusted=frozenset(domains), revoked_keys=frozenset(revoked_keys))

    def set_revoked_keys(self, keys: Iterable[tuple[str, bytes]]) -> None:
        """(member domain, `key_hash`) of all machines that their members withdrew: no certificate for them counts."""
        self._change(revoked_keys=frozenset(keys))

    def subscribe(self, callback: Callable[[], None]) -> None:
        """Call back after every change; used to cut connections that are no longer trusted."""
        with self._lock:
            self._subscribers.append(callback)

    def unsubscribe(self, callback: Callable[[], None]) -> None:
        """Call back no more; doing so twice is fine."""
        with self._lock:
            if callback in self._subscribers:
                self._subscribers.remove(callback)

    def _change(self, authorities: Mapping[str, x509.Certificate | None] | None = None, **fields: Any) -> None:
        """Set the CAs of some members, or other fields of the policy."""
        with self._lock:
            changed = replace(self._policy, authorities={**self._policy.authorities, **(authorities or {})}, **fields)
            if changed == self._policy:
                return
            self._policy = changed
            subscribers = list(self._subscribers)
        for callback in subscribers:  # outside the lock: they may unsubscribe
            callback()

    # ------------------------------------------------------------ verdicts

    def check_may_call(self, domain: str) -> None:
        """Check a member before it is dialled. Raises: Refused if it is removed or not trusted."""
        if self._policy.is_removed(domain):
            raise Refused(f"{domain} was removed from the federation")
        if not self.is_trusted(domain):
            raise Refused(f"this home does not trust {domain}", "see `federation.trusted_domains` in config.json")

    def is_trusted(self, domain: str) -> bool:
        """Whether a member may be at the other end at all: it was not removed, and this home does not leave it out."""
        policy = self._policy
        return not policy.is_removed(domain) and not policy.excludes(domain, self.own_domain)

    def verify(
        self,
        leaf: x509.Certificate,
        intermediates: Sequence[x509.Certificate] = (),
        *,
        now: float,
        kinds: frozenset[ComponentKind] = SPEAKING_KINDS,
    ) -> PeerIdentity:
        """The identity of a trusted leaf. `now` in seconds since 1970. Raises: Refused with the reason."""
        policy, key = self._policy, fingerprint(leaf)
        verdict = policy.verdicts.get(key)
        if verdict is None or not verdict[1] <= now < verdict[2]:
            verdict = self._verify_uncached(policy, leaf, intermediates, now)
            if len(policy.verdicts) >= CACHE_ENTRIES:
                policy.verdicts.clear()
            policy.verdicts[key] = verdict
        identity = verdict[0]
        if identity.kind not in kinds:
            allowed = " or ".join(sorted(kinds))
            raise Refused(f"{identity.address} is a {identity.kind}, this is for a {allowed}")
        return identity

    def _verify_uncached(
        self, policy: _Policy, leaf: x509.Certificate, intermediates: Sequence[x509.Certificate], now: float
    ) -> _Verdict:
        if len(intermediates) > MAX_INTERMEDIATES:
            raise Refused(
                f"{len(intermediates)} intermediate certificates were presented, {MAX_INTERMEDIATES} are taken"
            )
        try:
            identity = read_identity(leaf)
        except Corrupt as error:
            raise Refused(f"the certificate cannot be read: {error.message}") from error
        if policy.is_removed(identity.member_domain):
            raise Refused(f"{identity.member_domain} was removed from the federation")
        if policy.excludes(identity.member_domain, self.own_domain):
            raise Refused(f"{identity.member_domain} is not among those that {self.own_domain} trusts")
        if policy.revoked_keys and (identity.member_domain, certified_key_hash(leaf)) in policy.revoked_keys:
            anew = f"to enrol it anew, at its coordinator: collective enroll token --as {identity.address.local_part}"
            is_enrolled = identity.kind is not ComponentKind.COORDINATOR
            raise Refused(f"the certificate of {identity.address} was revoked", anew if is_enrolled else "")
        if identity.federation_domain != self.federation_domain:
            raise Refused(
                f"{identity.address} belongs to the federation {identity.federation_domain},"
                f" not {self.federation_domain}"
            )
        if (known := policy.authorities.get(identity.member_domain)) is not None:
            intermediates = [known, *(ca for ca in intermediates if ca.public_key() == known.public_key())]
        chain = self._verify_chain(leaf, intermediates, identity, now)
        return identity, max(map(valid_from, chain)), min(map(valid_until, chain))

    def _verify_chain(
        self, leaf: x509.Certificate, authorities: Sequence[x509.Certificate], identity: PeerIdentity, now: float
    ) -> list[x509.Certificate]:
        """Leaf, member CA, root; by OpenSSL, then by our own rules."""
        if not authorities:
            raise Refused(f"the CA that issued {identity.address} is unknown")
        store = crypto.X509Store()
        store.add_cert(crypto.X509.from_cryptography(self._policy.root))
        store.set_flags(crypto.X509StoreFlags.X509_STRICT)
        store.set_time(datetime.datetime.fromtimestamp(now, datetime.UTC).replace(tzinfo=None))
        context = crypto.X509StoreContext(
            store,
            crypto.X509.from_cryptography(leaf),
            [crypto.X509.from_cryptography(authority) for authority in authorities],
        )
        try:
            chain = [certificate.to_cryptography() for certificate in context.get_verified_chain()]
        except crypto.X509StoreContextError as error:
            raise Refused(f"the certificate of {identity.address} is not trusted: {error.args[0]}") from error
        if len(chain) != 3:
            raise Refused(
                f"the chain of {identity.address} is {len(chain)} certificates long, not leaf, member CA, root"
            )
        check_constraints(identity, chain[1])
        return chain


def check_constraints(identity: PeerIdentity, authority: x509.Certificate) -> None:
    """Our own check of what the name constraints say: a CA speaks for its member alone. Raises: Refused.

    That a leaf's names lie in its member was seen when its identity was read.
    """
    domain = read_authority(authority, identity.federation_domain)
    if domain != identity.member_domain:
        raise Refused(f"the CA of {domain} issued a certificate for {identity.address}")


def key_hash(public_key_der: bytes) -> bytes:
    """SHA-256 of a public key as certificates carry it (SubjectPublicKeyInfo)."""
    return sha256(public_key_der).digest()


def certified_key_hash(certificate: x509.Certificate) -> bytes:
    """The `key_hash` of a certificate's key."""
    return key_hash(certificate.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo))
