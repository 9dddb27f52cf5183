"""Keeps the signed heads of own feeds on the storage nodes too: they survive the loss of the coordinator's machine.

`keep` sends a head to every connected node, then syncs it in the local folders, then waits briefly for those nodes:
their round trip runs beside the local syncs. A node that is away or slow delays nothing; it gets the heads that it
lacks by `compare`, every few seconds and before a coordinator serves. When a node has a newer head than the database,
the feed is unverified. What this promises: docs/protocol/feeds.md.
"""

import asyncio
import concurrent.futures
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path

from google.protobuf.message import DecodeError

from collective.catalog import FolderHeadKeeper, Write
from collective.catalog.feeds import rollback_check
from collective.catalog.feeds.writer import FeedWriter
from collective.core.disk_threads import DiskThreads
from collective.core.errors import CollectiveError, Full, Misconfigured, Unreachable
from collective.core.observe import Observer
from collective.core.tasks import run_all
from collective.net.calls import HEADS, KEEP_HEAD
from collective.transfer.nodes.directory import NodeDirectory
from collective.transfer.nodes.record import NodeRecord
from collective.wire import feed_pb2, lane_pb2

CALL_SECONDS = 0.8  # an entry waits so long for connected nodes; a slower one counts as away, and gets the head later
WAIT_SECONDS = 1.0  # for the event loop to say so


class NodeHeads(FolderHeadKeeper):
    """Before `attach` it keeps heads in its folders alone."""

    def __init__(self, folders: Sequence[Path], is_mounted: Callable[[], bool], observer: Observer) -> None:
        super().__init__(folders, is_mounted)
        self._in_home = FolderHeadKeeper(folders[:1])
        self._observer = observer
        self._nodes: NodeDirectory | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._disk_node = ""
        self._disk_thread = DiskThreads(1)
        self._disk_write: concurrent.futures.Future[None] | None = None  # the last that was submitted
        self._unwritten: dict[bytes, feed_pb2.Position] = {}
        self._read_contacts: set[str] | None = None  # of all folders: they still count while the disk is away
        self._are_contacts_outdated = False  # a disk that was away or slow may still have the removed list

    def attach(self, nodes: NodeDirectory, disk_node: str) -> None:
        """From now on tell the connected nodes, on the running loop. `disk_node` is the address of the node that this
        process runs, or "": its disk is written directly, also while that node is down."""
        self._nodes, self._loop = nodes, asyncio.get_running_loop()
        self._disk_node = disk_node if self._on_disk else ""
        if self._disk_node:
            self._disk_thread.submit(lambda: None)  # starts it, so that no change fails at the thread limit
            self._read_disk_contacts()

    def _read_disk_contacts(self) -> None:
        with suppress(Misconfigured):  # of the home's own list: `contacts` raises it
            if (found := super().contacts()) is not None:
                self._read_contacts = found.union(self._read_contacts or ())

    def newest(self, feed_id: bytes) -> feed_pb2.Position | None:
        """Where the disk's heads reveal a loss, its list of contacts has to count too."""
        found = super().newest(feed_id)
        self._read_disk_contacts()
        if self._disk_node:
            self._disk_thread.submit(self._copy_contacts)  # `compare_heads` renews the heads of a disk that was away
        return found

    def contacts(self) -> set[str] | None:
        """Does not read the storage disk: the event loop asks at each member's first message."""
        if self._are_contacts_outdated:
            return None
        if not self._disk_node:
            return super().contacts()
        own = self._in_home.contacts()
        return self._read_contacts if own is None else own.union(self._read_contacts or ())

    def forget_contacts(self) -> None:
        """Waits for the storage disk as briefly as `keep` does: the event loop may be waiting to note a contact."""
        self._read_contacts, self._are_contacts_outdated = None, True
        if not self._disk_node:
            super().forget_contacts()
            return
        self._in_home.forget_contacts()
        concurrent.futures.wait([self._disk_thread.submit(self._forget_disk_contacts)], CALL_SECONDS)

    def _forget_disk_contacts(self) -> None:
        if self._is_mounted():
            FolderHeadKeeper(self._on_disk).forget_contacts()

    def keep_contacts(self, domains: Iterable[str]) -> None:
        """Waits for the storage disk as briefly as `keep` does, unless the home's folder refuses the list."""
        domains = set(domains)
        if self._disk_node:
            with suppress(Full, Misconfigured):
                self._in_home.keep_contacts(domains)
                self._are_contacts_outdated = False
                concurrent.futures.wait([self._disk_thread.submit(self._copy_contacts)], CALL_SECONDS)
                return
        super().keep_contacts(domains)
        self._read_contacts, self._are_contacts_outdated = domains, False

    def _copy_contacts(self) -> None:
        """Before the disk gets a head: a recovery trusts the list that lies beside the newest one."""
        disk = FolderHeadKeeper(self._on_disk)
        with suppress(Full, Misconfigured):
            here, there = self.contacts() or set(), disk.contacts() or set()
            if here - there and self._is_mounted():
                disk.keep_contacts(here | there)

    def keep(self, feed_id: bytes, position: feed_pb2.Position) -> None:
        """Called on the catalogue's writer thread. Raises: because of the folders, never of a node."""
        known = self._nodes.all() if self._nodes is not None else []
        separate = [node for node in known if str(node.address) != self._disk_node]
        connected = [node for node in separate if node.connection is not None and not node.connection.is_closed]
        if not connected or self._loop is None or self._loop.is_closed():
            self._keep_here(feed_id, position)
            return
        request = _keep_request(feed_id, position)
        sending = asyncio.run_coroutine_threadsafe(run_all(self._send(node, request) for node in connected), self._loop)
        try:
            self._keep_here(feed_id, position)
        finally:
            try:
                sending.result(WAIT_SECONDS)
            except concurrent.futures.TimeoutError, concurrent.futures.CancelledError:
                sending.cancel()
                self._observer.warning("heads.node_late", seconds=WAIT_SECONDS)

    def _keep_here(self, feed_id: bytes, position: feed_pb2.Position) -> None:
        """A storage disk that sleeps or hangs delays one change, and gets the newest heads when it answers."""
        if not self._disk_node:
            super().keep(feed_id, position)
            return
        self._unwritten[feed_id] = position
        write = self._disk_write
        is_late = write is not None and not write.done()
        if write is None or write.running() or write.done():  # else it has yet to begin, and takes this head too
            write = self._disk_write = self._disk_thread.submit(self._write_to_disk)
        self._in_home.keep(feed_id, position)
        concurrent.futures.wait([write], 0 if is_late else CALL_SECONDS)

    def _write_to_disk(self) -> None:
        """What fails here is left to `compare_heads`, which reports it."""
        while self._unwritten and self._is_mounted():
            head = self._unwritten.popitem()
            self._copy_contacts()
            FolderHeadKeeper(self._on_disk).keep(*head)

    async def _send(self, node: NodeRecord, request: lane_pb2.KeepHeadRequest) -> None:
        assert self._nodes is not None
        try:
            await self._nodes.client.call(node, KEEP_HEAD, request, CALL_SECONDS)
        except Unreachable:
            pass  # perhaps a slow sync: `compare_heads` waits longer, and reports a node that is away
        except CollectiveError as error:
            _report_failure(node, error, self._observer)


