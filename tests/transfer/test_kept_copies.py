"""What is pinned comes to this home, also when the homes that have it are away at first."""

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock, Mock

import pytest
from support.catalogs import TestFederation, put, put_versions
from support.memory import tmp_path as tmp_path

from collective.catalog import datastores, holdings
from collective.catalog.retention.pins import pin, unpin
from collective.catalog.retention.popular import popular_files
from collective.chunks import page_name
from collective.core.errors import Unreachable
from collective.core.layout import ChunkReference
from collective.core.tasks import end_all
from collective.daemon.coordinator.background import periodically
from collective.transfer.api.pins import PinService
from collective.transfer.feeds.page_recovery import PageRecovery
from collective.transfer.replicas import kept_copies
from collective.transfer.replicas.chunk_repair import ChunkRepair
from collective.transfer.replicas.kept_copies import PAUSE_SECONDS, KeptCopies, PopularCopies
from collective.wire import control_pb2, feed_pb2, lane_pb2


async def test_a_pinned_file_is_fetched_when_a_home_that_has_it_is_back(tmp_path: Path) -> None:
    """Then nothing is looked for until something changes, as a new file below the pin."""
    federation = TestFederation(tmp_path)
    alice, bob = federation.add("alice"), federation.add("bob")
    store = datastores.create_datastore(alice.writer, b"/media", feed_pb2.MEDIA, 1, {}).feed_id
    datastores.grant(alice.writer, b"/media", [feed_pb2.READ], "bob@media.collective")
    (first,) = put_versions(alice, store, 1, [alice.own_domain])
    federation.sync()
    pin(bob.writer, bob.reader.tree.resolve(b"/media", alice.own_domain))
    tried: list[bytes] = []
    is_away = True

    class Repair:
        async def fetch(self, version: tuple[bytes, bytes], needing: object) -> int:
            tried.append(version[1])
            if is_away:
                raise Unreachable("alice is away")
            return 0

    async def fetch_pages(store_id: bytes, version_id: bytes, names: list[bytes], absent: set[str]) -> bool:
        return True

    kept = KeptCopies(bob, cast(ChunkRepair, cast(Any, Repair())), fetch_pages)
    start = federation.clock.monotonic()
    for _ in range(2):
        await kept.tick(start)
    assert tried == [first]
    assert kept.reasons == {first: "alice is away"}
    is_away = False
    for _ in range(3):
        await kept.tick(start + 2 * PAUSE_SECONDS)
    assert tried == [first, first]
    assert not kept.reasons
    (second,) = put_versions(alice, store, 1, [alice.own_domain])
    federation.sync()
    await kept.tick(start + 2 * PAUSE_SECONDS)
    assert tried == [first, first, second]
    assert bob.own_domain in bob.reader.holders(store, second)
    several = put_versions(alice, store, 5, [alice.own_domain])
    federation.sync()
    before = bob.reader.head(bob.writer.own_member_feed()).seq
    await kept.tick(start + 2 * PAUSE_SECONDS)
    assert all(bob.own_domain in bob.reader.holders(store, version) for version in several)
    assert bob.reader.head(bob.writer.own_member_feed()).seq == before + 1, "small files share an entry"
    federation.close()


async def test_a_film_seen_on_two_days_is_fetched_while_a_fifth_is_free(tmp_path: Path) -> None:
    federation = TestFederation(tmp_path)
    alice, bob = federation.add("alice"), federation.add("bob")
    store = datastores.create_datastore(alice.writer, b"/media", feed_pb2.MEDIA, 1, {}).feed_id
    datastores.grant(alice.writer, b"/media", [feed_pb2.READ], "bob@media.collective")
    seen, _ = put_versions(alice, store, 2, [alice.own_domain], size_bytes=5000)
    federation.sync()
    fetched: list[bytes] = []
    wanted, day = [True], [0]
    status = lane_pb2.NodeStatusReply(free_bytes=9999, capacity_bytes=25_000)

    class Repair:
        async def fetch(self, version: tuple[bytes, bytes], needing: object) -> int:
            fetched.append(version[1])
            return 0

    class Nodes:
        def all(self) -> list[Any]:
            return [SimpleNamespace(writable_status=status)]

        async def refresh(self) -> None: ...

    class Days:
        def wall(self) -> float:
            return 1_790_000_000.0 + day[0] * 86_400

        def monotonic(self) -> float:
            return 0.0

    async def fetch_pages(store_id: bytes, version_id: bytes, names: list[bytes], absent: set[str]) -> bool:
        return True

    bob.clock = cast(Any, Days())
    kept = KeptCopies(bob, cast(Any, Repair()), fetch_pages)
    copies = PopularCopies(bob, cast(Any, Nodes()), kept, lambda store: wanted[0])
    for day[0] in range(2):
        copies.note_read([seen])
        await copies.tick()
    assert not fetched, "less than a fifth would be left"
    status.free_bytes = 10_000
    for _ in range(2):
        await copies.tick()
    assert fetched == [seen]
    assert [file.is_here for file in popular_files(bob.writer)] == [True]
    wanted[0] = False
    await copies.tick()
    assert not popular_files(bob.writer)
    federation.close()


