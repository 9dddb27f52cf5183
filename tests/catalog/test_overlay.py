"""The law of overlays: what an overlay shows of operations is what their entry makes of the tree."""

import random
import tempfile
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.catalogs import TestFederation, operation_id
from support.laws import law
from support.operations import NAMES, NUMBERS, likely_operation

from collective.catalog import DataStore, Node, datastores
from collective.catalog.commit import outbox
from collective.catalog.commit.preconditions import content_of
from collective.catalog.models import content_in
from collective.catalog.queries import joined_tree
from collective.catalog.queries.joined_tree import JoinedTree
from collective.catalog.tree.namespace import located
from collective.catalog.tree.overlay import Overlay
from collective.catalog.tree.overrides import Contents, Override, OverridesBySeq
from collective.core.errors import NotFound
from collective.wire import feed_pb2


def sensible_operation(
    rng: random.Random, view: JoinedTree | Overlay, store: DataStore, time_ns: int
) -> feed_pb2.TreeOperation:
    """Half of the time one that names what really stands where."""
    operation = likely_operation(rng, time_ns)
    change = operation.WhichOneof("change")
    if change in ("unlink", "rename") and rng.random() < 0.8:
        standing = [(parent, name, node) for parent, name, node in walk(view, store)]
        if not standing:
            return operation
        parent, name, node = rng.choice(standing)
        if change == "unlink":
            operation.unlink.CopyFrom(feed_pb2.Unlink(parent=parent, name=name, inode=node.number))
        else:
            rename = operation.rename
            rename.inode, rename.from_parent, rename.from_name = node.number, parent, name
            target = [
                other.number for at, called, other in standing if (at, called) == (rename.to_parent, rename.to_name)
            ]
            if target and rng.random() < 0.8:
                rename.replaced_inode = target[0]
    return operation


def walk(view: JoinedTree | Overlay, store: DataStore) -> Iterator[tuple[int, bytes, Node]]:
    """(number of the folder, name, node) of everything below a DataStore's root."""
    waiting = [1]
    while waiting:
        parent = waiting.pop()
        after, limit = b"", 2
        while page := view.list(located(store, parent), after, limit):
            after = page[-1][0]
            for name, node in page:
                yield parent, name, node
                if node.is_directory:
                    waiting.append(node.number)
            if len(page) < limit:
                break


def shown(view: JoinedTree | Overlay, store: DataStore) -> list[object]:
    """Everything that a view tells of a DataStore."""
    told: list[object] = [view.get(located(store, 1)), dict(view.xattrs(located(store, 1)))]
    for parent, name, node in sorted(walk(view, store), key=lambda one: one[:2]):
        assert view.lookup(located(store, parent), name) == node == view.get(node.ino)
        content = view.content(node) if node.mode & 0o170000 == 0o100000 else None
        told.append((parent, name, node, content, dict(view.xattrs(node.ino))))
    return told


@law(25)
@pytest.mark.parametrize("packed", [False, True])
@given(seed=st.integers(0, 2**32))
def test_an_overlay_shows_what_the_entry_will_make(packed: bool, seed: int) -> None:
    """Random operations through an overlay and into the feed: every node, link, xattr, listing and refusal is equal.

    Some of the operations were applied before the overlay began; when all is settled the overlay is empty again.
    """
    rng = random.Random(seed)
    with tempfile.TemporaryDirectory() as folder:
        federation = TestFederation(Path(folder))
        alice = federation.add("alice")
        store = datastores.create_datastore(alice.writer, b"/media", 0, 0, {})
        now_ns = int(federation.clock.wall() * 1000) * 1_000_000
        for _ in range(rng.randint(0, 2)):
            alice.writer.append_store(
                store.feed_id,
                operations=[
                    sensible_operation(rng, alice.reader.tree, store, now_ns) for _ in range(rng.randint(0, 20))
                ],
            )

        def content(seq: int) -> Contents:
            return content_in(store.feed_id, content_of(operations[seq]))

        overlay, operations, reasons = Overlay(alice.reader.tree, content if packed else None), [], {}
        for seq in range(rng.randint(1, 40)):
            operation = sensible_operation(rng, overlay, store, now_ns + seq)
            operations.append(operation)
            reason = overlay.apply(seq, store, operation, now_ns)
            overlay.pack()
            if reason:
                reasons[seq] = reason
        before = shown(overlay, store)
        position = alice.writer.append_store(store.feed_id, operations=operations)
        refused = alice.database.rows(
            "SELECT number, reason FROM refused_operations WHERE seq = ? AND feed <> 0", position.seq
        )
        mine = {number: reason for number, reason in refused if number in reasons or number < len(operations)}
        assert mine == reasons
        assert shown(alice.reader.tree, store) == before
        overlay.settle(range(len(operations)))
        assert shown(overlay, store) == before
        assert len(overlay) == 0
        state = overlay
        assert not any((state.nodes, state.names, state.overridden_xattrs, state.fresh, state.places))
        federation.close()


