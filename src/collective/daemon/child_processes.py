"""The coordinator's child processes, which end with their parent: its own node, and recovery processes of mounts that
ended."""

import asyncio
import contextlib
import os
from asyncio.subprocess import DEVNULL, PIPE
from collections.abc import Sequence
from pathlib import Path

from collective.core.backoff import Backoff
from collective.core.clock import Clock
from collective.core.disk_errors import THREADS_HINT
from collective.core.file_lookup import exists
from collective.core.full_seconds import up_to
from collective.core.observe import Observer
from collective.core.processes import continue_line, is_suspended
from collective.daemon.log_files import last_error, open_log_file, rotate_log
from collective.daemon.runtime import CHILD_STOP_SECONDS, PROGRAM
from collective.transfer.writes.lease_service import LeaseService

STEADY_SECONDS = 10.0  # the backoff is reset after a child has run this long
QUICK_RESTARTS, SLOW_RESTART_SECONDS = 15, 30.0  # a disk may be missing for weeks, and a start is expensive
RECOVERY_SECONDS = 5.0  # a recovery process has usually begun by then
POLL_SECONDS = 4.0  # between two checks of the journals of mounts that were never connected …
OPEN_POLL_SECONDS = 0.05  # … and of all journals while a user may be waiting for the changes in one


class NodeChild:
    """Keeps one node process running until cancelled, then stops it."""

    def __init__(self, arguments: Sequence[str], log_path: Path, clock: Clock, observer: Observer) -> None:
        self._arguments = [*arguments, "--parent", str(os.getpid())]
        self._log_path = log_path
        self._clock = clock
        self._observer = observer
        self.pid: int | None = None
        self._began = 0.0
        self._last_error = ("", "")

    @property
    def error(self) -> tuple[str, str]:
        """Why it does not work, and the remedy: it is suspended, or what it said when it ended last."""
        if self.pid is not None and is_suspended(self.pid):
            return "its process is suspended", f"continue it: {continue_line(self.pid)}"
        if self.pid is not None and self._clock.monotonic() - self._began > STEADY_SECONDS:
            return "", ""
        return self._last_error

    async def run(self) -> None:
        """Restart the node with pauses that double while it keeps ending soon. Ends only by cancellation."""
        pause, failures = Backoff(0.5, 5.0), 0  # readers and writers of this home wait for it
        while True:
            self._began = self._clock.monotonic()
            try:
                was_killed = await self._run_one() < 0
                failures = 0 if was_killed else failures + 1
            except OSError as error:  # no memory, no descriptors
                hint = THREADS_HINT if isinstance(error, BlockingIOError) else ""
                self._last_error = f"its process cannot be started: {error}", hint
                self._observer.error("node.not_started", reason=str(error))
            if self._clock.monotonic() - self._began > STEADY_SECONDS:
                pause.reset()
                failures = 0
            await asyncio.sleep(pause.next() if failures <= QUICK_RESTARTS else SLOW_RESTART_SECONDS)

    async def _run_one(self) -> int:
        """Its exit code."""
        since = self._log_path.stat().st_size if exists(self._log_path) else 0
        # its stdout has only the line `ready`, without a time; the event `node.ready` says the same
        process = await start_process(self._arguments, self._log_path, stdin=PIPE, stdout=DEVNULL)
        self.pid = process.pid
        self._observer.info("node.started", pid=process.pid)
        code = await _exit_code(process)
        self.pid = None
        self._last_error = reason, hint = last_error(self._log_path, since)
        why = {"reason": reason, "hint": hint} if reason else {"log": str(self._log_path)}
        self._observer.warning("node.ended", exit_code=code, **why)
        return code


async def keep_recovering_journals(home: Path, leases: LeaseService, clock: Clock, observer: Observer) -> None:
    """Poll the journals of this home's mounts, and start a recovery process while one is orphaned. Never more processes
    than journals: on a slow machine they would delay each other. Ends only by cancellation."""
    running: set[asyncio.Task[None]] = set()
    not_before, pause = 0.0, Backoff(0.5, SLOW_RESTART_SECONDS)
    async with asyncio.TaskGroup() as group:
        while True:
            leases.look()
            if not leases.orphaned_journals.orphaned:
                not_before = 0.0
            elif len(running) < leases.orphaned_journals.count and (now := clock.monotonic()) >= max(
                not_before, pause.until
            ):
                not_before = now + RECOVERY_SECONDS
                running.add(task := group.create_task(_run_recovery(home, pause, clock, observer)))
                task.add_done_callback(running.discard)
            if leases.orphaned_journals.open:
                await asyncio.sleep(OPEN_POLL_SECONDS)
            else:
                await leases.until_journal_open(up_to(POLL_SECONDS))


async def _run_recovery(home: Path, pause: Backoff, clock: Clock, observer: Observer) -> None:
    log_path = home / "mount.log"
    try:
        process = await start_process(("--home", str(home), "heir", "--parent", str(os.getpid())), log_path)
    except OSError as error:  # no memory, no descriptors: tried again
        observer.error("heir.not_started", reason=str(error))
        return
    observer.info("heir.started", pid=process.pid)
    code = await _exit_code(process)
    if code > 0:  # it failed, and was not killed
        pause.begin(clock.monotonic())
    else:
        pause.reset()
    observer.event("heir.ended", "warning" if code else "info", exit_code=code, log=str(log_path))


async def _exit_code(process: asyncio.subprocess.Process) -> int:
    """Wait until it ends; cancelling the wait stops it."""
    try:
        return await process.wait()
    except asyncio.CancelledError:
        await stop_process(process)
        raise


async def start_process(
    arguments: Sequence[str],
    log_path: Path,
    *,
    stdin: int = DEVNULL,
    stdout: int | None = None,
) -> asyncio.subprocess.Process:
    """This program as a child; what it writes goes to the log, unless `stdout` says otherwise.

    A child with `stdin=PIPE` ends when that is closed (`stop_process`), others by SIGTERM.
    """
    rotate_log(log_path)
    with open_log_file(log_path) as log:
        return await asyncio.create_subprocess_exec(
            *PROGRAM, *arguments, stdin=stdin, stdout=log if stdout is None else stdout, stderr=log
        )


async def stop_process(process: asyncio.subprocess.Process) -> None:
    """Close its stdin or send SIGTERM, and SIGKILL when it does not end."""
    with contextlib.suppress(ProcessLookupError):
        if process.stdin is not None:
            process.stdin.close()
        else:
            process.terminate()
    try:
        async with asyncio.timeout(CHILD_STOP_SECONDS + 1):
            await process.wait()
    except TimeoutError:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()
