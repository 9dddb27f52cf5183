"""Accepts copies: answers an owner, or a version's writer, that offers versions to this home.

The host follows the store feed without its key. It accepts only versions that a verified entry assigns to it, only from
the DataStore's owner (the owner itself from the version's writer), and only within its pledge and its free space. When
the chunks have arrived it acknowledges them in its own member feed, in one entry for each batch. Only that
acknowledgement makes a copy count.

Chunks that are here already are not sent again, unless the sender has no right to refer to them
(catalog/chunk_origins): then they count as missing, and the next ticket is for sending all chunks.
"""

import asyncio
import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import chain

from collective.catalog import Catalog, holdings
from collective.catalog.chunk_origins import ChunkOrigins
from collective.catalog.hosted import forget_begun, has_begun, hosted_here, note_arrived, note_begun
from collective.catalog.retention.surplus_copies import Version
from collective.catalog.retention.unneeded_chunks import any_unneeded, note_deleted
from collective.chunks import HASH_BYTES, compute_layout_hash, page_name
from collective.core.bounded_map import BoundedMap
from collective.core.errors import CollectiveError, Conflict, Corrupt, Full, NotFound, Refused
from collective.core.layout import MAX_ENCRYPTED_CHUNK_BYTES
from collective.core.sizes import MIB
from collective.identity.tickets import TICKET_SECONDS
from collective.transfer.nodes.chunk_guard import ChunkGuard
from collective.transfer.nodes.chunk_lists import Chunks, chunks_of_pages, distinct
from collective.transfer.nodes.directory import NodeDirectory
from collective.transfer.nodes.record import NodeRecord
from collective.transfer.nodes.ticket_issuer import UPLOAD_BYTES_PER_SECOND, TicketIssuer
from collective.wire import control_pb2, feed_pb2

COPIES_PER_CALL = 256  # offered or completed together; one entry states them
TO_SHOW_AT_MOST = 4096  # versions
SAMPLE_AT_MOST = 32  # chunks
RESERVED_AT_MOST = 16_384  # versions: what twenty senders have on their way at once
LARGE_BYTES = 2 * MAX_ENCRYPTED_CHUNK_BYTES  # a larger copy needs no space for the part that has arrived
BACKUP_BYTES = 128 * MIB  # a backup's version up to this size is sent beside another large one
PLEDGE_FULL = "pledged bytes for others and cannot take"  # in that refusal of every release; senders look for it
LAGGING = "arrived here yet"  # in the refusals of a home that lacks the entry; senders look for it
ENTRY_SECONDS = 2.0  # an offer often overtakes the entry that it is about: gossip brings that within milliseconds


@dataclass(frozen=True)
class _Reservation:
    """The part of the pledge that an accepted copy will take; `until`: when its ticket ends, in monotonic seconds."""

    sender: str
    size_bytes: int
    until: float


