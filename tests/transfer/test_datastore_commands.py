"""What people are told when they make a DataStore or give rights."""

import itertools
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, cast
from unittest.mock import Mock

import pytest
from support.catalogs import FILM_KEY, commit_path, operation_id, put, put_film, tree_of
from support.writing import FOLDER, SYSTEM, World

from collective.catalog import Catalog, VersionReference, datastores, holdings
from collective.catalog.deleted_datastores import delete_datastore
from collective.catalog.retention import overflow, pins
from collective.chunks import decrypt_key_page
from collective.core.address import FederatedAddress
from collective.core.errors import Conflict, Full, NotFound, Refused
from collective.daemon.config import DataStoreConfig
from collective.daemon.coordinator.maintenance import datastores_to_make
from collective.health.access_document import access_document
from collective.net.methods import Caller
from collective.transfer.api.control import ControlService
from collective.transfer.api.grants import GrantService
from collective.transfer.api.trash import TrashService
from collective.transfer.deletion.rounds import Deletion
from collective.transfer.nodes.chunk_guard import ChunkGuard
from collective.transfer.writes.folder_to_datastore import FolderToDataStore
from collective.wire import admission_pb2, control_pb2, feed_pb2

HERE = cast(Caller, cast(Any, type("Local", (), {"identity": None})()))


def service(members: World, name: str) -> ControlService:
    member = members.members[name]
    address = FederatedAddress("coord", member.domain)
    return ControlService(member.catalog, FolderToDataStore(member.catalog, member.submit.leases, str(address)))


def grants_of(commands: ControlService) -> GrantService:
    return GrantService(commands.catalog, cast(Any, None), FederatedAddress("coord", commands.catalog.own_domain))


async def create(members: World, name: str, path: bytes) -> control_pb2.DataStoreReply:
    return await service(members, name).create_datastore(HERE, control_pb2.CreateDataStoreRequest(path=path))


async def grant(members: World, path: bytes, *rights: feed_pb2.Right.ValueType) -> str:
    """alice's, to bob; the notes."""
    request = control_pb2.GrantRightsRequest(path=path, rights=rights, subject="bob@media.collective")
    return "\n".join((await grants_of(service(members, "alice")).grant(HERE, request)).notes)


async def test_who_gives_read_is_told_of_the_history(members: World) -> None:
    """Removed files and earlier versions come with it; with WRITE alone they do not."""
    await create(members, "alice", b"/media")
    assert "files since removed" in await grant(members, b"/media", feed_pb2.READ)
    assert "files since removed" not in await grant(members, b"/media", feed_pb2.WRITE)


async def test_only_a_whole_datastore_is_called_a_drop_box(members: World) -> None:
    await create(members, "alice", b"/media")
    put(members.members["alice"].catalog, b"/media/inbox/file")
    assert "of no use without READ" in await grant(members, b"/media/inbox", feed_pb2.WRITE)
    assert "small new files can be put in" in await grant(members, b"/media", feed_pb2.WRITE)


@pytest.mark.parametrize("path", [b"/media", b"/media/folder"])
async def test_an_end_shortens_the_earlier_grant_of_those_rights(members: World, path: bytes) -> None:
    store_id = (await create(members, "alice", b"/media")).datastore.feed_id
    alice, bob = members.members["alice"].catalog, "bob@media.collective"
    put(alice, b"/media/folder/file")
    await grant(members, path, feed_pb2.WRITE, feed_pb2.DELETE)
    grants, now = grants_of(service(members, "alice")), alice.clock.wall()

    async def write_for(seconds: int, subject: str = bob) -> str:
        request = control_pb2.GrantRightsRequest(path=path, rights=[feed_pb2.WRITE], subject=subject)
        request.valid_until_milliseconds = int(now + seconds) * 1000
        return "\n".join((await grants.grant(HERE, request)).notes)

    def may(right: int, seconds: int) -> bool:
        return alice.reader.may(bob, right, store_id, b"folder", now=now + seconds).allowed

    for seconds in (300, 100):
        notes = await write_for(seconds)
        assert "replaces" in notes
        assert "another grant" not in notes
        assert (may(feed_pb2.WRITE, seconds - 5), may(feed_pb2.WRITE, seconds + 5)) == (True, False)
    assert may(feed_pb2.DELETE, 1000)
    assert "replaces" not in await write_for(900, "*@media.collective")
    assert "another grant lasts longer: *@media.collective may WRITE" in await write_for(200)
    assert "another grant lasts longer: bob@media.collective may WRITE" in await write_for(50, "*@media.collective")


