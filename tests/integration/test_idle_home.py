"""What a home costs its machine while nobody uses it."""

from collections import deque
from pathlib import Path

import pytest
from support.homes import Federation, wait_for
from support.poor_machine import check_mounting
from support.processes import Use, processes_of, used_by

WINDOW_SECONDS = 16.0  # four of the longest pauses
PATIENCE_SECONDS = 240.0  # a machine that runs other tests too has a quiet moment by then
PROCESSOR_SHARE = 0.005
WAKE_UPS = 10.0  # a second
MOUNT_WAKE_UPS = 1.2  # of these; a timer that ends every second, and what it asks of the coordinator, are two


@pytest.mark.long
@pytest.mark.timeout(300)  # its patience, and a start
def test_an_idle_home_leaves_the_processor_alone(federation: Federation, tmp_path: Path) -> None:
    """Coordinator, node and a mount that was written to: under half a percent of one, ten wake-ups a second, no line in
    a log."""
    check_mounting()
    alice = federation.found("alice")
    alice.start()
    alice.ok("datastore", "create", "/media")
    mountpoint = tmp_path / "mnt"
    mountpoint.mkdir()
    alice.ok("mount", mountpoint)
    (mountpoint / "media" / "notes").write_text("some")
    pids = list(processes_of(alice).values())
    looks: deque[tuple[float, Use, Use, int]] = deque()
    seen: list[str] = []

    def is_quiet() -> bool:
        """Whether it was, over the last window."""
        now = float(Path("/proc/uptime").read_text().split()[0])
        if looks and now - looks[-1][0] < 1.0:
            return False
        looks.append(
            (now, used_by(pids), used_by(pids[2:]), sum(log.stat().st_size for log in alice.path.glob("*.log")))
        )
        while now - looks[0][0] > WINDOW_SECONDS + 1.0:
            looks.popleft()
        (began, before, mount_before, logged_before), (_, after, mount_after, logged) = looks[0], looks[-1]
        if (seconds := now - began) < WINDOW_SECONDS:
            return False
        share = (after.processor_seconds - before.processor_seconds) / seconds
        wake_ups = after.wake_ups_since(before) / seconds
        mount_wake_ups = mount_after.wake_ups_since(mount_before) / seconds
        seen.append(f"{share:.2%} {wake_ups:.1f}/s, mount {mount_wake_ups:.1f}/s")
        is_silent = logged == logged_before > 0
        return is_silent and share < PROCESSOR_SHARE and wake_ups <= WAKE_UPS and mount_wake_ups <= MOUNT_WAKE_UPS

    try:
        wait_for(is_quiet, "the home to come to rest", PATIENCE_SECONDS)
    except AssertionError:
        pytest.fail(f"processor share and wake-ups of each window: {', '.join(seen)}")