@dataclass
class ReplicaReceiver:
    """Answers OfferCopy and CompleteCopy. `pledge_bytes` is what this member hosts for others at most."""

    catalog: Catalog
    nodes: NodeDirectory
    tickets: TicketIssuer
    pledge_bytes: Callable[[], int]
    guard: ChunkGuard = field(default_factory=ChunkGuard)
    _to_show: dict[tuple[str, bytes], None] = field(default_factory=lambda: BoundedMap(TO_SHOW_AT_MOST))
    """(sender, version id): with chunks that are here, and that the sender has to send all the same."""
    _reserved: dict[Version, _Reservation] = field(default_factory=lambda: BoundedMap(RESERVED_AT_MOST))
    _origins: ChunkOrigins = field(init=False)

    def __post_init__(self) -> None:
        self._origins = ChunkOrigins(self.catalog.writer)

    async def offer(self, sender: str, request: control_pb2.OfferCopyRequest) -> control_pb2.OfferCopyReply:
        """Return an upload ticket for assigned versions, or `already_held` for those that are acknowledged and complete
        on the nodes.

        The refusal of a single version is raised; in a batch each version gets its own answer. Raises: Refused,
        NotFound, Conflict, Full, Unreachable.
        """
        first = control_pb2.OfferedCopy(
            version_id=request.version_id, layout_hash=request.layout_hash, sealed_bytes=request.sealed_bytes
        )
        offered = [first, *request.others]
        _check_count(offered)
        has_entry = partial(self.catalog.reader.has_reached, request.store_id, request.head)
        await self.catalog.notifier.wait_until(has_entry, ENTRY_SECONDS)
        placed = self._placed_layouts(sender, request.store_id, [copy.version_id for copy in offered])
        stored, here = await self._found_here(request.store_id, placed)
        is_own = any(store.feed_id == request.store_id for store in self.catalog.reader.own_datastores())
        hosted_bytes = 0 if is_own else self._taken_bytes(sender, request.store_id, offered)
        wanted_bytes, coming = 0, dict[Version, int]()
        answers = [control_pb2.CopyAnswer() for _ in offered]
        for copy, answer in zip(offered, answers, strict=True):
            with _answering(answer, is_alone=len(offered) == 1):
                if _checked(placed[copy.version_id]).layout_hash != copy.layout_hash:
                    raise Conflict("the offer names another layout than the feed", "it will be offered again")
                if copy.version_id not in stored and not is_own:
                    self._check_pledge(hosted_bytes + wanted_bytes, copy.sealed_bytes)
                answer.already_held = copy.version_id in here
                if not answer.already_held:
                    wanted_bytes += copy.sealed_bytes
                    coming[request.store_id, copy.version_id] = 0 if copy.version_id in stored else copy.sealed_bytes
        reply = control_pb2.OfferCopyReply(already_held=all(answer.already_held for answer in answers))
        if len(offered) > 1:
            reply.answers.extend(answers)
        if coming:
            with self._reserving(sender, {} if is_own else coming):
                if len(offered) == 1 and (request.several_nodes or wanted_bytes > LARGE_BYTES):
                    node, *others = await self._nodes_for_large(request)
                    reply.other_nodes.extend(other.location() for other in others)
                else:
                    node = await self.nodes.for_writing(request.version_id, wanted_bytes)
            reply.node.CopyFrom(node.location())
            everything = any((sender, copy.version_id) in self._to_show for copy in offered)
            reply.signed_ticket, _ = self.tickets.upload(sender, request.store_id, wanted_bytes, everything=everything)
        return reply

    def _taken_bytes(self, sender: str, store_id: bytes, offered: Sequence[control_pb2.OfferedCopy]) -> int:
        """What is hosted, or reserved for other copies than the `offered`. A reservation ends with its ticket or its
        placement; a large one also with its sender's next large offer, since these go one at a time in
        each of its two queues."""
        writer, now = self.catalog.writer, self.catalog.clock.monotonic()
        again, is_large = {(store_id, copy.version_id) for copy in offered}, offered[0].sealed_bytes > LARGE_BYTES
        others, as_backup = self._reserved.keys() - again, self._in_backup_queue(store_id, offered[0].sealed_bytes)
        taken_bytes = hosted_here(writer) + sum(self._reserved[version].size_bytes for version in others)
        # placements cost a query each, and matter only to an offer that would be refused
        is_tight = taken_bytes + sum(copy.sealed_bytes for copy in offered) > self.pledge_bytes()
        for version in others:
            one = self._reserved[version]
            is_abandoned = is_large and one.sender == sender and one.size_bytes > LARGE_BYTES
            is_abandoned = is_abandoned and self._in_backup_queue(version[0], one.size_bytes) == as_backup
            is_unwanted = is_tight and not holdings.is_wanted_at(writer, version, writer.own_domain)
            if is_abandoned or now >= one.until or is_unwanted:
                taken_bytes -= self._reserved.pop(version).size_bytes
        return taken_bytes

    def _in_backup_queue(self, store_id: bytes, size_bytes: int) -> bool:
        store = self.catalog.reader.find_store(store_id)
        return store is not None and store.strategy == feed_pb2.BACKUP and size_bytes <= BACKUP_BYTES

    @contextlib.contextmanager
    def _reserving(self, sender: str, sizes: Mapping[Version, int]) -> Iterator[None]:
        """Reserve before the nodes are asked, during which other offers are answered; undo it if the block fails."""
        new = sizes.keys() - self._reserved.keys()
        until = self.catalog.clock.monotonic() + TICKET_SECONDS + sum(sizes.values()) / UPLOAD_BYTES_PER_SECOND
        for version, size_bytes in sizes.items():
            self._reserved[version] = _Reservation(sender, size_bytes, until)
        try:
            yield
        except BaseException:
            for version in new:
                self._reserved.pop(version, None)
            raise

    async def _nodes_for_large(self, request: control_pb2.OfferCopyRequest) -> list[NodeRecord]:
        """Choose the nodes for a large copy. Chunks that are here already, from an interrupted or damaged copy, need no
        space again. The chunks of a copy that was never complete are not known here, so it continues while a chunk
        fits. Raises: Full, Unreachable."""
        store_id, version_id, size_bytes = request.store_id, request.version_id, request.sealed_bytes
        layout = self.catalog.reader.layout(store_id, version_id)
        pages = self.catalog.reader.pages(list(layout.pages))
        chunks = chunks_of_pages(pages.values()) if pages.keys() >= {*layout.pages} else []
        sample = [(one.id, one.sealed_bytes) for one in request.sample[:SAMPLE_AT_MOST] if len(one.id) == HASH_BYTES]
        there = await self.nodes.holding_in_reach(store_id, chunks or sample)
        begun = [one for one in self.nodes.all() if has_begun(self.catalog.writer, version_id, one.location().address)]
        kept_bytes = size_bytes if begun else sum(size for id_, size in chunks if id_ in there)
        needed_bytes = min(size_bytes, max(MAX_ENCRYPTED_CHUNK_BYTES, size_bytes - kept_bytes))
        if request.several_nodes:
            nodes = await self.nodes.all_for_writing(version_id, needed_bytes)
            # a spread copy is lost with any of its disks
            nodes.sort(key=lambda one: (one not in begun, -sum(holder is one for holder in there.values())))
            if needed_bytes >= layout.size_bytes and self.nodes.has_space(nodes[0], needed_bytes):
                del nodes[1:]  # the sender would connect to each, and find nothing
        else:
            nodes = [one for one in begun or there.values() if self.nodes.has_space(one, needed_bytes)][:1]
            nodes = nodes or [await self.nodes.for_writing(version_id, size_bytes)]
        if nodes[0] not in begun:
            await self.catalog.change(note_begun, version_id, nodes[0].location().address)
        return nodes

    async def _found_here(
        self, store_id: bytes, placed: Mapping[bytes, feed_pb2.Layout | CollectiveError]
    ) -> tuple[set[bytes], set[bytes]]:
        """(The versions that are complete on this home's nodes, and counted; those of them that it has acknowledged.)
        The unacknowledged ones came with another DataStore, of which this one was a folder. A copy that was given up
        does not count any more. Refused versions are not looked up on the nodes."""
        layouts = {id_: layout for id_, layout in placed.items() if isinstance(layout, feed_pb2.Layout)}
        stated = self.catalog.reader.held_layouts(store_id, list(layouts))
        pages = self.catalog.reader.pages([name for layout in layouts.values() for name in layout.pages])
        chunks = {
            id_: chunks_of_pages(pages[name] for name in layout.pages)
            for id_, layout in layouts.items()
            if pages.keys() >= {*layout.pages}
        }
        there = await self.nodes.holding_in_reach(store_id, distinct(chain(*chunks.values()))) if chunks else {}
        stored = {version_id for version_id, listed in chunks.items() if all(id_ in there for id_, _ in listed)}
        writer = self.catalog.writer
        stored -= {one for one in stored - stated.keys() if any_unneeded(writer, (id_ for id_, _ in chunks[one]))}
        return stored, stored.intersection(stated)

    def _check_pledge(self, hosted_bytes: int, more_bytes: int) -> None:
        """Raises: Full, when so much more does not fit beside what this home hosts or has reserved for others."""
        if hosted_bytes + more_bytes > (pledged := self.pledge_bytes()):
            raise Full(
                f"{self.catalog.own_domain} hosts {hosted_bytes} of {pledged} {PLEDGE_FULL} {more_bytes} more",
                "raise the pledge (--pledge, --storage) there, or place the copy elsewhere",
            )

    async def complete(self, sender: str, request: control_pb2.CompleteCopyRequest) -> control_pb2.CompleteCopyReply:
        """Check that every chunk and page is here, then state the holding; answers as `offer` does."""
        first = control_pb2.CompletedCopy(
            version_id=request.version_id, pages=request.pages, key_pages=request.key_pages
        )
        completed = [first, *request.others]
        _check_count(completed)
        answers = [control_pb2.CopyAnswer() for _ in completed]
        wanted: dict[bytes, Chunks] = {}  # only of versions that the sender may send: others cost no call to a node
        placed = self._placed_layouts(sender, request.store_id, [copy.version_id for copy in completed])
        layouts: dict[bytes, feed_pb2.Layout] = {}
        for copy, answer in zip(completed, answers, strict=True):
            with _answering(answer, is_alone=len(completed) == 1):
                layouts[copy.version_id] = layout = _checked(placed[copy.version_id])
                _check_pages(layout, copy)
                wanted[copy.version_id] = chunks_of_pages(copy.pages)
        chunks = dict(chain(*wanted.values()))
        async with self.guard.needing(chunks):
            there = await self.nodes.holding_in_reach(request.store_id, list(chunks.items()))
            to_show = await self._to_be_shown(sender, request.store_id, list(there))
            pages: dict[bytes, bytes] = {}
            for copy, answer in zip(completed, answers, strict=True):
                if copy.version_id not in wanted:
                    continue
                ids = [id_ for id_, _ in wanted[copy.version_id]]
                if to_show.isdisjoint(ids):
                    self._to_show.pop((sender, copy.version_id), None)
                else:
                    self._to_show[sender, copy.version_id] = None
                with _answering(answer, is_alone=len(completed) == 1):
                    if missing := sum(id_ not in there or id_ in to_show for id_ in ids):
                        del wanted[copy.version_id]
                        await self._keep_arrived([id_ for id_ in ids if id_ in there and id_ not in to_show])
                        raise NotFound(f"{missing} of {len(ids)} chunks have not arrived", "they will be sent again")
                    layout = layouts[copy.version_id]
                    pages |= zip([*layout.pages, *layout.key_pages], [*copy.pages, *copy.key_pages], strict=True)
            if wanted:
                await self._state(sender, request.store_id, wanted, pages)
        feed_id = self.catalog.writer.own_member_feed()
        reply = control_pb2.CompleteCopyReply(
            head=feed_pb2.FeedHead(feed_id=feed_id, head=self.catalog.reader.head(feed_id).position())
        )
        if len(completed) > 1:
            reply.answers.extend(answers)
        return reply

    async def _keep_arrived(self, chunk_ids: list[bytes]) -> None:
        """Postpone the deletion of an unfinished copy's chunks, if all copies that are placed here fit the pledge.
        Otherwise a sender could fill the nodes with copies that it never completes."""
        reader, own = self.catalog.reader, self.catalog.own_domain
        coming_bytes = reader.hosted_bytes(own) - reader.hosted_bytes(own, arrived=True)
        if chunk_ids and hosted_here(self.catalog.writer) + coming_bytes <= self.pledge_bytes():
            await self.catalog.change(note_deleted, (), chunk_ids)  # none is deleted; these are needed

    async def _state(self, sender: str, store_id: bytes, whole: dict[bytes, Chunks], pages: dict[bytes, bytes]) -> None:
        """Acknowledge complete copies in the member feed, and end their reservations."""
        size_bytes = 0
        for version_id, chunks in whole.items():
            reserved = self._reserved.get((store_id, version_id))
            size_bytes += reserved.size_bytes if reserved else sum(size for _, size in chunks)
        is_hosted = self.catalog.reader.store(store_id).owner != self.catalog.own_domain

        def state() -> None:
            with self.catalog.database.change():
                if is_hosted:
                    note_arrived(self.catalog.writer, size_bytes)
                forget_begun(self.catalog.writer, whole)
                note_deleted(self.catalog.writer, (), (id_ for id_, _ in chain(*whole.values())))  # needed again
                holdings.put_pages(self.catalog.writer, pages)
                holdings.hold(self.catalog.writer, store_id, whole)
            self._origins.note(store_id, dict(chain(*whole.values())))

        await self.catalog.write(state)
        for version_id in whole:
            self._reserved.pop((store_id, version_id), None)
        self.catalog.notifier.notify()
        self.catalog.observer.info("copies.held", sender=sender, versions=len(whole), version=next(iter(whole)).hex())

    async def _to_be_shown(self, sender: str, store_id: bytes, there: list[bytes]) -> set[bytes]:
        """The chunks in `there` that the sender must upload all the same, to prove that it has them."""
        theirs, others = await self.nodes.senders(sender, there)
        unknown = [id_ for id_ in there if id_ not in theirs]
        if not unknown:
            return set()
        while await asyncio.to_thread(self._origins.read_on):  # noqa: ASYNC110 - each step is work
            await asyncio.sleep(0)
        return await asyncio.to_thread(self._origins.foreign, sender, store_id, unknown, others)

    def _placed_layouts(
        self, sender: str, store_id: bytes, version_ids: Sequence[bytes]
    ) -> dict[bytes, feed_pb2.Layout | CollectiveError]:
        """For each version its layout, or the error that says why this sender may not send it."""
        try:
            store = self.catalog.reader.store(store_id)
        except NotFound:
            unknown = NotFound(f"that DataStore's feed has not {LAGGING}", "it will be offered again")
            return dict.fromkeys(version_ids, unknown)
        own = self.catalog.own_domain
        if sender != store.owner and store.owner != own:
            return dict.fromkeys(version_ids, Refused(f"{sender} does not own this DataStore"))
        known = self.catalog.reader.committed_layouts(store_id, version_ids, placed_on=own)
        found: dict[bytes, feed_pb2.Layout | CollectiveError] = {}
        for id_ in version_ids:
            layout, is_placed = known.get(id_, (feed_pb2.Layout(), False))
            if not layout.version_id or sender not in (store.owner, *layout.members[:1]):
                # the same answer for both: a member that did not write a version must not learn whether it exists
                reason = f"no version of {sender} with that id has {LAGGING} (if that lasts, see `status` there)"
                found[id_] = NotFound(reason, "it will be offered again")
            else:
                found[id_] = layout if is_placed else Refused(f"that version is not placed on {own}")
        return found


