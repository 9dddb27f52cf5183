"""Disk space reserved for starting the coordinator on a full disk: even to read, SQLite has to create a file."""

from __future__ import annotations

import os
import shutil
from contextlib import suppress
from pathlib import Path

from collective.core.whole_files import replace_file, sync_folder

FILE_BYTES = 256 * 1024
FILE_COUNT = 8  # one for each start: the program that filled the disk takes what an earlier start has freed


def adjust_ballast(folder: Path) -> None:
    """Delete one ballast file if the disk is full; create the missing ones if it has room."""
    files = [folder / str(number) for number in range(FILE_COUNT)]
    with suppress(OSError):  # opening the database reports a disk that fails
        present = [file for file in files if file.exists()]
        free_bytes = shutil.disk_usage(folder.parent).free
        if free_bytes < FILE_BYTES and present:
            present[-1].unlink()
            sync_folder(folder)  # a file system may free blocks only with its next commit
        elif free_bytes > 4 * FILE_COUNT * FILE_BYTES:
            folder.mkdir(mode=0o700, exist_ok=True)
            for file in set(files).difference(present):
                replace_file(file, os.urandom(FILE_BYTES), 0o600, synced=False)  # zeros would be compressed
