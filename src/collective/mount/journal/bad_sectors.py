"""Replaces journal segments that have bad sectors by copies with zeros there, which recovery treats as other damage.

A page counts as bad only if the disk works otherwise: half of the segment can be read, the copy is synced, and the page
fails again after a pause. A loose cable must not cost unsent changes.
"""

import errno
import os
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

from collective.core.disk_errors import DAMAGE_ERRNOS
from collective.core.file_lookup import list_folder
from collective.core.whole_files import sync_folder
from collective.mount.journal.segments import COPY_BYTES, list_segments

PAGE_BYTES = 4096
MOST_BAD_PAGES = 256  # of one segment; each may stall the disk for seconds
PAUSE_SECONDS = 5.0  # for the reset of a SATA or USB link
ORIGINAL_SUFFIX = ".unreadable"


def replace_unreadable(folder: Path) -> dict[Path, int]:
    """Returns the segments that have lost pages, and how many. Raises: OSError."""
    return {path: count for _, path in list_segments(folder) if (count := _replace(path))}


def has_originals(folder: Path) -> bool:
    """Whether segments have lost pages since the last complete recovery. Raises: OSError."""
    return bool(list_folder(folder, "*" + ORIGINAL_SUFFIX))


def settle_originals(folder: Path, keep_in: Path | None) -> None:
    """Move the originals of replaced segments to a folder, or delete them if nothing was lost."""
    with suppress(OSError):  # the next recovery tries again
        for path in list_folder(folder, "*" + ORIGINAL_SUFFIX):
            if keep_in is None:
                path.unlink()
            else:
                path.rename(keep_in / path.name)


def _replace(path: Path) -> int:
    copy_path = path.with_suffix(".copy")
    with path.open("rb", buffering=0) as source:
        size_bytes = os.fstat(source.fileno()).st_size
        blocks = range(0, size_bytes, COPY_BYTES)
        if all(_read(source, start, COPY_BYTES) is not None for start in blocks):
            return 0
        try:
            with open(os.open(copy_path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600), "wb") as copy:
                copy.truncate(size_bytes)
                bad = _copy_pages(source, copy, pages := range(0, size_bytes, PAGE_BYTES))
                if len(bad) > MOST_BAD_PAGES or 2 * len(bad) > len(pages):
                    raise OSError(errno.EIO, os.strerror(errno.EIO), str(path))
                if bad:
                    time.sleep(PAUSE_SECONDS)
                    bad = _copy_pages(source, copy, bad)
            if bad:
                _keep_original(path)
            copy_path.replace(path)
        finally:
            copy_path.unlink(missing_ok=True)
    sync_folder(path.parent)
    return len(bad)


def _keep_original(path: Path) -> None:
    original = path.with_suffix(ORIGINAL_SUFFIX)
    try:
        os.link(path, original)
    except OSError as error:
        if error.errno in DAMAGE_ERRNOS:
            raise
        original.touch()  # for `has_originals`: not every file system has links


def _copy_pages(source: BinaryIO, copy: BinaryIO, starts: Iterable[int]) -> list[int]:
    """Copy and sync pages. Returns the offsets of those that cannot be read; it stops beyond MOST_BAD_PAGES."""
    bad = []
    for start in starts:
        if (page := _read(source, start, PAGE_BYTES)) is not None:
            copy.seek(start)
            copy.write(page)
            continue
        bad.append(start)
        if len(bad) > MOST_BAD_PAGES:
            break
    copy.flush()
    os.fsync(copy.fileno())
    return bad


def _read(source: BinaryIO, start: int, size_bytes: int) -> bytes | None:
    """Fewer bytes only at the end of the file; None after EIO. A read that reaches a bad sector first ends short."""
    data = b""
    try:
        while len(data) < size_bytes and (more := os.pread(source.fileno(), size_bytes - len(data), start + len(data))):
            data += more
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        return None
    return data
