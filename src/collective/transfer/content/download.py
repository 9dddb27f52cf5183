"""Reads a version's plain bytes from its holders: tickets in advance, failover inside the call.

Holders are asked in order: this home's own, then by how they behaved. A holder that fails or sends bytes that do not
verify is replaced by the next at once. One that is late stays asked, but the next is asked too (`hedging`), and the
first good answer counts. When all have failed, the run is salvaged segment by segment from their broken copies. Only
then the reader gets an error, with each reason. Nothing unverified is ever written to the reader's memory.
"""

import asyncio
import mmap
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from collective.catalog import VersionReference
from collective.chunks import HASH_BYTES, DiskReader, compute_layout_hash, read_buffer_bytes
from collective.core.bounded_map import BoundedMap
from collective.core.buffers import BufferPool
from collective.core.clock import Clock
from collective.core.errors import CollectiveError, Corrupt, NotFound, Refused, Unreachable, names_removal
from collective.core.layout import (
    CHUNKS_PER_PAGE,
    ENCRYPTED_SEGMENT_BYTES,
    SEGMENT_BYTES,
    ChunkReference,
    encrypted_size,
    segment_count,
    stretches,
)
from collective.core.observe import Observer
from collective.core.sizes import MIB
from collective.core.tasks import finish_in_thread
from collective.transfer.content.cached_version import LARGE_FILE_BYTES, CachedVersion
from collective.transfer.content.disk_cache import DiskCache
from collective.transfer.content.hedging import SILENT, HedgedRequest
from collective.transfer.content.holder import HEDGE_MOST_SECONDS, SMALL_SEGMENTS, Holder, VersionFacts, salvage_segment
from collective.transfer.content.line_rate import LineRate
from collective.transfer.content.own_disk import OwnDisk
from collective.transfer.content.routes import BUSY_DISK_SECONDS, CALL_TIMEOUT_SECONDS
from collective.transfer.content.short_reads import ShortReads
from collective.transfer.content.ticket_client import RpcTicketProvider
from collective.transfer.content.ticket_prefetch import PrefetchedTicket
from collective.transfer.content.version_holders import BACK_OFF_SECONDS, HolderTracker, VersionHolders
from collective.transfer.content.version_pages import KnownChunk, VersionPages
from collective.transfer.peers.connection_pool import ConnectionPool
from collective.wire import control_pb2

PROBED_SHARE = 0.9  # of a file's length: before the cached end of a film
SILENT_SECONDS = 0.9  # a probe that is unanswered for so long is not repeated for the holders' other files
STALLED_SECONDS = 2.5  # then probes count a read as failed; at a home without power it times out much later
MOST_FAILURES = 1024  # that probes remember: more than there are players
LOST_SECONDS = 270.0  # a copy that no home reports counts as away for so long: a mount waits half a minute for it
HUNG_DISK_SECONDS = 600.0  # after a read has waited in vain for a busy disk, none waits for that member's for so long
ASK_AGAIN_SECONDS = 0.5  # a holder that refused a ticket, or was lost
RETURN_SECONDS = 120.0  # for a router to restart, and dynamic DNS to follow
GIVEN_UP_SECONDS = 1800.0  # no second wait for a member within this time: one of its nodes may be gone for good
LONG_WAIT_SECONDS = 5.0  # then the command prints that it waits
SPARE_BYTES = 32 * MIB
NEAR_BYTES = 1 << 30  # no limit in effect: a near home has no line to fill
FIRST_AHEAD_BYTES = MIB * 5 // 8  # what players read before they show the first picture, and media servers too
RESCUE_HINT = (
    "see `collective status` at those homes, since a disk may only be unreadable; else put it again from where it came,"
    " or restore an earlier version; to save what is left, copy it from a mount with"
    " `dd if=FILE of=COPY bs=64K conv=noerror,sync`"
)
READ_PART = 4  # a file counts as read after a quarter; media servers read the first bytes of every file


class _Answer(NamedTuple):
    """What a holder sent of a chunk, not verified: the hash list, if it was asked for, and encrypted segments."""

    domain: str
    hashes: bytes
    encrypted: memoryview


