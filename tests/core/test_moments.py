"""Times as people type them."""

import datetime
import re
import time
from collections.abc import Iterator

import pytest

from collective.cli.times import shown_moment
from collective.core.errors import Refused
from collective.core.moments import parse_past_moment, parse_since

NOW = datetime.datetime(2026, 12, 19, 12, 0).astimezone()  # a Saturday


@pytest.mark.parametrize(
    ("text", "meant"),
    [
        ("2026-12-01", "2026-12-01 00:00"),
        ("2026-12-01 18:00", "2026-12-01 18:00"),
        ("2026-12-01T18:00", "2026-12-01 18:00"),
        ("yesterday 18:00", "2026-12-18 18:00"),
        ("Yesterday", "2026-12-18 00:00"),
        ("today 8:30", "2026-12-19 08:30"),
        ("11:00", "2026-12-19 11:00"),
        ("13:00", "2026-12-18 13:00"),  # today's is still to come
        ("monday", "2026-12-14 00:00"),
        ("saturday 10:00", "2026-12-12 10:00"),
        ("3d", "2026-12-16 12:00"),
        ("2h ago", "2026-12-19 10:00"),
        ("90 minutes ago", "2026-12-19 10:30"),
    ],
)
def test_a_time_is_the_last_one_that_fits(text: str, meant: str) -> None:
    expected = datetime.datetime.fromisoformat(meant).astimezone().timestamp()
    assert parse_past_moment(text, NOW.timestamp()) == expected


def test_a_zone_that_is_named_counts() -> None:
    assert parse_past_moment("2026-12-01T18:00+00:00", NOW.timestamp()) == 1_796_148_000


@pytest.mark.parametrize(
    "text", ["", "soon", "2027-01-01", "today 23:00", "25:00", "yesterday 25:00", "3 parrots", "99999d" * 9]
)
def test_what_is_no_time_or_still_to_come_is_refused(text: str) -> None:
    with pytest.raises(Refused):
        parse_past_moment(text, NOW.timestamp())


@pytest.fixture
def berlin() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        yield
    time.tzset()


FALL_BACK = datetime.datetime.fromisoformat("2026-10-25 01:00Z").timestamp()


@pytest.mark.parametrize("text", ["2026-10-25 02:30", "02:30", "today 02:30"])
def test_a_time_that_came_twice_needs_its_offset(berlin: None, text: str) -> None:
    assert parse_past_moment(text, FALL_BACK + 60) == FALL_BACK - 1800, "the second is still to come"
    with pytest.raises(Refused, match="twice") as refused:
        parse_past_moment(text, FALL_BACK + 7200)
    offered = re.findall('"(.*?)"', refused.value.hint)
    assert [parse_past_moment(one, FALL_BACK + 7200) - FALL_BACK for one in offered] == [-1800, 1800]


def test_a_time_that_is_shown_can_be_typed_back(berlin: None) -> None:
    for seconds in range(int(FALL_BACK) - 7200, int(FALL_BACK) + 7200, 600):
        assert parse_past_moment(shown_moment(seconds * 10**9), FALL_BACK + 86_400) == seconds
    assert shown_moment(int(FALL_BACK + 3600) * 10**9) == "2026-10-25 03:00:00"


def test_a_log_is_read_from_a_time_or_from_any_duration_ago() -> None:
    assert parse_since("99999d", NOW.timestamp()) == 0
    assert parse_since("11:00", NOW.timestamp()) == NOW.timestamp() - 3600
