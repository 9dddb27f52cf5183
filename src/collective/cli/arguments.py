"""The arguments and options that commands share: the home, paths in the library, addresses."""

import contextlib
import os
import re
import sys
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource
from click.shell_completion import CompletionItem

from collective.cli.printing import note
from collective.core.address import path_and_owner
from collective.core.errors import CollectiveError, Refused
from collective.core.file_lookup import is_dir
from collective.core.pasted import as_typed
from collective.core.printable import printable, quote
from collective.core.sizes import format_size
from collective.core.unsent_count import LISTED_CHANGES, format_unsent
from collective.daemon.home_folder import OLDER_COORDINATOR, HomeFolder, default_home
lazy from collective.daemon.home import Home  # loads the catalogue, half a second
lazy from collective.daemon.unsent_changes import UnsentJournal

Decorator = Callable[[Callable[..., Any]], Callable[..., Any]]


def complete_folder(context: click.Context, parameter: click.Parameter, typed: str) -> list[CompletionItem]:
    """For `shell_complete` of an option that takes a folder or other text."""
    return click.Path(file_okay=False).shell_complete(context, parameter, typed)


class NamedPath(click.Path):
    """A path that a person typed, also with a `~` that no shell has replaced. An empty one, as an unset variable leaves
    it, is not the present folder."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if value == "":
            self.fail("it is empty; is a variable in it not set? The present folder is `.`", param, ctx)
        is_home = isinstance(value, str) and value.startswith("~/") and not os.path.lexists("~")
        path = os.path.expanduser(value) if is_home else value
        # click stats the path even when it checks nothing, and that hangs on a mount whose process is suspended
        return super().convert(path, param, ctx) if self.readable else self.coerce_path_result(path)


class Pasted(click.types.StringParamType):
    """A name, code or place that people paste, as `as_typed` reads it."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return as_typed(super().convert(value, param, ctx))


def current_folder() -> HomeFolder:
    """The home that `--home`, COLLECTIVE_HOME or the default names, for commands that only call its coordinator."""
    context = click.get_current_context()
    root = context.find_root().obj
    home = HomeFolder((Path(os.path.expanduser(root)) if root is not None else default_home()).absolute())
    may_warn = os.geteuid() == 0 and sys.stderr.isatty() and "foreign_home" not in context.meta
    if may_warn and is_dir(home.path) and (owner := home.path.stat().st_uid):
        context.meta["foreign_home"] = True  # a command may ask for its home several times
        note(f"this home belongs to another user, who may not use files that root makes in it: sudo -u '#{owner}' …")
    return home


def note_older_coordinator(consequence: str) -> None:
    """Warn if the home's coordinator was not restarted since an upgrade."""
    if current_folder().has_older_coordinator():
        note(f"{OLDER_COORDINATOR}, and {consequence}: restart it, and repeat the command")


def note_other_home(remedies: Iterable[str]) -> None:
    """Warn if these have a command that, typed as it stands, acts on another home of this machine than `--home`."""
    if any(re.search(r"(?<![\w.])collective [a-z]", remedy) for remedy in remedies):
        with contextlib.suppress(CollectiveError, OSError):
            home, usual = current_folder().path, HomeFolder(default_home())
            if usual.is_made and not usual.path.samefile(home):
                note(f"a command for this home needs --home {quote(str(home))}; else it acts on {usual.path}")


def current_home(config_file: Path | None = None) -> Home:
    """The same, for commands that open what is in it."""
    return Home(current_folder().path, config_file)


def typed_options(**replaced: object) -> list[str]:
    """The options that were typed for this command, to run it again. `replaced`: other values; None leaves one out."""
    context, words = click.get_current_context(), []
    for option in context.command.params:
        name = option.name or ""
        value = replaced.get(name, context.params.get(name))
        if value is None or context.get_parameter_source(name) is not ParameterSource.COMMANDLINE:
            continue
        if isinstance(value, bool):
            words.append((option.opts if value else option.secondary_opts)[0])
        else:
            for one in value if isinstance(value, tuple) else [value]:
                words += [option.opts[0], str(one)]
    return words


def note_unused(when: str, **options: object) -> None:
    """Say which of these options were given, and have no effect `when`."""
    note(*(f"--{name} has no effect {when}" for name, value in options.items() if value))


def plain_path(text: str) -> bytes:
    """The path as typed, where it cannot be followed by an owner."""
    return path_and_owner(text, set())[0]


def check_number(option: str, number: float, limit: int = 1 << 32) -> None:
    """Raises: Refused for a number that a request cannot hold, so that the coordinator could not judge it."""
    if not 0 <= number < limit:
        raise Refused(f"{number} is {'too large' if number > 0 else 'not possible'} for {option}")


def shown_name(name: bytes, owner: str = "") -> str:
    """A name from the library for people: whatever steers a terminal, or is no text, as an escape. With the `owner`
    that a command named, it can be pasted into another."""
    return printable(name.decode(errors="backslashreplace") + (owner and f"@{owner}"))


def with_owner(path: str, owner: str) -> str:
    """The address of a path of the joined tree, which names the owner already where two members have the same path."""
    return path if f"@{owner}/" in f"{path}/" else f"{path}@{owner}"


def unsent_lines(journal: UnsentJournal) -> Iterator[str]:
    """What the journal of a mount holds that the library does not show, why, and what mends that."""
    for one in journal.listed:
        size = f"  {format_size(one.size_bytes)}" if one.size_bytes else ""
        path = with_owner(shown_name(one.path.encode()), one.owner)
        yield f"{one.number or ''}  unsent  {one.change:<8} {path}{size}  {one.reason}".rstrip()
    if not journal.changes:
        yield "  unsent  changes that are not counted yet"
    elif journal.changes >= LISTED_CHANGES:
        yield f"  unsent  {format_unsent(journal.changes)} in all; only the first {LISTED_CHANGES} are listed"
    reason = "" if any(one.reason == journal.reason for one in journal.listed) else f"{journal.reason}; "
    yield f"    {reason}{journal.hint or 'they are sent as soon as that is possible'}"


def address_option(*names: str, help: str) -> Decorator:
    """An option that takes HOST:PORT."""
    return click.option(*names, default="", type=Pasted(), metavar="HOST:PORT", help=help)


def config_option(help: str) -> Decorator:
    """`--config FILE`, passed as `config_file`."""
    return click.option("--config", "config_file", type=click.Path(path_type=Path, exists=True), help=help)


via_option = click.option(
    "--via",
    multiple=True,
    type=Pasted(),
    metavar="HOST[:PORT]",
    help="Address of the home that made the code, when the code has none in it (default ports: 8001, 8002).",
)

NOBODY_REACHED = "No home can be reached from outside."
LET_SOMEBODY_IN = (
    "Allow UPnP on one router and start that home with --open-ports, forward port 8001 in one home, use Tailscale"
    " in all, or rent a small server for `collective coordinator`."
)
