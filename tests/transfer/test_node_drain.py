"""A storage node is emptied: its chunks move to the home's other nodes, and none is ever on neither."""

import asyncio
import errno
import math
import threading
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from support.memory import tmp_path as tmp_path
from support.nodes import CLOCK, Parts, RunningNode

from collective.chunks import derive_chunk_key, encrypt_chunk
from collective.chunks.disk import Disk
from collective.core.address import FederatedAddress
from collective.core.errors import Corrupt, Full, Misconfigured, NotFound, Refused, Unreachable
from collective.core.observe import SILENT
from collective.core.rate_schedule import LEAST_RATE
from collective.daemon.home import Home as HomeFiles
from collective.health.node_findings import node_findings
from collective.identity import ComponentKind
from collective.net.data.connection import DataConnection
from collective.transfer.nodes import directory, service
from collective.transfer.nodes.directory import NodeDirectory
from collective.transfer.nodes.free_space import JournalDisk, space_of, space_on_nodes
from collective.transfer.nodes.push_connections import PushConnections
from collective.transfer.replicas import node_drain
from collective.transfer.replicas.chunk_repair import ChunkRepair
from collective.transfer.replicas.node_drain import CHUNKS_AT_ONCE, ROUND_SECONDS, NodeDrain
from collective.transfer.replicas.node_withdrawal import NodeWithdrawal
from collective.wire import control_pb2, feed_pb2, lane_pb2

OWN = "alice.media.collective"


class Home:
    """Two nodes with one coordinator's list of them."""

    def __init__(self, parts: Parts, folder: Path) -> None:
        self.first = RunningNode(parts, "alice", folder / "one")
        self.second = RunningNode(parts, "alice", folder / "two", "node-02")
        coordinator = parts.credentials("alice", "coord", ComponentKind.COORDINATOR)

        async def dial(address: FederatedAddress, place: str) -> DataConnection:
            return await parts.dial_as(coordinator, address, place)

        self.nodes = NodeDirectory(dial, SILENT)
        self.kept: list[list[str]] = []

    async def start(self) -> None:
        for node in (self.first, self.second):
            await node.start()
            request = control_pb2.RegisterNodeRequest(federated_address=node.location.address, capacity=1 << 30)
            request.endpoints.append(feed_pb2.Endpoint(type="lan", lane=node.location.lane_addresses[0]))
            self.nodes.register(request)
        self.second.policy.update(self.first.office.signing_key.public_key(), 1)
        self.restart()

    def restart(self) -> None:
        self.drain = NodeDrain(
            self.nodes, self.first.office, CLOCK, SILENT, OWN, lambda names: self.kept.append(list(names))
        )
        self.drain.resume(self.kept[-1] if self.kept else [])


@pytest.fixture
async def home(tmp_path: Path) -> AsyncIterator[Home]:
    made = Home(Parts(), tmp_path)
    await made.start()
    yield made
    await made.nodes.close()
    for node in (made.first, made.second):
        await node.stop()


async def test_chunks_move_and_are_deleted_a_round_later(home: Home) -> None:
    """A broken one stays behind and counts as missing, so that it is fetched from another home."""
    chunks = []
    for number in range(40):
        plain = bytes([number]) * 1000
        chunks.append(encrypt_chunk(derive_chunk_key(bytes(32), plain), plain))
        await home.first.store.put(chunks[-1].id, chunks[-1].encrypted)
    broken = chunks[7]
    path = home.first.folder / "chunks" / broken.id.hex()[:2] / f"{broken.id.hex()}-{len(broken.encrypted)}"
    path.write_bytes(bytes(path.stat().st_size))
    home.drain.begin("node-01")
    assert home.kept == [[f"node-01@{OWN}"]]
    await home.drain.tick(0.0)
    whole = {chunk.id for chunk in chunks} - {broken.id}
    assert all(home.first.store.has(id_) and home.second.store.has(id_) for id_ in whole)
    await home.nodes.refresh()
    assert (await home.nodes.for_writing(b"key", 1)).address.local_part == "node-02"
    assert home.first.store.missing(b"", 10) == [broken.id]
    for interruption in (lambda: home.drain.begin("node-01"), home.restart):
        interruption()
        await home.drain.tick(CLOCK.monotonic())
        assert home.first.store.status().chunk_count == len(whole), "not before the round is over"
    await home.drain.tick(CLOCK.monotonic() + ROUND_SECONDS)
    assert home.first.store.status().chunk_count == 0
    assert all(home.second.store.has(id_) for id_ in whole)


