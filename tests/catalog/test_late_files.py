"""An owner's last entries reach the adopter of her DataStore after the adoption."""

import shlex
from dataclasses import replace
from unittest.mock import Mock

import pytest
from catalog.test_adopted_queue import follow, queue, send
from catalog.test_adopting import ALICE, BOB, CAROL, EVERY_RIGHT, World
from support.catalogs import FEDERATION, commit_path, operation_id, put, put_versions, tree_of
from support.memory import tmp_path as tmp_path

from collective.catalog import Catalog, datastores, holdings, late_files
from collective.catalog.adopted_datastores import adopt_datastore, release_replaced
from collective.catalog.commit import outbox
from collective.catalog.commit.inode_numbers import add_numbers, lease_numbers
from collective.catalog.deleted_datastores import delete_datastore
from collective.catalog.late_files import adopt_late_files, late_folder_name
from collective.catalog.purge import awaited_adopter, purge
from collective.catalog.retention import pins, release
from collective.catalog.rights import revoke
from collective.core.errors import Conflict, Refused
from collective.health.orphaned_datastores import late_file_findings
from collective.transfer.api.control import ControlService
from collective.wire import control_pb2, feed_pb2


class LateWorld(World):
    def remove_without(self, name: str = "carol") -> None:
        """alice is removed while the only home with her last entries is off."""
        self.federation.exchange("alice", name)
        self.off = {name: self.federation.catalogs.pop(name)}
        self.remove_alice()

    def adopt_without(self, name: str = "carol") -> None:
        self.remove_without(name)
        self.new = self.adopt(self.bob)
        self.top = b"/media/" + late_folder_name(self.old, self.new)
        assert not list(late_file_findings(self.bob.writer))

    def come_back(self) -> None:
        self.federation.catalogs |= self.off
        self.federation.sync()
        self.old = self.bob.reader.store(self.old.feed_id)

    def pass_on_to_carol(self) -> None:
        """bob is removed too, and carol adopts his DataStore."""
        removal = feed_pb2.RemoveMember(member_domain=BOB)
        self.erin.writer.append_root([feed_pb2.RootOperation(id=operation_id(), remove_member=removal)])
        del self.federation.catalogs["bob"]
        self.federation.sync()
        self.old = self.new
        self.new = self.adopt(self.carol)

    async def follow_hint(self) -> str:
        """Run the command that bob's status names; its first note."""
        (finding,) = late_file_findings(self.bob.writer)
        path, owner = shlex.split(finding.mend)[3].split("@")
        request = control_pb2.AdoptDataStoreRequest(path=path.encode(), owner=owner)
        service = ControlService(self.bob, Mock())
        reply = await service.adopt_datastore(Mock(), request)
        self.federation.sync()
        assert not list(late_file_findings(self.bob.writer))
        with pytest.raises(Conflict, match="you have adopted it"):
            await service.adopt_datastore(Mock(), request)
        return reply.notes[0]


@pytest.fixture
def world(tmp_path) -> LateWorld:
    return LateWorld(tmp_path)


def read(home: Catalog, path: bytes) -> bytes:
    return home.reader.tree.content(home.reader.tree.resolve(path)).data


@pytest.mark.parametrize("event", ["interrupted", "renamed", "new key", "purged"])
async def test_late_files_are_reported_kept_and_adopted_beside_the_others(world, monkeypatch, event) -> None:
    monkeypatch.setattr(late_files, "NAMES_AT_ONCE", 2)
    alice, bob, carol = world.alice, world.bob, world.carol
    if event == "new key":
        datastores.grant(alice.writer, b"/media", EVERY_RIGHT, f"dave@{FEDERATION}")
        world.federation.exchange("alice")
        revoke(alice.writer, b"/media", [], f"dave@{FEDERATION}", now=alice.clock.wall())
        world.federation.exchange("alice")
    put(alice, b"/media/films/list", b"her last")
    put(alice, b"/media/new/deep/note", b"note")
    put(alice, b"/media/new/deep/other", b"other")
    if event == "renamed":
        datastores.rename_datastore(alice.writer, b"/media", b"/her films")
    world.adopt_without()
    put(bob, b"/media/new", b"his")
    if event == "purged":
        list(purge(bob.writer, ALICE, ()))

    world.come_back()
    before = tree_of(bob).keys()
    assert awaited_adopter(carol.writer, world.old, {BOB}) == BOB
    if event == "interrupted":
        next(adopt_late_files(bob.writer, world.old, world.new))
    assert world.top.decode() in await world.follow_hint()

    expected = {
        b"/media/films/list": b"small",
        b"/media/new": b"his",
        world.top + b"/films/list": b"her last",
        world.top + b"/new/deep/note": b"note",
        world.top + b"/new/deep/other": b"other",
    }
    assert {path: read(carol, path) for path in expected} == expected
    assert len(tree_of(carol).keys() - before) == 3 + 4, "files and folders"
    assert awaited_adopter(carol.writer, world.old, {BOB}) is None


