"""Decides which certificates are trusted: the federation's root, the members' CAs, and a verdict for each certificate.

Chains are checked by OpenSSL (signatures, times, name constraints), then by the federation's own rules: leaf and CA
have the same member domain, that member is not removed, the component is of a kind that was asked for, nothing was
revoked. Of a member in the member list a CA that is only presented counts when it is for the key that the member list
has: it was signed again, which has not arrived here yet. Verdicts are cached until they could change.
"""

from __future__ import annotations

import datetime
import threading
from collections.abc import Callable, Iterable, Sequence
from hashlib import sha256

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from OpenSSL import crypto

from collective.core.errors import Corrupt, Refused
from collective.identity.certificates import (
    OID_FEDERATION_DOMAIN,
    ComponentKind,
    PeerIdentity,
    fingerprint,
    read_authority,
    read_identity,
    read_text_extension,
)

SPEAKING_KINDS = frozenset({ComponentKind.COORDINATOR, ComponentKind.NODE, ComponentKind.CLIENT})
MAX_INTERMEDIATES = 8  # one is needed; a chain search over many is an attack
CACHE_ENTRIES = 4096  # ten members' components many times over; bounded against a flood of fresh leaves


class TrustStore:
    """The root, the members' CAs and the verdicts. Every change drops the cache and tells the subscribers.

    A member has one CA. Safe to use from several threads.
    """

    def __init__(self, root: x509.Certificate, own_domain: str) -> None:
        self.root = root
        self.own_domain = own_domain
        self.federation_domain = read_text_extension(root, OID_FEDERATION_DOMAIN)
        self._authorities: dict[str, x509.Certificate] = {}
        self._removed: set[str] = set()
        self._untrusted: frozenset[str] = frozenset()
        self._limited_to: frozenset[str] = frozenset()  # none: no limit
        self._revoked_keys: frozenset[tuple[str, bytes]] = frozenset()
        self._verdicts: dict[bytes, tuple[PeerIdentity, float, float]] = {}
        self._changes = 0  # a verdict reached across a change is not cached
        self._subscribers: list[Callable[[], None]] = []
        self._lock = threading.RLock()

    # ------------------------------------------------------------ changes

    def set_root(self, root: x509.Certificate) -> None:
        """Take over the root's certificate that was signed again."""
        with self._lock:
            if root == self.root:
                return
            self.root = root
        self._changed()

    def add_member(self, authority: x509.Certificate) -> None:
        """Take in a member's CA, in place of the one it had; a member removed before is believed again.

        Doing so twice changes nothing. Raises: Refused when the root did not sign it, or its constraints are wrong.
        """
        domain = read_authority(authority, self.federation_domain)
        with self._lock:
            if self._authorities.get(domain) == authority:
                return
            try:
                authority.verify_directly_issued_by(self.root)
            except (InvalidSignature, TypeError, ValueError) as error:
                raise Refused(f"the CA of {domain} is not signed by the root of {self.federation_domain}") from error
            self._authorities[domain] = authority
            self._removed.discard(domain)
        self._changed()

    def set_member_list(self, member_list: Iterable[tuple[str, x509.Certificate, bool]]) -> None:
        """Take over the member list as it stands now: (member domain, its CA, whether it was removed) of each member.

        Members that are not named keep what they have (the own one, before its admission has arrived).
        Raises: Refused, as `add_member`.
        """
        for domain, authority, removed in member_list:
            if removed:
                self.remove_member(domain)
            elif self._authorities.get(domain) != authority:  # this runs after nearly every entry; reading takes 0.5 ms
                self.add_member(authority)

    def remove_member(self, domain: str) -> None:
        """The member is out: nothing of it is believed at any level."""
        with self._lock:
            if domain in self._removed:
                return
            self._removed.add(domain)
            self._authorities.pop(domain, None)
        self._changed()

    def limit_to(self, domains: Iterable[str]) -> None:
        """Trust these members alone, and the own one; none named: all of the federation."""
        with self._lock:
            self._limited_to = frozenset(domains)
        self._changed()

    def set_untrusted(self, domains: Iterable[str], revoked_keys: Iterable[tuple[str, bytes]]) -> None:
        """For a node, which does not know the members: whom its coordinator refuses now, and which machines of the
        others (`key_hash`)."""
        untrusted = frozenset(domains)
        with self._lock:
            is_new, self._untrusted = untrusted != self._untrusted, untrusted
        if is_new:
            self._changed()
        self.set_revoked_keys(revoked_keys)

    def set_revoked_keys(self, keys: Iterable[tuple[str, bytes]]) -> None:
        """(member domain, `key_hash`) of all machines that their members withdrew: no certificate for them counts."""
        revoked = frozenset(keys)
        with self._lock:
            if revoked == self._revoked_keys:
                return
            self._revoked_keys = revoked
        self._changed()

    def subscribe(self, callback: Callable[[], None]) -> None:
        """Call back after every change; used to cut connections that are no longer trusted."""
        with self._lock:
            self._subscribers.append(callback)

    def unsubscribe(self, callback: Callable[[], None]) -> None:
        """Call back no more; doing so twice is fine."""
        with self._lock:
            if callback in self._subscribers:
                self._subscribers.remove(callback)

    def check_may_call(self, domain: str) -> None:
        """Raises: Refused, for a member that is not even dialled."""
        if domain in self._removed:
            raise Refused(f"{domain} was removed from the federation")
        if not self.is_trusted(domain):
            raise Refused(f"this home does not trust {domain}", "see `federation.trusted_domains` in config.json")

    def is_trusted(self, domain: str) -> bool:
        """Whether a member may be at the other end at all: it was not removed, and this home does not leave it out."""
        with self._lock:
            return domain not in self._removed and not self._leaves_out(domain)

    def _leaves_out(self, domain: str) -> bool:
        is_beyond = bool(self._limited_to) and domain not in self._limited_to
        return domain != self.own_domain and (domain in self._untrusted or is_beyond)

    def members(self) -> list[str]:
        """Domains whose CA is known."""
        with self._lock:
            return sorted(self._authorities)

    def _changed(self) -> None:
        with self._lock:
            self._verdicts.clear()
            self._changes += 1
            subscribers = list(self._subscribers)
        for callback in subscribers:  # outside the lock: they ask for new verdicts
            callback()

    # ------------------------------------------------------------ verdicts

    def verify(
        self,
        leaf: x509.Certificate,
        intermediates: Sequence[x509.Certificate] = (),
        *,
        now: float,
        kinds: frozenset[ComponentKind] | None = None,
    ) -> PeerIdentity:
        """Who holds this leaf, if it may be believed. `now` in seconds since 1970.

        `kinds` None: any that speaks TLS, not `signing`. Raises: Refused with the reason.
        """
        kinds = SPEAKING_KINDS if kinds is None else kinds
        key = fingerprint(leaf)
        with self._lock:
            cached = self._verdicts.get(key)
            changes = self._changes
        if cached is not None and cached[1] <= now < cached[2]:
            identity = cached[0]
        else:
            identity, begins, ends = self._judge(leaf, intermediates, now)
            with self._lock:
                if len(self._verdicts) >= CACHE_ENTRIES:
                    self._verdicts.clear()
                if changes == self._changes:
                    self._verdicts[key] = (identity, begins, ends)
        if identity.kind not in kinds:
            allowed = " or ".join(sorted(kinds))
            raise Refused(f"{identity.address} is a {identity.kind}, this is for a {allowed}")
        return identity

    def _judge(
        self, leaf: x509.Certificate, intermediates: Sequence[x509.Certificate], now: float
    ) -> tuple[PeerIdentity, float, float]:
        if len(intermediates) > MAX_INTERMEDIATES:
            raise Refused(
                f"{len(intermediates)} intermediate certificates were presented, {MAX_INTERMEDIATES} are taken"
            )
        try:
            identity = read_identity(leaf)
        except Corrupt as error:
            raise Refused(f"the certificate cannot be read: {error.message}") from error
        with self._lock:
            known = self._authorities.get(identity.member_domain)
            removed = identity.member_domain in self._removed
            revoked_keys = self._revoked_keys
            left_out = self._leaves_out(identity.member_domain)
        if removed:
            raise Refused(f"{identity.member_domain} was removed from the federation")
        if left_out:
            raise Refused(f"{identity.member_domain} is not among those that {self.own_domain} trusts")
        if revoked_keys and (identity.member_domain, certified_key_hash(leaf)) in revoked_keys:
            anew = f"to enrol it anew, at its coordinator: collective enroll token --as {identity.address.local_part}"
            is_enrolled = identity.kind is not ComponentKind.COORDINATOR
            raise Refused(f"the certificate of {identity.address} was revoked", anew if is_enrolled else "")
        if identity.federation_domain != self.federation_domain:
            raise Refused(
                f"{identity.address} belongs to the federation {identity.federation_domain},"
                f" not {self.federation_domain}"
            )
        if known is not None:
            intermediates = [known, *(ca for ca in intermediates if ca.public_key() == known.public_key())]
        chain = self._verify_chain(leaf, intermediates, identity, now)
        begins = max(certificate.not_valid_before_utc.timestamp() for certificate in chain)
        ends = min(certificate.not_valid_after_utc.timestamp() for certificate in chain)
        return identity, begins, ends

    def _verify_chain(
        self, leaf: x509.Certificate, authorities: Sequence[x509.Certificate], identity: PeerIdentity, now: float
    ) -> list[x509.Certificate]:
        """Leaf, member CA, root; by OpenSSL, then by our own rules."""
        if not authorities:
            raise Refused(f"the CA that issued {identity.address} is unknown")
        store = crypto.X509Store()
        store.add_cert(crypto.X509.from_cryptography(self.root))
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
