"""A group whose commands are imported when they are called, so that `--help` stays instant."""

import gc
import importlib

import click
from click.shell_completion import CompletionItem


class LazyGroup(click.Group):
    """`table`: name -> (`module:attribute` in this package, one-line help). A command without help is not listed."""

    def __init__(self, *, table: dict[str, tuple[str, str]], **settings: object) -> None:
        super().__init__(**settings)  # type: ignore[arg-type]  # click's own keywords, passed through
        self._table = table
        self._listed = {name: line for name, (_, line) in table.items() if line}
        self.commands = {name: click.Command(name) for name in self._listed}  # of which click suggests the nearest

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(self._listed)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in self._table:
            return None
        module, _, attribute = self._table[cmd_name][0].partition(":")
        gc.disable()  # imported objects are never garbage; scanning them takes a tenth of the start
        try:
            command: click.Command = getattr(importlib.import_module(f"collective.cli.{module}"), attribute)
        finally:
            gc.freeze()
            gc.enable()
        return command

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        """Complete from the table: importing every command would be too slow."""
        names = [CompletionItem(name, help=line) for name, line in self._listed.items() if name.startswith(incomplete)]
        return names + click.Command.shell_complete(self, ctx, incomplete)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Commands"):
            formatter.write_dl(list(self._listed.items()))
