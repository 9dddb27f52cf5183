"""Text that others chose, for people: it cannot move a terminal's cursor, begin a line or turn the direction of
writing."""

import shlex

JOINERS = "\u200c\u200d"  # parts of words in some scripts, and of emoji


def printable(text: str, keep: str = "") -> str:
    """The text on one line: control characters, line ends, invisible marks and stray bytes stand as escapes.

    Source of what counts as such: the Unicode categories "Other" and "Separator", as `str.isprintable` has them.
    """
    if text.isprintable():
        return text
    return "".join(letter if letter.isprintable() or letter in keep else _escaped(letter) for letter in text)


def quote(name: str | bytes) -> str:
    """A name as one word of a command that people paste into a shell. What `printable` would escape is written as
    bytes in `$'…'`, which the shell turns back. Source: POSIX.1-2024, "Dollar-Single-Quotes".

    Octal, because some shells take more than two digits after `\\x`.
    """
    text = exact_text(name) if isinstance(name, bytes) else name
    if text.isprintable():
        return shlex.quote(text)
    letters = (
        letter
        if letter.isprintable() and letter not in "\\'"
        else "".join(f"\\{byte:03o}" for byte in letter.encode(errors="surrogateescape"))
        for letter in text
    )
    return f"$'{''.join(letters)}'"


def exact_text(name: bytes) -> str:
    """A name for `--json`, whatever the locale: a byte that is not UTF-8 becomes a lone surrogate (PEP 383)."""
    return name.decode(errors="surrogateescape")


def _escaped(letter: str) -> str:
    if "\udc80" <= letter <= "\udcff":
        return letter.encode(errors="surrogateescape").decode(errors="backslashreplace")
    return letter.encode("unicode_escape", "replace").decode()
