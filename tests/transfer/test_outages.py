"""Reading while a coordinator or a node is away: tickets that last, disks that are read beside a stopped node."""

import asyncio
import os
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from support.clocks import ManualClock
from support.memory import tmp_path as tmp_path
from support.nodes import CHUNK, CLOCK, Parts, World, copy

from collective.chunks import DiskReader
from collective.core.errors import Corrupt, NotFound, Refused, Unreachable
from collective.core.observe import SILENT
from collective.mount.settings import MountSettings
from collective.net.data.requests import DataReply
from collective.transfer.content.absences import Absences
from collective.transfer.content.download import Fetcher
from collective.transfer.content.holder import Holder
from collective.transfer.content.short_reads import ShortReads
from collective.transfer.content.ticket_client import RpcTicketProvider
from collective.transfer.content.version_pages import KnownChunk
from collective.transfer.version_stream import write_version
from collective.wire import control_pb2, lane_pb2

TICKET_SECONDS = 600


class Coordinator:
    """Gives tickets while it is there."""

    def __init__(self, clock: ManualClock) -> None:
        self.clock = clock
        self.is_away = False
        self.asked = 0
        self.nodes = [control_pb2.NodeLocation(address=f"node-0{number}@alice.media.collective") for number in (1, 2)]

    async def open(
        self, holder: str, store_id: bytes, version_id: bytes, *, with_content: bool = False
    ) -> control_pb2.OpenVersionReply:
        self.asked += 1
        if self.is_away:
            raise Unreachable("it restarts")
        ends = int((self.clock.wall() + TICKET_SECONDS) * 1000)
        return control_pb2.OpenVersionReply(expires_milliseconds=ends, nodes=self.nodes)

    async def read_segments(self, *asked: object) -> tuple[int, int]:
        raise AssertionError("its nodes answer")


class Connections:
    """Connections to alice's nodes, of which the second one has the chunk; `meanwhile` happens before it answers."""

    is_closed = is_silent = False

    def __init__(self, meanwhile: Callable[[], Awaitable[object]]) -> None:
        self.meanwhile = meanwhile
        self.node = ""

    def is_last_resort(self, address: str) -> bool:
        return False

    async def get(self, node: control_pb2.NodeLocation, turn: int) -> Connections:
        self.node = node.address
        return self

    get_for_reads = get

    def opened(self, address: str) -> None:
        return None

    def answers(self, method: int) -> bool:
        return True

    async def call(self, method: int, head: bytes, *body: bytes, **settings: object) -> DataReply:
        await self.meanwhile()
        if self.node.startswith("node-01"):
            raise NotFound("not here")
        return DataReply(lane_pb2.OpenReadReply(handle=1).SerializeToString(), memoryview(b""))


async def test_a_ticket_is_renewed_early_and_serves_to_its_end() -> None:
    """A coordinator that is away for five minutes at any moment costs the readers of open files nothing."""
    clock = ManualClock()
    coordinator = Coordinator(clock)
    holder = Holder("alice.media.collective", b"s", b"v", coordinator, None, clock)  # type: ignore[arg-type]
    first = await holder.ready()
    clock.advance(TICKET_SECONDS / 2 - 1)
    assert await holder.ready() is first
    coordinator.is_away = True
    clock.advance(2)
    assert await holder.ready() is first
    assert await holder.ready() is first
    assert coordinator.asked == 2, "not with every read"
    clock.advance(TICKET_SECONDS / 2 - 10)
    assert await holder.ready() is first
    clock.advance(10)
    with pytest.raises(Unreachable):
        await holder.ready()
    coordinator.is_away = False
    assert await holder.ready() is not first


async def test_a_reader_whose_clock_is_ahead_keeps_its_ticket() -> None:
    coordinator, clock = Coordinator(ManualClock()), ManualClock()
    clock.advance(7200)
    holder = Holder("alice.media.collective", b"s", b"v", coordinator, None, clock)  # type: ignore[arg-type]
    first = await holder.ready()
    coordinator.is_away = True
    clock.advance(TICKET_SECONDS - 10)
    assert await holder.ready() is first


