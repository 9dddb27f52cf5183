"""What the kernel reports of this machine's network, and what is assumed where it reports nothing."""

import socket
import subprocess
import sys

import pytest
from support.networks import require_namespaces

from collective.daemon.own_addresses import NetworkMonitor

IN_A_NETWORK_OF_ITS_OWN = """
import subprocess
from collective.daemon.own_addresses import NetworkMonitor

monitor = NetworkMonitor()
seen = [monitor.has_changed()]
for change in ("link set lo up", "address add 192.0.2.7/32 dev lo", "address del 192.0.2.7/32 dev lo"):
    subprocess.run(["ip", *change.split()], check=True)
    seen += [monitor.has_changed(), monitor.has_changed()]
print(seen)
"""


def test_each_change_is_reported_once() -> None:
    require_namespaces()
    command = ["unshare", "--net", sys.executable, "-c", IN_A_NETWORK_OF_ITS_OWN]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.stdout.strip() == str([False, *[True, False] * 3]), done.stderr


def test_where_the_kernel_reports_nothing_all_may_have_changed(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*arguments: object) -> None:
        raise OSError(1, "Operation not permitted")

    monkeypatch.setattr(socket, "socket", refuse)
    monitor = NetworkMonitor()
    assert monitor.has_changed()
    assert monitor.has_changed()
