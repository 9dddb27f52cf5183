"""What a `put` is asked to do, and what it reports."""

from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from collective.core.errors import Conflict, Corrupt, Full, Misconfigured, NotFound, Refused
from collective.daemon.commands.many_files import Failures, LeftOut
from collective.daemon.commands.source_removal import RemovedLinks


class TooLarge(Full):
    """One file does not fit, but smaller ones may."""


ABOUT_ONE_FILE = (Conflict, Corrupt, Misconfigured, NotFound, Refused, TooLarge)
"""Errors that do not keep the next file from being stored."""


@dataclass(frozen=True)
class PutOptions:
    level: str | None = None  # None: the DataStore's own
    level_timeout_seconds: float = 0.0
    move: bool = False  # remove each source once it is stored
    skip_unchanged: bool = False  # do not read a file that has the size and mtime of the stored one
    exact: bool = False  # also store changes of type, split hard links and removed extended attributes
    on_long_wait: Callable[[str], None] = lambda reason: None
    on_stopped: Callable[[str], None] = lambda note: None  # what a move that ends early has done
    refused: dict[bytes, tuple[int, Full]] = field(default_factory=dict)
    """Filled by the run, for all its sources: by DataStore, the growth in bytes that did not fit, and why."""
    removed_links: RemovedLinks = field(default_factory=RemovedLinks)  # likewise
    removed_sources: set[Path] = field(default_factory=set)  # likewise: the files that were named, and are moved
    destinations: dict[bytes, bytes] = field(
        default_factory=dict
    )  # likewise: `datastores_by_path` before the first source


@dataclass
class PutResult:
    """What a put did. `seconds`: until it was acknowledged locally; `level_seconds`: until the requested level.

    `asked`: the level waited for, the user's or else the DataStore's default. `staged`: files in the write queue.
    `removed` and `kept`: the source files and links that a move deleted, and those that it did not. `notes`: for the
    user, such as conflict names. `failures`: files that could not be stored. `refused_by_members`: no other home will
    take any of it. `refused_by_owner`: some of the `failures` were queued, and then refused.
    """

    files: int = 0
    links: int = 0
    bytes: int = 0
    sent_bytes: int = 0
    hole_bytes: int = 0  # of `bytes`: zeros that are stored nowhere
    unread_files: int = 0  # how many of `files` were skipped as unchanged
    seconds: float = 0.0
    level_seconds: float = 0.0
    asked: str = "local"
    insists: bool = False  # the user named the level: wait for it even while no other home answers
    level: str = "local"
    holders: list[str] = field(default_factory=list)
    reason: str = ""
    staged: int = 0
    refused_by_members: bool = False
    refused_by_owner: bool = False
    removed: int = 0
    kept: int = 0
    notes: list[str] = field(default_factory=list)
    left_out: LeftOut = field(default_factory=LeftOut)
    replaced: LeftOut = field(default_factory=LeftOut)  # by a move; goes into `notes`
    failures: Failures = field(default_factory=Failures)
    _has_noted_acl: bool = False
    _has_noted_unlisted: bool = False

    def note_unlisted(self, source: Path, error: OSError) -> None:
        """Once: some FUSE file systems and file servers fail like this for every file."""
        if not self._has_noted_unlisted:
            self._has_noted_unlisted = True
            self.notes.append(
                f"extended attributes that cannot be listed are left out, such as those of {source}: {error.strerror}"
            )

    def note_acl(self, source: Path) -> None:
        """Not in `left_out`, which counts as skipped: the file itself is stored."""
        if not self._has_noted_acl:
            self._has_noted_acl = True
            self.notes.append(f"ACLs are left out, such as that of {source}; users may have less access to the copies")

    def add(self, other: PutResult) -> None:
        """Add the result of another source. The lower level counts."""
        for name in ("files", "links", "bytes", "sent_bytes", "seconds", "level_seconds", "staged", "removed", "kept"):
            setattr(self, name, getattr(self, name) + getattr(other, name))
        if self.level != "local":
            self.asked, self.level, self.holders, self.reason = other.asked, other.level, other.holders, other.reason
        self.hole_bytes += other.hole_bytes
        self.unread_files += other.unread_files
        self.notes += other.notes
        self.left_out.add_all(other.left_out)
        self.failures.errors.extend(other.failures.errors)
