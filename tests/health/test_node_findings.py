"""What `status` says of a storage node."""

from typing import Any
from unittest.mock import Mock

import pytest

from collective.core.address import parse_address
from collective.health import report
from collective.health.finding import CHECKING
from collective.health.node_findings import node_findings
from collective.transfer.nodes.directory import NodeDirectory
from collective.transfer.nodes.record import EmbeddedNode, NodeRecord
from collective.wire import control_pb2, lane_pb2

OFFERED = 10**12


def remedies(capacity_bytes: int, free_bytes: int) -> list[str]:
    status = lane_pb2.NodeStatusReply(capacity_bytes=capacity_bytes, free_bytes=free_bytes, reserve_bytes=5 * 10**9)
    node = NodeRecord(parse_address("node-01@alice.media.collective"), OFFERED, {}, [], [], status=status)
    return [found.mend for found in node_findings([node], {}, "", ("", ""))]


def test_a_disk_without_room_is_told_before_the_first_file() -> None:
    """Where the reserve is all that is free, the node can store nothing at all, and `--storage` does not help."""
    assert remedies(OFFERED, OFFERED) == []
    (mend,) = remedies(0, 0)
    assert mend.endswith("its disk is smaller than --storage says, and the last 5.00 GB of it stay free")
    (mend,) = remedies(OFFERED, 1)
    assert "disk" not in mend


def test_a_disk_error_comes_with_the_remedy_for_its_cause() -> None:
    """Chunks that were copied as root need no new disk."""
    status = lane_pb2.NodeStatusReply(free_bytes=OFFERED, disk_errors=1, last_disk_hint="sudo chown -R")
    node = NodeRecord(parse_address("node-01@alice.media.collective"), OFFERED, {}, [], [], status=status)
    (found,) = node_findings([node], {}, "", ("", ""))
    assert "sudo chown -R" in found.mend


def test_a_node_that_cannot_start_says_why() -> None:
    (found,) = node_findings([], {}, "/home/node.log", ("no disk", "mount it"))
    assert (found.message, found.mend) == ("the storage node has not started yet: no disk", "mount it")
    (found,) = node_findings([], {}, "/home/node.log", ("", ""))
    assert "/home/node.log" in found.mend


def test_so_it_does_while_another_node_works() -> None:
    status = lane_pb2.NodeStatusReply(capacity_bytes=OFFERED, free_bytes=OFFERED)
    other = NodeRecord(parse_address("node-02@alice.media.collective"), OFFERED, {}, [], [], status=status)
    (found,) = node_findings([other], {}, "/home/node.log", ("no disk", "mount it"))
    assert (found.message, found.mend) == ("node-01 has not started yet: no disk", "mount it")


def test_a_read_only_node_that_is_being_emptied_is_not_to_be_drained_again() -> None:
    status, address = lane_pb2.NodeStatusReply(is_read_only=True), "node-02@alice.media.collective"
    node = NodeRecord(parse_address(address), OFFERED, {}, [], [], status=status)
    (found,) = node_findings([node], {}, "", ("", ""))
    assert found.mend.endswith("collective node drain node-02")
    (found,) = node_findings([node], {address: None}, "", ("", ""))
    assert "drain" not in found.mend


@pytest.mark.parametrize(("seconds", "kinds"), [(1, [CHECKING]), (60, ["node-down", "node-down"])])
def test_nodes_have_a_moment_to_register(monkeypatch: pytest.MonkeyPatch, seconds: int, kinds: list[str]) -> None:
    """The coordinator is ready with node-03; a script asks at once."""
    first, second, third = (f"node-0{number}@alice.media.collective" for number in (1, 2, 3))
    monkeypatch.setattr(report, "unregistered_nodes", lambda reader, nodes: {first, second})
    monkeypatch.setattr(report, "storage_note", lambda *unused: ())
    nodes = Mock(embedded=EmbeddedNode(first, log="/home/node.log"), draining={})
    service = Mock(nodes=nodes, started_at=0, catalog=Mock(clock=Mock(monotonic=lambda: seconds)))
    status = lane_pb2.NodeStatusReply(capacity_bytes=OFFERED, free_bytes=OFFERED)
    there = NodeRecord(parse_address(third), OFFERED, {}, [], [], status=status)
    service.nodes.start_problems, service.nodes.given_up, service.nodes.problems = {}, set(), dict
    assert [found.kind for found in report.StatusService._node_findings(service, [there])] == kinds


def test_a_silent_node_is_named_with_the_address_that_is_dialled() -> None:
    node = NodeRecord(parse_address("node-02@alice.media.collective"), OFFERED, {}, [], ["127.0.0.1:8003"])
    (found,) = node_findings([node], {}, "", ("", ""))
    assert "--lane or a firewall keeps this machine from 127.0.0.1:8003, or its disk hangs" in found.mend


@pytest.mark.parametrize(
    ("capacity_bytes", "lacks_inodes", "causes"),
    [(OFFERED, False, []), (1, False, ["snapshot"]), (1, True, ["inodes"])],
)
def test_a_full_home_names_the_causes_that_can_apply(
    capacity_bytes: int, lacks_inodes: bool, causes: list[str]
) -> None:
    nodes = NodeDirectory(Mock(), Mock())
    request = control_pb2.RegisterNodeRequest(federated_address="node-01@alice.media.collective", capacity=OFFERED)
    nodes.register(request).status = lane_pb2.NodeStatusReply(capacity_bytes=capacity_bytes, lacks_inodes=lacks_inodes)
    assert [cause for cause in ("snapshot", "inodes") if cause in nodes._full(1, 0).hint] == causes


@pytest.mark.parametrize(
    ("other", "is_draining", "severity"),
    [
        ({}, False, "note"),
        ({}, True, "warning"),
        ({"free_bytes": 1}, False, "warning"),
        ({"free_bytes": OFFERED // 40, "capacity_bytes": OFFERED // 40}, False, "warning"),
        ({"is_read_only": True}, False, "warning"),
        ({"lacks_inodes": True}, False, "warning"),
    ],
)
def test_a_full_node_is_no_problem_while_another_has_room(
    other: dict[str, Any], is_draining: bool, severity: str
) -> None:
    names = [f"node-0{number}@alice.media.collective" for number in (1, 2)]
    nodes = [NodeRecord(parse_address(name), OFFERED, {}, [], []) for name in names]
    nodes[0].status = lane_pb2.NodeStatusReply(capacity_bytes=OFFERED)
    nodes[1].status = lane_pb2.NodeStatusReply(**{"capacity_bytes": OFFERED, "free_bytes": OFFERED, **other})
    found, *_ = node_findings(nodes, {names[1]: None} if is_draining else {}, "", ("", ""))
    assert (found.kind, found.subject, found.severity) == ("disk-full", names[0], severity)
