"""What a storage node answers on its data connections. It knows no names and grants, only tickets.

`shown` judges what a read ticket opens; an upload ticket allows writing up to its limit. The node's own coordinator
reads without a ticket, to relay ranges to readers that cannot reach the node.
"""

import asyncio
import itertools
import os
from collections.abc import Buffer, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

from google.protobuf.message import DecodeError, Message

from collective.chunks import ChunkStore, chunk_id, hash_segments, read_buffer_bytes
from collective.chunks.encryption import run_bytes
from collective.chunks.store import were_there
from collective.core.address import parse_address
from collective.core.bounded_map import BoundedMap
from collective.core.buffers import fresh_buffer
from collective.core.clock import Clock
from collective.core.disk_errors import HUNG_HINT
from collective.core.disk_threads import started_pool
from collective.core.errors import CollectiveError, Corrupt, Full, Misconfigured, NotFound, Refused, Unreachable
from collective.core.layout import ENCRYPTED_SEGMENT_BYTES
from collective.core.observe import Observer
from collective.core.sizes import KIB
from collective.core.tasks import finish, finish_in_thread, run_all
from collective.identity import ComponentKind
from collective.net.calls import (
    CHUNKS,
    DELETE,
    HAS,
    HEADS,
    KEEP_HEAD,
    NODE_STATUS,
    OPEN_READ,
    PRESENT,
    PRESENT_PAGE,
    PUSH,
    READ,
    WRITE,
    WRITE_MANY,
    WRITE_SHARED,
)
from collective.net.data.connection import DataConnection
from collective.net.data.responses import DataCaller, DataHandler, QuickHandler, ShortReply
from collective.net.methods import NODE_DATA, guarded
from collective.transfer.content.shared_memory import SharedReceiver
from collective.transfer.content.small_chunks import ask_present, bundles, write_chunks
from collective.transfer.nodes.limits import NodeLimits
from collective.transfer.nodes.push_connections import PushConnections
from collective.transfer.nodes.ticket_sessions import NodePolicy, TicketSessions, no_such_chunk
from collective.transfer.nodes.uplink import Uplink
from collective.transfer.peers.dialing import Dial
from collective.wire import feed_pb2, lane_pb2

SENDERS_KEPT = 32_768  # chunks whose senders are remembered: 256 GiB of films, 7 MB
UPLOADS_KEPT = 1024  # whose bytes are counted; older ones have ended with their tickets
MISSING_PER_REPLY = 1024  # ids of 32 bytes: half of a frame's head
PATHS_TRIED = 3
CHUNKS_PER_REPLY = 8192  # 36 bytes each: 0.3 MB, 10 ms
PUSHES_AT_ONCE = 4  # chunks on the way to another node: 32 MiB …
SMALL_PUSHES_AT_ONCE = 48  # … and beside them small ones, which wait for syncs that they share
SMALL_PUSH_BYTES = 512 * KIB
PUSH_CHUNK_TIMEOUT_SECONDS = 900.0  # 8 MiB at a tenth of the least --bwlimit; a dead line is noticed within seconds
SHORT_SEGMENTS = 2  # so many are answered in the step in which they are asked for


