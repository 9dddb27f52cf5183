"""What the coordinator keeps up to date: its nodes, wrapped keys, holding statements, its member record, the backup of
its keys, the configured DataStores."""

import asyncio
import time
from collections.abc import Awaitable, Iterable, Iterator, Sequence
from copy import copy
from functools import partial

from collective.admission.key_backup import backed_up_keys, is_of, is_recovered_elsewhere, make_backup
from collective.admission.machines import machine_keys
from collective.admission.member_keys import check_keys, find_key_damage
from collective.catalog import datastores, holdings, maintenance
from collective.catalog.datastores import former_paths
from collective.catalog.feeds.rollback_check import is_only_moved
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.hosted import free_bytes_to_publish, hosted_here
from collective.catalog.key_backups import key_backup, predecessors
from collective.catalog.models import path_text
from collective.catalog.permissions import has_expired
from collective.catalog.queries.reader import Reader
from collective.catalog.recovery.new_epochs import open_epochs
from collective.catalog.retention.running_time import absent_seconds, note_absent_nodes
from collective.core.backoff import Backoff
from collective.core.layout import MAX_ENCRYPTED_CHUNK_BYTES, NEWEST_CHUNK_FORMAT
from collective.daemon.config import DataStoreConfig
from collective.daemon.coordinator.background import at_changes, guarded
from collective.daemon.coordinator.context import HomeContext
from collective.daemon.home import Home
from collective.health.expected_absence import parse_machine_names
from collective.identity.renewal import can_renew
from collective.transfer.nodes.absent_nodes import absent_nodes, long_absent_nodes
from collective.transfer.nodes.free_space import space_on_nodes
from collective.transfer.nodes.head_backup import compare_heads
from collective.transfer.nodes.ticket_sessions import NodePolicy
from collective.transfer.replicas.rebalancing import Rebalancer
from collective.wire import feed_pb2, lane_pb2

SETTINGS_SECONDS = 3.0  # between two checks of grants, hosts and keys while only files change …
SETTINGS_COST_FACTOR, SETTINGS_MOST_SECONDS = 1000, 30.0  # … or so many times its CPU time, with many DataStores
NODE_STATUS_SECONDS = 10.0
NOTIFY_SECONDS = 1.0  # how often waiters are notified while a backlog of entries is decrypted
NO_SPACE_SECONDS = 60.0  # a node that is started anew is away for a moment
SILENT_SECONDS = 5.0  # the member record marks a node at its second missed request, so a restart costs no entry
LEAST_FREE_BYTES = 2 * MAX_ENCRYPTED_CHUNK_BYTES


