"""Questions that find out which copies are not there. A holder here is the set of versions that it really has."""

from collections import Counter, deque
from collections.abc import Callable
from random import Random

import pytest

from collective.transfer.replicas.questions import (
    DAY_SECONDS,
    Challenge,
    ChallengeResult,
    Examination,
    draw_questions,
    questions_due,
)

Copies = dict[tuple[bytes, bytes], int]


def copies(random: Random, count: int = 1000) -> Copies:
    """Mostly photos, some films."""
    return {(b"store", random.randbytes(16)): random.choice([300_000] * 20 + [8 << 30]) for _ in range(count)}


def examine(held: Copies, answer: Callable[[Challenge], ChallengeResult], random: Random, days: int = 1) -> Examination:
    """One round of questions, with time passing."""
    questions = draw_questions(
        held.items(), len(held), sum(held.values()), questions_due(0, days * DAY_SECONDS), random
    )
    examination, now = Examination(deque(questions)), 0.0
    while not examination.is_over:
        if (question := examination.next(now)) is not None:
            examination.note(question, answer(question), now)
        now += 60.0
    return examination


def test_one_copy_in_a_hundred_is_missed_within_a_month() -> None:
    """In 95 of 100 homes at least, whichever files are gone."""
    found = 0
    for seed in range(100):
        random = Random(seed)
        held = copies(random)
        gone = set(random.sample(sorted(held), len(held) // 100))
        has = lambda question, gone=gone: ChallengeResult.MISSING if question.version in gone else ChallengeResult.SHOWN  # noqa: E731
        found += any(examine(held, has, random).missing for _ in range(30))
    assert found >= 95


def test_who_lost_all_fails_at_once_and_who_has_all_never_does() -> None:
    random = Random(1)
    held = copies(random)
    assert examine(held, lambda question: ChallengeResult.MISSING, random).has_failed
    honest = examine(held, lambda question: ChallengeResult.SHOWN, random, days=400)
    assert (honest.asked, honest.missing, honest.has_failed) == (480, {}, False)


def test_who_shows_only_what_he_may_have_read_elsewhere_fails() -> None:
    """A film that is being watched proves nothing, and is no reproach."""
    random = Random(3)
    held = copies(random)
    assert examine(held, lambda question: ChallengeResult.BORROWED, random).has_failed
    watched = set(list(held)[:50])
    assert not examine(
        held,
        lambda question: ChallengeResult.BORROWED if question.version in watched else ChallengeResult.SHOWN,
        random,
    ).has_failed


def test_a_miss_counts_when_it_is_repeated_and_silence_never() -> None:
    """A disk that hung once, and a line that breaks in the middle."""
    random = Random(2)
    held = copies(random)
    times: Counter[Challenge] = Counter()

    def hangs_once(question: Challenge) -> ChallengeResult:
        times[question] += 1
        return (
            random.choice([ChallengeResult.MISSING, ChallengeResult.SILENCE])
            if times[question] == 1
            else ChallengeResult.SHOWN
        )

    examination = examine(held, hangs_once, random)
    assert (examination.asked, examination.missing) == (32, {})


@pytest.mark.parametrize("second", [ChallengeResult.MISSING, ChallengeResult.SHOWN])
def test_a_holder_that_is_switched_off_after_a_miss_is_asked_again_on_its_return(second: ChallengeResult) -> None:
    film = Challenge((b"store", b"film"), 0.5)
    examination = Examination(deque([film]))
    examination.note(film, ChallengeResult.MISSING, 0.0)
    assert not examination.note(film, ChallengeResult.SILENCE, 1200.0)
    assert examination.next(DAY_SECONDS) == film
    examination.note(film, second, DAY_SECONDS)
    assert (examination.is_over, examination.has_failed) == (True, second is ChallengeResult.MISSING)


@pytest.mark.parametrize("others", [0, 1])
def test_a_copy_stated_anew_while_it_is_asked_for_again_takes_no_other_question_along(others: int) -> None:
    film, photos = Challenge((b"store", b"film"), 0.5), [Challenge((b"store", b"photo"), 0.5)] * others
    examination = Examination(deque([film, *photos]))
    examination.note(film, ChallengeResult.MISSING, 0.0)
    assert examination.next(1200.0) == film
    examination.admit([film.version])
    assert not examination.note(film, ChallengeResult.SHOWN, 1200.0)
    assert (examination.asked, [*examination.waiting], examination.missing) == (1, photos, {film.version: 0.5})


@pytest.mark.parametrize("seed", range(5))
def test_half_of_the_questions_go_by_bytes(seed: int) -> None:
    """One film among a thousand photos is asked for as often as all of them."""
    random = Random(seed)
    held = {(b"store", b"film"): 50 << 30} | {(b"store", b"photo %d" % number): 1000 for number in range(1000)}
    questions = draw_questions(held.items(), len(held), sum(held.values()), 480, random)
    assert len(questions) == 480
    assert 235 <= sum(question.version[1] == b"film" for question in questions) <= 245
    assert all(0 <= question.place < 1 for question in questions)
    assert draw_questions([], 0, 0.0, 32, random) == []


def test_missed_days_are_made_up_and_a_clock_set_back_begins_anew() -> None:
    assert [questions_due(0, days * DAY_SECONDS) for days in (0.5, 1, 3.5, 100)] == [0, 32, 96, 480]
    assert questions_due(1e9, 0) == 32
