"""The coordinator's list of this home's storage nodes: their status, which takes new chunks, and which has a chunk."""

import asyncio
import contextlib
import errno
import itertools
import math
from collections.abc import Callable, Iterable, Sequence

from collective.chunks import CandidateNode, rank_nodes
from collective.chunks.backend import STORE_FULL_HINT
from collective.chunks.disk import whole_disk_error
from collective.core.address import parse_address
from collective.core.errors import CollectiveError, Full, Refused, Unreachable
from collective.core.layout import TAG_BYTES, segment_count
from collective.core.observe import Observer
from collective.core.sizes import format_shortfall
from collective.core.tasks import end_all, is_set_within
from collective.net.calls import HAS, NODE_STATUS
from collective.net.endpoints import EVERYWHERE, parse_host_port
from collective.transfer.nodes.client import HAS_PER_CALL, NodeCalls
from collective.transfer.nodes.free_space import free_space_hint, free_together
from collective.transfer.nodes.record import EmbeddedNode, NodeRecord
from collective.transfer.nodes.uplink import Uplink
from collective.transfer.peers.dialing import Dial
from collective.transfer.time_slices import by_count
from collective.wire import control_pb2, feed_pb2, lane_pb2

UNWRITABLE_SECONDS = 60.0  # without a node that can be written to; longer than a restart
STATUS_SECONDS = 1.0  # what a node said of its free space is good for so long
LATE_SECONDS = 2.0  # an upload waits so long for one node's status while another node can be written to
START_SECONDS = 20.0  # an upload waits so long for a node that is being started
REGISTER_SECONDS = 10.0  # for running nodes to register with a coordinator that has started
DUPLICATE_SECONDS = 2.0  # for a node to show that it still runs; another waits 3 s for its registration
PROBE_SECONDS = 0.25  # for a silent node to show that it is back, while others answer; a later answer counts too
DUPLICATE_HINT = (
    "stop the copy, which may be either of the two, and restart the other;"
    " a further node needs an empty folder and a name of its own: collective enroll token"
)


def reachable_addresses(
    theirs: Iterable[feed_pb2.Endpoint], own: Sequence[feed_pb2.Endpoint]
) -> list[feed_pb2.Endpoint]:
    """The endpoints at which others dial a node: those that it reported, with a wildcard address (0.0.0.0) replaced by
    the coordinator's `own` hosts."""
    addresses = []
    for endpoint in theirs:
        host, port = parse_host_port(endpoint.lane)
        if host not in EVERYWHERE or not own:
            addresses.append(endpoint)
            continue
        for other in own:
            own_host = other.grpc.rpartition(":")[0]
            addresses.append(feed_pb2.Endpoint(type=other.type, lane=f"{own_host}:{port}", preference=other.preference))
    return addresses


