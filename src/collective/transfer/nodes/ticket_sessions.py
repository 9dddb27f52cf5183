"""Checks tickets presented on a data connection, and what they permit; the same at a node and a relaying coordinator.

    PRESENT (ticket, layout) --> handle --PRESENT_PAGE (a page the layout names)--> the chunks that page lists

A read ticket names layouts by their hashes. The caller presents one of these layouts, then its public pages, and may
read only the chunks that those list. Absent and forbidden chunks get the same answer. A handle ends with its ticket,
with a raised policy epoch, and with the connection.
"""

import itertools
from collections.abc import Buffer, Sequence
from dataclasses import dataclass, field

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from collective.chunks import compute_layout_hash, page_name
from collective.core.bounded_map import BoundedMap
from collective.core.clock import Clock
from collective.core.errors import NotFound, Refused, Unreachable
from collective.core.layout import decode_page, encrypted_size
from collective.identity import check_ticket, open_ticket
from collective.identity.tickets import ENDED_HINT
from collective.net.data.responses import DataCaller, DataHandler
from collective.wire import feed_pb2, lane_pb2, ticket_pb2

HANDLES_PER_CONNECTION = 1024
TICKETS_KEPT = 256  # whose signature was checked: one ticket opens several files
LAYOUTS_KEPT = 64  # presented layouts remembered for other connections of the same member


def no_such_chunk() -> NotFound:
    """The one answer for what is absent and what is forbidden."""
    return NotFound("no such chunk under this ticket")


@dataclass
class NodePolicy:
    """What a member's coordinator says of its tickets: the key they are signed with, the policy epoch, and the time."""

    member_domain: str
    signing_key: Ed25519PublicKey | None = None
    policy_epoch: int = 0
    _wall_offset: float | None = None  # the coordinator's wall clock less this machine's monotonic one
    _opened: dict[bytes, ticket_pb2.Ticket] = field(default_factory=lambda: BoundedMap(TICKETS_KEPT))  # by that key

    def update(self, signing_key: Ed25519PublicKey, policy_epoch: int) -> None:
        """Take the coordinator's word; epochs only rise."""
        if self.signing_key is None or self.signing_key.public_bytes_raw() != signing_key.public_bytes_raw():
            self._opened.clear()
        self.signing_key = signing_key
        self.policy_epoch = max(self.policy_epoch, policy_epoch)

    def set_time(self, clock: Clock, wall_milliseconds: int) -> None:
        """Take the coordinator's time; 0 from an earlier release."""
        self._wall_offset = wall_milliseconds / 1000 - clock.monotonic() if wall_milliseconds else None

    def ahead_seconds(self, clock: Clock) -> float:
        """Of this machine's clock, against the coordinator's; 0 if that is not known."""
        return 0.0 if self._wall_offset is None else clock.wall() - clock.monotonic() - self._wall_offset

    def now(self, clock: Clock) -> float:
        """The time by which tickets end: the earlier of both clocks, since they may have been set back together."""
        return clock.wall() - max(0.0, self.ahead_seconds(clock))

    def verify(self, signed: bytes, bearer: str, now: float) -> ticket_pb2.Ticket:
        """Raises: Refused, Unreachable (the coordinator has not called yet)."""
        if self.signing_key is None:
            raise Unreachable("this node has not heard from its coordinator yet", "try again in a moment")
        ticket = self._opened.get(signed)
        if ticket is None:
            ticket = self._opened[signed] = open_ticket(signed, self.signing_key)
        check_ticket(ticket, issuer=self.member_domain, bearer=bearer, policy_epoch=self.policy_epoch, now=now)
        return ticket

    def verify_read(
        self, signed: bytes, bearer: str, now: float, layout: feed_pb2.Layout
    ) -> tuple[ticket_pb2.Ticket, bytes]:
        """As `verify`, for a ticket that opens this layout, whose hash is returned too. Raises: Refused,
        Unreachable."""
        ticket, layout_hash = self.verify(signed, bearer, now), compute_layout_hash(layout)
        if not ticket.HasField("read") or layout_hash not in (ticket.read.layout_hash, *ticket.read.more_layouts):
            raise Refused("the ticket is for another layout")
        return ticket, layout_hash


@dataclass
class _Handle:
    """One ticket shown on one connection, for one of its layouts. `chunks`: id -> encrypted size, of the pages
    shown."""

    ticket: ticket_pb2.Ticket
    pages: list[bytes] = field(default_factory=list)
    chunks: dict[bytes, int] = field(default_factory=dict)


