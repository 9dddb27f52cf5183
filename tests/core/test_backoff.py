"""Pauses after failures."""

from collective.core.backoff import Backoff


def test_pauses_double_up_to_the_last_and_begin_anew_after_a_success() -> None:
    pause = Backoff(1.0, 5.0)
    assert [pause.next() for _ in range(5)] == [1, 2, 4, 5, 5]
    pause.reset()
    assert pause.next() == 1


def test_who_does_something_else_meanwhile_sees_when_a_pause_is_over() -> None:
    pause = Backoff(1.0, 5.0)
    assert pause.until == 0
    for now, until in ((10.0, 11), (20.0, 22), (30.0, 34)):
        pause.begin(now)
        assert pause.until == until


def test_a_costly_attempt_makes_its_own_pause_longer() -> None:
    pause = Backoff(5.0)
    pause.begin(10.0, 30.0)
    assert (pause.is_over(39.0), pause.is_over(40.0)) == (False, True)
    pause.begin(40.0, 1.0)
    assert pause.until == 45


def test_a_pause_ends_with_its_cause_and_the_next_is_the_first_again() -> None:
    pause = Backoff(1.0, 60.0)
    for now in (0.0, 1.0, 3.0):
        assert pause.is_over(now, "away")
        pause.begin(now)
    assert [pause.is_over(4.0, state) for state in ("away", "back", "back")] == [False, True, True]
    pause.begin(4.0)
    assert pause.until == 5
