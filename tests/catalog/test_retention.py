"""Giving earlier contents up: when they end, what keeps their versions, and that it is final."""

import os
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from itertools import pairwise

import pytest
from support.catalogs import (
    TestFederation,
    a_layout,
    commit_path,
    operation_id,
    plan_path,
    put,
    put_versions,
    state_of,
    steps,
)

from collective.catalog import Catalog, datastores
from collective.catalog.commit import inode_numbers, outbox
from collective.catalog.commit.batch import commit_operations
from collective.catalog.queries.space_used import FileUsage
from collective.catalog.recovery.late_answers import note_unanswered
from collective.catalog.requests import versions
from collective.catalog.requests.removed import list_removed
from collective.catalog.retention import release
from collective.catalog.retention.conditions import deletion_waits_for
from collective.catalog.retention.needed_chunks import Garbage, find_unneeded
from collective.catalog.retention.release import GivenUp, Rule
from collective.catalog.retention.running_time import DAY_SECONDS, note_running
from collective.catalog.retention.unneeded_chunks import due
from collective.catalog.tree import operations
from collective.chunks.index import ChunkIndex
from collective.wire import control_pb2, feed_pb2, submit_pb2

MONTH = Rule(30 * DAY_SECONDS)
ACTOR = "client@alice.media.collective"


def give_up(catalog: Catalog, store_id: bytes, rule: Rule) -> GivenUp:
    """All portions."""
    total, after = GivenUp(), 0
    while True:
        portion = release.release_ended(catalog.writer, store_id, rule, after)
        total += portion
        after = portion.looked_up_to
        if not after:
            return total


def remove(catalog: Catalog, path: bytes) -> None:
    commit_path(catalog, operation_id(catalog.own_domain), control_pb2.RemovePath(path=path, recursive=True), ACTOR)


def released(catalog: Catalog) -> set[bytes]:
    return {version for (version,) in catalog.database.rows("SELECT version_id FROM versions WHERE released")}  # type: ignore[misc]


@pytest.fixture
def store(federation: TestFederation) -> bytes:
    federation.add("bob")
    alice = federation.catalogs["alice"]
    made = datastores.create_datastore(alice.writer, b"/media", feed_pb2.MEDIA, 2, {})
    datastores.grant(alice.writer, b"/media", [feed_pb2.READ], "bob@media.collective")
    federation.sync()
    return made.feed_id


def test_a_removed_file_ends_after_its_time_of_running(federation: TestFederation, store: bytes) -> None:
    """Not a day earlier, at most a day later; whatever the wall clock says; and all members come to the same."""
    alice = federation.catalogs["alice"]
    (version,) = put_versions(alice, store, 1, [alice.own_domain])
    put(alice, b"/media/small", b"a few bytes")
    federation.clock.advance(100 * DAY_SECONDS)
    remove(alice, b"/media/" + version.hex().encode())
    remove(alice, b"/media/small")
    federation.clock.advance(1000 * DAY_SECONDS)
    days = 0
    while not released(alice):
        note_running(alice.writer, DAY_SECONDS)
        given_up = give_up(alice, store, MONTH)
        days += 1
    assert days in (31, 32)
    assert released(alice) == {version}
    assert given_up.contents == 2
    assert given_up.size_bytes == 5000
    federation.sync()
    assert state_of(federation.catalogs["bob"])["history"] == state_of(alice)["history"] == []
    assert released(federation.catalogs["bob"]) == {version}


def test_what_a_file_or_a_later_content_names_is_not_released(federation: TestFederation, store: bytes) -> None:
    alice = federation.catalogs["alice"]
    (version,) = put_versions(alice, store, 1, [alice.own_domain])
    path = b"/media/" + version.hex().encode()
    copy = control_pb2.CopyPath(source=path, destination=b"/media/copy")
    commit_path(alice, operation_id(alice.own_domain), copy, ACTOR)
    remove(alice, path)
    everything = Rule(release.ALL_OF_THEM)
    assert give_up(alice, store, everything).contents == 1
    assert not released(alice)
    remove(alice, b"/media/copy")
    assert give_up(alice, store, everything).size_bytes == 5000
    assert released(alice) == {version}


