"""Directory leases over data connections: the driver of `lease_table.LeaseTable`.

A mount asks LANE_LEASE_DIRECTORY. When another session holds the directory, its lease is recalled over its own
connection (LANE_RECALL); it answers when everything that it did there is submitted. Changes without a lease (of a
command, another member, or a mount's single call) are wrapped in `changing`, which recalls the lease first.

A compare-and-set change waits for the holder and fails when that does not answer. A change that was acknowledged
already (one that is sent again) waits one term at most and is then made all the same: what does not fit gets a conflict
name.

While the journal of an ended mount is not claimed (`orphaned_journals`), leases and compare-and-set changes wait for
its recovery process.
"""

import asyncio
import itertools
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial

from collective.core.clock import Clock
from collective.core.errors import CollectiveError, Refused, Unreachable
from collective.core.observe import Observer
from collective.core.rare_events import RareEvents
from collective.core.tasks import Tasks, TasksByKey, end_all, is_set_within, run_all
from collective.net.calls import CLAIM, FLUSH, LEASE_DIRECTORY, RECALL, RENEW
from collective.net.data.connection import DataConnection
from collective.net.data.responses import DataCaller, DataHandler
from collective.transfer.nodes.free_space import StorageSpace
from collective.transfer.time_slices import by_count
from collective.transfer.writes.lease_table import (
    BUSY_RETRY_SECONDS,
    REST_TERM_SECONDS,
    TERM_SECONDS,
    Directory,
    LeaseTable,
)
from collective.transfer.writes.orphaned_journals import OrphanedJournals
from collective.wire import control_pb2, lane_pb2

OLDEST_SECONDS = 3600.0  # the free space is as good as unknown then, as it is before a node was asked
WAIT_SECONDS = 2.0  # a request for a lease is answered after this long, granted or not
RETRY_MILLISECONDS = 20
COMPARE_AND_SET_WAIT_SECONDS = 10.0
RECALL_SECONDS = 15.0  # a holder that renews and does not answer for so long has its connection cut
FLUSH_SECONDS = 24 * 3600.0  # the mount gives up by itself when its uploads fail or stall
RECONNECT_SECONDS = 1.0  # a mount dials at least this often
STOP_SECONDS = 2.0
LEASES_PER_RECALL = 1024  # 47 KiB at most, of the 64 that a request may have
_SILENT = "its process is suspended, hangs, or cannot reach the coordinator's data port"
_SESSION = "lease session"