class Maintenance:
    """The periodic upkeep of one home. Times are monotonic seconds."""

    def __init__(self, context: HomeContext, relay_policy: NodePolicy, placement: Rebalancer) -> None:
        self._context = context
        self._catalog = context.catalog
        self._nodes = context.nodes
        self._now = context.clock.monotonic
        self._relay_policy = relay_policy
        self._placement = placement
        self._settings_pause = Backoff(SETTINGS_SECONDS)
        self._stated_at: dict[bytes, float] = {}  # by DataStore
        self._no_space_since: float | None = None  # since when no node takes chunks
        self._less_space_since: float | None = None  # since when less is free than the member record states
        self._silent_since: dict[str, float] = {}  # by address, of the nodes that do not answer
        self._identity_stamp: object = None  # the identity folder's mtime and the backup when the keys were last read
        self._is_recovering = bool(context.home.lost_machine_keys())  # from `recover` until this home may sign

    async def begin(self) -> None:
        """Work that is done once, before the rounds. While feeds are unverified nothing can be written, but reading
        works."""
        if is_only_moved(self._catalog.writer):  # commands are to work as soon as the coordinator is ready
            await self._guarded("epochs", self._catalog.change(open_epochs))
        await self._guarded("datastores", self._make_datastores())
        await self._guarded("card", self._update_member_record())

    async def run(self) -> None:
        """Rounds after changes, and now and then. Ends by cancellation."""
        compare = partial(compare_heads, self._catalog.writer, self._nodes, self._catalog.observer, self._catalog.write)
        status_due, known_nodes, sent_untrusted = 0.0, 0, self._nodes.untrusted

        async def look(now: float) -> None:
            nonlocal status_due, known_nodes, sent_untrusted
            must_inform = self._raise_policy_epoch() or self._nodes.untrusted != sent_untrusted
            if now >= status_due or len(self._nodes.all()) != known_nodes or must_inform:
                sent_untrusted = self._nodes.untrusted
                status_due, known_nodes = now + NODE_STATUS_SECONDS, len(self._nodes.all())
                await self._guarded("nodes", self._nodes.refresh())
                await self._guarded("heads", compare())
                await self._guarded("card", self._update_member_record())
                await self._guarded("keys", self._update_keys())
            await self._guarded("tend", self._tend())
            if self._is_recovering and not self._catalog.writer.own_feed_is_unverified():
                self._is_recovering = False
                await self._guarded("keys", self._update_keys())  # at once: a second recovered machine goes by this

        await at_changes(self._catalog, "background", look)

    async def _guarded(self, what: str, work: Awaitable[object]) -> None:
        with guarded(self._context.observer, what):
            await work

    def _raise_policy_epoch(self) -> bool:
        """Void the tickets of members who lost a right, here at once; whether the nodes must be informed."""
        epoch = self._catalog.reader.policy_epoch()
        if epoch <= self._context.tickets.policy_epoch:
            return False
        self._context.tickets.policy_epoch = self._nodes.policy_epoch = self._relay_policy.policy_epoch = epoch
        return True

    async def _tend(self) -> None:
        """Decrypt entries whose key arrived after them, in slices on the writer thread, then take care of the rest.
        Waiters are notified periodically."""
        self._catalog.writer.gone_members = frozenset(self._placement.gone())
        steps = maintenance.open_waiting(self._catalog.writer)

        def step() -> bool | None:
            if next(steps, False) is None:
                return None  # a slice was decrypted; one call does both, so that an idle home wakes the thread once
            self._check_replaced()
            changed = maintenance.maintain_feeds(self._catalog.writer, self._catalog.clock.wall())
            now = self._now()
            if self._settings_pause.is_over(now, self._settings_state()) or changed:
                began = time.thread_time()
                changed = maintenance.maintain_settings(self._catalog.writer, self._catalog.clock.wall()) or changed
                cost_seconds = 0.0 if changed else time.thread_time() - began
                self._settings_pause.begin(now, min(SETTINGS_COST_FACTOR * cost_seconds, SETTINGS_MOST_SECONDS))
            return holdings.restate_holdings(self._catalog.writer, self._stated_at, self._placement.silent) or changed

        reported = self._now()
        has_decrypted = False
        while (changed := await self._catalog.write(step)) is None:
            has_decrypted = True
            if self._now() - reported >= NOTIFY_SECONDS:
                reported = self._now()
                self._catalog.notifier.notify()
        if has_decrypted:
            self._catalog.notifier.notify()
        if await self._placement.tick(self._now()) or changed:
            self._context.after_change()  # superseded removals and revocations are signed again here

    def _settings_state(self) -> tuple[int, int]:
        """Changes when keys may have to be rotated. A grant expires without an entry, so expired ones are counted."""
        reader, now = self._catalog.reader, self._catalog.clock.wall()
        return reader.settings_counter(), sum(has_expired(grant, now) for grant in reader.grants_of(reader.own_domain))

    def _check_replaced(self) -> None:
        """Keep this home in recovery mode when `recover` was typed on another machine too, which ran first. Call it on
        the writer thread, before epochs are opened."""
        home, writer = self._context.home, self._catalog.writer
        responses = writer.member_responses
        if self._is_recovering and not responses.is_replaced and writer.own_feed_is_unverified():
            responses.is_replaced = is_recovered_elsewhere(writer.reader, home.identity, home.lost_machine_keys())

    async def _update_member_record(self) -> None:
        """State in the member feed which machines this home has and where it can be reached, when that changed.

        When no node has had free space for a minute, because the disks are missing or full, the pledge is stated as 0:
        new copies then go elsewhere.
        """
        if self._catalog.writer.own_feed_is_unverified():
            return  # nothing is signed now; it is stated when the feed is verified
        await self._give_up_absent_nodes()
        published, nodes = self._catalog.reader.own_member_record(), self._nodes.descriptions()
        known = {node.address for node in nodes} | self._nodes.withdrawn | self._nodes.given_up
        nodes += [copy(node) for node in published.nodes if node.address not in known]
        self._mark_silent(nodes, published)
        settings = self._context.settings
        offered = settings.storage_bytes or sum(node.capacity_bytes for node in nodes)
        pledge = offered if settings.pledge_bytes is None else settings.pledge_bytes
        if any(node.status is not None and _takes_chunks(node.status) for node in self._nodes.all()):
            self._no_space_since = None
        else:
            if self._no_space_since is None:
                self._no_space_since = self._now()
            pledge = published.pledge_bytes if self._now() - self._no_space_since < NO_SPACE_SECONDS else 0
        record = feed_pb2.Card(
            wrapping_key=self._context.home_keys.keys.wrapping_key.public_key().public_bytes_raw(),
            endpoints=self._context.endpoints,
            nodes=sorted(nodes, key=lambda node: node.address),
            pledge_bytes=pledge,
            free_bytes=self._free_bytes(published, pledge),
            chunk_format=NEWEST_CHUNK_FORMAT,
            machines=machine_keys(self._catalog.reader, self._context.home.identity),
        )
        self._nodes.awaited = record.nodes
        if _nearly_equal(published, record):
            return
        if record.wrapping_key != published.wrapping_key:  # a lost database had no record at the start
            check_keys(self._context.home.identity, self._catalog.writer)
        await self._catalog.write(lambda: self._catalog.writer.publish(record))
        self._catalog.notifier.notify()

    async def _give_up_absent_nodes(self) -> None:
        """Give up the nodes without a status for a day of running, over all restarts, unless they may be off at times.

        The others stay on the member record: a coordinator that was just started does not know them yet, and looks for
        the heads that they keep at the addresses on the record.
        """
        if (absent := self._absent_nodes()) != absent_seconds(self._catalog.writer).keys():
            await self._guarded("nodes", self._catalog.change(note_absent_nodes, absent))  # its disk may be full
        still_absent = self._absent_nodes()  # one may have returned during the write
        for address in long_absent_nodes(self._catalog.writer) & still_absent:
            self._nodes.give_up(address)

    def _absent_nodes(self) -> set[str]:
        own, nodes = self._context.own, self._nodes
        sleepers = parse_machine_names(self._context.config.alerts.not_always_on, own.address, own.federation_domain)
        return (set(absent_nodes(self._catalog.reader, nodes.all())) - sleepers) | nodes.given_up

    def _mark_silent(self, nodes: Sequence[feed_pb2.NodeCard], published: feed_pb2.Card) -> None:
        """Mark the nodes that serve no chunks. Only this tells other homes that the copies there cannot be read."""
        now, readable = self._now(), {str(node.address) for node in self._nodes.all() if not node.is_silent_to_others}
        stated = {node.address for node in published.nodes if node.silent}
        self._silent_since = {
            node.address: self._silent_since.get(node.address, now) for node in nodes if node.address not in readable
        }
        for node in nodes:
            since = self._silent_since.get(node.address)
            node.silent = since is not None and (node.address in stated or now - since >= SILENT_SECONDS)

    def _free_bytes(self, record: feed_pb2.Card, pledge_bytes: int) -> int | None:
        """The free space for other members that the next member record states; None while it is unknown. A decrease is
        published only after `NO_SPACE_SECONDS`, since a restarting node is away for a moment."""
        stated = record.free_bytes if record.HasField("free_bytes") else None
        free_on_nodes, _ = space_on_nodes(self._nodes.all())
        free = max(0, min(pledge_bytes - hosted_here(self._catalog.writer), free_on_nodes))
        if stated is not None and pledge_bytes < record.pledge_bytes:  # that does not pass by itself
            stated = min(stated, max(0, pledge_bytes - hosted_here(self._catalog.writer)))
        if self._no_space_since is not None and pledge_bytes:
            return stated
        if stated is None or stated <= free:
            self._less_space_since = None
        else:
            if self._less_space_since is None:
                self._less_space_since = self._now()
            if self._now() - self._less_space_since < NO_SPACE_SECONDS:
                return stated
        return free_bytes_to_publish(stated, free, pledge_bytes)

    async def _update_keys(self) -> None:
        """Keep the backup of this home's keys up to date, and revoke the keys of a lost machine whose place this one
        took. The keys are read only when the backup or one of their files was replaced. Raises: Misconfigured, Full."""
        home = self._context.home
        stamp = home.identity.stat().st_mtime_ns, key_backup(self._catalog.reader, self._catalog.own_domain)
        if stamp == self._identity_stamp or self._catalog.writer.own_feed_is_unverified():
            return
        if find_key_damage(home.identity, self._catalog.reader) is not None:
            return  # it may be half written; a backup of it would replace the good one
        if changes := await asyncio.to_thread(lambda: list(_key_changes(self._catalog.reader, home))):
            await self._catalog.write(lambda: self._catalog.writer.publish(*changes))
            self._context.after_change()
        home.forget_lost_machine()
        self._identity_stamp = stamp

    async def _make_datastores(self) -> None:
        """Create the configured DataStores of this home that do not exist yet, each with its permissions. A renamed one
        exists. While feeds are unverified that is left to the next start. Those of other owners are logged and left to
        their homes."""
        if self._catalog.writer.own_feed_is_unverified():
            return
        configured, own = self._context.config.datastores, self._catalog.reader.own_datastores()
        paths, former = {path_text(one.path) for one in own}, {path for one in own for path in former_paths(one)}
        for wanted in configured:
            if not wanted.is_owned_by(self._catalog.own_domain):
                self._catalog.observer.warning(
                    "datastores.skipped", path=wanted.path, reason=f"{wanted.owner} is to make it"
                )
            elif wanted.path not in paths and wanted.path in former:
                reason = "a DataStore was renamed or deleted there; `collective datastore create` makes a new one"
                self._catalog.observer.info("datastores.skipped", path=wanted.path, reason=reason)
        for wanted in datastores_to_make(self._catalog.reader, configured):
            await self._guarded(f"DataStore {wanted.path}", self._catalog.change(_make_datastore, wanted))
        self._catalog.notifier.notify()


