"""Reports to systemd, if it started this process, when it is ready, how it is, and that it is not stuck.

Source: sd_notify(3), "Notes": one datagram of lines NAME=VALUE to the socket that NOTIFY_SOCKET names;
sd_watchdog_enabled(3).
"""

import asyncio
import os
import shlex
import socket
from functools import cache
from pathlib import Path

from collective.core.printable import printable
from collective.core.whole_files import text_or_empty
from collective.daemon.container import CONTAINER_START_LINE, in_container

OWN_CGROUP = Path("/proc/self/cgroup")

SEND_SECONDS = 1.0  # a manager that does not listen holds up nothing
MOST_CHARACTERS = 500  # of a status; systemd drops a datagram of more than 4,096 bytes


def notify_service_manager(state: str, words: str = "") -> None:
    """Send `state`, such as READY=1, and words for people who look at the service's status. Raises nothing."""
    address = _address()
    if not address:
        return
    status = printable(" ".join(words.split()))[:MOST_CHARACTERS]
    lines = [line for line in (state, words and f"STATUS={status}") if line]
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as sending:
            sending.settimeout(SEND_SECONDS)
            sending.sendto("\n".join(lines).encode(errors="replace"), address)
    except OSError:  # a manager that is restarting; it does not ask to repeat
        return


def unit_start_line(cgroup: Path = OWN_CGROUP) -> str:
    """What a person types to start the unit that this process belongs to, or its container; else ""."""
    if not _address():
        return CONTAINER_START_LINE if in_container() else ""
    for place in text_or_empty(cgroup).split():
        unit = place.rpartition("/")[2]
        if unit.endswith(".service"):
            manager = "systemctl --user" if "/user@" in place else "sudo systemctl"
            return f"{manager} start {shlex.quote(unit.removesuffix('.service'))}"
    return ""


async def feed_watchdog() -> None:
    """Ping the service manager's watchdog from the event loop, twice per timeout. Returns at once if there is none."""
    period = int(os.environ.pop("WATCHDOG_USEC", "0")) / 2e6
    if period and os.environ.pop("WATCHDOG_PID", str(os.getpid())) == str(os.getpid()):
        while True:
            notify_service_manager("WATCHDOG=1")
            await asyncio.sleep(period)


@cache
def _address() -> str:
    """The socket, "" without a manager. The variable is taken out of the environment: children must not answer."""
    named = os.environ.pop("NOTIFY_SOCKET", "")
    return f"\0{named[1:]}" if named.startswith("@") else named