async def test_a_late_deletion_of_the_datastore_removes_nothing(world) -> None:
    for name, _ in world.alice.reader.tree.list(world.alice.reader.tree.resolve(b"/media").ino):
        commit_path(world.alice, operation_id(), control_pb2.RemovePath(path=b"/media/" + name, recursive=True), "")
    delete_datastore(world.alice.writer, b"/media")
    world.adopt_without()
    world.come_back()
    assert "no file" in await world.follow_hint()
    assert read(world.carol, b"/media/films/list") == b"small"


@pytest.mark.parametrize("taken", [b"/films/list", b"/films"])
async def test_another_file_of_its_name_does_not_stand_for_a_late_one(world, taken) -> None:
    """Such as its earlier content, which an interrupted command copied before more entries arrived."""
    put(world.alice, b"/media/films/list", b"her last")
    world.adopt_without()
    world.come_back()
    put(world.bob, world.top + taken, b"other")
    next(adopt_late_files(world.bob.writer, world.old, world.new))
    await world.follow_hint()
    late = [path for path in tree_of(world.bob) if path.startswith(world.top)]
    files = [path for path in late if not world.bob.reader.tree.resolve(path).is_directory]
    assert sorted(read(world.bob, path) for path in files) == [b"her last", b"other"]


def let_carol_write(world: World) -> None:
    datastores.grant(world.alice.writer, b"/media", EVERY_RIGHT, f"carol@{FEDERATION}")
    world.federation.sync()
    add_numbers(world.carol.writer, world.old.feed_id, lease_numbers(world.alice.writer, world.old.feed_id, CAROL, 1))


def test_inode_numbers_that_were_leased_late_are_not_the_adopters(world) -> None:
    let_carol_write(world)
    queue(world.carol, b"hers")
    world.adopt_without()
    put(world.bob, b"/media/his", b"his")
    world.come_back()
    follow(world.carol)
    send(world.carol, world.bob, world.new)
    assert not outbox.pending(world.carol.writer)
    assert world.bob.reader.tree.find(b"/media/hers")


async def test_a_change_that_both_owners_committed_is_there_once(world) -> None:
    let_carol_write(world)
    world.federation.sync()
    queue(world.carol, b"hers")
    send(world.carol, world.alice, world.old)
    world.adopt_without("dave")
    follow(world.carol)
    send(world.carol, world.bob, world.new)
    world.come_back()
    await world.follow_hint()
    assert [path for path in tree_of(world.bob) if path.endswith(b"hers")] == [b"/media/hers"]


async def test_the_only_holder_of_a_late_file_becomes_a_host(world) -> None:
    """Without the new feed it would not serve its copy, and a purge would delete it."""
    dave = world.dave
    (film,) = put_versions(world.alice, world.old.feed_id, 1, [ALICE, dave.own_domain])
    world.federation.exchange("alice", "dave")
    holdings.hold(dave.writer, world.old.feed_id, [film])
    world.bob.writer.choose_hosts = lambda feed, replicas, others: [one for one in others if one == CAROL]
    world.adopt_without("dave")
    world.come_back()
    await world.follow_hint()
    assert dave.reader.holders(world.new.feed_id, film) == [dave.own_domain]


def test_an_adoption_does_not_end_on_a_tree_that_a_snapshot_has_replaced(world) -> None:
    put(world.alice, b"/media/late", b"late")
    world.adopt_without()
    world.come_back()
    with pytest.raises(Conflict, match="snapshot"):
        list(adopt_late_files(world.bob.writer, replace(world.old, store_number=999), world.new))
    assert list(late_file_findings(world.bob.writer))


def test_nor_does_the_first_one(world) -> None:
    world.remove_alice()
    with pytest.raises(Conflict, match="snapshot"):
        list(adopt_datastore(world.bob.writer, replace(world.old, store_number=999), b"/media", 0.0))
    world.adopt(world.bob)
    assert read(world.carol, b"/media/films/list") == b"small"


@pytest.mark.long
async def test_adopting_again_without_the_former_owner_names_the_command_that_works(world) -> None:
    put(world.alice, b"/media/note", b"late")
    world.adopt_without()
    world.come_back()
    request = control_pb2.AdoptDataStoreRequest(path=b"/media")
    with pytest.raises(Refused) as refused:
        await ControlService(world.bob, Mock()).adopt_datastore(Mock(), request)
    assert refused.value.hint.endswith(f"collective datastore adopt /media@{ALICE}")


@pytest.mark.parametrize("answer", ["adopt", "purge"])
async def test_late_files_that_a_removed_adopter_never_took_are_reported_to_the_next(world, answer) -> None:
    put(world.alice, b"/media/note", b"late")
    world.adopt_without()
    world.come_back()
    world.pass_on_to_carol()
    (finding,) = late_file_findings(world.carol.writer)
    assert f"adopt /media@{ALICE} NEW_PATH" in finding.mend
    if answer == "adopt":
        request = control_pb2.AdoptDataStoreRequest(path=b"/media", owner=ALICE, new_path=b"/first")
        await ControlService(world.carol, Mock()).adopt_datastore(Mock(), request)
        assert read(world.carol, b"/first/note") == b"late"
    else:
        list(purge(world.carol.writer, ALICE, ()))
    assert not list(late_file_findings(world.carol.writer))


