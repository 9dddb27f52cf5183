"""What earlier contents take: each byte once."""

import os

import pytest
from support.catalogs import TestFederation, commit_path, operation_id

from collective.catalog import Catalog, datastores
from collective.catalog.queries.earlier_contents import earlier_contents
from collective.catalog.retention.release import endings_of
from collective.chunks import compute_layout_hash, page_name
from collective.core.layout import ChunkReference, encode_page
from collective.core.sizes import MIB
from collective.wire import control_pb2, feed_pb2

CHUNK = 8 * MIB


def store(catalog: Catalog, path: bytes, chunks: list[bytes], chunk_bytes: int = CHUNK) -> None:
    """A file of these chunks, as `put` stores it."""
    page, key_page = encode_page([ChunkReference(id_ * 32, chunk_bytes) for id_ in chunks]), os.urandom(60)
    layout = feed_pb2.Layout(
        version_id=os.urandom(16),
        size_bytes=chunk_bytes * len(chunks),
        chunk_size_bytes=chunk_bytes,
        coding=feed_pb2.Coding(k=1),
        pages=[page_name(page)],
        key_pages=[page_name(key_page)],
    )
    layout.layout_hash = compute_layout_hash(layout)
    standing = catalog.reader.tree.find(path)
    content = feed_pb2.Content(size_bytes=layout.size_bytes, version_id=layout.version_id, key_pages=layout.key_pages)
    put = control_pb2.PutFile(
        path=path,
        content=content,
        layout=layout,
        pages=[page],
        key_pages=[key_page],
        expected_inode=standing.number if standing else 0,
        expected_version_id=(standing.version_id or b"") if standing else b"",
    )
    commit_path(catalog, operation_id(), put, "client@alice.media.collective")


def remove(catalog: Catalog, path: bytes) -> None:
    commit_path(catalog, operation_id(), control_pb2.RemovePath(path=path), "")


def taken(catalog: Catalog) -> int:
    """In chunks."""
    return (
        sum(content.size_bytes for content in earlier_contents(catalog.reader, catalog.reader.datastores()[0])) // CHUNK
    )


def test_each_byte_of_earlier_contents_counts_once(federation: TestFederation) -> None:
    alice = federation.catalogs["alice"]
    datastores.create_datastore(alice.writer, b"/media", 0, 0, {})
    store(alice, b"/media/image", [b"a", b"b", b"c"])
    store(alice, b"/media/image", [b"a", b"B", b"c"])
    store(alice, b"/media/image", [b"a", b"B", b"C"])
    assert taken(alice) == 2, "of a file that was edited what was replaced"
    for name in (b"one", b"two", b"three"):
        store(alice, b"/media/" + name, [b"x", b"y"])
    remove(alice, b"/media/one")
    assert taken(alice) == 2, "of a file that is there twice more nothing"
    remove(alice, b"/media/two")
    remove(alice, b"/media/three")
    assert taken(alice) == 4, "of three equal files one"
    remove(alice, b"/media/image")
    assert taken(alice) == 7


def test_copies_of_one_version_count_once_among_the_compared_files(
    federation: TestFederation, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("collective.catalog.queries.earlier_contents.COMPARED_AT_MOST", 2)
    alice = federation.catalogs["alice"]
    datastores.create_datastore(alice.writer, b"/media", 0, 0, {})
    for name in (b"a", b"b"):
        path = b"/media/" + name
        store(alice, path, [name])
        store(alice, path + b" again", [name])
        remove(alice, path + b" again")
        for copy in (b"1", b"2"):
            commit_path(alice, operation_id(), control_pb2.CopyPath(source=path, destination=path + copy), "")
    assert taken(alice) == 0


def test_a_backup_of_two_small_chunks_counts_with_the_replaced_one(federation: TestFederation) -> None:
    alice = federation.catalogs["alice"]
    backups = datastores.create_datastore(alice.writer, b"/backups", feed_pb2.BACKUP, 0, {})
    for last in (b"b", b"c"):
        store(alice, b"/backups/mail", [b"a", last], backups.chunk_size_bytes)
    assert [content.size_bytes for content in earlier_contents(alice.reader, backups)] == [4 * MIB]


def test_versions_that_are_kept_by_their_number_have_no_end(federation: TestFederation) -> None:
    alice = federation.catalogs["alice"]
    request = control_pb2.CreateDataStoreRequest(path=b"/media", limits={"keep_seconds": 3600, "keep_versions": 2})
    media = datastores.configure_datastore(alice.writer, request)
    for chunk in (b"a", b"b", b"c", b"d"):
        store(alice, b"/media/notes", [chunk])
    assert endings_of(alice.writer, media) == [(86_400 + 3600, CHUNK), (None, 2 * CHUNK)]
    remove(alice, b"/media/notes")
    assert endings_of(alice.writer, media) == [(86_400 + 3600, 4 * CHUNK)]
