"""SQLite uses the `-shm` file that was prepared for it."""

import errno
import os
from contextlib import closing

import pytest

from collective.catalog.database.connection import open_for_reading, open_for_writing


@pytest.mark.parametrize("opens", [open_for_reading, open_for_writing])
@pytest.mark.parametrize("is_btrfs", [True, False])
def test_the_index_is_the_file_that_got_the_flag(tmp_path, monkeypatch, opens, is_btrfs):
    def set_flags(descriptor, request, flags):
        if not is_btrfs:
            raise OSError(errno.EOPNOTSUPP, "no such flag")
        os.link(os.readlink(f"/proc/self/fd/{descriptor}"), tmp_path / "flagged")

    open_for_writing(tmp_path / "db").close()
    monkeypatch.setattr("fcntl.ioctl", set_flags)
    with closing(opens(tmp_path / "db")):
        index = (tmp_path / "db-shm").stat()
        assert index.st_size
        assert index.st_nlink == 1 + is_btrfs
    assert not list(tmp_path.glob("*shm*"))
