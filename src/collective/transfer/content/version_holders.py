"""The members that hold one version, in the order in which a reader asks them."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping

from collective.catalog import VersionReference
from collective.core.clock import Clock
from collective.core.errors import CollectiveError
from collective.transfer.content.holder import Holder, TicketProvider, VersionFacts
from collective.transfer.peers.connection_pool import ConnectionPool

ORDER_SECONDS = 5.0  # for so long short reads go where the last one went, whichever home got a copy since


class VersionHolders:
    """Whole copies come first; among them those that have not failed lately, and this home before others.
    `backed_off`: member -> monotonic time until which it is asked last."""

    def __init__(
        self,
        reference: VersionReference,
        reader: VersionFacts,
        provider: TicketProvider,
        connections: ConnectionPool,
        backed_off: Mapping[str, float],
        own_domain: str,
        clock: Clock,
    ) -> None:
        self._reference = reference
        self._reader = reader
        self._provider = provider
        self._connections = connections
        self._backed_off = backed_off
        self._own_domain = own_domain
        self._clock = clock
        self._known: dict[str, Holder] = {}
        self._best: tuple[float, Holder | None] = (float("-inf"), None)  # when it was looked up

    def all(self) -> list[Holder]:
        """The best first. Looked up each time, since copies come and go."""
        now, version = self._clock.monotonic(), (self._reference.store_id, self._reference.version_id)
        whole = self._reader.holders(*version)
        ordered = sorted(
            map(self.of, (*whole, *self._reader.partial_holders(*version))),
            key=lambda holder: (
                holder.domain not in whole,
                self._backed_off.get(holder.domain, 0.0) > now,
                holder.domain != self._own_domain,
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
        if (holder := self._known.get(domain)) is None:
            holder = self._known[domain] = Holder(
                domain,
                self._reference.store_id,
                self._reference.version_id,
                self._provider,
                self._connections,
                self._clock,
            )
        return holder

    def use(self, holder: Holder) -> None:
        """Take this one for the best, without looking it up."""
        self._best = self._clock.monotonic(), holder

    def domains(self) -> list[str]:
        """Of all that were known so far."""
        return list(self._known)
