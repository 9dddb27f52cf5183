"""Before and after an upload: where to encrypt for and send a new content, and how far its copies have come.

The process that holds the plain bytes (a command, a mount) asks `begin`, encrypts and sends by itself, commits, and may
then wait with `await_level`. Contents go to the writer's own nodes, also those for another member's DataStore: the
owner gets its copy afterwards.
"""

import asyncio
from collections.abc import Callable, Set
from dataclasses import dataclass, field
from itertools import takewhile

from collective.catalog import Catalog, DataStore
from collective.catalog.commit import outbox
from collective.catalog.commit.adopted_queue import replacement_of
from collective.catalog.commit.refused_files import is_refused_version
from collective.catalog.hosted import offered_by
from collective.catalog.proofs import failed_members
from collective.catalog.snapshots.kept import hosted_copies
from collective.core.errors import Refused, Unreachable
from collective.core.layout import CHACHA20_POLY1305, INLINE_LIMIT_BYTES, VersionLayout
from collective.core.pacing import Waiters
from collective.transfer.nodes.absent_nodes import POLL_SECONDS, lacks_storage, members_with_only_silent_nodes
from collective.transfer.nodes.directory import START_SECONDS, NodeDirectory
from collective.transfer.nodes.ticket_issuer import TicketIssuer
from collective.wire import control_pb2, feed_pb2

LEVEL_LOCAL, LEVEL_TWO = "local", "two"
MOUNT_SECONDS = 8.0  # a mount's upload waits so long for the nodes; its call to this coordinator times out at 10
LOOK_SECONDS = 5.0  # how often a waiting caller's level is looked at without a notification
FULL_HOST_SECONDS = 4.0  # for a full host to free space by deletion; it gets four offers meanwhile
STAYS_FULL_SECONDS = 60.0  # then it gets that time again: else each fsync of a backup would wait for it
REFUSAL_SECONDS = 0.05


