"""Fixtures of the mount's tests: a library in memory, and real mounts of it."""

import asyncio
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).parent))  # memory_library, shared by these tests and their child processes

from memory_library import MemoryNames, MemorySources
from replay_world import World, world_in_memory
from served_mount import serving

from collective.core.observe import Observer
from collective.core.sizes import MIB
from collective.mount.library_interface import Library, Sources
from collective.mount.settings import MountSettings

Mounted = Callable[..., AbstractAsyncContextManager[Path]]


class RecordingObserver(Observer):
    """Keeps every event, so that a test can ask what was told."""

    def __init__(self) -> None:
        self.events: list[tuple[str, dict[str, object]]] = []

    def event(self, name: str, severity: str, **fields: object) -> None:
        self.events.append((name, fields))

    def named(self, name: str) -> list[dict[str, object]]:
        return [fields for event, fields in self.events if event == name]


@pytest.fixture
def names() -> MemoryNames:
    return MemoryNames()


@pytest.fixture
async def sources(names: MemoryNames) -> MemorySources:
    return MemorySources(names)


@pytest.fixture
def observer() -> RecordingObserver:
    return RecordingObserver()


@pytest.fixture
async def media(need_fuse: None, tmp_path: Path) -> AsyncIterator[Path]:
    """The DataStore /media of a fresh home, mounted."""
    async with serving(tmp_path, "--uvloop"):
        yield tmp_path / "mount" / "media"


@pytest.fixture
def mounted(
    need_fuse: None, tmp_path: Path, names: MemoryNames, sources: MemorySources, observer: RecordingObserver
) -> Mounted:
    """`async with mounted(**settings) as directory`: the library, mounted; touch it from threads or children only."""
    from collective.mount.kernel.session import run_mount

    @asynccontextmanager
    async def mount(changes: AsyncIterator[object] | None = None, **settings: object) -> AsyncIterator[Path]:
        directory = tmp_path / "library"
        directory.mkdir(exist_ok=True)
        chosen = MountSettings(directory, **{"cache_size_bytes": 32 * MIB, **settings})  # type: ignore[arg-type]
        ready = asyncio.Event()
        running = asyncio.create_task(
            run_mount(Library(names, Sources(sources.open), changes), chosen, observer, on_ready=ready.set)
        )
        waiting = asyncio.create_task(ready.wait())
        await asyncio.wait({running, waiting}, return_when=asyncio.FIRST_COMPLETED)
        waiting.cancel()
        if running.done():
            running.result()
        try:
            yield directory
        finally:
            running.cancel()
            with suppress(asyncio.CancelledError):
                await running

    return mount


@pytest.fixture
def world() -> Iterator[World]:
    """A home, for the replays of its mounts."""
    with world_in_memory() as made:
        yield made