async def test_a_ticket_may_be_renewed_or_given_up_while_a_read_is_under_way() -> None:
    """The nodes that came with the next one may be fewer; a read without one is refused, and made again."""
    clock = ManualClock()
    coordinator = Coordinator(clock)
    chunk, into = b"c" * 32, memoryview(bytearray(16))

    async def renew() -> None:
        if connections.node.startswith("node-02"):
            coordinator.nodes = coordinator.nodes[:1]
            clock.advance(TICKET_SECONDS)
            await holder.ready()

    async def give_up() -> None:
        holder.opened = None

    connections = Connections(renew)
    holder = Holder("alice.media.collective", b"s", b"v", coordinator, connections, clock)  # type: ignore[arg-type]
    await holder.read(chunk, 0, b"", 0, 1, into, hashes=False)
    assert holder.shown(chunk, 0) is None
    connections.meanwhile = give_up
    coordinator.nodes *= 2
    clock.advance(TICKET_SECONDS)
    with pytest.raises(Refused):
        await holder.read(chunk, 0, b"", 0, 1, into, hashes=False)
    known = KnownChunk(0, chunk, bytes(32), 16, 0, b"")
    assert ShortReads(clock.monotonic, Counter(), lambda holder: None).begin(holder, known, 0, into, None) is None


async def test_a_ticket_from_before_the_nodes_registered_is_used_once() -> None:
    """A coordinator that has just started again knows no node yet: the next read asks it anew."""
    clock = ManualClock()
    coordinator = Coordinator(clock)
    nodes, coordinator.nodes = coordinator.nodes, []

    async def answer_at_once() -> None:
        return None

    holder = Holder("alice.media.collective", b"s", b"v", coordinator, Connections(answer_at_once), clock)  # type: ignore[arg-type]
    into = memoryview(bytearray(16))
    with pytest.raises(Unreachable):
        await holder.read(b"c" * 32, 0, b"", 0, 1, into, hashes=False)
    coordinator.nodes = nodes
    await holder.read(b"c" * 32, 0, b"", 0, 1, into, hashes=False)


async def test_the_disk_of_a_stopped_node_is_read_by_its_own_home(tmp_path: Path) -> None:
    """Byte for byte, unless this home may not read the DataStore any more; other homes have no such way."""
    world = World(Parts(), tmp_path)
    node = await world.node("alice")
    content = os.urandom(2 * CHUNK + 70_001)
    await world.put(node, content)
    await node.stop()
    there = world.fetcher()
    own = Fetcher(
        world,
        world,
        there.connections,
        node.domain,
        CLOCK,
        SILENT,  # type: ignore[arg-type]
        disks=DiskReader(lambda: [tmp_path / "absent", node.store.backend.directory]),
    )
    assert await world.read_all(own) == content
    with pytest.raises(Unreachable):
        await world.read_all(there)
    world.may_read_here = lambda store_id, now: False  # type: ignore[method-assign]
    with pytest.raises(Refused, match="may not read"):
        await world.read_all(own)
    await own.close()
    await there.close()


async def test_a_read_waits_shorter_for_a_copy_that_no_home_reports_than_for_a_home(
    world: World, tmp_path: Path
) -> None:
    """Its only home may have been removed: whoever looks through a library would wait five minutes for each file."""
    node = await world.node("alice")
    await world.put(node, os.urandom(70_001))
    fetcher = world.fetcher()
    source = await fetcher.open(world.reference())
    world.holders = lambda store_id, version_id: []  # type: ignore[method-assign]
    for read in (fetcher.open(world.reference()), source.fill(0, 0, 1, memoryview(bytearray(65_536)))):
        with pytest.raises(Unreachable) as caught:
            await read
        assert MountSettings(tmp_path).away_seconds - caught.value.away_seconds == 30
    await fetcher.close()
    await node.stop()


