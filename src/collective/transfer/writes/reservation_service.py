"""Reserves names for other members' mounts, ahead of the operations that create them (`name_reservations`).

An exclusive create waits for this answer alone, so it is given at once: nothing is written or signed. A mount that gets
no reservation submits the creation as a compare-and-set change, whose outcome has the reason.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence

from collective.catalog.commit.authorization import WritersRights
from collective.catalog.commit.preconditions import CommitView, Violation, find_present_obstacle
from collective.catalog.feeds.rollback_check import rights_refusal
from collective.catalog.queries.committed_tree import check_readable
from collective.core.errors import Refused
from collective.core.sizes import KIB
from collective.net.calls import RESERVE_NAME
from collective.net.data.responses import DataCaller, DataHandler, QuickHandler, ShortReply
from collective.transfer.writes.commit_service import CommitService
from collective.transfer.writes.validation import verify_operation
from collective.wire import feed_pb2, submit_pb2

REQUEST_BYTES = 16 * KIB  # names and link targets are shorter; contents do not come with it


class ReservationService:
    """Reserves names in the DataStores of this home."""

    def __init__(self, submit: CommitService) -> None:
        self._submit = submit
        self._catalog = submit.catalog
        self._clock = submit.catalog.clock
        self._timer: asyncio.TimerHandle | None = None

    def reserve(
        self, member: str, request: submit_pb2.ReserveNameRequest, is_closed: Callable[[], bool] = lambda: False
    ) -> submit_pb2.ReserveNameReply:
        """Reserve the operation's name for the next seconds, if it can be. `is_closed` tells that of the request's
        connection. Raises: Refused, NotFound (no such DataStore)."""
        store_id, operation, reservations = request.store_id, request.operation, self._submit.reservations
        verify_operation(submit_pb2.StagedOperation(operation=operation), member)
        if operation.WhichOneof("change") not in ("create", "link"):
            raise Refused("names are reserved for creations and links")
        if request.given_up:
            reservations.end(member, operation.id.random)
            return submit_pb2.ReserveNameReply()
        if rights_refusal(self._catalog.writer) is not None:
            return submit_pb2.ReserveNameReply()
        reader, actor = self._catalog.reader, operation.actor or f"coord@{member}"
        # the answer reveals whether the name exists, so it needs READ
        may_read = reader.may(actor, feed_pb2.READ, store_id, now=self._clock.wall()).allowed
        if not may_read or not self._submit.commits(store := reader.store(store_id)):
            return submit_pb2.ReserveNameReply()
        view = CommitView(reader, check_readable(store, reader.own_domain))
        if not self._is_allowed(member, view, request):
            return submit_pb2.ReserveNameReply()
        if reservations.is_taken(store_id, operation):
            return submit_pb2.ReserveNameReply(taken=True)
        now = self._clock.monotonic()
        if reservations.is_handed_over(store_id, operation, now):
            return submit_pb2.ReserveNameReply()
        granted = self._is_free(member, view, request) and reservations.reserve(store_id, operation, now, is_closed)
        if granted and self._timer is None:
            self._end_old()
        return submit_pb2.ReserveNameReply(granted=granted)

    def _end_old(self) -> None:
        """End the expired reservations, and set the timer for the next expiry."""
        now = self._clock.monotonic()
        until = self._submit.reservations.end_old(now)
        self._timer = asyncio.get_running_loop().call_later(until - now, self._end_old) if until is not None else None

    def _is_allowed(self, member: str, view: CommitView, request: submit_pb2.ReserveNameRequest) -> bool:
        rights = WritersRights(self._catalog.writer, view, member, self._clock.wall())
        if request.HasField("removal") and (view.store.limits.append_only or rights.check(request.removal)):
            return False
        return rights.may_write_there(request.operation)

    def _is_free(self, member: str, view: CommitView, request: submit_pb2.ReserveNameRequest) -> bool:
        """Whether the operation would be committed now, and no mount of this home can be making the same name."""
        operation = request.operation
        change = operation.create if operation.HasField("create") else operation.link
        directory = (request.store_id, change.parent)
        if not self._submit.leases.is_left_alone(directory):
            return False
        if self._catalog.reader.is_applied(operation.id):  # it overtook this request, and would not end the reservation
            return False
        obstacle = find_present_obstacle(view, operation, request.removal)
        if obstacle is not None and obstacle.violation is Violation.PARENT_GONE:
            return self._submit.reservations.is_making(member, directory)
        return obstacle is None


def reservation_handlers(service: ReservationService) -> Mapping[int, DataHandler]:
    """Reserving names, for programs of all members."""

    def reserve(caller: DataCaller, body: memoryview) -> bytes:
        if len(body) > REQUEST_BYTES:
            raise Refused(f"a question of {len(body)} bytes for a name")
        request = submit_pb2.ReserveNameRequest.FromString(bytes(body))
        return service.reserve(
            caller.peer.member_domain, request, lambda: caller.connection.is_closed
        ).SerializeToString()

    def at_once(caller: DataCaller, head: bytes, body: memoryview, out: memoryview) -> ShortReply:
        return reserve(caller, body), 0

    async def otherwise(caller: DataCaller, head: bytes, body: memoryview) -> tuple[bytes, Sequence[bytes]]:
        return reserve(caller, body), ()

    return {RESERVE_NAME.number: QuickHandler(at_once, otherwise)}
