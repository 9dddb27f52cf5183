"""Limits by the time of day, as people write them."""

import pytest

from collective.core.errors import Misconfigured
from collective.core.rate_schedule import parse_schedule


def test_a_rate_holds_from_its_time_on_and_over_midnight() -> None:
    schedule = parse_schedule("08:00,512k 23:00,off 18:30,20Mbit/s")
    assert [schedule.at(minute) for minute in (0, 479, 480, 1109, 1110, 1379, 1380, 1439)] == [
        0,
        0,
        512_000,
        512_000,
        2_500_000,
        2_500_000,
        0,
        0,
    ]
    for text in (
        "2M",
        "2M/s",
        "2000k/s",
        "1953.125KiB/s",
        "2 MB/s",
        "16Mbps",
        "2000000 B/s",
        "16 Mbit/s",
        "08:00,2 M 23:00,off",
    ):
        assert parse_schedule(text).at(700) == 2_000_000
    assert parse_schedule("off").at(700) == parse_schedule("").at(700) == 0


@pytest.mark.parametrize("text", ["8,512k", "25:00,1M", "08:00 1M", "fast", "08:00,", "10k", "5 5M", "5MBps", "2mb/s"])
def test_what_cannot_be_understood_is_refused(text: str) -> None:
    with pytest.raises(Misconfigured):
        parse_schedule(text)
