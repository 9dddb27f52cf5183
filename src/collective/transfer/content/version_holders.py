"""Orders the members that hold a version by how they have behaved."""

import asyncio
import contextlib
from collections import deque
from collections.abc import Coroutine, Sequence
from dataclasses import dataclass

from collective.catalog import VersionReference
from collective.core.clock import Clock
from collective.core.errors import CollectiveError, Corrupt
from collective.core.observe import Observer
from collective.core.tasks import Tasks, end_all
from collective.transfer.content.absences import Absences
from collective.transfer.content.holder import Holder, VersionFacts
from collective.transfer.content.holder_speeds import HolderSpeeds
from collective.transfer.content.line_rate import LineRate
from collective.transfer.content.thin_lines import ThinLineWatch
from collective.transfer.content.ticket_client import RpcTicketProvider
from collective.transfer.content.version_pages import KnownChunk
from collective.transfer.peers.connection_pool import ConnectionPool
from collective.wire import control_pb2

BACK_OFF_SECONDS = 10.0  # a holder that failed or stalled is asked last for so long
THIN_SECONDS = 60.0  # a line counts as thin for so long after a read has shown it
MOST_ASKING = 256  # requests for tickets: a holder that is slower than the first falls behind
CHECK_SECONDS = 2.0  # a process that is done waits so long for a holder to look at its disk
ORDER_SECONDS = 5.0  # for so long short reads go where the last one went, whichever home got a copy since


@dataclass
class HolderTracker:
    """How the members have behaved towards one process, whichever version it read, and its background calls to them."""

    provider: RpcTicketProvider
    connections: ConnectionPool
    own_domain: str
    clock: Clock
    observer: Observer

    def __post_init__(self) -> None:
        self.backed_off: dict[str, float] = {}  # member -> monotonic time until
        self.rates: dict[str, LineRate] = {}  # by `line_of`, of those that are far or thin
        self._thin_until: dict[str, float] = {}  # monotonic
        self.absences = Absences(self.clock)
        self.speeds = HolderSpeeds(self.clock.monotonic, self.connections.received_bytes, self.end_back_off)
        self._asking: deque[asyncio.Task[None]] = deque()
        self._checks = Tasks()

    def back_off(self, holder: Holder, reason: str) -> None:
        """Ask this member last for a while, because of `reason`."""
        self.backed_off[holder.domain] = self.clock.monotonic() + BACK_OFF_SECONDS
        self.observer.info("fetch.holder_left", holder=holder.domain, reason=reason)

    def best_of(self, domains: Sequence[str]) -> str:
        """Of members with a whole copy: one that has not failed lately; this home, else the fastest."""
        now = self.clock.monotonic()
        return min(
            self.speeds.fastest_first(domains),
            key=lambda domain: (self.backed_off.get(domain, 0.0) > now, domain != self.own_domain),
        )

    def end_back_off(self, domain: str) -> None:
        """This member has proved faster than the one that was asked instead."""
        self.backed_off.pop(domain, None)

    def failed(self, holder: Holder, error: CollectiveError, chunk: KnownChunk | None = None) -> None:
        """A call to a holder failed, or its bytes of `chunk` did not verify."""
        self.absences.failed(holder.domain, error)
        self.back_off(holder, error.message)
        if chunk is not None and isinstance(error, Corrupt) and chunk.id not in holder.reported:
            holder.reported.add(chunk.id)
            self._checks.start(self._report_damage(holder, chunk))

    async def _report_damage(self, holder: Holder, chunk: KnownChunk) -> None:
        """Have the holder check a chunk: it replaces a broken one. Then, or if the call fails, it may be asked anew."""
        try:
            await holder.check(chunk.id, chunk.page_index, chunk.page)
        except CollectiveError as error:
            holder.reported.discard(chunk.id)
            self.observer.info("fetch.holder_checked", holder=holder.domain, outcome=error.message)

    def line_of(self, holder: Holder) -> str:
        """The nodes of another home share a line; each node of this home has its own."""
        return f"{holder.node_name}@{holder.domain}" if holder.domain == self.own_domain else holder.domain

    def watch_line(self, holder: Holder) -> contextlib.AbstractContextManager[None]:
        """For the time of a read: find out whether the line to a near holder is thin."""
        if (line := self.line_of(holder)) in self.rates and line not in self._thin_until:
            return contextlib.nullcontext()  # it is far
        return ThinLineWatch(self.connections, holder.sender, lambda: self._note_thin(holder))

    def _note_thin(self, holder: Holder) -> None:
        """Treat this holder like a distant one for a while."""
        if holder.domain == self.own_domain and not holder.node_name:
            return  # every node of this home would count as thin
        self._thin_until[self.line_of(holder)] = self.clock.monotonic() + THIN_SECONDS
        self.rates.setdefault(self.line_of(holder), LineRate())

    def known_rate(self, holder: Holder) -> LineRate | None:
        """As `rate_of`, but a far holder's round trip is not looked up again."""
        line = self.line_of(holder)
        return self.rate_of(holder) if line in self._thin_until else self.rates.get(line)

    def rate_of(self, holder: Holder) -> LineRate | None:
        """What the line to it carries, if that is long or thin. Else a slow holder has a busy processor or disk."""
        line = self.line_of(holder)
        is_thin = line in self._thin_until and self.clock.monotonic() < self._thin_until[line]
        if is_thin or (holder.domain != self.own_domain and self.provider.is_far(holder.domain)):
            return self.rates.setdefault(line, LineRate())
        self.rates.pop(line, None)
        return None

    def ask_in_background(self, asking: Coroutine[object, object, None]) -> asyncio.Task[None]:
        """Run a request for a ticket. The reader goes on as soon as any holder has answered."""
        if len(self._asking) >= MOST_ASKING:
            self._asking.popleft().cancel()
        self._asking.append(asyncio.create_task(asking))
        return self._asking[-1]

    async def close(self) -> None:
        await self._checks.ended(CHECK_SECONDS)
        await self._checks.cancel()
        await self.speeds.tasks.cancel()
        await end_all([*self._asking])


