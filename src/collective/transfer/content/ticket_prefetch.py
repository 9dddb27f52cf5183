"""Prefetches the read tickets and first bytes of files that programs will probably open, many with one call.

A call for a single ticket costs the coordinator as much as all other work for a file's first bytes. For the holder's
audit log, the mount reports once a second which of these tickets programs have used.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

from collective.core.bounded_map import BoundedMap
from collective.core.errors import CollectiveError
from collective.core.sizes import MIB
from collective.core.tasks import Tasks
from collective.wire import control_pb2

MOST_KEPT = 1024  # 1 KB each, films up to 70 …
MOST_KEPT_BYTES = 16 * MIB  # … and first bytes beside them, 64 KiB of a film
KEPT_SECONDS = 240.0  # they are valid for longer, and a program that looks through a folder is quicker
VERSIONS_PER_CALL = 16
AWAITED_SECONDS = 0.5  # an open waits so long for a prefetch in flight, then asks for its own ticket
REPORT_SECONDS = 1.0
VERSIONS_REPORTED = 1024  # in one call; coordinators refuse more

ManyOpened = tuple[control_pb2.OpenVersionsReply, Sequence[bytes]]
"""An answer, and the first encrypted segments of each version in it, empty where there are none."""

AskVersions = Callable[[str, control_pb2.OpenVersionsRequest], Awaitable[ManyOpened | None]]
"""(member, request) -> the answer; None when it is not to be had in a quick way. Raises: CollectiveError."""


def tickets_in(
    answer: ManyOpened, asked: Sequence[bytes]
) -> Iterator[tuple[bytes, control_pb2.OpenVersionReply, bytes]]:
    """(version id, ticket, first encrypted segments) of the versions that were granted."""
    reply, attached = answer
    for version_id, opened, encrypted in zip(asked, reply.versions, attached, strict=False):
        if opened.signed_ticket:
            ticket = control_pb2.OpenVersionReply(nodes=reply.nodes)
            ticket.MergeFrom(opened)  # a part of the answer would keep the memory of all of it
            yield version_id, ticket, encrypted


class PrefetchedTicket(NamedTuple):
    """A ticket of this member with a version's first encrypted segments. It ends at `until` (of the event loop)."""

    issuer: str
    until: float
    ticket: control_pb2.OpenVersionReply
    encrypted: bytes


class TicketPrefetcher:
    """The prefetched tickets of one process. Close it before the connections that `ask` uses."""

    def __init__(self, ask: AskVersions) -> None:
        self._ask = ask
        self._tickets: OrderedDict[bytes, PrefetchedTicket] = OrderedDict()  # by version
        self._kept_bytes = 0
        self._coming: dict[bytes, asyncio.Task[None]] = {}  # by version
        self._unopened = BoundedMap[bytes, str](2 * MOST_KEPT)  # version -> the member that was asked
        self._used: dict[tuple[str, bytes], list[bytes]] = {}  # (member, store id) -> versions to be reported
        self._tasks = Tasks()
        self._reporting: asyncio.TimerHandle | None = None
        self._forgetting: asyncio.TimerHandle | None = None

    def fetch(self, domain: str, store_id: bytes, version_ids: Sequence[bytes]) -> None:
        """Ask this member for tickets of versions in one DataStore, in the background."""
        wanted = [version_id for version_id in dict.fromkeys(version_ids) if not self._has(domain, version_id)]
        self.expect(domain, wanted)
        for at in range(0, len(wanted), VERSIONS_PER_CALL):
            part = wanted[at : at + VERSIONS_PER_CALL]
            task = self._tasks.start(self._fetch(domain, store_id, part))
            self._coming.update(dict.fromkeys(part, task))

    def expect(self, domain: str, version_ids: Sequence[bytes]) -> None:
        """This member is asked for these before programs open them."""
        self._unopened.update(dict.fromkeys(version_ids, domain))

    def is_expected(self, version_id: bytes) -> bool:
        return version_id in self._unopened

    def _has(self, domain: str, version_id: bytes) -> bool:
        kept = self._tickets.get(version_id)
        return version_id in self._coming or (kept is not None and kept.issuer == domain)

    async def arrived(self, version_id: bytes) -> None:
        """Wait for the ticket, if it is on its way and comes soon."""
        if (coming := self._coming.get(version_id)) is not None:
            await asyncio.wait([coming], timeout=AWAITED_SECONDS)

    def take(self, version_id: bytes, issuer: str = "") -> PrefetchedTicket | None:
        """Remove and return the version's ticket, if it has not expired and, with `issuer`, is from that member."""
        kept = self._tickets.get(version_id)
        if kept is None or issuer not in ("", kept.issuer):
            return None
        self._drop(version_id)
        return kept if kept.until >= asyncio.get_running_loop().time() else None

    def note_opened(self, store_id: bytes, version_id: bytes) -> None:
        """A program opens a file: report it to the member that was asked ahead for it, if one was."""
        if (domain := self._unopened.pop(version_id, None)) is not None:
            self._used.setdefault((domain, store_id), []).append(version_id)
            if self._reporting is None:
                self._reporting = asyncio.get_running_loop().call_later(REPORT_SECONDS, self._report)

    def note_asked(self, domain: str, store_id: bytes, version_id: bytes) -> None:
        """The member is asked for this ticket alone, which it counts as an opening: it needs no report."""
        if version_id in (used := self._used.get((domain, store_id), [])):
            used.remove(version_id)

    def _keep(self, version_id: bytes, kept: PrefetchedTicket) -> None:
        self._drop(version_id)
        self._tickets[version_id] = kept
        self._kept_bytes += len(kept.encrypted)
        while len(self._tickets) > MOST_KEPT or self._kept_bytes > MOST_KEPT_BYTES:
            self._drop(next(iter(self._tickets)))

    def _drop(self, version_id: bytes) -> None:
        if (kept := self._tickets.pop(version_id, None)) is not None:
            self._kept_bytes -= len(kept.encrypted)

    def _forget(self) -> None:
        """Drop all tickets: the newest has expired."""
        self._tickets.clear()
        self._kept_bytes = 0

    async def close(self) -> None:
        """Report the remaining opens, and wait for the calls in flight."""
        self._report()
        if self._forgetting is not None:
            self._forgetting.cancel()
        await self._tasks.ended()

    def _report(self) -> None:
        if self._reporting is not None:
            self._reporting.cancel()
            self._reporting = None
        for domain, store_id in list(self._used):
            self._tasks.start(self._fetch(domain, store_id, ()))

    async def _fetch(self, domain: str, store_id: bytes, version_ids: Sequence[bytes]) -> None:
        used = self._used.pop((domain, store_id), [])[-VERSIONS_REPORTED:]
        request = control_pb2.OpenVersionsRequest(
            store_id=store_id, version_ids=version_ids, opened=used, with_beginnings=True
        )
        answer = None
        try:
            with suppress(CollectiveError):  # an open asks for its ticket again and reports the error
                answer = await self._ask(domain, request)
        finally:
            for version_id in version_ids:
                del self._coming[version_id]
        if answer is None:
            if used:  # reported with the next call
                self._used[domain, store_id] = [*used, *self._used.get((domain, store_id), ())]
            return
        loop = asyncio.get_running_loop()
        for version_id, ticket, encrypted in tickets_in(answer, version_ids):
            self._keep(version_id, PrefetchedTicket(domain, loop.time() + KEPT_SECONDS, ticket, encrypted))
        if self._forgetting is not None:
            self._forgetting.cancel()
        self._forgetting = loop.call_later(KEPT_SECONDS, self._forget)
