"""Tickets of files that will probably be opened: fetched many at once, used once, reported to who gave them."""

import asyncio
import json
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from support.nodes import CLOCK, Parts, relay_of_one_node

from collective.catalog.permissions import Verdict
from collective.core.errors import NotFound, Refused, Unreachable
from collective.core.layout import CHUNK_SIZE_BYTES, SEGMENT_BYTES, ChunkReference, encode_page
from collective.core.observe import SILENT
from collective.daemon.audit_log import AuditLog, read_audit
from collective.daemon.auditor import audited
from collective.identity import ComponentKind
from collective.net.methods import Caller
from collective.transfer.api.federation import AHEAD_BYTES, VERSIONS_REPORTED, FederationService
from collective.transfer.content import ticket_prefetch
from collective.transfer.content.ticket_client import RpcTicketProvider
from collective.transfer.content.ticket_prefetch import ManyOpened, TicketPrefetcher
from collective.wire import control_pb2, feed_pb2

CHUNKS_OF_A_FILM = [ChunkReference(b"c" * 32, CHUNK_SIZE_BYTES)] * 512
ALICE, STORE = "alice.media.collective", b"s" * 32


class Coordinator:
    """Answers as the real one does, from a list of versions that it has."""

    def __init__(self, *there: bytes) -> None:
        self.there, self.asked = there, list[control_pb2.OpenVersionsRequest]()
        self.error: Exception | None = None

    async def ask(self, domain: str, request: control_pb2.OpenVersionsRequest) -> ManyOpened | None:
        assert domain == ALICE
        self.asked.append(request)
        if self.error is not None:
            raise self.error
        versions = [
            control_pb2.OpenVersionReply(signed_ticket=b"for " + id_ if id_ in self.there else b"")
            for id_ in request.version_ids
        ]
        reply = control_pb2.OpenVersionsReply(versions=versions, nodes=[control_pb2.NodeLocation(address="node")])
        return reply, [b"first bytes of " + id_ for id_ in request.version_ids]


async def settled(ahead: TicketPrefetcher) -> None:
    while len(ahead._tasks):
        await ahead._tasks.ended()


def opens(ahead: TicketPrefetcher, *versions: bytes) -> None:
    for version in versions:
        ahead.note_opened(STORE, version)


async def test_each_ticket_is_used_once_and_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ticket_prefetch, "REPORT_SECONDS", 0.01)
    coordinator = Coordinator(b"1", b"2", b"3")
    ahead = TicketPrefetcher(coordinator.ask)
    ahead.fetch(ALICE, STORE, [b"1", b"2", b"gone"])
    await settled(ahead)
    ahead.fetch(ALICE, STORE, [b"1", b"3"])
    await settled(ahead)
    assert [list(request.version_ids) for request in coordinator.asked] == [[b"1", b"2", b"gone"], [b"3"]]
    taken = ahead.take(b"1", ALICE)
    assert taken is not None
    assert (taken.ticket.signed_ticket, [node.address for node in taken.ticket.nodes]) == (b"for 1", ["node"])
    assert taken.encrypted == b"first bytes of 1"
    assert ahead.take(b"1", ALICE) is None
    assert ahead.take(b"gone", ALICE) is None
    assert ahead.take(b"2", "bob.media.collective") is None
    opens(ahead, b"1", b"1", b"never asked for")
    while len(coordinator.asked) < 3:
        await asyncio.sleep(0)
    assert (list(coordinator.asked[2].opened), list(coordinator.asked[2].version_ids)) == ([b"1"], [])
    assert ahead.take(b"3", ALICE) is not None
    assert ahead.take(b"2", ALICE) is not None  # decrypted ahead, and no program opens it
    opens(ahead, b"3", b"gone")
    ahead.note_asked(ALICE, STORE, b"gone")
    await ahead.close()
    assert list(coordinator.asked[3].opened) == [b"3"]


async def test_a_ticket_that_a_command_uses_is_reported() -> None:
    coordinator, provider = Coordinator(b"1", b"2"), RpcTicketProvider(None)
    provider.ahead = TicketPrefetcher(coordinator.ask)
    provider.ahead.fetch(ALICE, STORE, [b"1", b"2"])
    assert (await provider.open(ALICE, STORE, b"1", with_content=True)).signed_ticket == b"for 1"
    await provider.ahead.close()
    assert list(coordinator.asked[-1].opened) == [b"1"]


