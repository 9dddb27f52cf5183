"""Audits other homes' copies of this home's files: a copy counts only when its holder returns the bytes asked for.

    new copies    --one random segment each, of a sample if there are many--> shown --> the copies count
                                          missing --> asked again after growing pauses; meanwhile it is offered again
                                          fetched elsewhere for the answer --> asked again once that ticket has ended
    once a day    --random segments of what counts--> missing twice (`questions`) --> it does not count until shown

A challenge is an ordinary read, so the holder cannot tell it from other reads.
"""

import asyncio
from collections import Counter, deque
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import chain
from random import Random

from collective.catalog import Catalog, proofs
from collective.catalog.holdings import is_wanted_at
from collective.catalog.queries.copy_totals import totals_at
from collective.catalog.retention.surplus_copies import Version
from collective.chunks import page_name
from collective.core.backoff import Backoff
from collective.core.errors import CollectiveError, Corrupt, Full, Misconfigured, NotFound
from collective.core.layout import CHUNKS_PER_PAGE, VersionLayout, decode_page, segment_count
from collective.core.tasks import TasksByKey
from collective.identity.tickets import TICKET_SECONDS
from collective.transfer.content.holder import Holder
from collective.transfer.content.ticket_client import RpcTicketProvider
from collective.transfer.peers.connection_pool import ConnectionPool
from collective.transfer.replicas.questions import (
    DAY_SECONDS,
    LEAST_BORROWED,
    Challenge,
    ChallengeResult,
    Examination,
    draw_questions,
    questions_due,
)
from collective.transfer.time_slices import by_count

PROVEN_AT_ONCE = 256  # new copies: as many as arrive in one round of the sender
ASKED_AT_ONCE = 16
VERIFIED_AT_ONCE = 2  # whole chunks: more would take all threads of a small node, and time out on a thin line
SAMPLED = 16  # of new copies that arrived together: a holder that lacks a quarter passes once in a hundred times
WATCHED = 16  # a member's first copies of a DataStore are also checked for reads from other holders
FIRST_PAUSE_SECONDS = 1.0
LAST_PAUSE_SECONDS = 600.0
REST_SECONDS = 1.0  # between two daily challenges, to keep their load low
SLOW_SEARCH_SECONDS = 0.2  # spent on reading unproven copies of which none was due; then the next search waits …
SEARCH_PAUSE_FACTOR = 10  # … so many times as long


class _Pause(Backoff):
    """Before a member is asked again, after answers that showed nothing. Times in monotonic seconds."""

    def __init__(self, asked_at: float = 0.0) -> None:
        super().__init__(FIRST_PAUSE_SECONDS, LAST_PAUSE_SECONDS)
        self.asked_at = asked_at  # of the last challenge that got no answer
        self.misses = 0
        self.borrowed = 0  # answers for which the bytes were fetched elsewhere

    def note(self, answer: ChallengeResult, now: float) -> bool:
        """Record an answer that proved nothing. Returns True at the second miss, when the copy counts as missing. One
        miss may be chance: the chunk was moving between two disks, or a program there had just begun to read it."""
        self.begin(now)
        if answer is ChallengeResult.SILENCE:
            return False
        self.misses += 1
        if answer is ChallengeResult.BORROWED:
            self.borrowed += 1
            self.until = now + TICKET_SECONDS * self.borrowed
        return self.misses == 2


