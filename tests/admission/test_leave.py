"""Leaving: said first, done once, and nothing of it when nobody can be told."""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from support.catalogs import TestFederation, commit_path, operation_id, put_film, put_versions
from support.memory import tmp_path as tmp_path

from collective.admission import LeaveService, RemovalService
from collective.catalog import datastores, holdings
from collective.catalog.commit import outbox
from collective.catalog.deleted_datastores import delete_datastore
from collective.core.errors import Unreachable
from collective.health.lost_files import lost_files
from collective.net.methods import Caller
from collective.wire import control_pb2, feed_pb2, submit_pb2

Goodbye = tuple[list[str], list[str]]


@pytest.fixture(autouse=True)
def no_waiting(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("collective.admission.leave.POLL_SECONDS", 0)


def service(
    folder: Path, log: list[str], say_goodbye: Callable[[], Awaitable[Goodbye]], unsent: Callable[[], int] = lambda: 0
) -> LeaveService:
    catalog = TestFederation(folder).add("alice")
    steps = [lambda step=step: log.append(step) for step in ("noted", "taken back", "stopped")]
    return LeaveService(catalog, steps[0], steps[1], say_goodbye, steps[2], unsent, AsyncMock(return_value=set()))


async def test_nothing_is_noted_when_gossip_does_not_run(tmp_path: Path) -> None:
    """Else the next start would be refused although nobody was told."""
    log: list[str] = []

    async def say_goodbye() -> Goodbye:
        raise Unreachable("this coordinator is starting or stopping")

    with pytest.raises(Unreachable):
        await service(tmp_path, log, say_goodbye).leave(Caller(None), control_pb2.LeaveRequest(really=True))
    assert log == ["noted", "taken back"]


async def test_it_is_noted_before_anybody_is_told(tmp_path: Path) -> None:
    log: list[str] = []

    async def say_goodbye() -> Goodbye:
        log.append("told")
        return ["bob.media.collective"], []

    reply = await service(tmp_path, log, say_goodbye).leave(Caller(None), control_pb2.LeaveRequest(really=True))
    assert reply.left
    assert log == ["noted", "told", "stopped"]


@pytest.mark.parametrize("left", [0, 3])
async def test_what_mounts_are_sending_arrives_first(tmp_path: Path, left: int) -> None:
    """A film was copied into the mount a moment ago. What cannot be sent is said."""
    counted = [0, 5, 4, 4]  # a mount counts once a second

    async def say_goodbye() -> Goodbye:
        assert not counted
        return [], []

    leaving = service(tmp_path, [], say_goodbye, lambda: counted.pop(0) if counted else left)
    reply = await leaving.leave(Caller(None), control_pb2.LeaveRequest(really=True))
    said = "in no other home, until you come back: 3 changes made in this home's mounts"
    assert (said in reply.means) == bool(left)


async def test_a_home_stops_when_the_command_is_interrupted_while_members_are_told(tmp_path: Path) -> None:
    """Its gossip has ended for good by then."""
    log: list[str] = []

    async def say_goodbye() -> Goodbye:
        command.cancel()
        return await asyncio.Future()

    request = control_pb2.LeaveRequest(really=True)
    command = asyncio.create_task(service(tmp_path, log, say_goodbye).leave(Caller(None), request))
    await asyncio.wait([command])
    assert log == ["noted", "stopped"]


async def test_leave_and_removal_list_what_only_one_home_has(tmp_path: Path) -> None:
    """In bob's DataStore: a change of alice's that he refused, and a file that he alone holds."""
    federation = TestFederation(tmp_path)
    alice, bob = federation.add("alice"), federation.add("bob")
    federation.sync()
    store = datastores.create_datastore(bob.writer, b"/media", 0, 1, {}).feed_id
    datastores.grant(bob.writer, b"/media", [feed_pb2.READ], "alice@media.collective")
    put_film(bob, b"/media/film", [bob.own_domain])
    federation.sync()
    change = submit_pb2.StagedOperation(operation={"id": {"writer": alice.own_domain, "random": bytes(16)}})
    outbox.keep_refused(alice.writer, store, [(change, outbox.Outcome(outcome=submit_pb2.REFUSED))], now=0)
    nobody = AsyncMock(return_value=set())

    leaving = LeaveService(alice, Mock(), Mock(), Mock(), Mock(), int, nobody)
    assert "in no other home: 1 change" in str(await leaving.leave(Mock(), control_pb2.LeaveRequest()))
    removal = RemovalService(alice, Mock(domain_of=str), Mock(), nobody)
    said = str(await removal.remove_member(Mock(), control_pb2.RemoveMemberRequest(member=bob.own_domain)))
    assert "1 change of yours" in said
    assert "1 of the files of bob@media.collective have no other holder" in said


@pytest.mark.parametrize("is_host", [True, False])
async def test_removal_lists_last_copies_of_backups_that_this_home_cannot_read(tmp_path: Path, is_host: bool) -> None:
    federation = TestFederation(tmp_path)
    alice, bob, carol = map(federation.add, ("alice", "bob", "carol"))
    if not is_host:
        bob.writer.choose_hosts = lambda feed_id, replicas, domains: list(set(domains) - {alice.own_domain})
    store = datastores.create_datastore(bob.writer, b"/backups", feed_pb2.BACKUP, 2, {}).feed_id
    versions = put_versions(bob, store, 3, [bob.own_domain, carol.own_domain])
    federation.sync()
    holdings.hold(carol.writer, store, versions)

    async def said(*unconfirmed: str) -> str:
        federation.sync()
        removal = RemovalService(alice, Mock(domain_of=str), Mock(), AsyncMock(return_value=set(unconfirmed)))
        reply = await removal.remove_member(Mock(), control_pb2.RemoveMemberRequest(member=carol.own_domain))
        return "".join(line for line in reply.means if line.startswith("/backups"))

    if not is_host:
        assert "cannot count: ask bob@media.collective" in await said()
        return
    assert "3 of the files of bob@media.collective are left with one copy" in await said()
    assert "lost" not in await said()
    assert "3 of the files of bob@media.collective may be lost" in await said(bob.own_domain)
    holdings.lose(bob.writer, [(store, versions[0])])
    assert "1 of the files of bob@media.collective have no other holder" in await said()


async def test_last_copies_in_a_deleted_datastore_are_listed(tmp_path: Path) -> None:
    alice = TestFederation(tmp_path).add("alice")
    datastores.create_datastore(alice.writer, b"/films", feed_pb2.MEDIA, 1, {})
    put_film(alice, b"/films/film", [alice.own_domain])
    commit_path(alice, operation_id(), control_pb2.RemovePath(path=b"/films/film"), "client@alice.media.collective")
    delete_datastore(alice.writer, b"/films")
    leaving = LeaveService(alice, Mock(), Mock(), Mock(), Mock(), int, AsyncMock(return_value=set()))
    first, *_ = (await leaving.leave(Mock(), control_pb2.LeaveRequest())).means
    assert first.startswith("/films (deleted): 1 of your 1 file")


async def test_a_file_that_never_came_from_a_removed_writer_is_named_as_lost(tmp_path: Path) -> None:
    federation = TestFederation(tmp_path)
    alice, bob = federation.add("alice"), federation.add("bob")
    store = datastores.create_datastore(alice.writer, b"/media", feed_pb2.MEDIA, 2, {})
    (version,) = put_versions(alice, store.feed_id, 1, [bob.own_domain, alice.own_domain])
    assert lost_files(alice.writer) == []
    removal = feed_pb2.RemoveMember(member_domain=bob.own_domain)
    alice.writer.append_root([feed_pb2.RootOperation(id=operation_id(), remove_member=removal)])
    assert lost_files(alice.writer) == [f"/media/{version.hex()}"]
