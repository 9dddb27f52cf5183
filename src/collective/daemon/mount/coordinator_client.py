"""A mount's connection to this home's own coordinator: implements `mount.coordinator_interface.Committer`.

One connection stays open: the mount sends changes, and asks for inode numbers and uploads; the coordinator recalls
leases over it. It is renewed every second. Its leases are valid for two thirds of the term, counted from the moment
when the last answered renewal was *sent*. A broken connection or a late renewal ends the session: the next connection
starts a new one, and all earlier leases are void. A new connection first claims the mount's journal: where it has
unsent names, no other mount gets a lease before they are sent.

    dialling --claim, first renewal answered--> open --broken, late, lapsed--> dialling
                                                | ^
               nothing to send, no call for a while  the next call
                                                v |
                                               resting --broken, late, lapsed--> dialling

A mount that rests has given all its leases back, and renews rarely: two processes sleep.
"""

import asyncio
import errno
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial

from google.protobuf.message import Message

from collective.catalog import DataStore
from collective.catalog.commit.adopted_queue import replacement_of
from collective.core.backoff import Backoff
from collective.core.clock import Clock
from collective.core.errors import CollectiveError, MissingChunks, Refused, Unreachable
from collective.core.full_seconds import IDLE_SECONDS, sleep_about, up_to
from collective.core.observe import Observer
from collective.core.sizes import MIB
from collective.core.tasks import is_set_within
from collective.daemon.library_client import ReadSide, dial_own_coordinator
from collective.daemon.mount.uploads import Uploader
from collective.mount.coordinator_interface import EncryptedContent, LeaseGrant, LeaseHolder, PlainContent
from collective.mount.library_interface import Space
from collective.net.calls import (
    AWAIT_LEVEL,
    BEGIN_UPLOAD,
    CLAIM,
    FLUSH,
    LEASE_DIRECTORY,
    LEASE_OWN_NUMBERS,
    RECALL,
    RENEW,
    RESERVE_NAME,
    SUBMIT_TO_OWN,
    BodyMethod,
)
from collective.net.data.connection import DataConnection
from collective.net.data.responses import DataCaller, DataHandler
from collective.wire import control_pb2, feed_pb2, lane_pb2, submit_pb2

RENEW_SECONDS = 1.0
RENEW_TIMEOUT_SECONDS = 2.0
REST_AFTER_SECONDS = 10.0  # without a call; programs that write now and then keep their leases
USABLE_PART = 2 / 3  # of the term; the rest is for clocks that drift and a process that was not scheduled
OPEN_SECONDS = 2.0  # a call waits this long for a connection that is being dialled
SUBMIT_TIMEOUT_SECONDS = 60.0  # recalls, two syncs, and an owner at the other end of a thin connection
CALL_TIMEOUT_SECONDS = 10.0
RESERVE_SECONDS = 2.0  # then the change itself is sent, and takes longer
LEVEL_GRACE_SECONDS = 5.0
PORTION_BYTES = 4 * MIB  # of operations in one call
MOST_BASES = 2048  # 18 bytes each in the head of a call; with more nothing is deleted until some are sent
CLAIMED_DIRECTORIES = 16_384  # in one call: 0.7 MB
OPERATION_BYTES = 8 * MIB  # what the data connection carries; the pages of a file of about 900 GB


