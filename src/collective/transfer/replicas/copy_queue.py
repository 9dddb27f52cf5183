"""Which versions one worker of `sender` offers to a member next: retries that are due, then its lists, then the
deferred copies."""

import heapq
import math
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import groupby

from collective.catalog import Catalog, MissingCopy, holdings
from collective.catalog.holdings import missing_copies_numbered
from collective.core.backoff import Backoff
from collective.core.sizes import MIB, by_size
from collective.transfer.replicas.receiver import BACKUP_BYTES, COPIES_PER_CALL

SMALL_BYTES = 16 * MIB  # up to here versions go together …
BATCH_BYTES = 64 * MIB  # … up to so many bytes: a second at 500 Mbit/s, two minutes at 5
FIRST_PAUSE_SECONDS = 0.5
LAST_PAUSE_SECONDS = 60.0  # and as much more for each round of refused versions that wait already …
LONGEST_PAUSE_SECONDS = 3600.0  # … up to this: a full host may refuse a whole library for weeks
RETRIES_IN_A_ROW = 3  # rounds of what is offered again; then the list has a turn, however much is due
LIST_SECONDS = 600.0  # after which a list is begun anew: what was passed over may be readable here by then


def retry_backoff(rounds_waiting: int = 0) -> Backoff:
    return Backoff(FIRST_PAUSE_SECONDS, min(LONGEST_PAUSE_SECONDS, LAST_PAUSE_SECONDS * (1 + rounds_waiting)))


