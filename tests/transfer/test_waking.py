"""The way back of entries that an epoch left behind, as the wire sees it: what is kept, what is refused."""

import asyncio
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from support.catalogs import FEDERATION, TestFederation, put
from support.memory import tmp_path as tmp_path

from collective.catalog import datastores, maintenance
from collective.core.errors import CollectiveError, Conflict, Corrupt, Refused
from collective.net.methods import Caller
from collective.transfer.feeds.rollback_recovery import RollbackRecovery
from collective.transfer.feeds.sync import EntryServer, PullResult
from collective.wire import control_pb2, feed_pb2


@pytest.fixture
def federation(tmp_path: Path) -> Iterator[TestFederation]:
    made = TestFederation(tmp_path)
    alice = made.add("alice")
    made.add("bob")
    datastores.create_datastore(alice.writer, b"/media", 0, 0, {})
    datastores.grant(alice.writer, b"/media", [feed_pb2.READ], "*@*.collective")
    put(alice, b"/media/before")
    made.exchange("alice", "bob")
    yield made
    made.close()


def service(federation: TestFederation) -> RollbackRecovery:
    alice = federation.catalogs["alice"]

    return RollbackRecovery(alice, None, None)  # type: ignore[arg-type]


def hand_back(federation: TestFederation, *entries: bytes) -> None:
    request = control_pb2.HandBackRequest(entries=entries)
    caller = Caller(identity=None)
    asyncio.run(service(federation).hand_back(caller, request))


def kept(federation: TestFederation) -> int:
    (row,) = federation.catalogs["alice"].database.rows("SELECT count(*) FROM abandoned")
    assert isinstance(row[0], int)
    return row[0]


def lost_tail(federation: TestFederation) -> bytes:
    """The entry that bob alone has, after alice went on without him."""
    old = federation.saved_database("alice")
    put(federation.catalogs["alice"], b"/media/lost")
    federation.pull(federation.catalogs["alice"], federation.catalogs["bob"])
    store = federation.catalogs["alice"].reader.datastores()[0].feed_id
    alice = federation.restart("alice", old, "bob")
    maintenance.maintain(alice.writer, federation.clock.wall())
    return federation.catalogs["bob"].writer.entries_after(store, alice.reader.heads()[store].seq - 1)[0]


def test_what_comes_back_is_kept_once_and_replayed(federation: TestFederation) -> None:
    """Handed back twice it is kept once; the next round of care signs its operations anew."""
    entry = lost_tail(federation)
    alice = federation.catalogs["alice"]
    hand_back(federation, entry)
    hand_back(federation, entry, entry)
    assert kept(federation) == 1
    maintenance.maintain(alice.writer, federation.clock.wall())
    assert alice.reader.tree.find(b"/media/lost") is not None
    assert not maintenance.maintain(alice.writer, federation.clock.wall())


def test_what_is_on_the_chain_is_nothing_new(federation: TestFederation) -> None:
    """Entries that the owner has are not kept aside. They are refused, since another copy of the home lacks them."""
    alice = federation.catalogs["alice"]
    with pytest.raises(CollectiveError, match="second copy"):
        hand_back(federation, *alice.writer.entries_after(alice.reader.datastores()[0].feed_id, 0))
    assert kept(federation) == 0
    assert alice.writer.unverified_feeds() == {}


def test_only_own_signed_entries_are_kept(federation: TestFederation) -> None:
    """Another's entry, a broken one, too many: refused, and nothing is kept."""
    alice, bob = federation.catalogs["alice"], federation.catalogs["bob"]
    entry = lost_tail(federation)
    foreign = bob.writer.entries_after(bob.writer.own_member_feed(), 0)[0]
    hand_back(federation, foreign)  # told and skipped, the rest would be taken
    assert kept(federation) == 0
    broken = bytearray(entry)
    broken[-1] ^= 1
    with pytest.raises(CollectiveError) as caught:
        hand_back(federation, bytes(broken))
    assert isinstance(caught.value, Corrupt)
    with pytest.raises(Refused):
        hand_back(federation, *[entry] * 257)
    assert kept(federation) == 0
    assert federation.catalogs["alice"].writer.unverified_feeds() == {}
    assert alice is not federation.catalogs["alice"]


