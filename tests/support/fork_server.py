"""Starts commands without loading Python's modules each time: a process that has them forks one process a command.

    code, out, err = run(["--home", "/tmp/alice", "status"], timeout=10)
    coordinator = start(["--home", "/tmp/alice", "coordinator"], stderr=log.fileno())

Each is a process of its own with the arguments, environment, working directory and streams of a fresh one, as
`python -m collective.cli.main` would be. What a start itself must show, a fresh interpreter shows.

For variables that a process reads only when it starts, another library or release, there is another such server.
"""

import atexit
import contextlib
import functools
import os
import select
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TextIO

from support import forked_process

READ_AT_START = ("LD_PRELOAD=", "PYTHONPATH=", "OPENSSL_")


@dataclass(frozen=True)
class Place:
    """Where a command runs. `network`: the file of its network namespace, "" for this one. `variables`: of its
    environment, `NAME=VALUE`, beside those of this process."""

    network: str = ""
    variables: tuple[str, ...] = ()


HERE = Place()


class Command:
    """A process that the server forked, with the methods of `subprocess.Popen` that tests use."""

    def __init__(self, server: Server, pid: int) -> None:
        self.pid = pid
        self.stdout: TextIO | None = None
        self.returncode: int | None = None
        self._server = server
        self._ended = forked_process.pidfd_open(pid)  # it is there until the server is asked how it ended

    def wait(self, timeout: float | None = None) -> int:
        """The exit code, -N after signal N. Raises: subprocess.TimeoutExpired."""
        if self.returncode is None:
            ended = select.poll()
            ended.register(self._ended, select.POLLIN)
            if not ended.poll(None if timeout is None else timeout * 1000):
                raise subprocess.TimeoutExpired(f"process {self.pid}", timeout or 0.0)
            self.returncode = self._server.ask({"ended": self.pid})
            os.close(self._ended)
        return self.returncode

    def poll(self) -> int | None:
        with contextlib.suppress(subprocess.TimeoutExpired):
            return self.wait(0)
        return None

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, number)


class Server:
    """The process that forks, and the line to it."""

    def __init__(self, *variables: str) -> None:
        self._lock = threading.Lock()  # tests run commands at the same time
        self._line, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs:
            self._process = subprocess.Popen(
                [sys.executable, "-P", forked_process.__file__, str(theirs.fileno()), forked_process.ROOM],
                pass_fds=[theirs.fileno()],
                env=_environment(variables),
            )
        atexit.register(self._close)

    def ask(self, question: dict[str, object], descriptors: Sequence[int] = ()) -> int:
        with self._lock:
            return forked_process.ask(self._line, question, descriptors)

    def _close(self) -> None:
        self._line.close()
        self._process.wait(10)


_server = functools.cache(Server)


def _environment(variables: Sequence[str]) -> dict[str, str]:
    return dict(os.environ) | dict(variable.split("=", 1) for variable in variables)


def start(arguments: Sequence[str], *, stderr: int, place: Place = HERE, program: Path | None = None) -> Command:
    """A command in a session of its own, its stdout a pipe. `program`: a script of the tests, in place of a command."""
    reading, writing = os.pipe()
    command = _start(arguments, writing, stderr, place, own_session=True, program=str(program or ""))
    os.close(writing)
    command.stdout = os.fdopen(reading)
    return command


def _start(
    arguments: Sequence[str], stdout: int, stderr: int, place: Place, *, own_session: bool, program: str = ""
) -> Command:
    question = {
        "arguments": list(arguments),
        "environment": _environment(place.variables),
        "directory": os.getcwd(),
        "own_session": own_session,
        "network": place.network,
        "program": program,
    }
    server = _server(*(variable for variable in place.variables if variable.startswith(READ_AT_START)))
    return Command(server, server.ask(question, (0, stdout, stderr)))


def run(arguments: Sequence[str], *, timeout: float, place: Place = HERE) -> tuple[int, str, str]:
    """Exit code and what it wrote on stdout and stderr. Raises: subprocess.TimeoutExpired, after killing it."""
    pipes = [os.pipe(), os.pipe()]
    command = _start(arguments, pipes[0][1], pipes[1][1], place, own_session=False)
    written = {reading: bytearray() for reading, _ in pipes}
    waiting = select.poll()
    for reading, writing in pipes:
        os.close(writing)
        waiting.register(reading, select.POLLIN)
    deadline = time.monotonic() + timeout
    try:
        unfinished = len(pipes)
        while unfinished:
            ready = waiting.poll(max(0.0, deadline - time.monotonic()) * 1000)
            if not ready:
                raise subprocess.TimeoutExpired(list(arguments), timeout)
            for reading, _ in ready:
                if data := os.read(reading, 1 << 16):
                    written[reading] += data
                else:
                    waiting.unregister(reading)
                    unfinished -= 1
        code = command.wait(max(0.0, deadline - time.monotonic()))
    except BaseException:
        command.kill()
        command.wait()
        raise
    finally:
        for reading in written:
            os.close(reading)
    out, err = (text.decode().replace("\r\n", "\n") for text in written.values())
    return code, out, err


def is_command(pid: str) -> bool:
    """False for the process that forks a coordinator's children."""
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        return Path(f"/proc/{pid}/comm").read_text().strip() != forked_process.FORKER
    return False