class CoordinatorClient:
    """See `mount.coordinator_interface.Committer`; `run` keeps the connection. `journal`: the mount's number."""

    def __init__(self, side: ReadSide, journal: int, clock: Clock, observer: Observer) -> None:
        self._side = side
        self._journal = journal
        self._clock = clock
        self._observer = observer
        self._connection: DataConnection | None = None
        self._disconnected_at = clock.monotonic()
        self._opened = asyncio.Event()
        self._tried = asyncio.Event()
        self.session = 0
        self._valid_until = 0.0
        self._usable_seconds = 0.0  # of a term, from when its renewal was sent
        self._may_rest = False  # the coordinator knows what that is
        self._resting: asyncio.Future[None] | None = None  # done when the coordinator has taken the leases back
        self._roused = asyncio.Event()
        self._calls = 0  # under way
        self._called_at = clock.monotonic()  # when the last one ended
        self._space = Space(0, 0)
        self._uploader = Uploader(side, self._begin_upload, clock)

    async def run(self, holder: LeaseHolder) -> None:
        """Keep a connection to the coordinator, for ever. Ends by cancellation, and closes it."""
        pause = Backoff(0.05, 1.0)
        try:
            while True:
                try:
                    connection = await self._connect(holder)
                    self._tried.set()
                    pause.reset()
                    while True:
                        await self._pause(connection)
                        await self._renew(connection, holder)
                except CollectiveError as error:
                    self._observer.debug("committing.broken", reason=error.message)
                except Exception as error:  # a mistake of ours, which must not take the mount away from its programs
                    self._report_unexpected("staying connected", error)
                self._tried.set()
                await self._disconnect()
                await asyncio.sleep(pause.next())
        finally:
            await self._disconnect()
            await self._uploader.close()

    async def first_try(self) -> None:
        """Wait for the first attempt to connect. Until then the mount has no leases, and its changes may conflict with
        those of others."""
        await is_set_within(self._tried, OPEN_SECONDS)

    # ------------------------------------------------------------ the protocol

    async def submit(
        self, store_id: bytes, operations: Sequence[submit_pb2.StagedOperation], *, compare_and_set: bool
    ) -> Sequence[submit_pb2.OperationOutcome]:
        is_away = self._connection is None and self._clock.monotonic() > self._disconnected_at + OPEN_SECONDS
        if compare_and_set and is_away:  # a program waits, and would do so for each of its files
            raise _no_answer()
        outcomes: list[submit_pb2.OperationOutcome] = []
        for portion in _portions(operations):
            request = submit_pb2.SubmitRequest(
                store_id=store_id,
                operations=portion,
                exact=compare_and_set,
                shown=compare_and_set,
                can_upload_again=True,
            )
            reply = await self._ask(SUBMIT_TO_OWN, request, SUBMIT_TIMEOUT_SECONDS)
            if reply.upload_again:
                raise MissingChunks("uploaded chunks are on no node that answers", operation_ids=reply.upload_again)
            if len(reply.outcomes) != len(portion):
                raise Unreachable(f"the coordinator answered {len(reply.outcomes)} of {len(portion)} operations")
            outcomes += reply.outcomes
        return outcomes

    async def reserve_name(
        self,
        store: DataStore,
        operation: feed_pb2.TreeOperation,
        removal: feed_pb2.TreeOperation | None = None,
        *,
        given_up: bool = False,
    ) -> bool:
        """Asks the owner, over a connection that the mount reads by. False also where none is open yet."""
        request = submit_pb2.ReserveNameRequest(
            store_id=store.feed_id, operation=operation, removal=removal, given_up=given_up
        )
        try:
            reply = await self._side.coordinators.call_if_connected(store.owner, RESERVE_NAME, request, RESERVE_SECONDS)
        except CollectiveError:
            return False
        if reply is None:
            return False
        if reply.taken:
            raise FileExistsError(errno.EEXIST, "another program is making that name right now")
        return reply.granted

    async def give_up_name(self, store: DataStore, operation: feed_pb2.TreeOperation) -> None:
        await self.reserve_name(store, operation, given_up=True)

    async def lease_numbers(self, store_id: bytes, count: int) -> range:
        request = submit_pb2.LeaseNumbersRequest(store_id=store_id, count=count)
        reply = await self._ask(LEASE_OWN_NUMBERS, request)
        return range(reply.first, reply.first + reply.count)

    async def lease_directory(self, store_id: bytes, inode: int) -> LeaseGrant | None:
        with self._calling():
            if self._resting is not None:  # else the coordinator might take this lease back with the others
                await asyncio.wait([self._resting])
                self._end_rest()
            connection = await self._open_connection()
            request = lane_pb2.LeaseDirectoryRequest(store_id=store_id, inode=inode)
            with _closing_as_outage(connection):
                reply = await LEASE_DIRECTORY.ask(connection, request, CALL_TIMEOUT_SECONDS)
        released = [(one.name, one.author) for one in reply.released]
        return LeaseGrant(released) if reply.granted and connection is self._connection else None

    def leases_valid_until(self) -> float:
        return self._valid_until

    async def await_level(self, store_id: bytes, version_id: bytes, level: str, timeout_seconds: float) -> str:
        request = control_pb2.AwaitLevelRequest(
            store_id=store_id,
            version_id=version_id,
            level=level,
            timeout_milliseconds=int(timeout_seconds * 1000),
            unless_away=True,
        )
        patience_seconds = timeout_seconds + LEVEL_GRACE_SECONDS
        reply = await self._ask(AWAIT_LEVEL, request, patience_seconds)
        return reply.level

    def upload_unconfirmed_seconds(self) -> float:
        return self._uploader.unconfirmed_seconds()

    async def upload(self, content: PlainContent) -> EncryptedContent:
        try:
            return await self._uploader.upload(content)
        except CollectiveError:
            raise
        except Exception as error:
            self._report_unexpected("uploading", error)
            raise Unreachable("the upload failed, and is tried again; the mount's log says why") from error

    def _report_unexpected(self, doing: str, error: Exception) -> None:
        self._observer.error("mount.unexpected", doing=doing, kind=type(error).__name__, reason=str(error))

    async def _begin_upload(self, store_id: bytes, size_bytes: int, needed_bytes: int) -> control_pb2.BeginUploadReply:
        request = control_pb2.BeginUploadRequest(store_id=store_id, size_bytes=size_bytes, needed_bytes=needed_bytes)
        return await self._ask(BEGIN_UPLOAD, request)

    def may_write(self, store: DataStore, path: bytes | None) -> bool:
        return self._may(feed_pb2.WRITE, store, path)

    def may_delete(self, store: DataStore, path: bytes | None) -> bool:
        return self._may(feed_pb2.DELETE, store, path)

    def _may(self, right: int, store: DataStore, path: bytes | None) -> bool:
        if store.is_orphaned and not replacement_of(self._side.reader, store.feed_id):  # open files go to the adopter
            return False
        own = self._side.credentials.identity.address
        return self._side.reader.may(own, right, store.feed_id, path, now=self._clock.wall()).allowed

    def space(self) -> Space:
        return self._space

    # ------------------------------------------------------------ the connection

    async def _ask[Request: Message, Reply: Message](
        self, method: BodyMethod[Request, Reply], request: Request, timeout_seconds: float = CALL_TIMEOUT_SECONDS
    ) -> Reply:
        with self._calling():
            connection = await self._open_connection()
            with _closing_as_outage(connection):
                return await method.ask(connection, request, timeout_seconds)

    async def _open_connection(self) -> DataConnection:
        """The connection, waited for a moment. Raises: Unreachable."""
        if self._connection is None and not await is_set_within(self._opened, OPEN_SECONDS):
            raise _no_answer()
        if self._connection is None:
            raise Unreachable("the connection to this home's coordinator was lost")
        return self._connection

    async def _connect(self, holder: LeaseHolder) -> DataConnection:
        handlers: Mapping[int, DataHandler] = {
            RECALL.number: RECALL.answered_by(partial(self._recalled, holder)),
            FLUSH.number: FLUSH.answered_by(partial(_flush, holder)),
        }
        self._connection = connection = await dial_own_coordinator(self._side, handlers)
        self.session += 1
        await self._claim(connection, list(holder.to_claim()))
        await self._renew(connection, holder, first=True)
        self._opened.set()
        return connection

    async def _claim(self, connection: DataConnection, unsent: Sequence[tuple[bytes, int]]) -> None:
        """Report the directories with unsent changes. The last request names the journal, which completes the claim."""
        while True:
            portion, unsent = unsent[:CLAIMED_DIRECTORIES], unsent[CLAIMED_DIRECTORIES:]
            request = lane_pb2.ClaimRequest(
                journal=0 if unsent else self._journal,
                directories=[lane_pb2.LeaseDirectoryRequest(store_id=store, inode=inode) for store, inode in portion],
            )
            await CLAIM.ask(connection, request, RENEW_TIMEOUT_SECONDS)
            if not unsent:
                return

    # ------------------------------------------------------------ rest

    @contextmanager
    def _calling(self) -> Iterator[None]:
        """A call is under way: a program does something."""
        self._calls += 1
        self._roused.set()
        try:
            yield
        finally:
            self._calls -= 1
            self._called_at = self._clock.monotonic()

    def _has_nothing_to_do(self, holder: LeaseHolder) -> bool:
        """Whether the leases may go: no program misses one soon, and nothing was changed under one that is not sent."""
        quiet_seconds = self._clock.monotonic() - self._called_at
        is_quiet = self._may_rest and not self._calls and quiet_seconds >= REST_AFTER_SECONDS
        return is_quiet and not holder.waiting_bytes() and next(iter(holder.to_claim()), None) is None

    def _begin_rest(self) -> None:
        """All leases are void from now on; the coordinator is about to take them back."""
        if self._resting is None:
            self.session += 1
        self._resting = asyncio.get_running_loop().create_future()
        self._roused.clear()

    def _end_rest(self) -> None:
        """What is leased from now on is renewed in time."""
        if self._resting is not None:
            self._resting = None
            self._valid_until = min(self._valid_until, self._clock.monotonic() + self._usable_seconds)

    async def _pause(self, connection: DataConnection) -> None:
        """Return when the next renewal is due, or when the connection ended during a rest."""
        if self._resting is not None:
            ends = [asyncio.ensure_future(event.wait()) for event in (self._roused, connection.closed)]
            try:
                await asyncio.wait(ends, timeout=up_to(IDLE_SECONDS), return_when=asyncio.FIRST_COMPLETED)
            finally:
                for end in ends:
                    end.cancel()
            if connection.is_closed or not self._roused.is_set():
                return
        await sleep_about(RENEW_SECONDS)

    async def _renew(self, connection: DataConnection, holder: LeaseHolder, *, first: bool = False) -> None:
        """Extend the leases by one term. Raises: Unreachable when it is too late, or the coordinator is silent."""
        if connection.is_closed:
            raise Unreachable("the connection to this home's coordinator was lost")
        sent = self._clock.monotonic()
        if not first and sent >= self._valid_until:
            raise Unreachable("this process stood still for longer than its leases hold")
        if rests := self._has_nothing_to_do(holder):
            self._begin_rest()
        else:
            self._end_rest()
        request = lane_pb2.RenewRequest(waiting_bytes=holder.waiting_bytes(), rests=rests)
        bases = holder.base_versions()
        if len(bases) <= MOST_BASES:
            request.base_versions.extend(bases)
            request.names_bases = True
        reply = await RENEW.ask(connection, request, RENEW_TIMEOUT_SECONDS)
        usable_seconds = reply.term_milliseconds / 1000 * USABLE_PART
        self._valid_until, self._may_rest = sent + usable_seconds, reply.may_rest
        if self._resting is None:
            self._usable_seconds = usable_seconds
        else:
            self._resting.set_result(None)
        as_of = sent - reply.age_milliseconds / 1000
        self._space = Space(reply.total_bytes, reply.free_bytes, as_of, reply.reserve_bytes)

    async def _disconnect(self) -> None:
        self._opened.clear()
        if self._resting is not None and not self._resting.done():
            self._resting.set_result(None)
        self._resting, self._may_rest = None, False
        connection, self._connection = self._connection, None
        if connection is not None:
            self.session += 1
            self._valid_until = 0.0
            self._disconnected_at = self._clock.monotonic()
            await connection.close()

    async def _recalled(
        self, holder: LeaseHolder, caller: DataCaller, request: lane_pb2.RecallRequest
    ) -> lane_pb2.RecallReply:
        """The coordinator wants a lease back; answered when it is given up and what was changed there is submitted."""
        if caller.connection is not self._connection:
            raise Refused("that lease ended with its connection")
        if request.if_idle:
            given_up = [holder.give_up_if_idle(one.store_id, one.inode) for one in request.if_idle]
            return lane_pb2.RecallReply(given_up=given_up)
        await holder.give_up(request.store_id, request.inode)
        return lane_pb2.RecallReply()