async def test_rights_that_stay_or_end_beside_a_revocation_are_named(members: World) -> None:
    """A grant on a folder inside, what the member passed on, and an invite that is still open."""
    await create(members, "alice", b"/media")
    alice, bob = members.members["alice"].catalog, "bob@media.collective"
    put(alice, b"/media/kids/file")
    await grant(members, b"/media", feed_pb2.WRITE, feed_pb2.SHARE)
    await grant(members, b"/media/kids", feed_pb2.WRITE, feed_pb2.DELETE)
    passed_on = ([feed_pb2.WRITE], "carol@media.collective")
    datastores.grant(alice.writer, b"/media", *passed_on, granted_by="coord@bob.media.collective")
    terms = admission_pb2.InviteTerms(for_domain="bob.media.collective", max_uses=1, expires_milliseconds=1 << 50)
    terms.grants.add(path=b"/media", rights=[feed_pb2.WRITE])
    invite = feed_pb2.Invite(id=b"i" * 16, public_key=b"k" * 32, tag=b"t" * 32, terms=terms.SerializeToString())
    alice.writer.publish(invite)
    request = control_pb2.RevokeRightsRequest(path=b"/media", subject=bob)
    assert (await grants_of(service(members, "alice")).revoke(HERE, request)).notes == [
        f"another grant stays: {bob} may WRITE in /media/kids",
        "this ends too, since it was passed on: carol@media.collective may WRITE in /media",
        "an open invite gives that member rights in /media: collective federation invite list",
        "no other home is connected to alice.media.collective: they go by the old rights until one is",
    ]


@pytest.mark.parametrize("is_dry_run", [False, True])
async def test_who_revokes_a_pattern_is_told_who_keeps_the_right(members: World, is_dry_run: bool) -> None:
    await create(members, "alice", b"/media")
    await grant(members, b"/media", feed_pb2.READ, feed_pb2.WRITE)
    grants, everybody = grants_of(service(members, "alice")), "*@media.collective"
    rights = [feed_pb2.READ, feed_pb2.WRITE]
    await grants.grant(HERE, control_pb2.GrantRightsRequest(path=b"/media", rights=rights, subject=everybody))
    request = control_pb2.RevokeRightsRequest(path=b"/media", rights=[feed_pb2.READ], subject=everybody)
    if is_dry_run:
        reply = await grants.plan_revocation(HERE, control_pb2.PlanRevocationRequest(revocation=request))
    else:
        reply = await grants.revoke(HERE, request)
    kept = [note for note in reply.notes if "keeps" in note]
    assert kept == ["bob@media.collective keeps a right by another grant: bob@media.collective may READ in /media"]


async def test_notes_name_no_folder_to_a_member_who_passes_rights_on(members: World) -> None:
    await create(members, "alice", b"/media")
    alice, carol = members.members["alice"].catalog, "carol@media.collective"
    put(alice, b"/media/secret/file")
    await grant(members, b"/media", feed_pb2.WRITE, feed_pb2.SHARE)
    datastores.grant(alice.writer, b"/media/secret", [feed_pb2.WRITE], carol)
    address = FederatedAddress("coord", "bob.media.collective")
    identity = Mock(address=address, member_domain=address.domain)
    bob, grants = Mock(peer=identity, identity=identity), grants_of(service(members, "alice"))
    shared = control_pb2.GrantRightsRequest(path=b"/media", rights=[feed_pb2.WRITE], subject=carol)
    shared.valid_until_milliseconds = int(alice.clock.wall() + 100) * 1000
    assert "secret" not in str(await grants.share(bob, shared))
    assert "secret" not in str(
        await grants.unshare(bob, control_pb2.RevokeRightsRequest(path=b"/media", subject=carol))
    )


async def test_a_writer_without_delete_is_told_what_it_may_remove(members: World) -> None:
    await create(members, "alice", b"/media")
    grants = grants_of(service(members, "alice"))
    request = control_pb2.ExplainRightRequest(path=b"/media", right=feed_pb2.DELETE, subject="bob@media.collective")
    assert "what it created" not in (await grants.explain(HERE, request)).reason
    await grant(members, b"/media", feed_pb2.WRITE)
    reply = await grants.explain(HERE, request)
    assert not reply.allowed
    assert "what it created" in reply.reason


