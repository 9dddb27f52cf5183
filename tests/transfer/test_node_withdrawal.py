"""What a user is told before a storage node is revoked."""

from typing import Any
from unittest.mock import AsyncMock

import pytest
from simulation.disks import Disk
from support.catalogs import a_layout
from support.writing import World

from collective.catalog import datastores, holdings
from collective.catalog.commit import outbox
from collective.catalog.snapshots import create
from collective.chunks import page_name
from collective.core.layout import ChunkReference, encode_page
from collective.transfer.replicas.node_withdrawal import NodeWithdrawal
from collective.wire import feed_pb2


@pytest.mark.parametrize("is_queued", [True, False])
async def test_files_that_are_queued_or_lack_their_list_count_as_lost(members: World, is_queued: bool) -> None:
    """No other home has them, and the home has no other node."""
    alice = members.members["alice"]
    store = datastores.create_datastore(alice.catalog.writer, b"/media", 0, 1, {}).feed_id
    page = encode_page([ChunkReference(b"c" * 32, 5000)])
    layout = a_layout(5000, pages=[page_name(page)], members=[alice.domain])
    if is_queued:
        staged = await alice.make(store, b"film")
        staged.layout.CopyFrom(layout)
        staged.operation.create.content.version_id = layout.version_id
        staged.pages.append(page)
        outbox.enqueue(alice.catalog.writer, store, [staged], now=0)
    else:
        alice.catalog.writer.append_store(store, feed_pb2.StorePublic(layouts=[layout]))
    disk: Any = Disk()
    unused: Any = None
    found = await NodeWithdrawal(alice.catalog, disk, unused, unused, AsyncMock(return_value=set())).consequences(
        "node-01"
    )
    assert (found.unknown_reason, found.contents_lost) == ("", 1)
    assert found.lost_paths == [b"/media/film"] * is_queued


@pytest.mark.parametrize(
    ("set_aside", "disk_errors", "lost"), [([b"c" * 32], 0, 1), ([b"d" * 32], 0, 0), ([b"d" * 32], 1, 1), (None, 0, 1)]
)
async def test_a_lost_file_counts_while_the_node_may_have_its_unreadable_chunk(
    members: World, set_aside: list[bytes] | None, disk_errors: int, lost: int
) -> None:
    """A repair of that disk brings the file back. None: the node does not answer."""
    alice = members.members["alice"]
    writer = alice.catalog.writer
    store = datastores.create_datastore(writer, b"/media", 0, 1, {}).feed_id
    page = encode_page([ChunkReference(b"c" * 32, 5000)])
    layout = a_layout(5000, pages=[page_name(page)], members=[alice.domain])
    holdings.put_pages(writer, {page_name(page): page})
    writer.append_store(store, feed_pb2.StorePublic(layouts=[layout]))
    holdings.lose(writer, [(store, layout.version_id)])
    disk: Any = Disk()
    (node,) = disk.all()
    node.status.disk_errors = disk_errors
    node.missing, node.status = frozenset(set_aside or ()), set_aside and node.status
    unused: Any = None
    found = await NodeWithdrawal(alice.catalog, disk, unused, unused, AsyncMock(return_value=set())).consequences(
        "node-01"
    )
    assert (found.unknown_reason, found.contents_lost) == ("", lost)


async def test_a_copy_that_is_not_confirmed_makes_no_node_safe_to_revoke(members: World) -> None:
    alice, bob = members.members["alice"], members.members["bob"]
    store = datastores.create_datastore(alice.catalog.writer, b"/media", 0, 2, {}).feed_id
    layout = a_layout(5000, pages=[b"p" * 32], members=[bob.domain, alice.domain])
    alice.catalog.writer.append_store(store, feed_pb2.StorePublic(layouts=[layout]))
    holdings.hold(alice.catalog.writer, store, [layout.version_id])
    disk: Any = Disk()
    unused: Any = None
    withdrawal = NodeWithdrawal(alice.catalog, disk, unused, unused, AsyncMock(side_effect=[set(), {bob.domain}]))
    assert not (await withdrawal.consequences("node-01")).unknown_reason
    assert bob.domain in (await withdrawal.consequences("node-01")).unknown_reason


async def test_a_snapshot_counts_as_no_file(members: World) -> None:
    """One part is here alone. The other may be what a silent home needs, so that is still reported."""
    alice, bob = members.members["alice"], members.members["bob"]
    writer = alice.catalog.writer
    store = datastores.create_datastore(writer, b"/media", 0, 2, {}).feed_id
    parts = [a_layout(5000, pages=[b"p" * 32], members=[*others, alice.domain]) for others in ([], [bob.domain])]
    create.point_to(writer, store, create.fold(writer, store), *parts)
    holdings.hold(writer, store, [part.version_id for part in parts])
    disk: Any = Disk()
    unused: Any = None
    withdrawal = NodeWithdrawal(alice.catalog, disk, unused, unused, AsyncMock(return_value={bob.domain}))
    found = await withdrawal.consequences("node-01")
    assert (found.contents_lost, found.contents_elsewhere, found.lost_paths) == (0, 0, [])
    assert bob.domain in found.unknown_reason
