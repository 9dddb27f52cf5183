"""What happens elsewhere, or fails, while contents are released and chunks deleted."""

import asyncio
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from click.testing import CliRunner
from simulation.disks import Disk
from support.catalogs import commit_path, operation_id, put, put_versions
from support.writing import World, WritingMember

from collective.catalog import datastores
from collective.catalog.requests.removed import list_removed
from collective.catalog.requests.versions import list_versions
from collective.catalog.retention import needed_chunks, release
from collective.catalog.retention.needed_chunks import Garbage, may_be_garbage
from collective.catalog.retention.running_time import DAY_SECONDS, note_running
from collective.cli import trash
from collective.core.errors import Conflict, Unreachable
from collective.core.layout import ChunkReference
from collective.transfer.api.trash import TrashService
from collective.transfer.deletion import rounds
from collective.transfer.deletion.rounds import Deletion
from collective.transfer.nodes.chunk_lists import known_chunks
from collective.wire import control_pb2, feed_pb2


class Owner:
    """A home with /media, and one file of it on its disk."""

    def __init__(self, member: WritingMember) -> None:
        self.member, self.catalog = member, member.catalog
        self.store = datastores.create_datastore(self.catalog.writer, b"/media", 0, 1, {}).feed_id
        (self.version,) = put_versions(self.catalog, self.store, 1, [member.domain])
        self.disk: Any = Disk()
        self.disk.chunks.update(known_chunks(self.catalog.reader, (self.store, self.version)))
        self.deletion = Deletion(self.catalog, self.disk, member.submit.guard, frozenset, rest_seconds=0.0)

    def release(self) -> None:
        public = feed_pb2.StorePublic(releases=[feed_pb2.Release(version_id=self.version)])
        self.catalog.writer.append_store(self.store, public)

    async def sweep_with_late_base(self, version_id: bytes) -> None:
        """On a full disk; a mount names the base after the round has asked for them."""
        self.deletion.unconfirmed = later_step = AsyncMock(return_value=set())
        self.deletion.bases = lambda: {version_id} if later_step.called else set()
        self.deletion.request_space()
        await self.deletion.sweep()


@pytest.fixture
def owner(members: World) -> Owner:
    return Owner(members.members["alice"])


async def test_a_round_that_is_asked_for_during_another_follows_at_once(owner: Owner) -> None:
    """Also when the first leaves a chunk that has a week to wait."""
    owner.disk.chunks[bytes(32)] = 5000
    owner.disk.refresh = AsyncMock(side_effect=owner.deletion.request_space)
    await owner.deletion.sweep()
    owner.release()
    await owner.deletion.tick(owner.catalog.clock.monotonic())
    assert list(owner.disk.chunks) == [bytes(32)]


async def test_a_file_that_grows_during_a_round_does_not_stop_it(owner: Owner) -> None:
    """Each part of a recording is a new base in its mount's journal."""
    (part,) = put_versions(owner.catalog, owner.store, 1, [owner.member.domain])
    owner.disk.chunks.update(needed := dict(known_chunks(owner.catalog.reader, (owner.store, part))))
    owner.release()
    await owner.sweep_with_late_base(part)
    assert owner.disk.chunks == needed


async def test_a_round_stops_when_a_mount_begins_to_build_on_a_released_version(owner: Owner) -> None:
    owner.release()
    with pytest.raises(Conflict, match="may need"):
        await owner.sweep_with_late_base(owner.version)
    assert owner.disk.chunks


def test_a_surplus_copy_is_no_safe_base(owner: Owner) -> None:
    assert may_be_garbage(owner.catalog.writer, Garbage(surplus=[(owner.store, owner.version)]), {owner.version})


async def test_no_file_is_committed_with_a_chunk_whose_deletion_broke_off(owner: Owner) -> None:
    """The upload found the chunk there. The node deletes it, and goes away before it answers."""
    reader = owner.catalog.reader
    staged = await owner.member.make(owner.store, b"again")
    layout = staged.layout
    layout.CopyFrom(reader.layout(owner.store, owner.version))
    layout.version_id = b"v" * 16
    staged.pages.extend(reader.pages(layout.pages).values())
    staged.key_pages.extend(reader.pages(layout.key_pages).values())
    content = feed_pb2.Content(size_bytes=5000, version_id=layout.version_id, key_pages=layout.key_pages)
    staged.operation.create.content.CopyFrom(content)
    owner.release()
    owner.deletion.request_space()
    owner.disk.delete_chunks = AsyncMock(side_effect=Unreachable("the node is away"))
    owner.member.submit.present, staged.content_discarded = AsyncMock(return_value=()), True
    with pytest.raises(Unreachable):
        await owner.deletion.sweep()
    with pytest.raises(Conflict, match="not on this home's nodes"):
        await owner.member.submit.submit(owner.store, [staged], compare_and_set=True)