async def test_delete_without_write_is_said_to_remove_nothing(members: World) -> None:
    await create(members, "alice", b"/media")
    assert "needs WRITE too" in await grant(members, b"/media", feed_pb2.DELETE)
    request = control_pb2.ExplainRightRequest(path=b"/media", right=feed_pb2.DELETE, subject="bob@media.collective")
    assert "needs WRITE too" in (await grants_of(service(members, "alice")).explain(HERE, request)).reason
    await grant(members, b"/media", feed_pb2.WRITE)
    assert "needs WRITE too" not in await grant(members, b"/media", feed_pb2.DELETE)


async def test_a_grant_that_has_expired_is_not_listed(members: World, monkeypatch: pytest.MonkeyPatch) -> None:
    await create(members, "alice", b"/media")
    commands = service(members, "alice")
    end = commands.catalog.clock.wall() + 3600
    request = control_pb2.GrantRightsRequest(
        path=b"/media", rights=[feed_pb2.READ], subject="bob@media.collective", valid_until_milliseconds=int(end * 1000)
    )
    await grants_of(commands).grant(HERE, request)
    store = commands.datastore_named(b"/media", "")
    assert len(commands.info(store).grants) == 1
    monkeypatch.setattr(type(commands.catalog.clock), "wall", lambda _: end + 1)
    assert not commands.info(store).grants
    with pytest.raises(Refused, match="has passed"):  # as from a client whose clock is behind
        await grants_of(commands).grant(HERE, request)


@pytest.mark.parametrize(
    ("subject", "allowed"),
    [
        ("bob@media.collective", True),
        ("coord@bob.media.collective", True),
        ("laptop@bob.media.collective", True),
        ("laptop@alice.media.collective", True),
        ("laptop@carol.media.collective", False),
        ("dave@media.collective", False),
    ],
)
async def test_a_machine_is_said_to_have_the_rights_of_its_member(members: World, subject: str, allowed: bool) -> None:
    await create(members, "alice", b"/media")
    await grant(members, b"/media", feed_pb2.READ)
    commands = service(members, "alice")
    grants = grants_of(commands)
    request = control_pb2.ExplainRightRequest(path=b"/media", right=feed_pb2.READ, subject=subject)
    assert (await grants.explain(HERE, request)).allowed == allowed


@pytest.mark.parametrize("address", [b"/media@alice.media.collective/", b"/media@Alice.Media.Collective", b"//media"])
async def test_requests_about_rights_read_an_address_as_commands_do(members: World, address: bytes) -> None:
    await create(members, "alice", b"/media")
    commands = service(members, "alice")
    grants = grants_of(commands)
    request = control_pb2.GrantRightsRequest(path=address, rights=[feed_pb2.READ], subject="bob@media.collective")
    assert (await grants.grant(HERE, request)).grant.path == b"/media"


async def test_a_datastore_made_in_a_granted_one_names_who_may_read_it_at_once(members: World) -> None:
    """And nobody else; nor when settings are changed later."""
    assert not (await create(members, "alice", b"/media")).notes
    await grant(members, b"/media", feed_pb2.READ, feed_pb2.WRITE)
    notes = (await create(members, "alice", b"/media/diary")).notes
    assert notes == ["bob@media.collective may read, write here at once, by what was granted in /media"]
    assert (await create(members, "alice", b"/media/diary")).notes == [
        "it was there already; the settings given were applied"
    ]
    assert not (await create(members, "alice", b"/private")).notes


async def test_a_datastore_made_at_a_granted_path_names_who_may_read_it_at_once(members: World) -> None:
    await create(members, "alice", b"/media/films")
    await grant(members, b"/media", feed_pb2.READ)
    notes = (await create(members, "alice", b"/media")).notes
    assert notes == ["bob@media.collective may read here at once, by what was granted in /media"]


async def test_a_deletion_and_its_undoing_say_what_became_of_grants(members: World) -> None:
    await create(members, "alice", b"/media")
    await grant(members, b"/media", feed_pb2.READ)

    async def delete(*, undo: bool) -> str:
        request = control_pb2.DeleteDataStoreRequest(path=b"/media", undo=undo)
        return "\n".join((await service(members, "alice").delete_datastore(HERE, request)).notes)

    assert await delete(undo=False) == "the grant of read in /media to bob@media.collective has ended"
    assert await delete(undo=True) == "bob@media.collective keeps read in /media"


