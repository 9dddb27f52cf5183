"""Calls of another member's coordinator: by data connection where there is one, else by gRPC."""

import asyncio
from collections import Counter
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock

import pytest
from support.clocks import ManualClock

from collective.core.address import FederatedAddress
from collective.core.errors import CollectiveError, Refused, Unreachable
from collective.daemon.coordinator.inbound_paths import InboundPaths
from collective.identity import ComponentKind
from collective.net.calls import FOLLOW, SUBMIT
from collective.net.data.requests import DataReply
from collective.net.data.responses import DataCaller
from collective.net.paths.table import PathTable
from collective.transfer.api.data_calls import data_calls
from collective.transfer.api.federation import for_member
from collective.transfer.peers.client import PeerCalls
from collective.transfer.peers.connection_pool import ConnectionPool
from collective.wire import feed_pb2, submit_pb2

ALICE, BOB = "alice.media.collective", "bob.media.collective"
PLACES = [
    feed_pb2.Endpoint(type="lan", grpc="192.168.1.10:8001", lane="192.168.1.10:8002"),
    feed_pb2.Endpoint(type="forwarded", grpc="forwarded/calls", lane="forwarded/data"),
]


class Owner:
    """alice's coordinator, as bob's asks it; `connection_fails` is what happens to calls over data connections."""

    round_trip_seconds = 0.001
    is_closed = is_silent = False

    def __init__(self, *, is_current: bool = False) -> None:
        self.opens = asyncio.Event()
        self.opens.set()
        self.asked: list[str] = []
        self.dialled: list[str] = []
        self.looks = 0
        self.connection_fails: CollectiveError | None = None
        self.is_of_today, self.port_is_closed, self.opens_at = True, False, ""
        self.answered = Counter[tuple[str, str]]()
        self.handlers = data_calls({"Submit": for_member(self.receive)}, self.answered)
        self.caller = cast(
            DataCaller,
            SimpleNamespace(
                peer=SimpleNamespace(member_domain=BOB, address=BOB, kind=ComponentKind.COORDINATOR),
                seen_address="192.168.1.20:4711",
            ),
        )
        dial, peer_directory = cast(Any, self.dial), SimpleNamespace(endpoints=self.endpoints)
        self.clock = ManualClock()
        paths = PathTable(self.clock, is_current=lambda domain: is_current)
        self.pool = ConnectionPool(dial, self.clock, paths)
        channels = SimpleNamespace(unary=self.call_by_grpc, first_place=self.first_place)
        self.calls = PeerCalls(lambda: channels, cast(Any, peer_directory), paths, self.pool)

    async def receive(self, member: str, request: submit_pb2.SubmitRequest) -> submit_pb2.SubmitReply:
        assert (member, request.store_id) == (BOB, b"store")
        return submit_pb2.SubmitReply(outcomes=[submit_pb2.OperationOutcome(outcome=submit_pb2.APPLIED)])

    async def dial(self, address: FederatedAddress, place: str) -> Owner:
        assert str(address) == f"coord@{ALICE}"
        self.dialled.append(place)
        await self.opens.wait()
        if self.port_is_closed or self.opens_at not in ("", place):
            self.clock.advance(3)  # so that the place rests
            raise Unreachable("nothing listens there")
        self.is_closed = False
        return self

    def answers(self, method: int) -> bool:
        return self.is_of_today

    async def call(self, method: int, head: bytes, body: bytes, **limits: object) -> DataReply:
        self.asked.append("lane")
        if self.connection_fails is not None:
            self.is_closed = isinstance(self.connection_fails, Unreachable)
            raise self.connection_fails
        _, (reply,) = await self.handlers[method](self.caller, head, memoryview(body))
        return DataReply(b"", memoryview(reply))

    async def call_by_grpc(
        self, peer: FederatedAddress, place: str, method: str, request: Any, *rest: object
    ) -> submit_pb2.SubmitReply:
        self.asked.append("gRPC")
        return await self.receive(BOB, request)

    def endpoints(self, domain: str) -> Sequence[feed_pb2.Endpoint]:
        self.looks += 1
        return PLACES

    async def first_place(self, peer: FederatedAddress, places: Sequence[str], seconds: float) -> str:
        return places[0]

    async def close(self) -> None: ...

    def abort(self, reason: CollectiveError) -> None: ...

    async def submit(self) -> str:
        """One change; over what it went."""
        self.asked.clear()
        request = submit_pb2.SubmitRequest(store_id=b"store")
        reply = await self.calls.call(ALICE, SUBMIT, request, 1.0)
        assert [outcome.outcome for outcome in reply.outcomes] == [submit_pb2.APPLIED]
        return ", then ".join(self.asked)


async def test_calls_go_over_one_data_connection() -> None:
    owner = Owner()
    assert [await owner.submit(), await owner.submit()] == ["lane", "lane"]
    assert owner.dialled == ["192.168.1.10:8002"], "one, and none that a third home would forward"
    assert owner.looks == 1, "thousands of messages an hour cost no look at the peer directory"
    await owner.pool.close()


async def test_the_port_for_grpc_goes_before_lines_through_other_homes() -> None:
    """alice's router forwards that one alone."""
    owner = Owner()
    owner.opens_at = "192.168.1.10:8001"
    assert await owner.submit() == "lane"
    assert owner.dialled == ["192.168.1.10:8002", "192.168.1.10:8001"]
    inbound: Any = SimpleNamespace(context=SimpleNamespace(coordinators=owner.calls), places=lambda: [ALICE])
    assert InboundPaths._data_ports(inbound) == {ALICE: ["192.168.1.10:8001"]}, "also for the reverse connection"
    await owner.pool.close()


