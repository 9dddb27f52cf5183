"""The path of a byte: into encrypted chunks on a node, and back from whoever holds them; tickets, failover,
hostility."""

import asyncio
import gc
import os
import random
import weakref
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from support.clocks import ManualClock
from support.nodes import CHUNK, CLOCK, FOREVER, SECRET, STORE_ID, Connection, World, copy

from collective.chunks import EncryptedChunk, compute_layout_hash, derive_chunk_key, encrypt_chunk
from collective.core.address import FederatedAddress
from collective.core.errors import CollectiveError, Conflict, Corrupt, Full, NotFound, Refused, Unreachable
from collective.identity import ComponentKind, generate_signing_key
from collective.identity.tickets import open_ticket
from collective.net.data.requests import DataReply
from collective.net.data.responses import DataCaller
from collective.transfer.content.small_chunks import ask_present
from collective.transfer.nodes.service import node_handlers
from collective.transfer.nodes.ticket_issuer import TicketIssuer
from collective.transfer.nodes.ticket_sessions import TicketSessions
from collective.transfer.replicas.forwarding import RemoteCopies
from collective.wire import lane_pb2


async def test_a_version_that_was_read_is_freed_without_the_garbage_collector(world: World) -> None:
    """That comes after a thousand files, each of which would keep the bytes that came with its ticket."""
    await world.put(await world.node("alice"), os.urandom(60_000))
    fetcher = world.fetcher()
    gc.disable()
    try:
        source = await fetcher.open(world.reference())
        await source.fill(0, 0, 1, memoryview(bytearray(60_000)))
        references = [weakref.ref(source), *map(weakref.ref, source._holders.all())]
        del source
        assert [reference() for reference in references] == [None, None]
    finally:
        gc.enable()
        await fetcher.close()


@pytest.mark.parametrize("size", [4097, 65_536, 65_537, CHUNK, CHUNK + 1, 3 * CHUNK + 12_345])
async def test_what_was_sent_comes_back(world: World, size: int) -> None:
    """Byte for byte, at sizes around the edges of segments and chunks."""
    node = await world.node("alice")
    content = random.Random(size).randbytes(size)
    await world.put(node, content)
    fetcher = world.fetcher()
    assert await world.read_all(fetcher) == content
    await fetcher.close()


async def test_holes_take_nothing_and_a_second_put_sends_nothing(world: World) -> None:
    """Zero chunks are holes; chunks that are there are not sent again."""
    node = await world.node("alice")
    content = bytes(CHUNK) + os.urandom(CHUNK) + bytes(2 * CHUNK) + b"end"
    first = await world.put(node, content)
    assert first.sent_bytes == CHUNK + 3
    assert node.store.status().chunk_count == 2
    assert (await world.put(node, content)).sent_bytes == 0
    fetcher = world.fetcher()
    assert await world.read_all(fetcher) == content
    await fetcher.close()


async def test_an_upload_stops_at_its_limit(world: World) -> None:
    """More than the ticket allows is refused."""
    node = await world.node("alice")
    with pytest.raises(Full):
        await world.put(node, os.urandom(3 * CHUNK), limit=CHUNK + 65_536)


