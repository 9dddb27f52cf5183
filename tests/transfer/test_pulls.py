"""One pull after the other: what comes of entries that do not stand here."""

import asyncio
import contextlib
import shutil
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import pytest
from support.catalogs import FEDERATION, TestFederation, operation_id, put
from support.memory import tmp_path as tmp_path

from collective.catalog import Catalog, datastores, maintenance
from collective.core.clock import Clock
from collective.transfer.feeds.sync import EntryServer, EntryTaker
from collective.wire import control_pb2, feed_pb2


def taker_from(server: EntryServer, taking: Catalog) -> EntryTaker:
    """What pulls from a server in the same process."""

    async def call_by_data(
        domain: str, method: object, request: control_pb2.FollowRequest, seconds: float
    ) -> control_pb2.FollowReply:
        async with contextlib.aclosing(server.follow(taking.own_domain, request)) as answers:
            return await anext(answers)

    async def nothing(*_: object) -> bool:
        return False

    coordinators = SimpleNamespace(call_by_data=call_by_data)
    return EntryTaker(taking, coordinators, nothing, nothing)  # type: ignore[arg-type]


class TwiceLost:
    """alice loses her database again and again, the heads that her node kept too."""

    def __init__(self, folder: Path) -> None:
        self.federation = TestFederation(folder)
        self.federation.add("alice")
        self.bob, self.carol = self.federation.add("bob"), self.federation.add("carol")
        datastores.create_datastore(self.alice.writer, b"/media", feed_pb2.MEDIA, 1, {})
        datastores.grant(self.alice.writer, b"/media", [feed_pb2.READ], "*@*.collective")
        put(self.alice, b"/media/before")
        self.federation.sync()
        (self.store,) = [store.feed_id for store in self.alice.reader.datastores()]

    @property
    def alice(self) -> Catalog:
        return self.federation.catalogs["alice"]

    @property
    def clock(self) -> Clock:
        return self.federation.clock

    def set_back(self, database: bytes) -> None:
        """To an older database; nobody can be asked, and work goes on in a new epoch."""
        shutil.rmtree(self.federation.folder("alice") / "heads", ignore_errors=True)
        self.federation.restart("alice", database, "bob", "carol")
        if not self.alice.writer.is_unverified(self.store):
            self.alice.writer.mark_unverified(self.store, "test")
        maintenance.maintain(self.alice.writer, self.clock.wall())


@pytest.mark.parametrize("count", [20, pytest.param(300, marks=pytest.mark.long)])
def test_what_a_lost_epoch_left_does_not_end_a_pull(tmp_path: Path, count: int) -> None:
    """Two epochs of one number: bob has the one that lost, and is sent the other, message by message, before the epoch
    that decides it."""
    lost = TwiceLost(tmp_path)
    federation, bob, carol = lost.federation, lost.bob, lost.carol
    old = federation.saved_database("alice")
    put(lost.alice, b"/media/lost")
    for reader in (bob, carol):
        federation.pull(lost.alice, reader)
    lost.set_back(old)
    put(lost.alice, b"/media/one")
    federation.pull(lost.alice, bob)
    lost.set_back(old)
    for number in range(count):
        put(lost.alice, b"/media/%d" % number)
    federation.pull(lost.alice, carol)
    newer = federation.saved_database("alice")
    put(lost.alice, b"/media/more")
    federation.restart("alice", newer, "bob", "carol")
    maintenance.maintain(lost.alice.writer, lost.clock.wall())
    put(lost.alice, b"/media/last")
    federation.pull(lost.alice, carol)
    taker = taker_from(EntryServer(carol), bob)
    for _ in range(4):
        asyncio.run(taker.pull(f"carol.{FEDERATION}", [lost.store]))
    assert bob.reader.heads()[lost.store] == carol.reader.heads()[lost.store] == lost.alice.reader.heads()[lost.store]
    federation.close()