def _checked(found: feed_pb2.Layout | CollectiveError) -> feed_pb2.Layout:
    if isinstance(found, CollectiveError):
        raise found.bare()  # it may be the answer about several
    return found


@contextlib.contextmanager
def _answering(answer: control_pb2.CopyAnswer, *, is_alone: bool) -> Iterator[None]:
    """Put an error into the version's own answer, unless there is no other version."""
    try:
        yield
    except CollectiveError as error:
        if is_alone:
            raise
        answer.refused = error.message


def _check_count(copies: list[control_pb2.OfferedCopy] | list[control_pb2.CompletedCopy]) -> None:
    if len(copies) > COPIES_PER_CALL:
        raise Refused(f"{len(copies)} copies in one call", f"send up to {COPIES_PER_CALL}")


def _check_pages(layout: feed_pb2.Layout, copy: control_pb2.CompletedCopy) -> None:
    if [page_name(page) for page in copy.pages] != list(layout.pages):
        raise Corrupt("the pages are not the ones the layout names")
    if [page_name(page) for page in copy.key_pages] != list(layout.key_pages):
        raise Corrupt("the encrypted pages are not the ones the layout names")
    if compute_layout_hash(layout) != layout.layout_hash:
        raise Corrupt("the layout is not the one its hash names")
