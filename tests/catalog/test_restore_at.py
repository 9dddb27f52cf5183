"""`restore --at` makes a folder as it was, and changes nothing else."""

import os
import random
import stat
from contextlib import suppress

import pytest
from support.catalogs import TestFederation, commit_path, operation_id, plan_path, put, put_film

from collective.catalog import Catalog, datastores, holdings
from collective.catalog.commit.batch import commit_operations
from collective.catalog.requests.planner import Planner
from collective.core.errors import Conflict, NotFound, Refused
from collective.transfer.api.listing import walk
from collective.wire import control_pb2, feed_pb2


@pytest.fixture
def alice(federation: TestFederation) -> Catalog:
    catalog = federation.catalogs["alice"]
    datastores.create_datastore(catalog.writer, b"/m", 0, 0, {})
    change(catalog, control_pb2.MakeDirectory(path=b"/m/in"))
    change(catalog, control_pb2.MakeDirectory(path=b"/m/out"))
    return catalog


def change(alice: Catalog, request) -> None:
    commit_path(alice, operation_id(), request, "")


def moment(federation: TestFederation) -> int:
    federation.clock.advance(2)
    return int((federation.clock.wall() - 1) * 1000)


def restore(alice: Catalog, at: int, path: bytes = b"/m/in", **options) -> control_pb2.RestoreReport:
    request = control_pb2.RestoreAt(path=path, at_milliseconds=at, **options)
    plan = plan_path(alice.writer, operation_id(alice.own_domain), request, "")
    outcomes = commit(alice, plan.changes)
    assert not [one for one in outcomes if one.reason]
    return plan.report


def commit(alice: Catalog, changes):
    store, now = alice.reader.datastores()[0], alice.clock.wall()
    return commit_operations(
        alice.writer, store.feed_id, changes, actor_domain=alice.own_domain, now=now, compare_and_set=True
    )[0]


def planner(alice: Catalog) -> Planner:
    return Planner(alice.writer, alice.reader.datastores()[0], operation_id(alice.own_domain), "", alice.clock.wall())


def contents(alice: Catalog, top: bytes = b"/m/in") -> dict[bytes, object]:
    """By path below `top`: None for a folder, a link's target, or a file's content and time."""
    tree = alice.reader.tree
    return {
        path[len(top) :]: (tree.content(node), node.mtime_ns) if stat.S_ISREG(node.mode) else node.symlink_target
        for path, node in walk(tree, top, tree.resolve(top), recursive=True)
    }


def hard_links(alice: Catalog, top: bytes = b"/m/in") -> set[frozenset[bytes]]:
    names: dict[int, set[bytes]] = {}
    for path, node in walk(alice.reader.tree, top, alice.reader.tree.resolve(top), recursive=True):
        names.setdefault(node.number, set()).add(path[len(top) :])
    return set(map(frozenset, names.values()))


def change_at_random(alice: Catalog, chance: random.Random, tops: list[bytes]) -> None:
    def path() -> bytes:
        return b"/".join([chance.choice(tops), *chance.choices([b"a", b"b", b"c"], k=chance.randint(1, 3))])

    kind, one, other = chance.choice("ppppfmmmrrdlls"), path(), path()
    with suppress(Conflict, NotFound):
        if kind == "p":
            put(alice, one, chance.randbytes(chance.randint(1, 2)))
        elif kind == "f" and alice.reader.tree.find(one) is None:
            put_film(alice, one, [alice.own_domain])
        elif kind == "m":
            change(alice, control_pb2.MovePath(source=one, destination=other))
        elif kind == "r":
            change(alice, control_pb2.RemovePath(path=one, recursive=True))
        elif kind == "d":
            change(alice, control_pb2.MakeDirectory(path=one, parents=True))
        elif kind in "ls" and alice.reader.tree.find(other) is None:
            top = chance.choice(tops)
            files = [name for name, what in contents(alice, top).items() if what is not None]
            with alice.database.change():
                plan = planner(alice)
                *folder, name = other.split(b"/")[2:]
                parent = plan.directory(folder, make=True)
                if kind == "s":
                    plan.create(parent, name, stat.S_IFLNK | 0o777, symlink_target=one)
                elif files:
                    plan.link(alice.reader.tree.resolve(top + chance.choice(files)).number, parent, name)
                commit(alice, plan.plan().changes)


