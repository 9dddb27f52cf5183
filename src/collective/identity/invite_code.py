"""Invite codes: 16 characters that a person can read out, and the keys that stand for them.

The first 15 characters are random (75 bits, Crockford's base32), the last one checks them. A code is stored nowhere:
the federation knows only the id, the public key and a tag over what the invite gives.
"""

import hmac
import re
import secrets
from dataclasses import dataclass

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from collective.core.errors import Refused
from collective.core.pasted import as_typed, letter_named
from collective.wire import admission_pb2, feed_pb2

ALPHABET = "0123456789ABCDEFGHJKMNPQRSTVWXYZ"  # Crockford's: no I, L, O, U
RANDOM_CHARACTERS = 15
GROUP_CHARACTERS = 4
MISREAD = str.maketrans({"O": "0", "I": "1", "L": "1"})
OPTION = re.compile(r"(?:^|.*\s)-+(?:invite-code|invite|token|code)[\s=]", re.DOTALL)  # in a pasted command
NEXT_OPTION = re.compile(r"\s-+[a-z]")
TAG_CONTEXT = b"collective invite 1\0"
JOIN_CONTEXT = b"collective join 1\0"


@dataclass(frozen=True)
class InviteKeys:
    """What a code stands for. `id` and the public half of `signing_key` are known to all members."""

    id: bytes
    signing_key: Ed25519PrivateKey
    _tag_key: bytes

    @property
    def public_key(self) -> bytes:
        """32 bytes."""
        return self.signing_key.public_key().public_bytes_raw()

    def tag(self, terms: bytes) -> bytes:
        """Proves that the member that made the invite knew the code, and what it gives."""
        return hmac.digest(self._tag_key, TAG_CONTEXT + self.id + self.public_key + terms, "sha256")

    def made(self, terms: bytes, tag: bytes) -> bool:
        """Whether the tag authenticates these terms."""
        return hmac.compare_digest(self.tag(terms), tag)

    def sign_join(self, request: bytes) -> bytes:
        """Proves that the newcomer that asks to join knew the code."""
        return self.signing_key.sign(JOIN_CONTEXT + request)


def new_invite_code() -> str:
    """A fresh one, as it is shown: XXXX-XXXX-XXXX-XXXX."""
    random = "".join(secrets.choice(ALPHABET) for _ in range(RANDOM_CHARACTERS))
    whole = random + _check_character(random)
    return "-".join(whole[at : at + GROUP_CHARACTERS] for at in range(0, len(whole), GROUP_CHARACTERS))


def new_invite(terms: admission_pb2.InviteTerms) -> tuple[str, feed_pb2.Invite]:
    """A fresh code, and what is kept of it."""
    code, raw = new_invite_code(), terms.SerializeToString()
    keys = invite_keys(parse_invite_code(code))
    return code, feed_pb2.Invite(id=keys.id, public_key=keys.public_key, tag=keys.tag(raw), terms=raw)


def split_pasted_code(text: str) -> tuple[str, list[str]]:
    """The code and the places of `CODE@HOST:PORT,…` as a mail or a messenger shows it: broken into lines, in quotes, or
    with the whole command around it."""
    code_first = OPTION.sub("", as_typed(text), count=1)
    code, _, places = "".join(NEXT_OPTION.split(code_first, maxsplit=1)[0].split()).partition("@")
    return as_typed(code), [as_typed(place) for place in places.split(",") if place]


def parse_invite_code(text: str) -> str:
    """The 16 characters of a code as typed: any case, with or without dashes and spaces. Raises: Refused."""
    code = "".join(as_typed(text).replace("-", "").split()).upper().translate(MISREAD)
    wrong = next((letter for letter in code if letter not in ALPHABET), "")
    if wrong:
        raise Refused(
            f"an invite code has no {letter_named(wrong)}", "it has letters and digits in four groups of four"
        )
    if len(code) != RANDOM_CHARACTERS + 1:
        raise Refused(f"an invite code has 16 characters, this one {len(code)}", "copy the whole code")
    if _check_character(code[:-1]) != code[-1]:
        raise Refused("one character of the invite code is mistyped", "compare it with what you were sent")
    return code


def invite_keys(code: str) -> InviteKeys:
    """The keys of a code as `parse_invite_code` gives it."""
    secret = code[:RANDOM_CHARACTERS].encode("ascii")

    def derive(purpose: str, length: int) -> bytes:
        return HKDF(SHA256(), length, None, f"collective invite 1 {purpose}".encode()).derive(secret)

    return InviteKeys(derive("id", 16), Ed25519PrivateKey.from_private_bytes(derive("sign", 32)), derive("tag", 32))


def check_join_signature(public_key: bytes, request: bytes, signature: bytes) -> None:
    """Raises: Refused when the request was not signed with the invite's key."""
    try:
        Ed25519PublicKey.from_public_bytes(public_key).verify(signature, JOIN_CONTEXT + request)
    except (InvalidSignature, ValueError) as error:
        raise Refused("the request to join is not signed with the invite's code") from error


def _check_character(characters: str) -> str:
    """Luhn mod 32 over the characters: finds each mistyped one, and nearly all that were swapped with a neighbour."""
    total = 0
    for position, character in enumerate(reversed(characters)):
        value = ALPHABET.index(character) * (2 - position % 2)
        total += value // 32 + value % 32
    return ALPHABET[-total % 32]