async def test_a_home_that_is_away() -> None:
    """It gives no tickets, and hears of those that were used when it is back."""
    coordinator = Coordinator(b"1", b"2")
    ahead = TicketPrefetcher(coordinator.ask)
    ahead.fetch(ALICE, STORE, [b"1"])
    await settled(ahead)
    assert ahead.take(b"1", ALICE) is not None
    opens(ahead, b"1")
    coordinator.error = Unreachable("away")
    ahead.fetch(ALICE, STORE, [b"2"])
    await settled(ahead)
    assert ahead.take(b"2", ALICE) is None
    coordinator.error = None
    await ahead.close()
    assert list(coordinator.asked[-1].opened) == [b"1"]


def service(*, may: bool, pages: int = 1, size_bytes: int = 0, old_node: bool = False) -> FederationService:
    chunks = [ChunkReference(b"c" * 32, min(size_bytes, CHUNK_SIZE_BYTES))] if size_bytes else CHUNKS_OF_A_FILM
    page = encode_page(chunks)

    def layout(version: bytes) -> feed_pb2.Layout:
        return feed_pb2.Layout(layout_hash=version, pages=[b"name"] * pages, size_bytes=size_bytes)

    async def read_beginnings(member: str, wanted: list[Any]) -> list[tuple[bytes, bytes]]:
        return [(b"hashes", bytes(count * SEGMENT_BYTES)) for *_, count in wanted]

    reader = SimpleNamespace(
        datastores=list,
        held_layouts=lambda store, versions: {id_: layout(id_) for id_ in versions if id_ not in (b"gone", b"partly")},
        pages=lambda names: {},
        may_fetch=lambda *arguments: Verdict(may, ""),
        is_public_snapshot_for=lambda *version: False,
        holders=lambda store, version: [],
        partial_holders=lambda store, version: [ALICE] if version == b"partly" else [],
        layout=lambda store, version: layout(version),
        page=lambda name: page,
    )
    made: Any = object.__new__(FederationService)
    parts = {
        "catalog": SimpleNamespace(reader=reader, clock=CLOCK, observer=SILENT),
        "endpoints": [],
        "relay": relay_of_one_node(read_beginnings),
        "credentials": SimpleNamespace(identity=SimpleNamespace(address=SimpleNamespace(domain=ALICE))),
        "nodes": SimpleNamespace(
            locations_to_read=lambda: [control_pb2.NodeLocation(address="node")],
            all=list,
            all_read_many_layouts=lambda: not old_node,
        ),
        "tickets": SimpleNamespace(read=lambda bearer, *layouts: (b"for " + b" and ".join(layouts), 1)),
    }
    for name, part in parts.items():
        object.__setattr__(made, name, part)
    return made  # type: ignore[no-any-return]


def caller() -> Caller:
    return Caller(Parts().credentials("carol", "client", ComponentKind.CLIENT).identity)


@pytest.mark.parametrize("old_node", [False, True])
async def test_a_coordinator_gives_tickets_for_what_it_has(old_node: bool) -> None:
    """One for several versions where all nodes know that; what it has in part gets its own."""
    request = control_pb2.OpenVersionsRequest(store_id=STORE, version_ids=[b"1", b"gone", b"2", b"partly"])
    reply = await service(may=True, old_node=old_node).open_versions(caller(), request)
    whole = [b"for 1", b"for 2"] if old_node else [b"for 1 and 2"] * 2
    assert [each.signed_ticket for each in reply.versions] == [whole[0], b"", whole[1], b"for partly"]
    assert [node.address for node in reply.nodes] == ["node", str(service(may=True).own_address)]


