"""`ls -R` is answered page by page, in order."""

import pytest
from support.catalogs import TestFederation, put

from collective.catalog.datastores import create_datastore
from collective.transfer.api import control, listing
from collective.wire import control_pb2


@pytest.fixture
def alice(tmp_path):
    federation = TestFederation(tmp_path)
    yield federation.add("alice")
    federation.close()


async def test_names_come_in_order_before_the_rest_is_read(alice, monkeypatch):
    """Each folder before what it holds; the first names are sent while most of the library is unread."""
    monkeypatch.setattr(listing, "FILES_PER_MESSAGE", 2)
    create_datastore(alice.writer, b"/media", 1, 1, {})
    for name in (b"a/1", b"a/2", b"a-b", b"b/c/1", b"b/c/2", b"b/c/3", b"b/d", b"e"):
        put(alice, b"/media/" + name)
    pages_read = []
    whole = alice.reader.tree.list
    monkeypatch.setattr(alice.reader.tree, "list", lambda *all, limit: pages_read.append(all) or whole(*all, limit))
    service = control.ControlService(alice, None)
    replies = service.list_files(None, control_pb2.ListFilesRequest(path=b"/media", recursive=True))
    paths = [info.path for info in (await anext(replies)).files]
    assert len(pages_read) <= 2
    async for reply in replies:
        paths += [info.path for info in reply.files]
    assert paths == sorted(paths, key=lambda path: path.split(b"/"))
    assert len(paths) == 11
