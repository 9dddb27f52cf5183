"""Directory leases at their holder: used only while they hold, given up at once, never believed longer."""

import asyncio
from math import inf

import pytest

from collective.core.errors import Unreachable
from collective.mount.changes.leases import PATIENCE_SECONDS, Leases
from collective.mount.coordinator_interface import LeaseGrant

STORE = b"s" * 32
KEY = (STORE, 7)
OTHER = (STORE, 8)


class Source:
    """A coordinator in memory: `answers` are given in order, then always the last; `gate` holds them back."""

    def __init__(self) -> None:
        self.session = 1
        self.valid_until = 100.0
        self.answers: list[LeaseGrant | Exception | None] = [LeaseGrant()]
        self.asked: list[tuple[bytes, int]] = []
        self.gate = asyncio.Event()
        self.gate.set()

    def leases_valid_until(self) -> float:
        return self.valid_until

    async def lease_directory(self, store_id: bytes, inode: int) -> LeaseGrant | None:
        self.asked.append((store_id, inode))
        await self.gate.wait()
        answer = self.answers.pop(0) if len(self.answers) > 1 else self.answers[0]
        if isinstance(answer, Exception):
            raise answer
        return answer


class Clock:
    """Moves when somebody sleeps."""

    def __init__(self) -> None:
        self.now = 0.0

    def __call__(self) -> float:
        return self.now

    async def sleep(self, seconds: float) -> None:
        self.now += seconds
        await asyncio.sleep(0)


@pytest.fixture
async def source() -> Source:
    return Source()


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def settled() -> list[tuple[bytes, int]]:
    return []


@pytest.fixture
def leases(source: Source, clock: Clock, settled: list[tuple[bytes, int]]) -> Leases:
    async def settle(store_id: bytes, inode: int) -> None:
        settled.append((store_id, inode))

    return Leases(source, settle, clock, clock.sleep)


async def test_all_are_held_at_one_moment(leases: Leases, source: Source) -> None:
    assert not leases.holds((KEY,))
    assert await leases.acquire((KEY, OTHER))
    assert leases.holds((KEY, OTHER))
    assert source.asked == [KEY, OTHER]
    assert await leases.acquire((KEY,))
    assert len(source.asked) == 2, "a held lease is not asked for again"


async def test_a_lease_ends_with_its_session_and_with_the_renewals(
    leases: Leases, source: Source, clock: Clock
) -> None:
    await leases.acquire((KEY,))
    clock.now = 99.9
    assert leases.holds((KEY,))
    clock.now = 100.0
    assert not leases.holds((KEY,)), "nobody renewed"
    source.valid_until = 200.0
    assert leases.holds((KEY,)), "the same session renewed in time for its coordinator"
    source.session = 2
    assert not leases.holds((KEY,))
    source.session = 1
    assert not leases.holds((KEY,)), "a voided lease does not come back"


async def test_a_recall_stops_at_once_and_waits_for_what_was_changed(
    leases: Leases, source: Source, settled: list[tuple[bytes, int]]
) -> None:
    await leases.acquire((KEY,))
    recalling = leases.give_up(*KEY)
    await recalling
    assert not leases.holds((KEY,))
    assert settled == [KEY]


async def test_a_recall_that_overtakes_its_grant_counts(leases: Leases, source: Source, clock: Clock) -> None:
    """The coordinator granted, then recalled, and the recall is seen first: the lease is not held."""
    source.gate.clear()
    source.answers = [LeaseGrant(), None]
    acquiring = asyncio.create_task(leases.acquire((KEY,)))
    await asyncio.sleep(0)
    assert source.asked == [KEY]
    await leases.give_up(*KEY)
    source.gate.set()
    assert not await acquiring
    assert not leases.holds((KEY,))


async def test_refused_for_long_it_gives_up_waiting(leases: Leases, source: Source, clock: Clock) -> None:
    source.answers = [None]
    assert not await leases.acquire((KEY,))
    assert PATIENCE_SECONDS <= clock.now < PATIENCE_SECONDS + 1


