"""Asking the owner of a DataStore for a name: only where that is quick, and never in the way of the change itself."""

from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any, cast

import pytest
from support.clocks import ManualClock

from collective.core.errors import CollectiveError, NotFound, Refused, Unreachable
from collective.core.observe import SILENT
from collective.daemon.mount.coordinator_client import CoordinatorClient
from collective.net.data.requests import DataReply
from collective.net.paths.table import PathTable
from collective.transfer.peers.client import PeerCalls
from collective.wire import feed_pb2, lane_pb2, submit_pb2

STORE = cast(Any, SimpleNamespace(feed_id=b"store", owner="alice.media.collective"))
OPERATION = feed_pb2.TreeOperation(create=feed_pb2.Create(parent=1, name=b"name"))


class Owner:
    """alice's coordinator, and the connections that lead to it."""

    def __init__(self) -> None:
        self.connected = True
        self.dials = 0
        self.answer: bool | CollectiveError = True
        self.taken = self.is_silent = self.is_closed = False
        self.is_of_today = True
        self.rests = lambda address, place: None  # nothing was dialled in vain
        self.asked: list[submit_pb2.ReserveNameRequest] = []
        places = [
            feed_pb2.Endpoint(grpc="10.0.0.1:8001", lane="10.0.0.1:8002"),
            feed_pb2.Endpoint(grpc="10.0.0.2:8001"),
        ]
        peer_directory = SimpleNamespace(endpoints=lambda domain: places)
        calls = PeerCalls(cast(Any, None), cast(Any, peer_directory), PathTable(ManualClock()), cast(Any, self))
        self.names = CoordinatorClient(cast(Any, SimpleNamespace(coordinators=calls)), 1, ManualClock(), SILENT)

    async def soon(
        self, address: str, places: Callable[[], Sequence[str]], patience_seconds: float, turn: object
    ) -> Owner | None:
        assert (address, places()[0]) == ("coord@alice.media.collective", "10.0.0.1:8002")
        assert not patience_seconds
        self.dials += not self.connected
        return self.opened(address)

    def opened(self, address: str) -> Owner | None:
        return self if self.connected else None

    def answers(self, method: int) -> bool:
        return self.is_of_today

    async def call(self, method: int, head: bytes, body: bytes, **limits: object) -> DataReply:
        assert method == lane_pb2.LANE_RESERVE_NAME
        self.asked.append(submit_pb2.ReserveNameRequest.FromString(body))
        if isinstance(self.answer, CollectiveError):
            raise self.answer
        return DataReply(
            submit_pb2.ReserveNameReply(granted=self.answer, taken=self.taken).SerializeToString(), memoryview(b"")
        )


async def test_the_owner_decides() -> None:
    owner = Owner()
    assert await owner.names.reserve_name(STORE, OPERATION)
    owner.answer = False
    assert not await owner.names.reserve_name(STORE, OPERATION)
    await owner.names.reserve_name(STORE, OPERATION, given_up=True)
    owner.taken = True
    with pytest.raises(FileExistsError):
        await owner.names.reserve_name(STORE, OPERATION)
    assert [one.given_up for one in owner.asked] == [False, False, True, False]
    assert {(one.store_id, one.operation.create.name) for one in owner.asked} == {(b"store", b"name")}


async def test_without_a_connection_nobody_is_asked() -> None:
    owner = Owner()
    owner.connected = False
    assert not await owner.names.reserve_name(STORE, OPERATION)
    assert not owner.asked


@pytest.mark.parametrize(("pause_seconds", "dials"), [(3600.0, 1), (0.0, 3)])
async def test_an_owner_who_is_away_is_dialled_once_per_pause(
    monkeypatch: pytest.MonkeyPatch, pause_seconds: float, dials: int
) -> None:
    monkeypatch.setattr("collective.transfer.peers.client.REDIAL_SECONDS", pause_seconds)
    owner = Owner()
    owner.connected = False
    for _ in range(3):
        assert not await owner.names.reserve_name(STORE, OPERATION)
    assert owner.dials == dials
    owner.connected = True
    assert await owner.names.reserve_name(STORE, OPERATION), "an open connection is used at once"


@pytest.mark.parametrize("failure", [Refused("no right"), Unreachable("silent"), NotFound("gone")])
async def test_a_failure_is_no_reservation(failure: CollectiveError) -> None:
    """And a home of a release that does not know the call is not asked."""
    owner = Owner()
    owner.answer = failure
    assert not await owner.names.reserve_name(STORE, OPERATION)
    owner.is_of_today = False
    assert not await owner.names.reserve_name(STORE, OPERATION)
    assert len(owner.asked) == 1
