"""JSON written by hand: read in whatever encoding an editor saved it, refused with the line and the remedy.

The standard library's parser names an offset and what it expected. A person who edits a file needs the line, what is
wrong there and what to type instead, also for a value that only turns out wrong later (`JsonText.line_of`).
"""

import json
import re
from bisect import bisect_right
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, NoReturn

from collective.core.errors import Misconfigured

JsonPath = tuple[str | int, ...]
"""Keys and indices from the top: `("datastores", 0, "path")`."""

MAX_DEPTH = 32  # of brackets in each other; nothing that people configure comes near
SHOWN_CHARACTERS = 40  # of what is wrong, in the message

_SPACE = re.compile(r"[ \t\r\n\u00a0\ufeff]*")  # the last two come unseen from word processors and web pages
_COMMENT = re.compile(r"//|/\*|#")
_WORD = re.compile(r"[^\s,:\[\]{}\"]+")
_OTHER_QUOTES = "'`´‘’‚‛“”„‟«»"
_LITERALS = {"true": "true", "false": "false", "null": "null", "none": "null"}


@dataclass(frozen=True)
class JsonText:
    """What a text says, and the line in which each value begins (in an object: its key)."""

    value: Any
    lines: Mapping[JsonPath, int]

    def line_of(self, path: JsonPath) -> int:
        """Of the value there, or of the nearest one around it."""
        while path and path not in self.lines:
            path = path[:-1]
        return self.lines[path]


def parse_json_text(raw: bytes) -> JsonText:
    """The one value in `raw`: UTF-8, or UTF-16 and UTF-32 as its first bytes show. Raises: Misconfigured."""
    if bytes(8) in raw or set(raw) == {0}:  # UTF-32 has at most six in a row
        hint = "restore it from a backup; or delete it, and give its settings again"
        raise Misconfigured("it is damaged, and holds NUL bytes", hint)
    try:
        text = raw.decode(json.detect_encoding(raw))
    except UnicodeDecodeError as error:
        line = raw.count(b"\n", 0, error.start) + 1
        raise Misconfigured(f"line {line} is not in UTF-8", "save the file again with the encoding UTF-8") from None
    return _Parser(text).parse()


def _refuse_constant(name: str) -> NoReturn:
    raise ValueError(name)


