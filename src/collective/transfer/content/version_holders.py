"""The members that hold one version, in the order in which a reader asks them."""

from __future__ import annotations

import contextlib
from typing import Protocol

from collective.catalog import VersionReference
from collective.core.clock import Clock
from collective.core.errors import CollectiveError
from collective.transfer.content.holder import Holder, VersionFacts
from collective.transfer.content.holder_speeds import HolderSpeeds
from collective.transfer.content.line_rate import LineRate
from collective.transfer.content.ticket_client import RpcTicketProvider
from collective.transfer.content.version_pages import KnownChunk
from collective.transfer.peers.connection_pool import ConnectionPool
from collective.wire import control_pb2

ORDER_SECONDS = 5.0  # for so long short reads go where the last one went, whichever home got a copy since


class FetcherParts(Protocol):
    """What the versions of one process share: see `download.Fetcher`."""

    reader: VersionFacts
    provider: RpcTicketProvider
    connections: ConnectionPool
    own_domain: str
    clock: Clock
    backed_off: dict[str, float]
    speeds: HolderSpeeds

    def rate_of(self, domain: str) -> LineRate | None: ...

    def failed(self, holder: Holder, error: CollectiveError, chunk: KnownChunk | None) -> None: ...

    def back_off(self, holder: Holder, reason: str) -> None: ...

    def end_back_off(self, domain: str) -> None: ...


class VersionHolders:
    """Whole copies come first; among them those that have not failed lately: this home, then the fastest."""

    def __init__(self, reference: VersionReference, fetcher: FetcherParts) -> None:
        self._version = reference.store_id, reference.version_id
        self._fetcher = fetcher
        self._known: dict[str, Holder] = {}
        self._prefetched: dict[str, control_pb2.OpenVersionReply] = {}  # tickets of members that are not in `_known`
        self._best = ""
        self._ordered_at = float("-inf")

    def all(self) -> list[Holder]:
        """The best first. Looked up each time, since copies come and go."""
        now = self._fetcher.clock.monotonic()
        whole = self._fetcher.speeds.fastest_first(self._fetcher.reader.holders(*self._version))
        ordered = sorted(
            map(self.of, (*whole, *self._fetcher.reader.partial_holders(*self._version))),
            key=lambda holder: (
                holder.domain not in whole,
                self._fetcher.backed_off.get(holder.domain, 0.0) > now,
                holder.domain != self._fetcher.own_domain,
            ),
        )
        self._ordered_at, self._best = now, ordered[0].domain if ordered else ""
        return ordered

    def other_whole_copies(self) -> list[Holder]:
        """Other homes with a whole copy."""
        whole = self._fetcher.reader.holders(*self._version)
        return [self.of(domain) for domain in whole if domain != self._fetcher.own_domain]

    def best(self) -> Holder | None:
        """For short reads and what is fetched ahead: the best one, looked up now and then. While the database cannot be
        read it stays the same."""
        if (now := self._fetcher.clock.monotonic()) - self._ordered_at > ORDER_SECONDS:
            self._ordered_at = now
            with contextlib.suppress(CollectiveError):
                self.all()
        return self.of(self._best) if self._best else None

    def of(self, domain: str) -> Holder:
        """That member, as this reader knows it."""
        if domain not in self._known:
            fetcher = self._fetcher
            self._known[domain] = Holder(domain, *self._version, fetcher.provider, fetcher.connections, fetcher.clock)
            if domain in self._prefetched:
                self._known[domain].use(self._prefetched.pop(domain))
        return self._known[domain]

    def begin_with(self, domain: str, ticket: control_pb2.OpenVersionReply) -> None:
        """Take the issuer of a prefetched ticket for the best, unless it failed lately. Its `Holder` is made when it is
        needed: of most files no more is read than came with the ticket."""
        self._prefetched[domain] = ticket
        now = self._fetcher.clock.monotonic()
        if self._fetcher.backed_off.get(domain, 0.0) <= now:
            self._ordered_at, self._best = now, domain

    def domains(self) -> list[str]:
        """Of all that were known so far."""
        return [*self._known, *self._prefetched]