async def test_a_file_that_was_never_read_counts_from_when_its_home_went_away(world: World) -> None:
    """Else a scan of a library would wait five minutes for each of that home's files."""
    node = await world.node("alice")
    await world.put(node, os.urandom(70_001))
    world.open = AsyncMock(side_effect=Unreachable("away"))  # type: ignore[method-assign]
    fetcher, clock = world.fetcher(), ManualClock()
    fetcher.tracker.absences = Absences(clock)
    for seconds in (0, 200, 400):
        with pytest.raises(Unreachable) as caught:
            await world.read_all(fetcher)
        assert caught.value.away_seconds == seconds
        clock.advance(200)
    await fetcher.close()


async def test_a_home_that_is_off_is_not_dialled_for_each_file(monkeypatch: pytest.MonkeyPatch) -> None:
    """After half a minute of failures it is asked once a second, and whenever a connection is open."""
    clock, coordinators = ManualClock(), Mock(call=AsyncMock(side_effect=Unreachable("it is off")))
    coordinators.connections.opened.return_value = None
    provider = RpcTicketProvider(coordinators)

    async def calls_for_a_file(after_seconds: float) -> int:
        clock.advance(after_seconds)
        coordinators.call.reset_mock()
        home = "alice.media.collective"
        for asking in (provider.open(home, b"s", b"v"), provider.fetch_pages(home, b"s", b"v", [])):
            with pytest.raises(Unreachable, match="it is off"):
                await asking
        return coordinators.call.call_count

    with monkeypatch.context() as patch:
        patch.setattr(asyncio.get_running_loop(), "time", clock.monotonic)
        assert [await calls_for_a_file(seconds) for seconds in (0, 300, 20, 20, 0.5, 0.5)] == [2, 2, 2, 1, 0, 1]
        coordinators.connections.opened.return_value = Mock()
        assert await calls_for_a_file(0) == 2


def test_how_long_nobody_has_answered() -> None:
    """Counted from the first call in vain; one home that answers is enough, and so is a refusal."""
    clock = ManualClock()
    absences = Absences(clock)
    for _ in range(3):
        absences.failed("alice", Unreachable("away"))
        clock.advance(100)
    absences.failed("bob", Unreachable("away"))
    clock.advance(10)
    assert absences.seconds(["alice"]) == 310
    assert absences.seconds(["alice", "bob"]) == 10
    absences.failed("bob", Refused("no"))
    assert absences.seconds(["alice", "bob"]) == 0
    clock.advance(1000)
    absences.failed("alice", Unreachable("away"))
    assert absences.seconds(["alice"]) == 0, "it may have been there meanwhile"


async def test_who_loses_the_right_to_read_does_not_wait_for_homes(world: World) -> None:
    """A holder that refuses may come back, so the read waits, but only until this home has the entry that took READ."""
    node = await world.node("alice")
    await world.put(node, os.urandom(70_001))

    async def refuse(*_: object, **__: object) -> control_pb2.OpenVersionReply:
        raise NotFound("no such version here for you")

    world.open = refuse  # type: ignore[method-assign]
    fetcher, out = world.fetcher(), memoryview(bytearray(65_536))
    source = await fetcher.open(world.reference())
    with pytest.raises(Unreachable):
        await source.fill(0, 0, 1, out)
    world.may_read_here = lambda store_id, now: False  # type: ignore[method-assign]
    with pytest.raises(Refused, match="may not read"):
        await source.fill(0, 0, 1, out)
    await fetcher.close()


