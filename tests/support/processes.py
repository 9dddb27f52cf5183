"""What the processes of a home use of its machine."""

import json
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from support.homes import Home


class Use(NamedTuple):
    """Of some processes so far."""

    processor_seconds: float
    wake_ups_by_thread: dict[str, int]

    def wake_ups_since(self, before: Use) -> int:
        """Without those of threads that ended meanwhile."""
        return sum(count - before.wake_ups_by_thread.get(tid, 0) for tid, count in self.wake_ups_by_thread.items())


def processes_of(home: Home) -> dict[str, int]:
    """Name -> pid of the coordinator, its node and its mounts."""
    assert home.coordinator is not None
    found = {"coordinator": home.coordinator.pid}
    if home.storage:
        found["node"] = home.node_pid()
    mounts = [json.loads(record.read_text()) for record in (home.path / "mounts").glob("*.json")]
    return found | {f"mount {number}" if number else "mount": row["pid"] for number, row in enumerate(mounts)}


def memory_of(pid: int) -> int:
    """Resident bytes. Source: proc(5), /proc/pid/status."""
    status = Path(f"/proc/{pid}/status").read_text()
    return int(status.partition("\nVmRSS:")[2].split()[0]) * 1024


def used_by(pids: list[int]) -> Use:
    """Source: clock_getcpuclockid(3), which counts ended threads too; proc(5), /proc/pid/task/tid/status."""
    seconds, wake_ups = 0.0, {}
    for pid in pids:
        seconds += time.clock_gettime(~pid << 3 | 2)  # Linux' number of that clock
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with suppress(FileNotFoundError, ProcessLookupError):  # it ended
                status = (thread / "status").read_text()
                wake_ups[thread.name] = int(status.partition("\nvoluntary_ctxt_switches:")[2].split()[0])
    return Use(seconds, wake_ups)