@pytest.mark.parametrize("seed", range(int(os.environ.get("RESTORE_SEEDS", "12"))))
def test_any_changes_are_undone_and_so_is_the_restore(federation: TestFederation, alice: Catalog, seed: int) -> None:
    chance = random.Random(seed)
    states = []
    for _ in range(2):
        for _ in range(40):
            change_at_random(alice, chance, [b"/m/in"])
            federation.clock.advance(0.001)
        states.append((moment(federation), contents(alice), hard_links(alice)))
    at, before, _ = states[0]

    restore(alice, at, destination=b"/m/copy")
    assert (contents(alice, b"/m/copy"), hard_links(alice, b"/m/copy")) == states[0][1:]
    assert (contents(alice), hard_links(alice)) == states[1][1:]

    for at, before, links in states:
        restore(alice, at, delete=True)
        assert (contents(alice), hard_links(alice)) == (before, links)
        assert restore(alice, at, delete=True) == control_pb2.RestoreReport()


@pytest.mark.parametrize("seed", range(int(os.environ.get("RESTORE_SEEDS", "6"))))
def test_without_delete_no_path_goes_and_other_folders_stay(
    federation: TestFederation, alice: Catalog, seed: int
) -> None:
    chance = random.Random(seed)
    for _ in range(30):
        change_at_random(alice, chance, [b"/m/in"])
    at, before = moment(federation), contents(alice)
    for _ in range(60):
        change_at_random(alice, chance, [b"/m/in", b"/m/out"])
    later, outside, shared = contents(alice), contents(alice, b"/m/out"), hard_links(alice, b"/m")
    restore(alice, at)
    after = contents(alice)
    in_the_way = tuple(path + b"/" for path, what in before.items() if what and later.get(path, b"") is None)
    assert after.keys() >= later.keys()
    assert all(after[path] == what for path, what in before.items() if not (path + b"/").startswith(in_the_way))
    linked = {name for names in shared if any(name.startswith(b"/in/") for name in names) for name in names}
    now = contents(alice, b"/m/out")
    assert now.keys() == outside.keys()
    assert all(now[path] == what for path, what in outside.items() if b"/out" + path not in linked)


def test_a_file_that_was_replaced_gets_its_permissions_back(federation: TestFederation, alice: Catalog) -> None:
    put(alice, b"/m/in/letter", b"private", 0o600)
    at = moment(federation)
    put(alice, b"/m/in/new", b"garbage", 0o666)
    change(alice, control_pb2.MovePath(source=b"/m/in/new", destination=b"/m/in/letter"))
    restore(alice, at, b"/m/in/letter")
    node = alice.reader.tree.resolve(b"/m/in/letter")
    assert (node.mode, alice.reader.tree.content(node).to_content().inline) == (stat.S_IFREG | 0o600, b"private")


def test_undoing_a_restore_keeps_a_private_file_private(federation: TestFederation, alice: Catalog) -> None:
    put(alice, b"/m/in/conf", b"example", 0o644)
    first = moment(federation)
    put(alice, b"/m/in/new", b"password", 0o600)
    change(alice, control_pb2.MovePath(source=b"/m/in/new", destination=b"/m/in/conf"))
    for at, mode in ((first, 0o644), (moment(federation), 0o600)):
        restore(alice, at)
        assert stat.S_IMODE(alice.reader.tree.resolve(b"/m/in/conf").mode) == mode


def test_a_private_folder_that_was_made_again_is_closed(federation: TestFederation, alice: Catalog) -> None:
    put(alice, b"/m/in/letter")
    plan = planner(alice)
    plan.add(set_attributes=feed_pb2.SetAttributes(inode=alice.reader.tree.resolve(b"/m/in").number, mode=0o40700))
    commit(alice, plan.plan().changes)
    at = moment(federation)
    change(alice, control_pb2.RemovePath(path=b"/m/in", recursive=True))
    change(alice, control_pb2.MakeDirectory(path=b"/m/in"))
    restore(alice, at)
    assert (alice.reader.tree.resolve(b"/m/in").mode, list(contents(alice))) == (0o40700, [b"/letter"])


def test_a_change_that_waited_for_the_owner_is_not_undone_unasked(federation: TestFederation, alice: Catalog) -> None:
    request = control_pb2.MakeDirectory(path=b"/m/in/made before")
    queued = plan_path(alice.writer, operation_id(alice.own_domain), request, "")
    at = moment(federation)
    federation.clock.advance(3600)
    commit(alice, queued.changes)
    put(alice, b"/m/out/junk")
    with pytest.raises(Refused, match="/m/in/made before has a change from before that time"):
        restore(alice, at, delete=True)
    assert restore(alice, at, b"/m/out", delete=True).later.count == 1


def test_a_content_that_no_home_holds_replaces_no_file(federation: TestFederation, alice: Catalog) -> None:
    version_id = put_film(alice, b"/m/in/film", [alice.own_domain])
    at = moment(federation)
    put(alice, b"/m/in/film", b"readable")
    before = contents(alice)
    holdings.lose(alice.writer, [(alice.reader.datastores()[0].feed_id, version_id)])
    assert restore(alice, at).notes[0].startswith("1 file not replaced, such as /m/in/film")
    assert contents(alice) == before


