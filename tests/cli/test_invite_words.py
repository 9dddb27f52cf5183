"""What `federation invite create` understands and draws."""

import pytest
import segno

from collective.cli.invites import _qr_code, grant_words, parse_grants
from collective.core.errors import Refused

LINE = "collective federation join --invite 0123-4567-89AB-CDEF@alice.example.org:8002,192.0.2.1:8002"


def test_the_plans_datastores() -> None:
    """Writing includes reading: a friend's backups can be fetched back."""
    assert grant_words(parse_grants("/media:read,/backups:write")) == ["read in /media", "read, write in /backups"]
    assert grant_words(parse_grants(" films/ , /a:b:read+delete")) == ["read in /films", "read, delete in /a:b"]
    assert grant_words(parse_grants("/media:read,write,/music")) == ["read, write in /media", "read in /music"]
    with pytest.raises(Refused, match="'sing' is not a right"):
        parse_grants("/media:sing")


def test_the_qr_code_holds_every_module() -> None:
    """Read back from the characters, it is the code that a camera decodes to the line."""
    halves = {"█": (0, 0), "▀": (0, 1), "▄": (1, 0), " ": (1, 1)}
    drawn = [[halves[character] for character in line] for line in _qr_code(LINE)]
    rows = [[pair[half] for pair in line] for line in drawn for half in (0, 1)]
    wanted = [list(row) for row in segno.make(LINE, error="l", micro=False).matrix_iter(border=4)]
    assert rows[: len(wanted)] == wanted
    assert max(map(len, rows)) < 80, "it fits into a terminal"
