"""When a round of deletion that had to stop is tried again."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from support.clocks import ManualClock

from collective.core.errors import Conflict
from collective.transfer.deletion.rounds import Deletion
from collective.transfer.nodes.chunk_guard import ChunkGuard


def test_a_round_that_had_to_stop_is_soon_tried_again() -> None:
    """A user has emptied the trash while a round was under way. What takes much work waits longer; each reason is
    reported once."""
    clock, told = ManualClock(), []
    observer: Any = SimpleNamespace(warning=lambda name, **fields: told.append(fields["reason"]))
    unused: Any = None
    catalog: Any = SimpleNamespace(clock=clock, observer=observer)
    deletion = Deletion(catalog, unused, ChunkGuard(), frozenset)
    busy = Conflict("something changed")
    assert [deletion.pause(busy, clock.monotonic()) for _ in range(7)] == [10, 20, 40, 80, 160, 300, 300]
    assert told == ["something changed"]
    large = Deletion(catalog, unused, ChunkGuard(), frozenset)
    began = clock.monotonic()
    clock.advance(12.0)
    assert large.pause(busy, began) == 120