def test_the_newest_versions_of_a_standing_file_stay(federation: TestFederation, store: bytes) -> None:
    """Also when a program saves by writing beside and renaming over; of removed files nothing stays."""
    alice = federation.catalogs["alice"]
    for number in range(5):
        put(alice, b"/media/saved.new", b"%d" % number)
        if alice.reader.tree.find(b"/media/saved") is not None:
            standing = alice.reader.tree.find(b"/media/saved")
            moved = alice.reader.tree.find(b"/media/saved.new")
            assert standing is not None
            assert moved is not None
            rename = feed_pb2.Rename(
                inode=moved.number,
                from_parent=1,
                from_name=b"saved.new",
                to_parent=1,
                to_name=b"saved",
                replaced_inode=standing.number,
            )
            alice.writer.append_store(store, operations=[feed_pb2.TreeOperation(id=operation_id(), rename=rename)])
        else:
            move = control_pb2.MovePath(source=b"/media/saved.new", destination=b"/media/saved")
            commit_path(alice, operation_id(alice.own_domain), move, ACTOR)
        put(alice, b"/media/gone", b"%d" % number)
    remove(alice, b"/media/gone")
    assert give_up(alice, store, Rule(release.ALL_OF_THEM, newest=2)).contents == 2 + 5
    assert [one.size_bytes for one in versions.list_versions(alice.writer, b"/media/saved")] == [1, 1, 1]


def test_only_removed_files_when_that_is_asked_for(federation: TestFederation, store: bytes) -> None:
    alice = federation.catalogs["alice"]
    for path in (b"/media/stays", b"/media/goes"):
        put(alice, path, b"one")
        put(alice, path, b"two")
    remove(alice, b"/media/goes")
    assert give_up(alice, store, Rule(release.ALL_OF_THEM, removed_only=True)).contents == 2
    assert len(versions.list_versions(alice.writer, b"/media/stays")) == 2


def test_folders_do_not_count_as_files(federation: TestFederation, store: bytes) -> None:
    alice = federation.catalogs["alice"]
    put(alice, b"/media/film/subtitles/en", b"words")
    put(alice, b"/media/film/empty", b"")
    commit_path(alice, operation_id(), control_pb2.MakeDirectory(path=b"/media/film/extras", mode=0o755), ACTOR)
    remove(alice, b"/media/film")
    assert [item.files for item in list_removed(alice.writer, b"/media", "")] == [2]
    assert release.would_end(alice.writer, alice.reader.store(store), None, removed_only=True).contents == 2
    assert give_up(alice, store, Rule(release.ALL_OF_THEM)).contents == 2


def _anew(alice: Catalog, store: bytes, version: bytes) -> submit_pb2.OperationOutcome:
    """A file that names a version which is there already."""
    numbers = inode_numbers.take_numbers(alice.writer, store, 1)
    assert numbers is not None
    create = feed_pb2.Create(
        parent=1,
        name=os.urandom(4).hex().encode(),
        inode=numbers.start,
        mode=0o100644,
        content=feed_pb2.Content(size_bytes=5000, version_id=version),
    )
    staged = submit_pb2.StagedOperation(
        operation=feed_pb2.TreeOperation(id=operation_id(alice.own_domain), create=create)
    )
    (outcome,), _ = commit_operations(
        alice.writer, store, [staged], actor_domain=alice.own_domain, now=0, compare_and_set=False
    )
    return outcome


def test_whatever_names_a_released_version_later_is_refused(federation: TestFederation, store: bytes) -> None:
    alice = federation.catalogs["alice"]
    (version,) = put_versions(alice, store, 1, [alice.own_domain])
    remove(alice, b"/media/" + version.hex().encode())
    assert _anew(alice, store, version).outcome == submit_pb2.APPLIED
    put_versions(alice, store, 1, [alice.own_domain])
    for name, _ in alice.reader.tree.list(alice.reader.tree.resolve(b"/media").ino):
        remove(alice, b"/media/" + name)
    give_up(alice, store, Rule(release.ALL_OF_THEM))
    assert _anew(alice, store, version).outcome == submit_pb2.REFUSED


def test_what_nothing_ever_named_is_released_after_a_day(federation: TestFederation, store: bytes) -> None:
    """A layout whose change was refused, or the states of a file that was being written."""
    alice = federation.catalogs["alice"]
    (version,) = put_versions(alice, store, 1, [alice.own_domain])
    number = alice.reader.tree.resolve(b"/media/" + version.hex().encode()).number
    provisional = feed_pb2.SetContent(inode=number, provisional=True, content=feed_pb2.Content(size_bytes=0))
    alice.writer.append_store(store, operations=[feed_pb2.TreeOperation(id=operation_id(), set_content=provisional)])
    remove(alice, b"/media/" + version.hex().encode())

    def look() -> int:
        found = [one for portion in release.unnamed(alice.writer, store) for one in portion]
        return release.release_unnamed(alice.writer, store, found).size_bytes

    give_up(alice, store, Rule(release.ALL_OF_THEM))
    assert released(alice) == {version}  # it was worth keeping, and then was given up
    layout = alice.reader.committed_layout(store, version)
    layout.version_id = os.urandom(16)
    alice.writer.append_store(store, feed_pb2.StorePublic(layouts=[layout]))
    assert look() == 0
    note_running(alice.writer, DAY_SECONDS)
    assert look() == 0
    note_running(alice.writer, DAY_SECONDS)
    assert look() == 5000


