"""What `node list`, `node drain` and `node remove` say of nodes that are away, and of the coordinator's own."""

from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from collective.cli import enroll, storage
from collective.core.errors import NotFound, Unreachable
from collective.daemon.home_folder import HomeFolder
from collective.health.node_findings import unregistered_findings
from collective.wire import admission_pb2, control_pb2

AWAY = [vars(finding) for finding in unregistered_findings(["node-02@alice.media.collective"], {})]


@pytest.fixture
def report(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    """Of a running coordinator with which no node has registered."""
    made: dict[str, Any] = {"running": True, "nodes": [], "findings": [], "notes": []}
    made["address"] = "coord@alice.media.collective"
    monkeypatch.setattr(storage, "current_folder", lambda: HomeFolder(tmp_path))
    monkeypatch.setattr(storage, "ask_report", lambda home: made)
    monkeypatch.setattr(storage, "call", lambda *arguments, **options: None)
    return made


@pytest.mark.parametrize("part", ["findings", "notes"])
def test_a_node_that_is_away_since_the_start_is_listed(part: str, report: dict[str, Any]) -> None:
    """It stands among the notes when it is not always on."""
    report[part] = AWAY
    listed = CliRunner().invoke(storage.list_command)
    assert listed.output == "  node-02  has not answered since the coordinator started\n"
    error = CliRunner().invoke(storage.remove, ["node-02"]).exception
    assert isinstance(error, NotFound)
    assert error.hint.endswith("collective enroll revoke node-02")


def test_no_node_is_denied_while_the_coordinator_is_stopped(report: dict[str, Any]) -> None:
    report["running"] = False
    error = CliRunner().invoke(storage.remove, ["node-02"]).exception
    assert isinstance(error, Unreachable)
    assert "the coordinator is not running" in error.message


@pytest.mark.usefixtures("report")
@pytest.mark.parametrize(("name", "last"), [("node-01", "enroll revoke node-01"), ("node-02", "node remove node-02")])
def test_drain_names_a_next_step_that_is_not_refused(name: str, last: str) -> None:
    assert CliRunner().invoke(storage.drain, [name]).output.endswith(f"collective {last}\n")


def test_a_node_with_unreadable_chunks_alone_does_not_look_empty(report: dict[str, Any]) -> None:
    node = {"address": "node-02@alice.media.collective", "storage_path": "/disk", "answers": True, "draining": True}
    report["nodes"] = [node | {"used_bytes": 0, "chunks": 2}]
    assert "being emptied, unreadable chunks left" in CliRunner().invoke(storage.list_command).output
    error = CliRunner().invoke(storage.remove, ["node-02"]).exception
    assert "still has unreadable chunks" in str(error)
    assert "node drain" not in str(error)


def test_broken_chunks_stay_while_their_use_is_unknown(report: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> None:
    report["nodes"] = [{"address": "node-02@alice.media.collective", "answers": True, "chunks": 0, "quarantined": 1}]
    unknown = control_pb2.RevokeMachineReply(unknown_reason="node-03 does not answer")
    monkeypatch.setattr(storage, "revoke_machine", lambda home, request: unknown)
    assert "node-03 does not answer" in str(CliRunner().invoke(storage.remove, ["node-02"]).exception)


def test_a_name_like_a_nodes_is_one_in_any_case(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(enroll, "call", lambda *arguments, **options: admission_pb2.CreateInviteReply())
    assert '"type": "node"' in CliRunner().invoke(enroll.token_command, ["--as", "Node-02", "--json"]).output


def test_a_node_is_found_by_its_name_in_any_case(report: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> None:
    report["nodes"] = [{"address": "node-02@alice.media.collective", "answers": True, "chunks": 0, "quarantined": 0}]
    for module in (storage, enroll):
        monkeypatch.setattr(module, "revoke_machine", lambda home, request: control_pb2.RevokeMachineReply())
    for command in (storage.drain, storage.remove, enroll.revoke_command):
        assert CliRunner().invoke(command, ["Node-02"]).output.startswith("node-02 is ")
