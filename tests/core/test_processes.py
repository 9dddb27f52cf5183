"""What the kernel says of other processes."""

import os
import subprocess
from pathlib import Path
from unittest.mock import Mock

import pytest

from collective.core.processes import is_suspended, process_start


def test_a_process_whose_name_is_cut_inside_a_letter_is_read(tmp_path: Path) -> None:
    """The kernel keeps 15 bytes of it. After a reboot any program may have the number that a mount had."""
    program = tmp_path / os.fsdecode(("\u00e4" * 8).encode())
    program.symlink_to("/bin/sh")
    with subprocess.Popen([program, "-c", "echo; read x"], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        assert process_start(process.pid) > 0
        assert not is_suspended(process.pid)


def test_a_process_that_hidepid_protects_counts_as_absent(monkeypatch: pytest.MonkeyPatch) -> None:
    """That includes the user's own, if it runs with another group."""
    with monkeypatch.context() as patch:
        patch.setattr(Path, "read_text", Mock(side_effect=PermissionError))
        assert (process_start(1), is_suspended(1)) == (-1, False)
