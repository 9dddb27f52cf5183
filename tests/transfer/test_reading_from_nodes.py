"""A holder with several disks: readers go straight to the node that has the chunks."""

import asyncio
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from support.nodes import CLOCK

from collective.core.errors import NotFound, Unreachable
from collective.core.layout import ChunkReference, encode_page
from collective.core.observe import SILENT
from collective.daemon.home_folder import HomeFolder
from collective.daemon.own_disks import LocalNodes, disk_reader, folder_id
from collective.transfer.api.federation import FederationService
from collective.transfer.content.holder import Holder
from collective.transfer.content.routes import NodeRoute
from collective.transfer.nodes import chunk_locator
from collective.transfer.nodes.chunk_locator import ChunkLocator
from collective.transfer.nodes.directory import NodeDirectory
from collective.wire import control_pb2, feed_pb2

AT = "@alice.media.collective"
CHUNK = ChunkReference(b"c" * 32, 1000)


@pytest.mark.parametrize(
    ("named", "closed", "expected"),
    [
        ("c", "", "c c"),
        ("", "", "a b c c"),  # an earlier release
        ("b", "", "b a c c"),  # it has moved since
        ("coord", "", "a b c c"),
        ("c", "c", "c coord c coord"),
        ("", "a", "a b c c"),
        ("c", "c coord", "c coord c coord"),
    ],
)
async def test_whom_two_reads_ask(named: str, closed: str, expected: str, monkeypatch: pytest.MonkeyPatch) -> None:
    asked = []

    async def read(route: NodeRoute, *wanted: object) -> tuple[int, int]:
        asked.append(name := route.node.address.removesuffix(AT))
        if name in closed.split():
            raise Unreachable("its port is closed")
        if name in ("a", "b"):
            raise NotFound("no such chunk")
        return 0, 1

    monkeypatch.setattr(NodeRoute, "read", read)
    nodes = [control_pb2.NodeLocation(address=name + AT) for name in ("a", "b", "c", "coord")]
    holder = Holder("alice", b"", b"", Mock(), Mock(), CLOCK)
    holder.use(control_pb2.OpenVersionReply(nodes=nodes, holding_node=named and named + AT, expires_milliseconds=2**50))
    for chunk_id in (b"first", b"second"):
        reading = holder.read(chunk_id, 0, b"", 0, 1, memoryview(b""), hashes=False)
        (result,) = await asyncio.gather(reading, return_exceptions=True)
        assert isinstance(result, Unreachable) if "coord" in closed else result == (0, 1)
    assert asked == expected.split()


def directory(*names: str) -> NodeDirectory:
    """Of nodes that do what their names say."""

    async def present_on(node, store_id, chunks):
        if node.address.local_part == "hangs":
            await asyncio.Event().wait()
        if node.address.local_part == "fails":
            raise Unreachable("it is off")
        return {CHUNK.id} if node.address.local_part == "holds" else set()

    nodes = NodeDirectory(Mock(), SILENT)
    nodes.client.present_on = AsyncMock(side_effect=present_on)
    for name in names:
        nodes.register(control_pb2.RegisterNodeRequest(federated_address=name + AT))
    return nodes


async def test_a_hung_node_delays_one_search(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chunk_locator, "ANSWER_SECONDS", 0.0)
    nodes = directory("hangs", "fails", "lacks", "holds")
    locator, found = ChunkLocator(nodes), {CHUNK.id: nodes.all()[-1]}
    assert [await locator.locate([CHUNK]) for _ in range(3)] == [{}, found, found]
    asked = [call.args[0].address.local_part for call in nodes.client.present_on.call_args_list]
    assert asked == ["hangs", "fails", "lacks", "holds", "holds"]


@pytest.mark.parametrize(("names", "named", "calls"), [("holds", "", 0), ("lacks holds", "holds" + AT, 2)])
async def test_a_ticket_names_one_of_several_nodes(names: str, named: str, calls: int) -> None:
    nodes = directory(*names.split())
    service = Mock(nodes=nodes, relay=Mock(locator=ChunkLocator(nodes)))
    reply = control_pb2.OpenVersionReply(layout=feed_pb2.Layout(pages=[b"name"]), pages=[encode_page([CHUNK])])
    ((_, beginning),) = await FederationService._locate(service, [control_pb2.OpenVersionReply(), reply])
    assert (reply.holding_node, beginning.node, nodes.client.present_on.call_count) == (named, nodes.all()[-1], calls)


def test_a_disk_is_read_directly_only_where_its_node_has_this_very_folder(tmp_path: Path) -> None:
    home, here = HomeFolder(tmp_path), folder_id(tmp_path)

    def folder_after(**fields: object) -> Path | None:
        request = control_pb2.RegisterNodeRequest(federated_address="b" + AT, storage_path=str(tmp_path), **fields)
        LocalNodes(home)._note(request)
        return disk_reader(home).folder_of("b")

    for other in (b"", b"another machine", folder_id(tmp_path.parent)):
        assert folder_after(folder_id=here) == tmp_path
        assert folder_after(folder_id=here, limits_reads=True) is None
        assert folder_after(folder_id=here) == tmp_path
        assert folder_after(folder_id=other) is None
