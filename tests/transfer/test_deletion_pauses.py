"""When a round of deletion that had to stop is tried again."""

from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest
from support.clocks import ManualClock

from collective.core.errors import Conflict, Full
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


async def test_a_long_upload_that_could_not_be_recorded_is_recorded_the_next_time() -> None:
    """Else its first chunks would count as abandoned while it still runs."""
    unused: Any = None
    catalog: Any = SimpleNamespace(clock=ManualClock(), change=AsyncMock(side_effect=[Full("the disk is full"), None]))
    deletion = Deletion(catalog, unused, ChunkGuard(), frozenset, long_uploads=[1234])
    with pytest.raises(Full):
        await deletion._note_long_uploads()
    for _ in range(2):
        await deletion._note_long_uploads()
    assert [call.args[1] for call in catalog.change.call_args_list] == [[1234], [1234]]