async def test_rights_in_a_folder_go_with_it_into_its_datastore(members: World) -> None:
    """Also those on the folder above it. A folder that is made at the old place has none of its own."""
    alice = members.members["alice"].catalog
    media = (await create(members, "alice", b"/media")).datastore.feed_id
    put(alice, b"/media/family/kids/film")
    await grant(members, b"/media/family", feed_pb2.DELETE)
    await grant(members, b"/media/family/kids", feed_pb2.WRITE)
    request = control_pb2.CreateDataStoreRequest(path=b"/media/family/kids", from_folder=True)
    reply = await service(members, "alice").create_datastore(HERE, request)
    assert sorted(reply.notes) == [
        f"bob@media.collective keeps {one} in /media/family/kids" for one in ("delete", "write")
    ]
    kids = reply.datastore
    assert sorted(right for one in kids.grants for right in one.rights) == [feed_pb2.WRITE, feed_pb2.DELETE]
    assert [(one.path, one.rights) for one in alice.reader.grants(media)] == [(b"/media/family", [feed_pb2.DELETE])]


async def test_a_folder_that_becomes_a_datastore_opens_none_inside_it(members: World) -> None:
    await create(members, "alice", b"/media")
    put(members.members["alice"].catalog, b"/media/kids/film")
    await grant(members, b"/media/kids", feed_pb2.WRITE)
    assert not (await create(members, "alice", b"/media/kids/diary")).notes
    request = control_pb2.CreateDataStoreRequest(path=b"/media/kids", from_folder=True)
    with pytest.raises(Conflict, match="rights in /media/kids/diary too"):
        await service(members, "alice").create_datastore(HERE, request)
    await grant(members, b"/media/kids/diary", feed_pb2.WRITE)
    await service(members, "alice").create_datastore(HERE, request)
    await grant(members, b"/media/kids", feed_pb2.READ)
    members.flow()
    for path in (b"/media/kids/film", b"/media/kids/diary"):
        assert members.members["bob"].catalog.reader.tree.resolve(path).readable


async def test_a_rename_names_who_gains_rights_by_the_new_path(members: World) -> None:
    """Apart from those who keep theirs."""
    alice = members.members["alice"]
    await create(members, "alice", b"/media")
    diary = (await create(members, "alice", b"/diary")).datastore.feed_id
    await alice.submit.submit(diary, [await alice.make(diary, b"box", mode=FOLDER)], compare_and_set=True)
    await grant(members, b"/diary/box", feed_pb2.WRITE)

    async def rename(path: bytes, new_path: bytes) -> list[str]:
        request = control_pb2.RenameDataStoreRequest(path=path, new_path=new_path)
        return list((await service(members, "alice").rename_datastore(HERE, request)).notes)

    assert await rename(b"/diary", b"/journal") == ["bob@media.collective keeps write in /journal/box"]
    await grant(members, b"/media", feed_pb2.READ)
    assert await rename(b"/journal", b"/media/journal") == [
        "bob@media.collective may read here at once, by what was granted in /media",
        "bob@media.collective keeps write in /media/journal/box",
    ]
    members.flow()
    assert members.members["bob"].catalog.reader.tree.datastore_at(b"/media/journal")[0].readable


async def test_a_path_of_several_members_is_taken_by_agreement(members: World) -> None:
    """Who makes or renames a DataStore there is told what shows elsewhere at this home, before and after."""
    await create(members, "alice", b"/family")
    members.flow()
    with pytest.raises(Conflict, match="/family of alice") as refused:
        await create(members, "bob", b"/family")
    assert "--yes" in refused.value.hint
    request = control_pb2.CreateDataStoreRequest(path=b"/family", may_move_others=True)
    notes = (await service(members, "bob").create_datastore(HERE, request)).notes
    assert "/family of alice@media.collective shows as /family@alice.media.collective at this home from now on" in notes
    await create(members, "carol", b"/mine")
    renaming = control_pb2.RenameDataStoreRequest(path=b"/mine", new_path=b"/family")
    with pytest.raises(Conflict):
        await service(members, "carol").rename_datastore(HERE, renaming)
    renaming.may_move_others = True
    assert (await service(members, "carol").rename_datastore(HERE, renaming)).datastore.path == b"/family"


