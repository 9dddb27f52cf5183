"""A removed member's DataStore becomes a reader's own: the same files, with copies where they are."""

import asyncio
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import AsyncMock, Mock, patch

import pytest
from support.catalogs import (
    FEDERATION,
    TestFederation,
    a_layout,
    check_copies,
    commit_path,
    copies_to_send,
    operation_id,
    put,
    put_versions,
    tree_of,
)

from collective.admission import LeaveService
from collective.catalog import Catalog, adopted_datastores, datastores, holdings
from collective.catalog.adopted_datastores import adopt_datastore, adoptable_from, release_replaced
from collective.catalog.datastores import definition_of
from collective.catalog.deleted_datastores import delete_datastore
from collective.catalog.feeds.missing_snapshots import note_offered
from collective.catalog.models import DataStore
from collective.catalog.purge import copies_here, purge, release_purged
from collective.catalog.queries.committed_tree import check_readable
from collective.catalog.retention import overflow, pins, popular
from collective.catalog.rights import Revocation, revoke
from collective.catalog.snapshots.create import fold, point_to
from collective.catalog.state.stores import note_joined
from collective.chunks.index import ChunkIndex
from collective.core.errors import Conflict, Corrupt, Misconfigured, NotFound, Refused, Unreachable
from collective.health.history import HealthHistory
from collective.health.lost_files import lost_file_findings, lost_files
from collective.health.space import removed_member_notes
from collective.health.store_safety import assess
from collective.transfer.api.control import ControlService
from collective.transfer.api.purge import PurgeService
from collective.transfer.deletion.rounds import Deletion
from collective.transfer.feeds.page_recovery import VERSIONS_PER_SLICE, PageRecovery
from collective.transfer.nodes.chunk_guard import ChunkGuard
from collective.wire import control_pb2, feed_pb2

ALICE, BOB, CAROL = (f"{name}.{FEDERATION}" for name in ("alice", "bob", "carol"))
EVERY_RIGHT = [feed_pb2.READ, feed_pb2.WRITE, feed_pb2.DELETE, feed_pb2.SHARE]


class World:
    """alice's DataStore: bob may do everything there, carol read it, dave nothing. erin admits and removes members."""

    def __init__(self, folder: Path) -> None:
        self.federation = TestFederation(folder)
        self.erin, self.alice, self.bob, self.carol, self.dave = map(
            self.federation.add, ("erin", "alice", "bob", "carol", "dave")
        )
        self.old = datastores.create_datastore(self.alice.writer, b"/media", 0, 2, {})
        datastores.grant(self.alice.writer, b"/media", EVERY_RIGHT, f"bob@{FEDERATION}")
        datastores.grant(self.alice.writer, b"/media", [feed_pb2.READ], f"carol@{FEDERATION}")
        put(self.alice, b"/media/films/list", b"small")
        self.films = put_versions(self.alice, self.old.feed_id, 3, [ALICE, CAROL])
        self.federation.sync()
        holdings.hold(self.carol.writer, self.old.feed_id, self.films)
        self.federation.sync()

    def remove_alice(self) -> None:
        removal = feed_pb2.RemoveMember(member_domain=ALICE)
        self.erin.writer.append_root([feed_pb2.RootOperation(id=operation_id(), remove_member=removal)])
        self.alice = self.federation.catalogs.pop("alice")
        self.federation.sync()

    def remove_bob(self) -> None:
        removal = feed_pb2.RemoveMember(member_domain=BOB)
        self.erin.writer.append_root([feed_pb2.RootOperation(id=operation_id(), remove_member=removal)])
        self.federation.catalogs.pop("bob").close()
        self.federation.sync()

    def adopt(self, catalog: Catalog, path: bytes = b"/media") -> DataStore:
        for _ in adopt_datastore(
            catalog.writer, catalog.reader.store(self.old.feed_id), path, self.federation.clock.wall()
        ):
            pass
        self.federation.sync()
        return next(store for store in catalog.reader.datastores() if store.adopts)


@pytest.fixture
def world(tmp_path: Path) -> World:
    return World(tmp_path)


def without_numbers(tree: dict[bytes, tuple[int, int, int, int, int]]) -> dict[bytes, tuple[int, ...]]:
    return {path: rest for path, (_, *rest) in tree.items()}  # type: ignore[misc]


def test_the_same_files_show_at_the_same_path_everywhere(world: World) -> None:
    before = without_numbers(tree_of(world.carol))
    world.remove_alice()
    new = world.adopt(world.bob)
    for catalog in (world.bob, world.carol):
        assert without_numbers(tree_of(catalog)) == before
        assert [store.owner for store in catalog.reader.datastores() if not store.is_deleted] == [BOB]
        check_copies(catalog)
        assert all(catalog.reader.holders(new.feed_id, film) == [CAROL] for film in world.films), (
            "who had it has it at once"
        )
    assert not any(store.readable for store in world.dave.reader.datastores())
    put(world.bob, b"/media/films/new", b"new")
    world.federation.sync()
    assert world.carol.reader.tree.find(b"/media/films/new") is not None


@pytest.mark.parametrize("had_delete", [True, False])
def test_an_adopted_copy_is_counted_once_before_leaving(world: World, had_delete: bool) -> None:
    """The old DataStore learns of no later copy, so there every copy looks like the last."""
    datastores.grant(world.alice.writer, b"/media", [feed_pb2.READ], f"dave@{FEDERATION}")
    world.federation.sync()
    world.remove_alice()
    assert [(one.owner, one.alone) for one in holdings.held_here(world.carol.writer)] == [(ALICE, 3)]
    adopter = world.bob if had_delete else world.dave
    new = world.adopt(adopter)
    assert [(one.owner, one.alone) for one in holdings.held_here(world.carol.writer)] == [(new.owner, 3)]
    holdings.hold(adopter.writer, new.feed_id, world.films)
    world.federation.sync()
    assert [(one.owner, one.alone) for one in holdings.held_here(world.carol.writer)] == [(new.owner, 0)]


