"""What a home costs its machine while nobody uses it."""

import ast
import time
from collections import deque
from pathlib import Path
from statistics import mean

import pytest
from support.homes import Federation, wait_for
from support.poor_machine import check_mounting
from support.processes import Use, processes_of, used_by

WINDOW_SECONDS = 16.0  # four of the longest pauses
PATIENCE_SECONDS = 240.0  # a machine that runs other tests too has a quiet moment by then
PROCESSOR_SHARE = 0.005  # and more in proportion on a machine that needs longer for the reference job than …
REFERENCE_SECONDS = 0.0016  # … this, where an idle home uses about half of that share
WAKE_UPS = 10.0  # a second
MOUNT_WAKE_UPS = 1.2  # of these; a timer that ends every second, and what it asks of the coordinator, are two


def reference_job_seconds() -> float:
    """The processor time of fixed work that resembles an idle round: system calls, varied code, cold caches."""
    began = time.thread_time()
    for path in Path("/proc/self").iterdir():
        path.exists()
    ast.unparse(ast.parse("def f(a, b=1):\n    return {k: [a + b, f'{k}'] for k in range(a) if k}\n" * 10))
    return time.thread_time() - began


@pytest.mark.long
@pytest.mark.timeout(300)  # its patience, and a start
def test_an_idle_home_leaves_the_processor_alone(federation: Federation, tmp_path: Path) -> None:
    """Coordinator, node and a mount that was written to: under half a percent of a core, ten wake-ups a second, no
    line in a log."""
    check_mounting()
    alice = federation.found("alice")
    alice.start()
    alice.ok("datastore", "create", "/media")
    mountpoint = tmp_path / "mnt"
    mountpoint.mkdir()
    alice.ok("mount", mountpoint)
    (mountpoint / "media" / "notes").write_text("some")
    pids = list(processes_of(alice).values())
    looks: deque[tuple[float, Use, Use, int, float]] = deque()
    seen: list[str] = []

    def is_quiet() -> bool:
        """Whether it was, over the last window."""
        now = float(Path("/proc/uptime").read_text().split()[0])
        if looks and now - looks[-1][0] < 1.0:
            return False
        logged = sum(log.stat().st_size for log in alice.path.glob("*.log"))
        looks.append((now, used_by(pids), used_by(pids[2:]), logged, reference_job_seconds()))
        while now - looks[0][0] > WINDOW_SECONDS + 1.0:
            looks.popleft()
        (began, before, mount_before, logged_before, _), (_, after, mount_after, _, _) = looks[0], looks[-1]
        if (seconds := now - began) < WINDOW_SECONDS:
            return False
        share = (after.processor_seconds - before.processor_seconds) / seconds
        wake_ups = after.wake_ups_since(before) / seconds
        mount_wake_ups = mount_after.wake_ups_since(mount_before) / seconds
        allowed = PROCESSOR_SHARE * max(1.0, mean(look[-1] for look in looks) / REFERENCE_SECONDS)
        seen.append(f"{share:.2%} of {allowed:.2%}, {wake_ups:.1f}/s, mount {mount_wake_ups:.1f}/s")
        is_silent = logged == logged_before > 0
        return is_silent and share < allowed and wake_ups <= WAKE_UPS and mount_wake_ups <= MOUNT_WAKE_UPS

    try:
        wait_for(is_quiet, "the home to come to rest", PATIENCE_SECONDS)
    except AssertionError:
        pytest.fail(f"processor share and wake-ups of each window: {'; '.join(seen)}")
