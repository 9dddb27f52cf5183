"""A file that cannot be read is not a missing one."""

import errno
from pathlib import Path

import pytest
from support.unreadable import unreadable

from collective.core.file_lookup import exists, glob, is_dir, is_file


def test_only_a_missing_file_is_absent(tmp_path: Path) -> None:
    (file := tmp_path / "file").touch()
    assert [(is_dir(path), is_file(path)) for path in (tmp_path, file)] == [(True, False), (False, True)]
    for look in (exists, is_dir, is_file):
        assert not look(tmp_path / "missing")
        assert not look(file / "below")
        with unreadable(file), pytest.raises(OSError, match="Input/output"):
            look(file)


def test_glob_skips_a_forbidden_folder_and_reports_a_failing_one(tmp_path: Path) -> None:
    for name in ("a/1.json", "b/2.json", "b/3.lock"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    (tmp_path / "file").touch()
    assert sorted(glob(tmp_path, "*/*.json")) == [tmp_path / "a/1.json", tmp_path / "b/2.json"]
    with unreadable(tmp_path / "a", errno.EACCES):
        assert list(glob(tmp_path, "*/*.json")) == [tmp_path / "b/2.json"]
    with unreadable(tmp_path / "a"), pytest.raises(OSError, match="Input/output"):
        list(glob(tmp_path, "*/*.json"))