@pytest.mark.parametrize(("size_bytes", "segments", "given"), [(20_000, 2, 32), (131_072, 2, 16), (131_073, 1, 32)])
async def test_first_bytes_come_along(size_bytes: int, segments: int, given: int) -> None:
    """When they are asked for, up to 2 MiB in all."""
    ids = [b"%d" % number for number in range(32)]
    request = control_pb2.OpenVersionsRequest(store_id=STORE, version_ids=ids, with_beginnings=True)
    asker = replace(caller(), attached=[])
    reply = await service(may=True, size_bytes=size_bytes).open_versions(asker, request)
    assert [len(each) for each in asker.attached or ()] == [segments * SEGMENT_BYTES] * given
    assert [each.sealed_bytes for each in reply.versions if each.sealed_bytes] == [segments * SEGMENT_BYTES] * given


async def test_only_readers_get_any_and_not_too_many() -> None:
    request = control_pb2.OpenVersionsRequest(store_id=STORE, version_ids=[b"1"])
    with pytest.raises(NotFound):
        await service(may=False).open_versions(caller(), request)
    with pytest.raises(Refused):
        await service(may=True).open_versions(caller(), control_pb2.OpenVersionsRequest(version_ids=[b"1"] * 33))


async def test_films_are_as_many_as_their_lists_of_chunks_allow() -> None:
    request = control_pb2.OpenVersionsRequest(store_id=STORE, version_ids=[b"%d" % number for number in range(32)])
    reply = await service(may=True, pages=3).open_versions(caller(), request)
    given = [each for each in reply.versions if each.signed_ticket]
    assert 1 < len(given) < 16
    assert reply.ByteSize() < 2 * AHEAD_BYTES
    covered = {name for each in given for name in each.signed_ticket.removeprefix(b"for ").split(b" and ")}
    assert covered == {each.layout.layout_hash for each in given}, "the audit log has only these"


async def test_the_owner_sees_who_opened_what(tmp_path: Path) -> None:
    """Files that were prepared are no opened ones; those that a mount reports are."""
    log = AuditLog(tmp_path, CLOCK)
    answers: Any = service(may=True)
    handlers = audited(
        {"OpenVersions": answers.open_versions},
        log,
        ALICE,
        lambda store, version: f"/media/{version.decode()}" if version else "/media",
    )
    await handlers["OpenVersions"](caller(), control_pb2.OpenVersionsRequest(store_id=STORE, version_ids=[b"1", b"2"]))
    assert log.opened_files == {}
    await handlers["OpenVersions"](caller(), control_pb2.OpenVersionsRequest(store_id=STORE, opened=[b"2"]))
    assert log.opened_files == {(STORE, "carol.media.collective"): 1}
    lines = (tmp_path / "audit.jsonl").read_text().splitlines()
    assert ["files.prepared" in lines[0], "file.opened" in lines[1], len(lines)] == [True, True, 2]
    assert '"path": "/media/2"' in lines[1]


@pytest.mark.parametrize("is_repair", [True, False])
async def test_a_file_that_is_not_here_is_neither_opened_nor_prepared(tmp_path: Path, is_repair: bool) -> None:
    log = AuditLog(tmp_path, CLOCK)
    handlers = audited({"OpenVersions": service(may=True).open_versions}, log, ALICE, lambda _, id_: id_.decode())
    for ids in ([b"gone"], [b"gone", b"1"]):
        request = control_pb2.OpenVersionsRequest(store_id=STORE, version_ids=ids, opened=ids if is_repair else [])
        await handlers["OpenVersions"](caller(), request)
    (line,) = map(json.loads, read_audit(tmp_path))
    expected = {"event": "file.opened", "path": "1"} if is_repair else {"event": "files.prepared", "files": 1}
    assert line.items() >= expected.items()
    assert log.opened_files.total() == int(is_repair)


async def test_a_report_after_a_long_outage_is_no_longer_than_coordinators_accept() -> None:
    """One that is refused is kept, and would be refused again with each file that is opened."""
    coordinator = Coordinator()
    ahead, versions = TicketPrefetcher(coordinator.ask), [b"%d" % number for number in range(VERSIONS_REPORTED + 1)]
    ahead.expect(ALICE, versions)
    opens(ahead, *versions[:-1])
    coordinator.error = Unreachable("it is away")
    ahead.fetch(ALICE, STORE, [b"next"])
    await settled(ahead)
    coordinator.error = None
    opens(ahead, versions[-1])
    await ahead.close()
    assert coordinator.asked[-1].opened == versions[1:]
