"""How a command reaches its home: the running coordinator's Unix socket, or the home itself under its lock.

A feed is written by one process. When a coordinator runs, it is the writer and the command speaks to its socket;
when none runs, the command takes the home's lock and the very same handlers run in its own process.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import AsyncIterator, Iterable

from google.protobuf.message import Message

from collective.core.address import member_domain
from collective.core.clock import Clock
from collective.core.errors import Conflict, Unreachable
from collective.core.processes import continue_line, is_suspended
from collective.daemon.coordinator_calls import CALL_TIMEOUT_SECONDS, CoordinatorCalls, Reply, over_socket
from collective.daemon.home_folder import HomeFolder
from collective.wire import control_pb2, feed_pb2

START_SECONDS = 30.0  # that a coordinator may take until it answers
LOOK_SECONDS = 0.5  # how often it is looked for meanwhile
LARGE_CHANGE_SECONDS = 24 * 3600.0  # a million names take a quarter of an hour; an end of the coordinator is noticed


@contextlib.asynccontextmanager
async def open_control(
    home: HomeFolder, clock: Clock, *, need_running: bool = False
) -> AsyncIterator[CoordinatorCalls]:
    """Connect to this home's coordinator, and wait for one that is starting.

    Raises: Misconfigured (no home), Unreachable (it does not answer, or none runs and `need_running`), Conflict
    (another process has the home).
    """
    if name := home.client_name:
        from collective.daemon.coordinator_search import open_remote_control

        async with open_remote_control(home, name, clock) as remote:
            yield remote
        return
    home.check()
    with contextlib.ExitStack() as stack:
        deadline = clock.monotonic() + START_SECONDS
        while True:
            if home.socket.exists():
                async with over_socket(home.socket) as calls:
                    if calls is not None:
                        yield calls
                        return
            try:
                stack.enter_context(home.locked(LOOK_SECONDS))
                break
            except Conflict:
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
                            "it is very busy, or its container is paused; `collective logs` says what it did",
                        ) from None
                    raise
        if need_running:
            raise Unreachable(f"no coordinator is running for the home {home.path}", f"start it: {home.start_line}")
        # everything that a coordinator is made of: loaded only where none runs, it takes most of a second
        from collective.daemon.commands.own_handlers import open_own_handlers

        async with open_own_handlers(home, clock) as handlers:
            yield handlers


async def call_home(
    home: HomeFolder,
    clock: Clock,
    request: Message,
    reply_type: type[Reply],
    timeout_seconds: float = CALL_TIMEOUT_SECONDS,
    *,
    need_running: bool = False,
) -> Reply:
    """Make one call. Raises: as `open_control`."""
    async with open_control(home, clock, need_running=need_running) as control:
        return await control.call(request, reply_type, timeout_seconds)


def new_commit(**change: Message) -> control_pb2.CommitRequest:
    """A change with a fresh id, under the name of its field: sending it twice changes nothing the second time."""
    return control_pb2.CommitRequest(id=feed_pb2.OperationId(random=os.urandom(16)), **change)  # type: ignore[arg-type]


def by_path(stores: Iterable[control_pb2.DataStoreInfo], owner: str) -> dict[bytes, control_pb2.DataStoreInfo]:
    """DataStores as addresses name them: one owner's at their own paths; without `owner` all, where this home shows
    them."""
    if owner:
        return {store.path: store for store in stores if member_domain(store.owner) == owner}
    return {store.shown_path or store.path: store for store in stores}  # older coordinators send no `shown_path`


async def list_path(
    home: HomeFolder, path: bytes, owner: str, recursive: bool, clock: Clock, at: float | None = None
) -> AsyncIterator[control_pb2.FileInfo]:
    """What is at a path as it arrives: the file itself, or a folder's entries in order, each before what it holds.

    `at`: what was there at that time, in seconds since 1970.
    """
    request: control_pb2.ListFilesRequest | control_pb2.ListFilesAtRequest
    if at is None:
        request = control_pb2.ListFilesRequest(path=path, owner=owner, recursive=recursive)
    else:
        request = control_pb2.ListFilesAtRequest(
            path=path, owner=owner, recursive=recursive, at_milliseconds=int(at * 1000)
        )
    async with open_control(home, clock) as control:
        async for reply in control.stream(request, control_pb2.ListFilesReply):
            for info in reply.files:
                yield info