async def test_many_pinned_files_that_cannot_be_had_are_throttled_and_logged_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    federation = TestFederation(tmp_path)
    alice = federation.add("alice")
    store = datastores.create_datastore(alice.writer, b"/media", feed_pb2.MEDIA, 1, {}).feed_id
    versions = put_versions(alice, store, 100, [alice.own_domain])
    pin(alice.writer, alice.reader.tree.resolve(b"/media"))

    def search_slowly(*about: object) -> list[tuple[bytes, int]]:
        federation.clock.advance(1)
        return [(version, 5000) for version in versions]

    search, fetch = Mock(side_effect=search_slowly), AsyncMock(side_effect=Unreachable("bob is away"))
    monkeypatch.setattr(kept_copies, "missing_versions", search)
    monkeypatch.setattr(kept_copies, "RETRIES_PER_SECOND", 1)
    alice.observer = log = Mock()
    kept, start = KeptCopies(alice, Mock(fetch=fetch), AsyncMock()), federation.clock.monotonic()
    for seconds, searches, fetches in [(0, 1, 100), (8, 1, 100), (71.5, 2, 170)]:
        await kept.tick(start + seconds)
        assert (search.call_count, fetch.call_count) == (searches, fetches)
    assert log.event.call_count == 1
    federation.close()


@pytest.mark.parametrize(("is_present", "failures"), [(True, 1), (False, 5)])
async def test_a_late_answer_fails_other_files_only_if_their_holder_is_away(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_present: bool, failures: int
) -> None:
    federation = TestFederation(tmp_path)
    alice, bob = federation.add("alice"), federation.add("bob")
    store = datastores.create_datastore(alice.writer, b"/media", feed_pb2.MEDIA, 1, {}).feed_id
    datastores.grant(alice.writer, b"/media", [feed_pb2.READ], "bob@media.collective")
    versions = put_versions(alice, store, 5, [alice.own_domain])
    federation.sync()
    monkeypatch.setattr(kept_copies, "missing_pages", lambda *version: [page_name(b"page")])
    provider = Mock(fetch_pages=AsyncMock(side_effect=[Unreachable("it is late"), *[[b"page"]] * 4]))
    repair = Mock(fetch=AsyncMock(return_value=0), present={alice.own_domain} if is_present else set())
    kept = KeptCopies(bob, repair, PageRecovery(bob, provider).fetch)
    await kept.fetch(store, [(version, 5000) for version in versions])
    assert len(kept.reasons) == failures
    federation.close()


