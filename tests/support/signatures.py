"""Homes that share a process verify the same entries: 7 % of the time of the tests with several catalogues."""

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from collective.catalog.entries.entry import ParsedEntry, verify_signature

verified: set[tuple[bytes, bytes, bytes]] = set()


def verify_once(entry: ParsedEntry, key: Ed25519PublicKey) -> None:
    """As `verify_signature`, which is not repeated for a hash, signature and key that it has accepted."""
    signed = entry.hash, entry.signature, key.public_bytes_raw()
    if signed not in verified:
        verify_signature(entry, key)
        verified.add(signed)