class LeaseService:
    """Grants directory leases to this home's own mounts.

    `out_before`: an earlier run ended with outstanding leases. `mark(True)` is called before the first lease is
    granted, `mark(False)` when none is outstanding; the mark must survive a crash of this process, and `mark` raises
    nothing. `space` returns the space of this home's nodes. `journals` returns, for each non-empty journal on the disk,
    whether a process has its lock.
    """

    def __init__(
        self,
        clock: Clock,
        observer: Observer,
        *,
        out_before: bool,
        mark: Callable[[bool], None],
        space: Callable[[], StorageSpace],
        journals: Callable[[], Mapping[int, bool]],
    ) -> None:
        self._clock = clock
        self._observer = RareEvents(observer, clock, only={"leases.recall_failed"})  # a mount may hold thousands
        self._mark = mark
        self._marked = out_before
        self._space = space
        self._journals = journals
        self.orphaned_journals = OrphanedJournals()
        self._grace_until = clock.monotonic() + TERM_SECONDS if out_before else 0.0
        self.table = LeaseTable(self._grace_until)
        self._numbers = itertools.count(1)
        self._connections: dict[int, DataConnection] = {}
        self._renewals: dict[int, lane_pb2.RenewRequest] = {}  # the last of each session: what its mount has not sent
        self._recalls = TasksByKey[tuple[int, Directory], None]()
        self._tasks = Tasks()
        self._changed = asyncio.Event()  # a lease, a session or a journal has changed
        self._journal_open = asyncio.Event()
        self._closing = False

    # ------------------------------------------------------------ what mounts ask

    async def lease_directory(
        self, caller: DataCaller, request: lane_pb2.LeaseDirectoryRequest
    ) -> lane_pb2.LeaseDirectoryReply:
        """Grant the lease, after recalling it from another session; after a while answer "not now". Raises: Unreachable
        (lapsed)."""
        session = self.session_of(caller)
        if session in self._renewals:
            self._renewals[session].rests = False
        directory = (request.store_id, request.inode)
        deadline = self._clock.monotonic() + WAIT_SECONDS
        while not self._closing:
            now = self._clock.monotonic()
            if self.orphaned_journals.open:
                if now >= deadline:
                    break
                await is_set_within(self._changed, deadline - now)
                continue
            answer = self.table.ask(session, directory, now)
            if answer.granted:
                if not self._marked:
                    self._set_mark(out=True)
                self._recall_oldest(session)
                released = self.table.released(directory, now)
                return lane_pb2.LeaseDirectoryReply(
                    granted=True,
                    term_milliseconds=int(TERM_SECONDS * 1000),
                    released=[lane_pb2.ReleasedName(name=name, author=by) for name, by in released.items()],
                )
            if answer.lapsed:
                raise _lapsed()
            if answer.recall is None and answer.retry_seconds > WAIT_SECONDS:
                return lane_pb2.LeaseDirectoryReply(retry_milliseconds=int(answer.retry_seconds * 1000) + 1)
            if now >= deadline:
                break
            if answer.recall is not None:
                self._start_recall(answer.recall, directory)
                await is_set_within(self._changed, deadline - now)
            else:
                await is_set_within(self._changed, min(answer.retry_seconds, deadline - now))
        return lane_pb2.LeaseDirectoryReply(retry_milliseconds=RETRY_MILLISECONDS)

    async def claim(self, caller: DataCaller, request: lane_pb2.ClaimRequest) -> lane_pb2.ClaimReply:
        """The caller's mount takes responsibility for a journal; directories in which it has unsent names are leased to
        it first."""
        session, now = self.session_of(caller), self._clock.monotonic()
        for directory in request.directories:
            self.table.claim(session, (directory.store_id, directory.inode), now)
        self._recall_oldest(session)
        if request.journal:
            self.orphaned_journals.claim(session, request.journal)
            self.look()
        return lane_pb2.ClaimReply()

    def look(self) -> None:
        """Check which journals belong to a process. To be repeated, since a process may end at any time."""
        before = self.orphaned_journals.open
        try:
            self.orphaned_journals.look(self._journals(), self._clock.monotonic())
        except CollectiveError as error:  # what was seen the last time stands
            self._observer.warning("leases.journals_not_seen", reason=error.message)
        if before and not self.orphaned_journals.open:
            self._wake()
        elif self.orphaned_journals.open:
            self._journal_open.set()

    async def until_journal_open(self, timeout_seconds: float) -> None:
        """Return when `look` finds an open journal (see `orphaned_journals`), or after the timeout."""
        self._journal_open.clear()
        await is_set_within(self._journal_open, timeout_seconds)

    @property
    def waiting_bytes(self) -> int:
        """How much mounts have accepted and will bring to the nodes."""
        return sum(one.waiting_bytes for one in self._renewals.values())

    @property
    def bases(self) -> set[bytes] | None:
        """The versions that unsent contents build on; None while that is not known of all journals."""
        stated = self._renewals.values()
        if not self.orphaned_journals.all_claimed or any(one.waiting_bytes and not one.names_bases for one in stated):
            return None
        return {version for one in stated if one.names_bases for version in one.base_versions}

    async def renew(self, caller: DataCaller, request: lane_pb2.RenewRequest) -> lane_pb2.RenewReply:
        """Renew all leases of the connection for another term, or take them back, and report the free space. Raises:
        Unreachable when they lapsed."""
        session, now = self.session_of(caller), self._clock.monotonic()
        if not (self.table.rest(session, now) if request.rests else self.table.renew(session, now)):
            raise _lapsed()
        if request.rests:
            self._unmark_if_idle(now)
            self._wake()
        self._renewals[session] = request
        space = self._space()
        return lane_pb2.RenewReply(
            term_milliseconds=int((REST_TERM_SECONDS if request.rests else TERM_SECONDS) * 1000),
            total_bytes=space.total_bytes,
            free_bytes=max(0, space.free_bytes - self.waiting_bytes + request.waiting_bytes),
            age_milliseconds=int(min(space.age_seconds, OLDEST_SECONDS) * 1000),
            reserve_bytes=space.reserve_bytes,
            may_rest=True,
        )

    def session_of(self, caller: DataCaller) -> int:
        """The session of this connection."""
        session: int | None = caller.state.get(_SESSION)
        if session is None:
            session = caller.state[_SESSION] = next(self._numbers)
            self.table.open(session, self._clock.monotonic())
            self._connections[session] = caller.connection
            self._tasks.start(self._watch(session, caller.connection))
        return session

    # ------------------------------------------------------------ changes

    @asynccontextmanager
    async def changing(
        self, session: int | None, directories: Iterable[Directory], *, compare_and_set: bool
    ) -> AsyncIterator[None]:
        """Recall other sessions' leases on these directories, and grant none during the block. Raises: Unreachable
        (compare-and-set only: a holder keeps its lease, a journal stays open, or the coordinator is stopping)."""
        touched = set(directories)
        self.table.begin(touched)
        try:
            if compare_and_set and self._closing:
                raise Unreachable("this home's coordinator is stopping", "try again when it is back")
            if compare_and_set and (quiet := self.table.quiet_until - self._clock.monotonic()) > 0:
                await asyncio.sleep(quiet)
            await self._recall_from_others(session, touched, compare_and_set=compare_and_set)
            while compare_and_set and self.orphaned_journals.open:
                await self._until_recovered()
                await self._recall_from_others(session, touched, compare_and_set=compare_and_set)
            yield
        finally:
            self.table.finish(touched)
            self._wake()

    async def give_way(self, directories: Iterable[Directory]) -> None:
        """Let mounts that wait for these leases go first: overlapping changes of others would starve them."""
        wanted = set(directories)
        deadline = self._clock.monotonic() + WAIT_SECONDS
        while (wanted := set(filter(self.table.is_wanted, wanted))) and self._clock.monotonic() < deadline:
            await is_set_within(self._changed, BUSY_RETRY_SECONDS)

    async def flush_mounts(self, request: control_pb2.FlushMountsRequest) -> str:
        """Have all mounts, and the recovery processes of dead ones, send what they changed at some paths. Returns why
        some of it stays unsent, else "". Raises: Unreachable when that is not known."""
        deadline = self._clock.monotonic() + _patience_seconds(request)
        while True:
            async with self.changing(None, (), compare_and_set=True):  # waits for those that are about to connect
                asked, all_claimed = dict(self._connections), self.orphaned_journals.all_claimed
                reasons = await run_all(self._flush(*mount, request) for mount in asked.items())
            if not all_claimed and self._clock.monotonic() < deadline:
                await asyncio.sleep(RECONNECT_SECONDS)
            elif asked.keys() <= self._connections.keys():  # else a journal may have passed to another process
                return next(filter(None, reasons), "" if all_claimed else _SILENT)

    async def _flush(self, session: int, connection: DataConnection, request: control_pb2.FlushMountsRequest) -> str:
        """Ask one mount to flush. Returns why changes stay unsent; "" also if the mount is too old to know the call, or
        was suspended without leases."""
        seconds = FLUSH_SECONDS if request.awaits_uploads or request.awaits_backlog else RECALL_SECONDS
        call = asyncio.ensure_future(FLUSH.ask(connection, request, seconds))
        try:
            while not call.done() and (left := self.table.lapses_in(session, self._clock.monotonic())):
                await asyncio.wait({call}, timeout=left)
            rests = self._renewals.get(session, lane_pb2.RenewRequest()).rests
            if not rests and (patience_seconds := _patience_seconds(request)):
                await asyncio.wait({call}, timeout=patience_seconds)
            if call.done():
                return call.result().unsent_reason
            return "" if rests else _SILENT
        except CollectiveError as error:
            while connection.is_closed and session in self._connections:
                await self._changed.wait()
            if isinstance(error, Refused) or connection.is_closed:
                return ""
            raise Unreachable("a mount of this home does not answer", "try again in a moment") from error
        finally:
            await end_all([call])

    def is_left_alone(self, directory: Directory) -> bool:
        """Whether no mount holds or awaits the directory's lease, and no open journal may have names in it."""
        return not self.orphaned_journals.open and self.table.is_left_alone(directory, self._clock.monotonic())

    def created(self, session: int, made: Iterable[Directory]) -> None:
        """Grant the `implicit_leases` to the session, before others can see the new inodes."""
        for directory in made:
            self.table.created(session, directory, self._clock.monotonic())
        self._recall_oldest(session)

    async def _until_recovered(self) -> None:
        """Return when every journal belongs to a process. Raises: Unreachable."""
        deadline = self._clock.monotonic() + COMPARE_AND_SET_WAIT_SECONDS
        while self.orphaned_journals.open:
            left = deadline - self._clock.monotonic()
            if left <= 0:
                raise Unreachable(
                    "the unsent changes of a mount that died are being sent",
                    "try again in a moment; mount.log says more",
                )
            await is_set_within(self._changed, left)

    async def _recall_from_others(self, session: int | None, touched: set[Directory], *, compare_and_set: bool) -> None:
        deadline = self._clock.monotonic() + (COMPARE_AND_SET_WAIT_SECONDS if compare_and_set else TERM_SECONDS)
        while True:
            now = self._clock.monotonic()
            held = self.table.held_by_others(session, touched, now)
            if not held:
                return
            if now >= deadline:
                self._observer.warning("leases.not_given_up", directories=len(held), exact=compare_and_set)
                if compare_and_set:
                    raise Unreachable(
                        "a mount of this home is still sending its changes there",  # a silent one's leases have lapsed
                        "its upload may wait for a storage node: check `collective status`, then try again",
                    )
                return
            for directory in held:
                holder = self.table.holder(directory, now)
                if holder is not None:
                    self._start_recall(holder, directory)
            await is_set_within(self._changed, deadline - now)

    # ------------------------------------------------------------ recalls

    def _recall_oldest(self, session: int) -> None:
        """Recall a session's leases over the limit. Call it after every grant: leases that pile up would be recalled
        all at once, which stalls both processes."""
        self._start_batches(session, self.table.over_limit(session))

    def _start_batches(self, session: int, directories: Iterable[Directory]) -> None:
        due = [directory for directory in directories if (session, directory) not in self._recalls]
        for batch in by_count(due, LEASES_PER_RECALL):
            task = self._tasks.start(self._recall_batch(session, batch))
            self._recalls.update(((session, directory), task) for directory in batch)

    async def _recall_batch(self, session: int, directories: Sequence[Directory]) -> None:
        """Recall the idle leases with one call, then the others one by one: each of those may wait for an upload."""
        request = lane_pb2.RecallRequest()
        for directory in directories:
            self.table.recall(session, directory)
            request.if_idle.add(store_id=directory[0], inode=directory[1])
        if (connection := self._connections.get(session)) is not None:
            with suppress(CollectiveError):
                reply = await RECALL.ask(connection, request, TERM_SECONDS)
                for directory in itertools.compress(directories, reply.given_up):
                    self.table.give_up(session, directory)
        for directory in directories:
            del self._recalls[session, directory]
        self._wake()
        now = self._clock.monotonic()
        if left := [self._start_recall(session, one) for one in directories if self.table.holder(one, now) == session]:
            await asyncio.wait(left)

    def _start_recall(self, session: int, directory: Directory) -> asyncio.Task[None]:
        """Start a recall, unless one is under way: callers share it."""
        return self._recalls.start((session, directory), partial(self._recall, session, directory))

    async def _recall(self, session: int, directory: Directory) -> None:
        """Return when the session no longer has the lease: it gave it up, or lapsed."""
        await asyncio.sleep(self.table.hold_left(directory, self._clock.monotonic()))
        try:
            connection = self._connections.get(session)
            self.table.recall(session, directory)
            if connection is not None and await self._send_recall(connection, session, directory):
                self.table.give_up(session, directory)
                return  # in the same step: the session may get the lease again in the next
            while self.table.holder(directory, self._clock.monotonic()) == session:
                await is_set_within(self._changed, self.table.lapses_in(session, self._clock.monotonic()) + 0.001)
        finally:
            self._wake()

    async def _send_recall(self, connection: DataConnection, session: int, directory: Directory) -> bool:
        """Recall the lease over the holder's connection; whether it was given up. A failure closes the connection."""
        request = lane_pb2.RecallRequest(store_id=directory[0], inode=directory[1])
        call = asyncio.ensure_future(RECALL.ask(connection, request, RECALL_SECONDS))
        try:
            while not call.done() and self.table.holder(directory, self._clock.monotonic()) == session:
                left = self.table.lapses_in(session, self._clock.monotonic())
                await asyncio.wait({call}, timeout=left + 0.001)
            if not call.done():
                return False  # it lapsed while we asked
            call.result()
        except CollectiveError as error:
            self._observer.warning("leases.recall_failed", session=session, reason=error.message)
            connection.refuse(Unreachable("a recalled lease was not given up"))
            return False
        finally:
            await end_all([call])
        return True

    async def _watch(self, session: int, connection: DataConnection) -> None:
        """End the session with its connection."""
        await connection.closed.wait()
        self._connections.pop(session, None)
        self._renewals.pop(session, None)
        self.orphaned_journals.leave(session)
        self.look()  # before its leases are free
        now = self._clock.monotonic()
        self.table.end(session, now, closed_by_mount=connection.was_closed_by_peer)
        self._unmark_if_idle(now)
        self._wake()

    # ------------------------------------------------------------ inside

    async def close(self) -> None:
        """Recall all leases before the coordinator stops; those that come back in time need no waiting at the next
        start. A second call does not wait for them again."""
        deadline = self._clock.monotonic() + (0.0 if self._closing else STOP_SECONDS)
        self._closing = True
        self.table.quiet_until = float("inf")
        # in rounds: the creates that a recall flushes bring leases of their own
        while (now := self._clock.monotonic()) < deadline and (held := self.table.all_held(now)):
            for session in {session for session, _ in held}:
                self._start_batches(session, (directory for holder, directory in held if holder == session))
            await asyncio.wait(set(self._recalls.values()), timeout=deadline - now)
        await self._tasks.cancel()
        await self._recalls.cancel()
        self._unmark_if_idle(self._clock.monotonic())

    def _unmark_if_idle(self, now: float) -> None:
        """Remove the mark when no lease is out, of this run or the one before."""
        if self._marked and now >= self._grace_until and not self.table.all_held(now):
            self._set_mark(out=False)

    def _set_mark(self, *, out: bool) -> None:
        self._mark(out)
        self._marked = out

    def _wake(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()


def _patience_seconds(request: control_pb2.FlushMountsRequest) -> float:
    """How long a flush waits for a silent mount: a busy machine is no reason to fail. `put`, the only caller that asks
    for open files, does not wait."""
    return COMPARE_AND_SET_WAIT_SECONDS if request.awaits_uploads and not request.open_files else 0.0


def _lapsed() -> Unreachable:
    return Unreachable("the leases of this connection have lapsed", "connect anew")


def lease_handlers(service: LeaseService) -> Mapping[int, DataHandler]:
    """What this home's mounts ask about leases."""

    async def lease(caller: DataCaller, request: lane_pb2.LeaseDirectoryRequest) -> lane_pb2.LeaseDirectoryReply:
        with service.table.wanting((request.store_id, request.inode)):
            return await service.lease_directory(caller, request)

    return {
        CLAIM.number: CLAIM.answered_by(service.claim),
        LEASE_DIRECTORY.number: LEASE_DIRECTORY.answered_by(lease),
        RENEW.number: RENEW.answered_by(service.renew),
    }
