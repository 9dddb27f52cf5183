"""Background work of a process at rest ends its pauses together."""

import asyncio

import pytest

from collective.core import full_seconds
from collective.core.full_seconds import IdleBackoff, up_to


async def test_pauses_end_at_common_moments_and_are_never_longer() -> None:
    """Longer pauses end at fewer moments, which are among those of the shorter ones."""
    loop = asyncio.get_running_loop()
    for seconds, step in ((1.0, 1.0), (2.5, 2.0), (5.0, 4.0), (10.0, 4.0)):
        wait = up_to(seconds)
        assert seconds - step <= wait <= seconds
        assert (loop.time() + wait + 0.1) % step == pytest.approx(0.1, abs=0.1)
    assert up_to(0.05) == 0.05, "a short pause is one that somebody waits for"


async def test_a_long_pause_ends_when_there_is_something_to_do(monkeypatch: pytest.MonkeyPatch) -> None:
    """For all who pause; who has something to do pauses as briefly as ever."""
    monkeypatch.setattr(full_seconds, "IDLE_SECONDS", 1000.0)
    pauses = IdleBackoff()
    pauses.end()  # before the pause: its cause was seen
    idle = [asyncio.create_task(pauses.next(0.01, idle=True)) for _ in range(2)]
    await pauses.next(0.01, idle=False)
    assert not any(task.done() for task in idle)
    pauses.end()
    async with asyncio.timeout(10.0):
        await asyncio.gather(*idle)