def test_a_pin_that_missed_the_first_of_two_adoptions_moves_to_the_second(world) -> None:
    pins.pin(world.carol.writer, world.carol.reader.tree.resolve(b"/media/films"))
    world.adopt_without()
    world.come_back()
    world.pass_on_to_carol()
    list(release_replaced(world.carol.writer))
    assert [(one.store.owner, one.path) for one in pins.pinned(world.carol.writer)] == [(CAROL, b"/media/films")]
    assert not list(late_file_findings(world.carol.writer))


async def test_after_two_adoptions_only_its_address_names_the_first_owners_datastore(world) -> None:
    datastores.grant(world.alice.writer, b"/media", [feed_pb2.READ], f"dave@{FEDERATION}")
    world.federation.sync()
    world.adopt_without()
    world.come_back()
    world.pass_on_to_carol()
    request = control_pb2.AdoptDataStoreRequest(path=b"/media")
    with pytest.raises(Refused, match=r"carol@\S+ is a member"):
        await ControlService(world.dave, Mock()).adopt_datastore(Mock(), request)
    request.owner = ALICE
    with pytest.raises(Conflict) as taken:
        await ControlService(world.carol, Mock()).adopt_datastore(Mock(), request)
    assert taken.value.hint.endswith(f"adopt /media@{ALICE} NEW_PATH")


def remove(home: Catalog, path: bytes) -> None:
    commit_path(home, operation_id(), control_pb2.RemovePath(path=path, recursive=True), "")


def empty_trash(home: Catalog) -> None:
    (store,) = home.reader.own_datastores()
    assert release.release_ended(home.writer, store.feed_id, release.Rule(release.ALL_OF_THEM), 0).contents


@pytest.mark.long
async def test_a_late_release_takes_no_adopted_file_and_brings_none_back(world) -> None:
    (late,) = put_versions(world.alice, world.old.feed_id, 1, [ALICE, CAROL])
    for film in (world.films[0], late):
        remove(world.alice, b"/media/" + film.hex().encode())
    empty_trash(world.alice)
    world.adopt_without("dave")
    before = tree_of(world.carol)
    world.come_back()
    assert "no file" in await world.follow_hint()
    assert tree_of(world.carol) == before
    assert world.carol.reader.holders(world.new.feed_id, world.films[0]) == [CAROL]


@pytest.mark.long
async def test_a_successor_adopts_what_a_thief_may_have_written_only_on_request(world) -> None:
    world.alice.writer.publish(feed_pb2.RecoveryNotice(member_domain=ALICE, successor=BOB))
    world.federation.sync()
    put(world.alice, b"/media/late")
    world.remove_without()
    service = ControlService(world.bob, Mock())
    await service.adopt_inherited()
    remove(world.bob, b"/media/films")
    before = tree_of(world.bob).keys()
    world.come_back()
    await service.adopt_inherited()
    assert tree_of(world.bob).keys() == before
    await world.follow_hint()
    folder, file = sorted(tree_of(world.bob).keys() - before)
    assert file == folder + b"/late"


def adopt_while_entries_arrive(world: LateWorld) -> None:
    """They come when the names of the top folder are copied."""
    world.remove_without()
    steps = adopt_datastore(world.bob.writer, world.bob.reader.store(world.old.feed_id), b"/media", 0.0)
    next(steps)
    next(steps)
    world.come_back()
    list(steps)
    world.federation.sync()


@pytest.mark.long
def test_a_file_that_moves_into_a_copied_folder_is_adopted(world) -> None:
    commit_path(
        world.alice, operation_id(), control_pb2.MovePath(source=b"/media/films/list", destination=b"/media/a"), ""
    )
    adopt_while_entries_arrive(world)
    assert read(world.carol, b"/media/a") == b"small"


@pytest.mark.long
def test_grants_keep_their_folders_when_the_datastore_is_renamed_during_an_adoption(world) -> None:
    datastores.grant(world.alice.writer, b"/media/films", [feed_pb2.DELETE], f"carol@{FEDERATION}")
    datastores.rename_datastore(world.alice.writer, b"/media", b"/m")
    adopt_while_entries_arrive(world)
    (new,) = world.bob.reader.own_datastores()
    assert {one.path for one in world.bob.reader.grants(new.feed_id)} == {b"/media", b"/media/films"}


@pytest.mark.parametrize("change", [remove, put])
@pytest.mark.long
async def test_a_late_content_that_the_adopter_had_and_dropped_stays_away(world, change) -> None:
    put(world.alice, b"/media/films/late", b"late")
    adopt_while_entries_arrive(world)
    change(world.bob, b"/media/films/late")
    assert "no file" in await world.follow_hint()


@pytest.mark.long
async def test_a_late_content_comes_although_the_adopter_removed_an_earlier_one(world) -> None:
    put(world.alice, b"/media/films/list", b"SMALL")
    world.adopt_without()
    remove(world.bob, b"/media/films")
    world.come_back()
    await world.follow_hint()
    assert read(world.bob, world.top + b"/films/list") == b"SMALL"
