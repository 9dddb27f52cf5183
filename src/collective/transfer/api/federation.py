"""Answers the calls of other members, and of this home's own nodes.

Names and entries leave only by `transfer/feeds/sync`, bytes only by the tickets of `open_version`, and both ask the
catalogue first whether the caller may. Absent and forbidden are answered alike.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from collective.catalog import Catalog
from collective.core.address import FederatedAddress, parse_address
from collective.core.errors import CollectiveError, NotFound, Refused
from collective.core.layout import PAGE_OF_ONE_BYTES, SEGMENT_BYTES, decode_page, segment_count
from collective.core.sizes import KIB, MIB
from collective.identity import ComponentKind, Credentials, PeerIdentity, fingerprint
from collective.identity.certificates import parse_certificate
from collective.net.methods import Caller, Handler
from collective.transfer.content.ticket_prefetch import VERSIONS_REPORTED
from collective.transfer.nodes.directory import NodeDirectory
from collective.transfer.nodes.relay import ChunkPrefix, RelayService
from collective.transfer.nodes.ticket_issuer import TicketIssuer
from collective.transfer.peers.directory import ordered
from collective.transfer.time_slices import by_count
from collective.wire import control_pb2, feed_pb2

INLINE_PAGES = 8
PAGES_PER_CALL = 32
VERSIONS_PER_CALL = 32
VERSIONS_AT_ONCE = 8  # with one ticket; then other calls get their turn
AHEAD_BYTES = 256 * KIB  # the lists of chunks of some ten films, or all of many small files
INLINE_CONTENT_BYTES = 128 * KIB  # two segments: 20 ms at 50 Mbit/s, where a data connection costs four round trips
INLINE_SECONDS = 0.5  # for the own node; the caller can ask it itself
BEGINNINGS_BYTES = 2 * MIB  # in one answer: the first bytes of 16 to 32 files
BEGINNINGS_SECONDS = 2.0  # the files are not opened yet, so no program waits
_Located = tuple[control_pb2.OpenVersionReply, ChunkPrefix]


def for_member(answer: Callable[[str, Any], object]) -> Handler:
    """The handler of a service that needs to know only the member that calls, by its certificate."""
    return lambda caller, request: answer(caller.peer.member_domain, request)


@dataclass(frozen=True)
class FederationService:
    """Answers readers of versions, pings, and own nodes that register."""

    catalog: Catalog
    nodes: NodeDirectory
    tickets: TicketIssuer
    signing_certificate: x509.Certificate
    renew: Callable[[x509.Certificate], x509.Certificate | None]
    credentials: Credentials
    endpoints: Sequence[feed_pb2.Endpoint]
    relay: RelayService
    reached_at: Callable[[str, str], None] = lambda member, place: None
    has_compared: Callable[[], bool] = lambda: True
    on_registration: Callable[[control_pb2.RegisterNodeRequest], None] = lambda request: None

    @property
    def own_address(self) -> FederatedAddress:
        return self.credentials.identity.address

    async def open_version(
        self, caller: Caller, request: control_pb2.OpenVersionRequest
    ) -> control_pb2.OpenVersionReply:
        """A read ticket for one version that this member holds, for a caller who may READ its DataStore."""
        identity = caller.peer
        layout = self._readable_layout(identity, request.store_id, request.version_id)
        reply = self._opened(layout, {} if request.with_pages else None)
        self._grant(identity, reply)
        reply.nodes.extend(self._locations())
        if identity.member_domain == self.catalog.reader.store(request.store_id).owner:
            others = (
                member.domain for member in self.catalog.reader.members() if member.domain != identity.member_domain
            )
            reply.readers.extend(one for one in others if self.tickets.may_read_now(one, layout.layout_hash))
        located = await self._locate([reply])
        if request.with_content if _is_small(layout) else request.with_beginning:
            for _, hashes, encrypted in await self._beginnings(identity.member_domain, located, INLINE_SECONDS):
                reply.hashes, reply.sealed = hashes, encrypted
        return reply

    async def open_versions(
        self, caller: Caller, request: control_pb2.OpenVersionsRequest
    ) -> control_pb2.OpenVersionsReply:
        """Tickets for versions that a reader prefetches. Once the reply has AHEAD_BYTES, further versions get none."""
        identity = caller.peer
        if len(request.version_ids) > VERSIONS_PER_CALL or len(request.opened) > VERSIONS_REPORTED:
            raise Refused("too many versions in one call", f"ask for up to {VERSIONS_PER_CALL}")
        self._check_readable(identity, request.store_id)
        reply = control_pb2.OpenVersionsReply(nodes=self._locations())
        layouts = self.catalog.reader.held_layouts(request.store_id, request.version_ids)
        reads_many, size_bytes = self.nodes.all_read_many_layouts(), 0
        for part in by_count(request.version_ids, VERSIONS_AT_ONCE):
            held = [layouts[id_] for id_ in part if id_ in layouts] if size_bytes < AHEAD_BYTES else []
            pages = self._first_pages(held)
            sharing: list[control_pb2.OpenVersionReply] = []
            for version_id in part:
                opened = reply.versions.add()
                if size_bytes < AHEAD_BYTES:
                    whole = layouts.get(version_id)
                    with suppress(NotFound):
                        layout = whole or self._layout_held(request.store_id, version_id)
                        opened.CopyFrom(self._opened(layout, pages))
                        if whole and reads_many:
                            sharing.append(opened)
                        else:
                            self._grant(identity, opened)
                size_bytes += opened.ByteSize()
            if sharing:
                self._grant(identity, *sharing)
            await asyncio.sleep(0)
        given = await self._locate(reply.versions)
        if request.with_beginnings and caller.attached is not None:
            for opened, hashes, encrypted in await self._beginnings(identity.member_domain, given, BEGINNINGS_SECONDS):
                opened.hashes, opened.sealed_bytes = hashes, len(encrypted)
                caller.attached.append(encrypted)
        return reply

    def _grant(self, identity: PeerIdentity, *replies: control_pb2.OpenVersionReply) -> None:
        """Give the answers one ticket, for their versions alone: the audit log goes by the answers."""
        ticket = self.tickets.read(identity.member_domain, *(reply.layout.layout_hash for reply in replies))
        for reply in replies:
            reply.signed_ticket, reply.expires_milliseconds = ticket

    def _opened(self, layout: feed_pb2.Layout, pages: Mapping[bytes, bytes] | None) -> control_pb2.OpenVersionReply:
        """An answer without a ticket. It has the first pages unless `pages` is None; those that are not among them are
        looked up."""
        reply = control_pb2.OpenVersionReply(layout=layout)
        if pages is not None:
            for names, found in ((layout.pages, reply.pages), (layout.key_pages, reply.key_pages)):
                found.extend(pages.get(name) or self._page(name) for name in names[:INLINE_PAGES])
        return reply

    def _first_pages(self, layouts: Sequence[feed_pb2.Layout]) -> dict[bytes, bytes]:
        """Those of versions that have one page of each kind, as most do."""
        small = [layout for layout in layouts if len(layout.pages) == len(layout.key_pages) == 1]
        return self.catalog.reader.pages([name for layout in small for name in (layout.pages[0], layout.key_pages[0])])

    async def _locate(self, replies: Sequence[control_pb2.OpenVersionReply]) -> list[_Located]:
        """Name in each answer the node that has its first chunk. Returns what can go with the tickets: the first
        segment, of a small version all."""
        firsts = []
        for reply in (one for one in replies if one.layout.pages):
            page = reply.pages[0] if reply.pages else self.catalog.reader.page(reply.layout.pages[0])
            if page and (chunk := decode_page(page[:PAGE_OF_ONE_BYTES])[0]).id is not None:
                firsts.append((reply, chunk))
        nodes, are_several = await self.relay.locator.locate(chunk for _, chunk in firsts), len(self.nodes.all()) > 1
        located = []
        for reply, chunk in firsts:
            if (node := nodes.get(chunk.id)) is not None:
                if are_several:
                    reply.holding_node = str(node.address)
                segments = segment_count(INLINE_CONTENT_BYTES) if _is_small(reply.layout) else 1
                located.append((reply, ChunkPrefix(node, chunk, segments)))
        return located

    async def _beginnings(
        self, member: str, located: Sequence[_Located], timeout_seconds: float
    ) -> list[tuple[control_pb2.OpenVersionReply, bytes, bytes]]:
        """(answer, the first chunk's hash list, first encrypted segments), where they are at hand."""
        wanted, size_bytes = [], 0
        for _, beginning in located:
            if size_bytes < BEGINNINGS_BYTES:
                wanted.append(beginning)
                size_bytes += min(beginning.segments * SEGMENT_BYTES, beginning.chunk.size_bytes)
        try:
            async with asyncio.timeout(timeout_seconds):
                found = await self.relay.read_beginnings(member, wanted)
        except TimeoutError:
            return []  # the reader asks the nodes, and gets the reason
        return [(reply, *read) for (reply, _), read in zip(located, found, strict=False) if read[1]]

    def _locations(self) -> list[control_pb2.NodeLocation]:
        """Our nodes, and this coordinator last: it relays for readers who cannot dial a node."""
        nodes = self.nodes.locations_to_read()
        addresses = [endpoint.lane for endpoint in ordered(self.endpoints) if endpoint.lane]
        if nodes:  # also without addresses: readers add the path on which they asked
            nodes.append(control_pb2.NodeLocation(address=str(self.own_address), lane_addresses=addresses))
        return nodes

    async def fetch_pages(self, caller: Caller, request: control_pb2.FetchPagesRequest) -> control_pb2.FetchPagesReply:
        layout = self._readable_layout(caller.peer, request.store_id, request.version_id)
        if len(request.names) > PAGES_PER_CALL:
            raise Refused(f"{len(request.names)} pages in one call", f"ask for up to {PAGES_PER_CALL}")
        if not set(request.names) <= {*layout.pages, *layout.key_pages}:
            raise NotFound("no such page in this version")
        return control_pb2.FetchPagesReply(pages=[self._page(name) for name in request.names])

    async def ping(self, caller: Caller, request: control_pb2.PingRequest) -> control_pb2.PingReply:
        if request.reached_at:
            self.reached_at(caller.peer.member_domain, request.reached_at)
        return control_pb2.PingReply(
            payload=request.payload,
            federated_address=str(self.own_address),
            seen_address=caller.address,
            nodes=self.nodes.locations(),
            copies_unchecked=not self.has_compared(),
            wall_milliseconds=int(self.catalog.clock.wall() * 1000),
        )

    async def register_node(
        self, caller: Caller, request: control_pb2.RegisterNodeRequest
    ) -> control_pb2.RegisterNodeReply:
        identity = caller.peer
        if request.problem:
            self.nodes.start_problems[str(identity.address)] = request.problem, request.problem_hint
            return control_pb2.RegisterNodeReply()
        if parse_address(request.federated_address) != identity.address:
            raise Refused(f"{identity.address} registers as {request.federated_address}")
        await self.nodes.check_no_duplicate(request)
        self.nodes.register(request, self.endpoints)
        self.on_registration(request)
        return control_pb2.RegisterNodeReply(
            signing_certificate=self.signing_certificate.public_bytes(Encoding.DER),
            policy_epoch=self.tickets.policy_epoch,
            certificate=self._renewed(identity, request.certificate) if request.certificate else b"",
            root_certificate=self.credentials.root.public_bytes(Encoding.DER),
            member_ca_certificate=self.credentials.member_ca.public_bytes(Encoding.DER),
        )

    def _renewed(self, identity: PeerIdentity, certificate_der: bytes) -> bytes:
        """A node's next certificate for the one that it calls with; nothing while that is not due, or cannot be."""
        certificate = parse_certificate(certificate_der, f"the certificate of {identity.address}")
        if fingerprint(certificate) != identity.fingerprint:
            raise Refused(f"{identity.address} asks to renew a certificate that it does not call with")
        try:
            renewed = self.renew(certificate)
            return renewed.public_bytes(Encoding.DER) if renewed is not None else b""
        except CollectiveError as error:  # the node goes on with what it has, and asks again
            self.catalog.observer.warning(
                "certificate.not_renewed", component=str(identity.address), reason=error.message
            )
            return b""

    def _readable_layout(self, identity: PeerIdentity, store_id: bytes, version_id: bytes) -> feed_pb2.Layout:
        """The layout, when the caller may read it and this member holds it; otherwise one answer for all. The home's
        own client, which can open its database and keys anyway, needs no right for what is queued; enrolled ones do."""
        is_own = identity.address == FederatedAddress("client", self.own_address.domain)
        if not (is_own and self.catalog.reader.is_only_queued(store_id, version_id)):
            self._check_readable(identity, store_id, version_id)
        return self._layout_held(store_id, version_id)

    def _check_readable(self, identity: PeerIdentity, store_id: bytes, version_id: bytes = b"") -> None:
        verdict = self.catalog.reader.may_fetch(identity.address, store_id, self.catalog.clock.wall())
        if not verdict.allowed and not (
            identity.kind is ComponentKind.COORDINATOR
            and version_id
            and self.catalog.reader.is_public_snapshot_for(identity.member_domain, store_id, version_id)
        ):
            self.catalog.observer.warning(
                "access.refused", caller=str(identity.address), right="READ", reason=verdict.reason
            )
            raise NotFound("no such version here for you", was_refused=self._knows_rights(store_id))

    def _knows_rights(self, store_id: bytes) -> bool:
        """Whether a missing grant means a refusal. A home that is recovering its database may not have it yet."""
        known = any(store.feed_id == store_id for store in self.catalog.reader.datastores())
        return known and not self.catalog.writer.own_feed_is_unverified()

    def _layout_held(self, store_id: bytes, version_id: bytes) -> feed_pb2.Layout:
        reader, own = self.catalog.reader, self.own_address.domain
        if own not in reader.holders(store_id, version_id) and own not in reader.partial_holders(store_id, version_id):
            raise NotFound("no such version here for you")
        return reader.layout(store_id, version_id)

    def _page(self, name: bytes) -> bytes:
        page = self.catalog.reader.page(name)
        if page is None:
            raise NotFound("a page of this version is not here")
        return page


def _is_small(layout: feed_pb2.Layout) -> bool:
    return layout.size_bytes <= INLINE_CONTENT_BYTES
