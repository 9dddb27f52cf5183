"""A grant follows its DataStore through a rename and a deletion; nothing stays behind for the next one."""

import pytest
from support.catalogs import FEDERATION, TestFederation, put
from support.writing import Events

from collective.catalog import Catalog, datastores, maintenance
from collective.catalog.deleted_datastores import bring_datastore_back, delete_datastore
from collective.catalog.grant_paths import live_datastores
from collective.catalog.rights import Revocation, revoke
from collective.core.errors import Refused
from collective.wire import feed_pb2

BOB, CAROL = f"bob@{FEDERATION}", f"carol@{FEDERATION}"


@pytest.fixture
def alice(federation: TestFederation) -> Catalog:
    for name in ("bob", "carol"):
        federation.add(name)
    return federation.catalogs["alice"]


def create(alice: Catalog, *paths: bytes) -> None:
    for path in paths:
        datastores.create_datastore(alice.writer, path, 0, 0, {})


def readable(alice: Catalog, name: str = "bob") -> set[bytes]:
    """Paths of the DataStores that a member may read."""
    reader, now = alice.reader, alice.clock.wall()
    return {
        one.path for one in live_datastores(alice.writer) if reader.may_read(f"{name}.{FEDERATION}", one.feed_id, now)
    }


def move_as_earlier_versions(alice: Catalog, path: bytes, new_path: bytes) -> None:
    """The grants stay at the old path."""
    definition = datastores.definition_of(alice.writer, datastores.own_datastore_at(alice.writer, path).feed_id)
    definition.path = new_path
    alice.writer.publish(definition)


@pytest.mark.parametrize(
    ("stores", "renamed", "new_path", "kept"),
    [
        ([b"/media", b"/media/kids"], b"/media", b"/films", {b"/films", b"/media/kids"}),
        ([b"/media/kids", b"/media"], b"/media", b"/films", {b"/films", b"/media/kids"}),
        ([b"/media"], b"/media", b"/media/old", {b"/media/old"}),
        ([b"/media/kids"], b"/media/kids", b"/kids", {b"/kids"}),
    ],
)
def test_a_rename_leaves_no_right_at_the_old_path(
    alice: Catalog, stores: list[bytes], renamed: bytes, new_path: bytes, kept: set[bytes]
) -> None:
    create(alice, *stores)
    datastores.grant(alice.writer, b"/media", [feed_pb2.READ], BOB)
    datastores.rename_datastore(alice.writer, renamed, new_path)
    assert {grant.path for grant in alice.reader.grants_of(alice.own_domain)} == kept
    create(alice, b"/media", b"/media/new")
    assert readable(alice) == kept


def test_a_deletion_takes_the_grants_along_and_an_undo_brings_them_back(alice: Catalog) -> None:
    create(alice, b"/media", b"/media/kids", b"/media/kids/small")
    datastores.grant(alice.writer, b"/media", [feed_pb2.READ], f"*@{FEDERATION}")
    delete_datastore(alice.writer, b"/media")
    create(alice, b"/media")
    assert readable(alice) == {b"/media/kids", b"/media/kids/small"}
    datastores.rename_datastore(alice.writer, b"/media", b"/diary")
    bring_datastore_back(alice.writer, b"/media")
    assert readable(alice) == {b"/media", b"/media/kids", b"/media/kids/small"}


def test_after_an_undo_a_revocation_above_counts(alice: Catalog) -> None:
    create(alice, b"/shared/a", b"/shared/b")
    datastores.grant(alice.writer, b"/shared", [feed_pb2.READ], BOB)
    delete_datastore(alice.writer, b"/shared/a")
    bring_datastore_back(alice.writer, b"/shared/a")
    assert readable(alice) == {b"/shared/a", b"/shared/b"}
    revoke(alice.writer, b"/shared", [], BOB, now=alice.clock.wall())
    assert not readable(alice)


def test_a_grant_above_several_lasts_while_one_is_below_it(alice: Catalog) -> None:
    create(alice, b"/shared/a", b"/shared/b")
    datastores.grant(alice.writer, b"/shared", [feed_pb2.READ], BOB)
    delete_datastore(alice.writer, b"/shared/a")
    datastores.rename_datastore(alice.writer, b"/shared/b", b"/shared/c")
    create(alice, b"/shared/d")
    assert readable(alice) == {b"/shared/c", b"/shared/d"}
    for path in (b"/shared/c", b"/shared/d"):
        delete_datastore(alice.writer, path)
    create(alice, b"/shared/a")
    assert not readable(alice)


def test_a_grant_on_a_folder_stays_with_its_own_datastore(alice: Catalog) -> None:
    """One that moves out of that DataStore takes nothing of it along."""
    create(alice, b"/media", b"/media/kids")
    put(alice, b"/media/inbox/file")
    datastores.grant(alice.writer, b"/media/inbox", [feed_pb2.WRITE], BOB)
    datastores.rename_datastore(alice.writer, b"/media/kids", b"/kids")
    assert [grant.path for grant in alice.reader.grants_of(alice.own_domain)] == [b"/media"]


