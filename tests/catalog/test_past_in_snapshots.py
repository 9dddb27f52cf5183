"""`--at` for times whose entries were dropped for a snapshot."""

import pytest
from support.catalogs import TestFederation, a_layout, commit_path, operation_id, plan_path, put

from collective.catalog import Catalog, datastores, maintenance
from collective.catalog.queries.past_tree import UNKNOWN_NAMES, PastTree
from collective.catalog.requests.removed import UNKNOWN_LINKS
from collective.catalog.snapshots.create import fold, point_to
from collective.catalog.snapshots.truncate import drop_entries
from collective.transfer.api.listing import list_tree
from collective.wire import control_pb2, feed_pb2

HOUR = 3600
BEFORE = {b"/m/a": 3, b"/m/b": 3}


@pytest.fixture
def alice(federation: TestFederation) -> Catalog:
    catalog = federation.catalogs["alice"]
    datastores.create_datastore(catalog.writer, b"/m", 0, 0, {})
    for path in BEFORE:
        put(catalog, path, b"old")
    return catalog


def pause(federation: TestFederation) -> int:
    """Two hours pass; the time in the middle."""
    federation.clock.advance(2 * HOUR)
    return int((federation.clock.wall() - HOUR) * 1e9)


def listed_from_snapshot(alice: Catalog, at_ns: int) -> tuple[dict[bytes, int], str]:
    """The sizes by path, and the notes."""
    store = alice.reader.datastores()[0].feed_id
    base = fold(alice.writer, store)
    point_to(alice.writer, store, base, *(a_layout(members=[alice.own_domain]) for _ in range(2)))
    drop_entries(alice.writer, store, base.seq)
    while maintenance.sweep(alice.writer):
        continue
    replies = list(list_tree(alice.reader, PastTree(alice.reader, at_ns), b"/m", None, recursive=True))
    sizes = {file.path: file.size_bytes for reply in replies for file in reply.files}
    return sizes, "".join(note for reply in replies for note in reply.notes)


def test_a_restored_folder_says_that_hard_links_may_be_missing(federation: TestFederation, alice: Catalog) -> None:
    def notes(path: bytes) -> list[str]:
        with alice.database.change():
            plan = plan_path(alice.writer, operation_id(), control_pb2.RestoreRemoved(path=path), "")
        return list(plan.report.notes) if plan.report else []

    put(alice, b"/m/folder/file", b"old")
    commit_path(alice, operation_id(), control_pb2.RemovePath(path=b"/m/folder", recursive=True), "")
    commit_path(alice, operation_id(), control_pb2.RemovePath(path=b"/m/a"), "")
    assert notes(b"/m/folder") == []
    listed_from_snapshot(alice, pause(federation))
    assert (notes(b"/m/folder"), notes(b"/m/a")) == ([UNKNOWN_LINKS], [])


def remove_with_time(alice: Catalog, name: bytes, time_ns: int) -> None:
    node = alice.reader.tree.resolve(b"/m/" + name)
    unlink = feed_pb2.Unlink(parent=1, name=name, inode=node.number)
    operation = feed_pb2.TreeOperation(id=operation_id(), time_nanoseconds=time_ns, unlink=unlink)
    alice.writer.append_store(node.store_id or b"", operations=[operation])


@pytest.mark.parametrize("is_dated", [False, True])
def test_what_was_overwritten_or_removed_since_shows(
    federation: TestFederation, alice: Catalog, is_dated: bool
) -> None:
    """A later file that is unchanged proves that they existed; without one a note doubts it."""
    if is_dated:
        put(alice, b"/m/c", b"old")
    at_ns = pause(federation)
    put(alice, b"/m/a", b"encrypted")
    put(alice, b"/m/b.locked", b"encrypted")
    commit_path(alice, operation_id(), control_pb2.RemovePath(path=b"/m/b"), "")
    sizes, note = listed_from_snapshot(alice, at_ns)
    assert sizes == BEFORE | ({b"/m/c": 3} if is_dated else {})
    assert note == f"/m {UNKNOWN_NAMES}" if is_dated else "added later" in note


def test_a_change_that_was_queued_for_long_does_not_bring_later_contents(
    federation: TestFederation, alice: Catalog
) -> None:
    at_ns = pause(federation)
    put(alice, b"/m/a", b"encrypted")
    remove_with_time(alice, b"b", at_ns - 1)
    sizes, note = listed_from_snapshot(alice, at_ns)
    assert sizes == BEFORE
    assert "out of order" in note


def test_a_clock_that_is_years_ahead_hides_nothing(federation: TestFederation, alice: Catalog) -> None:
    remove_with_time(alice, b"b", 2 * pause(federation))
    put(alice, b"/m/b", b"new")
    at_ns = pause(federation)
    remove_with_time(alice, b"a", 2 * at_ns)
    assert listed_from_snapshot(alice, at_ns)[0] == BEFORE


def test_a_renamed_file_shows_under_its_latest_name_with_a_note(federation: TestFederation, alice: Catalog) -> None:
    at_ns = pause(federation)
    commit_path(alice, operation_id(), control_pb2.MakeDirectory(path=b"/m/later"), "")
    commit_path(alice, operation_id(), control_pb2.MovePath(source=b"/m/a", destination=b"/m/later"), "")
    sizes, note = listed_from_snapshot(alice, at_ns)
    assert sizes.keys() == {b"/m/b", b"/m/later", b"/m/later/a"}
    assert UNKNOWN_NAMES in note
