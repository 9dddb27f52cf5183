"""Which bytes a holder is asked for, and what follows from its answers. Protocol logic without I/O.

A holder that lacks one part in a hundred is found out by 32 random questions a day within a month, with 99 % certainty.
Half of them are drawn by files, half by bytes: neither many small files nor one large film can be missing unnoticed.

    question --shown--> done
             --silence--> asked later; silence is no miss
             --missing--> asked again 20 minutes later --missing--> the copy does not count
                                                       --shown--> done
                                               --the holder stated it as lost, and had it back--> it was missing

Bytes that a holder may just have read from another home prove nothing; if most answers are such, it fails the audit.
"""

import math
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import Enum, auto
from random import Random

from collective.catalog.retention.surplus_copies import Version

DAY_SECONDS = 86_400.0
QUESTIONS_A_DAY = 32
MOST_QUESTIONS = 480  # catches up on 15 missed days at most
AGAIN_SECONDS = 1200.0
FAILED_SHARE = 0.25  # a holder that misses this share of a day's challenges counts as gone
LEAST_BORROWED = 16  # answers needed for a verdict: of a few files, all may be open in a player


class ChallengeResult(Enum):
    """What came of a question."""

    SHOWN = auto()
    MISSING = auto()  # no such chunk there, or other bytes
    SILENCE = auto()
    BORROWED = auto()  # shown, but it may have been read at another holder just now


@dataclass(frozen=True)
class Challenge:
    """Asks for the segment at a place in a version, from 0 to below 1."""

    version: Version
    place: float


def questions_due(asked_until: float, now: float) -> int:
    """How many questions are due, both in seconds since 1970. A clock that was set back begins anew."""
    days = math.floor((now - asked_until) / DAY_SECONDS)
    return min(MOST_QUESTIONS, days * QUESTIONS_A_DAY) if days >= 0 else QUESTIONS_A_DAY


def draw_questions(
    copies: Iterable[tuple[Version, int]], count: int, size_bytes: float, questions: int, random: Random
) -> list[Challenge]:
    """Draw from (version, bytes) in any order, `count` of them with `size_bytes` together. Fewer come when copies went
    since they were counted."""
    by_files = sorted((random.randrange(count) for _ in range(questions // 2 if count else 0)), reverse=True)
    by_bytes = sorted((random.random() * size_bytes for _ in range(questions - questions // 2)), reverse=True)
    found = []
    passed = 0
    for index, (version, size) in enumerate(copies):
        while by_files and by_files[-1] == index:
            by_files.pop()
            found.append(Challenge(version, random.random()))
        while by_bytes and by_bytes[-1] < passed + size:
            found.append(Challenge(version, (by_bytes.pop() - passed) / size))
        passed += size
        if not by_files and not by_bytes:
            break
    random.shuffle(found)
    return found


@dataclass
class _Suspect:
    question: Challenge
    first_at: float


@dataclass
class Examination:
    """The questions to one holder that were due together. Times in monotonic seconds."""

    waiting: deque[Challenge]
    asked: int = 0
    borrowed: int = 0
    missing: dict[Version, float] = field(default_factory=dict)  # copies that do not count, and the place in each
    _suspects: dict[Version, _Suspect] = field(default_factory=dict)

    def next(self, now: float) -> Challenge | None:
        """What to ask now; None: nothing, until later or for good (`is_over`)."""
        for suspect in self._suspects.values():
            if now - suspect.first_at >= AGAIN_SECONDS:
                return suspect.question
        return self.waiting[0] if self.waiting else None

    def note(self, question: Challenge, answer: ChallengeResult, now: float) -> bool:
        """Take an answer; whether it shows that a copy is not there."""
        suspect = self._suspects.get(question.version)
        if answer is ChallengeResult.SILENCE:
            return False
        if suspect is not None and suspect.question == question:
            del self._suspects[question.version]
            if answer is ChallengeResult.MISSING:
                self.missing[question.version] = question.place
            return answer is ChallengeResult.MISSING
        if not self.waiting or self.waiting[0] != question:
            return False  # a second question, which `admit` settled while it was being asked
        self.waiting.popleft()
        self.asked += 1
        self.borrowed += answer is ChallengeResult.BORROWED
        if answer is ChallengeResult.MISSING and suspect is None and question.version not in self.missing:
            self._suspects[question.version] = _Suspect(question, now)
        return False

    def admit(self, versions: Iterable[Version]) -> None:
        """The holder acknowledged these versions again, so its misses were real losses: count them as missing."""
        for version in self._suspects.keys() & set(versions):
            self.missing[version] = self._suspects.pop(version).question.place

    def drop(self, version: Version) -> None:
        """The holder need not have this copy any more: it is not asked for."""
        self.waiting = deque(question for question in self.waiting if question.version != version)
        self._suspects.pop(version, None)

    @property
    def is_over(self) -> bool:
        return not self.waiting and not self._suspects

    @property
    def has_failed(self) -> bool:
        """Whether so much is missing that nothing there can be counted on."""
        if 2 * self.borrowed > self.asked >= LEAST_BORROWED:
            return True
        return bool(self.missing) and len(self.missing) >= FAILED_SHARE * self.asked
