"""Makes the manual page `collective(1)` from the command line itself. Source: man-pages(7), groff_man(7)."""

from collections.abc import Iterable, Iterator

import click

__all__ = ["man_page"]

GENERATED = '.\\" Written by bin/generate from the program. Change the texts in src/collective/cli.\n'


def man_page(
    commands: Iterable[tuple[str, click.Command, click.Context]],
    exit_codes: Iterable[tuple[int, str]],
    variables: Iterable[tuple[str, str]],
) -> str:
    """`commands`: path, command and context of each, the program itself first. `variables`: names and meanings."""
    (_, program, context), *others = commands
    lines = [
        GENERATED + '.TH COLLECTIVE 1 "" "Collective" "User Commands"',
        ".SH NAME",
        "collective \\- several homes, one library: federated storage for media servers and backups",
        ".SH SYNOPSIS",
        ".B collective",
        "[\\fB\\-\\-home\\fR \\fIDIR\\fR] \\fICOMMAND\\fR [\\fIOPTION\\fR]... [\\fIARGUMENT\\fR]...",
        ".SH DESCRIPTION",
        *_paragraphs(program),
        ".SH OPTIONS",
        *_options(program, context),
        ".SH COMMANDS",
    ]
    for path, command, own in others:
        if isinstance(command, click.Group) and not command.invoke_without_command:
            continue
        arguments = " ".join(part.make_metavar(own) for part in command.params if isinstance(part, click.Argument))
        lines += [f".SS {_text(f'collective {path} {arguments}'.strip())}", *_paragraphs(command)]
        lines += _options(command, own)
    lines.append(".SH EXIT STATUS")
    for code, meaning in exit_codes:
        lines += [".TP", f".B {code}", _text(meaning)]
    lines.append(".SH ENVIRONMENT")
    for name, meaning in variables:
        lines += [".TP", f".B {_text(name)}", _text(meaning.replace("`", ""))]
    lines += [
        ".SH FILES",
        ".TP",
        ".I ~/.local/share/collective",
        _text("The home: keys, database, configuration and data. For root: /var/lib/collective."),
    ]
    return "\n".join(lines) + "\n"


def _paragraphs(command: click.Command) -> Iterator[str]:
    for number, part in enumerate(filter(str.strip, (command.help or "").split("\n\n"))):
        if number:
            yield ".PP"
        yield _text(" ".join(part.replace("`", "").split()))


def _options(command: click.Command, context: click.Context) -> Iterator[str]:
    for option in command.params:
        if not isinstance(option, click.Option) or option.hidden:
            continue
        names = ", ".join(f"\\fB{_text(name)}\\fR" for name in (*option.opts, *option.secondary_opts))
        value = "" if option.is_flag else f" \\fI{_text(option.make_metavar(context))}\\fR"
        default = option.get_help_extra(context).get("default", "")
        yield ".TP"
        yield names + value
        yield _text((option.help or "").replace("`", "") + (f" Default: {default}." if default else ""))


def _text(text: str) -> str:
    """As roff shows it: nothing in it is a request or an escape, and hyphens can be copied."""
    escaped = text.replace("\\", "\\e").replace("-", "\\-")
    return f"\\&{escaped}" if escaped.startswith((".", "'")) else escaped
