"""One bad change of a batch is found with few calls, and all others are taken, in order."""

from collections.abc import Sequence

import pytest

from collective.core.errors import CollectiveError, Refused, Unreachable
from collective.core.halving import in_halves


@pytest.mark.parametrize("bad", [{0}, {255}, {100}, {7, 8, 200}, set(), set(range(256))])
async def test_the_bad_ones_stand_alone_and_the_others_are_taken_in_order(bad: set[int]) -> None:
    calls = 0

    async def send(part: Sequence[int]) -> list[int] | CollectiveError:
        nonlocal calls
        calls += 1
        return Refused("one of them") if bad.intersection(part) else list(part)

    taken, refused = [], []
    async for part, answer in in_halves(range(256), send):
        if isinstance(answer, CollectiveError):
            refused += part
        else:
            taken += answer
    assert refused == sorted(bad)
    assert taken == [number for number in range(256) if number not in bad]
    assert calls <= 1 + 16 * len(bad)


async def test_nothing_is_sent_for_nothing_and_other_errors_come_through() -> None:
    async def away(part: Sequence[int]) -> list[int]:
        raise Unreachable("away")

    assert [part async for part in in_halves([], away)] == []
    with pytest.raises(Unreachable):
        [part async for part in in_halves([1, 2], away)]
