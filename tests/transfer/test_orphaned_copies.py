"""A host looks after its copies of a removed member's DataStores."""

from contextlib import closing
from pathlib import Path
from unittest.mock import AsyncMock, Mock

from support.catalogs import TestFederation, operation_id, put_versions
from support.memory import tmp_path as tmp_path

from collective.catalog import datastores, holdings
from collective.core.errors import Unreachable
from collective.transfer.nodes.chunk_guard import ChunkGuard
from collective.transfer.replicas.orphaned_copies import OrphanedCopies
from collective.wire import feed_pb2


async def test_whole_copies_are_stated_again_although_an_earlier_datastore_fails(tmp_path: Path) -> None:
    with closing(TestFederation(tmp_path)) as federation:
        alice, bob = federation.add("alice"), federation.add("bob")
        versions = {}
        for path in (b"/one", b"/two"):
            store_id = datastores.create_datastore(bob.writer, path, feed_pb2.MEDIA, 2, {}).feed_id
            versions[store_id] = put_versions(bob, store_id, 2, [bob.own_domain, alice.own_domain])
        federation.sync()
        holdings.put_pages(alice.writer, dict(bob.database.rows("SELECT name, page FROM pages")))
        removal = feed_pb2.RemoveMember(member_domain=bob.own_domain)
        alice.writer.append_root([feed_pb2.RootOperation(id=operation_id(), remove_member=removal)])
        later = alice.reader.datastores()[1].feed_id
        whole, lost = versions[later]
        on_disk = dict.fromkeys(alice.reader.chunk_ids(alice.reader.layout(later, whole)))
        nodes = Mock(holding=AsyncMock(side_effect=[Unreachable("a node does not answer"), on_disk]))
        kept = Mock(repair=Mock(nodes=nodes, guard=ChunkGuard(), present=set()), fetch=AsyncMock())

        await OrphanedCopies(alice, kept).tick(0.0)

        assert alice.reader.holders(later, whole) == [alice.own_domain]
        assert alice.reader.holders(later, lost) == []