def test_what_was_passed_on_moves_too_and_still_depends_on_its_giver(alice: Catalog) -> None:
    create(alice, b"/media", b"/media/kids")
    datastores.grant(alice.writer, b"/media", [feed_pb2.READ, feed_pb2.SHARE], BOB)
    datastores.grant(alice.writer, b"/media", [feed_pb2.READ], CAROL, granted_by=f"coord@bob.{FEDERATION}")
    datastores.rename_datastore(alice.writer, b"/media", b"/films")
    create(alice, b"/media")
    maintenance.maintain(alice.writer, alice.clock.wall())
    assert readable(alice, "carol") == {b"/films", b"/media/kids"}
    revoke(alice.writer, b"/media/kids", [feed_pb2.SHARE], BOB, now=alice.clock.wall())
    maintenance.maintain(alice.writer, alice.clock.wall())
    assert readable(alice, "carol") == {b"/films"}


def test_a_rename_that_fails_half_way_changes_no_right(alice: Catalog, monkeypatch: pytest.MonkeyPatch) -> None:
    create(alice, b"/media", b"/media/kids")
    datastores.grant(alice.writer, b"/media", [feed_pb2.READ], BOB)
    before, publish = alice.reader.grants_of(alice.own_domain), alice.writer.publish

    def publish_and_fail(*changes: feed_pb2.Grant) -> None:
        publish(*changes)
        raise InterruptedError

    monkeypatch.setattr(alice.writer, "publish", publish_and_fail)
    with pytest.raises(InterruptedError):
        datastores.rename_datastore(alice.writer, b"/media", b"/films")
    assert alice.reader.grants_of(alice.own_domain) == before
    assert readable(alice) == {b"/media", b"/media/kids"}


@pytest.mark.parametrize("then", ["created", "renamed", "taken already"])
def test_a_grant_that_an_earlier_version_left_behind_opens_nothing(alice: Catalog, then: str) -> None:
    """Nor does it follow its DataStore now, where the right may have been revoked since."""
    create(alice, b"/media", b"/media/kids", b"/diary")
    datastores.grant(alice.writer, b"/media", [feed_pb2.READ], BOB)
    move_as_earlier_versions(alice, b"/media", b"/films")
    alice.writer.observer = events = Events()
    if then == "created":
        create(alice, b"/media")
    elif then == "renamed":
        datastores.rename_datastore(alice.writer, b"/diary", b"/media")
    else:
        move_as_earlier_versions(alice, b"/diary", b"/media")
        maintenance.maintain(alice.writer, alice.clock.wall())
    assert readable(alice) == {b"/media/kids"}
    assert [(one["subject"], one["rights"], one["path"]) for one in events.named("grant.withdrawn")] == [
        (BOB, "read", "/media")
    ]


@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_revocation_takes_the_right_in_datastores_below_too(alice: Catalog, is_deleted: bool) -> None:
    """That right alone, and a plan says so beforehand."""
    create(alice, b"/media", b"/media/kids")
    datastores.grant(alice.writer, b"/media", [feed_pb2.READ], BOB)
    datastores.grant(alice.writer, b"/media/kids", [feed_pb2.READ, feed_pb2.WRITE], BOB)
    if is_deleted:
        delete_datastore(alice.writer, b"/media")
    planned, _ = Revocation(alice.own_domain, b"/media", [], BOB).plan(alice.reader, alice.clock.wall())
    assert b"/media/kids" in readable(alice)
    assert revoke(alice.writer, b"/media", [], BOB, now=alice.clock.wall()) == planned
    assert all(grant.rights == [feed_pb2.READ] for grant in planned)
    left = alice.reader.grants_of(alice.own_domain)
    assert [(grant.path, grant.rights) for grant in left] == [(b"/media/kids", [feed_pb2.WRITE])]


def test_the_remedy_names_the_innermost_datastore(federation: TestFederation, alice: Catalog) -> None:
    """Whoever pastes it shares no more than was asked for."""
    create(alice, b"/media", b"/media/kids")
    federation.sync()
    with pytest.raises(Refused) as refused:
        federation.catalogs["bob"].reader.tree.resolve(b"/media/kids/film")
    assert "grant /media/kids read" in refused.value.hint


def test_a_grant_that_is_repeated_is_made_once(federation: TestFederation) -> None:
    """As after a command whose answer was lost; another end, or another folder, is another grant."""
    dora = federation.add("dora")
    store = datastores.create_datastore(dora.writer, b"/films", 0, 0, {})
    put(dora, b"/films/kids/one", b"one")
    for path, until in [(b"/films", 0), (b"/films", 2**42), (b"/films/kids", 0)] * 2:
        datastores.grant(dora.writer, path, [feed_pb2.WRITE], BOB, valid_until=until)
    assert len(dora.reader.grants(store.feed_id)) == 3