@dataclass
class Fetcher:
    """Opens versions for one process. All of them share its connections, buffers and counters."""

    reader: VersionFacts
    provider: RpcTicketProvider
    connections: ConnectionPool
    own_domain: str
    clock: Clock
    observer: Observer
    disks: DiskReader | None = None  # of this home's nodes, where they are on this machine
    on_read: Callable[[bytes], None] = lambda version_id: None  # called whenever a good part of one was read
    cache: DiskCache | None = None
    catch_up_seconds: float = 0.0  # how long `wait_for_holder` goes on, for all versions together
    is_patient: bool = False  # for commands: no player waits, and they do not repeat a read as mounts do
    on_long_wait: Callable[[str], None] = lambda domain: None  # called at each attempt to reach a lost holder

    def __post_init__(self) -> None:
        self.tracker = HolderTracker(self.provider, self.connections, self.own_domain, self.clock, self.observer)
        self.served = Counter[str]()  # plain bytes by member
        self.memory = BufferPool(SPARE_BYTES)
        self.first_refused_at = float("inf")  # monotonic
        self.own_disk = None if self.disks is None else OwnDisk(self.disks, self.clock)
        self.short_reads = ShortReads(self.clock.monotonic, self.served, partial(self.tracker.back_off, reason=SILENT))
        self.failed_at = BoundedMap[bytes, tuple[int, int, int]](MOST_FAILURES)  # version -> chunk, segment, bytes
        self.given_up_until: dict[str, float] = {}  # by member that did not return in time, monotonic
        self.hung_until: dict[str, float] = {}  # by member, monotonic
        self._silent = BoundedMap[frozenset[str], float](MOST_FAILURES)  # holders -> monotonic time until

    def bytes_by_member(self) -> dict[str, int]:
        """Plain bytes read so far, by the member that served them."""
        return dict(self.served)

    async def open(self, reference: VersionReference, *, for_bytes: bool = True) -> VersionSource:
        """A source of one version; not `for_bytes`: its pages are wanted, and no tickets are fetched ahead.

        Raises: Refused (no key here), Unreachable (no member holds it).
        """
        key = self.reader.store_key(reference.key_name)
        if key is None:
            raise Refused("this home does not hold the key of that DataStore", "its owner gives READ")
        source = VersionSource(self, reference, key)
        is_cached = self.cache is not None and await self.cache.pages(reference.key_pages[0]) is not None
        if for_bytes and not is_cached:
            await source.prepare()
        return source

    def open_at_once(self, reference: VersionReference) -> VersionSource | None:
        """As `open`, without waiting, where the ticket was fetched ahead; else None, and `open` tells why."""
        if (key := self.reader.store_key(reference.key_name)) is None:
            return None
        if self.has_cached(reference):
            return VersionSource(self, reference, key)
        if (ahead := self.provider.take_prefetched(reference.version_id)) is None:
            return None
        source = VersionSource(self, reference, key)
        source.prepare_with(ahead)
        return source

    def has_cached(self, reference: VersionReference) -> bool:
        """Whether the disk cache is known to have a part of the version. Such a version is opened without a ticket."""
        return self.cache is not None and self.cache.has(reference.key_pages[0])

    def read_timeout_seconds(self, domain: str) -> float:
        """Commands wait long for a busy disk, but only once for each member: a hung disk would cost minutes for each
        file. A node of this machine gets the short timeout, since its disk can be read directly."""
        if not self.is_patient or (domain == self.own_domain and self.disks and self.disks.folders()):
            return CALL_TIMEOUT_SECONDS
        return CALL_TIMEOUT_SECONDS if self.clock.monotonic() < self.hung_until.get(domain, 0.0) else BUSY_DISK_SECONDS

    async def close(self) -> None:
        await self.tracker.close()
        self.short_reads.close()
        if self.own_disk is not None:
            self.own_disk.close()
        await self.connections.close()

    # ------------------------------------------------------------ for a merged mount, which chooses among versions

    async def probe(self, reference: VersionReference) -> None:
        """Check that a version can be played now. Raises: as `open` and `VersionSource.fill`."""
        holders = frozenset(self.reader.holders(reference.store_id, reference.version_id))
        began = self.clock.monotonic()
        may_ask = self._silent.get(holders, began) <= began
        try:
            await (await self.open(reference, for_bytes=may_ask)).probe(may_ask=may_ask)
        except Unreachable, asyncio.CancelledError:
            if (now := self.clock.monotonic()) - began > SILENT_SECONDS:
                self._silent[holders] = now + BACK_OFF_SECONDS
            raise
        self.failed_at.pop(reference.version_id, None)

    def has_failed(self, reference: VersionReference) -> bool:
        """Whether a read of it has failed or stalls, and no probe or retry has succeeded since."""
        return reference.version_id in self.failed_at

    async def cache_rank(self, reference: VersionReference) -> int:
        """How much of it the disk cache has: 0 nothing, 1 a part, 2 also the segment that `probe` reads."""
        if self.cache is not None and await self.cache.pages(reference.key_pages[0]):
            with suppress(CollectiveError):
                await (await self.open(reference, for_bytes=False)).probe(may_ask=False)
                return 2
        return int(self.has_cached(reference))


