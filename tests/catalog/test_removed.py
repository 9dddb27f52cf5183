"""What was removed comes back whole, and the library can be looked at as it was."""

import stat
from functools import partial
from unittest.mock import Mock

import pytest
from support.catalogs import TestFederation, commit_path, operation_id, plan_path, put, steps, tree_of

from collective.catalog import Catalog, datastores, rights
from collective.catalog.commit import outbox
from collective.catalog.commit.batch import commit_operations
from collective.catalog.commit.inode_numbers import add_numbers
from collective.catalog.database import packed_map
from collective.catalog.deleted_datastores import bring_datastore_back, delete_datastore
from collective.catalog.models import Inline, folder_entries
from collective.catalog.queries.past_tree import PastTree
from collective.catalog.requests import removed, second_names, versions
from collective.catalog.requests.planner import PAGE_NAMES, Planner
from collective.catalog.requests.removed import list_removed
from collective.catalog.requests.second_names import ENTRIES_BEFORE
from collective.catalog.retention import release
from collective.catalog.tree.operations import RENAME_EXCHANGE
from collective.core import spool
from collective.core.errors import Conflict, NotFound
from collective.wire import control_pb2, feed_pb2

HOUR = 3600.0


def remove(catalog: Catalog, path: bytes) -> None:
    commit_path(catalog, operation_id(), control_pb2.RemovePath(path=path, recursive=True), "")


def bring_back(catalog: Catalog, path: bytes, destination: bytes = b"") -> None:
    request = control_pb2.RestoreRemoved(path=path, destination=destination)
    commit_path(catalog, operation_id(), request, "")


def names_and_sizes(catalog: Catalog) -> dict[bytes, tuple[int, int, int]]:
    return {path: (mode, size, mtime) for path, (_, mode, size, mtime, _) in tree_of(catalog).items()}


@pytest.fixture
def alice(federation: TestFederation) -> Catalog:
    catalog = federation.catalogs["alice"]
    datastores.create_datastore(catalog.writer, b"/photos", 0, 0, {})
    put(catalog, b"/photos/2026/summer/one.jpg", b"one", mode=0o600)
    put(catalog, b"/photos/2026/summer/two.jpg", b"two")
    put(catalog, b"/photos/2026/empty", b"")
    put(catalog, b"/photos/2026/summer/bad.jpg", b"blurred")
    return catalog


def test_a_folder_that_was_removed_comes_back_whole(federation: TestFederation, alice: Catalog) -> None:
    """With modes and times; without what somebody had removed from it an hour before."""
    remove(alice, b"/photos/2026/summer/bad.jpg")
    before = names_and_sizes(alice)
    federation.clock.advance(HOUR)
    remove(alice, b"/photos/2026")
    assert b"/photos/2026" not in names_and_sizes(alice)
    federation.clock.advance(HOUR)
    bring_back(alice, b"/photos/2026")
    after = names_and_sizes(alice)
    assert after.keys() == before.keys()
    files = [path for path, (mode, _, _) in before.items() if stat.S_ISREG(mode)]
    assert [after[path] for path in files] == [before[path] for path in files]
    assert alice.reader.tree.content(alice.reader.tree.resolve(b"/photos/2026/summer/one.jpg")) == Inline(b"one")


