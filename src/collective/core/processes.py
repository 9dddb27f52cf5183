"""What the kernel says of a process: its name, when it began, and whether it is suspended.

Source: proc(5), /proc/pid/stat, fields 3, 20 and 22, and /proc/pid/comm.
"""

import time
from pathlib import Path

POLL_SECONDS = 0.005


def process_start(pid: int) -> int:
    """When a process began, in clock ticks since boot; -1 when there is none, or it has ended and was not waited for.

    With its number that identifies it: numbers are used again.
    """
    fields = _stat_fields(pid)
    return int(fields[19]) if fields and fields[0] not in "ZX" else -1


def ends_within(pid: int, seconds: float) -> bool:
    """Wait until all its threads have exited; whether they have. It polls, since pidfd_open(2) needs Linux 5.3."""
    deadline = time.monotonic() + seconds
    while (fields := _stat_fields(pid)) and (fields[0] not in "ZX" or int(fields[17]) > 1):
        if time.monotonic() > deadline:
            return False
        time.sleep(POLL_SECONDS)
    return True


def is_suspended(pid: int) -> bool:
    """Whether a signal has stopped it. That its whole container is paused does not show here. A tracing stop does not
    count: under strace every system call is one."""
    return _stat_fields(pid)[:1] == ["T"]


def program_name(thread: int) -> str:
    """The first 15 bytes of its name; "" when the thread has ended or is hidden from this process."""
    try:
        return Path(f"/proc/{thread}/comm").read_text(errors="replace").removesuffix("\n")
    except OSError:
        return ""


def maps_one_user() -> bool:
    """Whether this process's user namespace has a single uid. Source: user_namespaces(7), /proc/pid/uid_map."""
    try:
        return Path("/proc/self/uid_map").read_text().split()[2:] == ["1"]
    except FileNotFoundError:  # a kernel without user namespaces
        return False


def continue_line(pid: int) -> str:
    """What a person types to continue it."""
    return f"kill -CONT {pid}"


def _stat_fields(pid: int) -> list[str]:
    """The fields of /proc/pid/stat from the third on; none if there is no such process, or `hidepid` hides it."""
    try:
        return Path(f"/proc/{pid}/stat").read_text(errors="replace").rpartition(")")[2].split()
    except FileNotFoundError, ProcessLookupError, PermissionError:
        return []
