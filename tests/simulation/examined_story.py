"""Stories at whose end a home has lost what it keeps for others, and goes on stating it: owners ask, and find out."""

from dataclasses import dataclass
from random import Random
from typing import Any

import pytest
from simulation.disks import reaches
from simulation.homes import Home, Life
from simulation.surplus_story import MOST_COPIES, SurplusStory

from collective.catalog.proofs import failed_members
from collective.core.clock import Clock
from collective.core.errors import CollectiveError
from collective.transfer.replicas.examiner import Examiner
from collective.transfer.replicas.questions import DAY_SECONDS, Challenge, ChallengeResult, Examination

__all__ = ["ExaminedStory", "believe_the_second_answer"]

DAYS = 3
LOOK_SECONDS = 1201.0  # what was missing once is asked for again after so long


@dataclass
class _Later:
    """A home's clock, days later."""

    clock: Clock
    ahead_seconds: float = 0.0

    def wall(self) -> float:
        return self.clock.wall() + self.ahead_seconds

    def monotonic(self) -> float:
        return self.clock.monotonic() + self.ahead_seconds


class _Asking(Examiner):
    """Reads from the other homes' disks."""

    life: Life

    async def _ask(self, domain: str, question: Challenge) -> ChallengeResult:
        other = self.life.home.street.homes[domain]
        try:
            found = await self._segment_at(domain, question)
        except CollectiveError:
            return ChallengeResult.SILENCE
        if not reaches(self.life.home, other):
            return ChallengeResult.SILENCE
        return ChallengeResult.SHOWN if found is None or found[2] in other.disk.chunks else ChallengeResult.MISSING

    async def _may_have_borrowed(self, domain: str, version: tuple[bytes, bytes]) -> bool:
        return False


class ExaminedStory(SurplusStory):
    """The same homes and disks."""

    def _check_disks(self) -> None:
        """No owner counts copies at a home that has none; and none takes another home for one."""
        self._have_copies(MOST_COPIES)
        negligent = self.homes[1]
        negligent.disk.chunks.clear()
        found = 0
        for owner in self.homes:
            if owner is negligent or owner.life is None:
                continue
            lacking = self._copies_at(owner, negligent)
            asking = owner.life.spawn(self._days(owner.life), "questions", told=True)
            self.street.run_until(lambda asking=asking: "" if asking.done() else "questions are asked", 3600)  # type: ignore[misc]
            failed = failed_members(owner.catalog.writer)
            assert failed <= {negligent.domain}, f"{owner.label} takes {sorted(failed)} for homes without files"
            counted = 0 if failed else self._copies_at(owner, negligent)
            assert not counted, f"{owner.label} counts {counted} copies at {negligent.label}, who has none"
            found += lacking
        assert found, "no home had given it anything"

    def _copies_at(self, owner: Home, holder: Home) -> int:
        rows: Any = owner.catalog.database.rows(
            "SELECT count(*) FROM copies JOIN datastores d USING (feed_id)"
            " WHERE d.owner = ? AND domain = ? AND held AND NOT released",
            owner.domain,
            holder.domain,
        )
        return int(rows[0][0])

    async def _days(self, life: Life) -> None:
        clock = life.catalog.clock = _Later(life.clock)
        others = [domain for domain in life.home.street.homes if domain != life.home.domain]
        nobody: Any = None
        asking = _Asking(
            life.catalog,
            nobody,
            nobody,
            lambda: others,
            lambda member, layout: False,
            None,
            Random(1),
        )
        asking.life = life
        for _ in range(int(DAYS * DAY_SECONDS / LOOK_SECONDS)):
            await asking.tick(clock.monotonic())
            while asking._busy:
                await next(iter(asking._busy.values()))
            clock.ahead_seconds += LOOK_SECONDS
        life.catalog.clock = life.clock


def believe_the_second_answer(patch: pytest.MonkeyPatch) -> None:
    """A planted mistake: what is missing, and missing again, is taken for a chunk on its way between two disks."""
    note = Examination.note

    def lenient(self: Examination, question: Challenge, answer: ChallengeResult, now: float) -> bool:
        is_second = question.version in self._suspects
        return note(self, question, ChallengeResult.SHOWN if is_second else answer, now)

    patch.setattr(Examination, "note", lenient)
