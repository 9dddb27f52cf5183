"""Dates that a file may have elsewhere, and what is kept of them."""

import pytest

from collective.core.timestamps import EARLIEST_NS, LATEST_NS, storable_ns
from collective.wire import feed_pb2

YEAR_1601_NS = -11_644_473_600 * 10**9
YEAR_2300_NS = 10_413_792_000 * 10**9


@pytest.mark.parametrize(
    ("time_ns", "kept"),
    [(0, 0), (-1, -1), (EARLIEST_NS, EARLIEST_NS), (YEAR_1601_NS, EARLIEST_NS), (YEAR_2300_NS, LATEST_NS)],
)
def test_a_date_is_kept_or_the_nearest_that_messages_and_database_can_hold(time_ns: int, kept: int) -> None:
    assert storable_ns(time_ns) == kept
    assert feed_pb2.SetContent(mtime_nanoseconds=storable_ns(time_ns)).mtime_nanoseconds == kept