def test_another_place_must_be_free(federation: TestFederation, alice: Catalog) -> None:
    put(alice, b"/m/in/a")
    put(alice, b"/m/out/a")
    at = moment(federation)
    for path, destination in ((b"/m/in", b"/m/"), (b"/m/in", b"/m/out/a"), (b"/m/in/a", b"/m/out/")):
        with pytest.raises(Conflict, match="is there already"):
            restore(alice, at, path, destination=destination)


def test_a_later_folder_with_a_datastore_inside_stays(federation: TestFederation, alice: Catalog) -> None:
    at = moment(federation)
    put(alice, b"/m/in/later/a")
    put(alice, b"/m/in/junk")
    datastores.create_datastore(alice.writer, b"/m/in/later/nested", 0, 0, {})
    assert "/m/in/later has another DataStore inside, and stays" in restore(alice, at, delete=True).notes
    assert contents(alice).keys() == {b"/later", b"/later/a", b"/later/nested"}


def test_delete_is_refused_once_contents_of_that_time_are_gone(federation: TestFederation, alice: Catalog) -> None:
    """The file would look as if it had been added since."""
    put(alice, b"/m/in/thesis", b"draft")
    at = moment(federation)
    store, inode = alice.reader.datastores()[0], alice.reader.tree.resolve(b"/m/in/thesis").number
    put(alice, b"/m/in/saved", b"final")
    put(alice, b"/m/in/later")
    change(alice, control_pb2.MovePath(source=b"/m/in/saved", destination=b"/m/in/thesis"))
    forget = feed_pb2.Forget(inodes=[inode], up_to_changes=[alice.reader.head(store.feed_id).seq * 1024])
    alice.writer.append_store(store.feed_id, operations=[feed_pb2.TreeOperation(forget=forget)])
    with pytest.raises(Refused, match="for good since"):
        restore(alice, at, delete=True)
    assert "may be missing" in restore(alice, at).notes[0]
    assert list(contents(alice)) == [b"/later", b"/thesis"]


def write(alice: Catalog, path: bytes, data: bytes, *, is_open: bool) -> None:
    content, inode = feed_pb2.Content(size_bytes=len(data), inline=data), alice.reader.tree.resolve(path).number
    operation = feed_pb2.SetContent(inode=inode, content=content, provisional=is_open)
    alice.writer.append_store(
        alice.reader.datastores()[0].feed_id, operations=[feed_pb2.TreeOperation(set_content=operation)]
    )


@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_file_that_was_open_then_is_not_taken_for_new(
    federation: TestFederation, alice: Catalog, is_replaced: bool
) -> None:
    put(alice, b"/m/in/photos.db", b"created")
    write(alice, b"/m/in/photos.db", b"in use", is_open=True)
    at = moment(federation)
    write(alice, b"/m/in/photos.db", b"closed", is_open=False)
    if is_replaced:
        put(alice, b"/m/in/new", b"vacuumed")
        change(alice, control_pb2.MovePath(source=b"/m/in/new", destination=b"/m/in/photos.db"))
    before = contents(alice)
    assert restore(alice, at, delete=True).notes[0].startswith("1 file left out, such as photos.db")
    assert contents(alice) == before


def test_a_file_that_was_not_closed_is_replaced_only_by_force(federation: TestFederation, alice: Catalog) -> None:
    put(alice, b"/m/in/log", b"old")
    at, before = moment(federation), contents(alice)
    put(alice, b"/m/in/later", b"")
    for path in (b"/m/in/log", b"/m/in/later"):
        write(alice, path, b"in use", is_open=True)
    for delete, name in ((False, "log"), (True, "later")):
        with pytest.raises(Refused, match=f"/m/in/{name} was not closed"):
            restore(alice, at, delete=delete)
    restore(alice, at, delete=True, force=True)
    assert contents(alice) == before


def test_a_nested_datastore_is_left_out_and_named(federation: TestFederation, alice: Catalog) -> None:
    put(alice, b"/m/in/a", b"old")
    datastores.create_datastore(alice.writer, b"/m/in/nested", 0, 0, {})
    at, before = moment(federation), contents(alice)
    put(alice, b"/m/in/a", b"new")
    put(alice, b"/m/in/nested/b", b"new")
    report = restore(alice, at, b"/m", delete=True)
    assert report.notes == ["/m/in/nested leads to another DataStore, and is left out"]
    assert contents(alice).keys() == {*before, b"/nested/b"}
    assert contents(alice)[b"/a"] == before[b"/a"]