@dataclass
class Examiner:
    """One for a home. `present`: members that answer now."""

    catalog: Catalog
    provider: RpcTicketProvider
    connections: ConnectionPool
    present: Callable[[], Iterable[str]]
    has_ticket_here: Callable[[str, bytes], bool]  # whether a member may read a layout at this home now
    gone_after_seconds: float | None = None  # for so long a home may be away before its copies are made anew
    random: Random = field(default_factory=Random)
    _known: int = -1  # the `joined` counter when the member list was last read
    _pauses: dict[tuple[str, Version], _Pause] = field(default_factory=dict)  # new copies that were not shown yet
    _silences: dict[str, _Pause] = field(default_factory=dict)  # members that gave no answer
    _search_at: dict[str, float] = field(default_factory=dict)  # member -> when its unproven copies may be read again
    _shown_unaided: Counter[tuple[str, bytes]] = field(default_factory=Counter)  # shown by (member, DataStore) itself
    _examinations: dict[str, Examination] = field(default_factory=dict)
    _busy: TasksByKey[tuple[str, str], None] = field(default_factory=TasksByKey)

    async def tick(self, now: float) -> None:
        """Start the challenges that are due, `now` in monotonic seconds. Returns before they end."""
        if self._known != (joined := self.catalog.reader.counters().joined):
            await self._begin_examining()
            self._known = joined
        examined, unproven = proofs.examined_members(self.catalog.writer), proofs.unproven_members(self.catalog.writer)
        present = set(self.present())
        self._silences = {domain: silence for domain, silence in self._silences.items() if domain in present}
        for domain in examined.keys() & present:
            if domain in self._silences and self._silences[domain].until > now:
                continue
            if domain in unproven and now >= self._search_at.get(domain, now):
                self._busy.start((domain, "new"), partial(self._logging_errors, domain, self._prove_new))
            if domain in self._examinations or questions_due(examined[domain].asked_until, self.catalog.clock.wall()):
                self._busy.start((domain, "daily"), partial(self._logging_errors, domain, self._examine))

    async def _logging_errors(self, domain: str, work: Callable[[str], Coroutine[None, None, None]]) -> None:
        try:
            await work(domain)
        except CollectiveError as error:
            self.catalog.observer.warning("questions.failed", member=domain, reason=error.message)
            if not error.is_local:  # else this home's own disk is to blame
                with suppress(Full, Misconfigured):
                    await self._note_silence(domain)

    async def _note_silence(self, domain: str) -> None:
        """Record that a connected member returned no bytes. After `gone_after_seconds` of that, its copies stop
        counting.

        Time in which one of the two homes is off neither adds to the silence nor ends it.
        """
        now = self.catalog.clock.monotonic()
        silence = self._silences.setdefault(domain, _Pause(asked_at=now))
        silence.begin(now)
        seconds = proofs.silent_seconds(self.catalog.writer, domain) + now - silence.asked_at
        silence.asked_at = now
        await self.catalog.change(proofs.note_silent, domain, seconds)
        if self.gone_after_seconds is not None and seconds >= self.gone_after_seconds:
            await self._note_failed(domain)

    async def _answered(self, domain: str) -> None:
        self._silences.pop(domain, None)
        if proofs.silent_seconds(self.catalog.writer, domain):
            await self.catalog.change(proofs.note_silent, domain, 0.0)

    async def _note_failed(self, domain: str) -> None:
        examined = proofs.examined_members(self.catalog.writer)[domain]
        if not examined.failed:
            await self.catalog.change(proofs.note_examined, domain, examined._replace(failed=True))

    async def close(self) -> None:
        """Stop asking; what is not shown yet is asked for at the next start."""
        await self._busy.cancel()

    async def _begin_examining(self) -> None:
        """Start auditing the new members: from now on their copies count only after a challenge."""
        known = proofs.examined_members(self.catalog.writer)
        for domain in self.catalog.reader.active_members():
            if domain not in known and domain != self.catalog.own_domain:
                first = proofs.ExaminedMember(
                    self.catalog.clock.wall() - self.random.random() * DAY_SECONDS, failed=False
                )
                await self.catalog.change(proofs.note_examined, domain, first)

    # ------------------------------------------------------------ new copies

    async def _prove_new(self, domain: str) -> None:
        """Make one pass over the copies that a member has acknowledged but not proven."""
        after: Version = (b"", b"")
        futile_seconds = 0.0
        while True:
            began = self.catalog.clock.monotonic()
            found = await asyncio.to_thread(proofs.unproven_copies, self.catalog.writer, domain, after, PROVEN_AT_ONCE)
            now = self.catalog.clock.monotonic()
            due = [one for one in found if self._pause(domain, one.version).until <= now]
            if not due:
                futile_seconds += now - began
            if futile_seconds >= SLOW_SEARCH_SECONDS:
                self._search_at[domain] = now + SEARCH_PAUSE_FACTOR * futile_seconds
            questions = [Challenge(one.version, self._place(domain, one)) for one in due]
            answers = await self._ask_new(domain, questions, {one.version for one in due if one.missed_at is not None})
            await self._note_new(domain, answers)
            if set(answers.values()) == {ChallengeResult.SILENCE}:
                await self._note_silence(domain)
                return
            if len(found) < PROVEN_AT_ONCE:
                return
            after = found[-1].version

    async def _ask_new(
        self, domain: str, questions: Sequence[Challenge], missed: Set[Version]
    ) -> dict[Challenge, ChallengeResult]:
        """Challenge a member about new copies. Those that were never `missed` are sampled; the rest get the sample's
        result if all of it is shown, or if the member fetched most of it elsewhere for the answer."""
        answers = dict.fromkeys(questions, ChallengeResult.SHOWN)
        slots = asyncio.Semaphore(ASKED_AT_ONCE)

        async def ask(question: Challenge) -> None:
            async with slots:
                answers[question] = await self._ask_watched(domain, question, question.version in missed)

        def is_new(version: Version) -> bool:
            pause = self._pauses.get((domain, version))
            return version not in missed and (pause is None or pause.borrowed > 0)

        new = [question for question in questions if is_new(question.version)]
        sample = self.random.sample(new, min(SAMPLED, len(new)))
        others = set(new) - set(sample)
        await asyncio.gather(*(ask(question) for question in questions if question not in others))
        found = [answers[question] for question in sample]
        if 2 * found.count(ChallengeResult.BORROWED) > len(found):
            answers |= dict.fromkeys(others, ChallengeResult.BORROWED)
        elif any(answer is not ChallengeResult.SHOWN for answer in found):
            await asyncio.gather(*(ask(question) for question in questions if question in others))
        return answers

    def _place(self, domain: str, copy: proofs.UnprovenCopy) -> float:
        """The position to challenge: the one that was missing last time, else a random one. After a borrowed answer it
        is random too, since the member may have kept those bytes."""
        if copy.missed_at is None or self._pause(domain, copy.version).borrowed:
            return self.random.random()
        return copy.missed_at

    def _pause(self, domain: str, version: Version) -> _Pause:
        return self._pauses.get((domain, version)) or _Pause()

    async def _ask_watched(self, domain: str, question: Challenge, is_missing: bool) -> ChallengeResult:
        """Challenge a new copy, and detect whether the member fetched the bytes elsewhere for the answer: it then has a
        read ticket that it did not have before. An earlier ticket is suspect only if the copy was missing or borrowed
        before, because media servers read a new file before their own home has it."""
        source = domain, question.version[0]
        if self._shown_unaided[source] >= WATCHED:
            return await self._ask(domain, question)
        reads_already = await self._may_have_borrowed(domain, question.version)
        answer = await self._ask(domain, question)
        if answer is not ChallengeResult.SHOWN:
            return answer
        if reads_already:
            is_suspect = is_missing or self._pause(domain, question.version).borrowed
            return ChallengeResult.BORROWED if is_suspect else ChallengeResult.SHOWN
        if await self._may_have_borrowed(domain, question.version):
            return ChallengeResult.BORROWED
        self._shown_unaided[source] += 1
        return ChallengeResult.SHOWN

    async def _note_new(self, domain: str, answers: Mapping[Challenge, ChallengeResult]) -> None:
        if examination := self._examinations.get(domain):
            examination.admit(question.version for question in answers)
        shown, missing = [], []
        borrowed = 0
        for question, answer in answers.items():
            if answer is ChallengeResult.SHOWN:
                shown.append(question.version)
                self._pauses.pop((domain, question.version), None)
                continue
            pause = self._pauses.setdefault((domain, question.version), _Pause())
            if pause.note(answer, self.catalog.clock.monotonic()):
                missing.append((question.version, question.place))
                borrowed += answer is ChallengeResult.BORROWED
        if shown:
            await self._answered(domain)
            await self.catalog.change(proofs.note_shown, domain, shown)
        if missing:
            await self._note_missing(domain, missing)
        if 2 * borrowed > len(answers) >= LEAST_BORROWED:
            await self._note_failed(domain)

    async def _note_missing(self, domain: str, missing: Sequence[tuple[Version, float]]) -> None:
        await self.catalog.change(proofs.note_missed, domain, missing)
        self.catalog.observer.warning(
            "copies.missing", member=domain, versions=len(missing), version=missing[0][0][1].hex()
        )

    # ------------------------------------------------------------ once a day

    async def _examine(self, domain: str) -> None:
        """Send the daily challenges that are due, one after the other. Repeats of missed ones wait for a later call."""
        examination = self._examinations.get(domain)
        if examination is None:
            examined = proofs.examined_members(self.catalog.writer)[domain]
            due = questions_due(examined.asked_until, self.catalog.clock.wall())
            questions = await asyncio.to_thread(self._draw, domain, due)
            examination = self._examinations[domain] = Examination(deque(questions))
        while (question := examination.next(self.catalog.clock.monotonic())) is not None:
            if not is_wanted_at(self.catalog.writer, question.version, domain):
                examination.drop(question.version)
                continue
            answer = await self._ask(domain, question)
            if answer is ChallengeResult.SHOWN and await self._may_have_borrowed(domain, question.version):
                answer = ChallengeResult.BORROWED
            if examination.note(question, answer, self.catalog.clock.monotonic()):
                await self._note_missing(domain, [(question.version, question.place)])
            if answer is ChallengeResult.SILENCE:
                await self._note_silence(domain)
                return
            await self._answered(domain)
            await asyncio.sleep(REST_SECONDS)
        if examination.is_over:
            del self._examinations[domain]
            now = proofs.ExaminedMember(self.catalog.clock.wall(), examination.has_failed)
            await self.catalog.change(proofs.note_examined, domain, now)
            self.catalog.observer.info(
                "copies.examined", member=domain, questions=examination.asked, missing=len(examination.missing)
            )
            for key in await asyncio.to_thread(self._unwanted, list(self._pauses)):
                self._pauses.pop(key, None)

    def _unwanted(self, copies: Iterable[tuple[str, Version]]) -> list[tuple[str, Version]]:
        """The copies that were released or assigned to another member, and so will never be proven."""
        return [(one, version) for one, version in copies if not is_wanted_at(self.catalog.writer, version, one)]

    async def _may_have_borrowed(self, domain: str, version: Version) -> bool:
        """Whether a member has a read ticket for the version at another home. This includes homes whose copy is not yet
        proven or acknowledged."""
        if self.has_ticket_here(domain, self.catalog.reader.layout(*version).layout_hash):
            return True
        reader = self.catalog.reader
        known = reader.placed_members(*version), reader.holders(*version), reader.partial_holders(*version)
        for other in dict.fromkeys(chain.from_iterable(known)):
            if other not in (domain, self.catalog.own_domain):
                with suppress(CollectiveError):
                    if domain in (await self.provider.open(other, *version)).readers:
                        return True
        return False

    def _draw(self, domain: str, questions: int) -> list[Challenge]:
        there = totals_at(self.catalog.reader, domain)
        copies = proofs.copies_in_order(self.catalog.writer, domain)
        return draw_questions(copies, there.held, there.held_bytes, questions, self.random)

    # ------------------------------------------------------------ one question

    async def shows_every_chunk(self, domain: str, version: Version, at_most: int | None = None) -> bool:
        """Whether a member returns a segment of each chunk of a version now, from its own storage, and finds the
        rest of each intact; `at_most`: of so many, spread over the version."""
        layout = self.catalog.reader.layout(*version)
        count = VersionLayout(layout.size_bytes, layout.chunk_size_bytes).chunk_count
        count = min(count, at_most or count)
        holder = self._holder(domain, version)
        for indexes in by_count(range(count), VERIFIED_AT_ONCE):
            places = [(index + self.random.uniform(0.01, 0.99)) / count for index in indexes]
            answers = await asyncio.gather(*(self._read(holder, Challenge(version, at), check=True) for at in places))
            if any(answer is not ChallengeResult.SHOWN for answer in answers):
                return False
        return not await self._may_have_borrowed(domain, version)

    async def spot_check(self, versions: Set[Version]) -> bool:
        """Whether other homes show a sample of these versions' chunks now."""
        reader = self.catalog.reader
        for version in self.random.sample(sorted(versions), min(len(versions), ASKED_AT_ONCE)):
            for other in sorted({*reader.holders(*version)} - {reader.own_domain}):
                with suppress(CollectiveError):
                    if await self.shows_every_chunk(other, version, ASKED_AT_ONCE):
                        break
            else:
                return False
        return True

    def _holder(self, domain: str, version: Version) -> Holder:
        return Holder(domain, *version, self.provider, self.connections, self.catalog.clock)

    async def _ask(self, domain: str, question: Challenge) -> ChallengeResult:
        return await self._read(self._holder(domain, question.version), question)

    async def _read(self, holder: Holder, question: Challenge, *, check: bool = False) -> ChallengeResult:
        """Read one segment with its chunk's hashes, and compare them with the chunk's id."""
        found = None
        try:
            found = await self._segment_at(holder.domain, question)
            if found is not None:  # else there is nothing to show: a hole
                page_index, page, id_, segment = found
                await holder.read_verified(id_, page_index, page, segment, check=check)
        except NotFound:
            return ChallengeResult.MISSING
        except Corrupt:
            if found is not None:  # the member then sets the chunk aside, and has it sent again
                with suppress(CollectiveError):
                    await holder.check(id_, page_index, page)
            return ChallengeResult.MISSING
        except CollectiveError:
            return ChallengeResult.SILENCE
        return ChallengeResult.SHOWN

    async def _segment_at(self, domain: str, question: Challenge) -> tuple[int, bytes, bytes, int] | None:
        """(page's index, page, chunk id, segment); None where no chunk of that page has bytes. A page that is not here
        is requested from the member, as part of the challenge. Raises: NotFound, Corrupt, Unreachable."""
        layout = self.catalog.reader.layout(*question.version)
        if not layout.pages:
            return None
        at = question.place * VersionLayout(layout.size_bytes, layout.chunk_size_bytes).chunk_count
        page_index, in_page = divmod(int(at), CHUNKS_PER_PAGE)
        name = layout.pages[page_index]
        if (page := self.catalog.reader.page(name)) is None:
            (page,) = await self.provider.fetch_pages(domain, *question.version, [name])
            if page_name(page) != name:
                raise Corrupt("a page is not the one the layout names")
        chunks = decode_page(page)
        for chunk in (*chunks[in_page:], *chunks[:in_page]):
            if chunk.id is not None:
                return page_index, page, chunk.id, int(at % 1 * segment_count(chunk.size_bytes))
        return None
