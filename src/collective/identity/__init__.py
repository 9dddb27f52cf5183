"""Keys, certificate authorities, certificates, trust, tickets, key wrapping. Nothing here opens a socket.

*Root*: the federation's CA. *Member CA*: a home's own, signed by the root, bound to its domain by name constraints.
*Leaf*: a component's certificate (coordinator, node, client), P-256. *Signing key*: the Ed25519 key of a member's
feeds. *Wrapping key*: the X25519 key that DataStore keys are wrapped to. *Ticket*: what a coordinator lets a member do
at its nodes.
"""

from collective.identity.authority import MemberAuthority, RootAuthority, check_member_domain
from collective.identity.certificates import (
    ComponentKind,
    PeerIdentity,
    fingerprint,
    read_authority,
    read_identity,
    shown_fingerprint,
)
from collective.identity.credentials import Credentials
from collective.identity.key_wrap import is_wrapping_key, unwrap_key, wrap_key
from collective.identity.keys import (
    ensure_private_directory,
    generate_leaf_key,
    generate_signing_key,
    generate_wrapping_key,
    load_certificate,
    load_private_key,
    load_trust_anchor,
    read_private,
    save_certificate,
    save_private_key,
    write_private,
)
from collective.identity.renewal import can_renew, is_due, renew_all
from collective.identity.tickets import check_ticket, open_ticket, sign_ticket
from collective.identity.trust import TrustStore

__all__ = [
    "ComponentKind",
    "Credentials",
    "MemberAuthority",
    "PeerIdentity",
    "RootAuthority",
    "TrustStore",
    "can_renew",
    "check_member_domain",
    "check_ticket",
    "ensure_private_directory",
    "fingerprint",
    "generate_leaf_key",
    "generate_signing_key",
    "generate_wrapping_key",
    "is_due",
    "is_wrapping_key",
    "load_certificate",
    "load_private_key",
    "load_trust_anchor",
    "open_ticket",
    "read_authority",
    "read_identity",
    "read_private",
    "renew_all",
    "save_certificate",
    "save_private_key",
    "shown_fingerprint",
    "sign_ticket",
    "unwrap_key",
    "wrap_key",
    "write_private",
]
