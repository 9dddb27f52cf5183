"""Reads a version's plain bytes from its holders: tickets in advance, failover inside the call, hedged requests.

Holders are asked in order: this home's own, then by how they behaved. A holder that fails or sends bytes that do not
verify is replaced by the next at once. One that is silent for several times its usual answer stays asked, but the next
is asked too, and the first good answer counts. Only when all have failed the reader gets an error, with each reason.
Nothing unverified is ever written to the reader's memory.
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field
from functools import partial

from collective.catalog import VersionReference
from collective.chunks import HASH_BYTES, DiskReader, cipher_of, compute_layout_hash, room_for, verify_hashes
from collective.core.bounded_map import BoundedMap
from collective.core.buffers import BufferPool
from collective.core.clock import Clock
from collective.core.errors import CollectiveError, Corrupt, NotFound, Refused, Unreachable
from collective.core.layout import (
    CHUNKS_PER_PAGE,
    SEGMENT_BYTES,
    ChunkReference,
    VersionLayout,
    encrypted_size,
    segment_count,
    stretches,
)
from collective.core.observe import Observer
from collective.core.sizes import MIB
from collective.core.tasks import Tasks, end_all, finish
from collective.transfer.content.absences import Absences
from collective.transfer.content.beginnings import Beginning
from collective.transfer.content.cached_version import CachedVersion
from collective.transfer.content.disk_cache import LARGE_FILE_BYTES, DiskCache
from collective.transfer.content.holder import SMALL_SEGMENTS, Holder, TicketProvider, VersionFacts
from collective.transfer.content.line_rate import LineRate
from collective.transfer.content.own_disk import OwnDisk
from collective.transfer.content.segment_runs import ArrivedRun, WantedRun
from collective.transfer.content.short_reads import KnownChunk, ShortReads
from collective.transfer.content.version_holders import ORDER_SECONDS, VersionHolders
from collective.transfer.content.version_pages import VersionPages
from collective.transfer.peers.connection_pool import ConnectionPool
from collective.wire import control_pb2

AHEAD = 2  # tickets of so many holders are fetched ahead
MOST_ASKING = 256  # requests for those: a holder that is slower than the first falls behind
CHECK_SECONDS = 2.0  # a process that is done waits so long for a holder to look at its disk
BACK_OFF_SECONDS = 10.0  # a holder that failed or stalled is asked last for so long
HASH_LISTS_KEPT = 256  # 4 KiB each: a gigabyte or two of film
LOST_SECONDS = 270.0  # a copy that no home reports counts as away for so long: a mount waits half a minute for it
SPARE_BYTES = 32 * MIB
NEAR_BYTES = 1 << 30  # more than anybody asks for at a time
FIRST_AHEAD_BYTES = MIB * 5 // 8  # what players read before they show the first picture, and media servers too
READ_PART = 4  # who got a quarter of a file reads it; media servers look at the beginnings of all


@dataclass
class Fetcher:
    """Opens versions for one process. All of them share its connections, buffers and counters."""

    reader: VersionFacts
    provider: TicketProvider
    connections: ConnectionPool
    own_domain: str
    clock: Clock
    observer: Observer
    served: Counter[str] = field(default_factory=Counter)  # plain bytes by member
    backed_off: dict[str, float] = field(default_factory=dict)  # member -> monotonic time until
    rates: dict[str, LineRate] = field(default_factory=dict)  # by member, of those that are far
    memory: BufferPool = field(default_factory=lambda: BufferPool(SPARE_BYTES))
    disks: DiskReader | None = None  # of this home's nodes, where they are on this machine
    on_read: Callable[[bytes], None] = lambda version_id: None  # called whenever a good part of one was read
    cache: DiskCache | None = None

    def __post_init__(self) -> None:
        self.absences = Absences(self.clock)
        self.own_disk = None if self.disks is None else OwnDisk(self.disks, self.clock)
        self.short_reads = ShortReads(self.clock.monotonic, self.served, partial(self.back_off, reason="it is silent"))
        self._asking: deque[asyncio.Task[None]] = deque()
        self._checks = Tasks()

    def ask_in_background(self, asking: Coroutine[object, object, None]) -> asyncio.Task[None]:
        """Fetch a ticket whose reader may go on without it."""
        if len(self._asking) >= MOST_ASKING:
            self._asking.popleft().cancel()
        self._asking.append(asyncio.create_task(asking))
        return self._asking[-1]

    def report_damage(self, holder: Holder, chunk_id: bytes, page_index: int, page: bytes) -> None:
        """Have the holder check a chunk that did not verify, in the background: it replaces a broken one. Once, unless
        the call fails or the chunk was broken."""

        async def check() -> None:
            try:
                await holder.check(chunk_id, page_index, page)
            except CollectiveError as error:
                holder.reported.discard(chunk_id)
                self.observer.info("fetch.holder_checked", holder=holder.domain, outcome=error.message)

        if chunk_id not in holder.reported:
            holder.reported.add(chunk_id)
            self._checks.start(check())

    def back_off(self, holder: Holder, reason: str) -> None:
        """Ask this member last for a while, because of `reason`."""
        self.backed_off[holder.domain] = self.clock.monotonic() + BACK_OFF_SECONDS
        self.observer.info("fetch.holder_left", holder=holder.domain, reason=reason)

    def failed(self, holder: Holder, error: CollectiveError) -> None:
        self.absences.failed(holder.domain, error)
        self.back_off(holder, error.message)

    def rate_of(self, domain: str) -> LineRate | None:
        """What the line to this member carries, if it is far. A near one that is slow has a busy processor or disk."""
        if domain == self.own_domain or not self.provider.is_far(domain):
            self.rates.pop(domain, None)
            return None
        return self.rates.setdefault(domain, LineRate())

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
        issuer, key = self.provider.issuer_ahead(reference.version_id), self.reader.store_key(reference.key_name)
        if key is None:
            return None
        if self.has_cached(reference):
            return VersionSource(self, reference, key)
        if issuer is None or self.backed_off.get(issuer, 0.0) > self.clock.monotonic():
            return None
        source = VersionSource(self, reference, key)
        return source if source.prepare_at_once(issuer) else None

    def has_cached(self, reference: VersionReference) -> bool:
        """Whether the disk cache is known to have a part of it: then holders are asked when the rest is wanted."""
        return self.cache is not None and self.cache.has(reference.key_pages[0])

    async def close(self) -> None:
        await self._checks.ended(CHECK_SECONDS)
        await self._checks.cancel()
        await end_all([*self._asking])
        self.short_reads.close()
        if self.own_disk is not None:
            self.own_disk.close()
        await self.connections.close()


class VersionSource:
    """One version, read from its holders. `fill` may be called many times at once."""

    def __init__(self, fetcher: Fetcher, reference: VersionReference, store_key: bytes) -> None:
        self._fetcher = fetcher
        self._reference = reference
        self._layout = fetcher.reader.layout(reference.store_id, reference.version_id)
        is_intact = compute_layout_hash(self._layout) == self._layout.layout_hash
        if not is_intact or self._layout.size_bytes != reference.size_bytes:
            raise Corrupt("the version's layout is not the one its name leads to")
        self.layout = VersionLayout(self._layout.size_bytes, self._layout.chunk_size_bytes)
        self._holders = VersionHolders(reference, fetcher)
        self._pages = VersionPages(reference, store_key, self._layout, fetcher.reader.page)
        self._cached: CachedVersion | None = None
        if fetcher.cache is not None and fetcher.own_domain not in fetcher.reader.holders(
            reference.store_id, reference.version_id
        ):
            self._cached = CachedVersion(fetcher.cache, reference, self.layout, self._pages)
        self._beginning: Beginning | None = None
        self._hashes = BoundedMap[bytes, bytes](HASH_LISTS_KEPT)
        self._known = BoundedMap[int, KnownChunk](HASH_LISTS_KEPT)  # by chunk index, for short reads
        self._unreported_bytes = 0  # that were read

    # ------------------------------------------------------------ holders

    async def prepare(self) -> None:
        """Fetch the tickets of the best holders of a version that is not in the disk cache; returns when one has
        answered. Raises: Unreachable."""
        if self._cached is not None:
            self._cached.is_empty = True
        holders = self._holders.all()
        if not holders:
            raise Unreachable(
                "no member reports a copy of that version", "its copies are lost, or not reported yet", LOST_SECONDS
            )
        if len(holders) == 1:
            await self._get_ready(holders[0], with_content=not self._is_distant_film(holders[0]))
            return
        is_read_on = self._is_distant_film(holders[0])
        tasks = [
            self._fetcher.ask_in_background(
                self._get_ready(holder, with_content=holder is holders[0] and not is_read_on)
            )
            for holder in holders[:AHEAD]
        ]
        # waiting for the first alone would put up with its silence; the holder that answers first lets the reader go on
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)

    def prepare_at_once(self, issuer: str) -> bool:
        """As `prepare`, without waiting: whether this member's ticket is here. Most files are only looked at, so that
        other holders are not asked yet."""
        holder = self._holders.of(issuer)
        if (ahead := holder.take_ahead()) is None:
            return False
        self._learn(holder, ahead.ticket, ahead.encrypted)
        self._holders.use(holder)
        return True

    def _is_distant_film(self, holder: Holder) -> bool:
        """Whoever opens one reads more of it than comes with a ticket, and asks for all of that at once."""
        is_other = holder.domain != self._fetcher.own_domain
        return is_other and self.layout.size_bytes > LARGE_FILE_BYTES and self._fetcher.provider.is_far(holder.domain)

    async def _get_ready(self, holder: Holder, *, with_content: bool) -> None:
        try:
            opened = await holder.ready(with_content=with_content)
        except CollectiveError as error:
            self._fetcher.failed(holder, error)
        else:
            self._fetcher.rate_of(holder.domain)  # before the first bytes are asked for
            self._learn(holder, opened, opened.sealed)
            opened.sealed = b""

    def _learn(self, holder: Holder, opened: control_pb2.OpenVersionReply, encrypted: bytes) -> None:
        """Keep what came with a ticket."""
        self._pages.learn(opened)
        if encrypted:
            self._beginning = Beginning(holder, opened.hashes, encrypted)

    # ------------------------------------------------------------ pages

    async def chunks(self, index: int) -> tuple[tuple[ChunkReference, ...], tuple[bytes | None, ...]]:
        """The chunks of a page and their keys. Raises: Unreachable, Corrupt, Refused."""
        page = await self._pages.get(index, self._fetch_page)
        return page.chunks, page.keys

    async def _fetch_page(self, index: int, take: Callable[[bytes, bytes], None]) -> None:
        if await self._take_cached(index, take):
            return
        names = [self._layout.pages[index], self._reference.key_pages[index]]
        reasons = []
        for holder in self._holders.all():
            try:
                public, encrypted = await self._fetcher.provider.fetch_pages(
                    holder.domain, self._reference.store_id, self._reference.version_id, names
                )
                take(public, encrypted)
            except CollectiveError as error:
                self._fetcher.failed(holder, error)
                reasons.append(f"{holder.domain}: {error.message}")
            else:
                if self._cached is not None:
                    self._cached.cache.keep_pages(self._reference.key_pages[index], public, encrypted)
                return
        self._check_right()
        if not await self._take_cached(index, take, is_last=True):
            raise Unreachable(
                f"no home that has the file answers: {'; '.join(reasons) or 'none reports a copy'}",
                "try again when one of them is back; `collective status` says which are away",
                self._away_seconds(reasons),
            )

    async def _take_cached(self, index: int, take: Callable[[bytes, bytes], None], *, is_last: bool = False) -> bool:
        """Whether the disk cache had the page. `is_last`: no holder gave it, so a disk that sleeps is waited for."""
        name = self._reference.key_pages[index]
        if self._cached is None or (pages := await self._cached.cache.pages(name, is_last=is_last)) is None:
            return False
        try:
            take(*pages)
        except Corrupt:
            self._cached.cache.forget_pages(name)
            return False
        return True

    # ------------------------------------------------------------ bytes

    @property
    def at_hand_bytes(self) -> int:
        """See `mount.library_interface.Source`."""
        page = self._pages.known(0)
        return 0 if self._beginning is None or page is None else self._beginning.plain_bytes(page.chunks[0])

    @property
    def distant_home(self) -> str | None:
        """See `mount.library_interface.Source`."""
        holder = self._holders.best(self._fetcher.clock.monotonic()) if self._fetcher.rates else None
        return holder.domain if holder is not None and holder.domain in self._fetcher.rates else None

    @property
    def ahead_bytes(self) -> int:
        """See `mount.library_interface.Source`."""
        home = self.distant_home
        return NEAR_BYTES if home is None else self._fetcher.rates[home].ahead_bytes

    @property
    def first_ahead_bytes(self) -> int:
        """See `mount.library_interface.Source`."""
        if self.layout.size_bytes <= LARGE_FILE_BYTES:
            return 0  # without a look at its holders
        holder = self._holders.best(self._fetcher.clock.monotonic())
        return FIRST_AHEAD_BYTES if holder is not None and self._is_distant_film(holder) else 0

    def _read_beginning(self, chunk_index: int, first_segment: int, out: memoryview) -> bool:
        """Fill `out` with what came with the ticket, if that reaches so far; once, since the reader caches it."""
        if self._beginning is None or chunk_index or first_segment or len(out) > self.at_hand_bytes:
            return False
        page, beginning, self._beginning = self._pages.known(0), self._beginning, None
        assert page is not None
        try:
            chunk_id, hashes = beginning.open(page.chunks[0], page.keys[0], out)
        except Corrupt as error:
            self._fetcher.failed(beginning.holder, error)
            self._fetcher.report_damage(beginning.holder, page.chunks[0].id or b"", 0, page.public)
            return False
        self._hashes[chunk_id] = hashes
        if self._cached is not None:
            self._cached.keep(0, chunk_id, 0, hashes, memoryview(beginning.encrypted)[: encrypted_size(len(out))])
        self._count(beginning.holder, len(out))
        return True

    def read_short(self, chunk_index: int, first_segment: int, out: memoryview) -> asyncio.Future[bool] | None:
        """See `mount.library_interface.Source`."""
        if self._beginning is not None and self._read_beginning(chunk_index, first_segment, out):
            done: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
            done.set_result(True)
            return done
        if self._cached is not None:
            return asyncio.ensure_future(self._read_cached(self._cached, chunk_index, first_segment, out))
        return self._ask_short(chunk_index, first_segment, out)

    async def _read_cached(self, cached: CachedVersion, chunk_index: int, first: int, out: memoryview) -> bool:
        """A short read from the disk cache, else from a holder."""
        (index, inside), count = divmod(chunk_index, CHUNKS_PER_PAGE), segment_count(len(out))
        if self._pages.known(index) is None:
            await self._take_cached(index, partial(self._pages.take, index))
        if (page := self._pages.known(index)) is None:
            return False
        id_, key = page.chunks[inside].id, page.keys[inside]
        if id_ is None or key is None:
            return False
        if await cached.fill(chunk_index, id_, key, first, count, out) == (1 << count) - 1:
            self._count(None, len(out))
            return True
        asked = self._ask_short(chunk_index, first, out)
        return asked is not None and await asked

    def _ask_short(self, chunk_index: int, first_segment: int, out: memoryview) -> asyncio.Future[bool] | None:
        now = self._fetcher.clock.monotonic()
        known = self._known.get(chunk_index)
        if known is None or now >= known.until:
            known = self._know(chunk_index, now)
        return None if known is None else self._fetcher.short_reads.begin(known, first_segment, out)

    def _know(self, chunk_index: int, now: float) -> KnownChunk | None:
        """Everything that a short read of this chunk needs, or None if a part of it is not here yet."""
        page_index, inside = divmod(chunk_index, CHUNKS_PER_PAGE)
        before = self._known.pop(chunk_index, None)
        if (known_page := self._pages.known(page_index)) is None:
            return None
        chunk, key = known_page.chunks[inside], known_page.keys[inside]
        holder = self._holders.best(now)
        if chunk.id is None or key is None or holder is None:
            return None
        if (shown := holder.shown(chunk.id, page_index)) is None:
            return None
        hashes = before.hashes if before is not None else self._hashes.get(chunk.id, b"")
        until = min(shown.until, now + ORDER_SECONDS)
        known = KnownChunk(
            chunk.id, chunk.size_bytes, cipher_of(key), hashes, holder, shown, until, page_index, known_page.public
        )
        if self._cached is not None and holder.domain != self._fetcher.own_domain:
            known.keep = partial(self._cached.keep, chunk_index, chunk.id)
        self._known[chunk_index] = known
        return known

    async def fill(self, chunk_index: int, first_segment: int, segment_count: int, out: memoryview) -> None:
        """Plain bytes of a run of segments into `out`, verified. Raises, with each holder's reason: Unreachable;
        Corrupt when every holder answered, and none has them whole. Raises: Refused when READ was taken back."""
        page_index, inside = divmod(chunk_index, CHUNKS_PER_PAGE)
        page = await self._pages.get(page_index, self._fetch_page)
        chunk, key = page.chunks[inside], page.keys[inside]
        if chunk.id is None:
            out[:] = bytes(len(out))
            return
        if key is None:
            raise Corrupt("a chunk has no key")
        if self._read_beginning(chunk_index, first_segment, out):
            return
        missing = (1 << segment_count) - 1
        if self._cached is not None:
            missing &= ~await self._cached.fill(chunk_index, chunk.id, key, first_segment, segment_count, out)
        self._count(None, (segment_count - missing.bit_count()) * SEGMENT_BYTES)
        for first, count in stretches(missing):
            wanted = WantedRun(
                chunk.id, key, chunk.size_bytes, page_index, page.public, first_segment + first, count, chunk_index
            )
            part = out[first * SEGMENT_BYTES : (first + count) * SEGMENT_BYTES]
            try:
                await self._from_holders(wanted, part)
            except Unreachable:
                if not await self._is_in_slow_cache(wanted, part):
                    raise

    async def _is_in_slow_cache(self, wanted: WantedRun, out: memoryview) -> bool:
        """Whether the disk cache had the bytes after all, though it did not answer in time: `out` has them now."""
        if self._cached is None:
            return False
        place = wanted.chunk_index, wanted.chunk_id, wanted.key, wanted.first, wanted.count
        return await self._cached.fill(*place, out, is_last=True) == (1 << wanted.count) - 1

    async def _from_holders(self, wanted: WantedRun, out: memoryview) -> None:
        waiting = self._holders.all()
        running: dict[asyncio.Task[ArrivedRun], Holder] = {}
        reasons: list[str] = []
        lacks: list[bool] = []  # of each that failed: whether it does not have the bytes, or has them broken

        def failed(holder: Holder, error: CollectiveError) -> None:
            self._fetcher.failed(holder, error.bare())  # else its frames keep the reader's memory
            reasons.append(f"{holder.domain}: {error.message}")
            lacks.append(isinstance(error, Corrupt | NotFound))
            if isinstance(error, Corrupt):
                self._fetcher.report_damage(holder, wanted.chunk_id, wanted.page_index, wanted.page)

        try:
            while waiting or running:
                if not running:
                    holder = waiting.pop(0)
                    if not waiting:  # no holder is left who could overtake it: no task is needed
                        try:
                            await self._accept(await self._read(holder, wanted), holder, wanted, out)
                            return
                        except CollectiveError as error:
                            failed(holder, error)
                            continue
                    running[asyncio.create_task(self._read(holder, wanted))] = holder
                patience = max(holder.patience_seconds for holder in running.values()) if waiting else None
                done, _ = await asyncio.wait(running, timeout=patience, return_when=asyncio.FIRST_COMPLETED)
                if not done:
                    for holder in running.values():
                        self._fetcher.back_off(holder, "it is silent")
                    next_holder = waiting.pop(0)
                    running[asyncio.create_task(self._read(next_holder, wanted))] = next_holder
                for task in done:
                    holder = running.pop(task)
                    try:
                        await self._accept(task.result(), holder, wanted, out)
                        return
                    except CollectiveError as error:
                        failed(holder, error)
        finally:
            for task in running:
                task.cancel()
        self._check_right()
        message = f"no holder gave the bytes: {'; '.join(reasons) or 'no member holds them'}"
        if lacks and all(lacks):  # no member is away that might have it: there is nothing to wait for
            raise Corrupt(message)
        away_seconds = self._away_seconds(reasons)
        if any(lacks) and not self._fetcher.reader.holders(self._reference.store_id, self._reference.version_id):
            away_seconds = max(away_seconds, LOST_SECONDS)  # former holders rarely still have it: wait less long
            message = f"the file is damaged (store it again, or try when its former holders are back); {message}"
        raise Unreachable(message, away_seconds=away_seconds)

    def _away_seconds(self, reasons: list[str]) -> float:
        """For how long the holders have been away that failed for these reasons."""
        return self._fetcher.absences.seconds(self._holders.domains()) if reasons else LOST_SECONDS

    def _may_read(self) -> bool:
        return self._fetcher.reader.may_read_here(self._reference.store_id, self._fetcher.clock.wall())

    def _check_right(self) -> None:
        """Raises: Refused when this home has lost READ: no holder will give it the bytes, however long it waits."""
        if not self._may_read():
            raise Refused("this home may not read that DataStore any more", "its owner can grant READ again")

    async def _read(self, holder: Holder, wanted: WantedRun) -> ArrivedRun:
        """Read encrypted bytes from one holder into a buffer of their own, which goes with the result."""
        fetcher, with_hashes = self._fetcher, wanted.chunk_id not in self._hashes
        list_bytes = HASH_BYTES * segment_count(wanted.size_bytes) if with_hashes else 0
        size_bytes = list_bytes + wanted.encrypted_bytes()
        buffer = fetcher.memory.take(room_for(size_bytes))
        memory = memoryview(buffer)

        async def ask() -> tuple[bytes, memoryview]:
            rate = fetcher.rate_of(holder.domain)
            question = None if rate is None else rate.asked(fetcher.clock.monotonic())
            if await holder.read(*wanted.place(), memory[:size_bytes], hashes=with_hashes) != (list_bytes, size_bytes):
                raise Corrupt("the answer has another length than was asked for")
            if rate is not None and question is not None:
                rate.answered(question, size_bytes, fetcher.clock.monotonic())
            return bytes(memory[:list_bytes]), memory[list_bytes:size_bytes]

        try:
            if fetcher.own_disk is not None and holder.domain == fetcher.own_domain and self._may_read():
                found = await fetcher.own_disk.read(holder.node_name, ask, wanted, memory, hashes=with_hashes)
            else:
                found = await ask()
        except CollectiveError:
            fetcher.memory.give_back(buffer)
            raise
        return ArrivedRun(buffer, *found)

    async def _accept(self, arrived: ArrivedRun, holder: Holder, wanted: WantedRun, out: memoryview) -> None:
        """Verify the bytes, decrypt them into `out`, and count them. Raises: Corrupt."""
        give_back, is_kept = partial(self._fetcher.memory.give_back, arrived.buffer), False
        try:
            hashes, encrypted = arrived.hashes, arrived.encrypted
            if hashes:
                verify_hashes(wanted.chunk_id, hashes, encrypted_size(wanted.size_bytes))
                self._hashes[wanted.chunk_id] = hashes
            else:
                hashes = self._hashes.get(wanted.chunk_id, b"")
                if not hashes:
                    raise Unreachable("the chunk's hash list was dropped meanwhile; it is asked again")
            part = hashes[wanted.first * HASH_BYTES : (wanted.first + wanted.count) * HASH_BYTES]
            if wanted.count <= SMALL_SEGMENTS:
                wanted.open(encrypted, part, out)  # in less time than a thread is woken
            else:
                decrypting = asyncio.get_running_loop().run_in_executor(None, wanted.open, encrypted, part, out)
                await finish(decrypting)  # both buffers are others' once this call was cancelled
            self._count(holder, len(out))
            self._fetcher.absences.answered(holder.domain)
            if self._cached is not None and holder.domain != self._fetcher.own_domain:
                is_kept = True
                self._cached.keep(wanted.chunk_index, wanted.chunk_id, wanted.first, hashes, encrypted, give_back)
        finally:
            if not is_kept:
                give_back()

    def _count(self, holder: Holder | None, size_bytes: int) -> None:
        """Note what was read; `holder` None: from the disk cache."""
        if holder is not None:
            self._fetcher.served[holder.domain] += size_bytes
        self._unreported_bytes += size_bytes
        if self._unreported_bytes * READ_PART >= self._reference.size_bytes:
            self._unreported_bytes = 0
            self._fetcher.on_read(self._reference.version_id)