@pytest.mark.parametrize("had_delete", [True, False])
def test_a_reader_whom_the_adopter_revokes_cannot_fetch_from_the_old_datastore(world: World, had_delete: bool) -> None:
    """carol may only read: if her revocation counted at other homes, any reader could shut the others out."""
    adopter, other = (world.bob, world.carol) if had_delete else (world.carol, world.bob)
    dave, now = f"dave@{FEDERATION}", world.federation.clock.wall()
    datastores.grant(world.alice.writer, b"/media", [feed_pb2.READ], dave)
    world.federation.sync()
    world.remove_alice()
    world.adopt(adopter)

    def is_served() -> list[bool]:
        homes, reader = (adopter, other, world.dave), world.dave.writer.own.coordinator_address
        return [home.reader.may_fetch(reader, world.old.feed_id, now).allowed for home in homes]

    assert is_served() == [True] * 3
    (new,) = adopter.reader.own_datastores()
    holdings.hold(adopter.writer, new.feed_id, world.films)
    list(release_replaced(adopter.writer))  # an earlier release keeps its copies all the same
    revocation = Revocation(adopter.own_domain, b"/media", [], dave)
    assert ("from carol@media.collective, until" in str(revocation.notes(adopter.reader, now))) == had_delete
    updated = world.carol.reader.active_members()[CAROL].record
    updated.chunk_format = 1
    world.carol.writer.publish(updated)
    world.federation.sync()
    assert ("can still fetch" in str(revocation.notes(adopter.reader, now))) != had_delete
    revoke(adopter.writer, b"/media", [], dave, now=now)
    world.federation.sync()
    assert is_served() == [False, not had_delete, not had_delete]
    assert all(home.reader.may_read_here(world.old.feed_id, now) for home in (adopter, other))


def test_a_revocation_counts_through_a_chain_of_adoptions(world: World) -> None:
    dave, now = f"dave@{FEDERATION}", world.federation.clock.wall()
    datastores.grant(world.alice.writer, b"/media", [feed_pb2.READ], dave)
    datastores.grant(world.alice.writer, b"/media", EVERY_RIGHT, f"carol@{FEDERATION}")
    world.federation.sync()
    world.remove_alice()
    first = world.adopt(world.bob)
    world.erin.writer.publish_root(feed_pb2.RemoveMember(member_domain=BOB))
    world.federation.catalogs.pop("bob")
    world.federation.sync()
    list(adopt_datastore(world.carol.writer, world.carol.reader.store(first.feed_id), b"/media", now))
    world.federation.sync()
    assert all(world.dave.reader.may_read_here(store.feed_id, now) for store in (world.old, first))
    revoke(world.carol.writer, b"/media", [], dave, now=now)
    world.federation.sync()
    assert not any(world.dave.reader.may_read_here(store.feed_id, now) for store in (world.old, first))


def test_an_interrupted_adoption_goes_on(world: World) -> None:
    before = without_numbers(tree_of(world.carol))
    world.remove_alice()
    begun = adopt_datastore(world.bob.writer, world.bob.reader.store(world.old.feed_id), b"/media", 0.0)
    for _ in range(2):
        next(begun)
    begun.close()
    world.federation.sync()
    assert without_numbers(tree_of(world.carol)) == before, "the others see the old one until all is there"
    world.adopt(world.bob)
    assert without_numbers(tree_of(world.bob)) == before
    assert without_numbers(tree_of(world.carol)) == before


def test_who_may_not_adopt_is_told_why(world: World) -> None:
    with pytest.raises(Refused, match="is a member"):
        world.adopt(world.bob)
    world.remove_alice()
    with pytest.raises(Refused, match="never let you read"):
        world.adopt(world.dave)
    datastores.create_datastore(world.bob.writer, b"/films", 0, 1, {})
    with pytest.raises(Conflict, match="yours already"):
        world.adopt(world.bob, b"/films")
    world.adopt(world.bob)
    with pytest.raises(Conflict, match=r"bob@media\.collective has adopted it"):
        world.adopt(world.carol)
    with pytest.raises(Conflict, match="you have adopted it"):
        world.adopt(world.bob)


def test_who_could_not_read_it_keeps_nobody_from_adopting(world: World) -> None:
    """dave's home states that a DataStore of his is the new one."""
    world.remove_alice()
    writer, own = world.dave.writer, datastores.create_datastore(world.dave.writer, b"/mine", 0, 1, {})
    claim = definition_of(writer, own.feed_id)
    claim.adopts, claim.adopted_whole = world.old.feed_id, True
    with writer.database.change():
        writer.append_member([feed_pb2.MemberOperation(id=operation_id(), datastore=claim)])
    world.federation.sync()
    assert [store.feed_id for store in adoptable_from(world.bob.writer, ALICE)] == [world.old.feed_id]
    for _ in adopt_datastore(world.bob.writer, world.bob.reader.store(world.old.feed_id), b"/media", 0.0):
        pass
    assert not adoptable_from(world.bob.writer, ALICE)


