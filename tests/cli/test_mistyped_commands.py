"""What a person reads who mistypes a command."""

import contextlib
from functools import partial
from pathlib import Path

import pytest
from click.testing import CliRunner

from collective.cli.main import _own_home_around, collective, main
from collective.core.errors import Misconfigured


@pytest.mark.parametrize(
    ("typed", "meant"),
    [("statsu", "'status'"), ("federation ini", "one of: 'init', 'invite'"), ("datastore craete", "'create'")],
)
def test_the_nearest_command_is_named(typed: str, meant: str) -> None:
    result = CliRunner().invoke(collective, typed.split())
    assert result.exit_code == 2
    assert f"Did you mean {meant}" in result.output


def test_nothing_is_guessed_from_afar() -> None:
    assert "Did you mean" not in CliRunner().invoke(collective, ["xyzzy"]).output


def test_a_storage_node_before_it_is_enrolled(tmp_path: Path) -> None:
    """The remedy is the command to type where the coordinator is; under another name it says which one is right."""
    run = partial(CliRunner().invoke, collective, ["--home", str(tmp_path), "node", "--storage", "1GB"])
    missing = run().exception
    assert isinstance(missing, Misconfigured)
    assert "at the coordinator: collective enroll token --as node-02" in missing.hint
    (tmp_path / "node.json").write_text('{"node": {"address": "node-02@alice.media.collective"}}')
    other = run(env={"NODE_ADDRESS": "node-03@alice.media.collective"}).exception
    assert isinstance(other, Misconfigured)
    assert other.message == "this machine is enrolled as node-02@alice.media.collective, not as node-03"


def test_a_client_does_not_start_as_a_storage_node(tmp_path: Path) -> None:
    (tmp_path / "client").write_text("ssd\n")
    words = ["--home", str(tmp_path), "node", "--name", "ssd", "--storage", "1GB"]
    assert "--type node" in CliRunner().invoke(collective, words).exception.hint


def test_an_invite_before_the_coordinator_runs(tmp_path: Path) -> None:
    """It is made, and cannot be used yet."""
    home = ["--home", str(tmp_path / "home")]
    made = ["federation", "init", "--domain", "media.collective", "--member", "alice", "--no-datastores"]
    assert CliRunner().invoke(collective, [*home, *made]).exit_code == 0
    result = CliRunner().invoke(collective, [*home, "federation", "invite", "create"])
    assert f"and none does: collective --home {tmp_path}/home coordinator --federation --storage 1TB" in result.output


def test_the_home_around_a_file_that_another_user_made(tmp_path: Path) -> None:
    """As a command with sudo leaves it: the message says how to take the files back, and in no other folder."""
    (tmp_path / "home" / "identity").mkdir(parents=True)
    assert _own_home_around(str(tmp_path / "home" / "heads" / "one")) == str(tmp_path / "home")
    assert _own_home_around(str(tmp_path / "elsewhere" / "one")) == _own_home_around(None) == ""


def test_a_remedy_says_that_it_needs_the_home_that_was_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def stderr_of(name: str, *words: str) -> str:
        with contextlib.suppress(SystemExit):
            main(["--home", str(tmp_path / name), *words])
        return capsys.readouterr().err

    monkeypatch.setenv("COLLECTIVE_HOME", str(tmp_path / "alice"))
    stderr_of("bob", "federation", "init", "--domain", "bob.lan", "--member", "bob")
    assert "needs --home" not in stderr_of("bob", "versions", "/media/none"), "there is no other home"
    stderr_of("alice", "federation", "init", "--domain", "alice.lan", "--member", "alice")
    assert f"needs --home {tmp_path / 'bob'};" in stderr_of("bob", "versions", "/media/none")
    assert "needs --home" not in stderr_of("alice", "versions", "/media/none")
    assert "needs --home" not in stderr_of("bob", "doctor"), "the start line has it"
