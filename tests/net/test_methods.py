"""The tables of all calls: on data connections each method answers exactly whom it names, and the manual shows them."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest

from collective.core.errors import Misconfigured, Refused
from collective.identity import ComponentKind, Credentials, generate_leaf_key
from collective.net.data.responses import QuickHandler
from collective.net.methods import COORDINATOR_DATA, GUEST, NODE_DATA, RPC, CallerKind, Method, guarded, who_is
from collective.wire import admission_pb2, lane_pb2

ALICE = "alice.media.collective"
ASKED_BY_COORDINATORS = {lane_pb2.LANE_RECALL, lane_pb2.LANE_FLUSH, lane_pb2.LANE_CALL_BACK, lane_pb2.LANE_MEET_BACK}


async def answer(caller: Any, head: bytes, body: memoryview) -> tuple[bytes, Sequence[bytes]]:
    return b"answered", ()


@pytest.mark.parametrize("methods", [COORDINATOR_DATA, NODE_DATA], ids=["coordinator", "node"])
async def test_every_method_with_every_certificate(park: Any, methods: Mapping[int, Method]) -> None:
    """In both ways in which a handler can answer."""
    quick = QuickHandler(lambda caller, head, body, room: (b"answered", 0), answer)
    handlers = {number: quick if number % 2 else answer for number in methods}
    _, port = await park.serve(guarded(handlers, methods, ALICE))
    tried = set()
    for member in ("alice", "bob"):
        for part in ("coord", "node-01", "client"):
            credentials = park.federation.credentials(member, part)
            connection = await park.connect(port, credentials=credentials)
            for number, method in methods.items():
                allowed = bool(who_is(credentials.identity, ALICE) & method.callers)
                tried.add(allowed)
                if allowed:
                    assert (await connection.call(number, b"", timeout_seconds=10)).head == b"answered"
                else:
                    with pytest.raises(Refused, match="may not ask that"):
                        await connection.call(number, b"", timeout_seconds=10)
    assert tried == {True, False}


def test_every_method_that_has_a_number_has_callers() -> None:
    """Those that a coordinator asks over its callers' connections apart, and the ping, which anybody may send."""
    listed = {*COORDINATOR_DATA, *NODE_DATA, *ASKED_BY_COORDINATORS, lane_pb2.LANE_PING, 0}
    assert listed == set(lane_pb2.LaneMethod.values())


def test_a_handler_without_callers_stops_the_start() -> None:
    with pytest.raises(Misconfigured, match="nothing says who may call"):
        guarded({lane_pb2.LANE_DELETE: answer}, COORDINATOR_DATA, ALICE)


def test_the_table_names_every_question_of_guests() -> None:
    questions = admission_pb2.GuestRequest.DESCRIPTOR.oneofs_by_name["question"].fields
    assert GUEST.keys() == {field.name for field in questions}


def test_a_client_is_what_it_was_enrolled_for(park: Any) -> None:
    """A machine for looking changes nothing, and another member's client gets nothing by what its own home calls it."""

    def client(member: str, *capabilities: str) -> CallerKind:
        authority, key = park.federation.authorities[member], generate_leaf_key()
        certificate = authority.issue(
            ComponentKind.CLIENT, "tv", key.public_key(), park.clock.wall(), capabilities=frozenset(capabilities)
        )
        return who_is(Credentials(certificate, key, authority.certificate, None).identity, ALICE)  # type: ignore[arg-type]

    assert client("alice", "read") & RPC["Control/ListFiles"].callers
    assert not client("alice", "read") & RPC["Control/Commit"].callers
    assert client("alice", "read", "admin") & RPC["Control/Commit"].callers
    assert client("bob", "read", "admin") == CallerKind.CLIENT


def test_the_manual_shows_the_tables() -> None:
    page = (Path(__file__).resolve().parents[2] / "docs" / "protocol" / "callers.md").read_text()
    for name in RPC:
        assert f"| {name} |" in page
