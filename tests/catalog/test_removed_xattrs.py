"""Removed files and folders come back with their extended attributes."""

import stat
import tracemalloc

import pytest
from support.catalogs import commit_path, operation_id, plan_path, put

from collective.catalog import datastores
from collective.catalog.queries.past_tree import PastTree, last_xattrs
from collective.catalog.requests.removed import list_removed
from collective.catalog.retention.release import would_end
from collective.wire import control_pb2, feed_pb2

FOLDER, FILE = b"/photos/trip", b"/photos/trip/one.jpg"
TAGS = {FOLDER: {b"user.colour": b"red"}, FILE: {b"user.rating": b"5", b"user.seen": b""}}


def set_xattrs(node, xattrs):
    return [
        feed_pb2.TreeOperation(set_xattr={"inode": node.number, "name": name, "value": value, "removed": value is None})
        for name, value in xattrs.items()
    ]


def append(catalog, node, operations):
    catalog.writer.append_store(node.store_id, feed_pb2.StorePublic(), operations=operations)


def tags_in(tree):
    return {path: tree.xattrs(tree.resolve(path).ino) for path in TAGS}


@pytest.fixture
def alice(federation):
    catalog = federation.catalogs["alice"]
    datastores.create_datastore(catalog.writer, b"/photos", 0, 0, {})
    put(catalog, FILE)
    for path, tags in TAGS.items():
        node = catalog.reader.tree.resolve(path)
        append(catalog, node, set_xattrs(node, tags))
    return catalog


@pytest.mark.parametrize(
    "restore",
    [
        control_pb2.RestoreRemoved(path=FOLDER),
        control_pb2.RestoreRemoved(path=FILE),
        control_pb2.RestoreVersion(path=FILE),
    ],
)
def test_a_restore_brings_them_back_and_counts_only_files_and_folders(alice, restore):
    commit_path(alice, operation_id(), control_pb2.RemovePath(path=FOLDER, recursive=True), "")
    assert plan_path(alice.writer, operation_id(), restore, "").count == 2
    commit_path(alice, operation_id(), restore, "")
    assert tags_in(alice.reader.tree) == TAGS


def test_the_past_shows_them(federation, alice):
    then_ns = int((federation.clock.wall() + 10) * 1e9)
    federation.clock.advance(60)
    commit_path(alice, operation_id(), control_pb2.RemovePath(path=FOLDER, recursive=True), "")
    assert tags_in(PastTree(alice.reader, then_ns)) == TAGS


@pytest.mark.parametrize("in_one_entry", [True, False])
def test_the_smallest_are_kept_as_they_were_last(alice, in_one_entry):
    folder, file = map(alice.reader.tree.resolve, TAGS)
    fitting = {b"user.rating": b"4", b"user.z": bytes(4096 - 18)}
    changes = set_xattrs(file, {b"user.a": bytes(65536), b"user.b": bytes(4090), b"user.seen": None} | fitting)
    unlink = feed_pb2.TreeOperation(unlink={"parent": folder.number, "name": b"one.jpg", "inode": file.number})
    for operations in [[*changes, unlink]] if in_one_entry else [changes, [unlink]]:
        append(alice, file, operations)
    assert last_xattrs(alice.reader, file.ino) == fitting


def test_counting_the_trash_does_not_hold_them_in_memory(alice):
    top, operations = alice.reader.tree.resolve(FOLDER), []
    for number in range(10**6, 10**6 + 100):
        name, mode = b"%d" % number, stat.S_IFDIR if number % 2 else stat.S_IFREG
        operations += [
            feed_pb2.TreeOperation(create={"parent": top.number, "name": name, "inode": number, "mode": mode}),
            feed_pb2.TreeOperation(set_xattr={"inode": number, "name": b"user.id", "value": name.ljust(4000)}),
        ]
    append(alice, top, operations)
    commit_path(alice, operation_id(), control_pb2.RemovePath(path=FOLDER, recursive=True), "")
    tracemalloc.start()
    try:
        (listed,) = list_removed(alice.writer, FOLDER, "")
        emptied = would_end(alice.writer, alice.reader.store(top.store_id), None, removed_only=True)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert listed.files == emptied.contents == 51
    assert peak_bytes < 200_000