async def _flush(
    holder: LeaseHolder, caller: DataCaller, request: control_pb2.FlushMountsRequest
) -> control_pb2.FlushMountsReply:
    try:
        await holder.flush_paths(request)
    except CollectiveError as error:
        return control_pb2.FlushMountsReply(unsent_reason=error.message)
    return control_pb2.FlushMountsReply()


def _no_answer() -> Unreachable:
    return Unreachable("this home's coordinator does not answer", "`collective status` shows the line that starts it")


@contextmanager
def _closing_as_outage(connection: DataConnection) -> Iterator[None]:
    """A refusal that closed the connection is not about what was asked: a certificate ended while this machine slept,
    and is about to be renewed. Raises: Unreachable instead, so that the caller waits."""
    try:
        yield
    except Refused as error:
        if not connection.is_closed:
            raise
        raise Unreachable(f"the connection to the coordinator ended: {error.message}", error.hint) from error


def _portions(
    operations: Sequence[submit_pb2.StagedOperation],
) -> Iterator[Sequence[submit_pb2.StagedOperation]]:
    """The operations in order, in portions that a call can carry. Raises: Refused for one that no call can."""
    begin = size = 0
    for index, change in enumerate(operations):
        more = change.ByteSize()
        if more > OPERATION_BYTES:
            raise Refused(
                f"a file of {len(change.pages)} pages of chunks is too large to be written through a mount",
                "store it with `collective put`",
            )
        if index > begin and size + more > PORTION_BYTES:
            yield operations[begin:index]
            begin, size = index, 0
        size += more
    if operations:
        yield operations[begin:]