async def test_a_line_is_found_behind_many_addresses(monkeypatch: pytest.MonkeyPatch) -> None:
    """alice's machine has eight in her own network, which lead nowhere from here."""
    own = [feed_pb2.Endpoint(type="lan", grpc=f"10.0.{n}.1:8001", lane=f"10.0.{n}.1:8002") for n in range(8)]
    owner = Owner()
    monkeypatch.setattr(owner.calls.peer_directory, "endpoints", lambda domain: [*own, PLACES[1]])
    owner.opens_at = "forwarded/data"
    assert await owner.submit() == "lane"
    await owner.pool.close()


async def test_a_broken_connection_is_replaced() -> None:
    owner = Owner()
    owner.connection_fails = Unreachable("lost")
    assert await owner.submit() == "lane, then lane, then lane, then gRPC"
    await owner.pool.close()


@pytest.mark.parametrize("lacks", ["port", "method"])
async def test_grpc_helps_out(lacks: str) -> None:
    """Where the data port is closed, and where the owner's release does not know the call."""
    owner = Owner()
    owner.port_is_closed, owner.is_of_today = lacks == "port", lacks != "method"
    assert await owner.submit() == "gRPC"
    await owner.pool.close()


async def test_a_current_home_is_dialled_anew_with_each_call_and_never_by_grpc() -> None:
    """It answers as soon as it is back, though its places would still rest."""
    owner = Owner(is_current=True)
    owner.port_is_closed = True
    with pytest.raises(Unreachable, match="nothing listens there"):
        await owner.submit()
    assert not owner.asked
    owner.port_is_closed = False
    assert await owner.submit() == "lane"
    owner.connection_fails = Unreachable("lost")
    with pytest.raises(Unreachable, match="lost"):
        await owner.submit()
    assert owner.asked == ["lane"] * 3
    await owner.pool.close()


async def test_a_dial_over_a_slow_line_outlasts_the_call_that_began_it() -> None:
    owner = Owner(is_current=True)
    owner.opens.clear()
    with pytest.raises(Unreachable, match=r"does not answer at 192\.168\.1\.10:8001\n"):
        await owner.submit()
    owner.opens.set()
    assert await owner.submit() == "lane"
    assert owner.dialled.count("192.168.1.10:8002") == 1
    await owner.pool.close()


async def test_a_home_that_went_back_to_an_earlier_release_is_called_by_grpc() -> None:
    """Its member record is still the current one."""
    owner = Owner(is_current=True)
    owner.is_of_today = False
    assert await owner.submit() == "gRPC"
    await owner.pool.close()


async def test_who_has_no_right_is_told_so_at_once() -> None:
    owner = Owner()
    owner.connection_fails = Refused("no right")
    with pytest.raises(Refused, match="no right"):
        await owner.submit()
    assert owner.asked == ["lane"]
    await owner.pool.close()


async def test_calls_over_data_connections_are_counted_for_the_metrics() -> None:
    owner = Owner(is_current=True)
    assert await owner.submit() == "lane"
    owner.handlers = data_calls({"Submit": AsyncMock(side_effect=Refused("no right"))}, owner.answered)
    with pytest.raises(Refused):
        await owner.submit()
    assert owner.answered == {("Submit", "ok"): 1, ("Submit", "refused"): 1}


@pytest.mark.parametrize("is_of_today", [True, False], ids=["data connection", "gRPC"])
async def test_a_large_request_has_the_time_that_a_thin_line_needs(is_of_today: bool) -> None:
    """256 small files in one call are a megabyte, which takes 40 s at 0.2 Mbit/s."""
    owner, allowed = Owner(), []
    owner.is_of_today = is_of_today

    async def by_data(*call: object, timeout_seconds: float, **limits: object) -> DataReply:
        allowed.append(timeout_seconds)
        return DataReply(b"", memoryview(b""))

    owner.call = by_data
    owner.calls.channels.unary = AsyncMock(side_effect=lambda *call: allowed.append(call[-1]))
    for size_bytes in (4000, 1_000_000):
        await owner.calls.call(ALICE, SUBMIT, submit_pb2.SubmitRequest(store_id=bytes(size_bytes)), 15)
    assert allowed[0] <= 15 < 40 < allowed[1]


async def test_only_small_calls_are_repeated_while_their_connection_stalls() -> None:
    owner = Owner(is_current=True)
    owner.call = AsyncMock(return_value=DataReply(b"", memoryview(b"")))
    for size_bytes in (4000, 1_000_000):
        await owner.calls.call(ALICE, SUBMIT, SUBMIT.request(store_id=bytes(size_bytes)), 15)
    await owner.calls.call(ALICE, FOLLOW, FOLLOW.request(), 15)
    assert [call.kwargs["stays"] for call in owner.call.call_args_list] == [False, True, True]


async def test_a_path_is_in_use_while_one_of_its_connections_answers() -> None:
    owner = Owner(is_current=True)
    await owner.submit()
    owner.calls.paths.to(FederatedAddress("coord", ALICE)).failed(PLACES[0].lane)
    await owner.submit()
    assert owner.dialled == [owner.calls.reached_at(ALICE)] == [PLACES[0].lane]
