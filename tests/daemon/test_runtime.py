"""What a long-lived process sets up."""

import fcntl
import os
import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = """
import resource
from collective.daemon.runtime import run

resource.setrlimit(resource.RLIMIT_NOFILE, (64, 100))

async def main():
    return [open("/dev/null") for _ in range(80)]

print(len(run(main())))
"""


def test_a_process_opens_as_many_files_as_the_system_allows() -> None:
    """Shells and systemd begin with far fewer."""
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=30, check=True)
    assert done.stdout == "80\n"


HUNG_UP = """
import asyncio, signal
from collective.daemon.runtime import run, until_stopped

async def main():
    later = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, later.set)
    with until_stopped() as stop:
        signal.raise_signal(signal.SIGHUP)
        signal.raise_signal(signal.SIGUSR1)
        await later.wait()
        return stop.is_set()

print(run(main()))
"""


@pytest.mark.parametrize(("prefix", "stops"), [(["env", "--default-signal=HUP"], True), (["nohup"], False)])
def test_a_closed_terminal_stops_a_process_except_under_nohup(prefix: list[str], stops: bool) -> None:
    command = [*prefix, sys.executable, "-c", HUNG_UP]
    assert subprocess.run(command, capture_output=True, text=True, timeout=30, check=True).stdout == f"{stops}\n"


CANCELLED_DIALS = """
import asyncio, gc, socket, ssl, uvloop
from collective.daemon.runtime import run

async def main():
    loop, context = asyncio.get_running_loop(), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    for turns in range(1, 8):
        ours, theirs = socket.socketpair()
        theirs.shutdown(socket.SHUT_WR)
        dial = loop.create_task(loop.create_connection(asyncio.Protocol, sock=ours, ssl=context, server_hostname="a"))
        for _ in range(turns):
            await asyncio.sleep(0)
        dial.cancel()
        await asyncio.gather(dial, return_exceptions=True)
    protocol = uvloop.loop.SSLProtocol(loop, asyncio.Protocol(), context, None)
    transport = protocol._get_app_transport()
    protocol.connection_lost(None)
    for _ in range(10):
        transport.write(b"late")
    loop.create_future().set_exception(ValueError("a real fault"))
    gc.collect()

run(main())
"""


def test_dials_that_lost_the_race_and_writes_to_a_lost_connection_print_nothing() -> None:
    command = [sys.executable, "-c", CANCELLED_DIALS]
    done = subprocess.run(command, capture_output=True, text=True, timeout=30, check=True)
    assert "a real fault" in done.stderr
    assert "ConnectionResetError" not in done.stderr
    assert "SSL" not in done.stderr


AT_THE_THREAD_LIMIT = """
import asyncio, threading
from unittest.mock import Mock
from collective.core.disk_threads import ElasticPool, unless_hung
from collective.daemon.runtime import WriterThread, exit_within, run

async def main():
    asyncio.get_running_loop().set_default_executor(ElasticPool())
    write = WriterThread()
    threading.Thread.start = Mock(side_effect=RuntimeError("can't start new thread"))
    exit_within(30, Mock())
    unless_hung(Mock(), int)
    return await asyncio.gather(write(int), *(asyncio.to_thread(abs, -number) for number in (1, 2, 3)))

print(run(main()))
"""


def test_a_process_works_and_stops_at_the_thread_limit() -> None:
    command = [sys.executable, "-c", AT_THE_THREAD_LIMIT]
    assert subprocess.run(command, capture_output=True, text=True, timeout=30, check=True).stdout == "[0, 1, 2, 3]\n"


LOGGING = """
import logging, pathlib, sys
from collective.daemon.runtime import LogObserver, logging_failure

with logging_failure(home := pathlib.Path(sys.argv[1]), "node"):
    LogObserver(sys.stderr, kept=home / "node.log").info("node.started")
    logging.error("as asyncio does in the event loop")
"""


@pytest.mark.long
def test_a_full_pipe_at_stderr_holds_up_neither_work_nor_log_nor_exit(tmp_path: Path) -> None:
    reading, writing = os.pipe()
    with open(reading, "rb"), open(writing, "wb", buffering=0) as pipe:
        pipe.write(bytes(fcntl.fcntl(pipe, fcntl.F_GETPIPE_SZ)))
        subprocess.run([sys.executable, "-c", LOGGING, tmp_path], stderr=pipe, timeout=20, check=True)
    assert "node.started" in (tmp_path / "node.log").read_text()