class VersionSource:
    """One version, read from its holders. `mount.library_interface.Source` describes what mounts use of it."""

    def __init__(self, fetcher: Fetcher, reference: VersionReference, store_key: bytes) -> None:
        self._fetcher = fetcher
        self._tracker = fetcher.tracker
        self._reference = reference
        self._layout = fetcher.reader.layout(reference.store_id, reference.version_id)
        is_intact = compute_layout_hash(self._layout) == self._layout.layout_hash
        if not is_intact or self._layout.size_bytes != reference.size_bytes:
            raise Corrupt("the version's layout is not the one its name leads to")
        self._holders = VersionHolders(reference, fetcher.reader, fetcher.tracker)
        self._unreachable: set[str] = set()  # holders, when all failed last
        self._pages = VersionPages(reference, store_key, self._layout)
        self.layout = self._pages.shape
        self._cached: CachedVersion | None = None
        if fetcher.cache is not None and fetcher.own_domain not in fetcher.reader.holders(
            reference.store_id, reference.version_id
        ):
            self._cached = CachedVersion(fetcher.cache, self._pages)
        self._beginning: _Answer | None = None  # came with the ticket: a program that opens a file reads it next
        self.attached_bytes = 0  # plain bytes of it
        self._unreported_bytes = 0  # that were read

    # ------------------------------------------------------------ holders

    async def prepare(self) -> None:
        """Fetch the tickets of the two best holders of a version that is not in the disk cache; returns when one has
        answered, and no first bytes are arriving, or when it is time to ask a third. Raises: Unreachable."""
        if self._cached is not None:
            self._cached.is_empty = True
        holders = self._holders.all()
        if not holders:
            raise Unreachable(
                "no member reports a copy of that version", "its copies are lost, or not reported yet", LOST_SECONDS
            )
        with_content, began = not self._is_distant_film(holders[0]), self._fetcher.clock.monotonic()
        best = self._get_ready(holders[0], with_content=with_content)
        if len(holders) == 1:
            await best
            return
        tasks = [self._tracker.ask_in_background(best)]
        if self._fetcher.is_patient and self.layout.size_bytes <= SEGMENT_BYTES:
            await asyncio.wait(tasks, timeout=holders[0].patience_seconds)
            if self.attached_bytes:
                return  # all of it came with the ticket, and a second one would cost as much again
        tasks.append(self._tracker.ask_in_background(self._get_ready(holders[1], with_content=False)))
        # waiting for the first alone would put up with its silence; the holder that answers first lets the reader go on
        seconds = HEDGE_MOST_SECONDS if holders[2:] else None
        await asyncio.wait(tasks, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
        if not with_content or tasks[0].done() or (rate := self._tracker.rate_of(holders[0])) is None:
            return
        # a bare ticket is quicker, and the reader would ask again for the bytes that are on their way with the other
        request = HedgedRequest(self._tracker, self._holders, self._pages.chunk(0))
        if await request.wait({tasks[0]: holders[0]}, holders[1:2]) is None:
            self._note_wait(holders[0], rate, began, self._pages.chunk(0))

    def prepare_with(self, ahead: PrefetchedTicket) -> None:
        """As `prepare`, without waiting. Most files are only looked at, so other holders are not asked yet."""
        self._holders.begin_with(ahead.issuer, ahead.ticket)
        self._learn(ahead.issuer, ahead.ticket, ahead.encrypted)

    async def wait_for_holder(self, waited_seconds: float) -> bool:
        """Pause after a read has failed, if asking again may help; whether it may."""
        if may_help := self._may_catch_up() or self._may_return(waited_seconds):
            await asyncio.sleep(ASK_AGAIN_SECONDS)
        return may_help

    def _may_catch_up(self) -> bool:
        """A holder that refused a ticket may lack an entry that is on its way."""
        fetcher, now = self._fetcher, self._fetcher.clock.monotonic()
        if not any(holder.refuses_ticket for holder in self._holders.all()):
            return False
        fetcher.first_refused_at = min(fetcher.first_refused_at, now)
        return now < fetcher.first_refused_at + fetcher.catch_up_seconds

    def _may_return(self, waited_seconds: float) -> bool:
        """A command waits for a holder that it lost on the way, not for one that was away all along. It cannot tell
        the nodes of a home apart: a coordinator that relays does not say which one failed."""
        fetcher, now = self._fetcher, self._fetcher.clock.monotonic()
        awaited = (domain for domain in self._unreachable if now >= fetcher.given_up_until.get(domain, now))
        lost = [domain for domain in awaited if fetcher.served[domain] or fetcher.connections.has_lost(domain)]
        if not fetcher.is_patient or waited_seconds >= RETURN_SECONDS:
            fetcher.given_up_until |= dict.fromkeys(lost, now + GIVEN_UP_SECONDS)
            return False
        if lost and waited_seconds >= LONG_WAIT_SECONDS:
            fetcher.on_long_wait(min(lost))
        return bool(lost)

    def _is_distant_film(self, holder: Holder) -> bool:
        """Such a file gets no bytes with its ticket: players need more, and request all of it at once."""
        is_other = holder.domain != self._fetcher.own_domain
        return is_other and self.layout.size_bytes > LARGE_FILE_BYTES and self._fetcher.provider.is_far(holder.domain)

    async def _get_ready(self, holder: Holder, *, with_content: bool) -> None:
        try:
            opened = await holder.ready(with_content=with_content)
        except CollectiveError as error:
            self._tracker.failed(holder, error)
        else:
            if self._tracker.rate_of(holder):  # before the first bytes are asked for
                holder.expect_round_trip()
            self._learn(holder.domain, opened, opened.sealed)
            opened.sealed = b""

    def _learn(self, domain: str, opened: control_pb2.OpenVersionReply, encrypted: bytes) -> None:
        """Keep what came with a ticket."""
        self._pages.learn(opened)
        if encrypted and (chunk := self._pages.chunk(0)) is not None:
            self._beginning = _Answer(domain, opened.hashes, memoryview(encrypted))
            is_whole = len(encrypted) >= encrypted_size(chunk.size_bytes)
            segments = len(encrypted) // ENCRYPTED_SEGMENT_BYTES
            self.attached_bytes = chunk.size_bytes if is_whole else segments * SEGMENT_BYTES

    # ------------------------------------------------------------ pages

    @property
    def page_names(self) -> Sequence[bytes]:
        """Of the public pages."""
        return self._layout.pages

    async def chunks(self, index: int) -> tuple[tuple[ChunkReference, ...], tuple[bytes | None, ...]]:
        """The chunks of a page and their keys. Raises: Unreachable, Corrupt, Refused."""
        page = await self._pages.get(index, self._fetch_page)
        return page.chunks, page.keys

    def is_known_hole(self, chunk_index: int) -> bool:
        """Whether a chunk is a hole, by the pages that are here already. Counts as a read of it."""
        page_index, inside = divmod(chunk_index, CHUNKS_PER_PAGE)
        if (page := self._pages.known(page_index)) is None or page.chunks[inside].id is not None:
            return False
        if self._cached is not None:
            self._cached.keep_page(page_index)  # it may list nothing but holes
        return True

    async def is_local(self) -> bool:
        """Of a fetcher with a disk cache: whether this home holds the version, or the cache has all of it."""
        return self._cached is None or await self._cached.is_whole(self._load_from_catalog)

    def _load_from_catalog(self, index: int) -> bool:
        """Whether this home's catalogue has that page."""
        public, encrypted = map(
            self._fetcher.reader.page, (self._layout.pages[index], self._reference.key_pages[index])
        )
        if public is None or encrypted is None:
            return False
        self._pages.take(index, public, encrypted)
        return True

    async def _fetch_page(self, index: int) -> None:
        """From this home's catalogue, else the disk cache, else a holder."""
        names = [self._layout.pages[index], self._reference.key_pages[index]]
        if self._load_from_catalog(index) or (self._cached is not None and await self._cached.load_page(index)):
            return

        async def ask(holder: Holder) -> list[bytes]:
            return await self._fetcher.provider.fetch_pages(holder.domain, holder.store_id, holder.version_id, names)

        async def accept(pages: list[bytes]) -> None:
            self._pages.take(index, *pages)
            if self._cached is not None:
                self._cached.keep_page(index)

        if (failures := await HedgedRequest(self._tracker, self._holders, None).run(ask, accept)) is None:
            return
        reasons = self._note_failures(failures)
        self._check_right()
        if self._cached is None or not await self._cached.load_page(index, is_last=True):
            raise Unreachable(
                f"no home sent the list of the file's chunks: {'; '.join(reasons) or 'none reports a copy'}",
                "`collective status` says which homes have to come back, or that the file is lost",
                self._away_seconds(reasons),
            )

    # ------------------------------------------------------------ bytes

    @property
    def home(self) -> str | None:
        holder = self._holders.best()
        return None if holder is None else holder.domain

    @property
    def distant_home(self) -> str | None:
        holder = self._holders.best() if self._tracker.rates else None
        return self._tracker.line_of(holder) if holder is not None and self._tracker.known_rate(holder) else None

    @property
    def ahead_bytes(self) -> int:
        home = self.distant_home
        return NEAR_BYTES if home is None else self._tracker.rates[home].ahead_bytes

    @property
    def first_ahead_bytes(self) -> int:
        if self.layout.size_bytes <= LARGE_FILE_BYTES:
            return 0  # without a look at its holders
        holder = self._holders.best()
        return FIRST_AHEAD_BYTES if holder is not None and self._is_distant_film(holder) else 0

    def _read_beginning(self, chunk: KnownChunk, first: int, out: memoryview) -> bool:
        """Fill `out` from the bytes that came with the ticket, if they cover it. They serve once: the caller caches."""
        if self._beginning is None or chunk.index or first or len(out) > self.attached_bytes:
            return False
        domain, hashes, encrypted = self._beginning
        self._beginning, self.attached_bytes = None, 0
        encrypted = encrypted[: encrypted_size(len(out))]
        try:
            chunk.decrypt(hashes, 0, encrypted, out)
        except Corrupt as error:
            self._tracker.failed(self._holders.of(domain), error, chunk)
            return False
        if self._cached is not None:
            self._cached.keep(chunk, 0, encrypted)
        self._count(domain, len(out))
        return True

    def read_short(self, chunk_index: int, first_segment: int, out: memoryview) -> asyncio.Future[bool] | None:
        chunk = self._pages.chunk(chunk_index)
        if self.attached_bytes and chunk is not None and self._read_beginning(chunk, first_segment, out):
            done: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
            done.set_result(True)
            return done
        if self._cached is not None:
            return asyncio.ensure_future(self._read_cached(self._cached, chunk_index, first_segment, out))
        return None if chunk is None else self._ask_short(chunk, first_segment, out)

    async def _read_cached(self, cached: CachedVersion, chunk_index: int, first: int, out: memoryview) -> bool:
        """A short read from the disk cache, else from a holder."""
        if self._pages.known(chunk_index // CHUNKS_PER_PAGE) is None:
            await cached.load_page(chunk_index // CHUNKS_PER_PAGE)
        if (chunk := self._pages.chunk(chunk_index)) is None:
            return False
        if await cached.fill(chunk, first, out) == 0:
            self._count(None, len(out))
            return True
        asked = self._ask_short(chunk, first, out)
        return asked is not None and await asked

    def _ask_short(self, chunk: KnownChunk, first: int, out: memoryview) -> asyncio.Future[bool] | None:
        if (holder := self._holders.best()) is None:
            return None
        own_disk = self._fetcher.own_disk if holder.domain == self._fetcher.own_domain else None
        if own_disk is not None and own_disk.is_here(holder.node_name):
            return asyncio.create_task(self._read_own_disk(own_disk, holder, chunk, first, out))
        return self._ask_node(holder, chunk, first, out)

    def _ask_node(self, holder: Holder, chunk: KnownChunk, first: int, out: memoryview) -> asyncio.Future[bool] | None:
        cached = self._cached if holder.domain != self._fetcher.own_domain else None
        done = self._fetcher.short_reads.begin(holder, chunk, first, out, cached)
        if done is not None and (rate := self._tracker.known_rate(holder)) is not None:
            began = self._fetcher.clock.monotonic()
            done.add_done_callback(lambda _: self._note_wait(holder, rate, began, chunk))
        return done

    async def _read_own_disk(
        self, own_disk: OwnDisk, holder: Holder, chunk: KnownChunk, first: int, out: memoryview
    ) -> bool:
        """A short read, with the results of `short_reads`."""
        run = chunk.id, encrypted_size(chunk.size_bytes), first, segment_count(len(out))
        buffer = self._fetcher.memory.take(encrypted_size(len(out)))
        try:
            self._check_right()
            if found := await own_disk.read_short(holder, run, memoryview(buffer), hashes=not chunk.hashes):
                await self._accept(_Answer(holder.domain, *found), buffer, chunk, first, out)
                return True
        except TimeoutError:
            self._tracker.back_off(holder, SILENT)
            return False
        except CollectiveError:
            return False
        self._fetcher.memory.give_back(buffer)
        asked = self._ask_node(holder, chunk, first, out)  # this process may not see its folder, as in a container
        return asked is not None and await asked

    def _note_wait(self, holder: Holder, rate: LineRate, began: float, chunk: KnownChunk | None) -> None:
        """A read from a distant holder has ended. If it waited for the line, that shows the holder's speed."""
        if rate.is_queued(self._fetcher.clock.monotonic() - began):
            self._tracker.speeds.waited(holder.domain, began, self._holders.other_whole_copies, chunk)

    async def fill(self, chunk_index: int, first_segment: int, segment_count: int, out: memoryview) -> None:
        """Plain bytes of a run of segments into `out`, verified. Raises, with each holder's reason: Unreachable;
        Corrupt when they are broken or missing at every holder. Raises: Refused when READ was taken back."""
        failed_at, version_id = self._fetcher.failed_at, self._reference.version_id
        run = chunk_index, first_segment, len(out)
        stalled = asyncio.get_running_loop().call_later(STALLED_SECONDS, failed_at.update, {version_id: run})
        try:
            await self._fill(chunk_index, first_segment, segment_count, out)
        except CollectiveError:
            failed_at[version_id] = run
            raise
        finally:
            stalled.cancel()
        if failed_at.get(version_id) == run:
            del failed_at[version_id]

    async def _fill(self, chunk_index: int, first_segment: int, segment_count: int, out: memoryview) -> None:
        page_index, inside = divmod(chunk_index, CHUNKS_PER_PAGE)
        page = await self._pages.get(page_index, self._fetch_page)
        if page.chunks[inside].id is None:
            out[:] = bytes(len(out))
            if self._cached is not None:
                self._cached.keep_page(page_index)  # it may list nothing but holes
            return
        if (chunk := self._pages.chunk(chunk_index)) is None:
            raise Corrupt("a chunk has no key")
        if self._read_beginning(chunk, first_segment, out):
            return
        if self._cached is None:
            await self._from_holders(chunk, first_segment, out)
            return
        missing = await self._cached.fill(chunk, first_segment, out)
        self._count(None, (segment_count - missing.bit_count()) * SEGMENT_BYTES)
        for first, count in stretches(missing):
            part = out[first * SEGMENT_BYTES : (first + count) * SEGMENT_BYTES]
            try:
                await self._from_holders(chunk, first_segment + first, part)
            except Unreachable:  # the disk cache may have them after all, and was only slow
                if await self._cached.fill(chunk, first_segment + first, part, is_last=True) != 0:
                    raise

    async def probe(self, *, may_ask: bool) -> None:
        """Read what failed last, else a segment that is cached only if the file was played that far; a scan caches both
        ends. From here on this source caches nothing. `may_ask`: holders too, not only the cache. Raises: as `fill`."""
        index, offset = divmod(int(self.layout.size_bytes * PROBED_SHARE), self.layout.chunk_size_bytes)
        first = offset // SEGMENT_BYTES
        usual = index, first, min(SEGMENT_BYTES, self.layout.chunk_size(index) - first * SEGMENT_BYTES)
        index, first, size_bytes = self._fetcher.failed_at.get(self._reference.version_id, usual)
        if may_ask:
            await self.chunks(index // CHUNKS_PER_PAGE)
        elif self._cached is None or not await self._cached.load_page(index // CHUNKS_PER_PAGE):
            raise Unreachable("its holders are silent")
        chunk, cached, self._cached = self._pages.chunk(index), self._cached, None
        out = memoryview(bytearray(size_bytes))
        if chunk is not None and (cached is None or await cached.fill(chunk, first, out)):
            if not may_ask:
                raise Unreachable("its holders are silent")
            await self._from_holders(chunk, first, out)

    async def _from_holders(self, chunk: KnownChunk, first: int, out: memoryview) -> None:
        failures = await HedgedRequest(self._tracker, self._holders, chunk).run(
            partial(self._read, chunk, first, len(out)), lambda read: self._accept(*read, chunk, first, out)
        )
        if failures is None:
            return
        self._check_right()
        failed = {self._holders.of(domain): error for domain, error in failures.items()}
        for segment, start in enumerate(range(0, len(out), SEGMENT_BYTES), first):
            if (found := await salvage_segment(failed, (chunk.id, chunk.page_index, chunk.page), segment)) is None:
                raise self._read_error({holder.domain: error for holder, error in failed.items()})
            holder, hashes, encrypted = found
            chunk.decrypt(hashes, segment, encrypted, part := out[start : start + SEGMENT_BYTES])
            self._count(holder.domain, len(part))

    def _read_error(self, failures: dict[str, CollectiveError]) -> CollectiveError:
        """What a reader gets when all holders have failed."""
        reasons = self._note_failures(failures)
        lacks = [isinstance(error, Corrupt | NotFound) for error in failures.values()]
        message = f"no holder gave the bytes: {'; '.join(reasons) or 'no member holds them'}"
        whole = self._fetcher.reader.holders(self._reference.store_id, self._reference.version_id)
        if lacks and all(lacks):  # no member is away that might have it
            if any(self._holders.of(domain).opened is None for domain in whole):  # it gave no ticket
                return Unreachable(message, "a holder may lack the latest changes: try again shortly", LOST_SECONDS)
            return Corrupt(
                f"the file is damaged: a part is broken or lost at every home ({'; '.join(reasons)})", RESCUE_HINT
            )
        away_seconds = self._away_seconds(reasons)
        if any(lacks) and not whole:
            away_seconds = max(away_seconds, LOST_SECONDS)  # former holders rarely still have it: wait less long
            message = f"the file is damaged (store it again, or try when its former holders are back); {message}"
        return Unreachable(message, away_seconds=away_seconds)

    def _note_failures(self, failures: dict[str, CollectiveError]) -> list[str]:
        """Remember which holders could not be reached; returns each one's reason. Raises: Refused if all answered that
        this home was removed, which no wait changes."""
        own = self._fetcher.own_domain
        if failures and all(names_removal(error.message, own) for error in failures.values()):
            raise Refused(f"{own} was removed from the federation", "`collective status` says how to come back")
        self._unreachable = {domain for domain, error in failures.items() if isinstance(error, Unreachable)}
        return [f"{domain}: {error.message}" for domain, error in failures.items()]

    def _away_seconds(self, reasons: list[str]) -> float:
        """For how long the holders have been away that failed for these reasons."""
        return self._tracker.absences.seconds(self._holders.domains()) if reasons else LOST_SECONDS

    def _may_read(self) -> bool:
        return self._fetcher.reader.may_read_here(self._reference.store_id, self._fetcher.clock.wall())

    def _check_right(self) -> None:
        """Raises: Refused when this home has lost READ: no holder will give it the bytes, however long it waits."""
        if not self._may_read():
            raise Refused("this home may not read that DataStore any more", "its owner can grant READ again")

    async def _read(self, chunk: KnownChunk, first: int, plain_bytes: int, holder: Holder) -> tuple[_Answer, mmap.mmap]:
        """Read encrypted bytes from one holder into a buffer of their own, which goes with the result."""
        fetcher, with_hashes, count = self._fetcher, not chunk.hashes, segment_count(plain_bytes)
        list_bytes = HASH_BYTES * segment_count(chunk.size_bytes) if with_hashes else 0
        size_bytes = list_bytes + encrypted_size(plain_bytes)
        buffer = fetcher.memory.take(read_buffer_bytes(size_bytes))
        memory = memoryview(buffer)

        async def ask() -> tuple[bytes, memoryview]:
            rate = self._tracker.rate_of(holder)
            question = None if rate is None else rate.asked(fetcher.clock.monotonic())
            place = chunk.id, chunk.page_index, chunk.page, first, count
            seconds = fetcher.read_timeout_seconds(holder.domain)
            with self._tracker.watch_line(holder):
                got = await holder.read(*place, memory[:size_bytes], hashes=with_hashes, timeout_seconds=seconds)
            if got != (list_bytes, size_bytes):
                raise Corrupt("the answer has another length than was asked for")
            if rate is not None and question is not None:
                rate.answered(question, size_bytes, fetcher.clock.monotonic())
                self._note_wait(holder, rate, question.asked_at, chunk)
            return bytes(memory[:list_bytes]), memory[list_bytes:size_bytes]

        began = fetcher.clock.monotonic()
        try:
            if fetcher.own_disk is not None and holder.domain == fetcher.own_domain and self._may_read():
                run = chunk.id, encrypted_size(chunk.size_bytes), first, count
                found = await fetcher.own_disk.read(holder.node_name, ask, run, memory, hashes=with_hashes)
            else:
                found = await ask()
        except CollectiveError:
            fetcher.memory.give_back(buffer)
            if (now := fetcher.clock.monotonic()) - began > 0.9 * BUSY_DISK_SECONDS:  # timers may fire early
                fetcher.hung_until[holder.domain] = now + HUNG_DISK_SECONDS
            raise
        return _Answer(holder.domain, *found), buffer

    async def _accept(self, answer: _Answer, buffer: mmap.mmap, chunk: KnownChunk, first: int, out: memoryview) -> None:
        """Verify the bytes, decrypt them into `out`, and count them. Raises: Corrupt."""
        domain, hashes, encrypted = answer
        give_back, is_kept = partial(self._fetcher.memory.give_back, buffer), False
        try:
            if len(out) <= SMALL_SEGMENTS * SEGMENT_BYTES:
                chunk.decrypt(hashes, first, encrypted, out)  # in less time than a thread is woken
            else:  # both buffers are others' once this call was cancelled
                await finish_in_thread(partial(chunk.decrypt, hashes, first, encrypted, out))
            self._count(domain, len(out))
            self._tracker.absences.answered(domain)
            if self._cached is not None and domain != self._fetcher.own_domain:
                is_kept = True
                self._cached.keep(chunk, first, encrypted, give_back)
        finally:
            if not is_kept:
                give_back()

    def _count(self, domain: str | None, size_bytes: int) -> None:
        """Note what was read from a member; None: from the disk cache."""
        if domain is not None:
            self._fetcher.served[domain] += size_bytes
        self._unreported_bytes += size_bytes
        if self._unreported_bytes * READ_PART >= self._reference.size_bytes:
            self._unreported_bytes = 0
            self._fetcher.on_read(self._reference.version_id)