@pytest.mark.parametrize("adopter", ["bob", "carol"])
def test_only_who_could_delete_lets_others_forget(world: World, adopter: str) -> None:
    """carol could only read: what she deletes in hers stays where it is."""
    world.remove_alice()
    catalog = world.federation.catalogs[adopter]
    holdings.hold(catalog.writer, world.adopt(catalog).feed_id, world.films)
    world.federation.sync()
    list(release_replaced(world.erin.writer))
    ((released,),) = world.erin.database.rows(
        "SELECT total(released) FROM versions WHERE feed_id = ?", world.old.feed_id
    )
    assert released == (3 if adopter == "bob" else 0)


def test_an_adoption_opens_no_datastore_of_the_adopter(world: World) -> None:
    """carol may read what is adopted, not what bob has below its path. Nothing is begun."""
    datastores.create_datastore(world.bob.writer, b"/media/diary", 0, 0, {})
    world.remove_alice()
    with pytest.raises(Conflict, match="rights in /media/diary too"):
        world.adopt(world.bob)
    assert world.adopt(world.bob, b"/films").path == b"/films"


def test_what_was_passed_on_ends_with_the_givers_right_after_an_adoption_too(world: World) -> None:
    """What the owner before gave stays."""
    for right, name, giver in ((feed_pb2.SHARE, "carol", ALICE), (feed_pb2.READ, "dave", CAROL)):
        datastores.grant(world.alice.writer, b"/media", [right], f"{name}@{FEDERATION}", granted_by=f"coord@{giver}")
    world.federation.sync()
    world.remove_alice()
    new, now = world.adopt(world.bob), world.federation.clock.wall()
    assert world.bob.reader.may_read(world.dave.own_domain, new.feed_id, now)
    revoke(world.bob.writer, b"/media", [feed_pb2.SHARE], f"carol@{FEDERATION}", now=now)
    world.federation.sync()
    assert not world.bob.reader.may_read(world.dave.own_domain, new.feed_id, now)


