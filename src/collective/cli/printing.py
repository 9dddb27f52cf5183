"""All that commands print for people passes here, so that names which other homes chose stay text in a terminal.

The linter refuses `print` and click's own functions in the other modules of this package.
"""

import io
import json
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import click

from collective.core.errors import CollectiveError
from collective.core.printable import printable


def _remember_json(context: click.Context, parameter: click.Parameter, value: bool) -> None:
    context.meta["json"] = value or context.meta.get("json", False)  # its group may have the option too


json_option = click.option(
    "--json", is_flag=True, expose_value=False, callback=_remember_json, help="Print one JSON object instead of text."
)


def wants_json() -> bool:
    """Whether the running command was given `--json`."""
    context = click.get_current_context(silent=True)
    return bool(context and context.meta.get("json"))


def print_result(document: object, lines: Iterable[str] = ()) -> None:
    """Print a command's result: the document with `--json`, else the lines, which are only generated then."""
    if wants_json():
        print_json(document)
    else:
        say_lines(lines)


@contextmanager
def printing_each[Item](
    key: str, as_document: Callable[[Item], object], as_line: Callable[[Item], str]
) -> Iterator[Callable[[Item], None]]:
    """Print a result that may not fit in memory, item by item: with `--json` the list under `key`, else lines."""
    if not wants_json():
        yield lambda item: say(as_line(item), flush=False)
    else:
        opening = before = f"{{{json.dumps(key)}: ["

        def print_item(item: Item) -> None:
            nonlocal before
            sys.stdout.write(before + json.dumps(as_document(item)))
            before = ", "

        yield print_item
        print(opening if before == opening else "", "]}", sep="")
    sys.stdout.flush()


def fields_of(message: object, *names: str) -> dict[str, Any]:
    """Fields of a message or result that `--json` has under the same names. They are listed, so that a new field does
    not become part of the public output by itself."""
    return {name: getattr(message, name) for name in names}


def say(
    line: str = "", *, err: bool = False, colour: str | None = None, first: int | None = None, flush: bool = True
) -> None:
    """Print one line, on terminals in `colour` or with its `first` characters in it.

    With `--json` nothing is printed to stdout, which is the document's alone. A caller that prints thousands of lines
    at once need not `flush`.
    """
    if not err and wants_json():
        return
    stream = sys.stderr if err else sys.stdout
    text = printable(line)
    if colour and stream.isatty():
        text = click.style(text[:first], fg=colour) + (text[first:] if first else "")
    print(text, file=stream, flush=flush)


def say_lines(lines: Iterable[str], indent: str = "", *, err: bool = False) -> None:
    """Print each line, after `indent`."""
    for line in lines:
        say(indent + line, err=err)


def note(*texts: str) -> None:
    """Print things that the person should know, on stderr."""
    say_lines(texts, "note: ", err=True)


def print_error(error: CollectiveError) -> None:
    """What happened, the notes of the exception (`add_note`), and what to do next."""
    say(f"collective: {error.message}", err=True)
    say_lines(filter(None, [*getattr(error, "__notes__", ()), error.hint]), "  ", err=True)


def print_usage(error: click.ClickException) -> None:
    """What click has to say about words that were mistyped."""
    text = io.StringIO()
    error.show(text)
    say_lines(text.getvalue().removesuffix("\n").split("\n"), err=True)


def print_json(document: object) -> None:
    """One object on one line, the last of stdout; exact, since JSON has escapes of its own."""
    print(json.dumps(document), flush=True)


def confirmed(question: str, *, default: bool = False) -> bool:
    """Whether the user confirms; False without a terminal."""
    return sys.stdin.isatty() and click.confirm(printable(question), default=default, err=True)


def ask(question: str, checked: Callable[[str], Any] = str) -> Any:
    """A person's answer; asked again while `checked` raises click.BadParameter. Not for use inside an event loop, which
    takes the first Ctrl-C for itself."""
    return click.prompt(printable(question), err=True, value_proc=checked)
