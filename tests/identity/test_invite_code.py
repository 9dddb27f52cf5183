"""Invite codes as people read, type and mistype them."""

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from hypothesis import given
from hypothesis import strategies as st

from collective.core.errors import Refused
from collective.identity.invite_code import (
    ALPHABET,
    check_join_signature,
    invite_keys,
    new_invite_code,
    parse_invite_code,
    split_pasted_code,
)


def test_the_form_of_a_code() -> None:
    code = new_invite_code()
    assert [len(group) for group in code.split("-")] == [4, 4, 4, 4]
    assert parse_invite_code(code) == code.replace("-", "")
    assert new_invite_code() != code


def test_codes_as_they_are_typed() -> None:
    code = "0123456789ABCDE"
    whole = next(code + last for last in ALPHABET if _is_right(code + last))
    typed = whole.lower().replace("0", "o").replace("1", "l")
    for text in (typed, f" {typed[:8]} {typed[8:]}\n", f"{typed[:4]}\u2013{typed[4:]}", f"{whole[:5]}-{whole[5:]}"):
        assert parse_invite_code(text) == whole


def _is_right(code: str) -> bool:
    try:
        parse_invite_code(code)
    except Refused:
        return False
    return True


@given(st.integers(0, 15), st.sampled_from(ALPHABET))
def test_one_mistyped_character_is_found(position: int, other: str) -> None:
    code = parse_invite_code(new_invite_code())
    mistyped = code[:position] + other + code[position + 1 :]
    assert _is_right(mistyped) == (mistyped == code)


@pytest.mark.parametrize("text", ["", "XXXX-XXXX", "ABCD-EFGH-JKMN-PQRS-TVWX", "ABCD-EFGH-JKMN-PQR!", "ü" * 16])
def test_what_is_no_code(text: str) -> None:
    with pytest.raises(Refused):
        parse_invite_code(text)


def test_keys_of_a_code() -> None:
    """They come from the code alone; another code's keys neither tag nor sign for it."""
    code = parse_invite_code(new_invite_code())
    keys, again, other = invite_keys(code), invite_keys(code), invite_keys(parse_invite_code(new_invite_code()))
    assert keys.id == again.id != other.id
    assert again.made(b"terms", keys.tag(b"terms"))
    assert not keys.made(b"other terms", keys.tag(b"terms"))
    assert not other.made(b"terms", keys.tag(b"terms"))
    check_join_signature(keys.public_key, b"request", again.sign_join(b"request"))
    for signature in (other.sign_join(b"request"), keys.sign_join(b"another"), b""):
        with pytest.raises(Refused):
            check_join_signature(keys.public_key, b"request", signature)


def test_known_keys() -> None:
    """Every version derives the same keys: an invite made by one is used with the next."""
    keys = invite_keys("0" * 16)
    assert isinstance(keys.signing_key, Ed25519PrivateKey)
    assert keys.id.hex() == "7b4259e7800ff54b15780012afa2731d"
    assert keys.public_key.hex() == "27099025b8011c778b0f5d79a9561365f3b22f79236754a83a2c83f4b7ae47ef"
    assert keys.tag(b"terms").hex() == "30972ae2ba1d0b0f6cca0e8ae239f8e7781f5b1ebe30a3f3931522f6568cdc05"


@pytest.mark.parametrize(
    "pasted",
    [
        "{code}@192.0.2.1:8002,home.example.org:8002",
        "  {code}@192.0.2.1:8002,\r\n  home.example.org:8002\n",
        "{code}\n@192.0.2.1:80\n02, home.example.org:8002",
        "\u201c{code}@192.0.2.1:8002,home.example.org:8002\u201d",
        "collective federation join --invite {code}@192.0.2.1:8002,home.example.org:8002 --member bob",
        "collective recover --code {code}@192.0.2.1:8002,home.example.org:8002",
        "collective enroll --token={code}@192.0.2.1:8002,home.exam\u00adple.org:8002",
    ],
)
def test_a_code_as_mails_and_messengers_show_it(pasted: str) -> None:
    """Broken into lines, quoted, or with the whole command around it."""
    code = new_invite_code()
    found, places = split_pasted_code(pasted.format(code=code))
    assert parse_invite_code(found) == code.replace("-", "")
    assert places == ["192.0.2.1:8002", "home.example.org:8002"]