async def test_many_who_want_one_directory_ask_once(leases: Leases, source: Source) -> None:
    source.gate.clear()
    waiting = [asyncio.create_task(leases.acquire((KEY,))) for _ in range(20)]
    for _ in range(3):
        await asyncio.sleep(0)
    source.gate.set()
    assert all(await asyncio.gather(*waiting))
    assert source.asked == [KEY]


async def test_who_asked_and_gave_up_holds_nobody_up(leases: Leases, source: Source) -> None:
    source.gate.clear()
    first = asyncio.create_task(leases.acquire((KEY,)))
    await asyncio.sleep(0)
    second = asyncio.create_task(leases.acquire((KEY,)))
    await asyncio.sleep(0)
    first.cancel()
    await asyncio.wait({first})
    source.gate.set()
    assert await second


async def test_a_coordinator_that_is_away_is_asked_until_it_is_back(
    leases: Leases, source: Source, clock: Clock
) -> None:
    source.answers = [Unreachable("away"), Unreachable("away"), LeaseGrant()]
    with pytest.raises(Unreachable):
        await leases.acquire((KEY,))
    assert await leases.retry_unreachable(lambda: leases.acquire((KEY,)))


async def test_an_absent_name_is_known_only_under_the_lease(leases: Leases, clock: Clock) -> None:
    assert await leases.acquire((KEY,))
    assert not leases.knows_absent(KEY, b"a")
    leases.found_absent(KEY, b"a")
    assert leases.knows_absent(KEY, b"a")
    assert not leases.knows_absent(KEY, b"b")
    leases.added(KEY, b"a")
    assert not leases.knows_absent(KEY, b"a")
    leases.found_absent(KEY, b"a")
    assert leases.knows_absent(KEY, b"a")
    clock.now = 100.0
    assert not leases.knows_absent(KEY, b"a"), "not after the lease"
    clock.now = 1.0
    await leases.give_up(*KEY)
    assert not leases.knows_absent(KEY, b"a")


async def test_a_directory_made_here_is_known_in_full(leases: Leases) -> None:
    assert await leases.acquire((KEY,))
    leases.made(OTHER, KEY)
    assert leases.holds((OTHER,))
    assert leases.knows_absent(OTHER, b"anything")
    leases.added(OTHER, b"file")
    assert not leases.knows_absent(OTHER, b"file")
    leases.removed(OTHER, b"file")
    assert leases.knows_absent(OTHER, b"file")


async def test_a_directory_made_without_a_lease_is_nobodys(leases: Leases) -> None:
    leases.made(OTHER, KEY)
    assert not leases.holds((OTHER,))


async def test_what_was_told_before_the_lease_or_a_doubt_is_not_certain(leases: Leases, clock: Clock) -> None:
    clock.now = 5.0
    await leases.acquire((KEY,))
    clock.now = 6.0
    assert leases.certain_since(KEY) == 5.0
    assert leases.certain_since(OTHER) == inf
    leases.made(OTHER, KEY)
    clock.now = 7.0
    leases.invalidate_names()
    assert leases.holds((KEY,))
    assert leases.certain_since(KEY) == 7.0
    assert not leases.knows_absent(OTHER, b"anything")


async def test_an_answer_of_an_older_session_is_no_lease(leases: Leases, source: Source) -> None:
    source.gate.clear()
    source.answers = [LeaseGrant(), None]
    acquiring = asyncio.create_task(leases.acquire((KEY,)))
    await asyncio.sleep(0)
    source.session = 2
    source.gate.set()
    assert not await acquiring
    assert not leases.holds((KEY,))


async def test_a_mount_that_never_rests_forgets_its_oldest_leases(leases: Leases) -> None:
    for number in range(100, 66_000):
        assert await leases.acquire([KEY])
        leases.made((STORE, number), KEY)
    assert leases.holds([(STORE, 65_999)])
    assert not leases.holds([(STORE, 100)])
