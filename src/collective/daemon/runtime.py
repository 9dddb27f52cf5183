"""What every long-lived process sets up first: clock, log, memory settings, event loop, signals."""

import asyncio
import contextlib
import ctypes
import gc
import importlib
import json
import logging
import os
import resource
import signal
import sys
import threading
import time
from asyncio.subprocess import DEVNULL, PIPE
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from pathlib import Path
from typing import IO, Any

from collective.core.disk_threads import started_pool
from collective.core.errors import CollectiveError
from collective.core.observe import Field, Observer, Severity
from collective.core.printable import printable
from collective.daemon.log_files import TIME_FORMAT, LogFile, LogLine
from collective.daemon.service_manager import feed_watchdog, notify_service_manager
from collective.daemon.write_behind import LOG_WRITES, queue_stderr
from collective.net.event_loop import EventLoop

RUN_MODULE = (sys.executable, "-P", "-m")  # -P: import nothing from the working directory
PROGRAM = (*RUN_MODULE, "collective.cli.main")
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD = -1, -3
_PR_SET_PDEATHSIG = 1
STOP_SECONDS = 50.0  # longer than a disk spins up, shorter than deploy/compose.yaml and systemd wait
CHILD_STOP_SECONDS = 9.0  # a second later its coordinator kills it
SIGNAL_GRACE_SECONDS = 20.0  # a coordinator waits less for its mounts
_GC_YOUNG_OBJECTS, _GC_YOUNG_ROUNDS, _GC_MIDDLE_ROUNDS = 100_000, 10, 10  # some 20 MB of garbage in cycles at most


class SystemClock:
    """The machine's clocks."""

    def wall(self) -> float:
        return time.time()

    def monotonic(self) -> float:
        return time.monotonic()


class LogObserver(Observer):
    """Writes each event as one JSON line: time, event, fields, severity. `kept`: a log file that gets the lines too.

    With such a file, a terminal shows only warnings and errors, as plain text.
    """

    def __init__(self, stream: IO[str], *, debug: bool = False, kept: Path | None = None) -> None:
        self._stream = stream
        self._kept = LogFile(kept, stream) if kept is not None else None
        self._quiet = not debug
        self._for_people = self._quiet and self._kept is not None and stream.isatty()

    def event(self, name: str, severity: Severity, **fields: Field) -> None:
        if self._quiet and severity == "debug":
            return
        text = _event_line(name, severity, fields)
        LOG_WRITES.write(lambda: self._write(text, name, severity, fields))

    def _write(self, text: str, name: str, severity: Severity, fields: dict[str, Field]) -> None:
        if self._kept is not None:
            self._kept.write(text)
        with contextlib.suppress(OSError):  # a full disk loses lines and nothing else
            if not self._for_people:
                print(f"{text}\n", end="", file=self._stream, flush=True)  # one write: threads and children share it
            elif severity in ("warning", "error"):
                print(f"{severity}: {printable(LogLine('', '', name, fields).text)}", file=self._stream, flush=True)


@contextlib.contextmanager
def logging_failure(home: Path, process: str) -> Iterator[None]:
    """Queue what a long-lived process writes to stderr, and log the error that ends it: the command prints that to
    stderr, which `collective logs` may not see."""
    queue_stderr()
    with contextlib.suppress(ImportError):  # `traceback` loads it at its first use, which fails without a descriptor
        importlib.import_module("_colorize")
    try:
        yield
    except Exception as error:
        if os.path.isdir(home / "identity"):
            why = {"reason": f"{type(error).__name__}: {error}"}
            if isinstance(error, CollectiveError):
                why = {"reason": error.message, "hint": error.hint}
            LogFile(home / f"{process}.log", sys.stderr).write(_event_line("process.failed", "error", why))
        raise


def _event_line(name: str, severity: Severity, fields: Mapping[str, Field]) -> str:
    now = time.strftime(TIME_FORMAT, time.gmtime())
    return json.dumps({"time": now, "event": name, **fields, "severity": severity}, default=str)


class WriterThread:
    """The one thread on which the catalogue is changed; changes run in the order they were asked for."""

    def __init__(self) -> None:
        self._thread = started_pool(1, "catalog")

    async def __call__[Result](self, change: Callable[[], Result]) -> Result:
        return await asyncio.get_running_loop().run_in_executor(self._thread, change)

    def close(self) -> None:
        self._thread.shutdown(wait=True)


def raise_memory_thresholds() -> None:
    """Keep freed multi-megabyte buffers in the process: fresh ones cost more in page faults than AES and BLAKE3
    together (0.8 GB/s against 12-17 GB/s copied). Has an effect with glibc only.
    """
    libc = ctypes.CDLL(None)
    if hasattr(libc, "mallopt"):
        libc.mallopt(_M_MMAP_THRESHOLD, 64 << 20)
        libc.mallopt(_M_TRIM_THRESHOLD, 128 << 20)


def die_with_parent(parent: int) -> None:
    """Have the kernel end this process when `parent` ends, and end now if that happened already."""
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGTERM)
    if os.getppid() != parent:
        raise SystemExit(0)


def use_all_descriptors() -> None:
    """Let this process open as many files and connections as the system allows it, not just the 1,024 that shells and
    systemd begin with: gRPC ends a process that runs out of them. Source: getrlimit(2).
    """
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    with contextlib.suppress(OSError, ValueError):  # some containers refuse
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))


