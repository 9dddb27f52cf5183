"""Damage in the database file: one error for it, and a record that makes `status` report it.

Commands and mounts read the database themselves, so the record is a file beside it. The remedy moves it away with the
database. A coordinator that starts checks again: a failed read looks like damage, and a backup may have been restored.

Only what cannot have come from another member in that form counts as damage.
"""

import os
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
    """The first damage that any process has met since the coordinator started; until its check ends, earlier damage."""
    try:
        return _error(path, _record_of(path).read_bytes().decode(errors="replace") or "see the log")
    except PermissionError:  # root has written it
        return _error(path, "`collective doctor` says why")
    except OSError:
        if not needs_recheck(path):
            return None
    what = f"the database {path} was found damaged before the coordinator started, and is being checked again"
    return Misconfigured(what, "if this lasts, `collective doctor` says why").local()


def begin_recheck(path: Path) -> None:
    """Turn recorded damage, if there is some, into a record that the database is being checked. That needs no space."""
    with suppress(OSError):
        _record_of(path).replace(_record_of(path, "checking"))


def needs_recheck(path: Path) -> bool:
    """Whether the record of `begin_recheck` is there, and no damage was met since."""
    return os.path.exists(_record_of(path, "checking")) and not os.path.exists(_record_of(path))


def end_recheck(path: Path) -> None:
    """Delete the record of `begin_recheck`; one of damage that was met since stays."""
    with suppress(OSError):
        _record_of(path, "checking").unlink()


def _record_of(path: Path, state: str = "damaged") -> Path:
    return path.with_name(f"{path.name}.{state}")


def _error(path: Path, reason: str) -> Misconfigured:
    """Not Corrupt, which blames the entry or change at hand."""
    hint = (
        "a failed read looks the same: see `dmesg`; if the disk is sound, save the files that friends lack with"
        f" `collective get`, unmount, stop the coordinator, move {path}* to another folder and start it again: friends'"
        " homes send the data back. Without friends, restore a backup (the manual: A broken database)"
    )
    return Misconfigured(f"the database {path} is broken: {reason}", hint).local()