@pytest.mark.parametrize("is_renewal", [False, True])
async def test_a_refused_ticket_does_not_make_a_file_damaged(
    world: World, monkeypatch: pytest.MonkeyPatch, is_renewal: bool
) -> None:
    """The holder may lack the entry of a grant or an adoption. Only a former holder's refusal is final."""
    content, out = os.urandom(70_001), memoryview(bytearray(65_536))
    stored = await world.put(await world.node("alice"), content)
    pages = {stored.layout.pages[0]: stored.pages[0], stored.layout.key_pages[0]: stored.key_pages[0]}
    fetcher = world.fetcher()
    fetcher.tracker.clock = clock = ManualClock(CLOCK.wall())
    source = await fetcher.open(world.reference(), for_bytes=is_renewal)
    clock.advance(TICKET_SECONDS * is_renewal)
    monkeypatch.setattr(world, "page", pages.get)
    with monkeypatch.context() as behind:
        behind.setattr(world, "open", AsyncMock(side_effect=NotFound("no such version here for you")))
        with pytest.raises(Unreachable, match="no holder gave the bytes"):
            await source.fill(0, 0, 1, out)
        behind.setattr(world, "partial_holders", world.holders)
        behind.setattr(world, "holders", lambda *version: [])
        with pytest.raises(Corrupt):
            await source.fill(0, 0, 1, out)
    await source.fill(0, 0, 1, out)
    assert out == content[: len(out)]
    await fetcher.close()


async def test_a_damaged_file_waits_shorter_for_a_former_holder_than_for_a_whole_copy(world: World) -> None:
    alice, bob = await world.node("alice"), await world.node("bob")
    await world.put(alice, os.urandom(70_001))
    alice.store.delete([alice.store.chunk_after(b"")[0]])
    await bob.stop()
    fetcher = world.fetcher()
    with pytest.raises(Unreachable) as whole:
        await world.read_all(fetcher)
    world.partial_holders, world.holders = world.holders, lambda *version: []  # type: ignore[method-assign]
    with pytest.raises(Unreachable, match=r"damaged \(store it again") as former:
        await world.read_all(fetcher)
    assert whole.value.away_seconds < former.value.away_seconds == MountSettings(Path()).away_seconds - 30
    await fetcher.close()


@pytest.mark.parametrize(("behind_seconds", "is_fetched"), [(3, True), (30, False)])
async def test_a_download_waits_briefly_for_a_holder_that_is_behind(
    world: World, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, behind_seconds: int, is_fetched: bool
) -> None:
    content, clock, give_ticket = os.urandom(70_001), ManualClock(CLOCK.wall()), world.open
    stored = await world.put(await world.node("alice"), content)
    pages = {stored.layout.pages[0]: stored.pages[0], stored.layout.key_pages[0]: stored.key_pages[0]}
    caught_up_at = clock.monotonic() + behind_seconds

    async def answer(holder: str, store_id: bytes, version_id: bytes, *, with_content: bool) -> object:
        clock.advance(1)
        if clock.monotonic() <= caught_up_at:
            raise NotFound("no such version here for you")
        return await give_ticket(holder, store_id, version_id)

    monkeypatch.setattr("collective.transfer.content.download.ASK_AGAIN_SECONDS", 0)
    monkeypatch.setattr(world, "open", answer)
    monkeypatch.setattr(world, "page", pages.get)
    fetcher = world.fetcher()
    fetcher.clock, fetcher.catch_up_seconds = clock, 5
    with (tmp_path / "got").open("wb") as file, nullcontext() if is_fetched else pytest.raises(Unreachable):
        await write_version(await fetcher.open(world.reference()), file.fileno())
    await fetcher.close()
    assert (tmp_path / "got").read_bytes() == content * is_fetched


