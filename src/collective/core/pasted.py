"""Codes, names and addresses as phones, mails and word processors change them on the way to a terminal."""

import os
import re
import unicodedata
from collections.abc import Iterable, Iterator

QUOTES = "\"'`<>\u201c\u201d\u201e\u201f\u2018\u2019\u201a\u201b\u00ab\u00bb\u2039\u203a"
MINUS = "\u2212"
_OPTION = re.compile(r"-+([A-Za-z][A-Za-z0-9-]*)(?:(=|\s+)(.*))?", re.DOTALL)


def as_typed(text: str) -> str:
    """The text with plain dashes and spaces, without invisible marks, and without what quotes it.

    Only for what cannot hold such letters itself: paths in the library and files can.
    """
    letters = []
    for letter in text:
        category = unicodedata.category(letter)
        if category == "Cf" or "\ufe00" <= letter <= "\ufe0f":  # direction marks, soft hyphens; forms of emoji
            continue
        letters.append("-" if category == "Pd" or letter == MINUS else " " if category == "Zs" else letter)
    return "".join(letters).strip().strip(QUOTES).strip()


def option_words(words: Iterable[str]) -> Iterator[str]:
    """The words of a command line, with the options as they were meant: phones make one long dash of two, and spaces
    that do not break. Names of files that are there stay as they are, and so does all after `--`."""
    left = iter(words)
    for word in left:
        option = None if word.isascii() or os.path.lexists(word) else _OPTION.fullmatch(as_typed(word))
        if option is None:
            yield word
            if word == "--":
                break
            continue
        name, separator, value = option.groups()
        name = f"{'-' if len(name) == 1 else '--'}{name}"
        if separator == "=":
            yield f"{name}={word.partition('=')[2]}"
        else:
            yield from (name, value) if value else (name,)
    yield from left


def letter_named(letter: str) -> str:
    """A refused letter, for people: one that looks like another has its name."""
    return repr(letter) if letter.isascii() else f"{letter!r} ({unicodedata.name(letter, 'unknown').lower()})"
