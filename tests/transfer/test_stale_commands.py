"""Commands at a home whose database lacks changes."""

from dataclasses import replace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from support.catalogs import commit_path, operation_id, put
from support.writing import World

from collective.catalog import datastores
from collective.core.address import FederatedAddress
from collective.core.errors import NotFound
from collective.transfer.api.path_changes import PathChangeService
from collective.wire import control_pb2, feed_pb2


@pytest.fixture
def service(members: World) -> PathChangeService:
    """bob's, who may change alice's /media/file."""
    alice, bob = members.members["alice"].catalog, members.members["bob"]
    datastores.create_datastore(alice.writer, b"/media", 0, 0, {})
    datastores.grant(alice.writer, b"/media", [feed_pb2.READ, feed_pb2.WRITE, feed_pb2.DELETE], "bob@media.collective")
    put(alice, b"/media/file", b"old")
    members.flow()
    taker = Mock(await_head=AsyncMock(side_effect=lambda *_: members.flow() or True))
    uploads = Mock(begin=AsyncMock(return_value=control_pb2.BeginUploadReply()))
    address = FederatedAddress("coord", bob.domain)
    return PathChangeService(
        bob.catalog, bob.submit, bob.numbers, uploads, address, taker, may_answer=lambda owner: owner != bob.domain
    )


async def commit(service: PathChangeService, **change: Any) -> control_pb2.CommitReply:
    return await service.commit(Mock(identity=None), control_pb2.CommitRequest(id=operation_id(), **change))


async def test_the_first_put_sees_a_removal_that_this_home_missed(members: World, service: PathChangeService) -> None:
    commit_path(members.members["alice"].catalog, operation_id(), control_pb2.RemovePath(path=b"/media/file"), "")
    for _ in range(2):
        reply = await service.begin_upload(Mock(), control_pb2.BeginUploadRequest(path=b"/media/file"))
        assert not reply.current_inode
    service.taker.await_head.assert_awaited_once()


async def test_the_first_copy_takes_a_content_that_this_home_missed(members: World, service: PathChangeService) -> None:
    await service.numbers.fill(service.catalog.reader.tree.datastore_at(b"/media")[0])
    put(alice := members.members["alice"].catalog, b"/media/file", b"newer")
    await commit(service, copy_path=control_pb2.CopyPath(source=b"/media/file", destination=b"/media/copy"))
    assert alice.reader.tree.resolve(b"/media/copy").size_bytes == len(b"newer")


async def test_a_command_says_that_it_went_on_without_a_mounts_changes(
    service: PathChangeService, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(service.submit.leases, "flush_mounts", AsyncMock(return_value="an upload is slow"))
    reply = await commit(service, move_path=control_pb2.MovePath(source=b"/media/file", destination=b"/media/moved"))
    assert "unsent changes" in " ".join(reply.notes)
    with pytest.raises(NotFound, match="unsent changes"):
        await commit(service, remove_path=control_pb2.RemovePath(path=b"/media/new"))


@pytest.mark.parametrize("store", [b"/media", b"/new"])
async def test_the_first_get_sees_a_file_that_this_home_missed(
    members: World, service: PathChangeService, store: bytes
) -> None:
    alice = members.members["alice"].catalog
    datastores.create_datastore(alice.writer, b"/new", 0, 0, {})
    datastores.grant(alice.writer, b"/new", [feed_pb2.READ], "bob@media.collective")
    put(alice, store + b"/missed")
    for _ in range(2):
        assert not (await service.catch_up(Mock(), control_pb2.CatchUpRequest(path=store))).behind
    reader = service.catalog.reader
    asked = [call.args[1] for call in service.taker.await_head.await_args_list if call.args[0] == alice.own_domain]
    assert asked == [
        reader.active_members()[alice.own_domain].feed_id,
        reader.tree.resolve(store + b"/missed").store_id,
    ]


async def test_get_asks_again_after_a_wait_that_timed_out(service: PathChangeService) -> None:
    request = control_pb2.CatchUpRequest(path=b"/media/file")
    service.taker.await_head = AsyncMock(return_value=False)
    assert (await service.catch_up(Mock(), request)).behind == ["alice.media.collective"]
    service.taker.await_head.return_value = True
    assert not (await service.catch_up(Mock(), request)).behind


async def test_get_does_not_wait_for_a_datastore_that_is_only_hosted(
    members: World, service: PathChangeService, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without the key its entries are never applied."""
    store = datastores.create_datastore(members.members["alice"].catalog.writer, b"/hosted", 0, 0, {})
    members.flow()
    monkeypatch.setattr(type(service.catalog.reader), "may_follow", lambda *_: True)
    service.taker.await_head.side_effect = lambda owner, feed_id, seconds: feed_id != store.feed_id
    assert not (await service.catch_up(Mock(), control_pb2.CatchUpRequest(path=b"/"))).behind


async def test_no_command_waits_for_a_dead_owner(service: PathChangeService) -> None:
    service = replace(service, may_answer=lambda owner: False)
    await service.catch_up(Mock(), control_pb2.CatchUpRequest(path=b"/"))
    await service.begin_upload(Mock(), control_pb2.BeginUploadRequest(path=b"/media/file"))
    service.taker.await_head.assert_not_awaited()