@law(25)
@given(st.lists(st.tuples(st.sampled_from([-257, -256, -1, 0, 1, 255, 256, 257, 2**40]), st.integers(0, 3))))
def test_touched_overrides_are_kept_as_in_a_dictionary_of_lists(calls: list[tuple[int, int]]) -> None:
    touched, model = OverridesBySeq(), dict[int, list[Override]]()
    for seq, count in calls:
        if overrides := [Override() for _ in range(count)]:
            touched.add(seq, overrides)
            model.setdefault(seq, []).extend(overrides)
        else:
            assert touched.pop(seq) == model.pop(seq, [])
        assert len(touched) == len(model)


def created(number: int, name: bytes, parent: int = 1, mode: int = 0o100644) -> feed_pb2.TreeOperation:
    return feed_pb2.TreeOperation(
        id=operation_id("bob"), create=feed_pb2.Create(parent=parent, name=name, inode=number, mode=mode)
    )


def unlinked(number: int, name: bytes) -> feed_pb2.TreeOperation:
    return feed_pb2.TreeOperation(id=operation_id("bob"), unlink=feed_pb2.Unlink(parent=1, name=name, inode=number))


def test_a_folder_made_here_is_never_asked_of_the_base(federation: TestFederation) -> None:
    """Lookups and listings in a directory that the overlay made itself cost no query."""
    alice = federation.catalogs["alice"]
    store = datastores.create_datastore(alice.writer, b"/media", 0, 0, {})
    overlay = Overlay(alice.reader.tree)
    assert not overlay.apply(1, store, created(2, b"folder", mode=0o040755), 5)
    assert not overlay.apply(2, store, created(3, b"file", parent=2), 5)
    alice.reader.tree.lookup = alice.reader.tree.list = alice.reader.tree.get = None  # type: ignore[method-assign,assignment]  # whoever asks it fails
    folder = located(store, 2)
    assert overlay.lookup(folder, b"file").number == 3
    assert [name for name, _ in overlay.list(folder)] == [b"file"]
    with pytest.raises(NotFound):
        overlay.lookup(folder, b"other")


def test_an_open_file_outlives_its_name(federation: TestFederation) -> None:
    """Kept, an inode is gettable without a name, here and when the base lost it too, until it is dropped."""
    alice = federation.catalogs["alice"]
    store = datastores.create_datastore(alice.writer, b"/media", 0, 0, {})
    alice.writer.append_store(store.feed_id, operations=[created(2, b"here"), created(3, b"there")])
    overlay = Overlay(alice.reader.tree)
    here, there = located(store, 2), located(store, 3)
    overlay.keep(here)
    overlay.keep(there)
    assert not overlay.apply(1, store, unlinked(2, b"here"), 5)
    alice.writer.append_store(store.feed_id, operations=[unlinked(3, b"there")])
    for ino in (here, there):
        assert overlay.get(ino).link_count == 0
        overlay.content(overlay.get(ino))
        overlay.amend(ino, mode=0o100600)
        assert overlay.get(ino).mode == 0o100600
        assert overlay.xattrs(ino) == {}
        overlay.drop(ino)
        with pytest.raises(NotFound):
            overlay.get(ino)


