"""How soon a reader asks the second holder, in virtual time, and what it reports when a holder fails."""

import asyncio
from unittest.mock import AsyncMock, Mock, patch

import pytest
from simulation.loop import VirtualLoop

from collective.core.errors import Unreachable
from collective.net.data.silence import Silence, TcpReport
from collective.transfer.content.hedging import HedgedRequest
from collective.transfer.content.holder import Holder
from collective.transfer.content.line_rate import LineRate
from collective.transfer.content.routes import NodeRoute
from collective.wire import control_pb2

ANSWER_SECONDS = 8.0


def read_seconds(sends_until: float, *, is_far: bool = True, round_trip_seconds: float = 0.04) -> float:
    """Of a read that carol would answer at once. alice's packets arrive until then, but no whole TLS record."""

    async def read() -> float:
        now, silence = asyncio.get_running_loop().time, Silence()
        began = now()

        def quiet_seconds(peer: str) -> float:
            sent_at = min(now(), began + sends_until)
            tcp = TcpReport(quiet_seconds=now() - sent_at, received_bytes=int((sent_at - began + 60) * 50_000))
            silence.note(now(), began - 60, tcp)
            return now() - silence.flowed_at

        async def ask(holder: Holder) -> None:
            await asyncio.sleep(ANSWER_SECONDS if holder.domain == "alice" else 0)

        pool = Mock(quiet_seconds=quiet_seconds, opened=lambda _: Mock(round_trip_seconds=round_trip_seconds))
        tracker = Mock(clock=Mock(monotonic=now), connections=pool, speeds=Mock(fastest_first=list))
        tracker.rate_of.return_value = LineRate() if is_far else None
        holders = [Holder(name, b"", b"", Mock(), pool, tracker.clock) for name in ("alice", "carol")]
        holders[0].expect_round_trip()
        assert await HedgedRequest(tracker, Mock(all=holders.copy), None).run(ask, AsyncMock()) is None
        return now() - began

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        return runner.run(read())


@pytest.mark.parametrize("dies_at", [-0.2, 0.05, 1.0, 5.0])
def test_a_distant_holder_is_overtaken_soon_after_its_last_packet(dies_at: float) -> None:
    assert 0.6 < read_seconds(dies_at) - dies_at < 0.8


def test_a_near_holder_and_one_that_was_dead_already_are_overtaken_sooner() -> None:
    assert read_seconds(60, is_far=False) == pytest.approx(0.3, abs=0.01)
    assert read_seconds(-10) == pytest.approx(0.3, abs=0.01)


def test_a_holder_whose_packets_arrive_is_waited_for() -> None:
    assert read_seconds(60) == pytest.approx(ANSWER_SECONDS, abs=0.01)


def test_a_first_read_has_time_for_the_handshakes_of_a_long_line() -> None:
    assert 4 * 0.2 < read_seconds(-10, round_trip_seconds=0.2) < 1.5


def test_a_request_ends_when_each_holder_has_failed_although_one_is_asked_again() -> None:
    async def ask(holder: Holder) -> None:
        asked.append(holder.domain)
        assert len(asked) <= 3
        await asyncio.sleep(1 if len(asked) == 1 else 10)
        raise Unreachable("no answer")

    asked: list[str] = []
    holders = [Mock(domain=name, patience_seconds=0.3) for name in ("alice", "carol")]
    request = HedgedRequest(Mock(rate_of=lambda _: None), Mock(all=holders.copy), None)
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        assert len(runner.run(request.run(ask, AsyncMock()))) == 2
    assert asked == ["alice", "carol", "alice"]


async def test_a_node_that_is_down_is_named_before_the_coordinator_that_waited_for_it() -> None:
    async def read(route: NodeRoute, *wanted: object) -> None:
        raise Unreachable(f"{route.node.address} did not answer")

    holder = Holder("alice", b"", b"", Mock(), Mock(), Mock(wall=float))
    nodes = [control_pb2.NodeLocation(address=address) for address in ("node-01@alice", "coord@alice")]
    holder.use(control_pb2.OpenVersionReply(nodes=nodes, expires_milliseconds=600_000))
    with patch.object(NodeRoute, "read", read), pytest.raises(Unreachable, match=r"^node-01@alice did not.*relaying"):
        await holder.read(b"", 0, b"", 0, 1, memoryview(b""), hashes=False)
