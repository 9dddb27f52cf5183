"""Founding and joining with files that are wrong, or options at the wrong step."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner
from support.memory import tmp_path as tmp_path

from collective.cli.founding import next_start
from collective.cli.main import collective
from collective.core.errors import Corrupt, Misconfigured
from collective.daemon.home import Home
from collective.wire import admission_pb2

INIT = "federation init --domain media.collective --member alice --endpoint none"


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def type_at(home: str, line: str) -> str:
    result = CliRunner().invoke(collective, ["--home", home, *line.split()], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.output


@pytest.mark.parametrize("line", [INIT, "federation join --request request --member bob"])
def test_a_prepared_configuration_is_checked_first(line: str) -> None:
    """The line in the message is that of the owner's file, and the same command works after the correction."""
    home = Home(Path("home"))
    home.path.mkdir(0o700)
    home.config_path.write_text('{"netwrk": {"mdns": false}}')
    with pytest.raises(Misconfigured, match="line 1: netwrk"):
        type_at("home", line)
    home.config_path.write_text('{"network": {"mdns": false}}')
    type_at("home", line)
    assert home.config().network.mdns is False


def test_a_root_of_another_federation_founds_nothing() -> None:
    type_at("alice", "federation ca init --domain other.collective --out ca")
    with pytest.raises(Misconfigured, match=r"--domain other\.collective"):
        type_at("alice", f"{INIT} --root ca")
    assert "alice@other.collective" in type_at("alice", f"{INIT} --root ca --domain other.collective")


def test_an_empty_request_admits_nobody() -> None:
    """As a failed copy leaves it. With a key made here, the name would be taken for good."""
    type_at("alice", INIT)
    Path("request").touch()
    with pytest.raises(Corrupt, match="request is empty"):
        type_at("alice", "federation bundle --request request --member bob --out bundle")
    assert "bob" not in type_at("alice", "federation members")


def test_addresses_given_with_the_request_are_kept() -> None:
    type_at("alice", INIT)
    type_at("bob", "federation join --request request --member bob --endpoint lan:127.0.0.1:8011")
    type_at("alice", "federation bundle --request request --out bundle")
    assert "--listen 0.0.0.0:8011" in type_at("bob", "federation join --bundle bundle")


def test_options_without_effect_are_named() -> None:
    assert "--endpoint none has no effect" in type_at("alice", f"{INIT} --endpoint lan:127.0.0.1:8011")
    type_at("alice", "federation bundle --member dora --out bundle")
    said = type_at("dora", "federation join --bundle bundle --member doris --via 127.0.0.1:1 --endpoint none")
    assert [line.split()[1] for line in said.splitlines() if "has no effect" in line] == ["--via", "--member"]


def test_an_invite_says_whom_it_is_for_and_what_may_be_a_mistake() -> None:
    type_at("alice", INIT)
    create, doubts = "federation invite create", ("is the name right?", "only the last --for", "needs WRITE too")
    said = type_at("alice", f"{create} --for erin --for carol@medai.collective --datastores /media:delete")
    assert "Good for carol@medai.collective until" in said
    assert all(doubt in said for doubt in doubts)
    said = type_at("alice", f"{create} --for carol --datastores /media:write+delete")
    assert not any(doubt in said for doubt in doubts)


def test_an_invite_is_revoked_as_it_was_sent() -> None:
    type_at("alice", INIT)
    code = json.loads(type_at("alice", "federation invite create --json").splitlines()[-1])["code"]
    assert "is revoked" in type_at("alice", f"federation invite revoke {code}@127.0.0.1:8002")


def test_a_recovery_code_can_be_pasted_into_a_shell(monkeypatch: pytest.MonkeyPatch) -> None:
    """zsh takes the brackets of an IPv6 address for a pattern."""
    reply = admission_pb2.CreateInviteReply(code="CODE", places=["[::1]:8002"])
    monkeypatch.setattr("collective.cli.recovery.call", lambda *arguments, **named: reply)
    assert "recover --code 'CODE@[::1]:8002'" in type_at("alice", "recovery allow bob")


@pytest.mark.parametrize(("listen", "start_line"), [("127.0.0.1:8011", ""), ("", "sudo systemctl start collective")])
def test_the_start_line_leaves_a_configured_address_and_a_service_alone(listen: str, start_line: str) -> None:
    """A recovered home keeps both."""
    home = Home(Path("home"))
    home.path.mkdir(0o700)
    settings = {"network": {"endpoints": ["lan:127.0.0.1:8011"]}, "coordinator": {"listen": listen}}
    home.config_path.write_text(json.dumps(settings))
    home.note_start(start_line)
    assert "--listen" not in next_start(home)