class _Parser:
    """Recursive descent over one text; strings and numbers are left to the standard library."""

    def __init__(self, text: str) -> None:
        self._text = text
        self._at = 0
        self._line_ends = [match.start() for match in re.finditer("\n", text)]
        self._lines: dict[JsonPath, int] = {}
        self._scalars = json.JSONDecoder(parse_constant=_refuse_constant)

    def parse(self) -> JsonText:
        self._skip_space()
        if self._at == len(self._text):
            raise Misconfigured("it is empty", "write {} for no settings, or delete the file")
        value = self._value(())
        self._skip_space()
        if self._at < len(self._text):
            self._refuse(f"{self._shown()} follows after the last bracket", "remove it, or the bracket")
        return JsonText(value, self._lines)

    def _value(self, path: JsonPath) -> Any:
        self._lines.setdefault(path, self._line(self._at))
        if len(path) > MAX_DEPTH:
            self._refuse(f"more than {MAX_DEPTH} brackets stand in each other", "")
        match self._text[self._at : self._at + 1]:
            case "{":
                return self._object(path)
            case "[":
                return self._list(path)
            case _:
                return self._scalar()

    def _object(self, path: JsonPath) -> dict[str, Any]:
        opened = self._at
        found: dict[str, Any] = {}
        while self._has_next("}", opened, first=not found):
            begins = self._at
            if self._text[begins] != '"':
                self._refuse_unquoted()
            key = self._scalar()
            here = (*path, key)
            if key in found:
                self._refuse(f'"{key}" is set in line {self._lines[here]} already', "keep one of the two", begins)
            self._lines[here] = self._line(begins)
            self._skip_space()
            if not self._text.startswith(":", self._at):
                self._refuse(f'a colon is missing after "{key}"', "write one, and then the key's value", begins)
            self._at += 1
            self._skip_space()
            found[key] = self._value(here)
        return found

    def _list(self, path: JsonPath) -> list[Any]:
        opened = self._at
        found: list[Any] = []
        while self._has_next("]", opened, first=not found):
            found.append(self._value((*path, len(found))))
        return found

    def _has_next(self, closing: str, opened: int, first: bool) -> bool:
        """Go to the next item of an object or list, past the comma before it; or past its end."""
        before = self._at  # the opening bracket, or the end of the item before
        if first:
            self._at += 1
        self._skip_space()
        comma = self._at
        if not first and self._text.startswith(",", comma):
            self._at += 1
            self._skip_space()
            if self._text.startswith(("}", "]"), self._at):
                self._refuse("nothing follows after the last comma", "remove that comma", comma)
        elif not first and not self._text.startswith(("}", "]"), comma) and comma < len(self._text):
            self._refuse(f"a comma is missing before {self._shown()}", "write one at the end of this line", before - 1)
        if self._at == len(self._text):
            bracket = self._text[opened]
            self._refuse(f"the {bracket} of this line is never closed", f"write {closing} where it ends", opened)
        if self._text[self._at] not in "}]":
            return True
        if self._text[self._at] != closing:
            self._refuse(
                f"{self._text[self._at]} closes the {self._text[opened]} of line {self._line(opened)}",
                f"write {closing}",
            )
        self._at += 1
        return False

    def _scalar(self) -> Any:
        begins = self._at
        try:
            value, self._at = self._scalars.raw_decode(self._text, begins)
        except json.JSONDecodeError as error:
            if self._text.startswith('"', begins):
                self._refuse_string(error)
            self._refuse_unquoted()
        except ValueError:  # NaN, Infinity, or thousands of digits
            self._refuse(f"{self._shown_word()} is no number that can be meant", "write another one")
        if _WORD.match(self._text, self._at):  # 10GB, 1.2.3, 08
            self._at = begins
            self._refuse_unquoted()
        return value

    def _refuse_string(self, error: json.JSONDecodeError) -> NoReturn:
        if "escape" in error.msg:
            self._refuse("a backslash stands in a text", r"write \\ for each backslash that is meant", error.pos)
        if self._text[error.pos : error.pos + 1] == "\t":
            self._refuse("a tab stands in a text", r"write \t, or a space", error.pos)
        self._refuse(f"{self._shown()} has no closing quote in its line", 'write " where the text ends')

    def _refuse_unquoted(self) -> NoReturn:
        """What stands here begins no value, or no key."""
        word = self._shown_word()
        if word.startswith("```"):
            self._refuse(f"{word} belongs to the page that this was copied from", "remove such lines")
        if word.startswith(tuple(_OTHER_QUOTES)):
            self._refuse(f"{word} has quotes of another kind", 'write texts in straight double quotes: "…"')
        if literal := _LITERALS.get(word.lower()):
            self._refuse(f"JSON has no {word}", f"write {literal}")
        if word:
            self._refuse(f"{word} stands without quotes", f'write "{word}"')
        if not self._shown():
            self._refuse("something is missing at the end", "write it there")
        self._refuse(f"something is missing before {self._shown()}", "write it there, or remove what is too much")

    def _skip_space(self) -> None:
        space = _SPACE.match(self._text, self._at)
        self._at = space.end() if space else self._at
        if _COMMENT.match(self._text, self._at):
            self._refuse(f"JSON has no comments: {self._shown()}", "remove it")

    def _shown(self) -> str:
        """What stands here, to the end of its line, or to the part of a URL that may hold a secret."""
        rest = self._text[self._at : self._at + SHOWN_CHARACTERS + 1].partition("\n")[0].rstrip()
        shown = rest.partition("://")[0][:SHOWN_CHARACTERS]
        return rest if shown == rest else f"{shown}…"

    def _shown_word(self) -> str:
        word = _WORD.match(self._text, self._at)
        return word[0][:SHOWN_CHARACTERS] if word else ""

    def _line(self, offset: int) -> int:
        return bisect_right(self._line_ends, offset - 1) + 1

    def _refuse(self, what: str, remedy: str, at: int | None = None) -> NoReturn:
        raise Misconfigured(f"line {self._line(self._at if at is None else at)}: {what}", remedy)
