"""Root at a terminal, in the home of another user."""

import os
import pty
from pathlib import Path

import pytest
from support import fork_server

from collective.core.errors import Misconfigured
from collective.daemon import home_folder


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


def test_sudo_without_a_home_of_its_own_names_that_of_its_user(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (identity := tmp_path / ".local/share/collective/identity").mkdir(parents=True)
    (identity / home_folder.LAST_FILE).touch()
    monkeypatch.setenv("SUDO_USER", "alice")
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(os.path, "expanduser", lambda path: path.replace("~alice", str(tmp_path)))
    monkeypatch.setattr(home_folder, "default_home", lambda environment: tmp_path / "roots")
    with pytest.raises(Misconfigured) as refused:
        home_folder.HomeFolder(tmp_path / "roots").check()
    assert str(identity.parent) in refused.value.hint
