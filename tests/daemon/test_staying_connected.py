"""A mount keeps connections to the other homes, and knows from them which can be read from."""

import asyncio
from types import SimpleNamespace

import pytest
from support.clocks import ManualClock

from collective.core.errors import Unreachable
from collective.daemon.library_client import stay_connected
from collective.transfer.content.absences import Absences
from collective.wire import control_pb2

BOB = "bob.media.collective"


@pytest.mark.parametrize("nodes", [(), ("dead@bob.media.collective",), ("node-01@bob.media.collective",)])
async def test_a_home_is_back_when_its_disk_is(nodes: tuple[str, ...], monkeypatch: pytest.MonkeyPatch) -> None:
    """Its coordinator alone has no bytes: reads that wait for the disk would begin to wait anew again and again."""
    clock = ManualClock()
    absences = Absences(clock)
    absences.failed(BOB, Unreachable("away"))
    clock.advance(200)
    greeted = asyncio.Event()

    async def ping(*asked: object) -> control_pb2.PingReply:
        return control_pb2.PingReply(nodes=[control_pb2.NodeLocation(address=node) for node in nodes])

    async def dial(node: control_pb2.NodeLocation, turn: int) -> None:
        if node.address.startswith("dead"):
            raise Unreachable("nothing listens there")

    async def sleep(seconds: float) -> None:
        greeted.set()
        await asyncio.Event().wait()

    side = SimpleNamespace(
        fetcher=SimpleNamespace(tracker=SimpleNamespace(absences=absences), connections=SimpleNamespace(get=dial)),
        provider=SimpleNamespace(ping=ping, is_far=lambda domain: False),
        coordinators=SimpleNamespace(located=lambda domain, node: node),
        peer_directory=SimpleNamespace(domains=lambda: [BOB], endpoints=lambda domain: []),
        credentials=SimpleNamespace(identity=SimpleNamespace(member_domain="alice.media.collective")),
    )
    monkeypatch.setattr("collective.daemon.library_client.asyncio.sleep", sleep)
    staying = asyncio.create_task(stay_connected(side))  # type: ignore[arg-type]
    await asyncio.wait_for(greeted.wait(), 10)
    staying.cancel()
    assert absences.seconds([BOB]) == (0 if nodes == ("node-01@bob.media.collective",) else 200)
