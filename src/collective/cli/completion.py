"""`completion`: the script that lets a shell complete commands and options."""

import click
from click.shell_completion import get_completion_class

from collective.cli.printing import say_lines

VARIABLE = "_COLLECTIVE_COMPLETE"  # which click derives from the program's name
CORRECTIONS = {  # of click's scripts
    "zsh": {  # it replaces all of `--option=value` by the value, and presumes `compinit`
        "    for type key": "    compset -P '--*='\n    for type key",
        " -U": "",
        "    compdef ": "    (( $+functions[compdef] )) || { autoload -Uz compinit && compinit }\n    compdef ",
    },
    "fish": {'string split ","': 'string split -m 1 ","'},  # it cuts descriptions at their first comma
}


@click.command()
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
@click.pass_context
def completion(context: click.Context, shell: str) -> None:
    """Print the script that completes commands and options with the Tab key.

    For this terminal: `eval "$(collective completion bash)"`. For good, put that line into ~/.bashrc or ~/.zshrc; in
    fish: `collective completion fish > ~/.config/fish/completions/collective.fish`.
    """
    kind = get_completion_class(shell)
    assert kind is not None
    script = kind(context.find_root().command, {}, "collective", VARIABLE).source()
    for old, new in CORRECTIONS.get(shell, {}).items():
        script = script.replace(old, new)
    say_lines(script.split("\n"))
