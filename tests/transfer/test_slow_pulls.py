"""Pulls over a congested line, with the timeouts of a data connection. In virtual time."""

import asyncio
import contextlib
from unittest.mock import AsyncMock, Mock

import pytest
from simulation.loop import VirtualLoop
from support.catalogs import operation_id, put
from support.memory import tmp_path as tmp_path
from transfer.test_pulls import TwiceLost

from collective.catalog import Catalog, datastores
from collective.core.errors import Corrupt, Unreachable
from collective.core.sizes import KIB
from collective.core.tasks import end_all
from collective.net.data.requests import OutgoingCalls
from collective.transfer.feeds.sync import EntryServer, EntryTaker
from collective.wire import feed_pb2


@pytest.fixture
def homes(tmp_path):
    homes = TwiceLost(tmp_path)
    yield homes
    homes.federation.close()


def append_large(catalog: Catalog, store: bytes, entries: int) -> None:
    """Each entry fills a message."""
    change = feed_pb2.SetXattr(inode=1, name=b"user.large", value=bytes(60_000))
    for _ in range(entries):
        operations = [feed_pb2.TreeOperation(id=operation_id(catalog.own_domain), set_xattr=change) for _ in range(4)]
        catalog.writer.append_store(store, operations=operations)


def pull_slowly(source: Catalog, target: Catalog, feeds: list[bytes], bytes_per_second: int, attempts: int) -> None:
    async def call_by_data(domain, method, request, seconds):
        async with contextlib.aclosing(EntryServer(source).follow(target.own_domain, request)) as answers:
            reply = await anext(answers)
        calls = OutgoingCalls(Mock(), str)
        call = asyncio.create_task(calls.call(method.number, b"", [], None, seconds))
        for _ in range(reply.ByteSize() // bytes_per_second):
            await asyncio.sleep(1)
            if call.done():
                call.result()
            calls.note_progress(bytes_per_second, asyncio.get_running_loop().time())
        await end_all([call])
        return reply

    taker = EntryTaker(target, Mock(call_by_data=call_by_data), AsyncMock(), AsyncMock())
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        for _ in range(attempts):
            with contextlib.suppress(Unreachable):
                runner.run(taker.pull(source.own_domain, feeds))


@pytest.mark.parametrize("bytes_per_second", [8 * KIB, 4 * KIB, KIB])
def test_a_home_catches_up_far_below_the_least_rate(homes, bytes_per_second):
    append_large(homes.alice, homes.store, 2)
    pull_slowly(homes.alice, homes.bob, [homes.store], bytes_per_second, attempts=6)
    assert homes.bob.reader.head(homes.store) == homes.alice.reader.head(homes.store)


@pytest.mark.long
def test_a_slow_pull_gets_past_entries_that_move_no_head(homes):
    """Of two epochs with one number bob has the loser. Each pull begins again with the other, which a third decides."""
    old = homes.federation.saved_database("alice")
    homes.set_back(old)
    put(homes.alice, b"/media/one")
    homes.federation.pull(homes.alice, homes.bob)
    homes.set_back(old)
    append_large(homes.alice, homes.store, 4)
    homes.set_back(homes.federation.saved_database("alice"))
    put(homes.alice, b"/media/last")
    pull_slowly(homes.alice, homes.bob, [homes.store], 10 * KIB, attempts=8)
    assert homes.bob.reader.head(homes.store) == homes.alice.reader.head(homes.store)


def test_the_rest_of_a_refused_feed_does_not_hold_up_the_next(homes, monkeypatch):
    alice, bob, receive = homes.alice, homes.bob, homes.bob.receiver.receive
    datastores.create_datastore(alice.writer, b"/photos", feed_pb2.MEDIA, 1, {})
    datastores.grant(alice.writer, b"/photos", [feed_pb2.READ], "*@*.collective")
    homes.federation.sync()
    (photos,) = {store.feed_id for store in alice.reader.datastores()} - {homes.store}
    append_large(alice, homes.store, 10)
    put(alice, b"/photos/new")

    def refuse_large(entry, **options):
        if len(entry) > 64 * KIB:
            raise Corrupt("a bad entry")
        return receive(entry, **options)

    monkeypatch.setattr(bob.receiver, "receive", refuse_large)
    pull_slowly(alice, bob, [homes.store, photos], 100 * KIB, attempts=1)
    assert bob.reader.head(photos) == alice.reader.head(photos)
