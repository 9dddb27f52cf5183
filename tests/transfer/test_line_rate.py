"""How much is on its way from a home, on lines of each kind."""

import pytest

from collective.core.sizes import KIB, MIB
from collective.transfer.content.line_rate import LEAST_BYTES, LineRate, RequestSample

STEP_BYTES = 256 * KIB


def under_way(bytes_per_second: float, round_trip_seconds: float, answers: int = 200, lost_every: int = 0) -> int:
    """The most that a home's line has to carry once as much is asked for as may be. Answers come one after the other;
    one with a lost packet is late, and holds up those behind it."""
    rate, now, free_at, held_until, limits = LineRate(), 0.0, 0.0, 0.0, []
    asked: list[tuple[RequestSample, float]] = []  # and when it is here
    for number in range(1, answers):
        while len(asked) * STEP_BYTES < rate.ahead_bytes:
            free_at = max(free_at, now + round_trip_seconds) + STEP_BYTES / bytes_per_second
            asked.append((rate.asked(now), free_at))
        question, arrives = asked.pop(0)
        if lost_every and number % lost_every == 0:
            held_until = arrives + 2 * round_trip_seconds
        now = max(arrives, held_until)
        rate.answered(question, STEP_BYTES, now)
        limits.append(rate.ahead_bytes)
    return max(limits[answers // 2 :])


@pytest.mark.parametrize(
    ("mbit", "round_trip_ms", "least", "most"),
    [(40, 140, 1 * MIB, 2.5 * MIB), (2, 60, 0, 512 * KIB), (100, 10, 1 * MIB, 4 * MIB), (3000, 0.2, 16 * MIB, 1 << 30)],
)
def test_the_line_is_busy_and_nobody_waits_long(mbit: float, round_trip_ms: float, least: float, most: float) -> None:
    """What is under way fills the line for one round trip, and a quarter of a second more at most."""
    assert least <= under_way(mbit * 125_000, round_trip_ms / 1000) <= most


def test_a_satellite_line_is_filled_after_a_slow_start() -> None:
    """Readers round the limit down to whole fetches, and TCP spreads the answers over a part of the round trip."""
    rate, now, step = LineRate(), 0.0, 128 * KIB
    rate.answered(rate.asked(now), step, now := now + 0.7)
    rate.ahead_bytes = LEAST_BYTES
    for _ in range(6):
        questions = [rate.asked(now) for _ in range(rate.ahead_bytes // step)]
        now += 0.9
        for question in questions:
            rate.answered(question, step, now)
    assert rate.ahead_bytes >= MIB


def test_a_slow_answer_on_a_thin_line_does_not_double_what_is_under_way() -> None:
    rate = LineRate()
    rate.answered(rate.asked(0.0), MIB, 8.0)
    assert rate.ahead_bytes < 1.1 * MIB


def test_answers_that_were_held_up_do_not_make_a_line_look_faster() -> None:
    assert under_way(5e6, 0.14, lost_every=20) <= under_way(5e6, 0.14) * 1.01


def test_a_home_that_never_answered_is_asked_for_little() -> None:
    assert LineRate().ahead_bytes == MIB


def test_a_longer_path_is_filled_after_a_pause() -> None:
    """With the round trip of the path before, the window would shrink to its least and stay there."""
    rate, now, step = LineRate(), 100.0, 128 << 10
    rate.answered(rate.asked(0.0), step, 0.02)
    for _ in range(5):
        questions = [rate.asked(now) for _ in range(rate.ahead_bytes // step)]
        now += 0.3
        for question in questions:
            rate.answered(question, step, now)
    assert rate.ahead_bytes > LineRate().ahead_bytes