async def test_a_longer_retention_holds_for_a_release_under_way(owner: Owner, monkeypatch: pytest.MonkeyPatch) -> None:
    """The user notices that `--keep` is too short when the first portion has gone."""
    writer, give_up = owner.catalog.writer, release.give_up
    for number in range(4):
        put(owner.catalog, b"/media/plan", b"%d" % number)
    for days in (1, 31):
        note_running(writer, days * DAY_SECONDS)

    def keep_longer(*arguments: Any) -> release.GivenUp:
        limits = control_pb2.DataStoreLimits(keep_seconds=365 * DAY_SECONDS)
        datastores.configure_datastore(writer, control_pb2.CreateDataStoreRequest(path=b"/media", limits=limits))
        return give_up(*arguments)

    monkeypatch.setattr(release, "AT_ONCE", 1)
    monkeypatch.setattr(release, "give_up", keep_longer)
    await owner.deletion.release_ended()
    assert len(list_versions(writer, b"/media/plan")) == 3


async def test_the_trash_of_a_folder_with_a_datastore_inside_is_emptied_too(owner: Owner) -> None:
    for path in (b"/media/papers/junk", b"/media/beside"):
        put(owner.catalog, path)
        commit_path(owner.catalog, operation_id(), control_pb2.RemovePath(path=path), "")
    datastores.create_datastore(owner.catalog.writer, b"/media/papers/taxes", 0, 0, {})
    await TrashService(owner.catalog, owner.deletion).empty(
        Mock(), control_pb2.EmptyTrashRequest(path=b"/media/papers")
    )
    assert [item.path for item in list_removed(owner.catalog.writer, b"/media", "")] == [b"/media/beside"]


@pytest.mark.parametrize("words", [["/media"], ["/media/papers"], ["/media", "--versions"]])
async def test_what_is_removed_while_the_question_is_open_stays_in_the_trash(
    owner: Owner, monkeypatch: pytest.MonkeyPatch, words: list[str]
) -> None:
    service, loop = TrashService(owner.catalog, owner.deletion), asyncio.get_running_loop()

    def remove(path: bytes) -> object:
        return commit_path(owner.catalog, operation_id(), control_pb2.RemovePath(path=path), "")

    def call(home: Any, request: Any, *more: object, need_running: bool) -> control_pb2.EmptyTrashReply:
        return asyncio.run_coroutine_threadsafe(service.empty(home, request), loop).result()

    for name in (b"junk", b"thesis", b"thesis"):
        put(owner.catalog, b"/media/papers/" + name)
    remove(b"/media/papers/junk")
    monkeypatch.setattr(trash, "current_folder", lambda: None)
    monkeypatch.setattr(trash, "flush_mounts", lambda *_, **__: "")
    monkeypatch.setattr(trash, "own_path", lambda home, address, what: address.encode())
    monkeypatch.setattr(trash, "call", call)
    monkeypatch.setattr(trash, "confirmed", lambda question: remove(b"/media/papers/thesis"))
    await asyncio.to_thread(CliRunner().invoke, trash.empty, words, catch_exceptions=False)
    assert [item.path for item in list_removed(owner.catalog.writer, b"/media", "")] == [b"/media/papers/thesis"]
    assert len(list_versions(owner.catalog.writer, b"/media/papers/thesis")) == (1 if "--versions" in words else 2)


async def test_a_long_upload_that_begins_during_a_round_keeps_its_chunks(owner: Owner, monkeypatch) -> None:
    list_chunks, writer = rounds.list_chunks, owner.catalog.writer

    async def begin_upload(*arguments: Any) -> Any:
        owner.deletion.long_uploads.append(int(owner.catalog.clock.wall() + 30 * DAY_SECONDS) * 1000)
        owner.disk.chunks[bytes(32)] = 5000
        return await list_chunks(*arguments)

    with monkeypatch.context() as patch:
        patch.setattr(rounds, "list_chunks", begin_upload)
        await owner.deletion.sweep()
    for _ in range(8):
        note_running(writer, DAY_SECONDS)
    await owner.deletion.sweep()
    assert bytes(32) in owner.disk.chunks
    owner.catalog.database.execute("UPDATE long_uploads SET expires_ms = 1")
    await owner.deletion.sweep()
    assert bytes(32) not in owner.disk.chunks


async def test_rounds_get_past_released_versions_whose_content_is_still_used(owner: Owner, monkeypatch) -> None:
    """These keep their pages, and so are read again in each pass."""
    monkeypatch.setattr(needed_chunks, "RELEASED_PER_ROUND", 4)
    monkeypatch.setattr(needed_chunks, "VERSIONS_AT_ONCE", 2)
    catalog, here = owner.catalog, [owner.member.domain]
    live, *twins = put_versions(catalog, owner.store, 13, here, chunks=[ChunkReference(bytes(32), 5000)])
    owner.disk.chunks.update(known_chunks(catalog.reader, (owner.store, live)))
    needed, others = dict(owner.disk.chunks), put_versions(catalog, owner.store, 12, here)
    for version in others:
        owner.disk.chunks.update(known_chunks(catalog.reader, (owner.store, version)))
    releases = [feed_pb2.Release(version_id=version) for version in twins + others]
    catalog.writer.append_store(owner.store, feed_pb2.StorePublic(releases=releases))
    owner.deletion.request_space()
    for _ in range(6):
        await owner.deletion.sweep()
    assert owner.disk.chunks == needed