class VersionHolders:
    """Whole copies come first; among them those that have not failed lately: this home, then the fastest."""

    def __init__(self, reference: VersionReference, reader: VersionFacts, tracker: HolderTracker) -> None:
        self._version = reference.store_id, reference.version_id
        self._reader = reader
        self._tracker = tracker
        self._known: dict[str, Holder] = {}
        self._prefetched: dict[str, control_pb2.OpenVersionReply] = {}  # tickets of members that are not in `_known`
        self._best = ""
        self._ordered_at = float("-inf")

    def all(self) -> list[Holder]:
        """The best first. Looked up each time, since copies come and go."""
        now, own = self._tracker.clock.monotonic(), self._tracker.own_domain
        domains = self._reader.holders(*self._version)
        if is_own_thin := own in domains and self._tracker.rate_of(self.of(own)) is not None:
            domains = sorted(domains, key=lambda domain: domain != own)  # until another home proves faster
        whole = self._tracker.speeds.fastest_first(domains)
        ordered = sorted(
            map(self.of, (*whole, *self._reader.partial_holders(*self._version))),
            key=lambda holder: (
                holder.domain not in whole,
                self._tracker.backed_off.get(holder.domain, 0.0) > now,
                is_own_thin or holder.domain != own,
            ),
        )
        self._ordered_at, self._best = now, ordered[0].domain if ordered else ""
        return ordered

    def other_whole_copies(self) -> list[Holder]:
        """Other homes with a whole copy."""
        whole = self._reader.holders(*self._version)
        return [self.of(domain) for domain in whole if domain != self._tracker.own_domain]

    def best(self) -> Holder | None:
        """For short reads and what is fetched ahead: the best one, looked up now and then. While the database cannot be
        read it stays the same."""
        if (now := self._tracker.clock.monotonic()) - self._ordered_at > ORDER_SECONDS:
            self._ordered_at = now
            with contextlib.suppress(CollectiveError):
                self.all()
        return self.of(self._best) if self._best else None

    def of(self, domain: str) -> Holder:
        """That member, as this reader knows it."""
        if domain not in self._known:
            tracker = self._tracker
            self._known[domain] = Holder(
                domain, *self._version, tracker.provider, tracker.connections, tracker.clock, tracker.ask_in_background
            )
            if domain in self._prefetched:
                self._known[domain].use(self._prefetched.pop(domain))
        return self._known[domain]

    def begin_with(self, domain: str, ticket: control_pb2.OpenVersionReply) -> None:
        """Take the issuer of a prefetched ticket for the best, unless it failed lately. Its `Holder` is made when it is
        needed: of most files no more is read than came with the ticket."""
        self._prefetched[domain] = ticket
        now = self._tracker.clock.monotonic()
        if self._tracker.backed_off.get(domain, 0.0) <= now:
            self._ordered_at, self._best = now, domain

    def domains(self) -> list[str]:
        """Of all that were known so far."""
        return [*self._known, *self._prefetched]
