"""Damage in the database file: one error for it, and a record that makes `status` report it.

Commands and mounts read the database themselves, so the record is a file beside it. The remedy moves it away with the
database. A coordinator's start deletes it: a failed read looks like damage, and a backup may have been restored.

Only what cannot have come from another member in that form counts as damage.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from collective.core.errors import Misconfigured

DAMAGED_FILE = "a small file differs from its checksum"


def record_damage(path: Path, reason: str) -> Misconfigured:
    """Record damage of the database at `path`, unless some is recorded or the disk refuses; the error to raise."""
    with suppress(OSError), _record_of(path).open("xb") as file:
        file.write(reason.encode())
    return _error(path, reason)


def recorded_damage(path: Path) -> Misconfigured | None:
    """The first damage that any process has met since the coordinator started."""
    try:
        return _error(path, _record_of(path).read_bytes().decode(errors="replace") or "see the log")
    except PermissionError:  # root has written it
        return _error(path, "`collective doctor` says why")
    except OSError:
        return None


def forget_damage(path: Path) -> None:
    """Delete the record, if the disk allows it."""
    with suppress(OSError):
        _record_of(path).unlink()


def _record_of(path: Path) -> Path:
    return path.with_name(f"{path.name}.damaged")


def _error(path: Path, reason: str) -> Misconfigured:
    """Not Corrupt, which blames the entry or change at hand."""
    hint = (
        "a failed read looks the same: see `dmesg`; if the disk is sound, save the files that friends lack with"
        f" `collective get`, unmount, stop the coordinator, move {path}* to another folder and start it again: friends'"
        " homes send the data back. Without friends, restore a backup (the manual: A broken database)"
    )
    return Misconfigured(f"the database {path} is broken: {reason}", hint).local()
