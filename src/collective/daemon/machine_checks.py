"""Checks of the machine that a home runs on, each with its remedy."""

import ctypes
import os
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from collective.admission.member_keys import find_key_damage
from collective.catalog.database.connection import NotUpgraded
from collective.catalog.state.integrity import check_database
from collective.core.disk_errors import HUNG_HINT, INODES_HINT, lacks_inodes
from collective.core.disk_threads import unless_hung
from collective.core.errors import CollectiveError
from collective.core.file_lookup import exists, glob, is_dir
from collective.core.mount_table import find_mount, mount_around
from collective.core.pools import available_bytes, branches_of
from collective.core.printable import quote
from collective.core.sizes import format_size
from collective.daemon.container import CONTAINER_START_LINE, in_container
from collective.daemon.home import Home
from collective.daemon.home_folder import bucket_of
from collective.identity import load_certificate
from collective.identity.keys import CURRENT_ROOT, FIRST_ROOT
from collective.mount.kernel.mount_point import BACKING_DEVICES, check_fuse

CLOCK_UNSYNCHRONISED = 5  # TIME_ERROR of adjtimex(2)
TIMEX_BYTES = 256  # more than struct timex has anywhere
LITTLE_SPACE_BYTES = 5_000_000_000
READ_AHEAD_KIB = 256
DATABASE_CHECK_SECONDS = 30.0  # a person waits for it
NETWORK_FILE_SYSTEMS = frozenset({"nfs", "nfs4", "cifs", "smb3", "fuse.sshfs"})


@dataclass(frozen=True)
class Check:
    """One thing looked at: `state` ok, warning or error; `mend` what to do, "" when nothing."""

    subject: str
    state: str
    message: str
    mend: str = ""


def check_machine(home: Home, storage_paths: Iterable[str], now: float) -> Iterator[Check]:
    """Clock, FUSE, read-ahead, certificates, disks and the database. `now` in seconds since 1970."""
    yield _clock()
    yield _fuse()
    yield from _read_ahead(home)
    yield from _certificates(home, now)
    yield _disk(home.path, holds_database=True)
    if exists(home.database):
        yield _database(home)
    if home.start_line.endswith(CONTAINER_START_LINE) and not in_container():
        return  # the paths of its storage are those inside
    for path in dict.fromkeys(storage_paths):
        if not bucket_of(path)[0]:
            try:
                yield unless_hung(Path(path), partial(_disk, Path(path), holds_database=False))
            except OSError as error:
                yield Check("disk", "error", f"{path}: {error.strerror}", HUNG_HINT)


def _clock() -> Check:
    state = ctypes.CDLL(None).adjtimex(ctypes.create_string_buffer(TIMEX_BYTES))
    if state != CLOCK_UNSYNCHRONISED:
        return Check("clock", "ok", "kept right by this machine")
    # a container gets this warning too, although its host keeps the clock
    return Check("clock", "warning", "nothing keeps this machine's clock right", "sudo timedatectl set-ntp true")


def _fuse() -> Check:
    try:
        check_fuse(allow_other=False)
    except CollectiveError as error:
        if in_container():
            return Check("FUSE", "ok", "none in this container: mount on the machine itself")
        return Check("FUSE", "error", error.message, error.hint)
    try:
        check_fuse(allow_other=True)
    except CollectiveError as error:
        return Check("FUSE", "warning", f"mounts work, but {error.message}: Plex and Jellyfin", error.hint)
    return Check("FUSE", "ok", "mounts work, also for other users with --allow-other")


def _read_ahead(home: Home) -> Iterator[Check]:
    for row in home.read_mounts():
        directory = Path(row["directory"])
        entry = find_mount(directory)
        if entry is None:
            yield Check(
                "read-ahead",
                "error",
                f"{directory} is not mounted any more",
                f"collective umount {quote(str(directory))}",
            )
            continue
        knob = BACKING_DEVICES / entry.device / "read_ahead_kb"
        size = int(knob.read_text()) if exists(knob) else 0
        if size >= READ_AHEAD_KIB:
            yield Check("read-ahead", "ok", f"{directory}: {size} KiB at a time")
        else:
            mend = f"sudo sh -c 'echo 256 > {knob}'"
            yield Check("read-ahead", "warning", f"{directory}: the kernel asks for {size} KiB at a time only", mend)


def _certificates(home: Home, now: float) -> Iterator[Check]:
    skipped = {"signing.crt"}  # its dates do not count
    if exists(home.identity / CURRENT_ROOT):
        skipped.add(FIRST_ROOT)
    for path in sorted(glob(home.identity, "[!.]*.crt")):  # a Mac keeps attributes in ._NAME
        if path.name in skipped:
            continue
        try:
            certificate = load_certificate(path)
        except CollectiveError as error:
            yield Check("certificates", "error", error.message, error.hint)
            return
        if now < certificate.not_valid_before_utc.timestamp():
            message = f"{path.name} counts from {certificate.not_valid_before_utc.date()} on: a clock is wrong, or was"
            yield Check("clock", "error", message, "sudo timedatectl set-ntp true, then start the coordinator")
            return
        if certificate.not_valid_after_utc.timestamp() <= now:
            yield Check(
                "certificates", "error", f"{path.name} has ended", "start the coordinator, which renews what it can"
            )
            return
    with suppress(CollectiveError), home.reading() as reader:  # other checks report a database that does not open
        if (damage := find_key_damage(home.identity, reader)) is not None:
            yield Check("certificates", "error", damage.message, damage.hint)
            return
    yield Check("certificates", "ok", "all valid")


def _database(home: Home) -> Check:
    deadline = time.monotonic() + DATABASE_CHECK_SECONDS
    try:
        with home.reading() as reader:
            is_complete = check_database(reader, lambda: time.monotonic() > deadline)
    except CollectiveError as error:
        return Check("database", "warning" if isinstance(error, NotUpgraded) else "error", error.message, error.hint)
    part = "" if is_complete else f" in the part that {DATABASE_CHECK_SECONDS:.0f} s sufficed for"
    return Check("database", "ok", f"no damage found{part}")


def _disk(path: Path, *, holds_database: bool) -> Check:
    if not is_dir(path):
        return Check("disk", "error", f"{path} is not there", "is the disk mounted?")
    if not os.access(path, os.W_OK):
        return Check("disk", "error", f"{path} cannot be written", "look at its owner, and how it is mounted")
    place = mount_around(path.resolve())
    if holds_database and place is not None and place.kind in NETWORK_FILE_SYSTEMS:
        message = f"{path} is on another machine ({place.kind}), where SQLite's locks and WAL do not work"
        return Check("disk", "error", message, "keep the home on a local disk")
    if lacks_inodes(path):
        return Check("disk", "warning", f"{path} has no inodes left, so it takes no more files", INODES_HINT)
    free = available_bytes(path, branches_of(path))
    if free < LITTLE_SPACE_BYTES:
        return Check("disk", "warning", f"{path} has {format_size(free)} left", "make room")
    return Check("disk", "ok", f"{path}: {format_size(free)} free")