def test_a_second_writers_entry_is_evidence(federation: TestFederation, tmp_path: Path) -> None:
    """One place, two entries: handed back it is a fork, kept, and alice signs no more on that feed."""
    from support.catalogs import rebuild

    alice = federation.catalogs["alice"]
    store = alice.reader.datastores()[0].feed_id
    twin = rebuild(federation, alice, tmp_path / "twin")
    head = alice.reader.heads()[store].seq
    put(alice, b"/media/one")
    put(twin, b"/media/other")
    hand_back(federation, twin.writer.entries_after(store, head)[0])
    assert alice.writer.forked_feeds() == [store]
    with pytest.raises((Conflict, CollectiveError)):
        put(alice, b"/media/two")
    twin.close()


def test_a_stream_follows_its_servers_chain(federation: TestFederation) -> None:
    """Whoever is ahead on a chain that its server left is sent the new epoch from where the chains meet."""
    bob = federation.catalogs["bob"]
    store = federation.catalogs["alice"].reader.datastores()[0].feed_id
    old = federation.saved_database("alice")
    put(federation.catalogs["alice"], b"/media/lost")
    federation.pull(federation.catalogs["alice"], bob)
    heads = [feed_pb2.FeedHead(feed_id=feed, head=head) for feed, head in bob.reader.heads().items()]
    server = EntryServer(bob)

    async def follow() -> list[bytes]:
        stream = server.follow(f"alice.{FEDERATION}", control_pb2.FollowRequest(heads=heads))
        return [entry async for message in stream if message.feed_id == store for entry in message.entries]

    assert asyncio.run(follow()) == []
    alice = federation.restart("alice", old, "bob")
    maintenance.maintain(alice.writer, federation.clock.wall())
    federation.pull(alice, bob)
    sent = asyncio.run(follow())
    assert sent, "the opening of the epoch comes although its seq was passed before"
    start = feed_pb2.StorePublic.FromString(feed_pb2.Entry.FromString(sent[0]).public_part)
    assert start.HasField("epoch_start")


async def test_an_old_copy_without_friends_does_not_go_on_by_itself(tmp_path: Path) -> None:
    """Whoever joined since may be switched off for a night. A home that goes on meanwhile has a history of its own, and
    theirs never meets it again."""
    federation = TestFederation(tmp_path)
    federation.add("alice")
    (federation.folder("alice") / "heads" / "recovered").touch()
    alice = federation.restart("alice")

    coordinators = SimpleNamespace(peer_directory=SimpleNamespace(domains=list))
    recovery = RollbackRecovery(alice, None, coordinators)  # type: ignore[arg-type]
    for seconds in (100.0, 100_000.0):
        await recovery.tick(seconds)
        maintenance.maintain(alice.writer, federation.clock.wall())
    assert alice.writer.unverified_feeds()
    alice.writer.member_responses.excused.update(["others"])
    maintenance.maintain(alice.writer, federation.clock.wall())
    assert not alice.writer.unverified_feeds()
    federation.close()


@pytest.mark.parametrize(("confirms", "pulls"), [(True, 2), (False, 3)])
async def test_members_are_asked_whether_they_follow_new_epochs(
    federation: TestFederation, confirms: bool, pulls: int
) -> None:
    """One that follows a second machine answers with its entries. Homes of the first release never confirm."""
    (federation.folder("alice") / "heads" / "recovered").touch()
    alice = federation.restart("alice")
    taker = SimpleNamespace(pull=AsyncMock(return_value=PullResult(progress=False, complete=True, returned=confirms)))
    recovery = RollbackRecovery(alice, taker, None)  # type: ignore[arg-type]
    for seconds in (0.0, 100.0, 110.0, 1000.0):
        await recovery.tick(seconds)
        maintenance.maintain(alice.writer, federation.clock.wall())
    assert taker.pull.await_count == pulls
