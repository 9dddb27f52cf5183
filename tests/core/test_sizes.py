"""Amounts and times as people type them."""

import pytest

from collective.core.errors import Misconfigured
from collective.core.sizes import format_shortfall, format_size, parse_duration, parse_size


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("30s", 30),
        ("30 s", 30),
        (" 30 Seconds ", 30),
        ("1h30m", 5400),
        ("1 h 30 min", 5400),
        ("1.5h", 5400),
        ("7 days", 604800),
    ],
)
def test_durations(text: str, seconds: float) -> None:
    assert parse_duration(text) == seconds


@pytest.mark.parametrize("text", ["", "30", "s", "30 parsecs", "30s!", "-30s", "1,5h", "30s 5"])
def test_what_is_no_duration(text: str) -> None:
    """Refused with how it is written: a number alone could be anything."""
    with pytest.raises(Misconfigured, match="not a duration") as caught:
        parse_duration(text)
    assert "90s" in caught.value.hint


@pytest.mark.parametrize(
    ("text", "size_bytes"),
    [
        ("25TB", 25 * 10**12),
        ("25 tb", 25 * 10**12),
        ("512MiB", 512 << 20),
        ("1000", 1000),
        ("1.5k", 1500),
        ("8.2MB", 8_200_000),
    ],
)
def test_sizes(text: str, size_bytes: int) -> None:
    assert parse_size(text) == size_bytes


@pytest.mark.parametrize("text", ["", "many", "25,5TB", "1 000GB", "-1GB", "25 TB free"])
def test_what_is_no_size(text: str) -> None:
    with pytest.raises(Misconfigured, match="not a size") as caught:
        parse_size(text)
    assert "25TB" in caught.value.hint


def test_endless_numbers_are_refused() -> None:
    for parse, unit in ((parse_size, "GB"), (parse_duration, "d")):
        with pytest.raises(Misconfigured, match="too large"):
            parse("9" * 400 + unit)


@pytest.mark.parametrize(
    ("wanted", "free", "text"),
    [
        (25_000_000, 24_999_000, "25.0 MB wanted, 1.00 kB more than is free"),
        (5000, 0, "5.00 kB wanted, nothing is free"),
        (5000, -300, "5.00 kB wanted, nothing is free"),
    ],
)
def test_what_does_not_fit_is_true_when_rounded(wanted: int, free: int, text: str) -> None:
    assert format_shortfall(wanted, free) == text


@pytest.mark.parametrize(
    ("size_bytes", "text"), [(9_994, "9.99 kB"), (9_996, "10.0 kB"), (99_960, "100 kB"), (999_600, "1.00 MB")]
)
def test_a_size_has_three_figures_also_when_it_is_rounded_up(size_bytes: int, text: str) -> None:
    assert format_size(size_bytes) == text
