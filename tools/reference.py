"""Writes the pages `commands.md`, `configuration.md` and `collective.1` of `docs/reference`, and `callers.md` of
`docs/protocol`, from the program itself.

Usage: reference.py [FOLDER]; `bin/generate` calls it, and `bin/check` fails when the pages in docs/ differ.
"""

import ast
import inspect
import sys
import types
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import Annotated, Any, Literal, Union, get_args, get_origin, get_type_hints

import annotated_types
import click
from callers import callers_page
from man_page import man_page
from pydantic import BaseModel
from pydantic.fields import FieldInfo

from collective.cli.main import collective
from collective.core.errors import ERROR_CODES, Refused, Unreachable
from collective.daemon.config import COORDINATOR_VARIABLES, NODE_VARIABLES, CoordinatorConfig, NodeConfig

PAGES = Path(__file__).resolve().parents[1] / "docs" / "reference"
GENERATED = "<!-- Written by bin/generate from the program. Change the texts in src/collective/{source}. -->\n"

TYPE_NAMES = {"bool": "true or false", "str": "text", "int": "whole number", "datetime": "date and time, ISO 8601"}

COMMANDS_INTRODUCTION = """# Commands

`collective [--home DIR] COMMAND …`. Every command takes `--help`. Files are named by their path in the library
(`/media/movies/film.mkv`), followed by `@` and the owner's domain where two members use the same path. Sizes are
written as `500MB`, `20TB` or `4GiB`, durations as `90s`, `12h` or `30d`.

Output for people goes to stdout, notes and progress to stderr. With `--json` stdout is one JSON object; a command
that fails before it has a result prints none. Its keys, the options and the exit codes are a public interface: they
keep their names and meaning.

Names are bytes. A byte that is not UTF-8 is printed as `\\xe9`, which bash reads as `$'caf\\xe9'`. Listings
with `--json` have it as `\\udce9`, as Python's `os.fsdecode` does; reports such as `status` have the printed form.

| exit code | meaning |
|---|---|
"""

CONFIGURATION_INTRODUCTION = """# Configuration

A home works without any editing: `federation init` and `join` write its `config.json`. An option of the command line
overrides an environment variable, which overrides the file. `--config FILE` names another file. When they start,
mounts, `put` and `get` take `notify`, `trusted_domains`, and `prefer_local` with `fallback_enabled` from the file that
the coordinator was last started with, and from `config.json` where that file does not have them, has an empty
list, or cannot be read.

The files are JSON. Unknown keys are refused with the line they stand in; a key with `null` counts as not set, unless
its description gives `null` a meaning. A size is a number of bytes or a text such as `"20TB"`, a duration a number of
seconds or a text such as `"30s"`. `[]` after a key stands for each item of a list. The coordinator and the node
read their file when they start.
"""

OTHER_VARIABLES = (
    ("COLLECTIVE_HOME", "every command", "The home, like `--home`."),
    ("XDG_DATA_HOME", "every command", "Without a home named: the folder that holds `collective/`. Not used by root."),
    ("COLLECTIVE_DEBUG", "every command", "With any value: print where an unexpected error happened."),
    (
        "COLLECTIVE_CONTAINER",
        "every command",
        "Set by the image. Unless it is empty, a new home or storage folder has to lie on a volume.",
    ),
    ("TMPDIR", "`demo`", "Where the demo keeps its homes and film; it needs 2.5 GB."),
    (
        "AWS_ENDPOINT_URL",
        "`coordinator`, `node`",
        "Where the object store of an s3:// place answers. `AWS_ACCESS_KEY_ID` and others of S3 programs count too.",
    ),
)

FOUNDING = (
    "Where there is no home yet, a coordinator that is given both `FEDERATION_DOMAIN` and `MEMBER_DOMAIN` founds one."
    " With its storage in a bucket, which may be another home's, it asks for `federation init`."
)


