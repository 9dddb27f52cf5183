"""Bytes that come with a read ticket: all of a small file, the first segment of others, and when they are asked for."""

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest
from support.clocks import ManualClock
from support.nodes import CLOCK, Parts, relay_of_one_node

from collective.catalog.permissions import Verdict
from collective.core.errors import Corrupt
from collective.core.layout import CHUNK_SIZE_BYTES, SEGMENT_BYTES, ChunkReference, encode_page
from collective.core.observe import SILENT
from collective.daemon.audit_log import AuditLog
from collective.daemon.auditor import audited
from collective.identity import ComponentKind
from collective.net.methods import Caller
from collective.transfer.api.federation import FederationService
from collective.transfer.content import ticket_client
from collective.transfer.content.ticket_client import RpcTicketProvider
from collective.transfer.content.ticket_prefetch import TicketPrefetcher
from collective.wire import control_pb2, feed_pb2

ALICE = "alice.media.collective"


@pytest.mark.parametrize(
    ("size_bytes", "asked", "segments"),
    [
        (20_000, {"with_content": True}, 2),
        (2 * SEGMENT_BYTES, {"with_content": True}, 2),
        (2 * SEGMENT_BYTES + 1, {"with_content": True}, 0),
        (2 * SEGMENT_BYTES + 1, {"with_content": True, "with_beginning": True}, 1),
        (CHUNK_SIZE_BYTES * 600, {"with_beginning": True}, 1),
        (20_000, {}, 0),
        (0, {"with_content": True, "with_beginning": True}, 0),
    ],
)
@pytest.mark.parametrize("away", [False, True])
async def test_what_comes_with_a_ticket(size_bytes: int, asked: dict[str, bool], segments: int, away: bool) -> None:
    """As many segments as were asked for; none, and a ticket all the same, while the node does not answer."""
    chunk = ChunkReference(b"c" * 32, min(max(size_bytes, 1), CHUNK_SIZE_BYTES))
    page = encode_page([chunk] * 512)
    layout = feed_pb2.Layout(size_bytes=size_bytes, pages=[b"name"] if size_bytes else [])
    read: list[tuple[str, ChunkReference, int]] = []

    async def read_beginnings(member: str, wanted: list[Any]) -> list[tuple[bytes, bytes]]:
        read.extend((member, chunk, count) for _, chunk, count in wanted)
        if away:
            raise TimeoutError
        return [(b"hashes", b"sealed")] * len(wanted)

    reader = SimpleNamespace(
        may_fetch=lambda *arguments: Verdict(True, ""),
        holders=lambda *version: [ALICE],
        layout=lambda *version: layout,
        page=lambda name: page,
        store=lambda store_id: SimpleNamespace(owner=ALICE),
    )
    service: Any = object.__new__(FederationService)
    parts = {
        "catalog": SimpleNamespace(reader=reader, clock=CLOCK, observer=SILENT),
        "relay": relay_of_one_node(read_beginnings),
        "endpoints": [],
        "credentials": SimpleNamespace(identity=SimpleNamespace(address=SimpleNamespace(domain=ALICE))),
        "nodes": SimpleNamespace(locations_to_read=list, all=list),
        "tickets": SimpleNamespace(read=lambda bearer, layout_hash: (b"ticket", 1)),
    }
    for name, part in parts.items():
        object.__setattr__(service, name, part)
    caller = Caller(Parts().credentials("carol", "client", ComponentKind.CLIENT).identity)
    reply = await service.open_version(caller, control_pb2.OpenVersionRequest(**asked))
    assert reply.signed_ticket == b"ticket"
    assert read == ([("carol.media.collective", chunk, segments)] if segments else [])
    assert (reply.hashes, reply.sealed) == ((b"hashes", b"sealed") if segments and not away else (b"", b""))