async def fill(node: RunningNode, count: int) -> dict[bytes, Path]:
    """Store chunks; their files by id, in the order in which they move."""
    files = {}
    for number in range(count):
        plain = bytes([number]) * 1000
        chunk = encrypt_chunk(derive_chunk_key(bytes(32), plain), plain)
        await node.store.put(chunk.id, chunk.encrypted)
        files[chunk.id] = node.folder / "chunks" / chunk.id.hex()[:2] / f"{chunk.id.hex()}-{len(chunk.encrypted)}"
    return dict(sorted(files.items()))


@pytest.mark.parametrize("drained", ["node-01", "node-02"])
@pytest.mark.parametrize("probes", ["work", "the pool's go elsewhere", "the disk has no room for one"])
async def test_nodes_that_see_one_folder_delete_nothing(
    home: Home, tmp_path: Path, drained: str, probes: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """node-02 stands on a pool that has node-01's disk, and that may put its own new files on another one."""
    files = await fill(home.first, 3)
    await fill(home.second, 3)
    home.second.folder.rename(tmp_path / "unused")
    home.second.folder.symlink_to(home.first.folder)
    monkeypatch.setattr(home.second.store.backend, "_opened", (home.first.folder / "collective-disk").stat())
    if probes != "work":
        monkeypatch.setattr(home.second.store.backend, "leave_probe", lambda name: True)
    if probes == "the disk has no room for one":
        monkeypatch.setattr(home.first.store.backend, "leave_probe", lambda name: False)
    await home.nodes.refresh()
    home.drain.begin(f"{drained}@{OWN}")
    await home.drain.tick(0.0)
    assert all(path.exists() for path in files.values())
    assert ("cannot show" if "no room" in probes else "use the same folder") in home.nodes.draining[
        f"{drained}@{OWN}"
    ].message


async def test_a_link_to_a_chunk_file_is_no_copy_of_it(home: Home) -> None:
    """As a deduplicating tool or a mover leaves them."""
    files, links = await fill(home.first, 3), await fill(home.second, 3)
    for id_, link in links.items():
        link.unlink()
        link.symlink_to(files[id_])
    await home.nodes.refresh()
    home.drain.begin("node-01")
    for now in (0.0, math.inf):
        await home.drain.tick(now)
    assert [(files[id_].exists(), links[id_].exists()) for id_ in files] == [(False, True)] * 3


@pytest.mark.parametrize("drained", ["node-01", "node-02"])
async def test_nodes_whose_chunks_folders_are_linked_delete_nothing(home: Home, tmp_path: Path, drained: str) -> None:
    files = await fill(home.first, 3)
    await fill(home.second, 3)
    (home.second.folder / "chunks").rename(tmp_path / "unused")
    (home.second.folder / "chunks").symlink_to(home.first.folder / "chunks")
    await home.nodes.refresh()
    home.drain.begin(drained)
    await home.drain.tick(0.0)
    assert all(path.exists() for path in files.values())
    assert "use the same folder" in home.nodes.draining[f"{drained}@{OWN}"].message


async def test_a_long_round_frees_the_node_as_it_goes(home: Home) -> None:
    """Each portion takes a minute here; only those of the last minute wait for the next round."""
    ids = list(await fill(home.first, 3 * CHUNKS_AT_ONCE + 1))
    home.drain.clock = Mock(monotonic=lambda: home.second.store.status().chunk_count / CHUNKS_AT_ONCE * ROUND_SECONDS)
    home.drain.begin("node-01")
    await home.drain.tick(0.0)
    assert all(map(home.second.store.has, ids))
    assert list(filter(home.first.store.has, ids)) == ids[2 * CHUNKS_AT_ONCE :]


async def test_an_obstacle_ends_with_the_first_portion_that_moves(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    await fill(home.first, 2)
    monkeypatch.setattr(node_drain, "CHUNKS_AT_ONCE", 1)
    home.drain.begin("node-01")
    home.nodes.draining[f"node-01@{OWN}"] = earlier = Unreachable("node-02 did not answer")
    push, seen = home.nodes.client.push, []

    async def watch(*arguments: Any) -> lane_pb2.PushReply:
        seen.append(home.nodes.draining[f"node-01@{OWN}"])
        return await push(*arguments)

    monkeypatch.setattr(home.nodes.client, "push", watch)
    await home.drain.tick(0.0)
    assert seen == [earlier, None]


async def test_room_is_limited_after_a_refusal_or_a_lasting_outage(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    """A restart of the nodes must not have other homes stand in for this one."""
    await home.nodes.refresh()
    assert home.nodes.free_bytes_if_full() == math.inf
    with pytest.raises(Full):
        await home.nodes.for_writing(b"key", 1 << 50)
    assert 0 < home.nodes.free_bytes_if_full() < 1 << 50
    for node in (home.first, home.second):
        await node.stop()
    await home.nodes.refresh()
    assert home.nodes.free_bytes_if_full() == math.inf
    monkeypatch.setattr(directory, "UNWRITABLE_SECONDS", 0.0)
    assert home.nodes.free_bytes_if_full() == 0


async def test_a_refusal_names_the_node_that_is_being_emptied(home: Home) -> None:
    home.drain.begin("node-01")
    await home.second.stop()
    with pytest.raises(Unreachable, match="not counting node-01"):
        await home.nodes.for_writing(b"key", 1)
    await home.nodes.withdraw(f"node-02@{OWN}")
    with pytest.raises(Full, match="not counting node-01"):
        await home.nodes.for_writing(b"key", 1)


def make_read_only(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Nothing below a folder can be renamed, or opened for writing."""
    real_open, real_rename = Path.open, Path.rename

    def refuse(path: Path) -> None:
        if path.is_relative_to(folder):
            raise OSError(errno.EROFS, "Read-only file system")

    def open_to_read(path: Path, mode: str = "r", **options: Any) -> object:
        if mode not in ("r", "rb"):
            refuse(path)
        return real_open(path, mode, **options)

    monkeypatch.setattr(Path, "open", open_to_read)
    monkeypatch.setattr(Path, "rename", lambda path, target: refuse(path) or real_rename(path, target))


async def test_a_read_only_disk_is_emptied_with_a_broken_chunk_on_it(
    home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = await fill(home.first, 40)
    broken, *whole = files
    files[broken].write_bytes(bytes(files[broken].stat().st_size))
    make_read_only(home.first.folder, monkeypatch)
    assert [node.address.local_part for node in await home.nodes.all_for_writing(b"key", 0)] == ["node-02"]
    home.drain.begin("node-01")
    await home.drain.tick(0.0)
    await home.drain.tick(CLOCK.monotonic() + ROUND_SECONDS)
    assert all(map(home.second.store.has, whole))
    assert home.first.store.status().chunk_count == 0
    assert home.first.store.missing(b"", 10) == [broken]


async def test_a_chunk_stays_while_only_a_read_only_disk_has_it_too(
    home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    (id_,) = await fill(home.first, 1) | await fill(home.second, 1)
    make_read_only(home.second.folder, monkeypatch)
    await home.nodes.refresh()
    home.drain.begin("node-01")
    await home.drain.tick(0.0)
    assert home.first.store.has(id_)


async def test_the_last_node_is_not_emptied(home: Home) -> None:
    home.drain.begin("node-02")
    with pytest.raises(Refused, match="only storage node"):
        home.drain.begin("node-01")
    with pytest.raises(NotFound):
        home.drain.begin("node-03")
    home.drain.begin("node-02", undo=True)
    assert home.nodes.draining == {}
    await home.drain.tick(0.0)
    await home.drain.tick(0.0)
    assert home.kept[-1] == []


async def test_no_chunk_is_deleted_on_two_nodes_that_both_have_it(home: Home) -> None:
    """The one is emptied while old files leave the other."""
    plain = bytes(1000)
    chunk = encrypt_chunk(derive_chunk_key(bytes(32), plain), plain)
    for node in (home.first, home.second):
        await node.store.put(chunk.id, chunk.encrypted)
    await home.nodes.refresh()
    first, second = home.nodes.all()
    chunks = [(chunk.id, len(chunk.encrypted))]
    await asyncio.gather(home.drain.move(first, chunks, [second]), home.drain.move(second, chunks, [first], first))
    assert home.first.store.has(chunk.id) or home.second.store.has(chunk.id)


async def test_a_chunk_stays_while_only_a_node_that_leaves_has_it_too(home: Home) -> None:
    plain = bytes(1000)
    chunk = encrypt_chunk(derive_chunk_key(bytes(32), plain), plain)
    for node in (home.first, home.second):
        await node.store.put(chunk.id, chunk.encrypted)
    await home.nodes.refresh()
    first, second = home.nodes.all()
    home.drain.begin("node-02")
    assert await home.drain.move(first, [(chunk.id, len(chunk.encrypted))], [second], second) == set()
    assert home.first.store.has(chunk.id)


async def test_a_chunk_that_was_deleted_meanwhile_holds_up_no_other(home: Home) -> None:
    """Those that are to leave a fast node are noted for some rounds."""
    plain = bytes(1000)
    chunk = encrypt_chunk(derive_chunk_key(bytes(32), plain), plain)
    await home.first.store.put(chunk.id, chunk.encrypted)
    await home.nodes.refresh()
    first, second = home.nodes.all()
    await home.drain.move(first, [(bytes(32), 1016), (chunk.id, len(chunk.encrypted))], [second], second)
    assert home.second.store.has(chunk.id)


async def test_a_node_that_cannot_reach_another_keeps_its_connection(home: Home) -> None:
    """Copies are tried again for as long as the other one is away: each try would leave a connection open."""

    async def away(address: FederatedAddress, place: str) -> DataConnection:
        raise Unreachable(f"{address} does not answer")

    home.first.service.push_connections = PushConnections(away)
    await home.nodes.refresh()
    first, second = home.nodes.all()
    connection = first.connection
    request = lane_pb2.PushRequest(node_address=str(second.address), lane_addresses=second.data_addresses)
    with pytest.raises(Unreachable, match="node-02"):
        await home.nodes.client.push(first, request)
    assert first.connection is connection


@pytest.mark.parametrize("damage", ["is gone", "cannot be opened"])
async def test_a_chunk_that_cannot_be_read_holds_up_no_other(home: Home, damage: str) -> None:
    files = await fill(home.first, 40)
    bad, *whole = files
    files[bad].unlink()
    if damage == "cannot be opened":
        files[bad].symlink_to(files[bad])
    home.drain.begin("node-01")
    await home.drain.tick(0.0)
    assert all(map(home.second.store.has, whole))


async def test_nor_does_one_that_an_object_store_withholds(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    """As an archived object. It stays, and is named as the obstacle."""
    bad, *whole = await fill(home.first, 3)
    monkeypatch.setattr(node_drain, "CHUNKS_AT_ONCE", 2)
    reading = Disk.reading

    def withhold(disk: Disk, id_: bytes, size_bytes: int) -> object:
        if id_ == bad:
            raise Unreachable("InvalidObjectState", "restore it")
        return reading(disk, id_, size_bytes)

    monkeypatch.setattr(Disk, "reading", withhold)
    home.drain.begin("node-01")
    await home.drain.tick(0.0)
    assert all(map(home.second.store.has, whole))
    assert obstacle(home).startswith("InvalidObjectState; restore it; or use node-01 again")


def obstacle(home: Home) -> str:
    """What `status` says: the cause, and the remedy."""
    findings = node_findings(home.nodes.all(), home.nodes.draining, "", ("", ""))
    (found,) = (one for one in findings if one.kind == "node-stays-full")
    return f"{found.message.partition(': ')[2]}; {found.mend}"


async def test_the_node_that_refuses_chunks_as_full_is_named(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    await fill(home.first, 2)
    monkeypatch.setattr(home.nodes.client, "push", AsyncMock(side_effect=Full("it is full", "make room on its disk")))
    home.drain.begin("node-01")
    await home.drain.tick(0.0)
    assert obstacle(home).startswith("at node-02, it is full; at node-02: make room on its disk")


async def test_room_is_the_remedy_only_where_it_is_lacking(home: Home) -> None:
    await fill(home.first, 1)
    home.nodes.promised_bytes = lambda: 1 << 40
    home.drain.begin("node-01")
    await home.drain.tick(0.0)
    assert "make room on the disk of node-02" in obstacle(home)
    await home.second.server.stop()
    await home.nodes.refresh()
    await home.drain.tick(CLOCK.monotonic() + ROUND_SECONDS)
    assert obstacle(home).startswith("no other storage node answers and takes data; start, repair or add one")


async def test_what_was_copied_before_an_undo_takes_its_room_once(home: Home) -> None:
    """Nothing more is copied, and nothing is deleted before the round is over; a restart changes neither."""
    copied = await fill(home.first, 2)
    home.drain.begin("node-01")
    await home.drain.tick(0.0)
    home.drain.begin("node-01", undo=True)
    home.restart()
    await home.drain.tick(CLOCK.monotonic())
    assert all(map(home.first.store.has, copied))
    (new,) = (await fill(home.first, 3)).keys() - copied
    await home.drain.tick(CLOCK.monotonic() + ROUND_SECONDS)
    assert all(map(home.second.store.has, copied))
    assert (home.first.store.status().chunk_count, home.first.store.has(new)) == (1, True)
    assert not home.second.store.has(new)


async def test_a_drain_that_cannot_be_remembered_does_not_begin(home: Home, tmp_path: Path) -> None:
    home.drain.keep = HomeFiles(tmp_path / "gone").note_draining
    with pytest.raises(Misconfigured, match="cannot be written"):
        home.drain.begin("node-01")
    assert home.nodes.draining == {}


async def test_a_node_takes_what_fits_of_a_portion(home: Home) -> None:
    await fill(home.first, 10)
    home.nodes.promised_bytes = lambda: home.second.store.status().capacity_bytes - 3500
    home.drain.begin("node-01")
    await home.drain.tick(0.0)
    assert home.second.store.status().chunk_count >= 3


async def test_bytes_that_are_sent_unasked_replace_a_broken_chunk(home: Home) -> None:
    """As after a check that failed or took too long."""
    ((id_, path),) = (await fill(home.first, 1)).items()
    encrypted = memoryview(path.read_bytes())[: home.first.store.size_of(id_)]
    path.write_bytes(bytes(path.stat().st_size))
    signed, _ = home.first.office.upload(OWN, b"", len(encrypted))
    await home.nodes.client.store_chunks(home.nodes.all()[0], signed, {id_: encrypted})
    home.first.store.check(id_)


async def test_a_chunk_is_copied_again_where_the_other_node_lists_a_broken_one(home: Home) -> None:
    await fill(home.first, 2)
    (gone, gone_file), (broken, broken_file) = (await fill(home.second, 2)).items()
    gone_file.unlink()
    broken_file.write_bytes(bytes(broken_file.stat().st_size))
    await home.nodes.refresh()
    home.drain.begin("node-01")
    await home.drain.tick(0.0)
    await home.drain.tick(CLOCK.monotonic() + ROUND_SECONDS)
    assert home.first.store.status().chunk_count == 0
    home.second.store.check(gone)
    home.second.store.check(broken)


async def test_a_node_is_not_empty_once_a_commit_has_found_a_chunk_there(home: Home) -> None:
    """Also when it stops before its next status."""
    await home.nodes.refresh()
    (id_,) = await fill(home.first, 1)
    await home.nodes.holding(b"", [(id_, home.first.store.size_of(id_))])
    for node in (home.first, home.second):
        await node.server.stop()
    await home.nodes.refresh()
    assert [node.withholds_chunks for node in home.nodes.all()] == [True, False]
    with pytest.raises(Unreachable):  # a commit goes on then
        await home.nodes.holding(b"", [(bytes(32), 1016)])
    assert [node.withholds_chunks for node in home.nodes.all()] == [True, True]


async def test_a_buckets_broken_chunk_counts_only_until_it_is_repaired(home: Home) -> None:
    """A disk's counts until its owner empties the quarantine."""
    home.second.service.storage_path = "s3://films/alice"
    for node in (home.first, home.second):
        (id_,) = await fill(node, 1)
        node.store.quarantine(id_, "broken")
    for unrepaired, counts in (({id_}, [1, 1]), (set(), [1, 0])):
        home.nodes.unrepaired = unrepaired
        await home.nodes.refresh()
        assert [node.status and node.status.quarantined_count for node in home.nodes.all()] == counts


async def test_free_space_counts_a_shared_disk_once_and_no_drained_node(
    home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each node offers 1 GiB of a disk that has one and a half, whether the journals lie on it or not."""
    disk_bytes = 3 << 29
    monkeypatch.setattr(Disk, "free_bytes", lambda disk: disk_bytes)

    async def free_bytes() -> set[int]:
        await home.nodes.refresh()
        disks = [JournalDisk(name, disk_bytes, 0, 0) for name in (home.first.store.backend.file_system, b"other")]
        return {*space_on_nodes(home.nodes.all()), *(space_of(home.nodes.all(), disk, 0).free_bytes for disk in disks)}

    assert await free_bytes() == {disk_bytes}
    with pytest.raises(Full):
        await home.nodes.all_for_writing(b"key", disk_bytes + 1)
    home.drain.begin("node-01")
    assert await free_bytes() == {1 << 30}
    await home.second.server.stop()
    assert await free_bytes() == {0}


async def test_a_home_is_not_full_while_the_target_of_a_drain_is_away(home: Home) -> None:
    """Its mounts would answer "No space left on device" during a restart of the new disk's machine."""
    await fill(home.first, 1)
    home.drain.begin("node-01")

    async def total_bytes() -> int:
        await home.nodes.refresh()
        return space_of(home.nodes.all(), JournalDisk(b"other", 0, 0, 0), 0, home.nodes.draining).total_bytes

    assert await total_bytes() > 1 << 30
    await home.second.server.stop()
    assert await total_bytes() == 0


async def test_a_chunk_whose_deletion_outlasts_the_call_does_not_count(
    home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A disk or bucket stalls, and the coordinator stops waiting. No commit or move may rely on the chunk."""
    (id_,) = await fill(home.first, 1)
    chunk, node = (id_, home.first.store.size_of(id_)), home.nodes.all()[0]
    stalled, goes_on = threading.Event(), threading.Event()
    monkeypatch.setattr(Disk, "ensure_ours", lambda disk: stalled.set() or goes_on.wait(10))
    deleting = asyncio.create_task(home.nodes.client.delete_chunks(node, [id_]))
    await asyncio.to_thread(stalled.wait, 10)
    deleting.cancel()
    await home.nodes.close()
    try:
        assert not await home.nodes.client.present_on(node, b"", [chunk])
    finally:
        goes_on.set()


async def test_a_pushed_chunk_has_time_for_its_share_of_the_least_rate(
    home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Three members are sent copies, each on three connections."""
    await fill(home.first, 1)
    monkeypatch.setattr(service, "write_chunks", write := AsyncMock())
    home.drain.begin("node-01")
    await home.drain.tick(0.0)
    assert write.call_args.args[-1] > (8 << 20) / (LEAST_RATE / 9)


async def test_a_node_that_got_a_chunk_since_its_last_status_is_not_removed(home: Home) -> None:
    unused: Any = None
    withdrawal = NodeWithdrawal(unused, home.nodes, unused, home.drain, Mock())
    await home.nodes.refresh()
    await fill(home.first, 1)
    with pytest.raises(Refused, match="not empty"):
        await withdrawal.withdraw_empty(f"node-01@{OWN}")
    await withdrawal.withdraw_empty(f"node-02@{OWN}")
    assert [node.address.local_part for node in home.nodes.all()] == ["node-01"]


async def test_a_withheld_object_does_not_look_like_an_absent_recipient(
    home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After Unreachable the sender repeats a whole batch of copies; after other errors it sends each by itself."""
    (id_,) = await fill(home.first, 1)
    monkeypatch.setattr(Disk, "reading", Mock(side_effect=Unreachable("InvalidObjectState", "restore it").local()))
    first, second = home.nodes.all()
    signed, _ = home.first.office.upload(OWN, b"", 2000)
    request = lane_pb2.PushRequest(
        node_address=str(second.address), lane_addresses=second.data_addresses, signed_ticket=signed, chunk_ids=[id_]
    )
    with pytest.raises(Misconfigured, match="InvalidObjectState\n  restore it"):
        await home.nodes.client.push(first, request)


async def test_a_file_is_repaired_onto_nodes_that_have_room_only_together(home: Home) -> None:
    chunks = [encrypt_chunk(bytes([number]) * 32, bytes(1000)) for number in range(4)]

    async def bring(version: object, pages: object, lacking: object, store: Any) -> AsyncIterator[int]:
        for chunk in chunks:
            await store(chunk.id, chunk.encrypted)
            yield len(chunk.encrypted)

    stores = home.first.store, home.second.store
    for store in stores:
        store._capacity_bytes = 2500
    repair = ChunkRepair(Mock(own_domain=OWN), home.nodes, home.first.office, Mock(bring=bring))
    await repair._pull((b"store", b"version"), [(chunk.id, len(chunk.encrypted)) for chunk in chunks], [])
    assert [store.status().chunk_count for store in stores] == [2, 2]


@pytest.mark.parametrize("broken", [0, 1])
async def test_small_chunks_of_a_repair_share_a_write_and_a_broken_one_fails_alone(home: Home, broken: int) -> None:
    chunks = [encrypt_chunk(bytes([number]) * 32, bytes(1000)) for number in range(8)]
    sent = [chunks[-1].encrypted] * broken + [chunk.encrypted for chunk in chunks[broken:]]
    repair = ChunkRepair(Mock(own_domain=OWN), home.nodes, tickets := Mock(wraps=home.first.office), Mock())
    writes = (repair._store(home.nodes.all()[0], chunk.id, one) for chunk, one in zip(chunks, sent, strict=True))
    results = await asyncio.gather(*writes, return_exceptions=True)
    assert [type(error) for error in results if error] == [Corrupt] * broken
    assert [home.first.store.keeps(chunk.id) for chunk in chunks] == [error is None for error in results]
    assert broken or tickets.upload.call_count == 1


async def test_a_repair_outlasts_its_first_upload_ticket(home: Home) -> None:
    chunk, office = encrypt_chunk(bytes(32), bytes(1000)), home.first.office
    clock, office.clock = office.clock, Mock(wall=Mock(return_value=office.clock.wall() - 86_400))

    async def bring(version: object, pages: object, lacking: object, store: Any) -> AsyncIterator[int]:
        office.clock = clock
        await store(chunk.id, chunk.encrypted)
        yield len(chunk.encrypted)

    repair = ChunkRepair(Mock(own_domain=OWN), home.nodes, office, Mock(bring=bring))
    await repair._pull((b"store", b"version"), [(chunk.id, len(chunk.encrypted))], [])
    assert home.first.store.keeps(chunk.id) or home.second.store.keeps(chunk.id)


async def test_a_check_leaves_out_the_chunk_that_cannot_be_opened_and_a_move_replaces_it(home: Home) -> None:
    await fill(home.first, 2)
    (bad, path), (whole, _) = (await fill(home.second, 2)).items()
    path.unlink()
    path.symlink_to(path)
    await home.nodes.refresh()
    (first, second), chunks = home.nodes.all(), [(id_, home.first.store.size_of(id_)) for id_ in (bad, whole)]
    assert await home.nodes.client.present_on(second, b"", chunks, check=True) == {whole}
    await home.drain.move(first, chunks, [second], second)
    home.second.store.check(bad)


async def test_a_chunk_that_one_disk_refuses_is_repaired_onto_another(home: Home) -> None:
    """A file with a broken inode cannot be replaced either."""
    chunk = encrypt_chunk(bytes(32), bytes(1000))

    async def bring(version: object, pages: object, lacking: object, store: Any) -> AsyncIterator[int]:
        await store(chunk.id, chunk.encrypted)
        yield len(chunk.encrypted)

    def fail_at_first_node(node: object, *unused: object) -> None:
        if node is store.call_args_list[0].args[0]:
            raise Misconfigured("the disk fails")

    home.nodes.client.store_chunks = store = AsyncMock(side_effect=fail_at_first_node)
    repair = ChunkRepair(Mock(own_domain=OWN), home.nodes, home.first.office, Mock(bring=bring))
    await repair._pull((b"store", b"version"), [(chunk.id, len(chunk.encrypted))], [])
    assert len({call.args[0].address for call in store.call_args_list}) == 2


async def test_a_node_is_not_empty_while_it_has_a_chunk_that_cannot_be_opened(home: Home) -> None:
    """It may be whole and the only copy, and the owner wipes a disk that is said to be empty."""
    (path,) = (await fill(home.first, 1)).values()
    path.unlink()
    path.symlink_to(path)
    home.drain.begin("node-01")
    await home.drain.tick(0.0)
    withdrawal = NodeWithdrawal(Mock(), home.nodes, Mock(), home.drain, Mock())
    with pytest.raises(Refused, match="not empty"):
        await withdrawal.withdraw_empty(f"node-01@{OWN}")
    path.unlink()
    home.first.store.look()
    await withdrawal.withdraw_empty(f"node-01@{OWN}")


async def test_nothing_moves_while_a_bucket_cannot_say_whether_it_has_one_of_the_chunks(home: Home) -> None:
    """To answer "present" could cost the last copy, and "absent" would send chunks to a store that is away."""
    ids = await fill(home.first, 2)
    await fill(home.second, 2)
    await home.nodes.refresh()
    (first, second), chunks = home.nodes.all(), [(id_, home.first.store.size_of(id_)) for id_ in ids]
    home.second.store.set_aside_broken = Mock(side_effect=Unreachable("the object store does not answer"))
    with pytest.raises(Unreachable, match="object store"):
        await home.drain.move(first, chunks, [second])
    assert all(map(home.first.store.has, ids))
    home.second.store.set_aside_broken = Mock()
    assert await home.drain.move(first, chunks, [second]) == set(ids)


async def test_a_failing_lookup_holds_up_no_other_chunk(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node_drain, "CHUNKS_AT_ONCE", 2)
    bad, *others = await fill(home.first, 3)
    home.drain.begin("node-01")
    await home.drain.tick(0.0)

    def look_up(ids: list[bytes], *, for_drain: bool) -> None:
        if bad in ids:
            raise Unreachable("InternalError")

    home.second.store.set_aside_broken = look_up
    await home.drain.tick(CLOCK.monotonic() + ROUND_SECONDS)
    assert [*filter(home.first.store.has, [bad, *others])] == [bad]
    assert obstacle(home).startswith("InternalError")


async def test_a_chunk_that_is_sent_during_its_deletion_is_kept(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    """The node reports it as absent, so a writer sends it, and relies on the answer."""
    chunk = encrypt_chunk(derive_chunk_key(bytes(32), b"film"), b"film")
    store, node = home.first.store, home.nodes.all()[0]
    await store.put(chunk.id, chunk.encrypted)
    stalled, goes_on, put_many = threading.Event(), threading.Event(), store.put_many
    monkeypatch.setattr(Disk, "ensure_ours", lambda disk: stalled.set() or goes_on.wait(10))
    monkeypatch.setattr(store, "put_many", lambda chunks: goes_on.set() or put_many(chunks))
    deleting = asyncio.create_task(home.nodes.client.delete_chunks(node, [chunk.id]))
    await asyncio.to_thread(stalled.wait, 10)
    ticket, _ = home.first.office.upload(OWN, b"", 1000)
    await home.nodes.client.store_chunks(node, ticket, {chunk.id: chunk.encrypted})
    goes_on.set()
    await deleting
    store.check(chunk.id)


async def test_a_chunk_on_its_way_to_the_quarantine_does_not_count(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    (id_,) = await fill(home.first, 1)
    chunk, node = (id_, home.first.store.size_of(id_)), home.nodes.all()[0]
    stalled, goes_on = threading.Event(), threading.Event()
    monkeypatch.setattr(Disk, "ensure_ours", lambda disk: stalled.set() or goes_on.wait(10))
    moving = asyncio.create_task(asyncio.to_thread(home.first.store.quarantine, id_, "a test"))
    await asyncio.to_thread(stalled.wait, 10)
    present = await home.nodes.client.present_on(node, b"", [chunk])
    goes_on.set()
    await moving
    assert not present


async def test_a_node_that_is_off_since_the_start_is_drained_and_used_again(home: Home) -> None:
    home.nodes.awaited = [feed_pb2.NodeCard(address=f"off@{OWN}")]
    home.drain.begin("off")
    await home.drain.tick(0.0)
    assert home.kept[-1] == [f"off@{OWN}"]
    home.drain.begin("off", undo=True)
    assert not home.nodes.draining