@dataclass
class NodeService:
    """The node's state beside its disk: counters, uploads under way."""

    store: ChunkStore
    policy: NodePolicy
    clock: Clock
    observer: Observer
    dial: Dial
    storage_path: str
    loop: Callable[[], lane_pb2.LoopHolds]
    limits: NodeLimits = field(default_factory=NodeLimits)
    shut_out: Callable[[lane_pb2.Untrusted], None] = lambda untrusted: None
    scrub: Callable[[], lane_pb2.ScrubState] | None = None
    is_volatile: bool = False
    begin_scrub: Callable[[], None] = lambda: None
    served_bytes: int = 0
    received_bytes: int = 0
    _written: dict[bytes, int] = field(default_factory=lambda: BoundedMap(UPLOADS_KEPT))  # upload id -> encrypted bytes
    _storing: dict[tuple[bytes, bytes], asyncio.Task[set[bytes]]] = field(default_factory=dict)  # by upload and chunk
    _senders: dict[bytes, tuple[str, ...]] = field(default_factory=lambda: BoundedMap(SENDERS_KEPT))  # chunk -> members

    def __post_init__(self) -> None:
        self.instance_id = os.urandom(8)
        self._shared = SharedReceiver()
        self._uplink = Uplink()
        self.push_connections = PushConnections(self.dial)
        self.shown = TicketSessions(self.policy, self.clock)
        self._status_thread = started_pool(1, "status")  # reads may occupy all others
        self._heads_thread = started_pool(1, "heads")  # one, so that comparing and replacing a head is atomic

    def _refuse_if_hung(self, kind: type[CollectiveError] = Unreachable) -> None:
        """Raises: `kind` while a call to the disk is overdue."""
        if self.store.watch.is_hung():
            raise kind(f"the disk of {self.storage_path} has not answered for over a minute", HUNG_HINT).local()

    # ------------------------------------------------------------ bytes

    def read_at_once(
        self, caller: DataCaller, head: bytes, body: memoryview, out: memoryview
    ) -> ShortReply | Callable[[], ShortReply] | None:
        """Answer a read of a few segments without a task; the hash list comes first when it is asked for."""
        request = lane_pb2.ReadRequest.FromString(head)
        if not request.handle or not self._is_short(request):
            return None
        return self._read_short(caller, request, out, lambda reply: reply)

    def open_read_at_once(
        self, caller: DataCaller, head: bytes, body: memoryview, out: memoryview
    ) -> ShortReply | Callable[[], ShortReply] | None:
        """As `open_read`, if it asks for a few segments."""
        request = lane_pb2.OpenReadRequest.FromString(head)
        if not self._is_short(request.read):
            return None
        handle = self.shown.open(caller, request, body)
        return self._read_short(
            caller, request.read, out, lambda reply: lane_pb2.OpenReadReply(handle=handle, read=reply)
        )

    def _is_short(self, request: lane_pb2.ReadRequest) -> bool:
        is_plain = not (request.check or request.salvage or self.limits.limit_reads)
        return is_plain and request.segment_count <= SHORT_SEGMENTS

    def _read_short(
        self,
        caller: DataCaller,
        request: lane_pb2.ReadRequest,
        out: memoryview,
        wrap: Callable[[lane_pb2.ReadReply], Message],
    ) -> ShortReply | Callable[[], ShortReply]:
        size = self.shown.chunk_size(caller, request.handle, request.chunk_id)
        run = request.chunk_id, size, request.first_segment, request.segment_count, out

        def reply(hash_bytes: int, body_bytes: int) -> ShortReply:
            found = lane_pb2.ReadReply(hash_bytes=hash_bytes, sealed_size_bytes=size)
            return wrap(found).SerializeToString(), body_bytes

        found = self.store.read_short(*run, hashes=request.with_hashes)  # NotFound at once: this disk may hang
        self.served_bytes += run_bytes(size, request.first_segment, request.segment_count)
        self._uplink.note_reader(caller, self.policy.member_domain)
        if found is not None:
            return reply(*found)
        return lambda: reply(*self.store.read_short_from_disk(*run, hashes=request.with_hashes))

    async def read(self, caller: DataCaller, head: bytes, body: memoryview) -> tuple[bytes, Sequence[Buffer]]:
        request = lane_pb2.ReadRequest.FromString(head)
        if request.handle:
            size = self.shown.chunk_size(caller, request.handle, request.chunk_id)
        else:
            self._own_coordinator(caller)
            size = None
        try:
            if size is not None and not self.store.has(request.chunk_id, size):
                raise no_such_chunk()
            size, hashes, out = await self._read_stored(caller, request)
        except NotFound, Corrupt:
            if not request.salvage:
                raise
            async with self.limits.reading:
                found = await asyncio.to_thread(self.store.salvage, request.chunk_id, request.first_segment)
            if found is None or size not in (None, found.chunk_size_bytes):
                raise
            size, hashes, out = found.chunk_size_bytes, found.hashes if request.with_hashes else b"", found.encrypted
        self.served_bytes += len(out)
        self._uplink.note_reader(caller, self.policy.member_domain)
        reply = lane_pb2.ReadReply(hash_bytes=len(hashes), sealed_size_bytes=size)
        return reply.SerializeToString(), (hashes, out)

    async def _read_stored(self, caller: DataCaller, request: lane_pb2.ReadRequest) -> tuple[int, bytes, memoryview]:
        """The chunk's encrypted size, its hash list if asked for, and the segments. Raises: NotFound, Corrupt."""
        size = self.store.size_of(request.chunk_id)
        length = run_bytes(size, request.first_segment, request.segment_count)
        if request.check:
            await asyncio.to_thread(self.store.check, request.chunk_id)
        memory = await caller.memory(read_buffer_bytes(length))
        # the hop to a thread costs a tenth of a read: only what must wait for the disk takes it
        run = request.chunk_id, request.first_segment, request.segment_count, memory
        hashes = self.store.read_cached_hashes(request.chunk_id) if request.with_hashes else b""
        out = self.store.read_cached(*run)
        if out is None:
            async with self.limits.reading:
                out = await asyncio.to_thread(self.store.read_segments, *run)
            await self._limit_cache(request.chunk_id, size)
        if hashes is None:
            hashes = await asyncio.to_thread(self.store.read_hashes, request.chunk_id)
        return size, hashes, out

    async def write(self, caller: DataCaller, head: bytes, body: memoryview) -> tuple[bytes, Sequence[Buffer]]:
        request = lane_pb2.WriteRequest.FromString(head)
        there = await self._keep(caller, request.handle, [(request.chunk_id, body)])
        return lane_pb2.WriteReply(already_there=there[0]).SerializeToString(), ()

    async def write_shared(self, caller: DataCaller, request: lane_pb2.WriteSharedRequest) -> lane_pb2.WriteReply:
        self.shown.upload_scope(caller, request.write.handle)  # before any file is looked for
        async with self._shared.copy(request) as chunk:
            there = await self._keep(caller, request.write.handle, [(request.write.chunk_id, chunk)])
        return lane_pb2.WriteReply(already_there=there[0])

    async def write_many(self, caller: DataCaller, head: bytes, body: memoryview) -> tuple[bytes, Sequence[Buffer]]:
        request = lane_pb2.WriteManyRequest.FromString(head)
        ends = list(itertools.accumulate(request.sealed_sizes))
        if len(ends) != len(request.chunk_ids) or ends[-1:] != [len(body)]:
            raise Refused("the bytes sent are not those of the chunks named")
        parts = [body[end - size : end] for end, size in zip(ends, request.sealed_sizes, strict=True)]
        there = await self._keep(caller, request.handle, list(zip(request.chunk_ids, parts, strict=True)))
        return lane_pb2.WriteManyReply(already_there=there).SerializeToString(), ()

    async def _keep(self, caller: DataCaller, handle: int, chunks: Sequence[tuple[bytes, memoryview]]) -> list[bool]:
        """Store the chunks that are missing, or that this member must prove to have. Returns which were present."""
        scope = self.shown.upload_scope(caller, handle)
        self._refuse_if_hung()
        await self._check(caller, [id_ for id_, _ in chunks])  # a client sends also what it could not have checked
        while again := {task for id_, _ in chunks if (task := self._storing.get((scope.upload_id, id_)))}:
            await asyncio.wait(again)  # sent twice, since the line broke: it counts once
        taken, member = self._written.get(scope.upload_id, 0), caller.peer.member_domain
        coming = [
            (id_, encrypted)
            for id_, encrypted in chunks
            if (scope.everything and member not in self._senders.get(id_, ())) or not self.store.keeps(id_)
        ]
        if not coming:
            return [True] * len(chunks)
        size_bytes = sum(len(encrypted) for _, encrypted in coming)
        if taken + size_bytes > scope.byte_limit:
            raise Full(f"the upload's limit of {scope.byte_limit} bytes is used up", "begin a new upload")
        self._written[scope.upload_id] = taken + size_bytes
        under_way = {(scope.upload_id, id_) for id_, _ in coming}
        self._storing |= dict.fromkeys(under_way, asyncio.create_task(self._store(scope.upload_id, member, coming)))
        try:
            # the chunks are stored and counted even if the caller disconnects
            new = await finish(self._storing[scope.upload_id, coming[0][0]])
        finally:
            for key in under_way:
                del self._storing[key]
        return [id_ not in new for id_, _ in chunks]

    async def _store(self, upload_id: bytes, member: str, coming: Sequence[tuple[bytes, memoryview]]) -> set[bytes]:
        """Store chunks that were charged to an upload's limit, and refund the refused ones. Returns the new ids."""
        kept: list[tuple[bytes, memoryview]] = []
        try:
            async with self.limits.writing:
                with self.store.watch.timed():
                    found = await self.store.put_many(coming)
                if any(one is True for one in found):
                    found = await asyncio.to_thread(_without_wrong, coming, found)
            kept = [chunk for chunk, one in zip(coming, found, strict=True) if not isinstance(one, CollectiveError)]
        finally:
            kept_bytes = sum(len(encrypted) for _, encrypted in kept)
            refused_bytes = sum(len(encrypted) for _, encrypted in coming) - kept_bytes
            self._written[upload_id] = self._written.get(upload_id, 0) - refused_bytes
        self.received_bytes += kept_bytes
        for id_, encrypted in kept:
            self._senders[id_] = tuple({*self._senders.get(id_, ()), member})  # it had all bytes of the chunk
            await self._limit_cache(id_, len(encrypted))
        return {id_ for (id_, _), there in zip(coming, were_there(found), strict=True) if not there}

    async def _limit_cache(self, chunk_id: bytes, size_bytes: int) -> None:
        if leaving := self.limits.note_use(chunk_id, size_bytes):
            await asyncio.to_thread(self.store.uncache, leaving)

    async def has(self, caller: DataCaller, request: lane_pb2.HasRequest) -> lane_pb2.HasReply:
        """Which chunks are here: for the own coordinator, or for a client that may upload (whose bytes they would
        be)."""
        member, only_sent = request.sender, False
        if request.handle:
            member, only_sent = caller.peer.member_domain, self.shown.upload_scope(caller, request.handle).everything
        else:
            self._own_coordinator(caller)
        if request.sealed_sizes and len(request.sealed_sizes) != len(request.chunk_ids):
            raise Refused("there are not as many sizes as chunks")
        if request.check:
            # without a ticket it is a drain, which asks for every copy that it has just made
            await self._check(caller, request.chunk_ids, for_drain=not request.handle)
        present = [self.store.keeps(*chunk) for chunk in itertools.zip_longest(request.chunk_ids, request.sealed_sizes)]
        senders = [self._senders.get(id_, ()) for id_ in request.chunk_ids]
        if only_sent:
            present = [there and member in sent for there, sent in zip(present, senders, strict=True)]
        reply = lane_pb2.HasReply(present=present)
        if (request.leave_probe or request.find_probe) and not request.handle:
            self._refuse_if_hung()
            await asyncio.to_thread(self.store.watch.timed()(self._probe), request, reply)
        if request.sender:
            reply.sent.extend(member in sent for sent in senders)
            reply.sent_by_others.extend(bool(sent) and member not in sent for sent in senders)
        return reply

    def _probe(self, request: lane_pb2.HasRequest, reply: lane_pb2.HasReply) -> None:
        reply.found_probe = bool(request.find_probe) and self.store.backend.has_probe(request.find_probe)
        reply.left_probe = bool(request.leave_probe) and self.store.backend.leave_probe(request.leave_probe)

    async def _check(self, caller: DataCaller, ids: Iterable[bytes], *, for_drain: bool = False) -> None:
        """Set aside what is broken or gone, before a program of this member relies on it and drops its own bytes."""
        if caller.peer.member_domain == self.policy.member_domain and (listed := [*filter(self.store.has, ids)]):
            self._refuse_if_hung()
            async with self.limits.reading:
                await asyncio.to_thread(self.store.set_aside_broken, listed, for_drain=for_drain)

    # ------------------------------------------------------------ own coordinator

    def _own_coordinator(self, caller: DataCaller) -> None:
        peer = caller.peer
        if peer.kind is not ComponentKind.COORDINATOR or peer.member_domain != self.policy.member_domain:
            raise Refused(f"{peer.address} is not this node's coordinator")

    async def push(self, caller: DataCaller, request: lane_pb2.PushRequest) -> lane_pb2.PushReply:
        """Send chunks from this disk to another member's node; what is there already is left out."""
        tries, recipient = 0, parse_address(request.node_address)
        ticket = lane_pb2.PresentRequest(signed_ticket=request.signed_ticket)
        if leaves_home := recipient.domain != self.policy.member_domain:
            self._uplink.limit(request.bytes_per_second)
        while True:
            async with self.push_connections.to(recipient, request.lane_addresses, reuse=not tries) as connection:
                try:
                    if leaves_home:
                        self._uplink.pace(connection)
                    shown = await PRESENT.ask(connection, ticket, 10)
                    at_once = 1 if request.bytes_per_second else PUSHES_AT_ONCE
                    return await self._push_all(connection, shown.handle, list(request.chunk_ids), at_once)
                except Unreachable:
                    tries += 1
                    if tries >= PATHS_TRIED or not connection.is_closed:
                        raise  # else the path failed: over the next one only what is not there yet is sent

    async def _push_all(
        self, connection: DataConnection, handle: int, chunk_ids: list[bytes], at_once: int
    ) -> lane_pb2.PushReply:
        sized = [(id_, self.store.size_of(id_)) for id_ in chunk_ids]
        present = await ask_present(connection, handle, sized, 30)
        missing = [chunk for chunk in sized if chunk[0] not in present]
        large, small = asyncio.Semaphore(at_once), asyncio.Semaphore(SMALL_PUSHES_AT_ONCE)
        full: list[Full] = []  # raised when the writes under way have ended: the next node would get their chunks too

        async def send(chunks: Sequence[tuple[bytes, int]]) -> int:
            size_bytes = sum(size for _, size in chunks)
            async with small if size_bytes <= SMALL_PUSH_BYTES else large:
                if full:
                    return 0
                async with self.limits.reading:
                    encrypted = await asyncio.to_thread(self._read_whole, chunks)
                for id_, size in chunks:
                    await self._limit_cache(id_, size)
                try:
                    await write_chunks(connection, handle, chunks, encrypted, PUSH_CHUNK_TIMEOUT_SECONDS)
                except Full as error:
                    full.append(error.bare())
                except Corrupt:  # only the recipient verifies them
                    for id_, _ in chunks:
                        with suppress(CollectiveError):
                            await asyncio.to_thread(self.store.check, id_)
                    raise
                return size_bytes

        sizes = await run_all(map(send, bundles(missing, connection.answers(WRITE_MANY.number))))
        if full:
            raise full.pop()
        return lane_pb2.PushReply(pushed_bytes=sum(sizes), already_there=len(chunk_ids) - len(missing))

    def _read_whole(self, chunks: Sequence[tuple[bytes, int]]) -> Buffer:
        """The encrypted bytes of chunks, one after the other."""
        read = []
        for id_, size in chunks:
            memory = memoryview(fresh_buffer(read_buffer_bytes(size)))
            try:
                read.append(self.store.read_segments(id_, 0, -(-size // ENCRYPTED_SEGMENT_BYTES), memory))
            except Unreachable as error:  # of the object store: the caller would think that the recipient is away
                raise Misconfigured(error.message, error.hint).local() from error
        return read[0] if len(read) == 1 else b"".join(read)

    async def status(self, caller: DataCaller, request: lane_pb2.NodeStatusRequest) -> lane_pb2.NodeStatusReply:
        self.policy.policy_epoch = max(self.policy.policy_epoch, request.policy_epoch)
        self.policy.set_time(self.clock, request.wall_milliseconds)
        if request.HasField("untrusted"):
            self.shut_out(request.untrusted)
        if request.HasField("copy_bytes_per_second"):
            self._uplink.limit(request.copy_bytes_per_second)
        if request.begin_scrub:
            with suppress(OSError):  # it is due already, or the home's disk fails
                await asyncio.to_thread(self.begin_scrub)
        self.served_bytes += request.served_bytes
        self._refuse_if_hung(Misconfigured)
        status = await asyncio.wrap_future(self._status_thread.submit(self.store.watch.timed()(self.store.status)))
        status.instance_id = self.instance_id
        status.clock_ahead_seconds = int(self.policy.ahead_seconds(self.clock))
        status.served_bytes, status.received_bytes = self.served_bytes, self.received_bytes
        status.copied_bytes, status.read_bytes = self._uplink.copies.take(), self._uplink.reads.take()
        status.storage_path, status.is_volatile = self.storage_path, self.is_volatile
        status.missing_chunks.extend(self.store.missing(request.missing_after, MISSING_PER_REPLY))
        status.loop.CopyFrom(self.loop())
        if self.scrub is not None:
            status.scrub.CopyFrom(self.scrub())
        return status

    async def chunks(self, caller: DataCaller, head: bytes, body: memoryview) -> tuple[bytes, Sequence[Buffer]]:
        request = lane_pb2.ChunksRequest.FromString(head)
        limit = min(request.limit, CHUNKS_PER_REPLY)
        found = self.store.chunks_after(request.after, limit)
        return lane_pb2.ChunksReply().SerializeToString(), (found,)

    async def delete(self, caller: DataCaller, request: lane_pb2.DeleteRequest) -> lane_pb2.DeleteReply:
        with self.store.removing(request.chunk_ids):  # already while it waits for a thread: its caller may give up
            freed = await finish_in_thread(lambda: self.store.delete(request.chunk_ids))
        self.observer.info("chunks.deleted", chunks=len(request.chunk_ids), freed_bytes=freed)
        return lane_pb2.DeleteReply(freed_bytes=freed)

    async def keep_head(self, caller: DataCaller, request: lane_pb2.KeepHeadRequest) -> lane_pb2.KeepHeadReply:
        if len(request.feed_id) != 32:
            raise Refused("a feed id has 32 bytes")
        position = feed_pb2.Position.FromString(request.head)
        self._refuse_if_hung(Misconfigured)

        @self.store.watch.timed()
        def keep() -> None:
            kept = _position(self.store.heads.all().get(request.feed_id, b""))
            # never back: an older head may have been overtaken on the way, or be signed over a database put back
            if (position.epoch_number, position.seq) > (kept.epoch_number, kept.seq):
                self.store.heads.keep(request.feed_id, request.head)

        await asyncio.wrap_future(self._heads_thread.submit(keep))
        return lane_pb2.KeepHeadReply()

    async def heads(self, caller: DataCaller, request: lane_pb2.HeadsRequest) -> lane_pb2.HeadsReply:
        self._refuse_if_hung(Misconfigured)
        heads = await asyncio.wrap_future(self._heads_thread.submit(self.store.watch.timed()(self.store.heads.all)))
        rows = [
            feed_pb2.FeedHead(feed_id=feed_id, head=_position(kept)).SerializeToString()
            for feed_id, kept in heads.items()
        ]
        return lane_pb2.HeadsReply(heads=rows)


def _without_wrong(
    chunks: Sequence[tuple[bytes, memoryview]], found: Sequence[bool | CollectiveError]
) -> list[bool | CollectiveError]:
    """`found`, with Corrupt for each chunk that was present already and whose sent bytes do not match its id."""
    wrong = Corrupt("the bytes of a chunk are not the ones its id names")
    return [
        wrong.bare() if one is True and chunk_id(hash_segments(encrypted)) != id_ else one
        for (id_, encrypted), one in zip(chunks, found, strict=True)
    ]


def _position(kept: bytes) -> feed_pb2.Position:
    """A head as it lies on the disk; one that is broken counts as none, so that it is renewed."""
    try:
        return feed_pb2.Position.FromString(kept)
    except DecodeError:
        return feed_pb2.Position()


def node_handlers(service: NodeService) -> Mapping[int, DataHandler]:
    """The calls that a node answers on a data connection."""
    handlers: dict[int, DataHandler] = {
        PRESENT.number: service.shown.present,
        PRESENT_PAGE.number: service.shown.present_page,
        READ.number: QuickHandler(service.read_at_once, service.read),
        OPEN_READ.number: QuickHandler(service.open_read_at_once, partial(service.shown.open_read, service.read)),
        WRITE.number: service.write,
        WRITE_MANY.number: service.write_many,
        WRITE_SHARED.number: WRITE_SHARED.answered_by(service.write_shared),
        HAS.number: HAS.answered_by(service.has),
        PUSH.number: PUSH.answered_by(service.push),
        NODE_STATUS.number: NODE_STATUS.answered_by(service.status),
        CHUNKS.number: service.chunks,
        DELETE.number: DELETE.answered_by(service.delete),
        KEEP_HEAD.number: KEEP_HEAD.answered_by(service.keep_head),
        HEADS.number: HEADS.answered_by(service.heads),
    }
    return guarded(handlers, NODE_DATA, service.policy.member_domain)