async def test_what_has_not_arrived_holds_up_no_other(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """A home that goes on for a stolen one adopts all that it can; the rest is tried again, and wakes nobody."""
    datastores.create_datastore(world.alice.writer, b"/music", 0, 1, {})
    datastores.grant(world.alice.writer, b"/music", EVERY_RIGHT, f"bob@{FEDERATION}")
    world.federation.sync()
    world.remove_alice()
    with world.bob.database.change() as connection:
        connection.execute("DELETE FROM keys WHERE feed_id = ?", (world.old.feed_id,))
        note_joined(world.bob.database)

    notifier = world.bob.notifier = Mock()
    service = ControlService(world.bob, Mock())
    monkeypatch.setattr("collective.transfer.api.control.predecessors", lambda reader: [ALICE])
    for _ in range(2):
        await service.adopt_inherited()
        assert [old.path for old in adoptable_from(world.bob.writer, ALICE)] == [b"/media"]
        assert notifier.notify.call_count == 1


def test_a_holder_that_may_not_read_sends_its_copy_to_the_adopter(world: World) -> None:
    """dave has the only copy that is left, and cannot see that a file has it."""
    (film,) = put_versions(world.alice, world.old.feed_id, 1, [ALICE, world.dave.own_domain])
    world.federation.sync()
    holdings.hold(world.dave.writer, world.old.feed_id, [film])
    world.federation.sync()
    world.remove_alice()
    new = world.adopt(world.bob)
    assert copies_to_send(world.dave) == [(new.feed_id, film, BOB)]


def test_pins_and_popular_files_go_to_the_adopted_datastore(world: World) -> None:
    """The versions of the old one count as released: what is kept for them alone is deleted."""
    carol = world.carol
    pins.pin(carol.writer, carol.reader.tree.resolve(b"/media/films"))
    for day in (100, 101):
        popular.note_read(carol.writer, {world.films[0]: day * 86_400}, {carol.reader.datastores()[0].store_number})
    world.remove_alice()
    new = world.adopt(world.bob)
    list(release_replaced(carol.writer))
    assert [(one.store.feed_id, one.path) for one in pins.pinned(carol.writer)] == [(new.feed_id, b"/media/films")]
    stores = {store.store_number for store in carol.reader.datastores()}
    for day in (102, 103):
        popular.note_read(carol.writer, {world.films[1]: day * 86_400}, stores)
    assert [(file.store.feed_id, file.version_id) for file in popular.popular_files(carol.writer)] == [
        (new.feed_id, world.films[1]),
        (new.feed_id, world.films[0]),
    ]
    assert pins.unpin(carol.writer, carol.reader.tree.resolve(b"/media/films"))


def begin_adoption(world: World, steps: int) -> Iterator[None]:
    """bob's. After one step the DataStore is empty, after two it has the names of its top folder."""
    world.remove_alice()
    begun = adopt_datastore(world.bob.writer, world.bob.reader.store(world.old.feed_id), b"/media", 0.0)
    for _ in range(steps):
        next(begun)
    return begun


def test_a_name_taken_during_an_adoption_loses_no_file(world: World) -> None:
    begun = begin_adoption(world, 1)
    put(world.bob, b"/media/films/new")
    next(begun)
    world.adopt(world.bob)
    (kept,) = [path for path in tree_of(world.carol) if path.endswith(b"/list")]
    assert kept.startswith(b"/media/films (conflict alice ")
    assert world.carol.reader.tree.find(b"/media/films/new")


@pytest.mark.parametrize("interrupted", [False, True])
def test_a_removal_during_an_adoption_takes_only_what_was_there(world: World, interrupted: bool) -> None:
    """The folder only seems empty."""
    put(world.alice, b"/media/note")
    world.federation.sync()
    begun = begin_adoption(world, 2)
    for path in (b"/media/films", b"/media/note"):
        commit_path(world.bob, operation_id(BOB), control_pb2.RemovePath(path=path), "")
    if interrupted:
        world.adopt(world.bob)
    else:
        list(begun)
    assert world.bob.reader.tree.find(b"/media/films/list")
    assert not world.bob.reader.tree.find(b"/media/note")


@pytest.mark.parametrize("adopter", ["bob", "carol"])
async def test_an_unfinished_adoption_that_was_deleted_hides_nothing(world: World, adopter: str) -> None:
    """Anybody may begin anew."""
    begun = begin_adoption(world, 1)
    delete_datastore(world.bob.writer, b"/media")
    with pytest.raises(Conflict, match="deleted"):
        list(begun)
    world.federation.sync()
    service = ControlService(world.federation.catalogs[adopter], Mock())
    reply = await service.adopt_datastore(Mock(), control_pb2.AdoptDataStoreRequest(path=b"/media"))
    assert (reply.datastore.path, reply.datastore.file_count) == (b"/media", 4)


def test_the_top_folder_is_adopted_with_its_owner_and_extended_attributes(world: World) -> None:
    changes = {
        "set_attributes": feed_pb2.SetAttributes(inode=1, mode=0o2770, uid=7, gid=8),
        "set_xattr": feed_pb2.SetXattr(inode=1, name=b"user.kind", value=b"films"),
    }
    operations = [feed_pb2.TreeOperation(id=operation_id(), **{kind: one}) for kind, one in changes.items()]
    world.alice.writer.append_store(world.old.feed_id, operations=operations)
    world.federation.sync()
    world.remove_alice()
    world.adopt(world.bob)
    top = world.carol.reader.tree.resolve(b"/media")
    assert (top.uid, top.gid, world.carol.reader.tree.xattrs(top.ino)) == (7, 8, {b"user.kind": b"films"})


async def test_the_newer_files_keep_the_path_when_the_adopter_is_removed_too(world: World) -> None:
    world.remove_alice()
    world.adopt(world.bob)
    put(world.bob, b"/media/new")
    world.federation.sync()
    world.remove_bob()
    assert world.carol.reader.tree.find(b"/media/new")
    assert world.carol.reader.tree.find(b"/media/films/list", ALICE)
    service = PurgeService(world.carol, Mock(), FEDERATION, AsyncMock(return_value=set()))
    reply = await service.purge(Mock(), control_pb2.PurgeMemberRequest(member="alice"))
    assert "its adopter was removed too" in reply.means[0]


def test_a_second_adoption_hides_the_first_owners_datastore_again(world: World) -> None:
    """It is outdated, and the copies of what its adopter deleted are gone."""
    world.remove_alice()
    first, world.old = world.old, world.adopt(world.bob)
    world.remove_bob()
    reader = world.carol.reader
    assert not reader.store(first.feed_id).is_hidden
    latest = world.adopt(world.carol)
    assert [store.feed_id for store in reader.datastores() if not store.is_hidden] == [latest.feed_id]
    stores = reader.datastores()
    assert [old.feed_id for old in reader.replaced_by(latest, stores)] == [world.old.feed_id, first.feed_id]
    with patch.object(reader, "could_adopt", lambda member, store: store.feed_id != first.feed_id):
        assert [old.feed_id for old in reader.replaced_by(latest, stores)] == [world.old.feed_id]
    named, _ = reader.tree.datastore_at(b"/media", ALICE)
    list(adopt_datastore(world.carol.writer, named, b"/first", world.federation.clock.wall()))
    assert reader.tree.find(b"/first/films/list")


def test_replaced_versions_are_released_in_slices(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("collective.catalog.adopted_datastores.VERSIONS_AT_ONCE", 2)
    world.remove_alice()
    holdings.hold(world.bob.writer, world.adopt(world.bob).feed_id, world.films)
    world.federation.sync()
    query = "SELECT total(released) FROM versions"
    assert [world.erin.database.value(query) for _ in release_replaced(world.erin.writer)] == [2, 3]


async def test_a_datastore_inside_an_adopted_one_is_adopted_by_its_path(world: World) -> None:
    """Until then it shows under another name, which other commands tell."""
    datastores.create_datastore(world.alice.writer, b"/media/kids", 0, 2, {})
    datastores.grant(world.alice.writer, b"/media/kids", EVERY_RIGHT, f"bob@{FEDERATION}")
    world.federation.sync()
    world.remove_alice()
    world.adopt(world.bob)
    service = ControlService(world.bob, Mock())
    with pytest.raises(Refused, match=f"/media/kids@{ALICE}"):
        service.datastore_named(b"/media/kids", "")
    reply = await service.adopt_datastore(Mock(), control_pb2.AdoptDataStoreRequest(path=b"/media/kids"))
    assert (reply.datastore.path, reply.datastore.owner) == (b"/media/kids", f"bob@{FEDERATION}")


def test_an_adopted_datastore_keeps_its_path_inside_one_of_its_former_owner(world: World) -> None:
    """dave cannot read the outer one, so its adoption changes nothing at his home."""
    inner = datastores.create_datastore(world.alice.writer, b"/media/kids", 0, 2, {})
    datastores.grant(world.alice.writer, b"/media/kids", [feed_pb2.READ], f"dave@{FEDERATION}")
    put(world.alice, b"/media/kids/list", b"small")
    world.federation.sync()
    world.remove_alice()
    world.adopt(world.bob)
    world.old = inner
    world.adopt(world.bob, b"/media/kids")
    assert world.dave.reader.tree.datastore_at(b"/media/kids")[0].owner == BOB
    assert world.dave.reader.tree.find(b"/media/kids/list")


@pytest.mark.parametrize("had_delete", [True, False])
def test_a_reader_whom_the_adopter_revokes_keeps_the_old_one_only_if_she_can_fetch_it(world: World, had_delete) -> None:
    if not had_delete:
        revoke(world.alice.writer, b"/media", [feed_pb2.DELETE], f"bob@{FEDERATION}", now=0.0)
        world.federation.sync()
    world.remove_alice()
    world.adopt(world.bob)
    revoke(world.bob.writer, b"/media", [], f"carol@{FEDERATION}", now=world.federation.clock.wall())
    datastores.maintain(world.bob.writer, world.federation.clock.wall())
    world.federation.sync()
    reader = world.carol.reader
    assert reader.may_read_here(world.old.feed_id, 0.0) != had_delete
    assert reader.tree.datastore_at(b"/media/films")[0].owner == (BOB if had_delete else ALICE)


def test_a_removed_members_lost_file_can_be_given_up(world: World) -> None:
    """A home that lost its database has forgotten its purge, and misses what it deleted."""
    (written,) = put_versions(world.alice, world.old.feed_id, 1, [CAROL, ALICE])
    world.federation.sync()
    holdings.lose(world.carol.writer, [(world.old.feed_id, written)])
    world.remove_alice()
    (finding,) = lost_file_findings(world.carol.writer, {})
    assert f"collective federation purge {ALICE}" in finding.mend
    list(purge(world.carol.writer, ALICE, set()))
    assert not list(lost_file_findings(world.carol.writer, {}))


def test_a_reader_shows_the_old_datastore_while_the_new_key_is_on_its_way(world: World) -> None:
    """A media server would take a missing folder for deleted films."""
    world.remove_alice()
    new = world.adopt(world.bob)
    with world.carol.database.change():
        world.carol.database.execute("DELETE FROM keys WHERE feed_id = ?", new.feed_id)
        note_joined(world.carol.database)
    assert not world.carol.reader.store(new.feed_id).readable
    assert world.carol.reader.tree.find(b"/media/films/list")


def test_the_first_owners_datastore_beside_an_adopted_one_claims_no_paths_in_it(world: World) -> None:
    """dave had no right in alice's, so his adoption of bob's does not hide hers."""
    world.remove_alice()
    world.old = world.adopt(world.bob)
    datastores.grant(world.bob.writer, b"/media", [feed_pb2.READ], f"dave@{FEDERATION}")
    datastores.maintain(world.bob.writer, world.federation.clock.wall())
    world.federation.sync()
    world.remove_bob()
    world.adopt(world.dave)
    inner = datastores.create_datastore(world.dave.writer, b"/media/kids", 0, 2, {})
    world.federation.sync()
    assert world.carol.reader.tree.shown_path(world.carol.reader.store(inner.feed_id)) == b"/media/kids"


async def test_a_members_datastore_that_gives_way_is_named_and_gets_its_path_back(world: World) -> None:
    datastores.create_datastore(world.carol.writer, b"/films", 0, 2, {})
    world.remove_alice()
    assert f"adopt /media@{ALICE}`" in next(removed_member_notes(world.carol.writer)).mend
    request = control_pb2.AdoptDataStoreRequest(path=b"/media", new_path=b"/films")
    moved, way_out, *_ = (await ControlService(world.bob, Mock()).adopt_datastore(Mock(), request)).notes
    assert moved.startswith(f"/films of carol@{FEDERATION} shows as /films@{CAROL} ")
    assert way_out.endswith("collective datastore rename /films NEW_PATH")
    world.federation.sync()
    with pytest.raises(Conflict, match=f"it is /films@{BOB} now"):
        world.adopt(world.carol)
    datastores.rename_datastore(world.bob.writer, b"/films", b"/old")
    assert world.bob.reader.tree.datastore_at(b"/films")[0].owner == CAROL


def test_a_copy_that_was_given_up_serves_the_adopter(world: World) -> None:
    """It is the last one, so its version is not released either."""
    holdings.lose(world.carol.writer, [(world.old.feed_id, film) for film in world.films])
    world.remove_alice()
    new = world.adopt(world.bob)
    list(release_replaced(world.carol.writer))
    assert not world.carol.database.value("SELECT total(released) FROM versions")
    for catalog in (world.bob, world.carol):
        assert catalog.reader.partial_holders(new.feed_id, world.films[0]) == [BOB, CAROL]


@pytest.mark.parametrize("part_bytes", [1, adopted_datastores.MAX_PART_BYTES])
def test_hard_links_stay_one_file(world: World, monkeypatch: pytest.MonkeyPatch, part_bytes: int) -> None:
    monkeypatch.setattr(adopted_datastores, "MAX_PART_BYTES", part_bytes)
    file, top = map(world.alice.reader.tree.find, (b"/media/films/list", b"/media"))
    links = [feed_pb2.Link(inode=file.number, parent=top.number, name=name) for name in (b"a", b"b")]
    operations = [feed_pb2.TreeOperation(id=operation_id(), link=link) for link in links]
    world.alice.writer.append_store(world.old.feed_id, operations=operations)
    world.federation.sync()
    world.remove_alice()
    new = world.adopt(world.bob)
    nodes = map(world.carol.reader.tree.find, (b"/media/a", b"/media/b", b"/media/films/list"))
    assert {(node.store_id, node.number, node.link_count) for node in nodes} == {(new.feed_id, file.number, 3)}


def released_at(catalog: Catalog) -> set[tuple[bytes, bytes]]:
    return set(catalog.database.rows("SELECT feed_id, version_id FROM versions WHERE released"))


def test_a_purge_gives_up_the_copies_of_one_home(world: World) -> None:
    carol, old = world.carol, world.old.feed_id
    pins.pin(carol.writer, carol.reader.tree.resolve(b"/media/films"))
    world.remove_alice()
    list(purge(carol.writer, ALICE, {BOB}))
    world.federation.sync()
    assert released_at(carol) == {(old, film) for film in world.films}
    assert (carol.reader.tree.find(b"/media"), pins.pinned(carol.writer)) == (None, [])
    check_copies(carol)
    assert world.bob.reader.tree.find(b"/media/films/list")
    assert (released_at(world.bob), world.bob.reader.holders(old, world.films[0])) == (set(), [])


def test_a_purge_waits_until_an_adopter_has_the_files(world: World) -> None:
    carol = world.carol
    pins.pin(carol.writer, carol.reader.tree.resolve(b"/media/films"))
    world.remove_alice()
    next(adopt_datastore(world.bob.writer, world.bob.reader.store(world.old.feed_id), b"/media", 0.0))
    world.federation.sync()
    list(purge(carol.writer, ALICE, {BOB}))
    assert not released_at(carol)
    new = world.adopt(world.bob)
    list(purge(carol.writer, ALICE, {BOB}))
    assert not released_at(carol)
    assert [one.store.feed_id for one in pins.pinned(carol.writer)] == [new.feed_id]
    holdings.hold(world.bob.writer, new.feed_id, world.films[:1])
    world.federation.sync()
    list(release_purged(carol.writer, {BOB}))
    assert released_at(carol) == {(world.old.feed_id, world.films[0])}
    assert CAROL in carol.reader.holders(new.feed_id, world.films[0])


def test_a_purge_keeps_the_snapshots(world: World) -> None:
    """A home that lost its database cannot catch up with a truncated feed without them."""
    old, parts = world.old.feed_id, [a_layout(members=[ALICE, CAROL]) for _ in range(2)]
    point_to(world.alice.writer, old, fold(world.alice.writer, old), *parts)
    world.federation.sync()
    world.remove_alice()
    list(purge(world.carol.writer, ALICE, {BOB}))
    assert released_at(world.carol) == {(old, film) for film in world.films}


@pytest.mark.parametrize("purging", ["bob", "carol"])
async def test_a_purge_waits_for_the_successor_of_a_stolen_home(world: World, purging: str) -> None:
    with world.alice.database.change():
        world.alice.writer.publish(feed_pb2.RecoveryNotice(member_domain=ALICE, successor=BOB))
    world.federation.sync()
    world.remove_alice()
    list(purge(world.federation.catalogs[purging].writer, ALICE, {BOB}))
    world.federation.sync()
    await ControlService(world.bob, Mock()).adopt_inherited()
    (new,) = world.bob.reader.own_datastores()
    assert world.bob.reader.holders(new.feed_id, world.films[0]) == [CAROL]


def test_a_purge_waits_for_the_entries_of_an_adopter(world: World) -> None:
    """carol knows that bob has adopted all, and not yet that he counts on her copies."""
    bob, carol = world.bob, world.carol
    list(begin_adoption(world, 0))
    feed = bob.writer.own_member_feed()
    for entry in bob.writer.entries_beyond(feed, carol.reader.heads()[feed]):
        carol.receiver.receive(entry)
    list(purge(carol.writer, ALICE, in_step=()))
    assert not released_at(carol)


def test_an_adoption_interrupts_a_purge(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("collective.catalog.purge.VERSIONS_AT_ONCE", 1)
    world.remove_alice()
    steps = purge(world.carol.writer, ALICE, {BOB})
    next(steps)
    world.adopt(world.bob)
    list(steps)
    assert len(released_at(world.carol)) == 1


async def test_a_purge_warns_of_last_copies_that_are_pinned_or_given_up(world: World) -> None:
    """Neither is placed on this home. A DataStore without copies is named too, since it disappears."""
    bob, old = world.bob, world.old.feed_id
    datastores.create_datastore(world.alice.writer, b"/notes", 0, 1, {})
    holdings.hold(bob.writer, old, world.films[:2])
    holdings.lose(bob.writer, [(old, world.films[0])])
    world.federation.sync()
    world.remove_alice()
    service = PurgeService(bob, Mock(), FEDERATION, AsyncMock(return_value={CAROL}))
    media, notes, *_ = (await service.purge(Mock(), control_pb2.PurgeMemberRequest(member="alice"))).means
    assert "1 file version, 5.00 kB; 2 may be lost for good" in media
    assert notes.startswith("/notes: ")


def test_the_search_for_lost_copies_does_not_read_the_purged_ones(world: World) -> None:
    """`status`, repair and each statement make it."""
    films = put_versions(world.alice, world.old.feed_id, 200, [ALICE, CAROL])
    world.federation.sync()
    holdings.hold(world.carol.writer, world.old.feed_id, films)
    world.remove_alice()
    list(purge(world.carol.writer, ALICE, ()))
    with world.carol.database.change() as connection:
        connection.set_progress_handler(step := Mock(return_value=0), 1)
        holdings.all_lost_here(world.carol.writer)
        overflow.elsewhere(world.carol.writer)
        connection.set_progress_handler(None, 0)
    assert 0 < step.call_count < 5 * len(films)


async def test_an_adopter_asks_for_pages_also_where_the_adoption_is_not_known_yet(world: World) -> None:
    """Without storage he is offered no copy, and needs them to forward one."""
    world.remove_alice()
    world.adopt(world.bob)
    asked = AsyncMock(side_effect=NotFound("no such version here for you"))
    await PageRecovery(world.bob, Mock(fetch_pages=asked, first_pages=AsyncMock(return_value=[]))).tick(0)
    assert {(CAROL, world.old.feed_id, film) for film in world.films} <= {
        call.args[:3] for call in asked.call_args_list
    }


def test_a_tree_is_not_adopted_while_another_home_has_later_changes(world: World) -> None:
    """Unless that home turns out to have lost them."""
    world.remove_alice()
    head = world.bob.reader.head(world.old.feed_id).position()
    head.seq += 1
    world.carol.writer.publish(feed_pb2.Holding(feed_id=world.old.feed_id, by_name=True, head=head))
    world.federation.sync()
    with pytest.raises(Misconfigured, match=f"carol@{FEDERATION} has later changes"):
        world.adopt(world.bob)
    world.bob.writer.member_responses.present_heads = lambda: {CAROL: {}}
    assert world.adopt(world.bob).adopted_whole


def test_copies_do_not_count_at_a_home_that_lacks_the_snapshot(world: World) -> None:
    """Its statements stand, though its disk may be new."""
    bob, store_id = world.bob, world.old.feed_id
    holdings.hold(bob.writer, store_id, world.films)
    world.remove_alice()
    bob.database.execute("UPDATE feeds SET dropped_seq = 2 WHERE feed_id = ?", store_id)
    for seq, alone, counted in ((2, 0, {CAROL: 3}), (1, 3, {})):
        bob.writer.member_responses.present_heads = Mock(return_value={CAROL: {store_id: (1, seq)}})
        assert copies_here(bob.writer, world.old, set())[2] == alone
        assert assess(bob, world.old, None, HealthHistory()).copies_by_member == counted


def test_a_host_without_read_is_not_told_to_adopt_what_is_adopted(world: World) -> None:
    revoke(world.alice.writer, b"/media", [], f"carol@{FEDERATION}", now=0)
    world.federation.sync()
    world.remove_alice()
    assert list(removed_member_notes(world.carol.writer))
    world.adopt(world.bob)
    assert not list(removed_member_notes(world.carol.writer))


def test_nobody_is_told_to_ask_a_removed_owner_for_a_grant(world: World) -> None:
    world.remove_alice()
    with pytest.raises(Refused) as refused:
        check_readable(world.dave.reader.store(world.old.feed_id), world.dave.own_domain)
    assert "datastore adopt" in refused.value.hint


async def test_a_home_that_lacks_a_snapshot_still_counts_in_other_datastores(world: World) -> None:
    bob = world.bob
    own = datastores.create_datastore(bob.writer, b"/photos", 0, 2, {}).feed_id
    photos = put_versions(bob, own, 1, [BOB, CAROL])
    holdings.hold(bob.writer, world.old.feed_id, world.films)
    world.federation.sync()
    holdings.hold(world.carol.writer, own, photos)
    world.remove_alice()
    bob.database.execute("UPDATE feeds SET dropped_seq = 2 WHERE feed_id = ?", world.old.feed_id)
    bob.writer.member_responses.present_heads = lambda: {CAROL: {}}
    service = LeaveService(bob, Mock(), Mock(), Mock(), Mock(), int, AsyncMock(return_value=set()))
    of_photos, of_media, *_ = (await service.leave(Mock(), control_pb2.LeaveRequest())).means
    assert "is in another home too" in of_photos
    assert "3 of them are in no other home" in of_media


async def test_a_purge_keeps_unknown_chunks_until_an_adopter_has_the_files(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """dave lacks the snapshot, so any chunk on his node may be the last copy of a part of them."""

    async def held_back_bytes() -> int:
        world.federation.sync()
        chunks = ChunkIndex()
        chunks.add(bytes(32), 5000)
        monkeypatch.setattr("collective.transfer.deletion.rounds.list_chunks", AsyncMock(return_value=chunks))
        deletion = Deletion(world.dave, AsyncMock(all=list), ChunkGuard(), set, in_step=lambda: {BOB}, rest_seconds=0)
        await deletion.sweep()
        return deletion.held_back_bytes

    note_offered(world.dave.database, world.old.feed_id, feed_pb2.Position(epoch_number=1, seq=100))
    begin_adoption(world, 1)
    assert await held_back_bytes() == 5000
    list(purge(world.dave.writer, ALICE, {BOB}))
    assert await held_back_bytes() == 5000
    new = world.adopt(world.bob)
    assert await held_back_bytes() == 5000
    holdings.hold(world.bob.writer, new.feed_id, world.films)
    assert await held_back_bytes() == 0


async def test_the_search_for_an_absent_holders_pages_lets_other_tasks_run(world: World) -> None:
    put_versions(world.alice, world.old.feed_id, VERSIONS_PER_SLICE, [ALICE, CAROL])
    world.federation.sync()
    world.remove_alice()
    world.adopt(world.bob)
    asyncio.get_running_loop().call_soon(other := Mock())
    away = AsyncMock(side_effect=Unreachable("away"))
    await PageRecovery(world.bob, Mock(fetch_pages=away, first_pages=away)).tick(0)
    assert other.called


@pytest.mark.parametrize("state", ["filled", "unfilled", "moved out"])
@pytest.mark.long
def test_a_removed_folder_comes_back_only_for_what_is_still_to_come(world: World, state: str) -> None:
    """`state`: of the folder inside it."""
    bob = world.bob
    put(world.alice, b"/media/films/deep/note")
    world.federation.sync()
    begin_adoption(world, 4 if state == "filled" else 3)
    if state == "moved out":
        commit_path(
            bob, operation_id(BOB), control_pb2.MovePath(source=b"/media/films/deep", destination=b"/media/d"), ""
        )
    commit_path(bob, operation_id(BOB), control_pb2.RemovePath(path=b"/media/films", recursive=True), "")
    world.adopt(bob)
    notes = {"filled": [], "unfilled": [b"/media/films/deep/note"], "moved out": [b"/media/d/note"]}
    assert [path for path in tree_of(world.carol) if path.endswith((b"note", b"list"))] == notes[state]
    assert bool(world.carol.reader.tree.find(b"/media/films")) == (state == "unfilled")


def test_a_damaged_file_is_not_signed_anew(world: World) -> None:
    tree = world.bob.reader.tree
    intact = tree.content(tree.resolve(b"/media/films/list")).data
    for raw in world.bob.database.column("SELECT content FROM inodes WHERE instr(content, ?)", intact):
        world.bob.database.execute(
            "UPDATE inodes SET content = ? WHERE content = ?", raw.replace(intact, intact[::-1]), raw
        )
    world.remove_alice()
    with pytest.raises(Corrupt, match="list is damaged"):
        world.adopt(world.bob)


def shown_owners(catalog: Catalog) -> list[str]:
    return [store.owner for store in catalog.reader.datastores() if not store.is_hidden]


def test_the_old_datastore_stays_hidden_when_a_grant_in_the_new_one_expires(world: World) -> None:
    end = world.federation.clock.wall() + 60
    datastores.grant(world.alice.writer, b"/media", [feed_pb2.READ], f"dave@{FEDERATION}", valid_until=int(end * 1000))
    world.federation.sync()
    world.remove_alice()
    new = world.adopt(world.bob)
    assert world.dave.reader.store(new.feed_id).readable
    world.federation.clock.advance(120)
    world.federation.sync()
    assert not world.dave.reader.store(new.feed_id).readable
    assert shown_owners(world.dave) == [BOB]


def test_a_new_member_hides_the_old_datastore_while_the_adopter_is_off(world: World) -> None:
    """Only the adopter can wrap a key for him."""
    datastores.grant(world.alice.writer, b"/media", [feed_pb2.READ], f"*@{FEDERATION}")
    world.federation.sync()
    world.remove_alice()
    world.adopt(world.bob)
    world.federation.catalogs.pop("bob").close()
    assert shown_owners(world.federation.add("frank")) == [BOB]


def test_the_old_datastore_is_hidden_also_if_its_grants_arrive_last(world: World) -> None:
    world.remove_alice()
    world.adopt(world.bob)
    dave = world.federation.restart("dave", {})
    feeds = {member.domain: member.feed_id for member in world.erin.reader.members()}
    for feed_id in dave.writer.root_feed_id, feeds[world.erin.own_domain], feeds[BOB], feeds[ALICE]:
        for entry in world.erin.writer.entries_beyond(feed_id, None):
            dave.receiver.receive(entry)
            dave.reader.datastores()  # fills the cache
    assert shown_owners(dave) == [BOB]


def test_small_folders_share_entries_and_keep_their_times(world: World) -> None:
    for number in range(100):
        world.federation.clock.advance(1)
        put(world.alice, b"/media/albums/%d/cover" % number)
    world.federation.sync()
    before = without_numbers(tree_of(world.bob))
    world.remove_alice()
    new = world.adopt(world.bob)
    assert without_numbers(tree_of(world.carol)) == before
    assert world.bob.reader.head(new.feed_id).seq < 20


def test_a_file_without_a_layout_does_not_stop_the_adoption(world: World) -> None:
    content = feed_pb2.Content(size_bytes=5000, version_id=bytes(16))
    change = feed_pb2.SetContent(inode=world.alice.reader.tree.resolve(b"/media/films/list").number, content=content)
    operation = feed_pb2.TreeOperation(id=operation_id(), set_content=change)
    world.alice.writer.append_store(world.old.feed_id, operations=[operation])
    world.federation.sync()
    before = without_numbers(tree_of(world.bob))
    world.remove_alice()
    world.bob.writer.observer = observer = Mock()
    new = world.adopt(world.bob)
    assert without_numbers(tree_of(world.carol)) == before
    assert all(world.carol.reader.has_version(new.feed_id, film) for film in world.films)
    observer.warning.assert_called_once_with("adoption.unreadable_file", file="list")


def test_no_entry_of_an_adoption_has_too_many_operations(world: World) -> None:
    inode = world.alice.reader.tree.resolve(b"/media/films/list").number
    with patch.object(adopted_datastores, "MAX_OPERATIONS", 3):
        xattrs = [feed_pb2.SetXattr(inode=inode, name=b"user.%d" % number) for number in range(8)]
        operations = [feed_pb2.TreeOperation(id=operation_id(), set_xattr=one) for one in xattrs]
        world.alice.writer.append_store(world.old.feed_id, operations=operations)
        world.federation.sync()
        world.remove_alice()
        with patch.object(world.bob.writer, "append_store", wraps=world.bob.writer.append_store) as append:
            world.adopt(world.bob)
    assert max(len(call.kwargs.get("operations", ())) for call in append.call_args_list) == 3


def test_an_adopted_file_is_not_lost_with_its_first_holder(world: World) -> None:
    """dave has it too, and has not heard of the adoption."""
    films = put_versions(world.alice, world.old.feed_id, 1, [ALICE, CAROL, world.dave.own_domain])
    world.federation.sync()
    for home in (world.carol, world.dave):
        holdings.hold(home.writer, world.old.feed_id, films)
    world.federation.sync()
    world.remove_alice()
    world.federation.catalogs.pop("dave").close()
    with patch.object(world.bob.reader, "outdated_members", set):
        world.adopt(world.bob)
    removal = feed_pb2.RemoveMember(member_domain=CAROL)
    world.erin.writer.append_root([feed_pb2.RootOperation(id=operation_id(), remove_member=removal)])
    world.federation.catalogs.pop("carol").close()
    world.federation.sync()
    assert films[0].hex() not in str(lost_files(world.bob.writer))
