"""Whose a mount's files are shown to be."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from collective.cli import mounts


@pytest.mark.parametrize(("user", "words", "shown"), [(0, [], None), (1000, [], 1000), (1000, ["--uid", "7"], 7)])
def test_an_ordinary_user_can_write(
    user: int, words: list[str], shown: int | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """DataStores belong to root: who is not root sees everything as his own, unless he says otherwise."""
    asked = []
    monkeypatch.setattr(mounts.os, "geteuid", lambda: user)
    monkeypatch.setattr(mounts, "mount_in_background", lambda home, settings, options: asked.append(settings.uid))
    monkeypatch.setenv("COLLECTIVE_HOME", str(tmp_path / "home"))
    assert CliRunner().invoke(mounts.mount, [str(tmp_path / "library"), *words]).exit_code == 0
    assert asked == [shown]


def test_the_mount_process_gets_the_same_settings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It runs in another working directory."""
    asked = []
    monkeypatch.setattr(mounts, "mount_in_background", lambda home, *given: asked.append(given))
    monkeypatch.setenv("COLLECTIVE_HOME", str(tmp_path / "home"))
    words = ["--cache-dir=cache", "--umask=027", "--uid=0", "--allow-other", "--merged=/a", "--merged=/b"]
    words += ["--file-perms=0664", "--dir-perms=775"]
    for directory in (tmp_path, "/"):
        monkeypatch.chdir(directory)
        assert CliRunner().invoke(mounts.mount, [str(tmp_path / "library"), *words]).exit_code == 0
        words = asked[-1][1]
    assert asked[0] == asked[1]
