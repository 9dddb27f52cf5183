"""A home reads the disks of its own machine past the node, and also while its coordinator or node is silent."""

import asyncio
import os
import threading
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest
from simulation.loop import VirtualLoop
from support.clocks import ManualClock
from support.nodes import CHUNK

from collective.chunks import DiskReader
from collective.chunks.chunk_file import chunk_path
from collective.core.errors import Corrupt, Unreachable
from collective.core.layout import SEGMENT_BYTES
from collective.daemon.home_folder import HomeFolder
from collective.daemon.own_disks import disk_reader, note_disk, note_limits
from collective.transfer.content import own_disk
from collective.transfer.content.holder import Holder
from collective.transfer.content.own_disk import FOLDER_SECONDS, OwnDisk

WANTED = b"chunk", 1 << 20, 0, 16
CONTENT = os.urandom(2 * CHUNK + 70_001)


@pytest.fixture
async def node(world, tmp_path):
    node = await world.node("alice")
    await world.put(node, CONTENT)
    note_disk(HomeFolder(tmp_path), node.name, node.folder)
    return node


@pytest.fixture
async def fetcher(world, node, tmp_path):
    fetcher = replace(world.fetcher(), own_domain=node.domain, disks=disk_reader(HomeFolder(tmp_path)))
    yield fetcher
    await fetcher.close()


async def test_the_node_is_not_asked(world, node, fetcher):
    assert await world.read_all(fetcher) == CONTENT
    assert node.service.served_bytes == 0
    assert fetcher.served[node.domain] == len(CONTENT)


async def test_a_node_is_asked_for_as_long_as_it_limits_its_reads(world, node, fetcher, tmp_path):
    clock = ManualClock()
    fetcher.own_disk = OwnDisk(fetcher.disks, clock)
    for limits_reads in (False, True, False):
        note_limits(HomeFolder(tmp_path), node.name, limits_reads=limits_reads)
        clock.advance(FOLDER_SECONDS)
        node.service.served_bytes = 0
        assert await world.read_all(fetcher) == CONTENT
        assert (node.service.served_bytes >= len(CONTENT)) == limits_reads


async def test_the_node_is_asked_where_its_folder_cannot_be_read(world, node, fetcher, tmp_path):
    """As in a container, which sees the disk at another path."""
    note_disk(HomeFolder(tmp_path), node.name, tmp_path / "elsewhere")
    assert await world.read_all(fetcher) == CONTENT
    assert node.service.served_bytes >= len(CONTENT)
    source, out = await fetcher.open(world.reference()), memoryview(bytearray(SEGMENT_BYTES))
    await source.fill(0, 0, 1, out)
    assert await source.read_short(0, 1, out)
    assert out == CONTENT[SEGMENT_BYTES : 2 * SEGMENT_BYTES]


async def test_of_several_disks_only_the_one_with_the_version_is_touched(world, node, fetcher, tmp_path, monkeypatch):
    """The others may be spun down."""
    ticket, touched, read_run = world.ticket(node), set(), own_disk.read_run
    ticket.nodes.insert(0, type(node.location)(address=f"node-02@{node.domain}"))
    note_disk(HomeFolder(tmp_path), "node-02", tmp_path / "asleep")

    def noted(folder, *run, hashes):
        touched.add(folder)
        return read_run(folder, *run, hashes=hashes)

    monkeypatch.setattr(world, "ticket", lambda node: ticket)
    monkeypatch.setattr(own_disk, "read_run", noted)
    assert await world.read_all(fetcher) == CONTENT
    assert touched == {node.folder}


async def test_a_hung_disk_hides_no_other_while_the_node_is_off(world, node, fetcher, tmp_path, monkeypatch):
    answers, hung = threading.Event(), tmp_path / "hung"

    def path(folder, *chunk):
        assert folder != hung or answers.wait(5)
        return chunk_path(folder, *chunk)

    monkeypatch.setattr("collective.chunks.disk_reader.chunk_path", path)
    monkeypatch.setattr(Holder, "read", AsyncMock(side_effect=Unreachable("it is off")))
    fetcher.own_disk = OwnDisk(DiskReader(lambda: [hung, tmp_path / "empty", node.folder]), fetcher.clock)
    assert await world.read_all(fetcher) == CONTENT
    answers.set()


@pytest.mark.parametrize("damage", [lambda data: data[:1000], lambda data: data[:1000] + bytes(16) + data[1016:]])
async def test_a_damaged_chunk_is_refused(world, node, fetcher, damage):
    chunk = next(node.folder.glob("chunks/*/*"))
    chunk.write_bytes(damage(chunk.read_bytes()))
    with pytest.raises(Corrupt):
        await world.read_all(fetcher)


@pytest.mark.parametrize("silence_seconds", [0.0, 4.0])
async def test_a_film_hardly_waits_for_a_suspended_process(silence_seconds, monkeypatch):
    """It takes seconds to find out that nobody answers, so that is tried again the later the longer it took."""
    clock = ManualClock()
    disk = OwnDisk(DiskReader(lambda: ["disk"]), clock)
    monkeypatch.setattr(own_disk, "find_chunk", lambda folder, *chunk: folder)
    monkeypatch.setattr(own_disk, "read_run", lambda *run, hashes: (b"", b"film"))
    asked = 0

    async def ask_node():
        nonlocal asked
        asked += 1
        clock.advance(silence_seconds)
        raise Unreachable("no answer")

    while clock.monotonic() < 600:
        assert await disk.read("", ask_node, WANTED, memoryview(b""), hashes=False) == (b"", b"film")
        clock.advance(0.2)  # until the next part of the film is needed
    assert asked * silence_seconds <= 600 / 20 + 4
    assert asked > 5, "it may go on"


async def test_a_short_read_needs_no_connection_and_leaves_failures_to_the_ordinary_read(world, node, fetcher):
    source, out = await fetcher.open(world.reference()), memoryview(bytearray(SEGMENT_BYTES))
    await source.chunks(0)
    assert await source.read_short(0, 1, out)
    assert out == CONTENT[SEGMENT_BYTES : 2 * SEGMENT_BYTES]
    assert node.service.served_bytes == 0
    for keeps_size in (True, False):
        for chunk in node.folder.glob("chunks/*/*"):
            chunk.write_bytes(bytes(chunk.stat().st_size * keeps_size))
        assert await source.read_short(0, 1, out) is False


async def test_a_short_read_does_not_wait_for_a_hung_disk(world, node, fetcher, monkeypatch):
    source, answers = await fetcher.open(world.reference()), threading.Event()
    await source.chunks(0)
    monkeypatch.setattr(own_disk, "read_run", lambda *run, hashes: answers.wait(30))
    assert await source.read_short(0, 1, memoryview(bytearray(SEGMENT_BYTES))) is False
    assert node.domain in fetcher.tracker.backed_off
    answers.set()


@pytest.mark.parametrize(("seconds", "given_up"), [((0.2, 1.0, 2.0), [False, False, True]), ((1.0,), [True])])
def test_a_short_read_waits_longer_for_a_disk_that_answers_others(seconds, given_up):
    disk, holder = OwnDisk(DiskReader(list, str), ManualClock()), Mock(node_name="node-01", patience_seconds=0.3)
    delays = iter(seconds)
    disk._read = lambda *run, hashes: asyncio.sleep(next(delays))  # in virtual time

    async def read():
        reads = [disk.read_short(holder, WANTED, memoryview(b""), hashes=False) for _ in seconds]
        return await asyncio.gather(*reads, return_exceptions=True)

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        assert [isinstance(result, TimeoutError) for result in runner.run(read())] == given_up
