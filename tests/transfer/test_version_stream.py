"""How much of one file `get` and `warm` ask for at once."""

import asyncio
import io
import os
from pathlib import Path
from types import SimpleNamespace

import pytest
from simulation.loop import VirtualLoop

from collective.core.layout import VersionLayout
from collective.core.sizes import MIB
from collective.transfer.version_stream import write_version


@pytest.mark.parametrize(("ahead_bytes", "mbit", "runs"), [(MIB, 3, 1), (MIB, 50, 8), (1 << 30, 3, 8)])
def test_no_more_is_asked_for_than_the_line_carries(ahead_bytes: int, mbit: int, runs: int) -> None:
    """At 3 Mbit/s, other reads would wait 22 s behind 8 MiB. A near home that is slow has a busy disk."""
    running, line = [0], asyncio.Lock()

    async def fill(*run: object) -> None:
        running.append(running[-1] + 1)
        async with line:
            await asyncio.sleep(8 / mbit)
        running.append(running[-1] - 1)

    source = SimpleNamespace(layout=VersionLayout(10 * MIB, 8 * MIB), ahead_bytes=ahead_bytes, fill=fill)
    with io.FileIO(os.devnull, "w") as nowhere, asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(write_version(source, nowhere.fileno()))
    assert max(running) == runs


async def test_known_holes_are_not_read(tmp_path: Path) -> None:
    """The other chunks land at their places, also behind those of an earlier attempt."""
    data, read, done = {1: b"a", 2: b"b", 900: b"c"}, list[int](), list[int]()

    async def fill(index: int, first: int, count: int, out: memoryview) -> None:
        read.append(index)
        out[:] = data.get(index, b"\0") * len(out)

    source = SimpleNamespace(
        layout=VersionLayout(1000 * MIB + 1, MIB),
        ahead_bytes=8 * MIB,
        fill=fill,
        is_known_hole=lambda at: at not in data,
    )
    with (tmp_path / "image").open("w+b", buffering=0) as file:
        file.seek(2 * MIB)
        await write_version(source, file.fileno(), 2 * MIB, done.append, sparse=True)
        edges = [os.pread(file.fileno(), 2, at * MIB - 1) for at in (2, 3, 900, 901)]
    assert edges == [b"\0b", b"b\0", b"\0c", b"c"]
    assert (read, done[-1]) == ([2, 900], 1000 * MIB + 1)