async def test_a_folder_becomes_a_datastore_with_all_that_is_in_it(members: World) -> None:
    """Names, contents, attributes, second names and rights; friends who held the films are to hold them, and who may
    read only the new one can open them. What was there counts as removed at the old place."""
    alice, bob = members.members["alice"].catalog, members.members["bob"].catalog
    media = (await create(members, "alice", b"/media")).datastore
    put(alice, b"/media/kids/ponyo/ponyo.nfo", b"a fish")
    put(alice, b"/media/other", b"stays")
    film = put_film(alice, b"/media/kids/ponyo/ponyo.mkv", ["alice.media.collective", "bob.media.collective"])
    copy = control_pb2.CopyPath(source=b"/media/kids/ponyo/ponyo.mkv", destination=b"/media/kids/again.mkv")
    commit_path(alice, operation_id(), copy, "client@alice.media.collective")
    await grant(members, b"/media/kids/ponyo", feed_pb2.WRITE)
    put(alice, b"/media/kids/gone/list", b"1")
    await grant(members, b"/media/kids/gone", feed_pb2.WRITE)
    removal = control_pb2.RemovePath(path=b"/media/kids/gone", recursive=True)
    commit_path(alice, operation_id(), removal, "client@alice.media.collective")
    before = {path: rest for path, (_, *rest) in tree_of(alice).items() if path.startswith(b"/media/kids/")}

    request = control_pb2.CreateDataStoreRequest(path=b"/media/kids", from_folder=True)
    with pytest.raises(Conflict, match="already"):
        await create(members, "alice", b"/media/kids")
    made = (await service(members, "alice").create_datastore(HERE, request)).datastore
    assert {path: rest for path, (_, *rest) in tree_of(alice).items() if path.startswith(b"/media/kids/")} == before
    assert alice.reader.tree.find(b"/media/other")
    await grant(members, b"/media/kids", feed_pb2.READ)
    members.flow()
    node = bob.reader.tree.resolve(b"/media/kids/ponyo/ponyo.mkv")
    content = bob.reader.tree.content(node)
    assert isinstance(content, VersionReference)
    assert content.store_id == made.feed_id
    assert bob.reader.placed_members(made.feed_id, content.version_id) == [
        "alice.media.collective",
        "bob.media.collective",
    ]
    layout = bob.reader.layout(made.feed_id, content.version_id)
    assert layout.pages == alice.reader.layout(media.feed_id, film).pages
    key, page = bob.reader.store_key(content.key_name), alice.reader.page(content.key_pages[0])
    assert key
    assert page
    assert decrypt_key_page(key, page) == (FILM_KEY,)
    assert bob.reader.may("bob@media.collective", feed_pb2.WRITE, made.feed_id, b"ponyo", now=SYSTEM.wall()).allowed
    assert not bob.reader.may("bob@media.collective", feed_pb2.WRITE, made.feed_id, now=SYSTEM.wall()).allowed


@pytest.mark.parametrize("ends", ["closed", "abandoned"])
async def test_a_folder_stays_while_a_file_in_it_is_being_written(members: World, ends: str) -> None:
    """The rest of a recording would be lost, or go into a second file. Who made an empty file need not be writing."""
    alice = members.members["alice"]
    media = (await create(members, "alice", b"/media")).datastore.feed_id
    put(alice.catalog, b"/media/tv/news.ts", b"")
    folder, news = (alice.catalog.reader.tree.resolve(path).number for path in (b"/media/tv", b"/media/tv/news.ts"))
    await alice.submit.submit(media, [await alice.make(media, b"empty", parent=folder)], compare_and_set=True)
    now = SYSTEM.wall()

    async def write(*, provisional: bool) -> None:
        content = feed_pb2.Content(size_bytes=4, inline=b"news")
        change = feed_pb2.SetContent(inode=news, content=content, provisional=provisional)
        await alice.submit.submit(media, [alice.change(set_content=change)], compare_and_set=True)

    await write(provisional=True)
    folders = FolderToDataStore(alice.catalog, alice.submit.leases, "client@alice.media.collective")
    request = control_pb2.CreateDataStoreRequest(path=b"/media/tv", from_folder=True)
    with pytest.raises(Conflict, match=r"news\.ts is being written"):
        await folders.make(request, now)
    if ends == "closed":
        await write(provisional=False)
    await folders.make(request, now if ends == "closed" else now + 3600)
    assert alice.names(b"/media/tv") == [b"empty", b"news.ts"]


