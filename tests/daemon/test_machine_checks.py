"""What `doctor` says of this machine."""

import os
import time
from pathlib import Path

import pytest

from collective.daemon.founding import Reachability, found_home
from collective.daemon.home import Home
from collective.daemon.machine_checks import check_machine
from collective.daemon.runtime import SystemClock


def test_certificates_are_not_all_valid_when_one_is_broken(tmp_path: Path) -> None:
    home = Home(tmp_path / "home")
    found_home(home, SystemClock(), "media.collective", "alice.media.collective", Reachability(), ())

    def states() -> list[str]:
        return [check.state for check in check_machine(home, [], time.time()) if check.subject == "certificates"]

    (home.identity / "._client.crt").write_text("attributes that a Mac keeps")
    assert states() == ["ok"]
    (home.identity / "client.crt").write_text("cut off")
    assert states() == ["error"]


def test_a_disk_without_inodes_is_named_so(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "statvfs", lambda _: os.statvfs_result((4096, 4096, 900, 800, 800, 50, 0, 0, 0, 255)))
    (disk,) = (check for check in check_machine(Home(tmp_path), [], time.time()) if check.subject == "disk")
    assert "no inodes" in disk.message
