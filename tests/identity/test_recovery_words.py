"""The twelve recovery words, as people type them."""

import pytest

from collective.core.errors import Corrupt, Refused
from collective.identity.key_wrap import decrypt_backup, encrypt_backup
from collective.identity.recovery_words import new_recovery_words, parse_recovery_words, recovery_key

# Source: the BIP-39 reference vectors of 16 bytes of 7f
WORDS = ("legal", "winner", "thank", "year", "wave", "sausage", "worth", "useful", "legal", "winner", "thank", "yellow")
PUBLIC = "7899dadeb548d11176c0d30f5620fb696759c6530a7305a8afeb7368e2b5b878"


@pytest.mark.parametrize(
    "typed",
    [
        " ".join(WORDS),
        "\n".join(f"{number}. {word.capitalize()}" for number, word in enumerate(WORDS, 1)),
        "\n".join("".join(f"{at + 1:>2}. {WORDS[at]:<12}" for at in range(row, 12, 4)) for row in range(4)),
        ", ".join(word[:4] for word in WORDS),
        "\u200b" + "\u00a0".join(WORDS).upper() + "\r\n",
    ],
    ids=["plain", "numbered lines", "columns, as shown", "first letters", "pasted"],
)
def test_words_are_read_as_people_write_them(typed: str) -> None:
    assert parse_recovery_words(typed) == WORDS


@pytest.mark.parametrize(
    ("typed", "said"),
    [
        (" ".join(WORDS[:11]), "these are 11"),
        (" ".join(("leagle", *WORDS[1:])), "'leagle' is none of the recovery words"),
        (" ".join((WORDS[1], WORDS[0], *WORDS[2:])), "do not belong together"),
        ("", "these are 0"),
    ],
)
def test_wrong_words_are_named(typed: str, said: str) -> None:
    with pytest.raises(Refused, match=said):
        parse_recovery_words(typed)


def test_the_key_of_a_list_stays() -> None:
    """Lists that were written down open their backup in every later version."""
    assert recovery_key(WORDS).public_key().public_bytes_raw().hex() == PUBLIC


def test_a_backup_opens_with_its_words_alone_and_for_its_member() -> None:
    key, other = recovery_key(WORDS), recovery_key(parse_recovery_words(" ".join(new_recovery_words())))
    encrypted = encrypt_backup(key.public_key(), b"keys", "alice.media.collective")
    assert decrypt_backup(key, encrypted, "alice.media.collective") == b"keys"
    for words, member in ((other, "alice.media.collective"), (key, "bob.media.collective")):
        with pytest.raises(Corrupt):
            decrypt_backup(words, encrypted, member)
