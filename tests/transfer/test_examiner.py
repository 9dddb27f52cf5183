"""What another home states to hold counts once it has shown it, in the owner's catalogue and in where copies go."""

from collections.abc import Iterator
from dataclasses import replace
from itertools import chain, repeat
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, patch

import pytest
from support.catalogs import TestFederation, check_copies, put_versions
from support.memory import tmp_path as tmp_path

from collective.catalog import datastores, holdings
from collective.catalog.proofs import failed_members, unproven_members
from collective.chunks import encrypt_chunk, page_name
from collective.core.errors import Corrupt, NotFound
from collective.core.layout import ChunkReference, encode_page
from collective.transfer.replicas import examiner
from collective.transfer.replicas.examiner import Examiner
from collective.transfer.replicas.questions import DAY_SECONDS, Challenge, ChallengeResult
from collective.transfer.replicas.rebalancing import Rebalancer
from collective.wire import control_pb2, feed_pb2

ALICE, BOB, CAROL = (f"{name}.media.collective" for name in ("alice", "bob", "carol"))


class AliceAsks(Examiner):
    """Over a line that is always there. `there`: what each home has, whatever it says."""

    there: dict[str, set[bytes]]
    lacking: set[bytes]  # what was asked for in vain
    questions = 0

    async def _ask(self, domain: str, question: Challenge) -> ChallengeResult:
        self.questions += 1
        if question.version[1] in self.there[domain]:
            return ChallengeResult.SHOWN
        self.lacking.add(question.version[1])
        return ChallengeResult.MISSING

    async def rounds(self, seconds: float) -> None:
        """Let it ask until it rests, then time pass."""
        await self.tick(self.catalog.clock.monotonic())
        while self._busy:
            await next(iter(self._busy.values()))
        self.catalog.clock.advance(seconds)  # type: ignore[attr-defined]  # of a test


class World:
    def __init__(self, folder: Path) -> None:
        self.federation = TestFederation(folder)
        self.alice, self.bob, self.carol = (self.federation.add(name) for name in ("alice", "bob", "carol"))
        self.store = datastores.create_datastore(self.alice.writer, b"/media", feed_pb2.MEDIA, 2, {}).feed_id
        nothing: Any = None

        async def opened(other: str, *version: bytes) -> control_pb2.OpenVersionReply:
            return control_pb2.OpenVersionReply()

        provider: Any = SimpleNamespace(open=opened)
        self.asks = AliceAsks(
            self.alice,
            provider,
            nothing,
            lambda: {BOB, CAROL},
            lambda member, layout: False,
            DAY_SECONDS,
            Random(1),
        )
        self.asks.there, self.asks.lacking = {BOB: set(), CAROL: set()}, set()

    async def write(self, change: Any) -> Any:
        return change()

    def bob_states(self, count: int) -> list[bytes]:
        versions = put_versions(self.alice, self.store, count, [ALICE, BOB])
        self.federation.sync()
        holdings.hold(self.bob.writer, self.store, versions)
        self.federation.sync()
        return versions

    def holders(self, version: bytes) -> list[str]:
        check_copies(self.alice)
        return self.alice.reader.holders(self.store, version)


@pytest.fixture
def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[World]:
    monkeypatch.setattr(examiner, "REST_SECONDS", 0.0)
    made = World(tmp_path)
    yield made
    made.federation.close()


async def test_a_new_copy_counts_once_it_was_shown(world: World) -> None:
    """Until then the others still know bob as somebody to ask last; other homes take his word."""
    await world.asks.rounds(1)
    shown, lacking = world.bob_states(2)
    world.asks.there[BOB] = {shown}
    assert world.holders(shown) == world.holders(lacking) == [ALICE]
    assert world.alice.reader.partial_holders(world.store, shown) == [BOB]
    assert world.carol.reader.holders(world.store, shown) == [ALICE, BOB]
    await world.asks.rounds(1)
    assert world.holders(shown) == [ALICE, BOB]
    assert world.holders(lacking) == [ALICE]
    again = Rebalancer(world.alice, lambda store, *_: [ALICE, BOB, CAROL][: store.replicas])
    assert not await again.tick(0.0)
    await world.asks.rounds(5)
    assert await again.tick(70.0), "it was asked for twice"
    assert world.alice.reader.placed_members(world.store, lacking) == [ALICE, CAROL]
    assert world.alice.reader.placed_members(world.store, shown) == [ALICE, BOB]
    assert unproven_members(world.alice.writer) == {BOB}
    await world.asks.rounds(DAY_SECONDS)
    await world.asks.rounds(1)
    assert not unproven_members(world.alice.writer), "what is not placed there is forgotten"
    assert not world.asks._pauses