async def test_a_source_that_changes_is_not_stored(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """Size or time differ at the end: nothing is committed."""
    node = await world.node("alice")
    real = os.fstat
    calls = []

    def fstat(descriptor: int) -> os.stat_result:
        calls.append(descriptor)
        if len(calls) == 2:
            os.utime(world.folder / "source", ns=(1, 1))
        return real(descriptor)

    monkeypatch.setattr("collective.transfer.content.upload.os.fstat", fstat)
    with pytest.raises(Conflict, match="changed"):
        await world.put(node, os.urandom(CHUNK))


async def test_a_dead_holder_costs_a_moment(world: World) -> None:
    """alice's node ends in the middle; bob's serves the rest."""
    alice, bob = await world.node("alice"), await world.node("bob")
    content = os.urandom(6 * CHUNK)
    await world.put(alice, content)
    await copy(world, alice, bob)
    fetcher = world.fetcher()
    source = await fetcher.open(world.reference())
    out = memoryview(bytearray(CHUNK))
    await source.fill(0, 0, 16, out)
    assert out == content[:CHUNK]
    await alice.server.stop()
    for index in range(1, 6):
        await source.fill(index, 0, 16, out)
        assert out == content[index * CHUNK : (index + 1) * CHUNK]
    assert fetcher.served["bob.media.collective"] == 5 * CHUNK
    await fetcher.close()


async def test_a_silent_holder_is_overtaken(world: World) -> None:
    """alice takes the call and never answers: bob is asked too, and the reader gets its bytes."""
    alice, bob = await world.node("alice"), await world.node("bob")
    content = os.urandom(2 * CHUNK)
    await world.put(alice, content)
    await copy(world, alice, bob)

    async def never(*arguments: object) -> tuple[bytes, list[bytes]]:
        await asyncio.sleep(FOREVER)
        raise AssertionError

    silent = {lane_pb2.LANE_READ: never, lane_pb2.LANE_OPEN_READ: never}
    alice.answer_with(silent)
    fetcher = world.fetcher()
    async with asyncio.timeout(20):
        assert await world.read_all(fetcher) == content
    assert fetcher.served == {"bob.media.collective": 2 * CHUNK}
    await fetcher.close()


async def test_a_silent_coordinator_does_not_hold_up_the_opening(world: World) -> None:
    """One of the two best answers the ticket call: that is enough to begin."""
    alice, bob = await world.node("alice"), await world.node("bob")
    content = os.urandom(CHUNK)
    await world.put(alice, content)
    await copy(world, alice, bob)
    world.silent.add("alice")
    fetcher = world.fetcher()
    async with asyncio.timeout(20):
        assert await world.read_all(fetcher) == content
    await fetcher.close()


async def test_requests_to_a_silent_second_holder_do_not_pile_up(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("collective.transfer.content.version_holders.MOST_ASKING", 4)
    await world.put(await world.node("alice"), os.urandom(30_000))
    await world.node("bob")
    world.silent.add("bob")
    fetcher, before = world.fetcher(), asyncio.all_tasks()
    for _ in range(10):
        await fetcher.open(world.reference())
    assert 0 < len(asyncio.all_tasks() - before) <= 4
    await fetcher.close()
    assert asyncio.all_tasks() <= before


@pytest.mark.parametrize("segment", [0, 7, 15])
async def test_a_broken_byte_is_never_given_out(world: World, segment: int) -> None:
    """With a second copy the right bytes come; without, an error that names the holder, and that no waiting mends."""
    alice = await world.node("alice")
    content = os.urandom(CHUNK)
    await world.put(alice, content)
    (chunk,) = (path for path in (alice.folder / "chunks").rglob("*-*") if path.is_file())
    with chunk.open("r+b") as file:
        file.seek(segment * 65_552 + 1000)
        byte = file.read(1)
        file.seek(segment * 65_552 + 1000)
        file.write(bytes([byte[0] ^ 0x80]))
    fetcher = world.fetcher()
    with pytest.raises(Corrupt, match=r"alice\.media\.collective"):
        await world.read_all(fetcher)
    bob = await world.node("bob")
    await world.put(bob, content)
    assert await world.read_all(fetcher) == content
    await fetcher.close()
    assert not chunk.exists(), "the reader's complaint had the holder check its disk"
    assert alice.store.missing(b"", 10) == [bytes.fromhex(chunk.name.split("-")[0])]
    assert bob.store.missing(b"", 10) == []


async def damaged_at_alice(world: World, content: bytes) -> tuple[Path, bytes, int]:
    """One chunk, which is whole at bob's: its file at alice's, its id and its encrypted size."""
    alice = await world.node("alice")
    await world.put(alice, content)
    await copy(world, alice, await world.node("bob"))
    (path,) = alice.folder.glob("chunks/*/*")
    path.write_bytes(b"broken" + path.read_bytes()[6:])
    id_, size = path.name.split("-")
    return path, bytes.fromhex(id_), int(size)


async def test_damage_that_came_with_a_ticket_is_reported(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    content = os.urandom(30_000)
    path, id_, size = await damaged_at_alice(world, content)
    alice, ticket = world.nodes["alice"], world.ticket
    inline = ticket(alice)
    inline.hashes, inline.sealed = alice.store.read_hashes(id_), path.read_bytes()[:size]
    monkeypatch.setattr(world, "ticket", lambda node: inline if node is alice else ticket(node))
    fetcher = world.fetcher()
    assert await world.read_all(fetcher) == content
    await fetcher.close()
    assert alice.store.missing(b"", 10) == [id_]


async def test_damage_is_reported_again_when_the_check_failed(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    _, id_, _ = await damaged_at_alice(world, os.urandom(30_000))
    store, fetcher = world.nodes["alice"].store, world.fetcher()
    source = await fetcher.open(world.reference())
    for check in (Mock(side_effect=Unreachable("the storage is closing")), store.check):
        monkeypatch.setattr(store, "check", check)
        fetcher.tracker.backed_off.clear()
        await source.fill(0, 0, 1, memoryview(bytearray(30_000)))
        await fetcher.tracker._checks.ended()
    await fetcher.close()
    assert store.missing(b"", 10) == [id_]


async def test_damage_that_a_repair_meets_is_reported(world: World) -> None:
    _, id_, size = await damaged_at_alice(world, os.urandom(30_000))
    carol, fetcher = await world.node("carol"), world.fetcher()
    catalog = SimpleNamespace(reader=world, own_domain=carol.domain, clock=CLOCK)
    remote = RemoteCopies(catalog, world, fetcher.connections, None)
    brought = remote.bring((STORE_ID, b""), world.uploaded.pages, [(id_, size)], carol.store.put)
    assert [one async for one in brought] == [size]
    await fetcher.close()
    assert world.nodes["alice"].store.missing(b"", 10) == [id_]


async def test_a_node_checks_a_chunk_that_its_recipient_refuses(world: World) -> None:
    """Else it would send the same bytes until its next scrub, and count as a holder meanwhile."""
    _, id_, _ = await damaged_at_alice(world, os.urandom(30_000))
    alice, carol = world.nodes["alice"], await world.node("carol")
    request = lane_pb2.PushRequest(
        lane_addresses=carol.location.lane_addresses,
        node_address=carol.location.address,
        signed_ticket=carol.office.upload(alice.domain, STORE_ID, 1 << 30)[0],
        chunk_ids=[id_],
    )
    with pytest.raises(Corrupt):
        await alice.service.push(None, request)
    assert alice.store.missing(b"", 10) == [id_]


async def test_a_broken_copy_beside_a_holder_that_is_away_may_be_waited_for(world: World) -> None:
    alice, bob = await world.node("alice"), await world.node("bob")
    content = os.urandom(CHUNK)
    await world.put(alice, content)
    await copy(world, alice, bob)
    (chunk,) = (path for path in (alice.folder / "chunks").rglob("*-*") if path.is_file())
    with chunk.open("r+b") as file:
        file.write(b"broken")
    fetcher = world.fetcher()
    source = await fetcher.open(world.reference())
    await bob.server.stop()
    with pytest.raises(Unreachable, match=r"bob\.media\.collective"):
        await source.fill(0, 0, 16, memoryview(bytearray(CHUNK)))
    await fetcher.close()


async def test_all_holders_dead_is_told_with_reasons(world: World) -> None:
    """The error names every holder that was tried."""
    alice, bob = await world.node("alice"), await world.node("bob")
    await world.put(alice, os.urandom(CHUNK))
    await copy(world, alice, bob)
    fetcher = world.fetcher()
    source = await fetcher.open(world.reference())
    await alice.server.stop()
    await bob.server.stop()
    with pytest.raises(Unreachable) as caught:
        await source.fill(0, 0, 16, memoryview(bytearray(CHUNK)))
    assert "alice.media.collective" in caught.value.message
    assert "bob.media.collective" in caught.value.message
    await fetcher.close()


async def test_tickets_open_what_they_say_and_nothing_else(world: World) -> None:
    """Another member's, ended, forged, for another layout, of an older policy; guessed ids; the wrong kind."""
    node = await world.node("alice")
    uploaded = await world.put(node, os.urandom(CHUNK))
    layout, carol = uploaded.layout, "carol.media.collective"
    raw = await world.parts.dial_as(world.client, FederatedAddress("node-01", node.domain), f"127.0.0.1:{node.port}")
    connection = Connection(raw)
    good, _ = node.office.read(carol, layout.layout_hash)

    for bad in (
        node.office.read("bob.media.collective", layout.layout_hash)[0],
        TicketIssuer(node.domain, generate_signing_key(), CLOCK).read(carol, layout.layout_hash)[0],
        TicketIssuer(node.domain, node.office.signing_key, ManualClock(1.0)).read(carol, layout.layout_hash)[0],
        node.office.read(carol, b"another layout's hash, 32 bytes!")[0],
        good[:-1],
        b"",
    ):
        with pytest.raises(CollectiveError) as caught:
            await connection.present(bad, layout)
        assert isinstance(caught.value, Refused), bad

    upload, _ = node.office.upload(carol, STORE_ID, CHUNK)
    for signed, shown in ((good, None), (upload, layout)):
        with pytest.raises(Refused, match="for another layout"):
            await connection.present(signed, shown)

    several, _ = node.office.read(carol, b"another layout's hash, 32 bytes!", layout.layout_hash)
    assert await connection.present(several, layout)

    handle = await connection.present(good, layout)
    chunk = node.store.chunk_after(b"")
    assert chunk is not None
    read = lane_pb2.ReadRequest(handle=handle, chunk_id=chunk[0], segment_count=1)
    with pytest.raises(NotFound):  # the page was not shown yet
        await connection.ask(lane_pb2.LANE_READ, read)
    with pytest.raises(Refused):  # another page than the layout names
        await connection.ask(
            lane_pb2.LANE_PRESENT_PAGE, lane_pb2.PresentPageRequest(handle=handle), b"\x01" + bytes(36)
        )
    await connection.ask(lane_pb2.LANE_PRESENT_PAGE, lane_pb2.PresentPageRequest(handle=handle), uploaded.pages[0])
    await connection.ask(lane_pb2.LANE_READ, read)

    other = encrypt_chunk(derive_chunk_key(SECRET, b"another file"), b"another file")
    await node.store.put(other.id, other.encrypted)
    answers = []
    for guessed in (other.id, os.urandom(32)):
        with pytest.raises(NotFound) as absent:
            await connection.ask(
                lane_pb2.LANE_READ, lane_pb2.ReadRequest(handle=handle, chunk_id=guessed, segment_count=1)
            )
        answers.append(absent.value.message)
    assert answers[0] == answers[1], "absent and forbidden are answered alike"

    with pytest.raises(Refused):  # a read ticket writes nothing
        await connection.ask(lane_pb2.LANE_WRITE, lane_pb2.WriteRequest(handle=handle, chunk_id=other.id), b"x")
    for method in (lane_pb2.LANE_NODE_STATUS, lane_pb2.LANE_PUSH, lane_pb2.LANE_HEADS, lane_pb2.LANE_KEEP_HEAD):
        with pytest.raises(Refused):  # for the node's own coordinator alone
            await connection.ask(method, lane_pb2.NodeStatusRequest())
    with pytest.raises(Refused):
        await connection.ask(lane_pb2.LANE_HAS, lane_pb2.HasRequest(chunk_ids=[chunk[0]]))

    node.policy.policy_epoch = 2  # the coordinator raised its policy: what was shown before is void
    with pytest.raises(Refused, match="ended"):
        await connection.ask(lane_pb2.LANE_READ, read)
    await raw.close()


async def test_readers_go_on_when_their_ticket_is_voided(world: World) -> None:
    """That happens whenever any member loses READ anywhere. `get` must not end, nor the holder be blamed."""
    node = await world.node("alice")
    content = os.urandom(4 * CHUNK)
    await world.put(node, content)
    fetcher = world.fetcher()
    source = await fetcher.open(world.reference())
    for epoch in (2, 3):  # before the ticket is shown, and after
        node.office.policy_epoch = node.policy.policy_epoch = epoch
        parts = [memoryview(bytearray(CHUNK)) for _ in range(4)]
        await asyncio.gather(*(source.fill(index, 0, CHUNK // 65_536, out) for index, out in enumerate(parts)))
        assert b"".join(parts) == content
    assert not fetcher.tracker.backed_off
    await fetcher.close()


async def test_a_ticket_ends_also_on_the_connection_that_has_presented_it(world: World) -> None:
    node, clock = await world.node("alice"), ManualClock(CLOCK.wall())
    signed, _ = node.office.upload(world.client.identity.member_domain, STORE_ID, CHUNK)
    sessions, caller = TicketSessions(node.policy, clock), DataCaller(world.client.identity, Mock(), Mock())
    handle = sessions.take_ticket(caller, lane_pb2.PresentRequest(signed_ticket=signed))
    clock.advance(
        open_ticket(signed, node.office.signing_key.public_key()).expires_milliseconds / 1000 - clock.wall() - 1
    )
    assert sessions.upload_scope(caller, handle)
    clock.advance(2)
    with pytest.raises(Refused, match="has ended"):
        sessions.upload_scope(caller, handle)


async def test_a_chunk_that_is_not_its_id_is_refused(world: World) -> None:
    """Poison is noticed on arrival."""
    node = await world.node("alice")
    signed, _ = node.office.upload("carol.media.collective", STORE_ID, 1 << 20)
    raw = await world.parts.dial_as(world.client, FederatedAddress("node-01", node.domain), f"127.0.0.1:{node.port}")
    connection = Connection(raw)
    handle = await connection.present(signed)
    with pytest.raises(CollectiveError, match="not the ones its id names"):
        await connection.ask(
            lane_pb2.LANE_WRITE, lane_pb2.WriteRequest(handle=handle, chunk_id=bytes(32)), b"poison" * 10
        )
    assert node.store.status().chunk_count == 0
    await raw.close()


async def test_push_from_node_to_node(world: World) -> None:
    """A node sends what the other lacks, on its coordinator's word: small chunks too, which go together."""
    alice, bob = await world.node("alice"), await world.node("bob")
    content = os.urandom(3 * CHUNK)
    await world.put(alice, content)
    for number in range(5):
        small = encrypt_chunk(derive_chunk_key(SECRET, b"%d" % number), b"%d" % number)
        await alice.store.put(small.id, small.encrypted)
    ids = []
    at = alice.store.chunk_after(b"")
    while at is not None:
        ids.append(at[0])
        at = alice.store.chunk_after(at[0])
    signed, _ = bob.office.upload("alice.media.collective", STORE_ID, 1 << 30)
    coordinator = world.parts.credentials("alice", "coord", ComponentKind.COORDINATOR)
    raw = await world.parts.dial_as(coordinator, FederatedAddress("node-01", alice.domain), f"127.0.0.1:{alice.port}")
    connection = Connection(raw)
    request = lane_pb2.PushRequest(
        lane_addresses=bob.location.lane_addresses,
        node_address=bob.location.address,
        signed_ticket=signed,
        chunk_ids=ids,
    )
    first = lane_pb2.PushReply.FromString(await connection.ask(lane_pb2.LANE_PUSH, request))
    again = lane_pb2.PushReply.FromString(await connection.ask(lane_pb2.LANE_PUSH, request))
    assert first.pushed_bytes == sum(bob.store.size_of(id_) for id_ in ids)
    assert (again.pushed_bytes, again.already_there) == (0, len(ids))
    await raw.close()


async def test_small_chunks_share_a_frame(world: World) -> None:
    """Each is stored or known as if it came alone; a frame that does not say what it has is refused."""
    node = await world.node("alice")
    encrypted = [encrypt_chunk(derive_chunk_key(SECRET, text), text) for text in (b"one", b"two!", b"three")]
    await node.store.put(encrypted[1].id, encrypted[1].encrypted)
    signed, _ = node.office.upload("carol.media.collective", STORE_ID, 1 << 20)
    raw = await world.parts.dial_as(world.client, FederatedAddress("node-01", node.domain), f"127.0.0.1:{node.port}")
    connection = Connection(raw)
    write = lane_pb2.WriteManyRequest(
        handle=await connection.present(signed),
        chunk_ids=[chunk.id for chunk in encrypted],
        sealed_sizes=[len(chunk.encrypted) for chunk in encrypted],
    )
    body = b"".join(chunk.encrypted for chunk in encrypted)
    with pytest.raises(Refused):
        await connection.ask(lane_pb2.LANE_WRITE_MANY, write, body + b"x")
    with pytest.raises(Corrupt):
        await connection.ask(lane_pb2.LANE_WRITE_MANY, write, body[:-1] + b"x")
    assert not node.store.has(encrypted[2].id)
    reply = lane_pb2.WriteManyReply.FromString(await connection.ask(lane_pb2.LANE_WRITE_MANY, write, body))
    assert list(reply.already_there) == [True, True, False], "the first came with the frame before"
    assert all(node.store.size_of(chunk.id) == len(chunk.encrypted) for chunk in encrypted)
    await raw.close()


@pytest.mark.parametrize("everything", [False, True])
async def test_what_is_kept_of_a_refused_frame_counts(world: World, everything: bool) -> None:
    """One wrong chunk does not make room for the others beyond the ticket's limit; and who sends them again, right,
    needs no more than that."""
    node = await world.node("alice")
    encrypted = [encrypt_chunk(derive_chunk_key(SECRET, b"%d" % n), b"%d" % n) for n in range(4)]
    size = len(encrypted[0].encrypted)
    signed, _ = node.office.upload("carol.media.collective", STORE_ID, 2 * size, everything=everything)
    raw = await world.parts.dial_as(world.client, FederatedAddress("node-01", node.domain), f"127.0.0.1:{node.port}")
    connection = Connection(raw)
    handle = await connection.present(signed)

    async def write(good: int, wrong: int | None) -> None:
        ids = [encrypted[good].id] if wrong is None else [encrypted[good].id, encrypted[wrong].id]
        request = lane_pb2.WriteManyRequest(handle=handle, chunk_ids=ids, sealed_sizes=[size] * len(ids))
        await connection.ask(
            lane_pb2.LANE_WRITE_MANY, request, bytes(encrypted[good].encrypted) + bytes(size * (len(ids) - 1))
        )

    with pytest.raises(Corrupt):
        await write(0, 3)
    await write(0, None)
    with pytest.raises(Full, match="limit"):
        await write(1, 3)
    await write(1, None)
    with pytest.raises(Full, match="limit"):
        await write(2, None)
    assert node.store.status().chunk_count == 2
    await raw.close()


async def test_who_hangs_up_before_the_answer_has_used_his_room_too(world: World) -> None:
    """What he sent is kept, and counts."""
    node = await world.node("alice")
    encrypted = [encrypt_chunk(derive_chunk_key(SECRET, b"%d" % n), b"%d" % n) for n in range(3)]
    signed, _ = node.office.upload("carol.media.collective", STORE_ID, 2 * len(encrypted[0].encrypted))

    async def write(chunk: EncryptedChunk, *, hang_up: bool = False) -> None:
        address = FederatedAddress("node-01", node.domain)
        raw = await world.parts.dial_as(world.client, address, f"127.0.0.1:{node.port}")
        connection = Connection(raw)
        request = lane_pb2.WriteRequest(handle=await connection.present(signed), chunk_id=chunk.id)
        answer = asyncio.create_task(connection.ask(lane_pb2.LANE_WRITE, request, bytes(chunk.encrypted)))
        try:
            while hang_up and not node.store._writes and not node.store.has(chunk.id):
                await asyncio.sleep(0)
            if not hang_up:
                await answer
        finally:
            await raw.close()
            await asyncio.wait([answer])

    for chunk in encrypted[:2]:
        await write(chunk, hang_up=True)
        while not node.store.has(chunk.id):
            await asyncio.sleep(0.01)
    with pytest.raises(Full, match="limit"):
        await write(encrypted[2])


async def test_what_is_sent_again_while_it_is_being_stored_counts_once(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After the line broke, and the disk is slow."""
    node = await world.node("alice")
    encrypted = encrypt_chunk(derive_chunk_key(SECRET, b"film"), b"film")
    signed, _ = node.office.upload("carol.media.collective", STORE_ID, len(encrypted.encrypted))
    put, begun, go_on = node.store.put_many, asyncio.Event(), asyncio.Event()

    async def slow(chunks: Any) -> Any:
        begun.set()
        await go_on.wait()
        return await put(chunks)

    monkeypatch.setattr(node.store, "put_many", slow)
    answers = []
    for _ in range(2):
        address = FederatedAddress("node-01", node.domain)
        raw = await world.parts.dial_as(world.client, address, f"127.0.0.1:{node.port}")
        connection = Connection(raw)
        request = lane_pb2.WriteRequest(handle=await connection.present(signed), chunk_id=encrypted.id)
        answers.append(asyncio.create_task(connection.ask(lane_pb2.LANE_WRITE, request, bytes(encrypted.encrypted))))
        await begun.wait()
        if len(answers) == 1:
            await raw.close()
    await asyncio.wait(answers, timeout=0.1)
    go_on.set()
    assert lane_pb2.WriteReply.FromString(await answers[1]).already_there
    with pytest.raises(CollectiveError):
        await answers[0]
    await raw.close()


async def test_who_names_chunks_that_others_sent_has_to_send_them_too(world: World) -> None:
    """By a ticket for everything: bytes that are not the chunk's show nothing, and what was shown is known."""
    node = await world.node("alice")
    bob = world.parts.credentials("bob", "node-01", ComponentKind.NODE)
    encrypted = encrypt_chunk(derive_chunk_key(SECRET, b"film"), b"film")
    id_, body = encrypted.id, bytes(encrypted.encrypted)
    await node.store.put(id_, body)
    connection = Connection(
        await world.parts.dial_as(bob, FederatedAddress("node-01", node.domain), f"127.0.0.1:{node.port}")
    )

    async def has(handle: int) -> list[bool]:
        request = lane_pb2.HasRequest(handle=handle, chunk_ids=[id_], sealed_sizes=[len(body)])
        return list(lane_pb2.HasReply.FromString(await connection.ask(lane_pb2.LANE_HAS, request)).present)

    usual, everything = [
        await connection.present(node.office.upload("bob.media.collective", STORE_ID, 1 << 20, everything=each)[0])
        for each in (False, True)
    ]
    assert (await has(usual), await has(everything)) == ([True], [False])
    write = lane_pb2.WriteRequest(handle=usual, chunk_id=id_)
    await connection.ask(lane_pb2.LANE_WRITE, write, bytes(len(body)))
    assert await has(everything) == [False], "nobody looked at those bytes"
    write.handle = everything
    with pytest.raises(Corrupt):
        await connection.ask(lane_pb2.LANE_WRITE, write, bytes(len(body)))
    assert await has(everything) == [False]
    await connection.ask(lane_pb2.LANE_WRITE, write, body)
    assert await has(everything) == [True]


async def test_who_reads_a_good_part_of_a_file_is_noticed(world: World) -> None:
    """A look at its beginning is not; and reading it again, when the source is still open, is another time."""
    await world.put(await world.node("alice"), os.urandom(5 * CHUNK))
    fetcher = world.fetcher()
    read: list[bytes] = []
    fetcher.on_read = read.append
    source = await fetcher.open(world.reference())
    out = memoryview(bytearray(CHUNK))
    for chunk_index, times in ((0, 0), (1, 1), (2, 1), (3, 2)):
        await source.fill(chunk_index, 0, 16, out)
        assert read == [world.reference().version_id] * times
    await fetcher.close()


async def test_a_holder_whose_answers_cannot_be_decoded_is_replaced_by_the_next(world: World) -> None:
    alice, bob = await world.node("alice"), await world.node("bob")
    content = os.urandom(70_001)
    await world.put(alice, content)
    await copy(world, alice, bob)

    async def garble(*asked: object) -> tuple[bytes, tuple[()]]:
        return b"\xff\xff\xff", ()

    alice.answer_with(dict.fromkeys(node_handlers(alice.service), garble))
    fetcher = world.fetcher()
    assert await world.read_all(fetcher) == content
    await fetcher.close()


async def test_a_node_that_answers_for_other_chunks_than_were_asked_is_corrupt() -> None:
    node = AsyncMock()
    node.call.return_value = DataReply(lane_pb2.HasReply(present=[True]).SerializeToString(), memoryview(b""))
    with pytest.raises(Corrupt, match="1 chunks of 2"):
        await ask_present(node, 1, [(b"a" * 32, 20), (b"b" * 32, 20)], 1.0)


@pytest.mark.parametrize(("stored_bytes", "stated_bytes"), [(5000, 60_000), (CHUNK, 2 * CHUNK)])
async def test_chunks_that_do_not_add_up_to_the_size_are_not_read(
    world: World, stored_bytes: int, stated_bytes: int
) -> None:
    """The rest of the reader's buffer holds bytes of the file that it was used for before."""
    layout = (await world.put(await world.node("alice"), os.urandom(stored_bytes))).layout
    layout.size_bytes = stated_bytes
    layout.layout_hash = compute_layout_hash(layout)
    fetcher = world.fetcher()
    try:
        with pytest.raises(CollectiveError):
            await world.read_all(fetcher)
    finally:
        await fetcher.close()
