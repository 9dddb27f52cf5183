"""Which files leave a home's fast storage node while it is nearly full."""

from collections.abc import Collection, Iterable, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock

import pytest
from support.catalogs import TestFederation, put_versions
from support.memory import tmp_path as tmp_path

from collective.catalog.datastores import create_datastore
from collective.catalog.retention.overflow import note_opened
from collective.catalog.retention.pins import pin
from collective.core.errors import Full
from collective.core.layout import ChunkReference, encrypted_size, ids_in_page
from collective.health.node_findings import tier_findings
from collective.transfer.replicas.node_tiers import NodeTiers
from collective.wire import feed_pb2

SIZE = 2_000_000


class Nodes:
    """A full node on flash, and a large one; the second round of a move deletes what the first copied."""

    def __init__(self, chunks: Iterable[bytes]) -> None:
        self.draining: dict[str, str] = {}
        self.fast = self.node("node-01", 10 * SIZE, {"type": "ssd"})
        self.large = self.node("node-02", 1000 * SIZE, {"type": "spinning_disk"})
        self.fast.chunks = set(chunks)
        self.copied: set[bytes] = set()
        self.listings = 0
        self.client = self

    def node(self, address: str, capacity_bytes: int, labels: dict[str, str]) -> Any:
        status = SimpleNamespace(capacity_bytes=capacity_bytes, free_bytes=0 if labels["type"] == "ssd" else 900 * SIZE)
        return SimpleNamespace(address=address, labels=labels, status=status, writable_status=status)

    def all(self) -> list[Any]:
        return [self.fast, self.large]

    async def chunks_after(self, node: Any, after: bytes) -> list[tuple[bytes, int]]:
        self.listings += not after
        return sorted((id_, encrypted_size(SIZE)) for id_ in node.chunks if id_ > after)

    async def move(
        self, node: Any, chunks: Sequence[tuple[bytes, int]], others: Collection[Any], target: Any
    ) -> set[bytes]:
        assert (node, others, target) == (self.fast, [self.large], self.large)
        ids = {id_ for id_, _ in chunks}
        gone = ids & self.copied
        self.copied |= ids
        node.chunks -= gone
        node.status.free_bytes += len(gone) * SIZE
        return gone


async def test_what_was_opened_longest_ago_leaves_a_fast_node(tmp_path: Path) -> None:
    """Until a fifth of it is free; what a program read lately stays. A pin is no reason to stay."""
    federation = TestFederation(tmp_path)
    alice = federation.add("alice")
    store = create_datastore(alice.writer, b"/media", feed_pb2.MEDIA, 1, {}).feed_id
    versions = put_versions(alice, store, 10, [alice.own_domain], size_bytes=SIZE)

    def chunks_of(version: bytes) -> set[bytes]:
        return {
            id_
            for page in alice.reader.pages(alice.reader.layout(store, version).pages).values()
            for id_ in ids_in_page(page)
        }

    nodes = Nodes(id_ for version in versions for id_ in chunks_of(version))
    pin(alice.writer, alice.reader.tree.resolve(b"/media/" + versions[0].hex().encode()))
    note_opened(alice.writer, dict.fromkeys([versions[1], *versions[3:]], 4e9))
    tiers = NodeTiers(alice, cast(Any, nodes), cast(Any, nodes))
    await tiers.tick()
    assert len(nodes.fast.chunks) == 10, "copied, and not deleted before the next round"
    for _ in range(3):
        await tiers.tick()
    assert nodes.copied == chunks_of(versions[0]) | chunks_of(versions[2])
    assert not nodes.copied & nodes.fast.chunks
    federation.close()


async def test_chunks_of_small_files_leave_where_there_are_no_others(tmp_path: Path) -> None:
    federation = TestFederation(tmp_path)
    nodes = Nodes(bytes([number]) * 32 for number in range(10))
    tiers = NodeTiers(federation.add("alice"), cast(Any, nodes), cast(Any, nodes))
    for _ in range(5):
        await tiers.tick()
    federation.close()
    assert (len(nodes.fast.chunks), nodes.listings) == (8, 1)


async def test_what_stops_the_move_is_a_finding_while_it_lasts(tmp_path: Path) -> None:
    federation = TestFederation(tmp_path)
    nodes, drain = Nodes([bytes(32)]), AsyncMock()
    drain.move.side_effect = Full("the storage is full", "add a disk")
    tiers = NodeTiers(federation.add("alice"), cast(Any, nodes), drain)
    with pytest.raises(Full):
        await tiers.tick()
    assert [finding.mend for finding in tier_findings(tiers.obstacles)] == ["add a disk"]
    nodes.fast.status.free_bytes = 5 * SIZE
    await tiers.tick()
    federation.close()
    assert not tiers.obstacles


async def test_a_chunk_that_cannot_move_does_not_end_all_searches(tmp_path: Path) -> None:
    federation = TestFederation(tmp_path)
    alice, chunk = federation.add("alice"), ChunkReference(b"c" * 32, SIZE)
    store = create_datastore(alice.writer, b"/media", feed_pb2.MEDIA, 1, {}).feed_id
    put_versions(alice, store, 1, [alice.own_domain], size_bytes=SIZE, chunks=[chunk])
    nodes, drain = Nodes([b"c" * 32]), AsyncMock()
    drain.move.return_value = set()
    tiers = NodeTiers(alice, cast(Any, nodes), drain)
    for _ in range(62):
        await tiers.tick()
    federation.close()
    drain.move.assert_called()
    assert nodes.listings == 2
