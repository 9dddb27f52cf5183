"""Beside a suspended process commands say which it is and what continues it, or go on."""

import json
import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from support.homes import Federation, wait_for

from collective.core.mount_table import find_mount
from collective.core.processes import is_suspended

pytestmark = [
    pytest.mark.long,
    pytest.mark.usefixtures("need_fuse"),
]


@contextmanager
def suspended(pid: int) -> Iterator[str]:
    """What continues the process."""
    os.kill(pid, signal.SIGSTOP)
    try:
        wait_for(lambda: is_suspended(pid), "the signal to take effect")  # not while it waits for a disk or processor
        yield f"kill -CONT {pid}"
    finally:
        os.kill(pid, signal.SIGCONT)


def test_commands_beside_suspended_processes(federation: Federation, tmp_path: Path) -> None:
    """Of a mount, which keeps what was written, also when it is unmounted meanwhile; of a node and a coordinator."""
    alice = federation.found()
    alice.start()
    alice.ok("datastore", "create", "/media")
    library = tmp_path / "library"
    alice.ok("mount", library)
    (record,) = (alice.path / "mounts").glob("*.json")
    with suspended(alice.node_pid()) as remedy:
        assert remedy in alice.ok("status").out
    with suspended(alice.coordinator.pid) as remedy:
        asked = alice.run("status", timeout=30)
        assert (asked.code, remedy in asked.err) == (3, True), asked.err
    (library / "media" / "note").write_text("kept")
    with suspended(json.loads(record.read_text())["pid"]) as remedy:
        assert remedy in alice.ok("status").out
        for command in ("mount", "umount"):
            refused = alice.run(command, library, timeout=30)
            assert (refused.code, remedy in refused.err) == (3, True), refused.err
        assert find_mount(library)  # a stat would wait for the process once the kernel's cache has expired
        alice.ok("umount", "--lazy", library, timeout=30)
        assert not os.path.ismount(library)
    wait_for(lambda: alice.run("ls", "/media").out.split() == ["note"], "what was written there")
