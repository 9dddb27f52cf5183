"""Inode numbers for new files: leased from the owner in blocks, kept in stock, given to mounts and commands.

With numbers in stock a home creates files in another member's DataStore while its owner is away, and every file keeps
its number for ever. The owner notes each block in the feed and gives no number twice.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field

from collective.catalog import Catalog, DataStore
from collective.catalog.commit import inode_numbers
from collective.catalog.permissions import path_covers
from collective.catalog.tree.operations import MAX_NUMBER, ROOT_NUMBER
from collective.core.address import FederatedAddress
from collective.core.backoff import Backoff
from collective.core.errors import CollectiveError, Corrupt, Full, Misconfigured, Refused, Unreachable
from collective.net.calls import LEASE_NUMBERS
from collective.transfer.peers.client import PeerCalls
from collective.wire import feed_pb2, submit_pb2

STOCK_COUNT = 32_768  # at least as many files can be made in each DataStore while its owner is away
COMMAND_COUNT = 1024  # what a command that makes many files finds at least
LENT_AT_MOST = 16_384  # to one mount or command at a time
CALL_TIMEOUT_SECONDS = 5.0
PAUSE_SECONDS = 5.0  # before an owner who gave none is asked again, and between two counts of the stock


@dataclass(frozen=True)
class NumberStock:
    """Numbers of every DataStore this home may write to."""

    catalog: Catalog
    coordinators: PeerCalls
    own_address: FederatedAddress
    reachable: Callable[[str], int]
    _not_before: dict[bytes, float] = field(default_factory=dict)
    _in_use: set[bytes] = field(default_factory=set)  # DataStores, since the start
    _pause: Backoff = field(default_factory=lambda: Backoff(PAUSE_SECONDS))

    async def tick(self) -> None:
        """Fill up what runs low, where the owner can be reached."""
        stores, now = self.catalog.reader.datastores(), self.catalog.clock.monotonic()
        lives = [self.reachable(store.owner) for store in stores]
        if not self._pause.is_over(now, (self.catalog.reader.settings_counter(), lives)):
            return
        self._pause.begin(now)
        for store in self._with_write_grants(stores):
            is_due = self._not_before.get(store.feed_id, 0.0) <= self.catalog.clock.monotonic()
            if is_due and self._runs_low(store, STOCK_COUNT) and self.may_write(store, None):
                await self._try_fetch(store)

    async def fill(self, store: DataStore) -> None:
        """Fetch numbers for a command if the stock is low and the owner can be reached."""
        await self._note_use(store)
        if self._runs_low(store, COMMAND_COUNT):
            await self._try_fetch(store)

    async def take(self, store_id: bytes, count: int) -> range:
        """Up to `count` numbers, at least one, that no other mount gets. Raises: Unreachable, Refused,
        NotFound."""
        store = self.catalog.reader.store(store_id)
        await self._note_use(store)
        wanted = max(1, min(count, LENT_AT_MOST))
        taken = await self.catalog.change(inode_numbers.take_numbers, store_id, wanted)
        if taken is None:
            with suppress(Unreachable, Full, Misconfigured):  # `take_some` says what that means to the user
                await self._fetch(store)
            taken = await self.catalog.change(inode_numbers.take_some, store_id, wanted)
        self._pause.until = 0.0  # the next tick counts what is left
        return taken

    async def lease(self, member: str, request: submit_pb2.LeaseNumbersRequest) -> submit_pb2.LeaseNumbersReply:
        """The owner's side: a block of an own DataStore's numbers for another member. Raises: Refused, NotFound,
        Misconfigured (in recovery mode)."""
        self.catalog.writer.check_rights_verified()
        store = self.catalog.reader.store(request.store_id)
        if store.owner != self.own_address.domain:
            raise Refused(f"{self.own_address.domain} does not own this DataStore", f"ask {store.owner}")
        verdict = self.catalog.reader.may(
            FederatedAddress("coord", member), feed_pb2.WRITE, store.feed_id, None, now=self.catalog.clock.wall()
        )
        if not verdict.allowed:
            self.catalog.observer.warning("access.refused", caller=member, right="WRITE", reason=verdict.reason)
            raise Refused(verdict.reason)
        leased = await self.catalog.change(inode_numbers.lease_numbers, store.feed_id, member, request.count)
        return submit_pb2.LeaseNumbersReply(first=leased.start, count=len(leased))

    def may_write(self, store: DataStore, path: bytes | None) -> bool:
        """Whether this home may change what is at a path in a DataStore (None: anything), as far as is known here."""
        return self.catalog.reader.may(
            self.own_address, feed_pb2.WRITE, store.feed_id, path, now=self.catalog.clock.wall()
        ).allowed

    # ------------------------------------------------------------ inside

    def _with_write_grants(self, stores: list[DataStore]) -> list[DataStore]:
        """The DataStores that have a WRITE grant. Most are shared only for reading, and need no query of their own."""
        paths = {
            owner: [grant.path for grant in self.catalog.reader.grants_of(owner) if feed_pb2.WRITE in grant.rights]
            for owner in {store.owner for store in stores}
        }
        return [store for store in stores if any(path_covers(path, store.path) for path in paths[store.owner])]

    async def _note_use(self, store: DataStore) -> None:
        """Advance the member feed, whose head reveals a restored database. Changes for another owner advance no own
        feed, so such a database would hand out their numbers again."""
        if store.owner == self.own_address.domain or store.feed_id in self._in_use:
            return
        writer = self.catalog.writer
        if writer.reader.own_member_record().ByteSize() and not writer.own_feed_is_unverified():
            await self.catalog.write(lambda: writer.publish(writer.reader.own_member_record()))
            self._in_use.add(store.feed_id)

    def _runs_low(self, store: DataStore, count: int) -> bool:
        """Whether fewer are in stock, and the owner can be asked for more."""
        can_ask = store.owner != self.own_address.domain and bool(self.reachable(store.owner))
        return can_ask and inode_numbers.stock_count(self.catalog.writer, store.feed_id) < count

    async def _try_fetch(self, store: DataStore) -> None:
        try:
            await self._fetch(store)
        except CollectiveError as error:
            self._not_before[store.feed_id] = self.catalog.clock.monotonic() + PAUSE_SECONDS
            self.catalog.observer.warning("numbers.not_leased", owner=store.owner, reason=error.message)

    async def _fetch(self, store: DataStore) -> None:
        """A fresh block from the owner into the stock.

        Raises: Unreachable, Corrupt (it names numbers that there are not), and what the owner raises.
        """
        request = submit_pb2.LeaseNumbersRequest(store_id=store.feed_id, count=inode_numbers.BLOCK_COUNT)
        reply = await self.coordinators.call(store.owner, LEASE_NUMBERS, request, CALL_TIMEOUT_SECONDS)
        block = range(reply.first, reply.first + reply.count)
        if not block or block.start <= ROOT_NUMBER or block.stop > MAX_NUMBER:
            raise Corrupt(f"{store.owner} gives out inode numbers that there are not")
        await self.catalog.change(inode_numbers.add_numbers, store.feed_id, block)