async def test_a_whole_pin_is_searched_again_after_a_loss_and_not_for_other_datastores(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    federation = TestFederation(tmp_path)
    alice, bob = federation.add("alice"), federation.add("bob")
    store = datastores.create_datastore(alice.writer, b"/media", feed_pb2.MEDIA, 1, {}).feed_id
    datastores.grant(alice.writer, b"/media", [feed_pb2.READ], "bob@media.collective")
    (version,) = put_versions(alice, store, 1, [alice.own_domain])
    federation.sync()
    pin(bob.writer, bob.reader.tree.resolve(b"/media", alice.own_domain))
    holdings.hold(bob.writer, store, [version, other := bytes(len(version))])
    holdings.lose(bob.writer, [(store, other)])
    monkeypatch.setattr(kept_copies, "missing_versions", search := Mock(wraps=kept_copies.missing_versions))
    kept = KeptCopies(bob, Mock(fetch=AsyncMock(return_value=0)), AsyncMock())
    await kept.tick(1.0)
    datastores.create_datastore(bob.writer, b"/other", feed_pb2.MEDIA, 1, {})
    await kept.tick(2.0)
    assert search.call_count == 1
    holdings.lose(bob.writer, [(store, version)])
    holdings.hold(bob.writer, store, [other])  # so as many are lost as before
    await kept.tick(3.0)
    assert bob.own_domain in bob.reader.holders(store, version)
    federation.close()


async def test_a_pin_begins_a_round_at_once(tmp_path: Path) -> None:
    federation = TestFederation(tmp_path)
    alice = federation.add("alice")
    datastores.create_datastore(alice.writer, b"/media", feed_pb2.MEDIA, 1, {})
    kept, rounds = KeptCopies(alice, Mock(), Mock()), asyncio.Queue()
    job = asyncio.create_task(periodically(alice, "pins", rounds.put, 3600, kept.pins_changed))
    await PinService(alice, kept).pin(Mock(), control_pb2.PinRequest(path=b"/media"))
    await asyncio.wait_for(rounds.get(), 10)
    await end_all([job])
    assert rounds.empty()
    federation.close()


async def test_a_smaller_pin_and_an_unpin_interrupt_a_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    federation = TestFederation(tmp_path)
    alice, bob = federation.add("alice"), federation.add("bob")
    versions = []
    for path, size_bytes in ((b"/large", 9000), (b"/small", 5000)):
        store = datastores.create_datastore(alice.writer, path, feed_pb2.MEDIA, 1, {}).feed_id
        datastores.grant(alice.writer, path, [feed_pb2.READ], "bob@media.collective")
        versions += put_versions(alice, store, 1, [alice.own_domain], size_bytes=size_bytes)
        federation.sync()
    large, small = (bob.reader.tree.resolve(path, alice.own_domain) for path in (b"/large", b"/small"))
    changes, begun = iter([(pin, small), (unpin, small), (unpin, large)]), []

    async def fetch_for_ever(version: tuple[bytes, bytes], needing: object) -> int:
        begun.append(versions.index(version[1]))
        change, node = next(changes)
        change(bob.writer, node)
        await asyncio.Event().wait()

    monkeypatch.setattr(kept_copies, "PINS_SECONDS", 0.001)
    pin(bob.writer, large)
    kept = KeptCopies(bob, Mock(fetch=fetch_for_ever), AsyncMock())
    for _ in range(4):
        await kept.tick(1.0)
    assert begun == [0, 1, 0]
    federation.close()


@pytest.mark.parametrize("paper_fails", [False, True])
async def test_a_new_pinned_file_and_a_large_pin_do_not_hold_up_each_other(tmp_path: Path, paper_fails: bool) -> None:
    federation = TestFederation(tmp_path)
    alice, bob = federation.add("alice"), federation.add("bob")
    stores, order = [], []
    for path in (b"/films", b"/papers"):
        stores.append(datastores.create_datastore(alice.writer, path, feed_pb2.MEDIA, 1, {}).feed_id)
        datastores.grant(alice.writer, path, [feed_pb2.READ], "bob@media.collective")
        federation.sync()
        pin(bob.writer, bob.reader.tree.resolve(path, alice.own_domain))
    films, papers = stores
    put_versions(alice, films, 4, [alice.own_domain], chunks=[ChunkReference(bytes(range(32)), 8 << 20)] * 5)
    federation.sync()

    async def fetch(version: tuple[bytes, bytes], needing: object) -> int:
        if not order:
            put_versions(alice, papers, 1, [alice.own_domain])
            federation.sync()
        order.append(version[0])
        federation.clock.advance(600)
        if paper_fails and version[0] == papers:
            raise Unreachable("no answer")
        return 0

    kept = KeptCopies(bob, SimpleNamespace(fetch=fetch), AsyncMock(return_value=True))
    kept.pins_changed.set()
    while kept.pins_changed.is_set():
        kept.pins_changed.clear()
        await kept.tick(federation.clock.monotonic())
    assert order == [films, papers, films, films, films]
    federation.close()


async def test_a_pin_counts_small_files_too(tmp_path: Path) -> None:
    federation = TestFederation(tmp_path)
    alice = federation.add("alice")
    store = datastores.create_datastore(alice.writer, b"/media", feed_pb2.MEDIA, 1, {})
    put_versions(alice, store.feed_id, 1, [alice.own_domain], 5000)
    put(alice, b"/media/notes/list", b"milk")
    put(alice, b"/media/notes/empty", b"")
    service = PinService(alice, KeptCopies(alice, Mock(), Mock()))
    (pin,) = (await service.pin(Mock(), control_pb2.PinRequest(path=b"/media"))).pins
    assert (pin.files, pin.size_bytes, pin.missing_files) == (3, 5004, 0)
    federation.close()
