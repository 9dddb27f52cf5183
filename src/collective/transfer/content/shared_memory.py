"""Hands large chunks to a node of the same machine in shared memory, past the encryption of the connection.

A chunk is encrypted already. To encrypt it for TLS and decrypt it again takes a third of the processor time of storing
it, and most of it without AES instructions.

    sender   writes the chunk to a file in memory (memfd) with a random name, and calls with process, descriptor, name
    node     opens that file through /proc, copies it, and goes on as with a chunk that came in the call

The copy is what the node verifies and stores, so a sender cannot change it in between. The node opens no file but one
of that name. It finds none where it runs on another machine, in another container or as another user; the chunks go
over the connection then. Source: memfd_create(2), and /proc/pid/fd in proc(5).
"""

import asyncio
import mmap
import os
import secrets
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager

from collective.core.buffers import fresh_buffer
from collective.core.errors import NotFound, Refused
from collective.core.idle_timer import IdleTimer
from collective.core.layout import MAX_ENCRYPTED_CHUNK_BYTES
from collective.core.sizes import MIB
from collective.core.system_calls import memfd_create
from collective.core.tasks import finish_in_thread
from collective.net.calls import WRITE_SHARED
from collective.net.data.connection import DataConnection
from collective.wire import lane_pb2

LEAST_BYTES = MIB  # of smaller chunks many are on their way at once, and wait for syncs that they share
AT_ONCE = 4  # chunks of 8 MiB, as many as a connection has under way
IDLE_SECONDS = 2.0  # then the memory goes back to the system
NAME_BYTES = 16


class _Pool[T]:
    """Up to `AT_ONCE` pieces of memory, kept while they are used again and again."""

    def __init__(self, make: Callable[[], T], dispose: Callable[[T], None] = lambda piece: None) -> None:
        self._make = make
        self._dispose = dispose
        self._gate = asyncio.Semaphore(AT_ONCE)
        self._spare: list[T] = []
        self._idle = IdleTimer(IDLE_SECONDS, self.clear)

    @asynccontextmanager
    async def lend(self) -> AsyncIterator[T]:
        async with self._gate:
            piece = self._spare.pop() if self._spare else self._make()
            try:
                yield piece
            finally:
                self._spare.append(piece)
                self._idle.touch()

    def clear(self) -> None:
        while self._spare:
            self._dispose(self._spare.pop())


class SharedSender:
    """For one node that may be on this machine, if it `works`. Close it when the last write is over."""

    def __init__(self, *, works: bool) -> None:
        self._name = secrets.token_bytes(NAME_BYTES)
        self._files = _Pool(lambda: memfd_create(_file_name(self._name)), os.close)
        self._works = works

    async def write(
        self, connection: DataConnection, handle: int, chunk_id: bytes, encrypted: memoryview, timeout_seconds: float
    ) -> bool | None:
        """Have the node store a chunk; whether it was there. None: it has to be sent over the connection. Raises: Full,
        Corrupt, Unreachable and others."""
        if len(encrypted) < LEAST_BYTES or not self._works or not connection.answers(WRITE_SHARED.number):
            return None
        try:
            async with self._files.lend() as file:
                if await finish_in_thread(lambda: os.pwrite(file, encrypted, 0)) == len(encrypted):
                    request = lane_pb2.WriteSharedRequest(
                        write=lane_pb2.WriteRequest(handle=handle, chunk_id=chunk_id),
                        process_id=os.getpid(),
                        file_descriptor=file,
                        name=self._name,
                        size_bytes=len(encrypted),
                    )
                    return (await WRITE_SHARED.ask(connection, request, timeout_seconds)).already_there
        except NotFound, OSError:  # the node does not see it; or a limit of this process forbids such files
            pass
        self._works = False
        return None

    def close(self) -> None:
        self._files.clear()


class SharedReceiver:
    """For one node."""

    def __init__(self) -> None:
        self._buffers: _Pool[mmap.mmap] = _Pool(lambda: fresh_buffer(MAX_ENCRYPTED_CHUNK_BYTES))

    @asynccontextmanager
    async def copy(self, request: lane_pb2.WriteSharedRequest) -> AsyncIterator[memoryview]:
        """The chunk, while the block lasts. Raises: NotFound (no such file can be read from here), Refused."""
        if not 0 < request.size_bytes <= MAX_ENCRYPTED_CHUNK_BYTES or len(request.name) != NAME_BYTES:
            raise Refused("that is no chunk in shared memory")
        async with self._buffers.lend() as buffer:
            chunk = memoryview(buffer)[: request.size_bytes]
            if not await finish_in_thread(lambda: _read(request, chunk)):
                raise NotFound("this node does not see the caller's memory", "send the chunk over the connection")
            yield chunk


def _file_name(name: bytes) -> str:
    return f"collective-{name.hex()}"


def _read(request: lane_pb2.WriteSharedRequest, into: memoryview) -> bool:
    """Whether it is the file that was meant, and `into` is filled. O_PATH: to open a device or a pipe has effects."""
    with ExitStack() as opened:
        try:
            place = os.open(f"/proc/{request.process_id}/fd/{request.file_descriptor}", os.O_PATH | os.O_CLOEXEC)
            opened.callback(os.close, place)
            if os.readlink(f"/proc/self/fd/{place}") != f"/memfd:{_file_name(request.name)} (deleted)":
                return False
            file = os.open(f"/proc/self/fd/{place}", os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
            opened.callback(os.close, file)
            return os.preadv(file, [into], 0) == len(into)
        except OSError:
            return False