def test_a_plan_that_is_too_long_for_memory_restores_the_same(alice: Catalog, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(spool, "PAGE_ITEMS", 1)
    monkeypatch.setattr(packed_map, "PLAIN_ITEMS", 1)
    before = names_and_sizes(alice)
    remove(alice, b"/photos/2026")
    bring_back(alice, b"/photos/2026")
    assert names_and_sizes(alice).keys() == before.keys()
    assert alice.reader.tree.content(alice.reader.tree.resolve(b"/photos/2026/summer/one.jpg")) == Inline(b"one")


def test_a_past_folder_is_the_same_in_pages_of_any_size(federation: TestFederation, alice: Catalog) -> None:
    """Names that stayed, went, came later and were used again alternate."""
    for name in b"abcghk":
        put(alice, b"/photos/in/%c" % name, b"old")
    past = PastTree(alice.reader, int((federation.clock.wall() + 1) * 1e9))
    federation.clock.advance(HOUR)
    for name in b"bck":
        remove(alice, b"/photos/in/%c" % name)
    for name in b"cdefhz":
        put(alice, b"/photos/in/%c" % name, b"newer")
    for limit in (1, 2, 3, 100):
        found = folder_entries(partial(past.list, limit=limit), past.resolve(b"/photos/in").ino)
        assert [(name[0], node.size_bytes) for name, node in found] == [(name, 3) for name in b"abcghk"]


def test_what_went_last_from_a_folder_that_stands_comes_back(federation: TestFederation, alice: Catalog) -> None:
    """And what is there now stays as it is."""
    remove(alice, b"/photos/2026/summer/one.jpg")
    remove(alice, b"/photos/2026/summer/two.jpg")
    put(alice, b"/photos/2026/summer/one.jpg", b"another")
    bring_back(alice, b"/photos")
    assert alice.reader.tree.content(alice.reader.tree.resolve(b"/photos/2026/summer/two.jpg")) == Inline(b"two")
    assert alice.reader.tree.content(alice.reader.tree.resolve(b"/photos/2026/summer/one.jpg")) == Inline(b"another")
    with pytest.raises(Conflict, match="stands there again"):
        bring_back(alice, b"/photos")


@pytest.mark.parametrize("new_folder", [False, True])
def test_a_file_comes_back_under_all_its_names(alice: Catalog, new_folder: bool) -> None:
    """Also the one that lay in another folder, and where a new folder has the removed one's name; a copy elsewhere has
    those inside alone."""
    file, folder = alice.reader.tree.resolve(b"/photos/2026/summer/one.jpg"), alice.reader.tree.resolve(b"/photos/2026")
    for parent, name in ((folder.number, b"best.jpg"), (1, b"cover.jpg")):
        link = feed_pb2.Link(inode=file.number, parent=parent, name=name)
        alice.writer.append_store(
            file.store_id or b"", operations=[feed_pb2.TreeOperation(id=operation_id(), link=link)]
        )
    remove(alice, b"/photos/cover.jpg")
    remove(alice, b"/photos/2026")
    bring_back(alice, b"/photos/2026", b"/photos/again")
    again = alice.reader.tree.resolve(b"/photos/again/best.jpg")
    assert (again.number, again.link_count) == (alice.reader.tree.resolve(b"/photos/again/summer/one.jpg").number, 2)
    if new_folder:
        put(alice, b"/photos/2026/summer/new.jpg", b"new")
    bring_back(alice, b"/photos/2026")
    names = [b"/photos/2026/summer/one.jpg", b"/photos/2026/best.jpg", b"/photos/cover.jpg"]
    assert len({alice.reader.tree.resolve(name).number for name in names}) == 1


@pytest.mark.parametrize("link", [b"/photos/cover.jpg", b"/photos/2026/best.jpg"])
def test_a_hard_link_that_went_long_before_its_file_stays_gone(
    federation: TestFederation, alice: Catalog, link: bytes
) -> None:
    commit_path(alice, operation_id(), control_pb2.PutFile(path=link, same_file=b"/photos/2026/summer/one.jpg"), "")
    remove(alice, link)
    before = names_and_sizes(alice)
    federation.clock.advance(HOUR)
    remove(alice, b"/photos/2026")
    bring_back(alice, b"/photos/2026")
    assert names_and_sizes(alice).keys() == before.keys()


def test_it_can_come_back_under_another_name(alice: Catalog) -> None:
    remove(alice, b"/photos/2026/summer")
    bring_back(alice, b"/photos/2026/summer", b"/photos/again/summer")
    assert alice.reader.tree.content(alice.reader.tree.resolve(b"/photos/again/summer/two.jpg")) == Inline(b"two")


def test_a_removed_folder_has_no_versions(alice: Catalog) -> None:
    """`restore` would make a file of it."""
    remove(alice, b"/photos/2026")
    with pytest.raises(NotFound, match="no version of a file is kept"):
        versions.list_versions(alice.writer, b"/photos/2026")
    assert [version.size_bytes for version in versions.list_versions(alice.writer, b"/photos/2026/summer/one.jpg")] == [
        3
    ]


def test_the_trash_lists_what_went_together_once(federation: TestFederation, alice: Catalog) -> None:
    put(alice, b"/photos/kept", b"first")
    put(alice, b"/photos/kept", b"second")
    remove(alice, b"/photos/2026/summer/bad.jpg")
    federation.clock.advance(HOUR)
    remove(alice, b"/photos/2026/summer")
    items = list_removed(alice.writer, b"/", "")
    assert [(item.path, item.files, item.size_bytes) for item in items] == [(b"/photos/2026/summer", 3, 13)]
    assert items[0].directory
    assert items[0].removed_nanoseconds == int(federation.clock.wall() * 1e9)
    assert not list_removed(alice.writer, b"/photos/kept", "")


def test_a_removed_folder_is_not_hidden_by_a_new_one_of_its_name(federation: TestFederation, alice: Catalog) -> None:
    """The trash lists what the new one lacks; it comes back beside what is there now, whichever of the two is named."""
    remove(alice, b"/photos/2026")
    put(alice, b"/photos/2026/summer/one.jpg", b"new")
    items = list_removed(alice.writer, b"/photos/2026", "")
    assert {(item.path, item.size_bytes) for item in items} == {
        (b"/photos/2026/summer/two.jpg", 3),
        (b"/photos/2026/summer/bad.jpg", 7),
    }
    bring_back(alice, b"/photos/2026/summer/bad.jpg")
    bring_back(alice, b"/photos/2026")
    assert alice.reader.tree.content(alice.reader.tree.resolve(b"/photos/2026/summer/one.jpg")) == Inline(b"new")
    assert alice.reader.tree.content(alice.reader.tree.resolve(b"/photos/2026/summer/two.jpg")) == Inline(b"two")
    assert not list_removed(alice.writer, b"/", "")


def test_a_deleted_datastore_inside_another_is_named_as_the_way_back(alice: Catalog) -> None:
    datastores.create_datastore(alice.writer, b"/photos/inner", 0, 0, {})
    put(alice, b"/photos/inner/file", b"content")
    remove(alice, b"/photos/inner/file")
    delete_datastore(alice.writer, b"/photos/inner")
    with pytest.raises(NotFound) as error:
        bring_back(alice, b"/photos/inner/file")
    assert error.value.hint.endswith("collective datastore delete /photos/inner --undo")
    bring_datastore_back(alice.writer, b"/photos/inner")
    bring_back(alice, b"/photos/inner/file")
    assert alice.reader.tree.content(alice.reader.tree.resolve(b"/photos/inner/file")) == Inline(b"content")


def test_what_was_saved_shortly_before_a_folder_went_comes_back(federation: TestFederation, alice: Catalog) -> None:
    """Files made after another was removed; and the last content of one that a program saved by renaming."""
    remove(alice, b"/photos/2026/summer/bad.jpg")
    put(alice, b"/photos/2026/new", b"made since")
    put(alice, b"/photos/2026/summer/saving", b"one, retouched")
    commit_path(
        alice,
        operation_id(),
        control_pb2.MovePath(source=b"/photos/2026/summer/saving", destination=b"/photos/2026/summer/one.jpg"),
        "",
    )
    before = names_and_sizes(alice)
    remove(alice, b"/photos/2026")
    bring_back(alice, b"/photos/2026")
    after = names_and_sizes(alice)
    assert after.keys() == before.keys() | {b"/photos/2026/summer/bad.jpg"}
    assert alice.reader.tree.content(alice.reader.tree.resolve(b"/photos/2026/new")) == Inline(b"made since")
    assert alice.reader.tree.content(alice.reader.tree.resolve(b"/photos/2026/summer/one.jpg")) == Inline(
        b"one, retouched"
    )


def test_what_a_file_manager_moved_to_its_trash_is_found(alice: Catalog) -> None:
    """It was renamed, not removed."""
    put(alice, b"/photos/.Trash-1000-alice/files/film", b"content")
    with pytest.raises(NotFound) as error:
        bring_back(alice, b"/photos/2026/film")
    assert error.value.hint.endswith("collective mv /photos/.Trash-1000-alice/files/film /photos/2026/film")


@pytest.mark.parametrize(("trashed", "held"), [("summer/one.jpg", "one.jpg"), ("summer", "summer/one.jpg")])
def test_the_old_path_leads_to_a_file_of_an_emptied_trash(alice: Catalog, trashed: str, held: str) -> None:
    files, path = "/photos/.Trash-1000-alice/files", "/photos/2026/summer/one.jpg"
    for request in (
        control_pb2.MakeDirectory(path=files.encode(), parents=True),
        control_pb2.MovePath(source=f"/photos/2026/{trashed}".encode(), destination=files.encode()),
    ):
        commit_path(alice, operation_id(), request, "")
    remove(alice, f"{files}/{held.partition('/')[0]}".encode())
    with pytest.raises(NotFound, match="no version of a file is kept") as error:
        versions.list_versions(alice.writer, path.encode())
    assert error.value.hint.endswith(f"collective versions {files}/{held}")
    with pytest.raises(NotFound, match="nothing is kept") as error:
        bring_back(alice, path.encode())
    assert error.value.hint.endswith(f"collective trash restore {files}/{held} --as {path}")
    bring_back(alice, f"{files}/{held}".encode(), path.encode())
    assert alice.reader.tree.content(alice.reader.tree.resolve(path.encode())) == Inline(b"one")


def test_two_removed_folders_of_one_name_both_come_back(federation: TestFederation, alice: Catalog) -> None:
    """The newer first, and then what only the older one held."""
    remove(alice, b"/photos/2026")
    put(alice, b"/photos/2026/winter.jpg", b"snow")
    remove(alice, b"/photos/2026")
    bring_back(alice, b"/photos/2026")
    assert b"/photos/2026/winter.jpg" in names_and_sizes(alice)
    assert [item.path for item in list_removed(alice.writer, b"/", "")] == [b"/photos/2026/summer"]
    bring_back(alice, b"/photos/2026")
    assert alice.reader.tree.content(alice.reader.tree.resolve(b"/photos/2026/summer/two.jpg")) == Inline(b"two")
    with pytest.raises(Conflict, match="stands there again"):
        bring_back(alice, b"/photos/2026")


def test_a_removed_folder_comes_back_beside_a_file_of_its_name(alice: Catalog) -> None:
    remove(alice, b"/photos/2026")
    put(alice, b"/photos/2026", b"a file now")
    assert [item.path for item in list_removed(alice.writer, b"/", "")] == [b"/photos/2026"]
    with pytest.raises(Conflict, match="something else does"):
        bring_back(alice, b"/photos/2026")
    bring_back(alice, b"/photos/2026", b"/photos/before")
    assert alice.reader.tree.content(alice.reader.tree.resolve(b"/photos/before/summer/two.jpg")) == Inline(b"two")
    assert alice.reader.tree.content(alice.reader.tree.resolve(b"/photos/2026")) == Inline(b"a file now")


def test_a_removed_file_comes_back_beside_a_folder_of_its_name(alice: Catalog) -> None:
    remove(alice, b"/photos/2026/summer/one.jpg")
    put(alice, b"/photos/2026/summer/one.jpg/inside", b"a folder now")
    assert [item.path for item in list_removed(alice.writer, b"/", "")] == [b"/photos/2026/summer/one.jpg"]
    bring_back(alice, b"/photos/2026/summer/one.jpg", b"/photos/one.jpg")
    assert alice.reader.tree.content(alice.reader.tree.resolve(b"/photos/one.jpg")) == Inline(b"one")


def test_a_removal_that_waits_for_the_owner_is_not_called_lost(federation: TestFederation, alice: Catalog) -> None:
    bob = federation.add("bob")
    datastores.grant(alice.writer, b"/photos", [feed_pb2.READ, feed_pb2.WRITE, feed_pb2.DELETE], "bob@media.collective")
    federation.sync()
    path = b"/photos/2026/summer/one.jpg"
    plan = plan_path(bob.writer, operation_id(), control_pb2.RemovePath(path=path), "coord@bob.media.collective")
    outbox.enqueue(bob.writer, alice.reader.datastores()[0].feed_id, plan.changes, now=federation.clock.wall())
    with pytest.raises(Conflict, match="has not received that yet"):
        plan_path(bob.writer, operation_id(), control_pb2.RestoreRemoved(path=path), "coord@bob.media.collective")
    with pytest.raises(Conflict, match="has not received that yet"):
        versions.list_versions(bob.writer, path)


@pytest.mark.parametrize("first", [b"one.jpg", b"two.jpg"])
def test_a_folder_gets_its_hard_links_after_a_queued_restore_of_one_file(
    federation: TestFederation, alice: Catalog, first: bytes
) -> None:
    bob, folder, store_id = federation.add("bob"), b"/photos/2026/summer/", alice.reader.datastores()[0].feed_id
    datastores.grant(alice.writer, b"/photos", [feed_pb2.READ, feed_pb2.WRITE], "bob@media.collective")
    commit_path(alice, operation_id(), control_pb2.PutFile(path=folder + b"link", same_file=folder + b"two.jpg"), "")
    remove(alice, folder + b"link")
    remove(alice, folder[:-1])
    federation.sync()
    with bob.writer.database.change():
        add_numbers(bob.writer, store_id, range(10**6, 10**6 + 100))
    for path in (folder + first, folder[:-1]):
        plan = plan_path(bob.writer, operation_id(), control_pb2.RestoreRemoved(path=path), "")
        outbox.enqueue(bob.writer, store_id, plan.changes, now=federation.clock.wall())
    assert bob.reader.tree.resolve(folder + b"link").number == bob.reader.tree.resolve(folder + b"two.jpg").number


@pytest.mark.parametrize("name", [b"a", b"z"])
@pytest.mark.parametrize("whole_folder", [False, True])
def test_a_hard_link_is_restored_while_the_removal_of_the_last_name_is_queued(
    federation: TestFederation, alice: Catalog, name: bytes, whole_folder: bool
) -> None:
    bob, folder, store_id = federation.add("bob"), b"/photos/2026/summer", alice.reader.datastores()[0].feed_id
    datastores.grant(alice.writer, b"/photos", [feed_pb2.READ, feed_pb2.WRITE, feed_pb2.DELETE], "bob@media.collective")
    link = folder + b"/" + name
    last = control_pb2.PutFile(path=b"/photos/last", content=feed_pb2.Content(size_bytes=4, inline=b"both"))
    last.xattrs.add(name=b"user.tag", value=b"red")
    for request in (last, control_pb2.PutFile(path=link, same_file=last.path)):
        commit_path(alice, operation_id(), request, "")
    remove(alice, removed := folder if whole_folder else link)
    federation.sync()
    with bob.writer.database.change():
        add_numbers(bob.writer, store_id, range(10**6, 10**6 + 100))
    for change in (control_pb2.RemovePath(path=last.path), control_pb2.RestoreRemoved(path=removed)):
        plan = plan_path(bob.writer, operation_id(), change, "")
        outbox.enqueue(bob.writer, store_id, plan.changes, now=federation.clock.wall())
    tree = bob.reader.tree
    node = tree.resolve(link)
    assert (tree.content(node), tree.xattrs(node.ino)) == (Inline(b"both"), {b"user.tag": b"red"})


def test_nothing_to_bring_back_is_an_error_that_says_so(alice: Catalog) -> None:
    for path, error in ((b"/photos/never", NotFound), (b"/photos/2026/empty", Conflict), (b"/photos", NotFound)):
        with pytest.raises(error):
            bring_back(alice, path)


def test_the_library_can_be_seen_as_it_was(federation: TestFederation, alice: Catalog) -> None:
    """Removed files are there, later ones are not, and changed ones have their content of that time."""
    before = names_and_sizes(alice)
    then = int(federation.clock.wall() * 1e9)
    federation.clock.advance(HOUR)
    put(alice, b"/photos/2026/summer/one.jpg", b"changed since", mode=0o600)
    put(alice, b"/photos/later", b"later")
    remove(alice, b"/photos/2026/summer/two.jpg")
    past = PastTree(alice.reader, then)
    seen = {}
    folders = [(b"/photos", past.resolve(b"/photos"))]
    while folders:
        path, folder = folders.pop()
        for name, node in past.list(folder.ino):
            seen[path + b"/" + name] = node
            if node.is_directory:
                folders.append((path + b"/" + name, node))
    assert {path: node.size_bytes for path, node in seen.items()} == {
        path: size for path, (_, size, _) in before.items() if path != b"/photos"
    }
    assert past.content(seen[b"/photos/2026/summer/one.jpg"]) == Inline(b"one")
    assert past.content(seen[b"/photos/2026/summer/two.jpg"]) == Inline(b"two")
    assert seen[b"/photos/2026/summer/one.jpg"].mode == stat.S_IFREG | 0o600
    with pytest.raises(NotFound):
        past.resolve(b"/photos/later")
    remove(alice, b"/photos/2026")
    assert not PastTree(alice.reader, 0).list(alice.reader.tree.resolve(b"/photos").ino)
    with pytest.raises(NotFound, match="there was no /photos"):
        PastTree(alice.reader, 0).resolve(b"/photos")


def test_a_deleted_datastore_is_gone_and_can_come_back(federation: TestFederation, alice: Catalog) -> None:
    """For members with rights in it too; its hosts go on following it. Another one can take its place."""
    bob = federation.add("bob")
    datastores.grant(alice.writer, b"/photos", [feed_pb2.READ], "bob@media.collective")
    store = alice.reader.datastores()[0].feed_id
    with pytest.raises(Conflict, match="holds files"):
        delete_datastore(alice.writer, b"/photos")
    remove(alice, b"/photos/2026")
    delete_datastore(alice.writer, b"/photos")
    federation.sync()
    assert not tree_of(alice)
    assert not tree_of(bob)
    assert [(item.path, item.files) for item in list_removed(alice.writer, b"/", "")] == [(b"/photos/2026", 4)]
    assert not list_removed(bob.writer, b"/", "")
    with pytest.raises(NotFound, match="was deleted") as error:
        bring_back(alice, b"/photos/2026")
    assert "collective datastore delete /photos --undo" in str(error.value.hint)
    with pytest.raises(NotFound) as error:
        alice.reader.tree.datastore_at(b"/our films/film")
    assert "collective datastore create '/our films'" in str(error.value.hint), "as it can be typed"
    assert store in alice.reader.feeds_for(bob.own_domain, federation.clock.wall())
    bring_datastore_back(alice.writer, b"/photos")
    bring_back(alice, b"/photos")
    federation.sync()
    assert bob.reader.tree.content(bob.reader.tree.resolve(b"/photos/2026/summer/two.jpg")) == Inline(b"two")
    remove(alice, b"/photos/2026")
    delete_datastore(alice.writer, b"/photos")
    datastores.create_datastore(alice.writer, b"/photos", 0, 0, {})
    with pytest.raises(Conflict):
        bring_datastore_back(alice.writer, b"/photos")
    with pytest.raises(NotFound) as error:
        bring_back(alice, b"/photos/2026")
    assert "collective datastore rename /photos" in str(error.value.hint)


@pytest.mark.parametrize("others", [0, 40])
def test_a_name_of_a_file_that_has_another_comes_back(federation: TestFederation, alice: Catalog, others: int) -> None:
    """As programs link downloads into a film library: a folder of such names alone, one that stands, and a single one.
    What went from it an hour before stays gone."""
    file = alice.reader.tree.resolve(b"/photos/2026/summer/one.jpg")
    commit_path(alice, operation_id(), control_pb2.MakeDirectory(path=b"/photos/films/new", parents=True), "")
    folder = alice.reader.tree.resolve(b"/photos/films/new").number
    names = [b"early", b"film", *(b"%02d" % number for number in range(others))]
    for name in names:
        link = feed_pb2.Link(inode=file.number, parent=folder, name=name)
        alice.writer.append_store(
            file.store_id or b"", operations=[feed_pb2.TreeOperation(id=operation_id(), link=link)]
        )
    remove(alice, b"/photos/films/new/early")
    federation.clock.advance(HOUR)
    for name in names[1:]:  # an entry each
        remove(alice, b"/photos/films/new/" + name)
    remove(alice, b"/photos/films")
    bring_back(alice, b"/photos/films")
    assert [name for name, _ in alice.reader.tree.list(alice.reader.tree.resolve(b"/photos/films/new").ino)] == sorted(
        names[1:]
    )
    assert alice.reader.tree.resolve(b"/photos/films/new/film").number == file.number
    for named, destination in (
        (b"/photos/films/new/film", b""),
        (b"/photos", b""),
        (b"/photos/films/new/film", b"/photos/x"),
    ):
        remove(alice, b"/photos/films/new/film")
        bring_back(alice, named, destination)
        assert alice.reader.tree.resolve(destination or b"/photos/films/new/film").number == file.number
    with pytest.raises(NotFound):
        bring_back(alice, b"/photos/films/new/never")


def test_a_datastore_that_is_only_named_like_deleted_ones_is_not_deleted(federation: TestFederation) -> None:
    alice = federation.catalogs["alice"]
    store = datastores.create_datastore(alice.writer, b"/.deleted/films", 0, 0, {})
    assert list_removed(alice.writer, b"/", "") == []
    assert alice.reader.tree.resolve(store.path).store_id == store.feed_id


@pytest.mark.parametrize("granted", [b"/shared", b"/shared/a"])
def test_a_right_that_was_revoked_does_not_come_back_with_a_deleted_datastore(
    federation: TestFederation, granted: bytes
) -> None:
    alice, bob, now = federation.catalogs["alice"], federation.add("bob"), federation.clock.wall()
    store = datastores.create_datastore(alice.writer, b"/shared/a", 0, 0, {})
    datastores.grant(alice.writer, granted, [feed_pb2.READ], "bob@media.collective")
    assert alice.reader.may_read(bob.own_domain, store.feed_id, now)
    delete_datastore(alice.writer, b"/shared/a")
    rights.revoke(alice.writer, granted, [], "bob@media.collective", now=now)
    bring_datastore_back(alice.writer, b"/shared/a")
    assert not alice.reader.may_read(bob.own_domain, store.feed_id, now)


def test_a_renamed_datastore_opens_no_other_one_below_its_new_path(federation: TestFederation) -> None:
    alice, bob, now = federation.catalogs["alice"], federation.add("bob"), federation.clock.wall()
    datastores.create_datastore(alice.writer, b"/public", 0, 0, {})
    secret = datastores.create_datastore(alice.writer, b"/p/secret", 0, 0, {})
    datastores.grant(alice.writer, b"/public", [feed_pb2.READ], "bob@media.collective")
    with pytest.raises(Conflict, match="rights in /p/secret too"):
        datastores.rename_datastore(alice.writer, b"/public", b"/p")
    assert not alice.reader.may_read(bob.own_domain, secret.feed_id, now)
    datastores.grant(alice.writer, b"/p/secret", [feed_pb2.READ], "bob@media.collective")
    assert datastores.rename_datastore(alice.writer, b"/public", b"/p").path == b"/p"


def test_the_past_never_has_a_later_content(federation: TestFederation, alice: Catalog) -> None:
    """The content of that time is given up between the listing of `get --at` and the file's turn."""
    past, path = PastTree(alice.reader, int(federation.clock.wall() * 1e9)), b"/photos/2026/summer/one.jpg"
    federation.clock.advance(HOUR)
    put(alice, path, b"ruined")
    listed = past.resolve(path)
    release.release_ended(
        alice.writer, listed.store_id or b"", release.Rule(release.ALL_OF_THEM, inodes=[listed.number]), 0
    )
    with pytest.raises(NotFound):
        past.content(listed)


def test_exchanged_names_show_as_they_were(federation: TestFederation, alice: Catalog) -> None:
    past = PastTree(alice.reader, int(federation.clock.wall() * 1e9))
    federation.clock.advance(HOUR)
    folder = b"/photos/2026/summer"
    request = control_pb2.MovePath(source=folder + b"/one.jpg", destination=folder + b"/two.jpg")
    plan = plan_path(alice.writer, operation_id(alice.own_domain), request, "")
    plan.changes[0].operation.rename.flags = RENAME_EXCHANGE
    now = federation.clock.wall()
    commit_operations(
        alice.writer, plan.store.feed_id, plan.changes, actor_domain=alice.own_domain, now=now, compare_and_set=True
    )
    for name in (b"one", b"two"):
        assert past.content(past.resolve(b"%s/%s.jpg" % (folder, name))) == Inline(name)


def test_queued_changes_do_not_alter_the_past(federation: TestFederation, alice: Catalog) -> None:
    past = PastTree(alice.reader, int(federation.clock.wall() * 1e9))
    federation.clock.advance(HOUR)
    one, two, bad = (b"/photos/2026/summer/%s.jpg" % name for name in (b"one", b"two", b"bad"))
    for request in (control_pb2.CopyPath(source=bad, destination=one), control_pb2.RemovePath(path=two)):
        plan = plan_path(alice.writer, operation_id(alice.own_domain), request, "")
        outbox.enqueue(alice.writer, plan.store.feed_id, plan.changes, now=federation.clock.wall())
    assert past.content(past.resolve(one)) == Inline(b"one")
    assert past.content(past.resolve(two)) == Inline(b"two")


def move(catalog: Catalog, source: bytes, destination: bytes) -> None:
    commit_path(catalog, operation_id(), control_pb2.MovePath(source=source, destination=destination), "")


def content_at(catalog: Catalog, path: bytes) -> object:
    return catalog.reader.tree.content(catalog.reader.tree.resolve(path))


def test_a_folder_comes_back_with_the_file_that_replaced_another(alice: Catalog) -> None:
    remove(alice, b"/photos/2026/summer/bad.jpg")
    move(alice, b"/photos/2026/summer/two.jpg", b"/photos/2026/summer/one.jpg")
    remove(alice, b"/photos/2026")
    bring_back(alice, b"/photos/2026")
    assert content_at(alice, b"/photos/2026/summer/one.jpg") == Inline(b"two")


@pytest.mark.parametrize("other", [b"/photos/outside", b"/photos/2026/inside"])
def test_a_folder_comes_back_with_the_hard_link_that_replaced_a_file(alice: Catalog, other: bytes) -> None:
    path = b"/photos/2026/summer/one.jpg"
    put(alice, other, b"better")
    commit_path(alice, operation_id(), control_pb2.PutFile(path=path, same_file=other), "")
    remove(alice, b"/photos/2026")
    bring_back(alice, b"/photos/2026")
    assert alice.reader.tree.resolve(path).number == alice.reader.tree.resolve(other).number


def test_the_past_has_what_was_moved_into_a_later_folder(federation: TestFederation, alice: Catalog) -> None:
    past = PastTree(alice.reader, int((federation.clock.wall() + 1) * 1e9))
    federation.clock.advance(HOUR)
    put(alice, b"/photos/archive/later/file")
    move(alice, b"/photos/2026", b"/photos/archive")
    assert [name for name, _ in past.list(past.resolve(b"/photos/archive").ino)] == [b"2026"]


def test_a_later_save_by_rename_does_not_hide_a_removal(federation: TestFederation, alice: Catalog) -> None:
    remove(alice, b"/photos/2026/summer/bad.jpg")
    federation.clock.advance(HOUR)
    move(alice, b"/photos/2026/summer/two.jpg", b"/photos/2026/summer/one.jpg")
    bring_back(alice, b"/photos/2026")
    assert content_at(alice, b"/photos/2026/summer/bad.jpg") == Inline(b"blurred")


def test_a_hard_link_that_went_after_a_file_comes_back_with_it(alice: Catalog) -> None:
    commit_path(alice, operation_id(), control_pb2.PutFile(path=b"/photos/link", same_file=b"/photos/2026/empty"), "")
    with pytest.raises(Conflict, match="one file"):
        move(alice, b"/photos/link", b"/photos/2026/empty")
    before = names_and_sizes(alice)
    remove(alice, b"/photos/2026/summer/bad.jpg")
    remove(alice, b"/photos/link")
    bring_back(alice, b"/photos")
    assert names_and_sizes(alice).keys() == before.keys()


@pytest.mark.parametrize(("path", "kind"), [(b"/photos/2026", stat.S_IFDIR), (b"/photos/2026/summer/one.jpg", 0)])
def test_an_empty_successor_hides_nothing_in_the_trash(alice: Catalog, path: bytes, kind: int) -> None:
    remove(alice, path)
    put(alice, path, b"", mode=kind | 0o755)
    remove(alice, path)
    assert [item.path for item in list_removed(alice.writer, b"/", "")] == [path]
    bring_back(alice, path)
    assert content_at(alice, b"/photos/2026/summer/one.jpg") == Inline(b"one")


def test_a_copy_elsewhere_has_the_folder_as_it_was_before_the_damage(alice: Catalog) -> None:
    """With what was saved before; without what was overwritten between the removals, or made afterwards."""
    remove(alice, b"/photos/2026/summer/bad.jpg")
    for name in (b"saving", b"a", b"b"):
        put(alice, b"/photos/2026/" + name, b"saved")
    move(alice, b"/photos/2026/saving", b"/photos/2026/summer/one.jpg")
    remove(alice, b"/photos/2026/a")
    put(alice, b"/photos/2026/summer/two.jpg", b"encrypted")
    remove(alice, b"/photos/2026/b")
    put(alice, b"/photos/2026/later/file")
    bring_back(alice, b"/photos/2026", b"/photos/again")
    assert content_at(alice, b"/photos/again/summer/one.jpg") == Inline(b"saved")
    assert content_at(alice, b"/photos/again/summer/two.jpg") == Inline(b"two")
    assert alice.reader.tree.find(b"/photos/again/later") is None


def test_a_later_rename_by_link_and_unlink_is_not_undone(alice: Catalog) -> None:
    remove(alice, b"/photos/2026/summer/bad.jpg")
    put(alice, b"/photos/tmp_obj")
    commit_path(alice, operation_id(), control_pb2.PutFile(path=b"/photos/object", same_file=b"/photos/tmp_obj"), "")
    remove(alice, b"/photos/tmp_obj")
    before = names_and_sizes(alice)
    bring_back(alice, b"/photos")
    assert names_and_sizes(alice).keys() - before.keys() == {b"/photos/2026/summer/bad.jpg"}


def test_saves_that_keep_a_backup_file_are_versions_of_the_file(alice: Catalog) -> None:
    """vim removes the backup after each save; emacs keeps the last one, which `rm *` removes after the file."""
    path, store = b"/photos/list", alice.reader.datastores()[0]
    put(alice, path, b"1")
    for size in (2, 3, 4):
        commit_path(alice, operation_id(), control_pb2.MovePath(source=path, destination=path + b"~"), "")
        put(alice, path, b"x" * size)
        if size < 4:
            remove(alice, path + b"~")
    assert [one.size_bytes for one in versions.list_versions(alice.writer, path)] == [4, 2, 1]
    remove(alice, path)
    remove(alice, path + b"~")
    assert [one.size_bytes for one in versions.list_versions(alice.writer, path)] == [4, 3, 2, 1]
    second = versions.list_versions(alice.writer, path)[2].seq
    commit_path(alice, operation_id(), control_pb2.RestoreVersion(path=path, seq=second), "")
    assert alice.reader.tree.resolve(path).size_bytes == 2
    rule = release.Rule(
        release.ALL_OF_THEM, inodes=release.inodes_below(alice.writer, store, b"list", with_backups=True)
    )
    release.release_ended(alice.writer, store.feed_id, rule, 0)
    assert len(versions.list_versions(alice.writer, path)) == 1


def test_a_backup_file_ranks_above_the_file_that_it_replaced_by_a_rename(alice: Catalog) -> None:
    path = b"/photos/list"
    put(alice, path, b"1")
    put(alice, b"/photos/new", b"22")
    for source, destination in ((b"/photos/new", path), (path, path + b"~")):
        commit_path(alice, operation_id(), control_pb2.MovePath(source=source, destination=destination), "")
    put(alice, path, b"333")
    remove(alice, path + b"~")
    assert [one.size_bytes for one in versions.list_versions(alice.writer, path)] == [3, 2, 1]


def test_a_backup_file_ranks_below_an_older_file_that_took_its_place(alice: Catalog) -> None:
    """As after `mv --backup`. A removed folder of such a name is no backup."""
    put(alice, b"/photos/new", b"22")
    put(alice, b"/photos/list", b"1")
    put(alice, b"/photos/2026~/other", b"other")
    for source, destination in ((b"/photos/list", b"/photos/list~"), (b"/photos/new", b"/photos/list")):
        commit_path(alice, operation_id(), control_pb2.MovePath(source=source, destination=destination), "")
    other = alice.reader.tree.resolve(b"/photos/2026~")
    for path in (b"/photos/list", b"/photos/list~", b"/photos/2026~"):
        remove(alice, path)
    assert [one.size_bytes for one in versions.list_versions(alice.writer, b"/photos/list")] == [2, 1]
    below = partial(release.inodes_below, alice.writer, alice.reader.datastores()[0], b"2026")
    assert below(with_backups=True) == below()
    assert other.number not in below()


def test_a_file_that_a_link_replaced_keeps_its_newest_versions(alice: Catalog) -> None:
    path = b"/photos/2026/summer/one.jpg"
    remove(alice, path)
    commit_path(alice, operation_id(), control_pb2.PutFile(path=path, mode=stat.S_IFLNK, symlink_target=b"x"), "")
    release.release_ended(alice.writer, alice.reader.datastores()[0].feed_id, release.Rule(release.ALL_OF_THEM, 1), 0)
    assert len(versions.list_versions(alice.writer, path)) == 1


@pytest.mark.parametrize("removed", [b"album/a", b"album"])
@pytest.mark.parametrize("asked", [b"album/a", b"album"])
def test_a_hard_link_comes_back_after_its_last_name_went_too(
    federation: TestFederation, alice: Catalog, removed: bytes, asked: bytes
) -> None:
    """As a film's name in the library, after the download that it was linked to is cleared away."""
    original, names = b"/photos/2026/summer/one.jpg", (b"/photos/album/a", b"/photos/album/b")
    put(alice, b"/photos/album/notes", b"notes")
    for name in names:
        commit_path(alice, operation_id(), control_pb2.PutFile(path=name, same_file=original), "")
    before = names_and_sizes(alice)
    remove(alice, names[1])
    remove(alice, b"/photos/" + removed)
    federation.clock.advance(HOUR)
    remove(alice, original)
    bring_back(alice, b"/photos/" + asked)
    restored, after = alice.reader.tree.resolve(names[0]), names_and_sizes(alice)
    assert alice.reader.tree.content(restored) == Inline(b"one")
    assert after[names[0]] == before[names[0]]
    assert restored.link_count == (2 if asked == b"album" else 1)
    assert original not in after


@pytest.mark.parametrize("removed", [b"/photos/mail/new/letter", b"/photos/mail/new"], ids=bytes.decode)
def test_a_repeated_restore_brings_no_temporary_name(
    federation: TestFederation, alice: Catalog, removed: bytes
) -> None:
    """git and mail programs rename by a link and an unlink."""
    put(alice, b"/photos/mail/temporary", b"letter")
    link = control_pb2.PutFile(path=b"/photos/mail/new/letter", same_file=b"/photos/mail/temporary", make_parents=True)
    commit_path(alice, operation_id(), link, "")
    remove(alice, link.same_file)
    for number in range(ENTRIES_BEFORE):
        put(alice, b"/photos/%d" % number, b"other")
    federation.clock.advance(HOUR)
    remove(alice, removed)
    bring_back(alice, b"/photos/mail")
    with pytest.raises(Conflict, match="stands there again"):
        bring_back(alice, b"/photos/mail")
    assert link.same_file not in names_and_sizes(alice)


def test_many_hard_links_are_restored_in_steps(alice: Catalog) -> None:
    """No other request changes the catalogue during a step."""
    paths = [b"/photos/%d" % number for number in range(PAGE_NAMES + 1)]
    links = [control_pb2.PutFile(path=path, same_file=b"/photos/2026/empty") for path in paths]
    commit_path(alice, operation_id(), control_pb2.PutMany(path=b"/photos", files=links), "")
    with alice.database.change():
        for path in paths:
            remove(alice, path)
    plan = Planner(alice.writer, alice.reader.datastores()[0], operation_id(), "", 0)
    assert {len(plan.changes) for _ in second_names.bring_names_alone(plan, [], [], b"")} == {0, PAGE_NAMES}
    assert len(plan.changes) == len(paths)


@pytest.mark.parametrize("path", [b"/photos/new", b"/photos/new/typo"])
def test_entries_older_than_a_folder_are_not_searched_for_its_hard_links(
    alice: Catalog, monkeypatch: pytest.MonkeyPatch, path: bytes
) -> None:
    put(alice, b"/photos/new/file")
    monkeypatch.setattr(second_names, "parse_entry", parsed := Mock(wraps=second_names.parse_entry))
    with pytest.raises(NotFound):
        bring_back(alice, path)
    assert parsed.call_count == 1


def test_a_file_is_restored_with_one_pass_over_its_entry(alice: Catalog, monkeypatch: pytest.MonkeyPatch) -> None:
    remove(alice, b"/photos/2026/summer")
    monkeypatch.setattr(removed, "removed_links", searched := Mock(wraps=removed.removed_links))
    bring_back(alice, b"/photos/2026/summer/one.jpg")
    searched.assert_not_called()


def test_beyond_the_limit_of_renames_the_past_has_the_latest_names(
    federation: TestFederation, alice: Catalog, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("collective.catalog.queries.past_names.MOST_INODES", 0)
    past = PastTree(alice.reader, int(federation.clock.wall() * 1e9))
    federation.clock.advance(HOUR)
    commit_path(alice, operation_id(), control_pb2.MovePath(source=b"/photos/2026", destination=b"/photos/old"), "")
    assert [name for name, _ in past.list(past.resolve(b"/photos").ino)] == [b"old"]
    (note,) = past.notes
    assert "latest names" in note


def test_listing_the_trash_takes_work_in_proportion_to_its_files(alice: Catalog) -> None:
    put(alice, b"/photos/many/0")
    for doubling in range(7):
        copy = control_pb2.CopyPath(source=b"/photos/many", destination=b"/photos/copy", recursive=True)
        commit_path(alice, operation_id(), copy, "")
        move = control_pb2.MovePath(source=b"/photos/copy", destination=b"/photos/many/half %d" % doubling)
        commit_path(alice, operation_id(), move, "")
    remove(alice, b"/photos/many")
    assert 0 < steps(alice, lambda: list_removed(alice.writer, b"/", "")) < 128 * 500
    assert [item.files for item in list_removed(alice.writer, b"/", "")] == [128]


@pytest.mark.parametrize("asked", [b"/photos/2026", b"/photos/2026/summer", b"/photos/2026/summer/one.jpg"])
def test_later_removals_elsewhere_do_not_hide_the_trash_of_a_path(
    alice: Catalog, monkeypatch: pytest.MonkeyPatch, asked: bytes
) -> None:
    monkeypatch.setattr(removed, "MAX_LISTED", 2)
    remove(alice, b"/photos/2026/summer/one.jpg")
    for name in b"ab":
        put(alice, b"/photos/2027/%c" % name)
        remove(alice, b"/photos/2027/%c" % name)
    assert [item.path for item in list_removed(alice.writer, asked, "")] == [b"/photos/2026/summer/one.jpg"]


def test_emptying_and_restoring_a_folder_read_no_list_with_a_row_for_each_file(
    alice: Catalog, monkeypatch: pytest.MonkeyPatch
) -> None:
    for number in range(20):
        put(alice, b"/photos/many/%d" % number, b"x")
    remove(alice, b"/photos/many")
    store, lengths, rows = alice.reader.datastores()[0], list[int](), alice.database.rows

    def counted_rows(query: str, *values: object) -> object:
        found = rows(query, *values)
        lengths.append(0 if "IN (?" in query else len(found))  # those ask about one entry
        return found

    monkeypatch.setattr(alice.database, "rows", counted_rows)
    below = release.inodes_below(alice.writer, store, b"many")
    last_seq = alice.reader.head(store.feed_id).seq
    assert release.with_history(alice.writer, store, below, last_seq, removed_only=True) == sorted(below)
    bring_back(alice, b"/photos/many")
    assert max(lengths) < 20 < len(below)
    assert len(alice.reader.tree.list(alice.reader.tree.resolve(b"/photos/many").ino)) == 20


def test_choosing_a_file_to_empty_costs_the_same_whatever_else_is_in_the_trash(alice: Catalog) -> None:
    def cost_after_removing(names: range) -> int:
        for name in names:
            put(alice, b"/photos/%d" % name, b"x")
            remove(alice, b"/photos/%d" % name)
        store = alice.reader.datastores()[0]
        below, last_seq = release.inodes_below(alice.writer, store, b"0"), alice.reader.head(store.feed_id).seq
        assert len(below) == 1
        return steps(alice, lambda: release.with_history(alice.writer, store, below, last_seq, removed_only=True))

    few = cost_after_removing(range(1))
    assert cost_after_removing(range(1, 40)) < few + 40
