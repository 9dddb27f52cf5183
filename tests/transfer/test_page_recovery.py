"""Lists of chunks that went with a home's database are had back from the other holders."""

import asyncio
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from simulation.loop import VirtualLoop
from support.catalogs import TestFederation, put_versions
from support.memory import tmp_path as tmp_path
from transfer.stepped_homes import Home, Homes

from collective.catalog import datastores, holdings
from collective.catalog.recovery import missing_pages
from collective.core.errors import INTERNAL_ERROR, CollectiveError, Refused, Unreachable
from collective.transfer.api.federation import VERSIONS_PER_CALL
from collective.transfer.content.ticket_client import TIMEOUT_SECONDS, RpcTicketProvider
from collective.transfer.feeds.page_recovery import PageRecovery
from collective.transfer.nodes.chunk_lists import chunks_of_pages
from collective.wire import feed_pb2
from collective.wire.control_pb2 import OpenVersionReply, OpenVersionsReply

ALICE, BOB = "alice.media.collective", "bob.media.collective"


async def no_batches(*_: object) -> list[bytes]:
    """As a holder answers that does not know OpenVersions."""
    raise Refused("unknown method")


@pytest.mark.parametrize("placed", [[ALICE, BOB], [ALICE]], ids=["two copies", "one, and a surplus copy"])
async def test_lists_come_back_also_of_files_that_were_repaired_once(tmp_path: Path, placed: list[str]) -> None:
    """Without its list a file stays on one copy for ever, though its chunks lie on this home's disk. bob's copy counts
    also when it is one too many, and goes in a few days."""
    federation = TestFederation(tmp_path)
    alice, bob = federation.add("alice"), federation.add("bob")
    store = datastores.create_datastore(alice.writer, b"/media", feed_pb2.MEDIA, 2, {}).feed_id
    federation.sync()
    versions = put_versions(alice, store, 3, placed)
    federation.sync()
    layouts = [alice.reader.layout(store, version) for version in versions]
    names = {name for layout in layouts for name in (*layout.pages, *layout.key_pages)}
    holdings.put_pages(bob.writer, {name: page for name in names if (page := alice.reader.page(name)) is not None})
    holdings.hold(bob.writer, store, versions)
    holdings.lose(alice.writer, [(store, versions[0])])
    holdings.hold(alice.writer, store, [versions[0]])  # a disk was replaced, and everything fetched again
    federation.sync()

    alice = federation.restart("alice", {})
    while federation.pull_from("bob", "alice"):
        continue
    federation.sync()
    assert not alice.writer.unverified_feeds()
    assert not any(alice.reader.page(name) for name in names)
    assert [*holdings.versions_lost(alice.writer)] == [(store, versions[0])]

    away = Mock(fetch_pages=AsyncMock(side_effect=Unreachable("bob is off")), first_pages=no_batches)
    await PageRecovery(alice, away).tick(0.0)
    assert away.fetch_pages.await_count == 1, "once a round, however many files wait"
    assert [*holdings.versions_lost(alice.writer)] == [(store, versions[0])]

    class Provider:
        first_pages = no_batches

        async def fetch_pages(self, domain: str, _store: bytes, _version: bytes, names: list[bytes]) -> list[bytes]:
            return [page for name in names if domain == BOB and (page := bob.reader.page(name)) is not None]

    provider: Any = Provider()
    await PageRecovery(alice, provider).tick(0.0)
    assert all(alice.reader.page(name) for name in names)
    federation.close()


async def test_a_file_is_not_called_lost_while_the_backup_of_its_list_may_come(tmp_path: Path) -> None:
    federation = TestFederation(tmp_path)
    alice = federation.add("alice")
    store = datastores.create_datastore(alice.writer, b"/media", feed_pb2.MEDIA, 1, {}).feed_id
    (version,) = put_versions(alice, store, 1, [ALICE])
    alice.database.execute("DELETE FROM pages")
    missing_pages.want_pages(alice.writer)
    nobody: Any = None
    await PageRecovery(alice, nobody).tick(0.0, may_give_up=False)
    assert ([*holdings.versions_lost(alice.writer)], missing_pages.pages_wanted(alice.reader)) == ([], True)
    await PageRecovery(alice, nobody).tick(0.0)
    assert [*holdings.versions_lost(alice.writer)] == [(store, version)]
    federation.close()


def after_a_fire(folder: Path, files_each: int) -> tuple[Homes, Home]:
    """alice has neither pages nor chunks; bob and carol each hold half of her files."""
    homes = Homes(folder, ["alice", "bob", "carol"])
    alice, *friends = homes.running()
    reader = alice.catalog.reader
    store = datastores.create_datastore(alice.catalog.writer, b"/media", feed_pb2.MEDIA, 2, {}).feed_id
    for friend in friends:
        versions = put_versions(alice.catalog, store, files_each, [ALICE, friend.domain])
        homes.sync()
        for layout in (reader.layout(store, version) for version in versions):
            holdings.put_pages(friend.catalog.writer, reader.pages([*layout.pages, *layout.key_pages]))
            friend.disk.chunks.update(chunks_of_pages(list(reader.pages_of(layout))))
        holdings.hold(friend.catalog.writer, store, versions)
    homes.sync()
    alice.catalog.database.execute("DELETE FROM pages")
    missing_pages.want_pages(alice.catalog.writer)
    return homes, alice


