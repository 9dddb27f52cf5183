"""Chance from a seed: within `seeded`, keys, ids and salts are drawn from one generator, so that a seed replays."""

import contextlib
from collections.abc import Iterator
from random import Random
from unittest import mock

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from support import signatures

from collective.core.clustered_ids import new_operation_id, new_version_id

__all__ = ["seeded"]


@contextlib.contextmanager
def seeded(seed: int) -> Iterator[None]:
    """Everything in this process that asks `os.urandom` or makes a signing or wrapping key asks this seed."""
    random = Random(seed)

    def signing_key() -> Ed25519PrivateKey:
        return Ed25519PrivateKey.from_private_bytes(random.randbytes(32))

    def wrapping_key() -> X25519PrivateKey:
        return X25519PrivateKey.from_private_bytes(random.randbytes(32))

    with (
        mock.patch("collective.catalog.feeds.applier.verify_signature", signatures.verify_once),
        mock.patch("os.urandom", random.randbytes),
        mock.patch.object(new_operation_id, "_left", 0),
        mock.patch.object(new_version_id, "_left", 0),
        mock.patch("collective.identity.authority.generate_signing_key", signing_key),
        mock.patch("support.catalogs.generate_signing_key", signing_key),
        mock.patch("support.catalogs.generate_wrapping_key", wrapping_key),
    ):
        signatures.verified.clear()
        yield
