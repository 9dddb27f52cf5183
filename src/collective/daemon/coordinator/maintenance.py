"""What the coordinator keeps up to date: its nodes, wrapped keys, statements, its member record, the configured
DataStores."""

from __future__ import annotations

import os
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial

from collective.admission import HomeKeys
from collective.catalog import Catalog, datastores, holdings, maintenance
from collective.catalog.datastores import MADE_AT
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.hosted import hosted_here, room_to_state
from collective.catalog.queries.reader import Reader
from collective.core.layout import MAX_ENCRYPTED_CHUNK_BYTES, NEWEST_CHUNK_FORMAT
from collective.daemon.config import DataStoreConfig
from collective.daemon.coordinator.background import at_changes, guarded
from collective.daemon.coordinator.key_upkeep import KeyUpkeep
from collective.transfer.nodes.directory import NodeDirectory
from collective.transfer.nodes.free_space import nodes_room
from collective.transfer.nodes.head_backup import compare_heads
from collective.transfer.nodes.ticket_issuer import TicketIssuer
from collective.transfer.nodes.ticket_sessions import NodePolicy
from collective.transfer.replicas.placement import PlacementRetry
from collective.wire import feed_pb2, lane_pb2

STATEMENT_SECONDS = 1.0  # between two statements of a host: each is an entry here and a commit everywhere …
FURTHER_SECONDS = 10.0  # … and of those hosts for which no writer waits
NODE_STATUS_SECONDS = 10.0
OPENED_SECONDS = 1.0  # how often others hear of entries that are being opened
NO_ROOM_SECONDS = 60.0  # a node that is started anew is away for a moment
LEAST_ROOM_BYTES = 2 * MAX_ENCRYPTED_CHUNK_BYTES
FORGET_NODES_SECONDS = 86400.0  # of running without a node that the member record names