def test_who_lacks_an_own_feed_is_not_told_that_nothing_is_kept_of_it(tmp_path: Path) -> None:
    """alice works on with a database from before she made a DataStore. Until she has it, what it names is not hers to
    delete, however often she had to ask on the way."""
    federation = TestFederation(tmp_path)
    alice, bob = federation.add("alice"), federation.add("bob")
    datastores.create_datastore(alice.writer, b"/media", feed_pb2.MEDIA, 1, {})
    datastores.grant(alice.writer, b"/media", [feed_pb2.READ], "*@*.collective")
    put(alice, b"/media/film")
    federation.sync()
    (store,) = [store.feed_id for store in bob.reader.datastores()]
    heads = [feed_pb2.FeedHead(feed_id=feed, head=head) for feed, head in alice.reader.heads().items() if feed != store]
    taker = taker_from(EntryServer(bob), alice)
    request = control_pb2.FollowRequest(all_feeds=True, heads=heads)

    async def answers() -> list[control_pb2.FollowReply]:
        return [reply async for reply in taker._answers(bob.own_domain, request, 15, ())]

    entries, end = asyncio.run(answers())
    assert entries.feed_id == store
    assert end.caught_up
    assert not end.keeps_nothing
    federation.close()


@pytest.mark.long
async def test_a_pull_judges_each_datastore_a_few_times(tmp_path: Path) -> None:
    federation = TestFederation(tmp_path)
    alice, bob = federation.add("alice"), federation.add("bob")
    alice.writer.choose_hosts = lambda feed, replicas, others: []
    for number in range(20):
        datastores.create_datastore(alice.writer, b"/%d" % number, feed_pb2.MEDIA, 1, {})
        if number % 2:
            datastores.grant(alice.writer, b"/%d" % number, [feed_pb2.READ], "*@*.collective")
    allowed = alice.reader.feeds_for(bob.own_domain, federation.clock.wall())
    taker, request = taker_from(EntryServer(alice), bob), control_pb2.FollowRequest(all_feeds=True)
    with patch.object(alice.reader, "may_follow", wraps=alice.reader.may_follow) as judged:
        sent = {reply.feed_id async for reply in taker._answers(alice.own_domain, request, 15, ()) if reply.entries}
    assert sent == allowed & alice.reader.heads().keys() < alice.reader.heads().keys()
    assert judged.call_count <= 3 * 20
    federation.close()


async def test_a_stream_ends_with_the_removal_of_its_caller(tmp_path: Path) -> None:
    homes = TwiceLost(tmp_path)
    answers = EntryServer(homes.alice).follow(homes.bob.own_domain, control_pb2.FollowRequest(all_feeds=True))
    assert (await anext(answers)).entries
    removal = feed_pb2.RemoveMember(member_domain=homes.bob.own_domain)
    homes.alice.writer.append_root([feed_pb2.RootOperation(id=operation_id(), remove_member=removal)])
    assert [reply.caught_up async for reply in answers] == [True]
    homes.federation.close()


async def test_awaiting_a_peers_head_succeeds_only_once_its_entries_are_here(tmp_path: Path) -> None:
    homes = TwiceLost(tmp_path)
    with contextlib.closing(homes.federation):
        taker, alice = taker_from(EntryServer(homes.alice), homes.bob), homes.alice.own_domain
        assert await taker.await_head(alice, homes.store, 10)
        put(homes.alice, b"/media/later")
        assert not await taker.await_head(alice, homes.store, 0.1)
        has_caught_up, _ = await asyncio.gather(taker.await_head(alice, homes.store, 10), taker.pull(alice))
        assert has_caught_up


async def test_a_pull_of_all_feeds_ends_while_one_keeps_growing(tmp_path: Path) -> None:
    homes = TwiceLost(tmp_path)
    server, answered = EntryServer(homes.alice), []

    def follow(*question: object) -> object:
        assert len(answered) < 20
        put(homes.alice, b"/media/%d" % len(answered))
        answered.append(homes.alice.reader.head(homes.store).seq)
        return server.follow(*question)

    with contextlib.closing(homes.federation):
        assert (await taker_from(SimpleNamespace(follow=follow), homes.bob).pull(homes.alice.own_domain)).complete
        assert homes.bob.reader.head(homes.store).seq >= answered[0]