async def test_first_bytes_are_asked_of_homes_that_are_far(monkeypatch: pytest.MonkeyPatch) -> None:
    """As is one that was not asked before. Commands, which read files whole, and renewals do without."""
    requests: list[control_pb2.OpenVersionRequest] = []

    async def call(
        domain: str, method: str, request: control_pb2.OpenVersionRequest, *rest: object
    ) -> control_pb2.OpenVersionReply:
        requests.append(request)
        return control_pb2.OpenVersionReply()

    coordinators: Any = SimpleNamespace(call=call, connections=SimpleNamespace(opened=lambda address: None))
    mount, command = RpcTicketProvider(coordinators, with_beginnings=True), RpcTicketProvider(coordinators)
    for provider, far_seconds, with_content in [
        (mount, 0.0, True),
        (mount, 1000.0, True),
        (mount, 0.0, True),
        (mount, 0.0, False),
        (command, 0.0, True),
    ]:
        monkeypatch.setattr(ticket_client, "FAR_SECONDS", far_seconds)
        await provider.open(ALICE, b"s", b"v", with_content=with_content)
    assert [(asked.with_content, asked.with_beginning) for asked in requests] == [
        (True, True),
        (True, False),
        (True, True),
        (False, False),
        (True, False),
    ]


@pytest.mark.parametrize("is_mount", [True, False])
async def test_a_distant_home_counts_no_prefetched_file_as_opened(is_mount: bool, tmp_path: Path) -> None:
    async def answer(caller: Caller, request: object) -> control_pb2.OpenVersionReply:
        return control_pb2.OpenVersionReply()

    async def call(domain: str, method: object, request: object, *rest: object) -> object:
        return await counted["OpenVersion"](Caller(None), request)

    async def report(domain: str, request: object) -> None:
        await counted["OpenVersions"](Caller(None), request)

    log = AuditLog(tmp_path, ManualClock())
    answer_many = AsyncMock(return_value=control_pb2.OpenVersionsReply())
    counted = audited({"OpenVersion": answer, "OpenVersions": answer_many}, log, ALICE, lambda *_: "")
    connection = SimpleNamespace(round_trip_seconds=1.0, answers=lambda number: True)
    coordinators = SimpleNamespace(call=call, connections=SimpleNamespace(opened=lambda address: connection))
    provider = RpcTicketProvider(coordinators, with_beginnings=is_mount)
    provider.ahead = TicketPrefetcher(report)
    assert not provider.prefetch(ALICE, b"s", [b"1", b"2", b"3"])
    for version in (b"1", b"2", b"3"):
        await provider.open(ALICE, b"s", version, with_content=True)
    if is_mount:
        provider.ahead.note_opened(b"s", b"1")
    await provider.ahead.close()
    await asyncio.sleep(0)  # files are counted after the answer
    assert log.opened_files == {(b"s", ALICE): 1 if is_mount else 3}


async def test_a_home_with_a_slow_disk_is_not_far(monkeypatch: pytest.MonkeyPatch) -> None:
    """TCP's round trip is long there, since acknowledgements wait for the answers."""

    async def call(*asked: object) -> control_pb2.PingReply:
        return control_pb2.PingReply()

    monkeypatch.setattr(ticket_client, "FAR_SECONDS", 100.0)
    connections = SimpleNamespace(opened=lambda address: SimpleNamespace(round_trip_seconds=200.0))
    provider = RpcTicketProvider(SimpleNamespace(call=call, connections=connections), "carol.media.collective")
    assert (provider.is_far(ALICE), provider.is_far("carol.media.collective")) == (True, False)
    await provider.ping(ALICE)
    assert not provider.is_far(ALICE)


async def test_fewer_pages_than_were_asked_for_are_corrupt() -> None:
    """The reader asks the next holder then."""
    coordinators: Any = SimpleNamespace(call=AsyncMock(return_value=control_pb2.FetchPagesReply(pages=[b"one"])))
    with pytest.raises(Corrupt):
        await RpcTicketProvider(coordinators).fetch_pages(ALICE, b"s", b"v", [b"public", b"keys"])


def test_a_coordinator_without_endpoints_offers_to_relay() -> None:
    """Else readers fall back to gRPC, where a read has a fixed time."""
    nodes = SimpleNamespace(locations_to_read=lambda: [control_pb2.NodeLocation(address=f"node-01@{ALICE}")])
    service: Any = SimpleNamespace(nodes=nodes, endpoints=[], own_address=f"coord@{ALICE}")
    assert FederationService._locations(service)[-1].address == f"coord@{ALICE}"