@dataclass(frozen=True)
class Maintenance:
    """`storage_bytes` is the storage given at the start; 0: no embedded node.
    `pledged_bytes`: the part of it that others may use; None: all."""

    catalog: Catalog
    home_keys: HomeKeys
    nodes: NodeDirectory
    tickets: TicketIssuer
    relay_policy: NodePolicy
    placed_again: PlacementRetry
    endpoints: list[feed_pb2.Endpoint]
    storage_bytes: int
    pledged_bytes: int | None
    keys: KeyUpkeep
    _due: dict[str, float] = field(default_factory=dict)  # monotonic seconds

    async def begin(self, configured: Sequence[DataStoreConfig]) -> None:
        """Work that is done once, before the rounds. While feeds are unverified nothing can be written, but reading
        works."""
        await guarded(self.catalog.observer, "datastores", lambda: self.make_datastores(configured))
        await guarded(self.catalog.observer, "card", self.update_member_record)

    async def run(self) -> None:
        """Rounds after changes, and now and then. Ends by cancellation."""
        started = self.catalog.clock.monotonic()
        status_due, known_nodes, told = 0.0, 0, self.nodes.untrusted

        async def look(now: float) -> None:
            nonlocal status_due, known_nodes, told
            is_news = self._raise_policy_epoch() or self.nodes.untrusted != told
            if now >= status_due or len(self.nodes.all()) != known_nodes or is_news:
                told = self.nodes.untrusted
                status_due, known_nodes = now + NODE_STATUS_SECONDS, len(self.nodes.all())
                keeps_absent = now - started < FORGET_NODES_SECONDS
                await guarded(self.catalog.observer, "nodes", self.nodes.refresh)
                await guarded(self.catalog.observer, "heads", self._compare_heads)
                await guarded(self.catalog.observer, "card", lambda: self.update_member_record(keeps_absent))
                await guarded(self.catalog.observer, "keys", self.keys.tick)
            await guarded(self.catalog.observer, "tend", self._tend)

        await at_changes(self.catalog, "background", look)

    def _raise_policy_epoch(self) -> bool:
        """Void the tickets of members who lost a right, here at once; whether the nodes must be informed."""
        epoch = self.catalog.reader.policy_epoch()
        if epoch <= self.tickets.policy_epoch:
            return False
        self.tickets.policy_epoch = self.nodes.policy_epoch = self.relay_policy.policy_epoch = epoch
        return True

    async def _compare_heads(self) -> None:
        await compare_heads(self.catalog.writer, self.nodes, self.catalog.observer, self.catalog.write)

    async def _tend(self) -> None:
        """Decrypt entries whose key arrived after them, in slices on the writer thread, then take care of the rest.
        Waiters are notified periodically."""
        steps = maintenance.open_waiting(self.catalog.writer)

        def care() -> bool | None:
            if next(steps, False) is None:
                return None  # a slice was opened; together with the rest, so that an idle home has one thread to wake
            changed = maintenance.maintain_feeds(self.catalog.writer, self.catalog.clock.wall())
            now = self.catalog.clock.monotonic()
            lazily, waits = (now < self._due.get(what, 0.0) for what in ("statement", "further statement"))
            if holdings.restate_holdings(self.catalog.writer, lazily=lazily, as_first_host=waits):
                self._due["statement"] = now + STATEMENT_SECONDS
                if not waits:
                    self._due["further statement"] = now + FURTHER_SECONDS
                changed = True
            return changed

        reported = self.catalog.clock.monotonic()
        opened = False
        while (changed := await self.catalog.write(care)) is None:
            opened = True
            if self.catalog.clock.monotonic() - reported >= OPENED_SECONDS:
                reported = self.catalog.clock.monotonic()
                self.catalog.notifier.notify()
        if opened:
            self.catalog.notifier.notify()
        if await self.placed_again.tick(self.catalog.clock.monotonic()) or changed:
            self.catalog.notifier.notify()

    async def update_member_record(self, keeps_absent: bool = True) -> None:
        """State in the member feed which nodes this home has and where it can be reached, when that changed.

        Separate nodes that have not registered since the start stay on the member record while `keeps_absent`: a
        coordinator that was just started does not know them yet, and looks for the heads that they keep at the
        addresses on the member record.

        While none of them has had room for a minute, since their disks are missing or full, others may use nothing: new
        copies then go elsewhere.
        """
        if self.catalog.writer.own_feed_is_unverified():
            return  # nothing is signed now; it is said when the doubt is over
        told, cards = self.catalog.reader.own_member_record(), self.nodes.cards()
        if keeps_absent:
            known = {card.address for card in cards} | self.nodes.withdrawn
            cards += [card for card in told.nodes if card.address not in known]
        offered = self.storage_bytes or sum(card.capacity_bytes for card in cards)
        pledge = offered if self.pledged_bytes is None else self.pledged_bytes
        if not self._has_room():
            is_short = self.catalog.clock.monotonic() - self._due["room"] < NO_ROOM_SECONDS
            pledge = told.pledge_bytes if is_short else 0
        card = feed_pb2.Card(
            wrapping_key=self.home_keys.keys.wrapping_key.public_key().public_bytes_raw(),
            endpoints=self.endpoints,
            nodes=sorted(cards, key=lambda card: card.address),
            pledge_bytes=pledge,
            free_bytes=self._free_bytes(told, pledge),
            chunk_format=NEWEST_CHUNK_FORMAT,
        )
        self.nodes.awaited = card.nodes
        if _nearly_equal(told, card):
            return
        id_ = feed_pb2.OperationId(writer=self.home_keys.member_domain, random=os.urandom(16))
        operation = feed_pb2.MemberOperation(id=id_, card=card)
        await self.catalog.write(lambda: self.catalog.writer.append_member([operation]))
        self.catalog.notifier.notify()

    def _free_bytes(self, card: feed_pb2.Card, pledge_bytes: int) -> int | None:
        """What the next member record is to say of the room for others; None: that is not known yet. Nodes that are
        started anew are away for a moment: less room than stated is said when it lasts."""
        stated = card.free_bytes if card.HasField("free_bytes") else None
        room, _ = nodes_room(self.nodes.all())
        free = max(0, min(pledge_bytes - hosted_here(self.catalog.writer), room))
        if "room" in self._due and pledge_bytes:
            return stated
        if stated is None or stated <= free:
            self._due.pop("less room", None)
        elif (
            self.catalog.clock.monotonic() - self._due.setdefault("less room", self.catalog.clock.monotonic())
            < NO_ROOM_SECONDS
        ):
            return stated
        return room_to_state(stated, free, pledge_bytes)

    def _has_room(self) -> bool:
        """Whether a node takes chunks now. `_due["room"]`: since when none does."""
        if any(node.status is not None and _takes_chunks(node.status) for node in self.nodes.all()):
            self._due.pop("room", None)
            return True
        self._due.setdefault("room", self.catalog.clock.monotonic())
        return False

    async def make_datastores(self, configured: Sequence[DataStoreConfig]) -> None:
        """Create the configured DataStores of this home that do not exist yet, each with its permissions. A renamed one
        exists. While feeds are unverified that is left to the next start. Those of other owners are logged and left to
        their homes."""
        if self.catalog.writer.own_feed_is_unverified():
            return
        for wanted in configured:
            if not wanted.is_owned_by(self.home_keys.member_domain):
                self.catalog.observer.event(
                    "datastores.skipped", path=wanted.path, reason=f"{wanted.owner} is to make it"
                )
        for wanted in datastores_to_make(self.catalog.reader, configured):
            make = partial(self.catalog.change, _make_datastore, wanted)
            await guarded(self.catalog.observer, f"DataStore {wanted.path}", make)
        self.catalog.notifier.notify()