@pytest.mark.parametrize("obstacle", ["unanswered", "returned", "staged", "forked", "unread", "unverified"])
def test_nothing_is_given_up_while_something_may_come(federation: TestFederation, store: bytes, obstacle: str) -> None:
    """A member that has not answered, entries that came back, changes that wait: any may name what would go."""
    alice = federation.catalogs["alice"]
    put(alice, b"/media/file")
    remove(alice, b"/media/file")
    obstacles: dict[str, Callable[[], object]] = {
        "unanswered": lambda: note_unanswered(alice.writer, [federation.catalogs["bob"].own_domain]),
        "returned": lambda: alice.database._writing.execute(
            "INSERT INTO abandoned VALUES (?, 1, x'00', 9, x'00', x'00', 0, 0)", (store,)
        ),
        "staged": lambda: outbox.enqueue(
            alice.writer,
            store,
            [submit_pb2.StagedOperation(operation=feed_pb2.TreeOperation(id=operation_id(alice.own_domain)))],
            now=0,
        ),
        "forked": lambda: alice.database.execute("UPDATE feeds SET forked = 1 WHERE feed_id = ?", store),
        "unread": lambda: alice.database.execute("UPDATE feeds SET opened_seq = seq - 1 WHERE feed_id = ?", store),
        "unverified": lambda: alice.writer.mark_unverified(alice.writer.own_member_feed(), "it is behind"),
    }
    unnamed = a_layout(members=[alice.own_domain])
    alice.writer.append_store(store, feed_pb2.StorePublic(layouts=[unnamed]))
    obstacles[obstacle]()
    assert bool(deletion_waits_for(alice.writer)) == (obstacle in ("unanswered", "returned", "unverified"))
    assert release.release_unnamed(alice.writer, store, [unnamed.version_id]) == GivenUp()
    assert len(release.waits_for(alice.writer, store)) == 1
    assert give_up(alice, store, Rule(release.ALL_OF_THEM)) == GivenUp()