async def test_a_removed_member_is_not_said_to_have_rights(members: World) -> None:
    await create(members, "alice", b"/media")
    await grant(members, b"/media", feed_pb2.READ)
    removal = feed_pb2.RemoveMember(member_domain="bob.media.collective")
    operation = feed_pb2.RootOperation(id=operation_id(), remove_member=removal)
    members.members["alice"].catalog.writer.append_root([operation])
    made = await create(members, "alice", b"/media/kids")
    assert (list(made.notes), list(made.datastore.grants)) == ([], [])


async def test_what_mounts_hand_in_for_it_comes_along(members: World) -> None:
    """A folder made in a mount's memory is known only when that mount gave up the one above; it may go on in it."""
    alice = members.members["alice"]
    await create(members, "alice", b"/media")
    put(alice.catalog, b"/media/kids/one", b"1")
    asked: list[int] = []

    class Leases:
        @asynccontextmanager
        async def changing(
            self, session: None, directories: set[tuple[bytes, int]], *, compare_and_set: bool
        ) -> AsyncIterator[None]:
            if not asked:
                put(alice.catalog, b"/media/kids/new/two", b"2")
            asked.extend(number for _, number in directories)
            yield

    folders = FolderToDataStore(alice.catalog, cast(Any, Leases()), "client@alice.media.collective")
    request = control_pb2.CreateDataStoreRequest(path=b"/media/kids", from_folder=True)
    new = alice.catalog.reader.tree.resolve(b"/media/kids").number
    await folders.make(request, SYSTEM.wall())
    assert new in asked
    assert len(asked) == len(set(asked)) == 5, "/media, kids and one; then new and two"
    assert alice.catalog.reader.tree.find(b"/media/kids/new/two")


@pytest.mark.parametrize(("path", "contents"), [(b"/media", 2), (b"/media/one", 1)])
async def test_the_trash_is_emptied_by_its_owner_alone(members: World, path: bytes, contents: int) -> None:
    """A dry run counts the same, and leaves it."""
    await create(members, "alice", b"/media")
    await grant(members, b"/media", feed_pb2.READ)
    alice, bob = members.members["alice"].catalog, members.members["bob"].catalog
    for name in (b"/media/one", b"/media/two"):
        put(alice, name, name)
        remove = control_pb2.RemovePath(path=name)
        commit_path(alice, operation_id(alice.own_domain), remove, "")
    members.flow()

    async def empty(catalog: Catalog, *, dry_run: bool = False) -> int:
        trash = TrashService(catalog, Deletion(catalog, cast(Any, None), ChunkGuard(), frozenset))
        return (await trash.empty(HERE, control_pb2.EmptyTrashRequest(path=path, dry_run=dry_run))).contents

    with pytest.raises(Refused, match="owns this DataStore"):
        await empty(bob)
    assert [await empty(alice, dry_run=True), await empty(alice), await empty(alice)] == [contents, contents, 0]


@pytest.mark.parametrize("is_made_again", [False, True])
@pytest.mark.parametrize(("path", "contents"), [(b"/media", 2), (b"/media/one", 1), (b"/", 2)])
async def test_the_trash_of_a_deleted_datastore_is_emptied_by_its_old_path(
    members: World, path: bytes, contents: int, is_made_again: bool
) -> None:
    await create(members, "alice", b"/media")
    alice = members.members["alice"].catalog
    for name in (b"/media/one", b"/media/two"):
        put(alice, name, name)
        commit_path(alice, operation_id(alice.own_domain), control_pb2.RemovePath(path=name), "")
    await service(members, "alice").delete_datastore(HERE, control_pb2.DeleteDataStoreRequest(path=b"/media"))
    if is_made_again:
        await create(members, "alice", b"/media")
    trash = TrashService(alice, Deletion(alice, cast(Any, None), ChunkGuard(), frozenset))
    assert (await trash.empty(HERE, control_pb2.EmptyTrashRequest(path=path))).contents == contents


