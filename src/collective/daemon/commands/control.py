"""How a command reaches its home: the running coordinator's Unix socket, or the home itself under its lock.

A feed is written by one process. When a coordinator runs, it is the writer and the command speaks to its socket;
when none runs, the command takes the home's lock and the very same handlers run in its own process.
"""

import contextlib
import os
from collections.abc import AsyncIterator

from google.protobuf.message import Message

from collective.core.clustered_ids import new_operation_id
from collective.core.errors import Conflict, Refused, Unreachable
from collective.core.file_lookup import exists
from collective.core.printable import quote
from collective.core.processes import continue_line, is_suspended
from collective.daemon.coordinator_calls import CoordinatorCalls, over_socket
from collective.daemon.home_folder import HomeFolder
from collective.daemon.runtime import SystemClock
from collective.wire import control_pb2, feed_pb2
lazy from collective.daemon.commands.own_handlers import open_own_handlers
lazy from collective.daemon.coordinator_search import open_remote_control

START_SECONDS = 30.0  # how long a starting coordinator may take to answer
POLL_SECONDS = 0.5


@contextlib.asynccontextmanager
async def open_control(home: HomeFolder, *, need_running: bool = False) -> AsyncIterator[CoordinatorCalls]:
    """Connect to this home's coordinator, and wait for one that is starting.

    Raises: Misconfigured (no home), Unreachable (it does not answer, or none runs and `need_running`), Conflict
    (another process has the home), Refused (that of another user).
    """
    clock = SystemClock()
    if name := home.client_name:
        async with open_remote_control(home, name, clock) as remote:
            yield remote
        return
    home.check()
    with contextlib.ExitStack() as stack:
        deadline = clock.monotonic() + START_SECONDS
        while True:
            if exists(home.socket):
                async with over_socket(home.socket) as calls:
                    if calls is not None:
                        yield calls
                        return
            try:
                stack.enter_context(home.locked(POLL_SECONDS))
                break
            except Conflict:
                if exists(home.socket) and not os.access(home.socket, os.W_OK):
                    raise Refused(
                        f"this home's coordinator runs as another user (uid {home.socket.stat().st_uid})",
                        f"run the command as that user; or stop the coordinator, and give the home and its storage"
                        f" to this one: sudo chown -R {os.geteuid()} {quote(os.path.realpath(home.path))}",
                    ) from None
                process = home.listening_process()
                if process and is_suspended(process):
                    raise Unreachable(
                        f"this home's coordinator, process {process}, is suspended",
                        f"continue it: {continue_line(process)}",
                    ) from None
                if clock.monotonic() > deadline:
                    if process:
                        raise Unreachable(
                            f"this home's coordinator, process {process}, does not answer",
                            "it is very busy, its container is paused, or it has too many files open (`ulimit -n`,"
                            " LimitNOFILE= in a unit); `collective logs` says what it did",
                        ) from None
                    raise
        if need_running:
            raise Unreachable(f"no coordinator is running for the home {home.path}", f"start it: {home.start_line}")
        # everything that a coordinator is made of: loaded only where none runs, it takes most of a second
        async with open_own_handlers(home, clock) as handlers:
            yield handlers


def new_commit(**change: Message | bytes) -> control_pb2.CommitRequest:
    """A commit request with a fresh operation id, which makes it idempotent. Keywords name the request's fields."""
    return control_pb2.CommitRequest(id=feed_pb2.OperationId(random=new_operation_id()), **change)  # type: ignore[arg-type]