def answer(tree: JoinedTree, question: str, *arguments: object) -> object:
    try:
        return getattr(tree, question)(*arguments)
    except NotFound:
        return None


@law(60)
@given(seed=st.integers(0, 2**32))
def test_deferring_queued_changes_alters_no_answer(seed: int) -> None:
    """One tree lays each change on at once, the other when a random question depends on it."""
    rng = random.Random(seed)
    with tempfile.TemporaryDirectory() as folder, closing(TestFederation(Path(folder))) as federation:
        alice = federation.add("alice")
        store = datastores.create_datastore(alice.writer, b"/media", 0, 0, {})
        alice.writer.append_store(store.feed_id, operations=[likely_operation(rng, 1) for _ in range(20)])
        eager, lazy = JoinedTree(alice.reader), JoinedTree(alice.reader)
        with alice.database.change():
            for time_ns in range(1, 120):
                operation = sensible_operation(rng, eager, store, time_ns)
                operation.id.writer = alice.own_domain
                staged = outbox.Change(operation=operation, promised=rng.random() < 0.1)
                outbox.enqueue(alice.writer, store.feed_id, [staged], now=1e9)
                if rng.random() < 0.02:
                    alice.database.execute("UPDATE staged SET state = 'refused' WHERE random = ?", operation.id.random)
                if rng.random() < 0.15:
                    ino = located(store, rng.choice(NUMBERS))
                    asked = rng.choice(["get", "list", "xattrs", "place_of", "lookup"])
                    arguments = (ino, rng.choice(NAMES)) if asked == "lookup" else (ino,)
                    expected = answer(eager, asked, *arguments)
                    most_loaded = rng.choice([-1000, 1000])  # unload at each step, or not at all
                    with patch.multiple(
                        joined_tree, ROWS_PER_LOOK=1, MAX_ROWS_LOADED=most_loaded, MAX_ROWS_DROPPED_PER_ANSWER=1000
                    ):
                        assert answer(lazy, asked, *arguments) == expected
        assert shown(lazy, store) == shown(eager, store)


def test_an_impossible_promised_link_removes_nothing(tmp_path: Path) -> None:
    with closing(TestFederation(tmp_path)) as federation:
        alice = federation.add("alice")
        store = datastores.create_datastore(alice.writer, b"/media", 0, 0, {})
        overlay, place = Overlay(alice.reader.tree), {"parent": 1, "name": b"file"}
        overlay.apply(1, store, feed_pb2.TreeOperation(create={**place, "inode": 100, "mode": 0o100644}), 1)
        assert overlay.apply_promised(2, store, feed_pb2.TreeOperation(link={**place, "inode": 101}), 2)
        assert overlay.lookup(located(store, 1), b"file").number == 100


def test_a_listing_passes_many_removed_names_with_few_queries(tmp_path: Path) -> None:
    """opendir and rmdir ask for one name."""
    with closing(TestFederation(tmp_path)) as federation:
        alice = federation.add("alice")
        store = datastores.create_datastore(alice.writer, b"/media", 0, 0, {})
        files = [feed_pb2.Create(parent=1, name=b"%d" % n, inode=n, mode=0o100644) for n in range(100, 400)]
        creates = [feed_pb2.TreeOperation(id=operation_id(), create=file) for file in files]
        alice.writer.append_store(store.feed_id, operations=creates)
        overlay = Overlay(alice.reader.tree)
        for file in files[:-2]:
            unlink = feed_pb2.Unlink(parent=1, name=file.name, inode=file.inode)
            assert not overlay.apply(file.inode, store, feed_pb2.TreeOperation(unlink=unlink), 1)
        with patch.object(overlay.base, "list", wraps=overlay.base.list) as asked:
            assert [name for name, _ in overlay.list(located(store, 1), limit=1)] == [b"398"]
        assert asked.call_count < 10