async def test_a_copy_that_is_lost_before_it_was_shown_is_sent_again_at_once(world: World) -> None:
    """The sender has passed its place in the list."""
    await world.asks.rounds(1)
    (version,) = world.bob_states(1)
    _, passed = holdings.missing_copies(world.alice.writer, BOB, world.store, 0, 10)
    holdings.lose(world.bob.writer, [(world.store, version)])
    world.federation.sync()
    found, _ = holdings.missing_copies(world.alice.writer, BOB, world.store, passed, 10)
    assert [copy.version_id for copy in found] == [version]
    assert world.holders(version) == [ALICE]


async def test_many_new_copies_cost_few_questions_while_all_are_shown(world: World) -> None:
    await world.asks.rounds(1)
    versions = world.bob_states(60)
    world.asks.there[BOB] = set(versions)
    await world.asks.rounds(1)
    assert all(world.holders(version) == [ALICE, BOB] for version in versions)
    assert world.asks.questions <= 20
    more = world.bob_states(60)
    world.asks.there[BOB] |= set(more[::2])
    await world.asks.rounds(1)
    assert [world.holders(version) == [ALICE, BOB] for version in more] == [True, False] * 30


@pytest.mark.parametrize("is_honest", [True, False])
@pytest.mark.long
async def test_a_home_that_lost_its_files_is_found_out_within_a_day(world: World, is_honest: bool) -> None:
    """It goes on stating all of them, or all but those that it was asked for. They are made at another home, and count
    again when they are back."""
    await world.asks.rounds(1)
    versions = world.bob_states(200)
    world.asks.there[BOB] = set(versions)
    await world.asks.rounds(1)
    assert all(world.holders(version) == [ALICE, BOB] for version in versions)
    world.asks.there[BOB].clear()
    for _ in range(50):
        await world.asks.rounds(1)
        if is_honest and (asked := world.asks.lacking):  # it states what it found to be lost, and is sent that again
            holdings.lose(world.bob.writer, [(world.store, version) for version in asked])
            world.federation.sync()
            world.asks.there[BOB] |= asked
            holdings.hold(world.bob.writer, world.store, asked)
            world.federation.sync()
            asked.clear()
        await world.asks.rounds(1800)
    assert failed_members(world.alice.writer) == {BOB}
    gone = failed_members(world.alice.writer)
    again = Rebalancer(world.alice, lambda store, *_: [ALICE, BOB, CAROL][: store.replicas], gone=lambda: gone)
    assert await again.tick(0.0)
    assert all(CAROL in world.alice.reader.placed_members(world.store, version) for version in versions)
    world.asks.there[BOB] = set(versions)
    for _ in range(3):
        await world.asks.rounds(DAY_SECONDS)
    assert not failed_members(world.alice.writer)


def both_state(world: World, count: int) -> list[bytes]:
    """New files at bob's and carol's homes, which show each segment."""
    versions = put_versions(world.alice, world.store, count, [ALICE, BOB, CAROL])
    world.federation.sync()
    for home in (world.bob, world.carol):
        holdings.hold(home.writer, world.store, versions)
        world.asks.there[home.own_domain] |= set(versions)
    world.federation.sync()
    return versions


class Tickets:
    """Those that bob has, at one other home."""

    def __init__(self, world: World, at: str) -> None:
        self.layouts = set[bytes]()
        self._reader = world.alice.reader

        async def opened(other: str, *version: bytes) -> control_pb2.OpenVersionReply:
            has_one = other == at and self.of(*version) in self.layouts
            return control_pb2.OpenVersionReply(readers=[BOB] if has_one else [])

        world.asks.provider = SimpleNamespace(open=opened)  # type: ignore[assignment]
        world.asks.has_ticket_here = lambda member, layout: (member, at) == (BOB, ALICE) and layout in self.layouts

    def of(self, *version: bytes) -> bytes:
        return self._reader.layout(*version).layout_hash


@pytest.mark.parametrize("at", [ALICE, CAROL])
@pytest.mark.parametrize("count", [3, 40])
async def test_who_fetches_for_each_question_what_he_is_asked_for_is_never_counted(
    world: World, at: str, count: int
) -> None:
    """bob keeps nothing, and shows every segment."""
    tickets = Tickets(world, at)
    shows = world.asks._ask

    async def fetches(domain: str, question: Challenge) -> ChallengeResult:
        if domain == BOB:
            tickets.layouts.add(tickets.of(*question.version))
        return await shows(domain, question)

    world.asks._ask = fetches  # type: ignore[method-assign]
    await world.asks.rounds(1)
    versions = both_state(world, count)
    for _ in range(12):
        await world.asks.rounds(700)
        tickets.layouts.clear()  # they have ended
        assert all(world.holders(version) == [ALICE, CAROL] for version in versions)
    assert world.asks.questions < 12 * count
    assert failed_members(world.alice.writer) == ({BOB} if count > 16 else set())


