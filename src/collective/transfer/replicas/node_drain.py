"""Empties storage nodes that are to be removed: their chunks move to this home's other nodes.

    copied by the node itself -> the other node checks them, a minute later -> deleted here

In that minute a reader that asks one node after the other for a chunk finds it on one of them. After `--undo`, one more
round deletes from the node what other nodes have received by then.
"""

import asyncio
import math
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field

from collective.core.clock import Clock
from collective.core.errors import CollectiveError, Corrupt, Full, Misconfigured, NotFound, Refused, Unreachable
from collective.core.observe import Observer
from collective.net.calls import READ
from collective.net.methods import Caller
from collective.transfer.nodes.chunk_lists import Chunks
from collective.transfer.nodes.directory import NodeDirectory
from collective.transfer.nodes.record import NodeRecord
from collective.transfer.nodes.ticket_issuer import TicketIssuer
from collective.transfer.time_slices import by_count
from collective.wire import control_pb2, lane_pb2

ROUND_SECONDS = 60.0
CHUNKS_AT_ONCE = 32  # 256 MiB of films
UNDONE = "undone:"  # before the address of a node that awaits its round after `--undo`


class UnreadableChunks(Unreachable):
    """A node answers, but its object store does not give some of the chunks, or does not say whether it has them."""


@dataclass
class NodeDrain:
    """`keep` remembers the addresses of nodes that await a round, for `resume` at the next start."""

    nodes: NodeDirectory
    tickets: TicketIssuer
    clock: Clock
    observer: Observer
    own_domain: str
    keep: Callable[[Sequence[str]], None]
    _due: dict[str, float] = field(default_factory=dict)  # the next round of each, in monotonic seconds
    _kept: Sequence[str] = ()
    _deleting: asyncio.Lock = field(default_factory=asyncio.Lock)

    def resume(self, kept: Sequence[str]) -> None:
        """Go on a round later: the last copies may have been made just before the start."""
        self._kept = sorted(kept)
        self._due = {name.removeprefix(UNDONE): self.clock.monotonic() + ROUND_SECONDS for name in kept}
        self.nodes.draining = {name: None for name in kept if not name.startswith(UNDONE)}

    async def answer(self, caller: Caller, request: control_pb2.DrainNodeRequest) -> control_pb2.DrainNodeReply:
        """Handle DrainNode. Raises: as `begin`."""
        self.begin(request.name, undo=request.undo)
        return control_pb2.DrainNodeReply()

    def begin(self, name: str, *, undo: bool = False) -> None:
        """Empty a node from now on, or use it again. May be repeated. Raises: NotFound, Refused (there is no other),
        Full, Misconfigured (it cannot be remembered)."""
        name = name.removesuffix(f"@{self.own_domain}")
        address = f"{name}@{self.own_domain}"
        known = {node.address for node in self.nodes.locations_to_read()}
        if address not in known and not (undo and address in self.nodes.given_up):
            raise NotFound(f"no storage node {name} has registered", "`collective node list` shows them")
        if undo:
            self._keep(self.nodes.draining.keys() - {address})
            self.nodes.draining.pop(address, None)
        elif known <= {*self.nodes.draining, address}:
            hint = "add another one first: collective enroll token --as NAME"
            raise Refused(f"{name} is the only storage node that is left", hint)
        else:
            self._keep({*self.nodes.draining, address})
            self.nodes.draining.setdefault(address)
            self._due.setdefault(address, 0.0)
        self.nodes.refresh_soon()

    def forget(self, address: str) -> None:
        """Drop a node that was removed from this home, so that a new node of the same name is not drained."""
        self.nodes.draining.pop(address, None)
        self._due.pop(address, None)
        with suppress(Full, Misconfigured):  # the next tick writes it
            self._keep(self.nodes.draining)

    def _keep(self, draining: Collection[str]) -> None:
        names = sorted([*draining, *(UNDONE + address for address in self._due if address not in draining)])
        if names != self._kept:
            self.keep(names)
            self._kept = names

    async def tick(self, now: float) -> None:
        """A round for each node that is due, `now` in monotonic seconds."""
        known = {str(node.address) for node in self.nodes.all()} | {node.address for node in self.nodes.awaited}
        known |= self.nodes.given_up
        for address in self._due.keys() - known:  # removed from this home; a new node may get its name
            self.forget(address)
        self._keep(self.nodes.draining)
        for node in self.nodes.all():
            address = str(node.address)
            is_leaving = address in self.nodes.draining
            if now < self._due.get(address, math.inf):
                continue
            reason = None
            try:
                await self._move_all(node, is_leaving=is_leaving)
            except CollectiveError as error:
                reason = error.bare()
            if address in self.nodes.draining:
                self.nodes.draining[address] = reason
            if is_leaving or reason or address in self.nodes.draining:
                self._due[address] = self.clock.monotonic() + ROUND_SECONDS
            else:
                self._due.pop(address, None)

    async def _move_all(self, node: NodeRecord, *, is_leaving: bool) -> None:
        """Delete from a node what others have; if it is leaving, copy the rest to them. Raises: Full, Unreachable."""
        others, has_moved = [one for one in self.nodes.all() if one.address != node.address], False
        obstacle: Unreachable | None = None
        async for portion in self._portions(node, twice=is_leaving):
            if (str(node.address) in self.nodes.draining) != is_leaving:
                return
            try:
                has_moved |= bool(await self.move(node, portion, others, None if is_leaving else node))
            except UnreadableChunks as error:
                obstacle = error.bare()
            if str(node.address) in self.nodes.draining:  # at once: the round may take days
                self.nodes.draining[str(node.address)] = obstacle
        if obstacle is not None:
            raise obstacle
        if has_moved and is_leaving and not await self.nodes.client.chunks_after(node, b""):
            self.observer.info("node.emptied", node=str(node.address))

    async def _portions(self, node: NodeRecord, *, twice: bool) -> AsyncIterator[Chunks]:
        """A node's chunks in batches. With `twice` each batch is repeated a minute later, while new ones remain: a
        round over a large disk takes days, and should free space as it goes."""
        after, again = b"", deque[tuple[float, Chunks]]()
        while chunks := await self.nodes.client.chunks_after(node, after):
            after = chunks[-1][0]
            for portion in by_count(chunks, CHUNKS_AT_ONCE):
                while again and again[0][0] <= self.clock.monotonic():
                    yield again.popleft()[1]
                yield portion
                if twice:
                    again.append((self.clock.monotonic() + ROUND_SECONDS, portion))

    async def move(
        self, node: NodeRecord, chunks: Chunks, others: Sequence[NodeRecord], target: NodeRecord | None = None
    ) -> set[bytes]:
        """Delete from a node the chunks that `others` have, and copy the rest to `target`, or to the best node. Returns
        the ids that are gone from the node; a call a minute later deletes the copied ones. Raises: Full,
        Unreachable, Misconfigured (two of them share a folder)."""
        try:
            left, staying = await self._delete_copied(node, chunks, others)
        except UnreadableChunks:
            if len(chunks) == 1:
                raise
            return set().union(*await _one_by_one(chunks, lambda one: self.move(node, one, others, target)))
        if target is None or target in staying:
            await self._copy(node, [*left.items()], target)
        return {id_ for id_, _ in chunks} - left.keys()

    async def _delete_copied(
        self, node: NodeRecord, chunks: Chunks, others: Sequence[NodeRecord]
    ) -> tuple[dict[bytes, int], list[NodeRecord]]:
        """Returns the sizes of the chunks that are left on the node, and those of the others that stay in use."""
        async with self._deleting:  # two draining nodes must not each rely on the other's copy
            draining, known = self.nodes.draining, self.nodes.all()  # by now: a move of many films takes hours
            staying = [
                one for one in others if one.writable_status and one in known and str(one.address) not in draining
            ]
            here = await self.nodes.client.present_on(node, b"", chunks)
            left = {id_: size for id_, size in chunks if id_ in here}
            for other in staying:
                async with self._asking_store(other, chunks):
                    copied = await self.nodes.client.present_on(other, b"", [*left.items()], check=True)
                if copied and await self.nodes.client.share_folder(node, other):
                    raise Misconfigured(
                        f"{node.address.local_part} and {other.address.local_part} use the same folder, as through a"
                        " pool, so what one deletes is gone at both",
                        "keep the node that sees all the files; stop the other, then: collective enroll revoke NAME",
                    )
                for id_ in copied:
                    del left[id_]
            if any(other not in self.nodes.all() for other in staying):
                raise Unreachable("another storage node was taken out meanwhile")
            if elsewhere := here - left.keys():
                await self.nodes.client.delete_chunks(node, sorted(elsewhere))
        return left, staying

    @asynccontextmanager
    async def _asking_store(self, node: NodeRecord, chunks: Chunks) -> AsyncIterator[None]:
        """Unreachable becomes UnreadableChunks if the node itself answers."""
        try:
            yield
        except Unreachable as failure:
            await self.nodes.client.present_on(node, b"", chunks)
            raise UnreadableChunks(failure.message, failure.hint) from failure

    async def _copy(self, node: NodeRecord, chunks: Chunks, wanted: NodeRecord | None) -> None:
        """Have the node push chunks to another node. Unreadable chunks stay; the node quarantines corrupt ones."""
        if not chunks:
            return
        size_bytes = sum(size for _, size in chunks)
        try:
            target = wanted or await self._best_other(node, chunks[0][0], size_bytes)
            signed, _ = self.tickets.upload(self.own_domain, b"", size_bytes, everything=True)
            request = lane_pb2.PushRequest(
                node_address=str(target.address),
                lane_addresses=target.data_addresses,
                signed_ticket=signed,
                chunk_ids=[id_ for id_, _ in chunks],
            )
            try:
                await self.nodes.client.push(node, request)
            except Full as full:  # a node's own words do not name it
                name = target.address.local_part
                raise Full(f"at {name}, {full.message}", full.hint and f"at {name}: {full.hint}") from full
        except (Corrupt, NotFound, Misconfigured, Full, Unreachable) as error:
            if len(chunks) > 1:
                await _one_by_one(chunks, lambda one: self._copy(node, one, wanted))
                return
            check = lane_pb2.ReadRequest(chunk_id=chunks[0][0], segment_count=1, check=True)
            try:
                async with self._asking_store(node, chunks):
                    await self.nodes.client.call(node, READ, check)
            except Unreachable:
                raise
            except CollectiveError:
                return  # it counts as lost and is fetched from another home, or among the errors of its disk
            if not isinstance(error, Corrupt | NotFound):
                raise  # of the other nodes

    async def _best_other(self, node: NodeRecord, key: bytes, size_bytes: int) -> NodeRecord:
        """Raises: Full, Unreachable."""
        with suppress(Unreachable):
            if (target := await self.nodes.for_writing(key, size_bytes)) is not node:
                return target
        raise Unreachable("no other storage node answers and takes data", "start, repair or add one")


async def _one_by_one[Result](chunks: Chunks, step: Callable[[Chunks], Awaitable[Result]]) -> list[Result]:
    """Repeat for each chunk a step that failed for all together. Raises: UnreadableChunks after the last; Unreachable
    if the store failed for each of a whole portion."""
    results, failures = [], []
    for chunk in chunks:
        try:
            results.append(await step([chunk]))
        except UnreadableChunks as error:
            failures.append((error.message, error.hint))
    if failures:
        raise (UnreadableChunks if len(failures) < CHUNKS_AT_ONCE else Unreachable)(*failures[0])
    return results