def commands_page() -> str:
    """Every command that is not hidden, with its arguments and options."""
    context = click.Context(collective, info_name="collective", terminal_width=10_000, max_content_width=10_000)
    found = list(_commands(collective, context))
    page = [GENERATED.format(source="cli"), COMMANDS_INTRODUCTION]
    page += [f"| {code} | {meaning} |\n" for code, meaning in _exit_codes()]
    page += ["\n| command | |\n|---|---|\n"]
    for path, command, _ in found[1:]:
        if not isinstance(command, click.Group) or command.invoke_without_command:
            page.append(f"| [`{path}`](#{_anchor(path)}) | {_cell(_paragraphs(command)[0])} |\n")
    for path, command, own in found:
        page.append(f"\n## {path}\n\n")
        if not isinstance(command, click.Group) or command.invoke_without_command:
            arguments = [part.make_metavar(own) for part in command.params if isinstance(part, click.Argument)]
            page.append(f"    collective {' '.join(filter(None, [path, '[OPTIONS]', *arguments]))}\n\n")
        page.append("\n\n".join(_paragraphs(command)) + "\n")
        options = [part for part in command.params if isinstance(part, click.Option) and not part.hidden]
        if options:
            page.append("\n| option | default | |\n|---|---|---|\n")
            page += [_option_row(option, own) for option in options]
    return "".join(page)


def _commands(
    command: click.Command, context: click.Context, path: str = ""
) -> Iterator[tuple[str, click.Command, click.Context]]:
    yield path or "collective", command, context
    if isinstance(command, click.Group):
        for name in command.list_commands(context):
            inner = command.get_command(context, name)
            if inner is not None and not inner.hidden:
                yield from _commands(inner, click.Context(inner, context, info_name=name), f"{path} {name}".strip())


def _man_page() -> str:
    context = click.Context(collective, info_name="collective", terminal_width=10_000, max_content_width=10_000)
    variables = [(name, meaning) for name, _, meaning in OTHER_VARIABLES]
    return man_page(_commands(collective, context), _exit_codes(), variables)


def _exit_codes() -> list[tuple[int, str]]:
    others = {codes.exit_code for kind, codes in ERROR_CODES.items() if kind is not Unreachable}
    if others != {ERROR_CODES[Refused].exit_code}:
        raise SystemExit("the errors have other exit codes than this page knows: describe them in tools/reference.py")
    return [
        (0, "Done."),
        (ERROR_CODES[Refused].exit_code, "It failed; stderr says why and what to do."),
        (click.UsageError.exit_code, "The command line is wrong."),
        (
            ERROR_CODES[Unreachable].exit_code,
            "The home or member that is needed cannot be reached. Trying later may help.",
        ),
        (130, "Interrupted by Ctrl-C."),
    ]


def _paragraphs(command: click.Command) -> list[str]:
    return [" ".join(part.split()) for part in (command.help or "").split("\n\n") if part.strip()]


def _option_row(option: click.Option, context: click.Context) -> str:
    names = ", ".join(f"`{name}`" for name in (*option.opts, *option.secondary_opts))
    if isinstance(option.type, click.IntRange):
        names += " N"
    elif not option.is_flag:
        names += f" {_cell(option.make_metavar(context))}"
    default = "required" if option.required else option.get_help_extra(context).get("default", "")
    return f"| {names} | {default} | {_cell(option.help or '')}{_range(option.type)} |\n"


def _range(kind: object) -> str:
    if not isinstance(kind, click.IntRange) or not (kind.min or kind.max):
        return ""
    return f" From {kind.min}{f' to {kind.max}' if kind.max else ''}."


def _anchor(title: str) -> str:
    return title.lower().replace(" ", "-")


def _cell(text: str) -> str:
    return text.replace("|", "\\|")


def configuration_page() -> str:
    """Every key of both files and every environment variable."""
    page = [GENERATED.format(source="daemon/config.py"), CONFIGURATION_INTRODUCTION]
    for model, title in (
        (CoordinatorConfig, "A home: `config.json`"),
        (NodeConfig, "A separate storage node: `node.json`"),
    ):
        page.append(f"\n## {title}\n")
        for name, section in model.model_fields.items():
            inner = _model_in(section.annotation)
            if inner is None:
                raise SystemExit(f"{model.__name__}.{name} is no section: tools/reference.py cannot describe it")
            items = "[]" if get_origin(section.annotation) is tuple else ""
            page.append(f"\n### {name}\n\n{_first_paragraph(inner)}\n\n| key | type | default | |\n|---|---|---|---|\n")
            page += [f"| {' | '.join(row)} |\n" for row in _keys(inner, f"{name}{items}.")]
    page.append("\n## Environment variables\n\n" + FOUNDING + "\n\n| variable | read by | |\n|---|---|---|\n")
    page += [f"| `{name}` | {reader} | {meaning} |\n" for name, reader, meaning in OTHER_VARIABLES]
    for variables, reader in ((COORDINATOR_VARIABLES, "`coordinator`"), (NODE_VARIABLES, "`node`")):
        for variable in variables:
            what = "Adds a DataStore with this path to" if variable.adds else "Overrides"
            page.append(f"| `{variable.name}` | {reader} | {what} `{'.'.join(map(str, variable.path))}`. |\n")
    return "".join(page)