async def test_a_new_file_that_is_being_read_at_a_friends_home_counts_at_once_there(world: World) -> None:
    """His media server reads it from alice's home before his own has it."""
    tickets = Tickets(world, ALICE)
    await world.asks.rounds(1)
    versions = both_state(world, 3)
    tickets.layouts |= {tickets.of(world.store, version) for version in versions}
    await world.asks.rounds(1)
    assert all(world.holders(version) == [ALICE, BOB, CAROL] for version in versions)


async def test_a_copy_that_was_long_missing_counts_soon_after_it_was_made_again(world: World) -> None:
    """bob's home fetched it from alice's, with a ticket that ends after ten minutes."""
    tickets = Tickets(world, ALICE)
    await world.asks.rounds(1)
    (version,) = world.bob_states(1)
    for _ in range(100):
        await world.asks.rounds(700)
    world.asks.there[BOB] = {version}
    tickets.layouts.add(tickets.of(world.store, version))
    await world.asks.rounds(700)
    assert world.holders(version) == [ALICE], "he may have it for the answer alone"
    tickets.layouts.clear()
    await world.asks.rounds(1)
    assert world.holders(version) == [ALICE, BOB]


@pytest.mark.parametrize("at", [ALICE, CAROL])
async def test_who_has_tickets_for_all_that_he_is_asked_for_fails_the_first_day(world: World, at: str) -> None:
    """bob fetched them before he was asked."""
    tickets = Tickets(world, at)
    await world.asks.rounds(1)
    versions = both_state(world, 60)
    tickets.layouts |= {tickets.of(world.store, version) for version in versions}
    for _ in range(2):
        await world.asks.rounds(DAY_SECONDS)
    await world.asks.rounds(1)
    assert failed_members(world.alice.writer) == {BOB}


async def test_nobody_is_asked_for_what_was_released_since_the_questions_were_drawn(world: World) -> None:
    """bob's node is silent for a while, and he deletes meanwhile what alice gave up."""
    await world.asks.rounds(1)
    versions = world.bob_states(5)
    world.asks.there[BOB] = set(versions)
    await world.asks.rounds(DAY_SECONDS)
    with patch.object(world.asks, "_ask", AsyncMock(return_value=ChallengeResult.SILENCE)):
        await world.asks.rounds(1800)
    world.alice.writer.append_store(
        world.store, feed_pb2.StorePublic(releases=[feed_pb2.Release(version_id=one) for one in versions])
    )
    world.asks.there[BOB].clear()
    for _ in range(3):
        await world.asks.rounds(1800)
    assert not world.asks.lacking
    assert not failed_members(world.alice.writer)


async def test_a_copy_that_was_stated_before_it_was_placed_counts_once_it_was_shown(world: World) -> None:
    """As a pinned one is, or one that was missing and went to another home."""
    await world.asks.rounds(1)
    shown, lacking = put_versions(world.alice, world.store, 2, [ALICE])
    world.federation.sync()
    holdings.hold(world.bob.writer, world.store, [shown, lacking])
    world.federation.sync()
    world.asks.there[BOB] = {shown}
    assert await Rebalancer(world.alice, lambda *_: [ALICE, BOB]).tick(0.0)
    assert world.holders(lacking) == [ALICE]
    await world.asks.rounds(1)
    assert (world.holders(shown), world.holders(lacking)) == ([ALICE, BOB], [ALICE])


async def test_a_version_without_bytes_has_nothing_to_show(world: World) -> None:
    """Any member that may write can commit one; the other new copies at its holder are asked for with it."""
    await world.asks.rounds(1)
    empty = feed_pb2.Layout(version_id=bytes(16), chunk_size_bytes=8 << 20, members=[ALICE, BOB])
    world.alice.writer.append_store(world.store, feed_pb2.StorePublic(layouts=[empty]))
    world.federation.sync()
    holdings.hold(world.bob.writer, world.store, [empty.version_id])
    world.federation.sync()
    with patch.object(AliceAsks, "_ask", Examiner._ask):
        await world.asks.rounds(1)
    assert world.holders(empty.version_id) == [ALICE, BOB]


