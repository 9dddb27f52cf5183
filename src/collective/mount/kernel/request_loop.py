"""Schedules pyfuse3's workers: the tasks that read a request from /dev/fuse, answer it, and wait for the next.

    worker   idle --device readable--> answers a request --next one there--> answers it ...
               ^-------------------------------+ none there, or the event loop is due its turn

The event loop wakes the worker that became idle last. So one worker serves a program that sends one request after the
other, and a second runs only when a request arrives while the first one waits.

A worker polls the device in the step in which it reads, which makes pyfuse3's lock around the wait needless. The kernel
may still withdraw the request in between, when its caller is killed. So the device is non-blocking, and a worker whose
read finds nothing is restarted: pyfuse3 would end it but keep it in its count, and run out of workers.

A trip through the event loop costs as much as a small request, and a program sends its next request some 50 us after an
answer. So a worker polls busily for that long, while nothing else is to be done, and backs off where that is in vain.
"""

import asyncio
import os
import select
from collections.abc import Callable, Coroutine
from contextlib import suppress
from time import monotonic
from typing import Any, Self

from collective.core.tasks import Tasks

STRAIGHT_REQUESTS = 16  # taken in a row before others get the event loop
NEXT_REQUEST_SECONDS = 0.0001  # the event loop stands still for no longer at a time
MOST_IN_VAIN = 3  # empty polls in a row: without a spare processor, the program cannot run while the worker polls
ASLEEP_AFTER_THAT = 8  # requests after which the worker does not poll then


class Nursery(Tasks):
    """The workers, as pyfuse3 starts and awaits them. Its own class keeps those that ended until the first does."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        while self:
            await self.ended()

    def start_soon(self, work: Callable[..., Coroutine[Any, Any, None]], *arguments: object, name: str) -> None:
        async def run() -> None:
            while True:
                with suppress(BlockingIOError):
                    return await work(*arguments)

        self.start(run()).name = name  # type: ignore[attr-defined]  # as trio's tasks have


class DeviceWatch:
    """Where idle workers wait, all for the same file descriptor; `close` raises `closed_error` in them. `is_busy` says
    that the event loop has other things to do: requests that wait, bytes that arrive."""

    def __init__(self, closed_error: type[Exception], is_busy: Callable[[], bool]) -> None:
        self._closed_error = closed_error
        self._is_busy = is_busy
        self._loop = asyncio.get_running_loop()
        self._idle: list[asyncio.Future[None]] = []
        self._descriptor = -1
        self._poll = select.poll()
        self._straight = 0
        self._in_vain = 0  # busy polls in a row that met no request
        self._asleep = 0  # so many more are left out
        self._closed = False
        self.is_watching = False
        """Whether the event loop looks at the descriptor."""

    async def wait_readable(self, descriptor: int) -> None:
        """Return when the descriptor is readable now. Raises: the closed error, also once the kernel has unmounted."""
        if self._descriptor < 0:
            self._descriptor = descriptor
            os.set_blocking(descriptor, False)
            self._poll.register(descriptor, select.POLLIN)
        while not self._closed:
            events = self._straight < STRAIGHT_REQUESTS and (self._poll.poll(0) or self._poll_busily())
            if not events:
                await self._next_wake_up()
                self._straight = 0
            elif events[0][1] == select.POLLIN:
                self._straight += 1
                return
            else:
                self.close()
        raise self._closed_error

    def close(self, descriptor: int = -1) -> None:
        """End all waits, before the descriptor is closed. May be repeated."""
        self._closed = True
        while self._idle or self.is_watching:
            self._wake_one()

    def _poll_busily(self) -> list[tuple[int, int]]:
        """The events of the next moment, if a request was just answered and nothing else is to be done."""
        if not self._straight or self._is_busy():
            return []
        if self._asleep:
            self._asleep -= 1
            return []
        until = monotonic() + NEXT_REQUEST_SECONDS
        while monotonic() < until:
            if events := self._poll.poll(0):
                self._in_vain = 0
                return events
        self._in_vain += 1
        if self._in_vain >= MOST_IN_VAIN:
            self._asleep = ASLEEP_AFTER_THAT
        return []

    def _next_wake_up(self) -> asyncio.Future[None]:
        if not self.is_watching:
            self.is_watching = True
            self._loop.add_reader(self._descriptor, self._wake_one)
        self._idle.append(self._loop.create_future())
        return self._idle[-1]

    def _wake_one(self) -> None:
        while self._idle:
            worker = self._idle.pop()
            if not worker.cancelled():
                worker.set_result(None)
                return
        self.is_watching = False  # else this is called again and again until a worker is idle
        self._loop.remove_reader(self._descriptor)