def _takes_chunks(status: lane_pb2.NodeStatusReply) -> bool:
    """Whether a node has room for copies: for two chunks, or half of it where it is smaller than that."""
    return status.free_bytes >= max(1, min(LEAST_ROOM_BYTES, status.capacity_bytes // 2))


def datastores_to_make(reader: Reader, configured: Iterable[DataStoreConfig]) -> list[DataStoreConfig]:
    """Those of this home that never existed, also not under a name that they were given later."""
    stores = reader.own_datastores()
    existing = {store.path for store in stores} | {store.metadata.get(MADE_AT, "").encode() for store in stores}
    return [
        wanted
        for wanted in configured
        if wanted.is_owned_by(reader.own_domain) and wanted.path.encode() not in existing
    ]


def _make_datastore(writer: FeedWriter, wanted: DataStoreConfig) -> None:
    path = wanted.path.encode()
    strategy = feed_pb2.Strategy.Value(wanted.strategy.upper()) if wanted.strategy else feed_pb2.STRATEGY_UNSPECIFIED
    datastores.create_datastore(writer, path, strategy, wanted.copies, {})
    for permission in wanted.permissions:
        rights: list[int] = [feed_pb2.Right.Value(right.upper()) for right in permission.rights]
        until = int(permission.valid_until.timestamp() * 1000) if permission.valid_until else 0
        datastores.grant(writer, path, rights, permission.subject, valid_until=until)


def _nearly_equal(one: feed_pb2.Card, other: feed_pb2.Card) -> bool:
    """Whether two member records say the same; a disk's capacity may differ by a twentieth, since other files lie on it
    too."""
    if len(one.nodes) != len(other.nodes):
        return False
    copy = feed_pb2.Card()
    copy.CopyFrom(other)
    for reported, now in zip(one.nodes, copy.nodes, strict=True):
        if abs(reported.capacity_bytes - now.capacity_bytes) * 20 <= reported.capacity_bytes:
            now.capacity_bytes = reported.capacity_bytes
    return one == copy