async def compare_heads(writer: FeedWriter, nodes: NodeDirectory, observer: Observer, write: Write) -> None:
    """Read the heads that every node keeps: a newer one makes its feed unverified, an older or missing one is renewed.

    `write` runs on the catalogue's writer thread: comparing waits for whatever change is under way.
    """

    def unverified(kept: dict[bytes, feed_pb2.Position]) -> set[bytes]:
        own = writer.own_heads()  # comparing reads the storage disk, which may sleep
        differing = [feed_id for feed_id, there in kept.items() if there != own.get(feed_id)]
        return {feed_id for feed_id in differing if rollback_check.compare_head(writer, feed_id, kept[feed_id])}

    async def one(node: NodeRecord) -> None:
        try:
            reply = await nodes.client.call(node, HEADS, lane_pb2.HeadsRequest())
            rows = [feed_pb2.FeedHead.FromString(row) for row in reply.heads]
            kept = {row.feed_id: row.head for row in rows}
            # read after what the node said: never behind it, unless the database is; it may lack the feed altogether
            in_recovery = await write(lambda: unverified(kept))
            for feed_id, here in writer.own_heads().items():
                if feed_id not in in_recovery and kept.get(feed_id) != here:
                    await nodes.client.call(node, KEEP_HEAD, _keep_request(feed_id, here))
            node.is_reported_without_heads = False
        except (CollectiveError, DecodeError) as error:
            _report_failure(node, error, observer)

    await asyncio.gather(*(one(node) for node in nodes.all()))


def _report_failure(node: NodeRecord, error: Exception, observer: Observer) -> None:
    """Once, until the node has all heads again: a full disk refuses them every few seconds."""
    if not node.is_reported_without_heads:
        observer.warning("heads.node_away", node=str(node.address), reason=str(error))
    node.is_reported_without_heads = True


def _keep_request(feed_id: bytes, position: feed_pb2.Position) -> lane_pb2.KeepHeadRequest:
    return lane_pb2.KeepHeadRequest(feed_id=feed_id, head=position.SerializeToString())