class NodeDirectory:
    """Nodes register with their own certificates. `client` calls a single one."""

    def __init__(self, dial: Dial, observer: Observer, wall: Callable[[], float] = lambda: 0.0) -> None:
        """`wall`: the clock by which tickets end; each status request carries its reading."""
        self._wall = wall
        self.client = NodeCalls(dial)
        self.uplink = Uplink()
        self._observer = observer
        self._records: dict[str, NodeRecord] = {}  # by address; also of nodes that were given up
        self.withdrawn: set[str] = set()
        """Addresses of nodes that were revoked, until another machine registers under the name."""
        self.given_up: set[str] = set()
        """Addresses of nodes that are only asked for their status, until they give one again or are revoked."""
        self.draining: dict[str, CollectiveError | None] = {}
        """Addresses of nodes that are being emptied, and why one is not. They take nothing new."""
        self.unrepaired: set[bytes] = set()
        """Chunks that a node set aside, of copies that are not whole again."""
        self.awaited: Sequence[feed_pb2.NodeCard] = ()
        """This home's nodes as its member record lists them: some may not have registered since the start."""
        self.on_possible_loss: Callable[[], None] = lambda: None
        """Called when a node is given up, or answers after a restart, which it may have had with another disk."""
        self._registered = asyncio.Event()
        self._starting_until = math.inf
        self._refreshed = -math.inf
        self._unwritable_since = math.inf
        self._refused_bytes = 0  # what did not fit last
        self._refreshing: asyncio.Task[None] | None = None
        self.policy_epoch = 0  # of the tickets that nodes still take
        self.untrusted = lane_pb2.Untrusted()  # whose connections nodes close
        self.embedded = EmbeddedNode()
        self.start_problems: dict[str, tuple[str, str]] = {}
        """By address: why a node said that it cannot open its storage, and the remedy; until it registers."""
        self.when_full: Callable[[int], None] = lambda needed_bytes: None
        """Called with the size of a write that does not fit: released chunks can then be deleted early."""
        self.has_overflow: Callable[[], bool] = lambda: False
        """Whether an own DataStore has `--overflow`."""
        self.promised_bytes: Callable[[], int] = lambda: 0
        """Bytes that mounts have accepted and not yet stored on the nodes; they do not count as free."""

    async def check_no_duplicate(self, request: control_pb2.RegisterNodeRequest) -> None:
        """Raises: Refused while another process answers as that node, as after its folder was copied. The two would
        displace each other, and the chunks of the displaced one would count as lost."""
        node, places = self._records.get(request.federated_address), [end.lane for end in request.endpoints]
        if node is None or request.instance_id in (b"", node.registered_id) or places == node.places:
            return
        if request.federated_address == self.embedded.address:  # `register` tells it from others by its port
            return
        # a process that was refused must not take over while the first one restarts
        stays_out = request.instance_id == node.duplicate_id and request.federated_address not in self.given_up
        if not stays_out and not await self._runs_beside(node, request.instance_id):
            return
        if not node.duplicate:
            self._observer.warning("nodes.duplicate", node=str(node.address), at=", ".join(places))
        node.duplicate, node.duplicate_id = ", ".join(places), request.instance_id
        node.duplicate_at = asyncio.get_running_loop().time()
        raise Refused(f"{node.address} is registered already, at {', '.join(node.places)}", DUPLICATE_HINT)

    async def _runs_beside(self, node: NodeRecord, instance_id: bytes) -> bool:
        """Whether another process than that instance answers at the node's places; one may have several addresses."""
        try:
            async with asyncio.timeout(DUPLICATE_SECONDS):
                status, _ = await self._ask_status(node)
        except Unreachable, TimeoutError:
            return False
        except CollectiveError:  # its disk fails
            return True
        return status.instance_id != instance_id

    def register(
        self, request: control_pb2.RegisterNodeRequest, own_endpoints: Sequence[feed_pb2.Endpoint] = ()
    ) -> NodeRecord:
        """Add a node, or update it; the same node keeps its record. Raises: Refused (another one has that name)."""
        address = parse_address(request.federated_address)
        self.withdrawn.discard(str(address))
        self.start_problems.pop(str(address), None)
        places = [endpoint.lane for endpoint in request.endpoints]
        port = self.embedded.port if str(address) == self.embedded.address else 0
        if port and all(parse_host_port(place)[1] != port for place in places):
            raise Refused(
                f"{address} is the storage inside the coordinator (--storage), and another node calls itself so",
                "enrol that one under its own name, at the coordinator: collective enroll token --as node-02",
            )
        endpoints = reachable_addresses(request.endpoints, own_endpoints)
        if (record := self._records.get(str(address))) is None:
            record = NodeRecord(address, request.capacity, dict(request.labels), endpoints, places)
            self._records[str(address)] = record
            self._observer.info("nodes.registered", node=str(address), capacity_bytes=request.capacity)
        elif record.places != places:
            record.status = None
            self.client.disconnect(record)
        record.capacity_bytes, record.labels = request.capacity, dict(request.labels)
        record.endpoints, record.places, record.registered_id = endpoints, places, request.instance_id
        record.reads_many_layouts = request.reads_many_layouts
        self._registered.set()
        return record

    @property
    def _in_use(self) -> dict[str, NodeRecord]:
        return {address: node for address, node in dict(self._records).items() if address not in self.given_up}

    def all(self) -> list[NodeRecord]:
        return list(self._in_use.values())

    def places_of(self, address: str) -> list[str]:
        """Where this coordinator dials a node; none unless it is registered."""
        return node.places if (node := self._in_use.get(address)) else []

    async def withdraw(self, address: str) -> None:
        """Stop using a node, whether it answers or not."""
        self.withdrawn.add(address)
        self.given_up.discard(address)
        node = self._records.pop(address, None)
        if node is not None and node.probe is not None:
            node.probe.cancel()
        if node is not None and node.connection is not None:
            await node.connection.close()

    def give_up(self, address: str) -> None:
        """Stop waiting for a node, so that what only it has counts as lost; unless it has just come back."""
        node = self._in_use.get(address)
        if node is not None and not node.is_reported_silent:
            return
        self.given_up.add(address)
        if node is not None:
            self._observer.warning("nodes.given_up", node=address)
            self.on_possible_loss()

    def scrub_soon(self) -> None:
        """Have the nodes begin their next background check now, or after the one under way."""
        for node in self.all():
            node.is_scrub_due = True

    def problems(self) -> dict[str, tuple[str, str]]:
        """By address: why nodes that are not in use do not work, and the remedy, where that is known."""
        given_up = {address: node for address, node in dict(self._records).items() if address in self.given_up}
        return {address: node.trouble for address, node in given_up.items() if node.trouble[0]} | self.start_problems

    async def wait_registered(self, timeout_seconds: float) -> bool:
        """True as soon as a node is registered, False after the timeout."""
        return await is_set_within(self._registered, timeout_seconds)

    def is_starting(self) -> bool:
        """Whether nodes that have not registered are still waited for, counted from the first call."""
        now = asyncio.get_running_loop().time()
        self._starting_until = min(self._starting_until, now + REGISTER_SECONDS)
        return now < self._starting_until

    def may_be_restarting(self, seconds: float) -> bool:
        """Whether no node answers, and one has been silent for less than `seconds` without a known cause."""
        now = asyncio.get_running_loop().time()
        since = [node.silent_since for node in self.all() if not node.trouble[0]]
        return now - seconds < max(since, default=-math.inf) <= now

    async def for_writing(self, key: bytes, needed_bytes: int) -> NodeRecord:
        """The best of our nodes for new chunks. Raises: Unreachable (none, or none answers), Full (none has space)."""
        candidates = await self._candidates()
        ranked = rank_nodes(key, needed_bytes + self.promised_bytes(), 0, candidates)
        if not ranked:
            free = max(candidate.free_bytes for candidate in candidates) - self.promised_bytes()
            raise self._full(needed_bytes, free)
        return self._records[ranked[0]]

    def has_space(self, node: NodeRecord, needed_bytes: int) -> bool:
        """Whether a node takes so much more, by its last status."""
        status = node.writable_status
        return status is not None and status.free_bytes >= needed_bytes + self.promised_bytes()

    async def all_for_writing(self, key: bytes, needed_bytes: int, strategy: int = 0) -> list[NodeRecord]:
        """Our nodes that answer, the best first, for a content whose chunks may lie on several of them.

        `needed_bytes`: of what none of them has; 0: the content is sent until the nodes are full. Raises: Unreachable
        (none, or none answers), Full (together they lack the space).
        """
        candidates = await self._candidates()
        statuses = (self._records[candidate.name].writable_status for candidate in candidates)
        free = free_together(filter(None, statuses)) - self.promised_bytes()
        if needed_bytes and needed_bytes > free:
            raise self._full(needed_bytes, free)
        fitting = rank_nodes(key, needed_bytes, strategy, candidates)
        return [self._records[name] for name in dict.fromkeys(fitting + rank_nodes(key, 0, strategy, candidates))]

    def free_bytes_if_full(self) -> float:
        """The size of the largest version that this home can still store, in plain bytes. Infinity unless the last
        refused write still fits on no node; 0 when no node has been writable for `UNWRITABLE_SECONDS`."""
        if not (by_node := [status.free_bytes for node in self.all() if (status := node.writable_status)]):
            return 0 if self._refreshed - self._unwritable_since >= UNWRITABLE_SECONDS else math.inf
        free = max(0, max(by_node) - self.promised_bytes())
        return free - TAG_BYTES * segment_count(free) if free < self._refused_bytes else math.inf

    def _full(self, needed_bytes: int, free_bytes: int) -> Full:
        """Record that a write does not fit, and return the error for it."""
        self._refused_bytes = needed_bytes
        self.when_full(needed_bytes)
        return Full(
            f"the storage of this home is full{self._except_draining()}: {format_shortfall(needed_bytes, free_bytes)}",
            free_space_hint(self.all(), self.draining, has_overflow=self.has_overflow()),
        )

    def _except_draining(self) -> str:
        """For errors: a node that is being emptied may well answer and have free space."""
        names = ", ".join(sorted(address.partition("@")[0] for address in self.draining))
        return names and f", not counting {names} (being emptied)"

    async def _candidates(self) -> list[CandidateNode]:
        """The nodes with a fresh status; at least one is writable. Raises: Unreachable."""
        if not self._in_use and self.given_up:
            raise Unreachable(f"{min(self.given_up)} has been unusable for over a day", "see `collective status`")
        if not self._in_use and self.embedded.log and not await self.wait_registered(START_SECONDS):
            reason, hint = self.embedded.start_error()
            raise Unreachable(
                f"this home's storage node has not started yet{reason and f': {reason}'}",
                hint if reason else f"its log says why: {self.embedded.log}",
            )
        if not self._in_use and not self.still_awaited():
            raise Unreachable(
                "this home has no storage node", "start the coordinator with --storage SIZE, or a node beside it"
            )
        is_writable = any(node.writable_status for node in self.all())
        is_unknown = any(node.status is None and not (is_writable and node.is_reported_silent) for node in self.all())
        if is_unknown or self.status_age_seconds > STATUS_SECONDS:
            # shared by all callers
            await asyncio.wait([self.refresh_soon()], timeout=LATE_SECONDS if is_writable and not is_unknown else None)
            if all(node.status is None for node in self.all()):  # a disk spins up for longer than one call
                await asyncio.shield(self.refresh_soon())
        usable = {name: node for name, node in self._in_use.items() if name not in self.draining} or self._in_use
        candidates = [
            CandidateNode(
                name=name,
                free_bytes=node.status.free_bytes if node.status else 0,
                labels=node.labels,
                alive=node.writable_status is not None,
            )
            for name, node in usable.items()
        ]
        if not any(candidate.alive for candidate in candidates):
            for node in self.all():
                if node.trouble[0]:
                    raise Unreachable(*node.trouble).local()
            is_restarted = self.embedded.log and self.embedded.address not in self.draining
            start = "it is started again by itself" if is_restarted else "if it does not run, start it"
            raise Unreachable(
                f"no storage node of this home answers{self._except_draining()}", f"look at its log; {start}"
            )
        return candidates

    async def holding(self, store_id: bytes, chunks: Sequence[tuple[bytes, int]]) -> dict[bytes, NodeRecord]:
        """Which of our nodes has each chunk (id, encrypted size); those that no node has are left out.

        Raises: Unreachable when something is on none that answers, and one does not answer.
        """
        return await self._holding_among(self.likeliest_first(), store_id, chunks)

    async def holding_in_reach(self, store_id: bytes, chunks: Sequence[tuple[bytes, int]]) -> dict[bytes, NodeRecord]:
        """As `holding`, without the nodes that are known to be unreachable, unless all are. For callers that store or
        fetch again what is left out."""
        nodes = [node for node in self.likeliest_first() if not node.is_unreachable]
        return await self._holding_among(nodes or self.all(), store_id, chunks)

    async def holding_now(self, store_id: bytes, chunks: Sequence[tuple[bytes, int]]) -> dict[bytes, NodeRecord]:
        """As `holding`, of the nodes that answer and whose disks do. One that has just timed out is not asked: the
        halves of a refused batch would each wait for it."""
        now = asyncio.get_running_loop().time()
        nodes = [node for node in self.likeliest_first() if now >= node.skipped_until and not node.has_failed_disk]
        found, _ = await self._search(nodes, store_id, chunks)
        return found

    async def _holding_among(
        self, nodes: Iterable[NodeRecord], store_id: bytes, chunks: Sequence[tuple[bytes, int]]
    ) -> dict[bytes, NodeRecord]:
        found, errors = await self._search(nodes, store_id, chunks)
        if errors:
            raise errors.pop()
        return found

    async def _search(
        self, nodes: Iterable[NodeRecord], store_id: bytes, chunks: Sequence[tuple[bytes, int]]
    ) -> tuple[dict[bytes, NodeRecord], list[Unreachable]]:
        """Which node has each chunk, and the errors of the nodes that may have the rest."""
        now = asyncio.get_running_loop().time
        found: dict[bytes, NodeRecord] = {}
        silent: list[tuple[NodeRecord, Unreachable]] = []
        for node in nodes:
            began, left = now(), [chunk for chunk in chunks if chunk[0] not in found]
            try:
                there = await self.client.present_on(node, store_id, left)
                found.update(dict.fromkeys(there, node))
                if there:
                    node.search_rank = -now()
            except Unreachable as error:
                node.search_rank, node.skipped_until = now(), now() + (now() - began)
                silent.append((node, error.bare()))
        if not silent or found.keys() >= dict(chunks).keys():
            return found, []
        for node, _ in silent:
            node.is_empty = False  # it may have what the others do not have
        return found, [error for _, error in silent]

    def likeliest_first(self) -> list[NodeRecord]:
        """The order in which to look for chunks: files that follow each other mostly lie on one node."""
        return sorted(self.all(), key=lambda node: (node.is_reported_silent, node.search_rank))

    async def senders(self, member: str, chunk_ids: Sequence[bytes]) -> tuple[set[bytes], set[bytes]]:
        """Which of these chunks a member sent here lately, and which only others did. A node that does not answer says
        nothing."""
        theirs: set[bytes] = set()
        others: set[bytes] = set()
        for node in self.likeliest_first():
            if node.is_unreachable:
                continue
            for ids in by_count([id_ for id_ in chunk_ids if id_ not in theirs], HAS_PER_CALL):
                with contextlib.suppress(Unreachable):
                    reply = await self.client.call(node, HAS, lane_pb2.HasRequest(chunk_ids=ids, sender=member))
                    theirs.update(itertools.compress(ids, reply.sent))
                    others.update(itertools.compress(ids, reply.sent_by_others))
        return theirs, others - theirs

    def locations(self) -> list[control_pb2.NodeLocation]:
        return [node.location() for node in self.all()]

    def locations_to_read(self) -> list[control_pb2.NodeLocation]:
        """`locations`, plus the nodes that have not registered since the start: a reader must wait for those before it
        takes a chunk for lost."""
        return self.locations() + [
            control_pb2.NodeLocation(address=node.address, lane_addresses=[end.lane for end in node.endpoints])
            for node in self.still_awaited()
        ]

    def all_read_many_layouts(self) -> bool:
        """Whether every node of this home knows tickets for several layouts."""
        return not self.still_awaited() and all(node.reads_many_layouts for node in self.all())

    def still_awaited(self) -> list[feed_pb2.NodeCard]:
        """The nodes of the member record that have not registered since the start."""
        known = self._in_use.keys() | self.withdrawn
        return [node for node in self.awaited if node.address not in known]

    def descriptions(self) -> list[feed_pb2.NodeCard]:
        """The nodes as this home's member record lists them."""
        return [
            feed_pb2.NodeCard(
                address=str(node.address),
                capacity_bytes=node.status.capacity_bytes if node.status else node.capacity_bytes,
                labels=node.labels,
                endpoints=node.endpoints,
            )
            for node in self.all()
        ]

    @property
    def status_age_seconds(self) -> float:
        """How long ago the nodes were asked for their status."""
        return asyncio.get_running_loop().time() - self._refreshed

    def refresh_soon(self) -> asyncio.Task[None]:
        """Ask the nodes for their status in the background, unless that is under way."""
        if self._refreshing is None or self._refreshing.done():
            self._refreshing = asyncio.get_running_loop().create_task(self.refresh())
        return self._refreshing

    async def refresh(self) -> None:
        """Ask every node for its status; a node that does not answer has none."""
        asked = asyncio.get_running_loop().time()
        await asyncio.gather(*map(self._refresh_or_probe, self._records.values()))  # a hung node delays no other
        self._refreshed = asked
        is_writable = any(node.writable_status for node in self.all())
        self._unwritable_since = math.inf if is_writable else min(asked, self._unwritable_since)

    async def _refresh_or_probe(self, node: NodeRecord) -> None:
        """While other nodes answer, a silent one is asked in the background."""
        if not node.is_reported_silent or not any(other.writable_status for other in self.all()):
            await self._refresh_one(node)
        elif node.probe is None or node.probe.done():
            node.probe = asyncio.create_task(self._refresh_one(node))
            await asyncio.wait([node.probe], timeout=PROBE_SECONDS)

    async def _refresh_one(self, node: NodeRecord) -> None:
        if asyncio.get_running_loop().time() > node.duplicate_at + REGISTER_SECONDS:
            node.duplicate = ""
        try:
            status, node.missing = await self._ask_status(node)
            if node.instance_id not in (None, status.instance_id):
                self.on_possible_loss()
            node.instance_id = status.instance_id
            self.given_up.discard(str(node.address))
            if str(node.address) in self.draining:  # it has no share in what is free of its file system
                status.capacity_bytes, status.free_bytes, status.file_system = status.used_bytes, 0, b""
            node.status, node.is_empty = status, not status.chunk_count
            node.is_reported_silent, node.trouble, node.skipped_until = False, ("", ""), 0.0
            node.refusal = ("", "")
            if node.is_bucket:  # its quarantine is never emptied, and it does not see repairs on other nodes
                status.quarantined_count = min(status.quarantined_count, len(node.missing & self.unrepaired))
            if status.is_read_only and node.is_bucket:
                node.trouble = status.last_disk_error, status.last_disk_hint
                if status.last_disk_hint == STORE_FULL_HINT:  # its status cannot say how much is free
                    self.when_full(0)
            elif status.is_read_only:
                refusal = whole_disk_error(OSError(errno.EROFS, ""), f"{status.storage_path} cannot be written to")
                node.trouble = refusal.message, refusal.hint
        except CollectiveError as error:
            node.status = None
            reported = self.start_problems.get(str(node.address), ("", ""))
            node.trouble = reported if isinstance(error, Unreachable) else (error.message, error.hint)
            node.refusal = (error.message, error.hint) if isinstance(error.__cause__, Refused) else ("", "")
            if not node.is_reported_silent:  # said once, however often it is asked
                self._observer.warning("nodes.silent", node=str(node.address), reason=error.message)
            node.is_reported_silent = True

    async def _ask_status(self, node: NodeRecord) -> tuple[lane_pb2.NodeStatusReply, frozenset[bytes]]:
        """A node's status with all its missing chunks, in as many calls as that takes."""
        missing: list[bytes] = []
        while True:
            request = lane_pb2.NodeStatusRequest(
                missing_after=missing[-1] if missing else b"",
                policy_epoch=self.policy_epoch,
                untrusted=self.untrusted,
                served_bytes=node.directly_served_bytes,
                copy_bytes_per_second=self.uplink.bytes_per_second,
                wall_milliseconds=int(self._wall() * 1000),
                begin_scrub=node.is_scrub_due,
            )
            node.directly_served_bytes = 0
            reply = await self.client.call(node, NODE_STATUS, request)
            node.is_scrub_due &= not request.begin_scrub
            self.uplink.copies.counted_bytes += reply.copied_bytes
            self.uplink.reads.counted_bytes += reply.read_bytes
            if not reply.missing_chunks:
                return reply, frozenset(missing)
            missing.extend(reply.missing_chunks)

    async def close(self) -> None:
        nodes = list(self._records.values())
        await end_all([task for task in (self._refreshing, *(node.probe for node in nodes)) if task is not None])
        for node in nodes:
            if node.connection is not None:
                await node.connection.close()
