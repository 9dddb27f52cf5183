"""How long a home waits for a node that its member record names."""

from contextlib import nullcontext
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from support.clocks import ManualClock
from support.memory import tmp_path as tmp_path

from collective.catalog.retention.running_time import note_running
from collective.core.errors import Misconfigured, Refused, Unreachable
from collective.core.observe import SILENT
from collective.daemon.coordinator.context import open_context
from collective.daemon.coordinator.maintenance import Maintenance
from collective.daemon.coordinator.wiring import CoordinatorServices
from collective.daemon.founding import Reachability, found_home
from collective.daemon.home import Home
from collective.health.node_findings import node_findings
from collective.transfer.nodes.absent_nodes import nodes_on_record
from collective.transfer.nodes.directory import NodeDirectory
from collective.wire import control_pb2, feed_pb2, lane_pb2

NODE = "node-02@alice.media.collective"


@pytest.mark.long
@pytest.mark.parametrize("may_be_off", [False, True])
async def test_a_home_that_is_off_every_night_stops_waiting_for_a_dead_node(tmp_path: Path, may_be_off: bool) -> None:
    """The day of running begins anew whenever the node has registered."""
    home, clock = Home(tmp_path / "alice"), ManualClock()
    found_home(home, clock, "media.collective", "alice.media.collective", Reachability([]), ())
    if may_be_off:
        home.config_path.write_text('{"alerts": {"not_always_on": ["node-02"]}}')
    on_record = []
    for registers in (True, False, True, False, False):
        with home.locked():
            parts = CoordinatorServices(context := open_context(home, clock, SILENT))
            maintenance = Maintenance(context, Mock(), AsyncMock())
            await maintenance.begin()
            if registers:
                await register(context.nodes)
            note_running(context.catalog.writer, 16 * 3600)
            await maintenance._update_member_record()
            on_record.append(NODE in nodes_on_record(context.catalog.reader))
            await parts.close()
    assert on_record == [True, True, True, True, may_be_off]


async def register(nodes: NodeDirectory, *, works: bool = True) -> None:
    error = Misconfigured("the disk is not mounted any more", "mount it")
    nodes.client.call = AsyncMock(return_value=lane_pb2.NodeStatusReply(), side_effect=None if works else error)
    nodes.register(control_pb2.RegisterNodeRequest(federated_address=NODE))
    await nodes.refresh()


async def test_a_lowered_pledge_lowers_the_free_space_at_once(tmp_path: Path) -> None:
    """Only space that is missing with a node is waited for."""
    home, clock = Home(tmp_path / "alice"), ManualClock()
    found_home(home, clock, "media.collective", "alice.media.collective", Reachability([]), ())
    with home.locked():
        parts = CoordinatorServices(context := open_context(home, clock, SILENT))
        maintenance = Maintenance(context, Mock(), AsyncMock())
        published = feed_pb2.Card(pledge_bytes=10**12, free_bytes=10**12)
        assert maintenance._free_bytes(published, 10**12) == 10**12
        assert maintenance._free_bytes(published, 10**9) == 10**9
        await parts.close()


async def test_a_running_node_is_given_up_while_its_disk_is_dead(tmp_path: Path) -> None:
    home, clock = Home(tmp_path / "alice"), ManualClock()
    found_home(home, clock, "media.collective", "alice.media.collective", Reachability([]), ())
    with home.locked():
        parts = CoordinatorServices(context := open_context(home, clock, SILENT))
        maintenance, context.nodes.on_possible_loss = Maintenance(context, Mock(), AsyncMock()), Mock()
        on_record, problems = [], []
        for works in (True, False, False, False, False, True):
            await register(context.nodes, works=works)
            note_running(context.catalog.writer, 16 * 3600)
            await maintenance._update_member_record()
            on_record.append(NODE in nodes_on_record(context.catalog.reader))
            problems.append(NODE in context.nodes.problems())
        assert on_record == [True, True, True, False, False, True]
        assert problems == [not one for one in on_record]
        context.nodes.on_possible_loss.assert_called_once()
        await parts.close()


