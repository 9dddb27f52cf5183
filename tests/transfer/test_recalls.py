"""Recalls of a lease service whose mount answers at once, and is quick to take leases again."""

import asyncio
from types import SimpleNamespace

import pytest
from support.writing import SYSTEM

from collective.core.observe import SILENT
from collective.transfer.writes import lease_service
from collective.wire import lane_pb2

STORE = b"s" * 32


@pytest.fixture
async def home(monkeypatch):
    """Its mount holds the lease on inode 1. The next recall flushes the creates of `unsent` inodes."""
    marks, unsent = [], []
    service = lease_service.LeaseService(SYSTEM, SILENT, out_before=False, mark=marks.append, space=None, journals=dict)
    mount = SimpleNamespace(state={}, connection=SimpleNamespace(closed=asyncio.Event()))
    session = service.session_of(mount)

    async def answer(connection, request, timeout_seconds):
        service.created(session, [(STORE, inode) for inode in unsent])
        unsent.clear()
        return lane_pb2.RecallReply()

    monkeypatch.setattr(lease_service, "RECALL", SimpleNamespace(ask=answer))
    assert (await service.lease_directory(mount, lane_pb2.LeaseDirectoryRequest(store_id=STORE, inode=1))).granted
    yield SimpleNamespace(service=service, session=session, marks=marks, unsent=unsent)
    await service.close()


async def test_a_recall_ends_although_the_holder_gets_the_lease_again(home, monkeypatch):
    """Else later recalls would share it, and the holder would never be asked again."""
    table, give_up = home.service.table, home.service.table.give_up

    def give_up_and_ask(session, directory):
        give_up(session, directory)
        asyncio.get_running_loop().call_soon(table.ask, session, directory, SYSTEM.monotonic())

    with monkeypatch.context() as patch:
        patch.setattr(table, "give_up", give_up_and_ask)
        await home.service._start_recall(home.session, (STORE, 1))
    assert table.holder((STORE, 1), SYSTEM.monotonic()) == home.session, "it ended only with the session's term"


async def test_a_stop_recalls_the_leases_of_files_that_its_recalls_flush(home):
    home.unsent.append(2)
    await home.service.close()
    assert home.marks == [True, False]
