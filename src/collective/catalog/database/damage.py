"""Damage in the database file: one error for it, and a record that makes `status` report it.

Commands and mounts read the database themselves, so the record is a file beside it. The remedy moves it away with the
database. A coordinator that starts checks again: a failed read looks like damage, and a backup may have been restored.

Only what cannot have come from another member in that form counts as damage.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from collective.core.errors import Misconfigured

DAMAGED_FILE = "a small file differs from its checksum"
_CHECKING = b"it was found damaged before the coordinator started, and is being checked again"


def record_damage(path: Path, reason: str) -> Misconfigured:
    """Record damage of the database at `path`, unless some is recorded or the disk refuses; the error to raise."""
    end_recheck(path)
    with suppress(OSError), _record_of(path).open("xb") as file:
        file.write(reason.encode())
    return _error(path, reason)


def recorded_damage(path: Path) -> Misconfigured | None:
    """The first damage that any process has met since the coordinator started; until its check ends, earlier damage."""
    try:
        if (reason := _record_of(path).read_bytes()) == _CHECKING:
            hint = "if this lasts, `collective doctor` says why"
            return Misconfigured(f"the database {path} may be broken: {reason.decode()}", hint).local()
        return _error(path, reason.decode(errors="replace") or "see the log")
    except PermissionError:  # root has written it
        return _error(path, "`collective doctor` says why")
    except OSError:
        return None


def begin_recheck(path: Path) -> None:
    """Replace recorded damage, if there is some, by a record that the database is being checked."""
    with suppress(OSError):
        _record_of(path).unlink()  # it may be root's
        _record_of(path).write_bytes(_CHECKING)


def end_recheck(path: Path) -> None:
    """Delete the record of `begin_recheck`; one of damage that was met since stays."""
    with suppress(OSError):
        if _record_of(path).read_bytes() == _CHECKING:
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
