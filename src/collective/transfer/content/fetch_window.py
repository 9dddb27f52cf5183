"""Fetches several files at once, so that their round trips overlap.

The window is what the line carries in a second, measured during the fetch that ended last. So files go one at a time at
first, while holders are away, and over a thin line, where a fixed number of calls would run into their timeouts.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable

from collective.core.clock import Clock
from collective.core.sizes import KIB, MIB
from collective.core.tasks import end_all

WINDOW_SECONDS = 1.0  # a third of the timeout for a ticket, which waits behind these bytes
LEAST_BYTES = 64 * KIB  # once bytes come: a slow disk or a long round trip looks like a thin line; 1 s at 0.5 Mbit/s
MOST_FILES = 32  # half of the calls that a connection takes
MOST_BYTES = 8 * MIB  # the file that begins last may exceed it; its fetch keeps up to 8 MiB more in memory
FILM_BYTES = 16 * MIB  # such files go one after the other, whatever `least_files` is: a disk would seek between them


async def fetch_each[File](
    files: Iterable[tuple[File, int]],
    fetch: Callable[[File], Awaitable[None]],
    received_bytes: Callable[[], int],
    clock: Clock,
    *,
    least_files: int = 1,
) -> None:
    """Fetch each (file, size in bytes), taking the next only when it can begin. `received_bytes` counts what came from
    other homes so far. `least_files` run at once however little comes, for fetches that also wait for a disk.

    Raises: what a fetch raises, after the others are cancelled.
    """
    running: dict[asyncio.Task[None], int] = {}  # with the file's size
    window_bytes = 0.0

    async def measure(file: File) -> None:
        nonlocal window_bytes
        began, before = clock.monotonic(), received_bytes()
        await fetch(file)
        bytes_per_second = (received_bytes() - before) / max(clock.monotonic() - began, 1e-6)
        window_bytes = min(max(bytes_per_second * WINDOW_SECONDS, LEAST_BYTES), MOST_BYTES) if bytes_per_second else 0

    def is_full() -> bool:
        limit_bytes = FILM_BYTES if len(running) < least_files else window_bytes
        return len(running) >= MOST_FILES or sum(running.values()) >= limit_bytes

    try:
        for file, size_bytes in files:
            running[asyncio.create_task(measure(file))] = size_bytes
            while is_full():
                done, _ = await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
                for task in done:
                    del running[task]
                    task.result()
        await asyncio.gather(*running)
    finally:
        await end_all([*running])
