"""Root at a terminal, in the home of another user."""

from __future__ import annotations

import os
import pty
from pathlib import Path

import pytest
from support import fork_server


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file away")
@pytest.mark.parametrize(("owner", "warnings"), [(0, 0), (1234, 1)])
def test_root_is_warned_once(owner: int, warnings: int, tmp_path: Path) -> None:
    """`federation purge` asks for the home several times."""
    os.chown(tmp_path, owner, owner)
    ours, theirs = pty.openpty()
    with open(ours, "rb", buffering=0) as terminal:
        command = fork_server.start(["--home", str(tmp_path), "federation", "purge", "bob"], stderr=theirs)
        with command.stdout:
            command.wait(30)
        os.write(theirs, b"the end\n")
        shown = b"".join(iter(terminal.readline, b"the end\r\n"))
    os.close(theirs)
    assert shown.count(b"this home belongs to another user") == warnings
