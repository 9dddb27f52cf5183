"""gRPC's threads in a process with a server may sleep long, but not while others wait for them."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from support.poor_machine import unavailable

SERVE_AND_STOP = """
import asyncio
import os

import grpc.aio

from collective.net.rpc.quiet_threads import settle_clock


async def main():
    await settle_clock()
    os.path.exists("/settled")
    for _ in range(4):
        server = grpc.aio.server()
        await server.start()
        await server.stop(0)


asyncio.run(main())
"""


def test_the_clock_is_measured_before_threads_sleep_long(tmp_path: Path) -> None:
    """That takes several sleeps, and threads that need the clock wait meanwhile. It begins with a look at a file."""
    if shutil.which("strace") is None:
        unavailable("strace is not installed")
    trace = tmp_path / "trace"
    traced = ["strace", "-f", "-o", str(trace), "--trace=%file", sys.executable, "-c", SERVE_AND_STOP]
    subprocess.run(traced, timeout=60, stderr=subprocess.DEVNULL, check=True)
    before, _, after = trace.read_text().partition('"/settled"')
    assert "tsc_freq_khz" in before
    assert after
    assert "tsc_freq_khz" not in after


AT_THE_THREAD_LIMIT = """
import asyncio, os, resource
from collective.net.rpc.calls import LocalChannel
from collective.net.rpc.quiet_threads import settle_clock

async def main():
    if os.geteuid() == 0:  # root has no limit
        os.setuid(65534)
    resource.setrlimit(resource.RLIMIT_NPROC, (1, 1))
    await {}

asyncio.run(main())
"""


@pytest.mark.long
@pytest.mark.parametrize("first_use", ["LocalChannel('/dev/null').ready(1)", "settle_clock()"])
def test_at_the_thread_limit_grpc_is_not_started(first_use: str) -> None:
    """It would end the process with SIGSEGV or SIGABRT; commands explain the exception."""
    command = [sys.executable, "-c", AT_THE_THREAD_LIMIT.format(first_use)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
    assert done.returncode == 1
    assert "can't start new thread" in done.stderr
