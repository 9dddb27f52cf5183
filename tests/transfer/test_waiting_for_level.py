"""How long a program waits for a second home to have what it wrote."""

import asyncio
from pathlib import Path
from typing import Any, cast

from support.catalogs import FEDERATION, TestFederation, a_layout

from collective.catalog import datastores, holdings
from collective.catalog.proofs import place_anew
from collective.catalog.snapshots import create, truncate
from collective.transfer.writes.upload_service import UploadService
from collective.wire import control_pb2, feed_pb2

ALICE, BOB, CAROL = (f"{name}.{FEDERATION}" for name in ("alice", "bob", "carol"))


async def test_nobody_waits_for_homes_that_cannot_answer(tmp_path: Path) -> None:
    """Without a friend, and while all are known to be away, an fsync ends at once. It waits for those who are there,
    and for as long as a user asked for it with `--level`."""
    federation = TestFederation(tmp_path)
    alice = federation.add("alice")
    away: set[str] = set()
    unused = cast(Any, None)
    service = UploadService(alice, unused, unused, unused, away)

    def wait(**more: bool) -> asyncio.Task[control_pb2.AwaitLevelReply]:
        """The clock stands still: who waits for the time to be over waits for ever."""
        request = control_pb2.AwaitLevelRequest(
            store_id=store.feed_id, level="two", timeout_milliseconds=10_000, **more
        )
        return asyncio.create_task(service.await_level(request))

    store = datastores.create_datastore(alice.writer, b"/alone", feed_pb2.BACKUP, 3, {})
    reply = await wait(unless_away=True)
    assert (reply.level, list(reply.holders)) == ("local", [ALICE])
    assert reply.reason == "no other home that is to hold it answers and has room"

    federation.add("bob")
    federation.sync()
    store = datastores.create_datastore(alice.writer, b"/backups", feed_pb2.BACKUP, 3, {})
    away.add(BOB)
    assert (await wait(unless_away=True)).level == "local"
    insisting = wait()
    away.clear()
    waiting = wait(unless_away=True)
    done, _ = await asyncio.wait([insisting, waiting], timeout=0.05)
    assert not done
    federation.sync()
    alice.notifier.notify()
    assert [(await task).level for task in (insisting, waiting)] == ["two", "two"]
    federation.close()


async def test_an_fsync_waits_for_a_host_with_room_to_replace_one_that_is_away(tmp_path: Path) -> None:
    federation = TestFederation(tmp_path)
    alice, _, carol = (federation.add(name) for name in ("alice", "bob", "carol"))
    unused = cast(Any, None)
    service = UploadService(alice, unused, unused, unused, {BOB})
    store_id = datastores.create_datastore(alice.writer, b"/backups", feed_pb2.BACKUP, 2, {}).feed_id
    layout = a_layout(members=[ALICE, BOB])
    alice.writer.append_store(store_id, feed_pb2.StorePublic(layouts=[layout]))
    request = control_pb2.AwaitLevelRequest(
        store_id=store_id, version_id=layout.version_id, level="two", timeout_milliseconds=10_000, unless_away=True
    )

    def offer(free_bytes: int) -> None:
        card = carol.reader.own_member_record()
        carol.writer.publish(feed_pb2.Card(wrapping_key=card.wrapping_key, pledge_bytes=1 << 30, free_bytes=free_bytes))
        federation.sync()

    offer(layout.size_bytes - 1)
    assert (await service.await_level(request)).level == "local"
    offer(1 << 30)
    waiting = asyncio.create_task(service.await_level(request))
    await asyncio.sleep(0)
    assert not waiting.done()
    place_anew(alice.writer, store_id, [feed_pb2.Placement(version_id=layout.version_id, members=[ALICE, CAROL])])
    federation.sync()
    holdings.hold(carol.writer, store_id, [layout.version_id])
    federation.sync()
    alice.notifier.notify()
    assert list((await waiting).holders) == [ALICE, CAROL]
    federation.close()


async def test_one_answer_tells_of_all_versions_that_are_safe(tmp_path: Path) -> None:
    """Up to the first that only one home has: for that one the caller asks again."""
    federation = TestFederation(tmp_path)
    alice, bob = federation.add("alice"), federation.add("bob")
    unused = cast(Any, None)
    service = UploadService(alice, unused, unused, unused)
    store = datastores.create_datastore(alice.writer, b"/backups", feed_pb2.BACKUP, 2, {})
    layouts = [a_layout(members=[ALICE, BOB]) for _ in range(4)]
    alice.writer.append_store(store.feed_id, feed_pb2.StorePublic(layouts=layouts))
    federation.sync()
    ids = [layout.version_id for layout in layouts]
    holdings.hold(bob.writer, store.feed_id, [ids[0], ids[1], ids[3]])
    federation.sync()
    request = control_pb2.AwaitLevelRequest(
        store_id=store.feed_id, version_id=ids[0], more_versions=ids[1:], level="two", timeout_milliseconds=10_000
    )
    reply = await service.await_level(request)
    assert (reply.level, reply.more_reached) == ("two", 1)
    federation.close()