@dataclass
class UploadService:
    """Answers BeginUpload and AwaitLevel, for commands and mounts alike. `away`: members known not to answer;
    `lacks_aes`: this machine's processor has no instructions for AES, which the other cipher does without."""

    catalog: Catalog
    nodes: NodeDirectory
    tickets: TicketIssuer
    store_secret: Callable[[bytes], bytes]
    away: Set[str] = frozenset()
    lacks_aes: bool = False
    copy_waiters: Waiters = field(default_factory=Waiters)
    full_for: Callable[[bytes], Set[str]] = lambda version_id: frozenset()  # members that refuse it for lack of space
    _full_at: dict[str, float] = field(default_factory=dict)  # by member, in monotonic seconds

    async def begin(self, store: DataStore, request: control_pb2.BeginUploadRequest) -> control_pb2.BeginUploadReply:
        """Everything the process that holds the plain bytes needs to encrypt and send them.

        The nodes must have space for the request's `needed_bytes`, by default the whole content; if that is 0, they
        accept chunks until they are full. Raises: Refused, Full, Unreachable, Misconfigured (a damaged key).
        """
        if (damage := self.catalog.writer.key_damage) is not None:  # else the node refuses the ticket, without a remedy
            raise damage.bare()
        size_bytes = request.size_bytes
        chunk_size = store.chunk_size_bytes
        key = self.catalog.reader.store_key(store.key_name)
        if key is None and size_bytes > INLINE_LIMIT_BYTES:
            raise Refused(
                "this home does not hold the DataStore's key", store.grant_hint("read", self.catalog.own_domain)
            )
        reply = control_pb2.BeginUploadReply(
            store_id=store.feed_id,
            store_secret=self.store_secret(store.feed_id),
            store_key=key or b"",
            key_name=store.key_name,
            chunk_size_bytes=chunk_size,
            default_level=LEVEL_TWO if store.asks_for_two_homes else LEVEL_LOCAL,
        )
        if size_bytes > INLINE_LIMIT_BYTES:
            encrypted = VersionLayout(size_bytes, chunk_size).encrypted_bytes
            signed, upload_id = self.tickets.upload(self.catalog.own_domain, store.feed_id, encrypted)
            reply.signed_ticket, reply.upload_id = signed, upload_id
            if self.lacks_aes and self.catalog.reader.chunk_format_of_all() >= CHACHA20_POLY1305:
                reply.chunk_format = CHACHA20_POLY1305
            needed = request.needed_bytes if request.HasField("needed_bytes") else encrypted
            is_mount = not request.path  # it retries, and sends other changes meanwhile
            while True:
                try:
                    async with asyncio.timeout(MOUNT_SECONDS if is_mount else None):
                        nodes = await self.nodes.all_for_writing(upload_id, needed, store.strategy)
                    reply.nodes.extend(node.location() for node in nodes)
                    break
                except TimeoutError:
                    hint = "look at the nodes in `collective status`"
                    raise Unreachable("a storage node of this home does not answer in time", hint) from None
                except Unreachable:
                    if is_mount or not self.nodes.may_be_restarting(START_SECONDS):
                        raise
                    await asyncio.sleep(POLL_SECONDS)
        return reply

    async def await_level(self, request: control_pb2.AwaitLevelRequest) -> control_pb2.AwaitLevelReply:
        """Wait until two members hold a version or entry, or the timeout; with `unless_away` only while a member that
        could hold it is reachable. The reply has the level reached. Without version and position, it waits for all
        earlier changes to the DataStore except refused ones: only the caller knows which of those concern it."""
        if not request.position.seq and (new := replacement_of(self.catalog.reader, request.store_id)):
            request.store_id = new.feed_id
        began = self.catalog.clock.monotonic()
        while True:
            counter = self.catalog.reader.change_counter()
            if not request.version_id and not request.position.seq:
                request.position.CopyFrom(self._last_entry(request.store_id))
            silent, unreadable = members_with_only_silent_nodes(self.catalog.reader), set[str]()
            if request.version_id:
                stated = self.catalog.reader.holders(request.store_id, request.version_id)
                holders, unreadable = [one for one in stated if one not in silent], silent.intersection(stated)
            elif request.position.seq:
                holders = self._holders_of_entry(request.store_id, request.position)
            else:
                holders = [self.catalog.own_domain]  # queued here, and in no entry yet
            level = LEVEL_TWO if len(holders) >= 2 else LEVEL_LOCAL
            waited_seconds = self.catalog.clock.monotonic() - began
            left = request.timeout_milliseconds / 1000 - waited_seconds
            reason = "" if level == request.level else "no second member has said yet that it holds it"
            full = self._full_hosts(request.version_id, waited_seconds) if reason else frozenset()
            if reason and request.unless_away and not self._expected(request, full) - self.away - unreadable:
                left, reason = 0.0, "no other home that is to hold it answers and has room"
            if full:
                reason = f"there is no room for it at {', '.join(sorted(full))}"
            if reason and unreadable:
                reason = f"the copy at {min(unreadable)} cannot be read: its storage nodes do not answer"
            if reason and is_refused_version(self.catalog.reader, request.store_id, request.version_id):
                left, reason = 0.0, "the DataStore's owner has refused it"
            readable = self.catalog.reader.active_members().keys() - silent
            if level == LEVEL_TWO and hosted_copies(self.catalog.reader, request.store_id, readable) == 0:
                level, reason = LEVEL_LOCAL, "no second member holds the DataStore's snapshot, which a recovery needs"
                left = 0.0 if request.unless_away else left  # perhaps no host has space
            if level == LEVEL_TWO or request.level != LEVEL_TWO or left <= 0:
                reply = control_pb2.AwaitLevelReply(level=level, holders=holders, reason=reason)
                if level == LEVEL_TWO and request.more_versions:
                    safe = self.catalog.reader.held_by_two(request.store_id, request.more_versions, silent)
                    reply.more_reached = sum(1 for _ in takewhile(safe.__contains__, request.more_versions))
                return reply
            with self.copy_waiters:  # a refusal changes nothing in the catalogue, so it is polled for
                seconds = REFUSAL_SECONDS if self._lately_full() else LOOK_SECONDS
                await self.catalog.notifier.wait_past(counter, min(left, seconds))

    def _full_hosts(self, version_id: bytes, waited_seconds: float) -> Set[str]:
        """The members that have no space for a version, and have had time to free some: now, or for an earlier one."""
        full = self.full_for(version_id)
        if waited_seconds >= FULL_HOST_SECONDS:
            self._full_at.update(dict.fromkeys(full, self.catalog.clock.monotonic()))
        return full & self._lately_full()

    def _lately_full(self) -> set[str]:
        now = self.catalog.clock.monotonic()
        return {member for member, at in self._full_at.items() if now - at < STAYS_FULL_SECONDS}

    def _expected(self, request: control_pb2.AwaitLevelRequest, full: Set[str]) -> Set[str]:
        """The other members that are to hold the version or entry. This includes hosts with free space if `Rebalancer`
        is about to replace an assigned member: one that is `full`, or in an own DataStore away. Empty if the version is
        assigned to another owner that has no storage: it reaches the hosts only through that owner's nodes."""
        reader, own = self.catalog.reader, self.catalog.own_domain
        store, members = reader.store(request.store_id), reader.active_members()
        placed = reader.placed_members(request.store_id, request.version_id) if request.version_id else []
        if store.owner != own and store.owner in placed and lacks_storage(reader, store.owner):
            return set()
        if not placed:
            placed = [store.owner, *store.hosts]
        elif (full and store.replicas > 1) or (store.owner == own and not self.away.isdisjoint(placed)):
            size_bytes = reader.layout(request.store_id, request.version_id).size_bytes
            able = (members.keys() & store.hosts) - failed_members(self.catalog.writer)
            placed = [*placed, *(host for host in able if offered_by(reader, members[host]) >= size_bytes)]
        return (members.keys() & placed) - {own} - full

    def _last_entry(self, store_id: bytes) -> feed_pb2.Position:
        """The head of the DataStore's feed; an empty position while changes wait for their owner."""
        if outbox.has_work(self.catalog.writer, store_id):
            return feed_pb2.Position()
        return self.catalog.reader.heads().get(store_id, feed_pb2.Position())

    def _holders_of_entry(self, store_id: bytes, position: feed_pb2.Position) -> list[str]:
        """This home too, once it has the entry."""
        here = [self.catalog.own_domain] if self.catalog.reader.has_entry(store_id, position) else []
        return list(dict.fromkeys([*here, *self.catalog.reader.holders_of_entry(store_id, position)]))
