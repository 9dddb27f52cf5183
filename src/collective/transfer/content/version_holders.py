"""The members that hold one version, in the order in which a reader asks them."""

from __future__ import annotations

import contextlib
from typing import Protocol

from collective.catalog import VersionReference
from collective.core.clock import Clock
from collective.core.errors import CollectiveError
from collective.transfer.content.holder import Holder, VersionFacts
from collective.transfer.content.ticket_client import RpcTicketProvider
from collective.transfer.peers.connection_pool import ConnectionPool

ORDER_SECONDS = 5.0  # for so long short reads go where the last one went, whichever home got a copy since


class FetcherParts(Protocol):
    """What the versions of one process share: see `download.Fetcher`."""

    reader: VersionFacts
    provider: RpcTicketProvider
    connections: ConnectionPool
    own_domain: str
    clock: Clock
    backed_off: dict[str, float]


class VersionHolders:
    """Whole copies come first; among them those that have not failed lately, and this home before others."""

    def __init__(self, reference: VersionReference, fetcher: FetcherParts) -> None:
        self._version = reference.store_id, reference.version_id
        self._fetcher = fetcher
        self._known: dict[str, Holder] = {}
        self._best: tuple[float, Holder | None] = (float("-inf"), None)  # when it was looked up

    def all(self) -> list[Holder]:
        """The best first. Looked up each time, since copies come and go."""
        now = self._fetcher.clock.monotonic()
        whole = self._fetcher.reader.holders(*self._version)
        ordered = sorted(
            map(self.of, (*whole, *self._fetcher.reader.partial_holders(*self._version))),
            key=lambda holder: (
                holder.domain not in whole,
                self._fetcher.backed_off.get(holder.domain, 0.0) > now,
                holder.domain != self._fetcher.own_domain,
            ),
        )
        self._best = (now, ordered[0] if ordered else None)
        return ordered

    def best(self, now: float) -> Holder | None:
        """For short reads and what is fetched ahead: the best one, looked up now and then. While the database cannot be
        read it stays the same."""
        if now - self._best[0] > ORDER_SECONDS:
            self._best = now, self._best[1]
            with contextlib.suppress(CollectiveError):
                self.all()
        return self._best[1]

    def of(self, domain: str) -> Holder:
        """That member, as this reader knows it."""
        if domain not in self._known:
            fetcher = self._fetcher
            self._known[domain] = Holder(domain, *self._version, fetcher.provider, fetcher.connections, fetcher.clock)
        return self._known[domain]

    def use(self, holder: Holder) -> None:
        """Take this one for the best without looking it up, unless it failed lately."""
        now = self._fetcher.clock.monotonic()
        if self._fetcher.backed_off.get(holder.domain, 0.0) <= now:
            self._best = now, holder

    def domains(self) -> list[str]:
        """Of all that were known so far."""
        return list(self._known)