@pytest.mark.parametrize("off", [ALICE, BOB])
@pytest.mark.parametrize("answers_once", [False, True])
async def test_silence_adds_up_over_days_with_a_home_that_is_off_at_night(
    world: World, off: str, answers_once: bool
) -> None:
    """bob's home answers calls and gives no bytes, ten hours a day. The nights do not count; an answer begins anew."""
    await world.asks.rounds(1)
    world.asks.there[BOB] = set(world.bob_states(5))
    await world.asks.rounds(DAY_SECONDS)
    ask = AsyncMock(return_value=ChallengeResult.SILENCE)
    with patch.object(AliceAsks, "_ask", ask):
        for day in range(3):
            assert not failed_members(world.alice.writer)
            if answers_once and day == 1:
                ask.side_effect = chain([ChallengeResult.SHOWN], repeat(ChallengeResult.SILENCE))
            for _ in range(10):
                await world.asks.rounds(3600)
            with patch.object(world.asks, "present", set if off == BOB else world.asks.present):
                await world.asks.rounds(14 * 3600)
            if off == ALICE:
                world.asks = replace(world.asks, _silences={}, _examinations={}, _pauses={})
    assert failed_members(world.alice.writer) == (set() if answers_once else {BOB})


@pytest.mark.parametrize("is_its_list", [True, False])
async def test_a_list_of_chunks_that_the_owner_lacks_is_fetched_from_the_holder(
    world: World, is_its_list: bool
) -> None:
    """After the loss of its database a home gets back only the lists of what it holds itself."""
    await world.asks.rounds(1)
    chunk = encrypt_chunk(bytes(32), bytes(5000))
    page = encode_page([ChunkReference(chunk.id, 5000)])
    name = page_name(page if is_its_list else b"another")
    layout = feed_pb2.Layout(
        version_id=bytes(16), size_bytes=5000, chunk_size_bytes=8 << 20, pages=[name], members=[ALICE, BOB]
    )
    world.alice.writer.append_store(world.store, feed_pb2.StorePublic(layouts=[layout]))
    world.federation.sync()
    holdings.hold(world.bob.writer, world.store, [layout.version_id])
    world.federation.sync()

    async def read(*asked: Any, hashes: bool, salvage: bool) -> tuple[int, int]:
        answer = chunk.hashes + chunk.encrypted
        asked[-1][: len(answer)] = answer
        return len(chunk.hashes), len(answer)

    world.asks.provider.fetch_pages = AsyncMock(return_value=[page])
    with patch.object(AliceAsks, "_ask", Examiner._ask), patch.object(examiner.Holder, "read", read):
        for _ in range(3):
            await world.asks.rounds(DAY_SECONDS)
            assert not failed_members(world.alice.writer)
    assert world.holders(layout.version_id) == ([ALICE, BOB] if is_its_list else [ALICE])


async def test_versions_that_no_home_takes_leave_time_for_other_work(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("collective.transfer.replicas.rebalancing.PLACED_AT_ONCE", 2)
    put_versions(world.alice, world.store, 5, [ALICE])
    tried = 0

    def choose_slowly(*about: object) -> list[str]:
        nonlocal tried
        tried += 1
        world.federation.clock.advance(1)
        return [ALICE]

    again = Rebalancer(world.alice, choose_slowly)
    for now, expected in [(0, 2), (4, 4), (8, 5), (70, 5), (300, 7)]:
        assert not await again.tick(now)
        assert tried == expected


async def test_a_long_search_that_finds_nothing_to_ask_is_not_repeated_at_once(world: World) -> None:
    await world.asks.rounds(1)
    world.bob_states(1)

    def search_slowly(*about: object) -> list[object]:
        world.federation.clock.advance(1)
        return []

    with patch("collective.catalog.proofs.unproven_copies", side_effect=search_slowly) as search:
        for searches in (1, 1, 1, 2):
            await world.asks.rounds(4)
            assert search.call_count == searches


@pytest.mark.parametrize(("error", "checks"), [(Corrupt("wrong bytes"), 1), (NotFound("no such chunk"), 0)])
async def test_a_member_is_told_of_its_rotten_chunk(world: World, error: Exception, checks: int) -> None:
    """Else it keeps stating the copy until its monthly check, and with two homes no other can take it."""
    holder = AsyncMock(read_verified=AsyncMock(side_effect=error), check=AsyncMock(side_effect=Corrupt("set aside")))
    with patch.object(world.asks, "_segment_at", AsyncMock(return_value=(0, b"page", b"id", 3))):
        assert await world.asks._read(holder, Challenge((world.store, b"v"), 0.5)) is ChallengeResult.MISSING
    assert holder.check.await_count == checks
