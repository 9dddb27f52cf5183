"""A question that a person answers wrongly is asked again."""

import sys
from unittest.mock import AsyncMock

import pytest
from click.testing import CliRunner
from mnemonic import Mnemonic

from collective.cli import join_by_invite, recovery


def test_a_mistyped_address_is_asked_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(join_by_invite, "find_homes", AsyncMock(return_value=[]))
    with CliRunner().isolation("8002\nalice.example.org:8002\n") as (_, _, shown):
        assert join_by_invite._search("", asks=True) == ["alice.example.org:8002"]
        assert b"write the host too" in shown.getvalue()


def test_wrong_recovery_words_are_asked_again_with_the_remedy(monkeypatch: pytest.MonkeyPatch) -> None:
    right, other = (Mnemonic("english").to_mnemonic(bytes([first]) + bytes(15)).split() for first in (1, 2))
    typed = [right[::-1], other, right[:6], right[6:]]
    with CliRunner().isolation("".join(" ".join(line) + "\n" for line in typed)) as (_, _, shown):
        monkeypatch.setattr(sys.stdin, "isatty", lambda: True)
        assert recovery._ask_words(recovery._public_key(tuple(right))) == tuple(right)
        for words in (b"go by their numbers", b"words of another list", b"The other 6"):
            assert words in shown.getvalue()
