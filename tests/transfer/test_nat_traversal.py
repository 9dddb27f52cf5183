"""Which indirect path a new connection takes, and how soon, in virtual time."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterator
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from simulation.loop import VirtualLoop

from collective.core.address import FederatedAddress
from collective.core.errors import Unreachable
from collective.core.observe import SILENT
from collective.net.data.requests import DataReply
from collective.net.paths.connector import Connector
from collective.transfer.peers import nat_traversal, reverse_client
from collective.wire import lane_pb2

BOB = FederatedAddress("coord", "bob.media.collective")
RELAY, PUNCHED = "203.0.113.1:8001", "203.0.113.2:40000"


def gives(result: object, seconds: float = 0.1) -> Callable[..., Awaitable[object]]:
    async def answer(*arguments: object, **named: object) -> object:
        await asyncio.sleep(seconds)
        if result is None:
            raise Unreachable("no answer")
        return result

    return answer


class Carol:
    """She waits at alice, who can introduce bob and forward to him."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop, self.connector, clock = loop, Connector(), Mock(monotonic=loop.time)
        self.client: Any = reverse_client.ReverseClient(Mock(), dict, {}, Mock(), clock, SILENT)
        self.client.forward_to = gives(Mock(kind="forwarded"))
        self.client.waited_at = {"alice": RELAY}
        self.to_bob: list[Any] = []
        self.wait_at("alice")
        server = Mock(has=lambda member: False, open=gives(None, 0))
        self.traversal = nat_traversal.NatTraversal(
            self.connector, server, self.client, lambda member: self.to_bob, clock
        )

    def wait_at(self, member: str, fails_after_seconds: float = 0.0) -> None:
        call = gives(None, fails_after_seconds) if fails_after_seconds else gives(DataReply(b"", memoryview(b"")))
        self.client._connections[member] = Mock(connection=Mock(is_closed=False, call=call))

    def open(self, *kinds: str, within_seconds: float = 2.0) -> set[str]:
        """All at once; the paths that they took."""

        async def one(kind: str) -> str:
            with contextlib.suppress(Unreachable, TimeoutError):
                opened: Any = await asyncio.wait_for(self.connector.open(BOB, f"{kind}/data"), within_seconds)
                return str(opened.kind)
            return "none"

        return {self.loop.run_until_complete(task) for task in [self.loop.create_task(one(kind)) for kind in kinds]}

    def pass_time(self, seconds: float) -> None:
        self.loop.run_until_complete(asyncio.sleep(seconds))


@pytest.fixture
def carol(monkeypatch: pytest.MonkeyPatch) -> Iterator[Carol]:
    monkeypatch.setattr(reverse_client, "_connect", AsyncMock())
    monkeypatch.setattr(reverse_client, "_punch", gives(Mock(kind="both-dial")))
    monkeypatch.setattr(nat_traversal, "punch_hole", gives(Mock(kind="alone")))
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        yield Carol(runner.get_loop())


def test_measuring_all_paths_does_not_worsen_the_next_connection(carol: Carol) -> None:
    assert carol.open("both-dial", "forwarded") == {"both-dial", "forwarded"}
    assert carol.open("line") == {"both-dial"}


def test_a_home_that_was_off_for_long_is_soon_reached_directly(carol: Carol) -> None:
    carol.wait_at("alice", fails_after_seconds=0.1)
    carol.client.forward_to = gives(None)
    for _ in range(60):
        assert carol.open("line") == {"none"}
        carol.pass_time(10)
    carol.wait_at("alice")
    assert carol.open("line") == {"both-dial"}


def test_a_home_that_has_connected_again_is_dialled_at_once(carol: Carol) -> None:
    carol.wait_at("alice", fails_after_seconds=0.1)
    assert carol.open("both-dial") == {"none"}
    carol.wait_at("alice")
    assert carol.open("both-dial") == {"none"}
    carol.to_bob.append(Mock(peer_place=RELAY))
    assert carol.open("both-dial") == {"both-dial"}


def test_connections_that_are_slow_together_count_once(carol: Carol) -> None:
    carol.wait_at("alice", fails_after_seconds=3)
    assert carol.open(*["line"] * 9) == {"forwarded"}
    carol.wait_at("alice")
    carol.pass_time(3)
    assert carol.open("line") == {"both-dial"}


def test_hole_punching_is_skipped_only_while_forwarding_works(carol: Carol) -> None:
    carol.wait_at("alice", fails_after_seconds=3)
    for _ in range(10):
        carol.pass_time(601)
        carol.open("line")
    carol.wait_at("alice")
    carol.pass_time(300)
    assert carol.open("line", within_seconds=0.2) == {"forwarded"}
    carol.client.forward_to = gives(None)
    carol.open("line")
    assert carol.open("line") == {"both-dial"}


def test_a_silent_third_home_does_not_hold_up_a_fourth(carol: Carol) -> None:
    carol.wait_at("alice", fails_after_seconds=12)
    carol.wait_at("dave")
    assert carol.open("line") == {"both-dial"}


@pytest.mark.parametrize("seconds", [pytest.param(12, id="silent"), pytest.param(0.1, id="without bob")])
@pytest.mark.parametrize(("place", "path"), [(PUNCHED, "alone"), (RELAY, "none")])
def test_a_punched_connection_replaces_a_third_home(carol: Carol, seconds: float, place: str, path: str) -> None:
    reply = DataReply(lane_pb2.PunchReply(source_port=5000).SerializeToString(), memoryview(b""))
    carol.to_bob.append(Mock(peer_place=place, call=gives(reply)))
    carol.wait_at("alice", fails_after_seconds=seconds)
    assert carol.open("both-dial") == {path}


def test_connections_through_a_removed_home_end_when_they_have_carried_the_removal(carol: Carol) -> None:
    carol.to_bob += (forwarded := Mock(peer_place=RELAY)), (punched := Mock(peer_place=PUNCHED))
    carol.loop.call_soon(carol.traversal.end_forwarded, {"alice"}, [BOB.domain])
    carol.pass_time(30)
    forwarded.abort.assert_not_called()
    carol.pass_time(10)
    forwarded.abort.assert_called_once()
    punched.abort.assert_not_called()
