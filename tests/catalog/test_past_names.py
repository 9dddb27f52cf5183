"""Undoing renames for `--at` hides no file of that time."""

import pytest
from support.catalogs import TestFederation, commit_path, operation_id, plan_path, put

from collective.catalog import Catalog, datastores
from collective.catalog.commit.batch import commit_operations
from collective.catalog.queries.past_tree import UNKNOWN_NAMES, PastTree
from collective.catalog.requests.planner import Planner
from collective.transfer.api.listing import walk
from collective.wire import control_pb2, feed_pb2

BEFORE = {b"/m/d/a": 1, b"/m/d/b": 2}


@pytest.fixture
def alice(federation: TestFederation) -> Catalog:
    catalog = federation.catalogs["alice"]
    datastores.create_datastore(catalog.writer, b"/m", 0, 0, {})
    for path, size in BEFORE.items():
        put(catalog, path, bytes(size))
    return catalog


def passed(federation: TestFederation) -> PastTree:
    federation.clock.advance(2)
    return PastTree(federation.catalogs["alice"].reader, int((federation.clock.wall() - 1) * 1e9))


def move(alice: Catalog, source: bytes, destination: bytes) -> None:
    commit_path(alice, operation_id(), control_pb2.MovePath(source=source, destination=destination), "")


def remove(alice: Catalog, path: bytes) -> None:
    commit_path(alice, operation_id(), control_pb2.RemovePath(path=path), "")


def sizes(past: PastTree, top: bytes = b"/m") -> dict[bytes, int]:
    nodes = walk(past, top, past.resolve(top), recursive=True)
    return {path: node.size_bytes for path, node in nodes if not node.is_directory}


def append(alice: Catalog, operation: feed_pb2.TreeOperation) -> None:
    """Without the owner's checks."""
    alice.writer.append_store(alice.reader.datastores()[0].feed_id, operations=[operation])


def planned_move(alice: Catalog, source: bytes, destination: bytes) -> Planner:
    request = control_pb2.MovePath(source=source, destination=destination)
    return plan_path(alice.writer, operation_id(alice.own_domain), request, "")


def test_renames_during_the_walk_are_undone_too(federation: TestFederation, alice: Catalog) -> None:
    past = passed(federation)
    put(alice, b"/m/later/new", b"new")
    folder = past.resolve(b"/m/d")
    move(alice, b"/m/d/a", b"/m/later")
    assert [name for name, _ in past.list(folder.ino)] == [b"a", b"b"]
    move(alice, b"/m/later", b"/m/latest")
    assert sizes(past) == BEFORE


def test_entries_that_a_snapshot_replaces_during_the_read_give_a_note(
    federation: TestFederation, alice: Catalog
) -> None:
    past = passed(federation)
    put(alice, b"/m/later/new", b"new")
    past.content(alice.reader.tree.resolve(b"/m/d/a"))  # finds its place in the feed
    move(alice, b"/m/d/a", b"/m/later")
    with alice.writer.database.change():
        alice.writer.database.execute("DELETE FROM entries WHERE rowid = (SELECT max(rowid) FROM entries)")
    assert sizes(past) == {b"/m/later/a": 1, b"/m/d/b": 2}
    assert past.notes == [f"/m {UNKNOWN_NAMES}"]


def test_a_skipped_operation_is_not_undone(federation: TestFederation, alice: Catalog) -> None:
    plan = planned_move(alice, b"/m/d/a", b"/m/c")
    move(alice, b"/m/d/a", b"/m/c")
    past = passed(federation)
    append(alice, plan.changes[0].operation)
    assert sizes(past) == {b"/m/c": 1, b"/m/d/b": 2}


def test_a_queued_rename_whose_target_had_gone_hides_nothing(federation: TestFederation, alice: Catalog) -> None:
    """Its entry still names the target, which therefore shows under both names."""
    plan = planned_move(alice, b"/m/d/a", b"/m/d/b")
    move(alice, b"/m/d/b", b"/m/c")
    past, now = passed(federation), federation.clock.wall()
    commit_operations(
        alice.writer, plan.store.feed_id, plan.changes, actor_domain=alice.own_domain, now=now, compare_and_set=False
    )
    assert sizes(past) == {b"/m/d/a": 1, b"/m/c": 2, b"/m/d/b": 2}


def test_a_stale_replaced_inode_hides_no_removed_file(federation: TestFederation, alice: Catalog) -> None:
    plan = planned_move(alice, b"/m/d/a", b"/m/d/b")
    move(alice, b"/m/d/b", b"/m/c")
    put(alice, b"/m/d/b", b"new")
    past = passed(federation)
    remove(alice, b"/m/d/b")
    append(alice, plan.changes[0].operation)
    assert sizes(past) == {b"/m/d/a": 1, b"/m/c": 2, b"/m/d/b": 3}


def test_a_folder_asked_for_by_its_later_name_is_as_it_was(federation: TestFederation, alice: Catalog) -> None:
    top, file = map(alice.reader.tree.resolve, (b"/m", b"/m/d/a"))
    append(alice, feed_pb2.TreeOperation(link=feed_pb2.Link(parent=top.number, name=b"link", inode=file.number)))
    past = passed(federation)
    remove(alice, b"/m/d/a")
    move(alice, b"/m/d/b", b"/m/d/b.locked")
    move(alice, b"/m/d", b"/m/e")
    assert sizes(past, b"/m/e") == {b"/m/e/a": 1, b"/m/e/b": 2}
    assert [past.resolve(b"/m/e/" + name).size_bytes for name in (b"a", b"b", b"b.locked")] == [1, 2, 2]


@pytest.mark.parametrize("inner", [b"/m/d/inner", b"/m/later/inner"])
def test_a_nested_datastore_whose_folder_has_changed_is_named(
    federation: TestFederation, alice: Catalog, inner: bytes
) -> None:
    datastores.create_datastore(alice.writer, inner, 0, 0, {})
    put(alice, inner + b"/c", b"old")
    assert inner + b"/c" in sizes(past := passed(federation))
    assert not past.notes
    past = passed(federation)
    move(alice, b"/m/d", b"/m/e")
    put(alice, b"/m/later/new", b"new")
    move(alice, b"/m/e/a", b"/m/later")
    datastores.create_datastore(alice.writer, b"/m/later/newer", 0, 0, {})
    assert sizes(past) == BEFORE
    (note,) = past.notes
    assert inner.decode() in note
    assert sizes(past, inner) == {inner + b"/c": 3}


def test_a_stale_replaced_folder_does_not_show_inside_itself(federation: TestFederation, alice: Catalog) -> None:
    for path in (b"/m/d/moved", b"/m/d/target"):
        commit_path(alice, operation_id(), control_pb2.MakeDirectory(path=path), "")
    queued = planned_move(alice, b"/m/d/moved", b"/m/d/free").changes[0].operation
    queued.rename.to_name, queued.rename.replaced_inode = b"target", alice.reader.tree.resolve(b"/m/d/target").number
    move(alice, b"/m/d/target", b"/m/top")
    move(alice, b"/m/d", b"/m/top")
    past = passed(federation)
    append(alice, queued)
    ((_, inner),) = past.list(past.resolve(b"/m/top").ino)
    assert [name for name, _ in past.list(inner.ino)] == [b"a", b"b", b"moved"]
