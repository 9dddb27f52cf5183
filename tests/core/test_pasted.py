"""What people paste into a terminal, as phones and mails change it."""

from pathlib import Path

import pytest

from collective.core.pasted import as_typed, letter_named, option_words


@pytest.mark.parametrize(
    "pasted", ["bob@media.collective", "\u2068bob@media.collective\u2069", "\u201cbob@media.collective\u201d\u00a0"]
)
def test_names_and_codes_are_read_as_they_were_typed(pasted: str) -> None:
    assert as_typed(pasted) == "bob@media.collective"
    assert as_typed("node\u201102") == "node-02"


@pytest.mark.parametrize(
    ("pasted", "meant"),
    [
        (["\u2014invite", "K172"], ["--invite", "K172"]),
        (["\u2013invite\u00a0K172", "\u2013h"], ["--invite", "K172", "-h"]),
        (["\u2014invite=K172\u2019"], ["--invite=K172\u2019"]),
        (["\u2060--yes"], ["--yes"]),
        (["ls", "/media/\u2014film", "\u2014film.mkv", "--", "\u2014yes"],) * 2,
        (["--as", "caf\u00e9\u00a0noir", "\u2014"],) * 2,
    ],
)
def test_options_are_those_that_were_meant(pasted: list[str], meant: list[str]) -> None:
    """And all else is left alone: names may hold such letters."""
    assert list(option_words(pasted)) == meant


def test_a_file_that_is_there_is_no_option(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "\u2014film").touch()
    assert list(option_words(["put", "\u2014film"])) == ["put", "\u2014film"]


def test_a_letter_that_looks_like_another_is_named() -> None:
    assert letter_named("\u0410") == "'\u0410' (cyrillic capital letter a)"
    assert letter_named("!") == "'!'"
