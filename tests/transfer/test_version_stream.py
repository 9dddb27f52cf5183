"""How much of one file `get` and `warm` ask for at once."""

import asyncio
import io
import os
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