def test_a_member_of_the_version_before_forgets_once_it_is_updated(
    federation: TestFederation, store: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Until then it lists what was given up, and nothing else is wrong there."""
    alice = federation.catalogs["alice"]
    put(alice, b"/media/file", b"gone for good")
    remove(alice, b"/media/file")
    put(alice, b"/media/other")
    give_up(alice, store, Rule(release.ALL_OF_THEM))

    def unknown(rules: object, change: object) -> None:
        raise operations._SkipError(operations.LATER_VERSION)

    with monkeypatch.context() as patch:
        patch.setattr(operations._Rules, "forget", unknown)
        federation.sync()
    bob = federation.catalogs["bob"]
    assert len(state_of(bob)["history"]) == 1
    assert bob.reader.tree.find(b"/media/other") is not None
    with bob.database.change() as connection:
        connection.execute("UPDATE meta SET value = 1 WHERE key = 'read_later_operations'")
    bob = federation.restart("bob")
    assert state_of(bob)["history"] == []
    assert state_of(bob)["refused"] == state_of(alice)["refused"]


def test_versions_that_changes_name_are_found_without_a_look_at_all_others(
    federation: TestFederation, store: bytes
) -> None:
    alice = federation.catalogs["alice"]
    named = set(put_versions(alice, store, 200, [alice.own_domain]))

    def search(bases: set[bytes]) -> int:
        return steps(alice, lambda: list(find_unneeded(alice.writer, ChunkIndex(), bases, Garbage(), ())))

    assert search(named) < 2 * search(set())


@pytest.mark.parametrize("by_path", [False, True])
def test_emptying_the_trash_keeps_versions_that_were_replaced_by_a_rename(
    federation: TestFederation, store: bytes, by_path: bool
) -> None:
    """Editors and rsync save so. The trash does not list these versions."""
    alice = federation.catalogs["alice"]
    put(alice, b"/media/plan", b"one")
    inodes = [alice.reader.tree.resolve(b"/media/plan").number] if by_path else None
    put(alice, b"/media/plan.new", b"two")
    commit_path(alice, operation_id(), control_pb2.MovePath(source=b"/media/plan.new", destination=b"/media/plan"), "")

    def empty() -> tuple[int, int]:
        announced = release.would_end(alice.writer, alice.reader.store(store), inodes, removed_only=True).contents
        return announced, give_up(alice, store, Rule(release.ALL_OF_THEM, removed_only=True, inodes=inodes)).contents

    assert list_removed(alice.writer, b"/media", "") == []
    assert empty() == (0, 0)
    remove(alice, b"/media/plan")
    assert empty() == ((1, 1) if by_path else (2, 2))


def add_history(catalog: Catalog, store_id: bytes, count: int, how: str) -> int:
    """Earlier contents of "many files", of "one file", or of files with "one name"; the last inode."""
    first, *others = inode_numbers.take_numbers(catalog.writer, store_id, count + 1) or ()
    content, change = feed_pb2.Content(size_bytes=1, inline=b"x"), feed_pb2.TreeOperation

    def create(inode: int, name: int) -> feed_pb2.TreeOperation:
        return change(create=feed_pb2.Create(parent=1, name=b"%d" % name, inode=inode, mode=0o100644, content=content))

    changes = [create(first, first)]
    for before, inode in pairwise([first, *others]):
        if how == "one name":
            changes += [
                change(unlink=feed_pb2.Unlink(parent=1, name=b"%d" % first, inode=before)),
                create(inode, first),
            ]
        else:
            write = feed_pb2.SetContent(inode=first if how == "one file" else inode, content=content)
            changes += [create(inode, inode), change(set_content=write)]
    for one in changes:
        one.id.CopyFrom(operation_id(catalog.own_domain))
        one.actor = ACTOR
    catalog.writer.append_store(store_id, operations=changes)
    return others[-1]


@pytest.mark.parametrize("how", ["many files", "one file", "one name"])
def test_keeping_the_newest_versions_costs_the_same_for_each_content(
    federation: TestFederation, store: bytes, how: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(release, "AT_ONCE", 10)
    alice = federation.catalogs["alice"]

    def cost(count: int) -> int:
        give_up(alice, store, Rule(release.ALL_OF_THEM))
        add_history(alice, store, count, how)
        with alice.database.change():
            return steps(alice, lambda: give_up(alice, store, Rule(release.ALL_OF_THEM, newest=2)))

    few = cost(50)
    assert cost(500) < 12 * few
    assert alice.database.value("SELECT count(*) FROM history") == (500 if how == "many files" else 2)


def test_giving_up_one_file_does_not_read_the_history_of_others(federation: TestFederation, store: bytes) -> None:
    alice = federation.catalogs["alice"]

    def cost(count: int) -> int:
        inode = add_history(alice, store, count, "many files")
        with alice.database.change():
            return steps(alice, lambda: give_up(alice, store, Rule(release.ALL_OF_THEM, inodes=[inode])))

    few = cost(1)
    assert cost(500) < 2 * few


def test_member_quotas_read_only_the_history_of_each_edited_file(federation: TestFederation, store: bytes) -> None:
    alice = federation.catalogs["alice"]
    plain = alice.reader.store(store)
    limited = replace(plain, limits=control_pb2.DataStoreLimits(member_quotas={"bob.media.collective": 1}))

    def cost(more: int) -> int:
        add_history(alice, store, more, "many files")
        alice.database.execute("UPDATE inodes SET content_actor = 'client@bob.media.collective'")
        return steps(alice, lambda: FileUsage().of(alice.reader, limited))

    few = cost(30)
    assert cost(270) < 12 * few


def test_restoring_a_folder_does_not_read_the_trash_of_others(federation: TestFederation, store: bytes) -> None:
    alice = federation.catalogs["alice"]
    put(alice, b"/media/photos/album/one")
    remove(alice, b"/media/photos/album")
    elsewhere = [(alice.reader.store(store).store_number, inode) for inode in range(10_000, 15_000)]

    def cost() -> int:
        request = control_pb2.RestoreRemoved(path=b"/media/photos/album")
        with alice.database.change():
            return steps(alice, lambda: plan_path(alice.writer, operation_id(alice.own_domain), request, ACTOR))

    alone = cost()
    alice.database.execute_many("INSERT INTO gone VALUES (?, ?, 9999, x'61', 1)", elsewhere)
    assert cost() < 2 * alone


def test_chunks_that_are_due_are_found_without_reading_those_that_wait(federation: TestFederation) -> None:
    alice = federation.catalogs["alice"]
    rows = [(b"%32d" % number, number == 0) for number in range(1000)]
    alice.database.execute_many("INSERT INTO unneeded_chunks VALUES (?, 0, 1, ?, 0)", rows)
    look = partial(due, alice.writer, 0.0, 64, is_full=True)
    assert look() == [rows[0][0]]
    assert steps(alice, look) < len(rows)


def test_the_versions_of_one_file_are_given_up_in_portions(
    federation: TestFederation, store: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """All at once might not fit into an entry."""
    monkeypatch.setattr(release, "AT_ONCE", 2)
    alice = federation.catalogs["alice"]
    for number in range(6):
        put(alice, b"/media/plan", b"%d" % number)
        put(alice, b"/media/other", b"%d" % number)
    before, plan = alice.reader.head(store).seq, alice.reader.tree.resolve(b"/media/plan")
    assert give_up(alice, store, Rule(release.ALL_OF_THEM, inodes=[plan.number])).contents == 5
    assert alice.reader.head(store).seq == before + 3