def test_lists_take_neither_a_round_trip_nor_a_commit_each(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    homes, alice = after_a_fire(tmp_path, 50)

    async def fetch_pages(*asked: Any) -> list[bytes]:
        await asyncio.sleep(0.04)
        return await alice.fetch_pages(*asked)

    monkeypatch.setattr(holdings, "put_pages", commit := Mock(wraps=holdings.put_pages))
    monkeypatch.setattr("collective.transfer.feeds.page_recovery.VERSIONS_PER_PORTION", 60)
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        monkeypatch.setattr(alice.catalog.clock, "monotonic", now := runner.get_loop().time)
        began = now()
        runner.run(PageRecovery(alice.catalog, Mock(fetch_pages=fetch_pages, first_pages=no_batches)).tick(0.0))
        assert now() - began < 10 * 0.04
    assert commit.call_count < 20
    assert alice.catalog.database.value("SELECT count(*) FROM pages") == 200
    homes.federation.close()


@pytest.mark.long
@pytest.mark.parametrize(("fault", "batches", "alone"), [(None, 4, 0), ("a wrong page", 4, 4), ("late", 2, 68)])
async def test_lists_come_in_batches_and_the_rest_alone(
    tmp_path: Path, fault: str | None, batches: int, alone: int
) -> None:
    homes, alice = after_a_fire(tmp_path, 34)

    async def call(domain: str, method: object, request: Any, seconds: float) -> OpenVersionsReply:
        assert not request.opened, "for the holder's audit log"
        assert len(request.version_ids) <= VERSIONS_PER_CALL
        if fault == "late":
            raise Unreachable("no answer in time")
        first, *others = await alice.first_pages(domain, request.store_id, request.version_ids)
        opened = OpenVersionReply(pages=[b"wrong" if fault else first], key_pages=others)
        return OpenVersionsReply(versions=[opened])

    provider: Any = RpcTicketProvider(Mock(call=(batch := AsyncMock(side_effect=call))))
    provider.fetch_pages = AsyncMock(side_effect=alice.fetch_pages)
    await PageRecovery(alice.catalog, provider).tick(0.0)
    assert (batch.await_count, provider.fetch_pages.await_count) == (batches, alone)
    assert alice.catalog.database.value("SELECT count(*) FROM pages") == 2 * 68
    assert not missing_pages.pages_wanted(alice.catalog.reader)
    homes.federation.close()


@pytest.mark.long
def test_lists_arrive_over_a_line_that_is_too_thin_for_a_batch(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """At 32 kbit/s the late answer to a batch also makes the next call late."""
    homes, alice = after_a_fire(tmp_path, 32)
    busy_until = 0.0

    async def carry(size_bytes: int) -> None:
        nonlocal busy_until
        busy_until = max(busy_until, now()) + size_bytes / 4000
        seconds = busy_until - now() + 0.04
        await asyncio.sleep(min(seconds, TIMEOUT_SECONDS))
        if seconds > TIMEOUT_SECONDS:
            raise Unreachable("no answer in time")

    async def fetch_pages(*asked: Any) -> list[bytes]:
        await carry(200)
        return await alice.fetch_pages(*asked)

    async def first_pages(*asked: Any) -> list[bytes]:
        await carry(900 * len(asked[-1]))
        return await alice.first_pages(*asked)

    recovery = PageRecovery(alice.catalog, Mock(fetch_pages=fetch_pages, first_pages=first_pages))
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        monkeypatch.setattr(alice.catalog.clock, "monotonic", now := runner.get_loop().time)
        for _ in range(2):
            runner.run(recovery.tick(now()))
            runner.run(asyncio.sleep(60))
    assert not missing_pages.pages_wanted(alice.catalog.reader)
    homes.federation.close()


async def test_the_repair_does_not_wait_for_the_lists_of_an_absent_friend(tmp_path: Path) -> None:
    homes, alice = after_a_fire(tmp_path, 2)
    _, bob, carol = homes.running()
    carol.stop()
    await alice.repair.losses.tick(homes.clock.monotonic())
    await alice.work(0)
    assert alice.disk.chunks == bob.disk.chunks
    assert not alice.repair.losses.has_compared()
    carol.start()
    await homes.run(60)
    assert alice.disk.chunks == bob.disk.chunks | carol.disk.chunks
    assert alice.repair.losses.has_compared()
    homes.federation.close()


@pytest.mark.parametrize("error", [Refused("its certificate has ended"), CollectiveError("too many open files")])
async def test_a_holder_that_could_not_look_loses_no_file(tmp_path: Path, error: CollectiveError) -> None:
    _, alice = after_a_fire(tmp_path, 3)
    holders = Mock(fetch_pages=AsyncMock(side_effect=error), first_pages=no_batches)
    await PageRecovery(alice.catalog, holders).tick(0.0)
    assert not [*holdings.versions_lost(alice.catalog.writer)]
    assert missing_pages.pages_wanted(alice.catalog.reader)
    assert holders.fetch_pages.await_count < 6, "not for each version"


async def test_an_error_about_one_version_does_not_keep_back_the_others(tmp_path: Path) -> None:
    homes, alice = after_a_fire(tmp_path, 50)
    bad: list[bytes] = []

    async def fetch_pages(domain: str, store_id: bytes, version_id: bytes, names: list[bytes]) -> list[bytes]:
        if domain == BOB and bad in ([], [version_id]):
            bad[:] = [version_id]
            raise CollectiveError(INTERNAL_ERROR)
        return await alice.fetch_pages(domain, store_id, version_id, names)

    await PageRecovery(alice.catalog, Mock(fetch_pages=fetch_pages, first_pages=no_batches)).tick(0.0)
    assert alice.catalog.database.value("SELECT count(*) FROM pages") == 198
    homes.federation.close()