def _keys(model: type[BaseModel], prefix: str) -> Iterator[tuple[str, str, str, str]]:
    hints, docstrings = get_type_hints(model, include_extras=True), _docstrings(model)
    for name, field in model.model_fields.items():
        if name not in docstrings:
            raise SystemExit(f"{model.__name__}.{name} has no docstring, which the manual needs")
        yield f"`{prefix}{name}`", _cell(_type_words(hints[name])), _default(field), _cell(docstrings[name])
        if (inner := _model_in(field.annotation)) is not None:
            yield from _keys(inner, f"{prefix}{name}{'[]' if _is_list(field.annotation) else ''}.")


def _docstrings(model: type[BaseModel]) -> dict[str, str]:
    """By key. Not pydantic's `use_attribute_docstrings`, with which every process would parse the source."""
    (definition,) = ast.parse(inspect.getsource(model)).body
    found = {}
    for statements in pairwise(ast.iter_child_nodes(definition)):
        match statements:
            case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(value=ast.Constant(value=str(text))):
                found[name] = " ".join(text.split())
    return found


def _model_in(annotation: Any) -> type[BaseModel] | None:
    """The model that a field holds, or a list of."""
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        return annotation
    return next(filter(None, map(_model_in, get_args(annotation))), None)


def _is_list(annotation: Any) -> bool:
    return get_origin(annotation) is tuple or any(map(_is_list, get_args(annotation)))


def _first_paragraph(model: type[BaseModel]) -> str:
    return " ".join((model.__doc__ or "").partition("\n\n")[0].split())


def _type_words(hint: Any) -> str:
    """What people call the type: the text among its annotations, else the type's own name."""
    origin, arguments = get_origin(hint), get_args(hint)
    if origin is Annotated:
        named = next((note for note in arguments[1:] if isinstance(note, str)), None)
        return (named or _type_words(arguments[0])) + _bounds(arguments[1:])
    if origin in (Union, types.UnionType):
        return " or ".join("null" if part is type(None) else _type_words(part) for part in arguments)
    if origin is tuple:
        return f"list of {_plural(_type_words(arguments[0]))}"
    if origin is Literal:
        return ", ".join(f"`{value}`" for value in arguments if value)
    if origin is dict:
        return "texts by name"
    return "group of keys" if _model_in(hint) else TYPE_NAMES[hint.__name__]


def _plural(words: str) -> str:
    """Of a type's name; values to choose from stay as they are."""
    if words.startswith("`"):
        return words
    return "groups of keys" if words == "group of keys" else f"{words}{'es' if words.endswith('s') else 's'}"


def _bounds(notes: tuple[Any, ...]) -> str:
    limits = [limit for note in notes if isinstance(note, FieldInfo) for limit in note.metadata]
    lowest = next((limit.ge for limit in limits if isinstance(limit, annotated_types.Ge)), None)
    highest = next((limit.le for limit in limits if isinstance(limit, annotated_types.Le)), None)
    if highest is not None:
        return f", {lowest} to {highest}"
    return f", {lowest} or more" if lowest else ""


def _default(field: FieldInfo) -> str:
    if field.is_required():
        return "required"
    value = field.get_default(call_default_factory=True)
    if value is None:
        return "null"
    if isinstance(value, bool):
        return str(value).lower()
    return f"{value:g}" if isinstance(value, float) else str(value) if isinstance(value, int) else ""


def main() -> None:
    folder = Path(sys.argv[1]) if len(sys.argv) > 1 else PAGES
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "commands.md").write_text(commands_page(), encoding="utf-8")
    (folder / "collective.1").write_text(_man_page(), encoding="utf-8")
    (folder / "configuration.md").write_text(configuration_page(), encoding="utf-8")
    protocol = folder if len(sys.argv) > 1 else folder.parent / "protocol"
    (protocol / "callers.md").write_text(GENERATED.format(source="net/methods.py") + callers_page(), encoding="utf-8")


if __name__ == "__main__":
    main()