async def test_neither_a_client_nor_another_strategy_shortens_append_only(members: World) -> None:
    """Backups are kept for 90 days unless a time was set, all else for 30."""
    commands, limits = service(members, "alice"), control_pb2.DataStoreLimits(append_only=True)
    await commands.create_datastore(HERE, control_pb2.CreateDataStoreRequest(path=b"/backups", limits=limits))
    client = cast(Caller, type("Client", (), {"identity": object()})())
    request = control_pb2.CreateDataStoreRequest(path=b"/backups", strategy=feed_pb2.MEDIA)
    reply = await commands.create_datastore(client, request)
    assert (reply.datastore.strategy, reply.datastore.limits.keep_seconds) == (feed_pb2.MEDIA, 90 * 86_400)
    request.limits.keep_seconds = 30 * 86_400
    with pytest.raises(Refused, match="append-only"):
        await commands.create_datastore(client, request)


async def test_the_dashboard_lists_no_grants_of_deleted_datastores_or_to_removed_members(
    members: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    alice = members.members["alice"].catalog
    for path in (b"/media", b"/old"):
        await create(members, "alice", path)
        await grant(members, path, feed_pb2.READ)
    delete_datastore(alice.writer, b"/old")
    rows: Any = access_document(alice, 0.0, {})["grants"]
    assert [row["path"] for row in rows] == ["/media"]
    monkeypatch.setattr(alice.reader, "removed_members", lambda: {"bob.media.collective"})
    assert access_document(alice, 0.0, {})["grants"] == []


async def split(members: World, **settings: Any) -> control_pb2.DataStoreReply:
    request = control_pb2.CreateDataStoreRequest(path=b"/media/kids", from_folder=True, **settings)
    return await service(members, "alice").create_datastore(HERE, request)


@pytest.mark.parametrize(
    ("before", "given", "days", "versions"),
    [
        ({"limits": {"keep_seconds": 365 * 86_400, "keep_versions": 5}}, {}, 365, 5),
        ({"limits": {"keep_seconds": 365 * 86_400, "keep_versions": 5}}, {"limits": {"keep_seconds": 0}}, 0, 5),
        ({"strategy": "BACKUP"}, {"strategy": "MEDIA"}, 90, 0),
        ({}, {"strategy": "BACKUP"}, 90, 0),
    ],
)
async def test_a_folder_keeps_its_retention_unless_another_is_given(
    members: World, before: dict[str, Any], given: dict[str, Any], days: int, versions: int
) -> None:
    await service(members, "alice").create_datastore(HERE, control_pb2.CreateDataStoreRequest(path=b"/media", **before))
    put(members.members["alice"].catalog, b"/media/kids/film")
    limits = (await split(members, **given)).datastore.limits
    assert (limits.keep_seconds, limits.keep_versions) == (days * 86_400, versions)


async def test_settings_that_a_folder_does_not_inherit_are_named(members: World) -> None:
    limits = control_pb2.DataStoreLimits(quota_bytes=1000, member_quotas={"bob@media.collective": 100})
    request = control_pb2.CreateDataStoreRequest(path=b"/media", limits=limits, metadata={"backup_within": "2d"})
    await service(members, "alice").create_datastore(HERE, request)
    put(members.members["alice"].catalog, b"/media/kids/film")
    (note,) = (await split(members, limits={"quota_bytes": 0})).notes
    assert note.startswith("not inherited from /media: the quota of bob@media.collective, backup_within=2d;")


async def test_a_folder_keeps_its_own_extended_attributes(members: World) -> None:
    alice = members.members["alice"]
    media, tree = (await create(members, "alice", b"/media")).datastore.feed_id, alice.catalog.reader.tree
    put(alice.catalog, b"/media/kids/film")
    xattr = feed_pb2.SetXattr(inode=tree.resolve(b"/media/kids").number, name=b"user.age", value=b"6")
    await alice.submit.submit(media, [alice.change(set_xattr=xattr)], compare_and_set=True)
    await split(members)
    assert tree.xattrs(tree.resolve(b"/media/kids").ino) == {b"user.age": b"6"}


async def test_the_files_of_a_folder_keep_their_creators(members: World) -> None:
    """Quotas count by them, and a member without DELETE may remove only what it made."""
    alice, bob = members.members["alice"].catalog, members.members["bob"].domain
    media = (await create(members, "alice", b"/media")).datastore.feed_id
    put(alice, b"/media/kids/hers", b"1")
    folder, content = alice.reader.tree.resolve(b"/media/kids"), feed_pb2.Content(size_bytes=3, inline=b"his")
    his = feed_pb2.Create(parent=folder.number, name=b"his", inode=1 << 30, mode=0o100644, content=content)
    operation = feed_pb2.TreeOperation(id=operation_id(bob), actor=f"coord@{bob}", create=his)
    alice.writer.append_store(media, operations=[operation])
    assert dict((await split(members)).datastore.used_by_member) == {alice.own_domain: 1, bob: 3}
    assert alice.reader.tree.resolve(b"/media/kids/his").creator == bob


@pytest.mark.parametrize("path", [b"/media", b"/media/kids", b"/media/kids/film", b"/media/other"])
async def test_what_was_pinned_in_a_folder_stays_pinned(members: World, path: bytes) -> None:
    alice = members.members["alice"].catalog
    await create(members, "alice", b"/media")
    put(alice, b"/media/other")
    put_film(alice, b"/media/kids/film", [alice.own_domain])
    pins.pin(alice.writer, alice.reader.tree.resolve(path))
    await split(members)
    film = alice.reader.tree.resolve(b"/media/kids/film").version_id
    assert film
    assert pins.is_pinned(alice.writer, film) == (path != b"/media/other")


async def test_the_way_to_what_was_removed_from_a_folder_before_is_told(members: World) -> None:
    alice, path = members.members["alice"].catalog, b"/media/kids/film"
    await create(members, "alice", b"/media")
    put(alice, path)
    commit_path(alice, operation_id(), control_pb2.RemovePath(path=path), "")
    await split(members)
    with pytest.raises(NotFound) as missing:
        commit_path(alice, operation_id(), control_pb2.RestoreRemoved(path=path), "")
    assert "collective datastore rename /media/kids NEW_PATH" in missing.value.hint
    rename = control_pb2.RenameDataStoreRequest(path=b"/media/kids", new_path=b"/aside")
    await service(members, "alice").rename_datastore(HERE, rename)
    commit_path(alice, operation_id(), control_pb2.RestoreRemoved(path=path, destination=b"/media/film"), "")
    assert alice.reader.tree.find(b"/media/film")


async def test_a_file_that_moved_to_other_homes_has_to_be_pinned_before_a_split(members: World) -> None:
    alice = members.members["alice"].catalog
    media = (await create(members, "alice", b"/media")).datastore.feed_id
    film = put_film(alice, b"/media/kids/film", [alice.own_domain])
    overflow.leave(alice.writer, (media, film), ["bob.media.collective"])
    holdings.lose(alice.writer, [(media, film)])
    pins.pin(alice.writer, alice.reader.tree.resolve(b"/media/kids"))
    with pytest.raises(Conflict) as refused:
        await split(members)
    assert "collective pin /media/kids" in refused.value.hint
    holdings.hold(alice.writer, media, [film])
    assert (await split(members)).datastore.file_count == 1


async def test_the_dashboard_lists_all_grants_of_a_large_home(members: World) -> None:
    """As many as twenty DataStores have where nine friends may read each, and write in a folder of it."""
    alice = members.members["alice"].catalog
    store = datastores.create_datastore(alice.writer, b"/media", feed_pb2.MEDIA, 2, {})
    one = datastores.grant(alice.writer, b"/media", [feed_pb2.READ], "bob@media.collective")
    datastores.grant_again(alice.writer, [one] * 359, b"/media", store)
    rows: Any = access_document(alice, 0.0, {})["grants"]
    assert len(rows) == 360


async def test_a_revocation_that_cannot_be_sent_says_so(members: World, monkeypatch: pytest.MonkeyPatch) -> None:
    await create(members, "alice", b"/media")
    await grant(members, b"/media", feed_pb2.READ)
    commands = service(members, "alice")
    monkeypatch.setattr(commands.catalog.writer.heads_kept, "keep", Mock(side_effect=Full("the disk is full")))
    request = control_pb2.RevokeRightsRequest(path=b"/media", subject="bob@media.collective")
    assert "go by the old rights" in (await grants_of(commands).revoke(HERE, request)).notes[-1]


async def test_a_configuration_may_name_any_of_the_former_paths(members: World) -> None:
    catalog, paths = members.members["alice"].catalog, ["/one", "/two", "/three", "/four"]
    await create(members, "alice", b"/one")
    for old, new in itertools.pairwise(paths):
        request = control_pb2.RenameDataStoreRequest(path=old.encode(), new_path=new.encode())
        await service(members, "alice").rename_datastore(HERE, request)
    configured = [DataStoreConfig(path=path) for path in (*paths, "/new")]
    assert datastores_to_make(catalog.reader, configured) == configured[-1:]
