"""Disk space reserved for starting the coordinator on a full disk: even to read, SQLite has to create a file."""

import os
from contextlib import suppress
from pathlib import Path

from collective.core.file_lookup import exists
from collective.core.whole_files import replace_file, sync_folder

STARTS = 8  # the program that filled the disk takes what an earlier start has freed
START_BYTES = 256 * 1024
START_FILES = 8  # inodes: for SQLite's two files, sockets, and a mount


def adjust_ballast(folder: Path) -> None:
    """Delete the ballast of one start if the disk lacks space or inodes; create the missing files if it has both."""
    files = [folder / str(number) for number in range(STARTS * START_FILES)]
    with suppress(OSError):  # opening the database reports a disk that fails
        present = [file for file in files if exists(file)]
        disk = os.statvfs(folder.parent)
        free_starts = disk.f_bavail * disk.f_frsize // START_BYTES
        if disk.f_files:  # btrfs counts no inodes
            free_starts = min(free_starts, disk.f_favail // START_FILES)
        if not free_starts:
            for file in present[-START_FILES:]:
                file.unlink()
            sync_folder(folder)  # a file system may free blocks only with its next commit
        elif free_starts > 4 * STARTS:
            folder.mkdir(mode=0o700, exist_ok=True)
            for file in set(files).difference(present):
                content = os.urandom(START_BYTES // START_FILES)  # zeros would be compressed
                replace_file(file, content, 0o600, synced=False)
