"""Notices that files which a process keeps open were deleted, moved or replaced, as by `mv` of a home or a restored
backup. They stay usable, but what is written to them is lost, and what others write at their paths is not seen."""

import os
from contextlib import suppress
from pathlib import Path


class FileWatch:
    """Remembers which files are at some paths now. Paths without one are left out."""

    def __init__(self, *paths: Path) -> None:
        self._opened: dict[Path, os.stat_result] = {}
        for path in paths:
            with suppress(OSError):
                self._opened[path] = path.stat()

    def change(self) -> str:
        """What happened, as in "the file was …"; "" when all are still there."""
        for path, opened in self._opened.items():
            try:
                if not os.path.samestat(path.stat(), opened):
                    return "replaced"
            except FileNotFoundError, NotADirectoryError:
                return "deleted or moved"
            except OSError:
                continue  # a disk that fails is reported by the code that needs it
        return ""


def database_files(database: Path) -> tuple[Path, Path]:
    """An open database and its write-ahead log, which a restore may replace alone. SQLite follows links."""
    return database, Path(f"{os.path.realpath(database)}-wal")