@pytest.mark.parametrize("returns", [False, True])
async def test_a_node_that_was_given_up_is_known_until_it_returns_or_is_revoked(tmp_path: Path, returns: bool) -> None:
    home, clock = Home(tmp_path / "alice"), ManualClock()
    found_home(home, clock, "media.collective", "alice.media.collective", Reachability([]), ())
    known = []
    for start in range(5):
        with home.locked():
            parts = CoordinatorServices(context := open_context(home, clock, SILENT))
            maintenance = Maintenance(context, Mock(), AsyncMock())
            await maintenance.begin()
            if start == 0 or (start == 3 and returns):
                await register(context.nodes)
            elif start == 3:
                await parts.storage.withdrawal.withdraw(NODE)
            note_running(context.catalog.writer, 25 * 3600 if start == 1 else 0)
            if returns or start != 3:  # a revocation counts at once
                await maintenance._update_member_record()
            known.append((parts.storage.withdrawal.is_node(NODE), NODE in context.nodes.given_up))
            await parts.close()
    assert known == [(True, False), (True, True), (True, True), (returns, False), (returns, False)]


async def test_a_node_with_an_expired_certificate_counts_as_away(tmp_path: Path) -> None:
    """A mount takes a refusal for final, and would keep its file unsent until it is mounted again."""
    home, clock = Home(tmp_path / "alice"), ManualClock()
    found_home(home, clock, "media.collective", "alice.media.collective", Reachability([]), ())
    with home.locked():
        parts = CoordinatorServices(context := open_context(home, clock, SILENT))
        context.nodes.client._dial = AsyncMock(side_effect=Refused("it shows a certificate that has ended"))
        endpoints = [feed_pb2.Endpoint(type="lan", lane="192.0.2.1:8003")]
        context.nodes.register(control_pb2.RegisterNodeRequest(federated_address=NODE, endpoints=endpoints))
        assert await context.nodes.holding_now(b"", [(b"chunk", 1)]) == {}
        with pytest.raises(Unreachable, match="has ended"):
            await context.nodes.holding(b"", [(b"chunk", 1)])
        await context.nodes.refresh()
        (finding,) = node_findings(context.nodes.all(), {}, "", ("", ""))
        assert "has ended" in finding.message
        await parts.close()


def node_request(instance_id: bytes, port: int) -> control_pb2.RegisterNodeRequest:
    endpoints = [feed_pb2.Endpoint(type="lan", lane=f"192.0.2.1:{port}")]
    return control_pb2.RegisterNodeRequest(federated_address=NODE, endpoints=endpoints, instance_id=instance_id)


@pytest.mark.parametrize(
    ("at_old_place", "is_refused"),
    [
        (b"first", True),
        (Misconfigured("its disk hangs"), True),
        (b"second", False),
        (Unreachable("nothing listens"), False),
    ],
    ids=["a copy", "a copy of a failing one", "two addresses", "moved"],
)
async def test_a_copy_of_a_running_node_is_refused(at_old_place: bytes | Exception, is_refused: bool) -> None:
    nodes = NodeDirectory(Mock(), observer := Mock())
    nodes.register(node_request(b"first", 8003))
    answer = lane_pb2.NodeStatusReply(instance_id=at_old_place) if isinstance(at_old_place, bytes) else at_old_place
    nodes.client.call = AsyncMock(side_effect=[answer, Unreachable("it restarts")])
    await nodes.check_no_duplicate(node_request(b"restarted", 8003))
    for _ in range(2):
        with pytest.raises(Refused, match="registered already") if is_refused else nullcontext():
            await nodes.check_no_duplicate(node_request(b"second", 8005))
    assert observer.warning.call_count == is_refused
    kinds = [finding.kind for finding in node_findings(nodes.all(), {}, "", ("", ""))]
    assert ("node-duplicate" in kinds) == is_refused


async def test_a_refused_node_is_admitted_once_the_first_is_given_up() -> None:
    nodes = NodeDirectory(Mock(), Mock())
    nodes.register(node_request(b"first", 8003))
    nodes.client.call = AsyncMock(side_effect=Misconfigured("its disk hangs"))
    await nodes.check_no_duplicate(node_request(b"first", 8004))  # its own second address
    with pytest.raises(Refused):
        await nodes.check_no_duplicate(node_request(b"second", 8005))
    nodes.client.call.side_effect = Unreachable("switched off")
    await nodes.refresh()
    nodes.give_up(NODE)
    await nodes.check_no_duplicate(node_request(b"second", 8005))
