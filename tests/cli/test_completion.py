"""The Tab key completes commands and options."""

import pytest
from click.shell_completion import BashComplete, get_completion_class
from click.testing import CliRunner

from collective.cli.completion import CORRECTIONS, VARIABLE
from collective.cli.main import collective


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_each_shell_has_its_script(shell: str) -> None:
    done = CliRunner().invoke(collective, ["completion", shell])
    assert done.exit_code == 0
    assert f"{VARIABLE}={shell}_complete" in done.output


def test_the_corrections_fit_the_scripts_of_click() -> None:
    assert all(
        old in get_completion_class(shell).source_template for shell in CORRECTIONS for old in CORRECTIONS[shell]
    )


@pytest.mark.parametrize(
    ("before", "typed", "found"),
    [([], "mou", "mount"), (["datastore"], "gr", "grant"), (["mount"], "--um", "--umask")],
)
def test_what_is_typed_is_completed(before: list[str], typed: str, found: str) -> None:
    """Commands, commands of groups, and options."""
    answers = BashComplete(collective, {}, "collective", VARIABLE).get_completions(before, typed)
    assert [answer.value for answer in answers] == [found]
