"""Recovery with other members' help after a rollback of this home's database; and the return of superseded entries.

A home with unverified feeds asks every member for all that it may follow (`Follow` with `all_feeds`); a member that has
sent everything has answered. Superseded entries are returned by `HandBack`: a home that rolled entries back sends them
to their writer, again at every epoch that opens later, until its own database no longer has them. The same call shows
the writer a fork.
"""

import asyncio
import math
from contextlib import suppress
from dataclasses import dataclass, field

from collective.catalog import Catalog, SupersededEntries
from collective.catalog.feeds import rollback_check
from collective.catalog.recovery import return_entries
from collective.catalog.recovery.late_answers import note_late_answer, unanswered
from collective.catalog.recovery.return_entries import MAX_BATCH_ENTRIES
from collective.core.backoff import Backoff
from collective.core.errors import CollectiveError, Conflict, Refused
from collective.net.calls import HAND_BACK
from collective.net.methods import Caller
from collective.transfer.feeds.sync import EntryTaker, PullResult
from collective.transfer.peers.client import PeerCalls
from collective.wire import control_pb2

CALL_TIMEOUT_SECONDS = 15.0
ASK_AGAIN_SECONDS = 3.0  # after a member that could not be asked, or did not send everything
PAUSE_SECONDS = 5.0  # after a call that failed: the owner is away, or still in recovery mode
EVIDENCE_SECONDS = 120.0  # at most between two reports of a fork: another copy of its writer's home may answer next
CONFIRM_SECONDS = 60.0  # members are asked so long whether they follow new epochs: those of 0.1.0 never confirm it


@dataclass
class RollbackRecovery:
    """While a feed is unverified: fetches what all members have of it, notes who has answered, and takes the entries
    that they hand back."""

    catalog: Catalog
    taker: EntryTaker
    coordinators: PeerCalls
    _not_before: dict[str, float] = field(default_factory=dict)  # member -> monotonic seconds
    _unconfirmed: set[str] = field(default_factory=set)  # members not known to follow the new epochs
    _confirm_until: float = 0.0

    async def tick(self, now: float) -> None:
        """Ask the members that have not answered, `now` in monotonic seconds; while the member list is unknown or has
        no others, all known homes."""
        writer = self.catalog.writer
        if not writer.unverified_feeds():
            self._confirm_until = min(self._confirm_until, now + CONFIRM_SECONDS)
            unconfirmed = self._unconfirmed if now < self._confirm_until else ()
            asked = sorted({*unconfirmed, *unanswered(writer)})
            late = [domain for domain in asked if self._not_before.get(domain, 0.0) <= now]
            await asyncio.gather(*(self._ask_late(domain, now) for domain in late))
            return
        # excused members are asked only when no other is left
        awaited = rollback_check.awaited(writer) or rollback_check.not_responded(writer)
        asked = awaited if writer.own_is_admitted() and awaited else self.coordinators.peer_directory.domains()
        due = [domain for domain in asked if self._not_before.get(domain, 0.0) <= now]
        await asyncio.gather(*(self._ask(domain, now) for domain in due))
        self._unconfirmed, self._confirm_until = set(writer.member_responses.answered), math.inf

    async def _ask_late(self, domain: str, now: float) -> None:
        """After the recovery, check that a member follows the new epochs and keeps no superseded entries. If it follows
        the epochs of a second machine that recovered at the same time, it sends their entries, and this home stops
        signing."""
        pulled = await self._pull(domain, now + PAUSE_SECONDS)
        if pulled is not None and pulled.returned and pulled.complete:
            self._unconfirmed.discard(domain)
            await self.catalog.change(note_late_answer, domain)
            self.catalog.observer.info("waking.answered", member=domain)

    async def _ask(self, domain: str, now: float) -> None:
        pulled = await self._pull(domain, now + ASK_AGAIN_SECONDS)
        if pulled is None:
            return
        if pulled.complete and rollback_check.note_answer(self.catalog.writer, domain):
            self.catalog.observer.info("waking.answered", member=domain)
        if pulled.progress:
            self._not_before.pop(domain, None)
        self.catalog.notifier.notify()

    async def _pull(self, domain: str, again_at: float) -> PullResult | None:
        """Fetch all that a member has; None when it does not answer."""
        self._not_before[domain] = again_at
        try:
            return await self.taker.pull(domain)
        except CollectiveError as error:
            self.catalog.observer.debug("waking.not_answered", member=domain, reason=error.message)
            return None

    async def hand_back(self, caller: Caller, request: control_pb2.HandBackRequest) -> control_pb2.HandBackReply:
        """Keep entries of own feeds that came back; every one is verified as ours. Durable when it answers."""
        if len(request.entries) > MAX_BATCH_ENTRIES:
            raise Refused(f"{len(request.entries)} entries in one call", f"hand back up to {MAX_BATCH_ENTRIES}")

        def keep() -> None:
            receiver = self.catalog.receiver
            if request.evidence:
                receiver.take_evidence(request.evidence)
            for entry in request.entries:
                try:
                    receiver.take_returned(entry)
                except Conflict as error:  # two histories of ours: kept as evidence; the rest is taken all the same
                    self.catalog.observer.warning("waking.conflict", feed=request.feed_id.hex(), reason=error.message)

        await self.catalog.write(keep)
        self.catalog.notifier.notify()
        return control_pb2.HandBackReply()


@dataclass
class SupersededSender:
    """The other side: returns entries that were rolled back here to their owner, one batch for each feed and round."""

    catalog: Catalog
    coordinators: PeerCalls
    _not_before: dict[str, float] = field(default_factory=dict)  # owner -> monotonic seconds
    _evidence_pause: Backoff = field(default_factory=lambda: Backoff(PAUSE_SECONDS, EVIDENCE_SECONDS))
    _all_returned: object = None  # the state at which nothing was left to send

    async def tick(self, now: float) -> None:
        """One round, `now` in monotonic seconds. A call that fails is made again later."""
        if self._evidence_pause.is_over(now, self.catalog.writer.forked_feeds()):
            self._evidence_pause.begin(now)
            for owner, feed_id, evidence in return_entries.fork_reports(self.catalog.writer):
                with suppress(CollectiveError):
                    request = control_pb2.HandBackRequest(feed_id=feed_id, evidence=evidence)
                    await self.coordinators.call(owner, HAND_BACK, request, CALL_TIMEOUT_SECONDS)
        if (state := return_entries.superseded_state(self.catalog.writer)) == self._all_returned:
            return
        if not (batches := return_entries.superseded_entries(self.catalog.writer)):
            self._all_returned = state
        for superseded in batches:
            if self._not_before.get(superseded.owner, 0.0) > now:
                continue
            try:
                await self._send(superseded)
            except CollectiveError as error:
                self._not_before[superseded.owner] = now + PAUSE_SECONDS
                self.catalog.observer.warning("waking.hand_back_failed", owner=superseded.owner, reason=error.message)

    async def _send(self, superseded: SupersededEntries) -> None:
        if not self.coordinators.peer_directory.endpoints(superseded.owner):
            return
        request = control_pb2.HandBackRequest(feed_id=superseded.feed_id, entries=superseded.entries)
        await self.coordinators.call(superseded.owner, HAND_BACK, request, CALL_TIMEOUT_SECONDS)
        await self.catalog.change(return_entries.note_returned, superseded)
        count = len(superseded.entries)
        self.catalog.observer.info(
            "waking.handed_back", owner=superseded.owner, feed=superseded.feed_id.hex(), entries=count
        )