def run[Result](main: Coroutine[object, object, Result]) -> Result:
    """Run a process's main coroutine on uvloop."""
    use_all_descriptors()
    raise_memory_thresholds()
    gc.freeze()  # modules and message types live for ever; walking them again and again took 4 % of a busy mount
    gc.set_threshold(_GC_YOUNG_OBJECTS, _GC_YOUNG_ROUNDS, _GC_MIDDLE_ROUNDS)
    logging.getLogger("asyncio").addFilter(_is_worth_logging)
    try:
        with asyncio.Runner(loop_factory=EventLoop) as runner:
            runner.get_loop().set_exception_handler(_report_unhandled)
            return runner.run(main)
    except BaseExceptionGroup as group:
        raise first_error(group) from group


def _is_worth_logging(record: logging.LogRecord) -> bool:
    """uvloop warns at each write between losing a connection and reporting that: up to 128 times for one chunk."""
    return record.msg != "SSL connection is closed"


def _report_unhandled(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """uvloop leaves a failed future behind when a dial is cancelled as its TLS handshake begins; that is no fault."""
    is_reset = isinstance(context.get("exception"), ConnectionResetError)
    if not is_reset or type(context.get("future")) is not asyncio.Future:
        loop.default_exception_handler(context)


async def output_of(module: str, arguments: Sequence[str], given: bytes, timeout_seconds: float) -> bytes:
    """What a module prints when it runs in a process of its own, `given` on its stdin. The process does not outlive
    the call. Raises: TimeoutError, OSError (it cannot be started)."""
    process = await asyncio.create_subprocess_exec(
        *RUN_MODULE, module, *arguments, stdin=PIPE, stdout=PIPE, stderr=DEVNULL
    )
    try:
        async with asyncio.timeout(timeout_seconds):
            return (await process.communicate(given))[0]
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()


def first_error(error: BaseException) -> BaseException:
    """What a person should read of a group of failures: the first that is one of our kinds, else the first."""
    while isinstance(error, BaseExceptionGroup):
        error = (error.subgroup(CollectiveError) or error).exceptions[0]
    return error


@contextlib.contextmanager
def until_stopped(delay_seconds: float = 0.0) -> Iterator[asyncio.Event]:
    """An event that SIGTERM, SIGINT and SIGHUP (except under `nohup`) set after the delay, while the context lasts."""
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    signals = [signal.SIGTERM, signal.SIGINT]
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
        signals.append(signal.SIGHUP)

    def stopping() -> None:
        notify_service_manager("STOPPING=1")
        loop.call_later(delay_seconds, stop.set)

    notify_service_manager("", "starting")
    for number in signals:
        loop.add_signal_handler(number, stopping)
    watchdog = loop.create_task(feed_watchdog())
    try:
        yield stop
    finally:
        watchdog.cancel()
        for number in signals:
            loop.remove_signal_handler(number)


@contextlib.contextmanager
def until_parent_stops() -> Iterator[asyncio.Event]:
    """An event for a child of the coordinator: it is set when the parent closes the child's stdin, or dies.

    Ctrl-C and service managers signal all processes of a home at once, while the coordinator still needs this one to
    store what its mounts flush. So a signal alone counts only after `SIGNAL_GRACE_SECONDS`.
    """
    loop, stdin = asyncio.get_running_loop(), sys.stdin.fileno()
    with until_stopped(SIGNAL_GRACE_SECONDS) as stop:

        def read_stdin() -> None:
            if not os.read(stdin, 1024):
                loop.remove_reader(stdin)
                stop.set()

        loop.add_reader(stdin, read_stdin)
        try:
            yield stop
        finally:
            loop.remove_reader(stdin)


def exit_within(seconds: float, observer: Observer, *locks: Path) -> None:
    """End a process that is stopping after so long, as a crash would, with exit code 1.

    The kernel keeps a process and its descriptors while one of its threads waits for a hung disk. So its sockets and
    `locks` (files or folders) are released first, and another process can take its place.
    """

    def leave() -> None:
        try:
            observer.error("process.stop_forced", reason=f"it did not stop within {seconds:.0f} s; a disk may hang")
            null, locked = os.open(os.devnull, os.O_RDWR), {os.path.realpath(lock) for lock in locks}
            for link in Path("/proc/self/fd").iterdir():
                with contextlib.suppress(OSError):
                    if (target := os.readlink(link)).startswith("socket:") or target in locked:
                        os.dup2(null, int(link.name))  # not closed: other threads still use the number
        finally:
            os._exit(1)

    timer = threading.Timer(seconds, leave)
    timer.daemon = True
    with contextlib.suppress(RuntimeError):  # at the thread limit: an orderly stop matters more than its deadline
        timer.start()


def ready(line: str) -> None:
    """Report readiness on stdout and to the service manager. On a terminal, also say how to stop the process."""
    text = f"{printable(line)}\n"
    if sys.stdout.isatty():
        text += "Leave it running. Ctrl-C stops it, and nothing that was stored is lost.\n"
        text += "What goes wrong is said here; `collective logs` shows everything.\n"

    def write() -> None:
        with contextlib.suppress(OSError):  # a full disk; past Python's buffer, whose flush would fail the exit
            os.write(sys.stdout.fileno(), text.encode(sys.stdout.encoding, "replace"))

    try:
        threading.Thread(target=write, daemon=True).start()  # a pipe or terminal may block for ever
    except RuntimeError:  # at the machine's thread limit
        write()
    notify_service_manager("READY=1", line)