@dataclass
class CopyQueue:
    """Positions in a member's lists, and retries; times in monotonic seconds. `next_round`, `next_deferred` and `peek`
    read the database, and are not for event loops."""

    catalog: Catalog
    member: str
    small: bool  # whether it sends the small versions
    backups: bool  # whether it sends the versions of backup DataStores, up to BACKUP_BYTES
    stores: Mapping[bytes, bool] = field(default_factory=dict)  # DataStore with missing copies -> is a backup
    turn: int = 0  # start-time fair queuing: the virtual time, in bytes …
    next_turns: dict[bytes, int] = field(default_factory=dict)  # … and that of each DataStore's next version
    cursors: dict[bytes, int] = field(default_factory=dict)  # by DataStore
    begun_at: float = 0.0
    own_free_bytes: float = math.inf  # as `ReplicaSender` has it, for the threads that read the list
    retries: int = 0  # rounds since the list had its turn
    pauses: dict[int, Backoff] = field(default_factory=dict)  # of refused versions, by number
    too_large: dict[int, bytes] = field(default_factory=dict)  # the ids of those refused for lack of space, by number
    has_recovered: bool = False  # a refused version was taken since the list was begun
    waiting: list[tuple[float, int]] = field(default_factory=list)  # heap: when they are offered again
    deferred: deque[int] = field(default_factory=deque)  # numbers of third and further copies, up to `cursors`

    @property
    def per_round(self) -> int:
        return COPIES_PER_CALL if self.small else 1

    def lists(self) -> Iterator[tuple[bytes, int, int | None]]:
        """Its DataStores in the order of their turns, each with the least and greatest size that it sends of them."""
        for store_id, is_backup in sorted(self.stores.items(), key=lambda one: self.next_turns.get(one[0], 0)):
            if not (self.small or self.backups):
                yield store_id, (BACKUP_BYTES if is_backup else SMALL_BYTES) + 1, None
            elif is_backup == self.backups:
                yield (store_id, 0, SMALL_BYTES) if self.small else (store_id, SMALL_BYTES + 1, BACKUP_BYTES)

    def _advance(self, taken: Sequence[MissingCopy]) -> None:
        """Advance the positions past a round, and charge each DataStore its bytes, with a minimum for each version."""
        least_bytes = BATCH_BYTES // COPIES_PER_CALL
        for store_id, (*of_store,) in groupby(taken, key=lambda missing: missing.store_id):
            self.turn = max(self.turn, self.next_turns.get(store_id, 0))
            self.next_turns[store_id] = self.turn + sum(max(one.size_bytes, least_bytes) for one in of_store)
            self.cursors[store_id] = of_store[-1].number

    def begin_pass(self, own_free_bytes: float, now: float) -> None:
        """Begin the list anew if that is due. Refused versions keep their pauses, unless one was taken: the cause may
        be gone."""
        if own_free_bytes < self.own_free_bytes / 2:
            self.cursors = {}  # what was passed over until it arrives here is to be forwarded instead
        self.own_free_bytes = own_free_bytes
        if now - self.begun_at >= (LAST_PAUSE_SECONDS if self.has_recovered else LIST_SECONDS):
            self.waiting = sorted(
                (now if self.has_recovered else pause.until, number) for number, pause in self.pauses.items()
            )
            self.cursors, self.begun_at, self.has_recovered = {}, now, False
        if not self.cursors:
            self.deferred.clear()

    def put_back(self, found: Iterable[MissingCopy], now: float) -> None:
        """A round has failed: its versions go first when the member answers, except those that were postponed."""
        postponed = {number for _, number in self.waiting}
        for missing in found:
            if missing.number not in postponed:
                heapq.heappush(self.waiting, (now, missing.number))

    def postpone(self, number: int, now: float) -> None:
        """A version was refused."""
        pause = self.pauses.setdefault(number, retry_backoff(len(self.pauses) // self.per_round))
        pause.begin(now)
        heapq.heappush(self.waiting, (pause.until, number))

    def next_round(self) -> list[MissingCopy]:
        """The next round: retries that are due, else the next versions in the lists; [] at their end."""
        if self.retries >= RETRIES_IN_A_ROW and (found := self._take_from_lists()):
            return found
        while due := self._take_due():
            found = missing_copies_numbered(self.catalog.writer, self.member, [*due], self.own_free_bytes)
            for number in set(due) - {missing.number for missing in found}:
                self.pauses.pop(number, None)  # it arrived on another way, or is not wanted any more
                self.too_large.pop(number, None)
            if found:
                self.retries += 1
                taken = one_round(found)
                for missing in found[len(taken) :]:
                    heapq.heappush(self.waiting, (due[missing.number], missing.number))
                return sorted(taken, key=lambda missing: missing.store_id)
        return self._take_from_lists()

    def _take_from_lists(self) -> list[MissingCopy]:
        """Take the next round off the lists."""
        self.retries = 0
        taken = one_round(self.peek())
        self._advance(taken)
        return taken

    def peek(self) -> list[MissingCopy]:
        """The next versions that wait for no retry, beginning with the DataStore whose turn it is. The cursors advance
        only past versions that are skipped."""
        listed = partial(holdings.missing_copies, self.catalog.writer, self.member)
        upcoming: list[MissingCopy] = []
        for store_id, least, greatest in self.lists():
            while len(upcoming) < self.per_round:
                after = self.cursors.get(store_id, 0)
                found, end = listed(store_id, after, self.per_round, least, greatest, self.own_free_bytes)
                new = [missing for missing in found if missing.number not in self.pauses]
                self.cursors[store_id] = new[0].number - 1 if new else end
                upcoming += new
                if new or not found:
                    break
        return upcoming[: self.per_round]

    def next_deferred(self) -> list[MissingCopy]:
        """The next round of the deferred copies; [] when none is left."""
        while numbers := [self.deferred.popleft() for _ in range(min(self.per_round, len(self.deferred)))]:
            if found := missing_copies_numbered(self.catalog.writer, self.member, numbers, self.own_free_bytes):
                taken = one_round(found)
                self.deferred.extendleft(missing.number for missing in reversed(found[len(taken) :]))
                return sorted(taken, key=lambda missing: missing.store_id)
        return []

    def _take_due(self) -> dict[int, float]:
        """Numbers whose pause is over, and since when; the oldest first."""
        due: dict[int, float] = {}
        now = self.catalog.clock.monotonic()
        while self.waiting and self.waiting[0][0] <= now and len(due) < self.per_round:
            since, number = heapq.heappop(self.waiting)
            due[number] = since
        return due


def one_round(found: Iterable[MissingCopy]) -> list[MissingCopy]:
    """The first ones, up to `BATCH_BYTES`."""
    return next(by_size(found, lambda missing: missing.size_bytes, BATCH_BYTES), [])
