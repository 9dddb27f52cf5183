"""A week of ten homes that fail as homes do: how often somebody who wants to watch a film of alice's can.

The product places the copies and sends them elsewhere when a home stays away; files are entries without bytes.
"""

from collections.abc import Callable
from pathlib import Path
from random import Random
from statistics import fmean

import pytest
from simulation.test_growth import DOMAINS, WHOLE, World

from collective.health.history import HealthHistory

MINUTE, HOUR, DAY = 60, 3600, 86400
STEP_SECONDS = 5 * MINUTE
FILES = 100
WEEKS = 52
Week = dict[str, list[tuple[float, float]]]


def outages(random: Random, away: str, nightly: str) -> Week:
    """When each home cannot be reached: its router starts again each night, its provider fails for hours once, its
    server restarts for updates; one home rests at the weekend, and one is off each night."""
    week: Week = {}
    for domain in DOMAINS:
        provider, update = random.uniform(0, 7 * DAY), random.uniform(0, 7 * DAY)
        week[domain] = [(provider, provider + random.uniform(HOUR, 6 * HOUR)), (update, update + 10 * MINUTE)]
        for day in range(7):
            night = day * DAY + random.uniform(2 * HOUR, 5 * HOUR)
            week[domain].append((night, night + 5 * MINUTE))
    week[away].append((5 * DAY, 7 * DAY))
    week[nightly] += [(day * DAY, day * DAY + 7 * HOUR) for day in range(7)]
    return week


def online(week: Week, now: float) -> set[str]:
    return {domain for domain, times in week.items() if not any(begin <= now < end for begin, end in times)}


@pytest.mark.parametrize(
    ("replicas", "homes_are_known", "weeks", "least"),
    [
        (3, False, 1, 0.999),
        pytest.param(3, False, WEEKS, 0.999, marks=WHOLE),
        pytest.param(2, True, WEEKS, 0.999, marks=WHOLE),
        pytest.param(2, False, WEEKS, 0.995, marks=WHOLE),
    ],
)
@pytest.mark.long
async def test_a_film_can_be_watched(
    replicas: int,
    homes_are_known: bool,
    weeks: int,
    least: float,
    tmp_path: Path,
    record_property: Callable[[str, object], None],
) -> None:
    """By whoever's own home is on and online."""
    shares = [await live_for_a_week(seed, replicas, homes_are_known, tmp_path / str(seed)) for seed in range(weeks)]
    told = f"with {replicas} copies {fmean(shares):.3%} of the films that were looked for could be read"
    record_property("told", f"{told}, in the worst week {min(shares):.3%}")
    assert fmean(shares) >= least
    assert min(shares) >= 0.99


async def live_for_a_week(seed: int, replicas: int, homes_are_known: bool, folder: Path) -> float:
    """The share of films that were found, of one looked for at each home every five minutes. One home is lost for good.

    `homes_are_known`: alice's home has run for a week before the films are stored.
    """
    random, history = Random(seed), HealthHistory()
    away, nightly, lost = random.sample(DOMAINS[1:], 3)
    earlier, week = outages(random, away, nightly), outages(random, away, nightly)
    week[lost].append((random.uniform(1 * DAY, 4 * DAY), 8 * DAY))
    for now in range(0, 7 * DAY * homes_are_known, STEP_SECONDS):
        if DOMAINS[0] in (on := online(earlier, now)):
            history.note(now - 7 * DAY, STEP_SECONDS, {}, {domain: domain in on for domain in DOMAINS[1:]})
    world = World(folder, FILES, replicas, often_away=history.often_away)
    world.retry.gone = lambda: history.gone(DAY)
    world.retry.gone_lately = lambda: history.gone_lately(DAY)
    looked = found = 0
    before: object = None
    holders: list[frozenset[str]] = []
    for now in range(0, 7 * DAY, STEP_SECONDS):
        on = online(week, now)
        if DOMAINS[0] in on:
            history.note(now, STEP_SECONDS, {}, {domain: domain in on for domain in DOMAINS[1:]})
            while await world.retry.tick(float(now)):
                pass
            if before != (before := (on, world.own.reader.change_counter())):
                world.gone = set(DOMAINS) - on
                world.hold_all()
                holders = [frozenset(world.own.reader.holders(world.store, version)) for version in world.placed()]
        for _ in on:
            looked += 1
            found += not on.isdisjoint(random.choice(holders))
    world.federation.close()
    return found / looked