async def test_a_friends_fsync_waits_only_for_an_owner_with_storage(tmp_path: Path) -> None:
    federation = TestFederation(tmp_path)
    alice, bob = federation.add("alice"), federation.add("bob")
    unused = cast(Any, None)
    service = UploadService(bob, unused, unused, unused)
    store_id = datastores.create_datastore(alice.writer, b"/backups", feed_pb2.BACKUP, 2, {}).feed_id
    layout = a_layout(members=[BOB, ALICE])
    alice.writer.append_store(store_id, feed_pb2.StorePublic(layouts=[layout]))
    request = control_pb2.AwaitLevelRequest(
        store_id=store_id, version_id=layout.version_id, level="two", timeout_milliseconds=10_000, unless_away=True
    )
    for nodes in ([], [feed_pb2.NodeCard(address=f"node-01@{ALICE}")]):
        alice.writer.publish(feed_pb2.Card(wrapping_key=alice.reader.own_member_record().wrapping_key, nodes=nodes))
        federation.sync()
        waiting = asyncio.create_task(service.await_level(request))
        await asyncio.sleep(0)
        assert waiting.cancel() == bool(nodes)
        await asyncio.wait([waiting])
    federation.close()


async def test_a_copy_on_a_dead_disk_is_no_second_copy(tmp_path: Path) -> None:
    """`put --move` of files that are stored already would remove their sources."""
    federation = TestFederation(tmp_path)
    alice, bob, carol = map(federation.add, ("alice", "bob", "carol"))
    service = UploadService(alice, None, None, None)
    store_id = datastores.create_datastore(alice.writer, b"/backups", feed_pb2.BACKUP, 2, {}).feed_id
    layouts = [a_layout(members=[ALICE, host.own_domain]) for host in (bob, carol)]
    alice.writer.append_store(store_id, feed_pb2.StorePublic(layouts=layouts))
    federation.sync()
    at_bob, at_carol = (layout.version_id for layout in layouts)
    holdings.hold(bob.writer, store_id, [at_bob])
    holdings.hold(carol.writer, store_id, [at_carol])
    record = bob.reader.own_member_record()
    del record.nodes[:]
    record.nodes.add(address=f"node-01@{BOB}", silent=True)
    bob.writer.publish(record)
    federation.sync()
    request = control_pb2.AwaitLevelRequest(
        store_id=store_id,
        version_id=at_carol,
        more_versions=[at_bob],
        level="two",
        timeout_milliseconds=10_000,
        unless_away=True,
    )
    reply = await service.await_level(request)
    assert (reply.level, reply.more_reached) == ("two", 0)
    request.version_id = at_bob
    reply = await service.await_level(request)
    assert (reply.level, reply.holders) == ("local", [ALICE])
    assert f"the copy at {BOB} cannot be read" in reply.reason
    federation.close()


async def test_level_two_needs_a_copy_of_the_snapshot_of_a_truncated_feed(tmp_path: Path) -> None:
    federation = TestFederation(tmp_path)
    alice, bob = federation.add("alice"), federation.add("bob")
    unused = cast(Any, None)
    service = UploadService(alice, unused, unused, unused, set())
    store_id = datastores.create_datastore(alice.writer, b"/backups", feed_pb2.BACKUP, 2, {}).feed_id
    base, layouts = create.fold(alice.writer, store_id), [a_layout(members=[ALICE, BOB]) for _ in range(2)]
    create.point_to(alice.writer, store_id, base, *layouts)
    federation.sync()
    truncate.drop_entries(alice.writer, store_id, base.seq)
    request = control_pb2.AwaitLevelRequest(store_id=store_id, level="two", timeout_milliseconds=9, unless_away=True)
    reply = await service.await_level(request)
    assert (reply.level, "snapshot" in reply.reason) == ("local", True)
    holdings.hold(bob.writer, store_id, [layout.version_id for layout in layouts])
    federation.sync()
    assert (await service.await_level(request)).level == "two"
    record = bob.reader.own_member_record()
    record.nodes.add(address=f"node-01@{BOB}", silent=True)
    bob.writer.publish(record)
    federation.sync()
    assert (await service.await_level(request)).level == "local"
    federation.close()
