"""Uploads a mount's contents to this home's nodes; plans and connections are kept from one upload to the next.

The coordinator gives a plan (ticket, secrets, a node) for many uploads at once. It is used until its time or its bytes
are nearly over, an upload fails or a node begins to be drained: otherwise each small file would cost a call and a TLS
handshake.

The retry of a content reads and encrypts all that fitted before. So after the nodes were full, a retry first asks for
space, until 30 times the duration of the failed attempt has passed.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from weakref import WeakSet

from collective.catalog.commit.adopted_queue import adopted_version
from collective.core.backoff import Backoff
from collective.core.bounded_map import BoundedMap
from collective.core.clock import Clock
from collective.core.errors import CollectiveError, Full, Refused
from collective.core.layout import MAX_ENCRYPTED_CHUNK_BYTES, encrypted_size
from collective.core.sizes import MIB
from collective.daemon.library_client import ReadSide
from collective.mount.coordinator_interface import EncryptedContent, PlainContent
from collective.transfer.content.node_client import NodeClient, UploadPlan
from collective.transfer.content.upload import TICKETS_TRIED, BaseVersion, upload_content, upload_whole
from collective.wire import control_pb2, feed_pb2

BeginUpload = Callable[[bytes, int, int], Awaitable[control_pb2.BeginUploadReply]]
"""(store id, bytes of the ticket, bytes that must be free) -> the coordinator's answer."""
PLAN_BYTES = 256 * MIB
PLAN_SECONDS = 240.0  # a ticket holds for ten minutes; what begins under it must also end under it
FULL_PAUSE_SECONDS = 0.5, 60.0  # the first and the last; space for the whole content ends a pause
FULL_PAUSE_FACTOR = 30
LONGEST_FULL_PAUSE_SECONDS = 3600.0
RETRY_FREE_BYTES = 128 * MIB  # more than the last pieces of a dozen full nodes


@dataclass
class _Plan:
    """One plan and the client of its nodes; `users` are the uploads under way."""

    key_name: bytes
    client: NodeClient
    plan: UploadPlan
    until: float
    left_bytes: int
    drain_stamp: object
    users: int = 0


class Uploader:
    """Uploads of one process. Close it when the last is over."""

    def __init__(self, side: ReadSide, begin: BeginUpload, clock: Clock) -> None:
        self._side = side
        self._begin = begin
        self._clock = clock
        self._plans: dict[bytes, _Plan] = {}
        self._gates: dict[bytes, asyncio.Lock] = {}
        self._clients = WeakSet[NodeClient]()  # also of replaced plans whose uploads go on
        self._full: dict[tuple[bytes, int], tuple[Backoff, Full]] = BoundedMap(1024)
        """By store id and size of a content that did not fit: its pause, and the error."""

    def unconfirmed_seconds(self) -> float:
        return min((client.unconfirmed_seconds for client in self._clients), default=math.inf)

    async def upload(self, content: PlainContent) -> EncryptedContent:
        """See `mount.coordinator_interface.Committer.upload`."""
        key, began = (content.store_id, content.size_bytes), self._clock.monotonic()
        pause = Backoff(*FULL_PAUSE_SECONDS)
        if key in self._full:
            pause, error = self._full[key]
            if began < pause.until and not await self._has_space(content, min(content.size_bytes, RETRY_FREE_BYTES)):
                raise error.bare()
            self._full.pop(key, None)
        try:
            for _ in range(TICKETS_TRIED - 1):
                with suppress(Refused):  # a program would take it for a lack of rights
                    return await self._upload(content)
            return await self._upload(content)
        except Full as error:
            now = self._clock.monotonic()
            pause.begin(now, min(FULL_PAUSE_FACTOR * (now - began), LONGEST_FULL_PAUSE_SECONDS))
            self._full[key] = pause, error.bare()
            with suppress(CollectiveError):  # the coordinator does not see a node's refusal
                await self._has_space(content, MAX_ENCRYPTED_CHUNK_BYTES)
            raise

    async def _has_space(self, content: PlainContent, size_bytes: int) -> bool:
        """Ask the coordinator, which begins to free space if so much is lacking. Raises: Refused, Unreachable."""
        with suppress(Full):
            await self._begin(content.store_id, content.size_bytes, size_bytes)
            return True
        return False

    async def _upload(self, content: PlainContent) -> EncryptedContent:
        plan = await self._use_plan(content.store_id, content.size_bytes)
        try:
            previous = None
            if content.previous is not None:
                reference = adopted_version(self._side.reader, content.previous)
                source = await self._side.fetcher.open(reference, for_bytes=False)
                previous = BaseVersion(source.layout, source.chunks, source.page_names)
            send = partial(
                upload_content, content, plan.plan, changed=content.changed, previous=previous, zeros=content.zeros
            )
            uploaded = await upload_whole(plan.client, send)
        except Exception:  # one that is cancelled, since its file was removed, says nothing of the plan
            if self._plans.get(content.store_id) is plan:
                del self._plans[content.store_id]
            raise
        finally:
            plan.users -= 1
            if not plan.users and self._plans.get(content.store_id) is not plan:
                await plan.client.aclose()
        made = feed_pb2.Content(
            size_bytes=uploaded.layout.size_bytes,
            version_id=uploaded.layout.version_id,
            key_pages=uploaded.layout.key_pages,
            key_name=plan.key_name,
            hole_bytes=uploaded.hole_bytes,
        )
        return EncryptedContent(made, uploaded.layout, uploaded.pages, uploaded.key_pages)

    async def close(self) -> None:
        while self._plans:  # uploads that fail meanwhile remove theirs
            _, plan = self._plans.popitem()
            await plan.client.aclose()

    async def _use_plan(self, store_id: bytes, size_bytes: int) -> _Plan:
        """A plan with time and bytes for this upload, which counts among its users from now on."""
        async with self._gates.setdefault(store_id, asyncio.Lock()):
            plan = self._plans.get(store_id)
            if plan is None or not self._is_usable(plan, size_bytes):
                self._plans.pop(store_id, None)
                if plan is not None and not plan.users:  # else its last user closes it
                    await plan.client.aclose()
                plan = self._plans[store_id] = await self._ask(store_id, size_bytes)
            plan.left_bytes -= encrypted_size(size_bytes)  # as the node counts
            plan.users += 1
            return plan

    def _is_usable(self, plan: _Plan, size_bytes: int) -> bool:
        is_current = plan.until >= self._clock.monotonic() and plan.drain_stamp == self._side.drain_stamp()
        return is_current and plan.left_bytes >= encrypted_size(size_bytes)

    async def _ask(self, store_id: bytes, size_bytes: int) -> _Plan:
        limit, drain_stamp = max(size_bytes, PLAN_BYTES), self._side.drain_stamp()
        # the journal has accepted the content, so no space is demanded in advance: the nodes may have most of it
        reply = await self._begin(store_id, limit, 0)
        plan = UploadPlan.of(reply)
        until = self._clock.monotonic() + PLAN_SECONDS
        self._clients.add(client := NodeClient(plan, self._side.dial))
        return _Plan(reply.key_name, client, plan, until, limit, drain_stamp)