def _key_changes(reader: Reader, home: Home) -> Iterator[feed_pb2.Revocation | feed_pb2.KeyBackup]:
    """The revocations and the key backup that the member feed lacks."""
    own = reader.own_domain
    revoked = set(reader.revoked_keys())
    for key in home.lost_machine_keys():
        if (own, key) not in revoked:
            yield feed_pb2.Revocation(public_key_hash=key, reason="its machine was lost")
    backup = key_backup(reader, own)
    if backup is not None and can_renew(home.identity):
        keys = backed_up_keys(home.identity)
        if not is_of(backup, keys):
            yield make_backup(keys, backup.words_key, own)


def _takes_chunks(status: lane_pb2.NodeStatusReply) -> bool:
    """Whether a node has free space for two chunks; a very small node, for half its capacity."""
    return status.free_bytes >= max(1, min(LEAST_FREE_BYTES, status.capacity_bytes // 2))


def datastores_to_make(reader: Reader, configured: Iterable[DataStoreConfig]) -> list[DataStoreConfig]:
    """The configured DataStores of this home that do not exist, not even renamed, or at a stolen home that this one
    succeeds."""
    owners = {reader.own_domain, *predecessors(reader)}
    stores = [store for store in reader.datastores() if store.owner in owners]
    existing = {store.path for store in stores} | {path.encode() for store in stores for path in former_paths(store)}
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
    adjusted = copy(other)
    for reported, now in zip(one.nodes, adjusted.nodes, strict=True):
        if abs(reported.capacity_bytes - now.capacity_bytes) * 20 <= reported.capacity_bytes:
            now.capacity_bytes = reported.capacity_bytes
    return one == adjusted