@pytest.mark.parametrize(("before", "returns"), [("served", True), ("served", False), ("cut", True), ("", True)])
async def test_a_command_waits_once_for_a_holder_that_it_lost(
    world: World, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, before: str, returns: bool
) -> None:
    content, give_ticket, asked = os.urandom(70_001), world.open, []
    stored = await world.put(await world.node("alice"), content)
    pages = {stored.layout.pages[0]: stored.pages[0], stored.layout.key_pages[0]: stored.key_pages[0]}
    monkeypatch.setattr(world, "page", pages.get)

    async def answer(holder: str, store_id: bytes, version_id: bytes, *, with_content: bool) -> object:
        asked.append(holder)
        if not returns or len(asked) < 6:
            raise Unreachable("the connection was lost")
        return await give_ticket(holder, store_id, version_id)

    async def fetch() -> None:
        with (tmp_path / "got").open("wb") as file:
            await write_version(await fetcher.open(world.reference()), file.fileno())

    fetcher = world.fetcher()
    fetcher.is_patient, fetcher.on_long_wait = True, (told := set()).add
    if is_lost := bool(before):
        await fetch()
    if before == "cut":  # within its first read
        fetcher.served.clear()
        for connection in fetcher.connections._to("alice.media.collective"):
            connection.abort(Unreachable("cut"))
    for name, seconds in ("ASK_AGAIN", 0), ("LONG_WAIT", 0), ("RETURN", 60 if returns else 0.1):
        monkeypatch.setattr(f"collective.transfer.content.download.{name}_SECONDS", seconds)
    monkeypatch.setattr(world, "open", answer)
    with nullcontext() if is_lost and returns else pytest.raises(Unreachable):
        await fetch()
    assert (tmp_path / "got").read_bytes() == content * (is_lost and returns)
    assert told == ({"alice.media.collective"} if is_lost else set())
    if not returns:
        told.clear()
        with pytest.raises(Unreachable):
            await fetch()
        assert not told, "the next file does not wait again"
    await fetcher.close()


@pytest.mark.parametrize("is_command", [True, False])
@pytest.mark.long
async def test_a_command_waits_for_a_busy_disk(world: World, monkeypatch: pytest.MonkeyPatch, is_command: bool) -> None:
    node, content, answers = await world.node("alice"), os.urandom(70_001), asyncio.Event()
    await world.put(node, content)

    async def read(*request: Any) -> Any:
        asyncio.get_running_loop().call_later(0.1, answers.set)
        await answers.wait()
        return await node.service.shown.open_read(node.service.read, *request)

    node.answer_with({lane_pb2.LANE_OPEN_READ: read})
    monkeypatch.setattr("collective.transfer.content.download.CALL_TIMEOUT_SECONDS", 0.01)
    fetcher = world.fetcher()
    fetcher.is_patient = is_command
    with nullcontext() if is_command else pytest.raises(Unreachable):
        assert await world.read_all(fetcher) == content
    await fetcher.close()


@pytest.mark.parametrize("is_silent", [False, True])
async def test_a_command_asks_a_second_holder_of_a_small_file_only_if_the_first_is_late(
    world: World, is_silent: bool
) -> None:
    alice, bob, content = await world.node("alice"), await world.node("bob"), os.urandom(20_000)
    await world.put(alice, content)
    await copy(world, alice, bob)
    asked, (id_, size_bytes), open_bare = [], alice.store.chunk_after(b""), world.open

    async def open_version(holder: str, *version: bytes, with_content: bool) -> Any:
        asked.append(holder)
        opened = await open_bare(holder, *version)
        if with_content:
            opened.hashes = alice.store.read_hashes(id_)
            opened.sealed = bytes(alice.store.read_segments(id_, 0, 1, memoryview(bytearray(size_bytes))))
        return opened

    world.open, world.silent = open_version, {"alice"} if is_silent else set()
    fetcher = world.fetcher()
    fetcher.is_patient = True
    assert await world.read_all(fetcher) == content
    assert asked == [alice.domain, bob.domain][: 1 + is_silent]
    await fetcher.close()


async def test_files_from_another_disk_do_not_renew_the_wait_for_a_hung_one(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    node, answers = await world.node("alice"), asyncio.Event()
    await world.put(node, os.urandom(70_001))

    async def read(*request: Any) -> Any:
        await answers.wait()
        return await node.service.shown.open_read(node.service.read, *request)

    node.answer_with({lane_pb2.LANE_OPEN_READ: read})
    fetcher = world.fetcher()
    fetcher.is_patient = True
    with monkeypatch.context() as patch:
        patch.setattr("collective.transfer.content.download.CALL_TIMEOUT_SECONDS", 0.01)
        patch.setattr("collective.transfer.content.download.BUSY_DISK_SECONDS", 0.05)
        with pytest.raises(Unreachable):
            await world.read_all(fetcher)
    answers.set()
    await world.read_all(fetcher)
    await fetcher.close()
    assert fetcher.read_timeout_seconds("alice.media.collective") == 10
