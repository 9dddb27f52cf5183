"""Recovery words: twelve words that a person writes down, and the key that they stand for.

Source: BIP-39 (English list). Its 16 bytes of entropy become an X25519 key by HKDF-SHA256; BIP-39's own seed, made for
wallets, is not used.
"""

import difflib
import re
from functools import cache

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from mnemonic import Mnemonic

from collective.core.errors import Refused

WORD_COUNT = 12
ENTROPY_BITS = 128
TELLING_LETTERS = 4  # no two words of the list begin with the same ones
KEY_CONTEXT = b"collective recovery words 1"


def new_recovery_words() -> tuple[str, ...]:
    """Twelve fresh ones."""
    return tuple(_list().generate(ENTROPY_BITS).split())


def parse_recovery_words(text: str) -> tuple[str, ...]:
    """The words as a person types or pastes them: in any case, numbered, on several lines, or their first four letters.
    Where each has its number, the numbers give the order: the list is shown in columns. Raises: Refused, naming what is
    wrong."""
    typed = typed_words(text)
    if sorted(number for number, _ in typed) == list(range(1, WORD_COUNT + 1)):
        typed.sort()
    words = tuple(_listed(word) for _, word in typed)
    if len(words) != WORD_COUNT:
        raise Refused(f"there are {WORD_COUNT} recovery words, these are {len(words)}", "type all of them, in order")
    if not _list().check(" ".join(words)):
        hint = "one of them is another, or they are out of order: go by their numbers, down each column"
        raise Refused("these words do not belong together", hint)
    return words


def typed_words(text: str) -> list[tuple[int, str]]:
    """The words in a text, each with the number before it; 0 where there is none."""
    plain = Mnemonic.normalize_string(text).lower()
    return [(int(number or 0), word) for number, word in re.findall(r"(?:(\d{1,2})\W*)?([^\W\d_]+)", plain)]


def recovery_key(words: tuple[str, ...]) -> X25519PrivateKey:
    """What is encrypted to its public half can be read with these words, as `parse_recovery_words` gives them."""
    entropy = bytes(_list().to_entropy(" ".join(words)))
    return X25519PrivateKey.from_private_bytes(HKDF(SHA256(), 32, None, KEY_CONTEXT).derive(entropy))


@cache
def _list() -> Mnemonic:
    return Mnemonic("english")


def _listed(typed: str) -> str:
    known = _list().wordlist
    if typed in known:
        return typed
    beginning = [word for word in known if word.startswith(typed)] if len(typed) >= TELLING_LETTERS else []
    if len(beginning) == 1:
        return beginning[0]
    near = difflib.get_close_matches(typed, known, n=1)
    raise Refused(
        f"{typed!r} is none of the recovery words", f"perhaps {near[0]}?" if near else "compare it with your list"
    )
