"""A home in memory, mounted for writing by a child process (serve_home), and ways to use it as programs do.

System calls are made in threads and children of the test: its own event loop may serve a mount.
"""

import asyncio
import os
import signal
import subprocess
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path

import pytest
from support import fork_server

from collective.mount.kernel.mount_point import clean_stale

__all__ = ["Server", "away", "errno_of", "run", "serving"]


class Server:
    """The child that keeps a home, and whoever serves its mount just now."""

    def __init__(self, child: fork_server.Command) -> None:
        self._child = child
        self._serving = 0

    async def ready(self) -> None:
        assert self._child.stdout is not None
        async with asyncio.timeout(60):
            said, pid = (await away(self._child.stdout.readline)).split()
            assert said == "serving"
            self._serving = int(pid)
            assert await away(self._child.stdout.readline) == "ready\n"

    async def kill(self) -> None:
        """kill -9 of whoever serves; returns when the next one does."""
        os.kill(self._serving, signal.SIGKILL)
        await self.ready()

    @contextmanager
    def frozen(self) -> Iterator[None]:
        """It answers no request inside the block."""
        os.kill(self._serving, signal.SIGSTOP)
        try:
            yield
        finally:
            os.kill(self._serving, signal.SIGCONT)

    async def stop(self) -> None:
        """Unmounted, cleanly."""
        self._child.terminate()
        assert await away(self._child.wait, 60) == 0

    def end(self) -> None:
        for pid in (self._child.pid, self._serving):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)


@asynccontextmanager
async def serving(folder: Path, *words: str) -> AsyncIterator[Server]:
    """A home, mounted until the end of the block."""
    child = fork_server.start([str(folder), *words], stderr=2, program=Path(__file__).with_name("serve_home.py"))
    server = Server(child)
    try:
        await server.ready()
        yield server
        await server.stop()
    finally:
        if child.returncode is None:
            server.end()
            child.wait(10)
        assert child.stdout is not None
        child.stdout.close()
        clean_stale(folder / "mount")


async def away[T](call: Callable[..., T], *args: object) -> T:
    async with asyncio.timeout(100):
        return await asyncio.to_thread(call, *args)


async def errno_of(call: Callable[..., object], *args: object) -> int:
    with pytest.raises(OSError) as caught:  # noqa: PT011
        await away(call, *args)
    assert caught.value.errno is not None
    return caught.value.errno


async def run(*command: object, cwd: Path | None = None) -> str:
    """A program's output; fails with what it said."""

    def call() -> str:
        done = subprocess.run(
            [str(word) for word in command], cwd=cwd, capture_output=True, text=True, timeout=90, check=False
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    return await away(call)
