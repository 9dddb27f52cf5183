"""The coordinator's answers to this home's own mounts, except for leases (`writes/lease_service`).

Submitted changes, inode numbers, uploads, waiting for levels and events. Requests are small messages; those that may be
large travel as the call's body.
"""

from collections.abc import Callable, Iterable, Mapping

from collective.core.errors import MissingChunks
from collective.net.calls import AWAIT_LEVEL, BEGIN_UPLOAD, EVENTS, LEASE_OWN_NUMBERS, SUBMIT_TO_OWN
from collective.net.data.responses import DataCaller, DataHandler
from collective.transfer.writes.commit_service import CommitService
from collective.transfer.writes.number_stock import NumberStock
from collective.transfer.writes.upload_service import UploadService
from collective.wire import control_pb2, lane_pb2, submit_pb2

EVENT_WAIT_SECONDS = 20.0  # then the same counter is answered; shorter than any idle limit on the way
LEVEL_WAIT_SECONDS = 20.0  # a caller that waits longer asks again


def mount_handlers(
    submit: CommitService, numbers: NumberStock, uploads: UploadService, note_read: Callable[[Iterable[bytes]], None]
) -> Mapping[int, DataHandler]:
    """The handlers, for clients and the coordinator of this member alone (net/methods)."""

    async def events(caller: DataCaller, request: lane_pb2.EventsRequest) -> lane_pb2.EventsReply:
        note_read(request.read_versions)
        return lane_pb2.EventsReply(counter=await submit.catalog.notifier.wait_past(request.after, EVENT_WAIT_SECONDS))

    async def submit_changes(caller: DataCaller, request: submit_pb2.SubmitRequest) -> submit_pb2.SubmitReply:
        try:
            return await submit.submit(
                request.store_id,
                request.operations,
                compare_and_set=request.exact,
                session=submit.leases.session_of(caller),
                shown=request.shown,
                can_upload_again=request.can_upload_again,
            )
        except MissingChunks as error:
            if request.can_upload_again and error.operation_ids:
                return submit_pb2.SubmitReply(upload_again=sorted(error.operation_ids))
            raise

    async def lease_numbers(
        caller: DataCaller, request: submit_pb2.LeaseNumbersRequest
    ) -> submit_pb2.LeaseNumbersReply:
        taken = await numbers.take(request.store_id, request.count)
        return submit_pb2.LeaseNumbersReply(first=taken.start, count=len(taken))

    async def begin_upload(caller: DataCaller, request: control_pb2.BeginUploadRequest) -> control_pb2.BeginUploadReply:
        return await uploads.begin(uploads.catalog.reader.store(request.store_id), request)

    async def await_level(caller: DataCaller, request: control_pb2.AwaitLevelRequest) -> control_pb2.AwaitLevelReply:
        request.timeout_milliseconds = min(request.timeout_milliseconds, int(LEVEL_WAIT_SECONDS * 1000))
        return await uploads.await_level(request)

    return {
        EVENTS.number: EVENTS.answered_by(events),
        SUBMIT_TO_OWN.number: SUBMIT_TO_OWN.answered_by(submit_changes),
        LEASE_OWN_NUMBERS.number: LEASE_OWN_NUMBERS.answered_by(lease_numbers),
        BEGIN_UPLOAD.number: BEGIN_UPLOAD.answered_by(begin_upload),
        AWAIT_LEVEL.number: AWAIT_LEVEL.answered_by(await_level),
    }