@dataclass
class TicketSessions:
    """Answers LANE_PRESENT and LANE_PRESENT_PAGE, and tells what a handle opens."""

    policy: NodePolicy
    clock: Clock
    _layouts: dict[tuple[str, bytes], dict[bytes, int]] = field(default_factory=lambda: BoundedMap(LAYOUTS_KEPT))

    async def present(self, caller: DataCaller, head: bytes, body: memoryview) -> tuple[bytes, Sequence[Buffer]]:
        number = self.take_ticket(caller, lane_pb2.PresentRequest.FromString(head))
        return lane_pb2.PresentReply(handle=number).SerializeToString(), ()

    def take_ticket(self, caller: DataCaller, request: lane_pb2.PresentRequest) -> int:
        """Verify a ticket, and return a new handle for it. Raises: Refused, Unreachable."""
        member, now = caller.peer.member_domain, self.policy.now(self.clock)
        if request.pages:
            layout = feed_pb2.Layout(
                size_bytes=request.size_bytes,
                chunk_size_bytes=request.chunk_size_bytes,
                coding=feed_pb2.Coding(k=request.coding_k, m=request.coding_m),
                pages=request.pages,
            )
            ticket, layout_hash = self.policy.verify_read(request.signed_ticket, member, now, layout)
            # what the member's other connections have presented counts here too
            chunks = self._layouts[member, layout_hash] = self._layouts.get((member, layout_hash), {})
            handle = _Handle(ticket, list(request.pages), chunks)
        else:
            handle = _Handle(self.policy.verify(request.signed_ticket, member, now))
            if handle.ticket.HasField("read"):
                raise Refused("the ticket is for another layout")
        handles: dict[int, _Handle] = caller.state.setdefault("handles", BoundedMap(HANDLES_PER_CONNECTION))
        numbers = caller.state.setdefault("numbers", itertools.count(1))
        number: int = next(numbers)
        handles[number] = handle
        return number

    async def present_page(self, caller: DataCaller, head: bytes, body: memoryview) -> tuple[bytes, Sequence[Buffer]]:
        request = lane_pb2.PresentPageRequest.FromString(head)
        self.take_page(caller, request.handle, request.page_index, bytes(body))
        return lane_pb2.PresentPageReply().SerializeToString(), ()

    def take_page(self, caller: DataCaller, number: int, page_index: int, page: bytes) -> None:
        """Open the chunks that a page of the handle's layout lists. Raises: Refused."""
        handle = self._handle(caller, number, "read")
        handle.chunks.update(chunks_listed(handle.pages, page_index, page))

    async def open_read(
        self, read: DataHandler, caller: DataCaller, head: bytes, body: memoryview
    ) -> tuple[bytes, Sequence[Buffer]]:
        """Ticket, page and a first read in one request; each is judged as if it came alone."""
        request = lane_pb2.OpenReadRequest.FromString(head)
        handle = self.open(caller, request, body)
        reply, parts = await read(caller, request.read.SerializeToString(), memoryview(b""))
        opened = lane_pb2.OpenReadReply(handle=handle, read=lane_pb2.ReadReply.FromString(reply))
        return opened.SerializeToString(), parts

    def open(self, caller: DataCaller, request: lane_pb2.OpenReadRequest, page: memoryview) -> int:
        """Take ticket and page, and give the request's read their handle. Raises: Refused, Unreachable."""
        request.read.handle = handle = self.take_ticket(caller, request.present)
        self.take_page(caller, handle, request.page_index, bytes(page))
        return handle

    def chunk_size(self, caller: DataCaller, handle: int, chunk_id: bytes) -> int:
        """The encrypted size of a chunk that a read handle opens. Raises: Refused (no such handle), NotFound."""
        size = self._handle(caller, handle, "read").chunks.get(chunk_id)
        if size is None:
            raise no_such_chunk()
        return size

    def upload_scope(self, caller: DataCaller, handle: int) -> ticket_pb2.UploadScope:
        """What an upload handle opens. Raises: Refused."""
        return self._handle(caller, handle, "upload").ticket.upload

    def _handle(self, caller: DataCaller, number: int, scope: str) -> _Handle:
        """Look up a handle that is still valid, and mark it as the most recently used. Raises: Refused."""
        handles: dict[int, _Handle] = caller.state.get("handles", {})
        handle = handles.get(number)
        if handle is None or handle.ticket.WhichOneof("scope") != scope:
            raise Refused(f"there is no {scope} ticket under that handle", "show a ticket first")
        ticket = handle.ticket
        del handles[number]
        now = self.policy.now(self.clock)
        if ticket.expires_milliseconds <= now * 1000 or ticket.policy_epoch < self.policy.policy_epoch:
            raise Refused("the ticket has ended", ENDED_HINT)
        handles[number] = handle
        return handle


def chunks_listed(pages: Sequence[bytes], index: int, page: bytes) -> dict[bytes, int]:
    """id -> encrypted size of the chunks that a page lists. Raises: Refused when it is not the one `pages` names."""
    if index >= len(pages) or page_name(page) != pages[index]:
        raise Refused("the page is not the one the layout names")
    return {chunk.id: encrypted_size(chunk.size_bytes) for chunk in decode_page(page) if chunk.id is not None}
