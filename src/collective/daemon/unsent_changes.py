"""Lists what waits in the journals of this home's mounts, whether a mount runs or not.

The process that has a journal (a mount, or the recovery process of one that ended) keeps a file beside its segments,
`unsent.json`. When no process has it any more, its segments say that something is left, and the file says what.

A command asks that process to discard a change by locking the file `discard-NUMBER` in the same folder. The request
ends with the command, so none can hit a later change.
"""

import json
import os
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from pathlib import Path

from collective.core.disk_errors import replace_failure
from collective.core.errors import CollectiveError, Unreachable
from collective.core.file_locks import is_locked, locked_file
from collective.core.file_lookup import exists, glob
from collective.core.printable import quote
from collective.core.processes import process_start
from collective.core.unsent_count import LISTED_CHANGES
from collective.core.whole_files import replace_file
from collective.mount.journal.directory import LOCK, damage_folders, journal_path, newest_record, unfinished_journals
from collective.mount.journal.recovery import Damage
from collective.mount.writeback.described import ChangeDescription

FILE = "unsent.json"
DISCARD_SECONDS = 10.0  # a journal's process looks once a second, and may just be starting
POLL_SECONDS = 0.1
NAMED_FILES = 5  # in a warning; `pending` lists more


@dataclass(frozen=True)
class UnsentJournal:
    """The changes in one journal that the library does not show yet.

    `directory`: its mount point, "" if unknown. `mounted`: the mount runs; otherwise the coordinator sends what it
    left. `changes`: counted up to LISTED_CHANGES; 0 if the mount was killed before it could count them.
    `since_milliseconds`: since 1970, when they began to be held up. `listed`: the first of them.
    """

    directory: str = ""
    mounted: bool = False
    changes: int = 0
    size_bytes: int = 0
    since_milliseconds: int = 0
    listed: Sequence[ChangeDescription] = ()

    @property
    def reason(self) -> str:
        """What keeps them from the library; "" when nothing does: they are on their way."""
        ended = "" if self.mounted else "the mount ended before they were sent"
        return next((one.reason for one in self.listed if one.reason), ended)

    @property
    def hint(self) -> str:
        """What mends that, and who sends them when the mount has ended."""
        remedy = next((one.hint for one in self.listed if one.hint), "")
        sender = "" if self.mounted else "the coordinator of this home sends them, as soon as it can"
        return "; ".join(filter(None, (remedy, sender)))


@dataclass(frozen=True)
class _Unwritable(UnsentJournal):
    """A journal whose process cannot rewrite `unsent.json`, and so cannot report that its disk is full or fails."""

    reason: str = ""
    hint: str = ""


@dataclass(frozen=True)
class _Lost(UnsentJournal):
    """The changes that a damaged journal has lost. `changes` is 0 if `listed` has those that it may have lost."""

    folder: Path = Path()

    @property
    def reason(self) -> str:
        paths = list(dict.fromkeys(one.path for one in self.listed))
        named = ", ".join(paths[:NAMED_FILES]) + (" and more" if paths[NAMED_FILES:] else "")
        verb = "has lost" if self.changes else "may have lost"
        return f"a mount's journal was damaged on the disk, and {verb} what was written to {named or 'any file'}"

    @property
    def hint(self) -> str:
        return (
            f"check the disk (`dmesg`), and write {'these files' if self.changes else 'what is missing or outdated'}"
            f" again; then delete the damaged journal, which ends this warning: rm -r {quote(str(self.folder))}"
        )


class UnsentRecord:
    """Maintains `unsent.json` for a journal that this process owns. `directory`: the mount point; "" in a recovery
    process, which keeps the one that the mount recorded."""

    def __init__(self, journal: Path, directory: str) -> None:
        self._path = journal / FILE
        before = _read(self._path)
        self._recorded = UnsentJournal(directory or (before.directory if before else ""), mounted=bool(directory))
        self._written: UnsentJournal | None = None

    def note(self, changes: int, size_bytes: int, listed: Sequence[ChangeDescription], now_milliseconds: int) -> None:
        """What there is now; `write` makes it known."""
        counted = replace(self._recorded, changes=changes, size_bytes=size_bytes, listed=listed)
        since = (self._recorded.since_milliseconds or now_milliseconds) if counted.reason else 0
        self._recorded = replace(counted, since_milliseconds=since)

    def close(self) -> None:
        """Write the file a last time, as not mounted: a recovery process takes the journal before it rewrites the file,
        and must not be taken for a mount meanwhile."""
        self._recorded = replace(self._recorded, mounted=False)
        self.write()

    def discard_requests(self) -> dict[int, Path]:
        """The request files that commands hold locked, by change number. Deleting one confirms the discard."""
        requests = {number: _request(self._path.parent, number) for number in discardable(self._recorded)}
        with suppress(OSError):
            return {number: request for number, request in requests.items() if is_locked(request)}
        return {}

    def write(self) -> None:
        """Write the file if it is out of date. After a failure this process's last version stays; that of an earlier
        process is deleted."""
        with suppress(OSError):
            if self._recorded == self._written and not _is_outdated(self._path.parent):
                return
            document = vars(self._recorded) | {"pid": os.getpid(), "started": process_start(os.getpid())}
            document["listed"] = [  # older programs do not read a file that has a number
                {key: value for key, value in vars(one).items() if value or key != "number"}
                for one in self._recorded.listed
            ]
            replace_file(self._path, json.dumps(document).encode() + b"\n", synced=False)
            self._written = self._recorded
        if self._written is None:  # the file is still that of the previous process
            with suppress(OSError):
                self._path.unlink()


def note_damage(damage: Damage, lost: Sequence[ChangeDescription], now_milliseconds: int) -> None:
    """Name the `lost` files in the folder of a damaged journal. Of one that was cut, name all that its last process had
    not sent; so call it before the next `UnsentRecord.write`."""
    before = (_read(damage.folder.parent / FILE) if damage.is_cut else None) or UnsentJournal()
    listed = [replace(one, reason="", hint="", number=0) for one in (*lost, *before.listed)]
    record = UnsentRecord(damage.folder, "")
    record.note(0 if damage.is_cut else len(lost), sum(one.size_bytes for one in lost), listed, now_milliseconds)
    record.write()


def read_unsent(mounts: Path) -> list[UnsentJournal]:
    """`read_waiting`, and what damaged journals have lost. Raises: Unreachable (the disk)."""
    lost = (_Lost(**vars(_read(path / FILE) or UnsentJournal()), folder=path) for path in damage_folders(mounts))
    return [*read_waiting(mounts), *lost]


def read_waiting(mounts: Path) -> list[UnsentJournal]:
    """The journals of a home that hold something for the library. Raises: Unreachable (the disk)."""
    found = []
    for number, taken in sorted(unfinished_journals(mounts).items()):
        journal = journal_path(mounts, number)
        counted = _read(journal / FILE)
        if not taken and (counted is None or _is_outdated(journal)):
            found.append(replace(counted or UnsentJournal(), mounted=False, changes=0))
        elif taken and (failure := _unreported_failure(journal, known := counted or UnsentJournal())):
            found.append(_Unwritable(known.directory, known.mounted, reason=failure.message, hint=failure.hint))
        elif counted is not None and counted.changes:
            found.append(replace(counted, mounted=counted.mounted and taken))
    return found


def count_unsent(mounts: Path) -> int:
    """How many changes the journals hold, for `format_unsent`; one for a journal that was not counted."""
    return sum(journal.changes or 1 for journal in read_waiting(mounts))


def discardable(journal: UnsentJournal) -> set[int]:
    """The numbers of its changes that may be discarded."""
    return {one.number for one in journal.listed if one.number}


def discard_unsent(mounts: Path, numbers: Sequence[int]) -> int:
    """Have the journals' processes discard these changes; how many there were. Raises: Unreachable."""
    requests = {
        _request(path.parent, number): number
        for path in glob(mounts, f"*/{FILE}")
        for number in discardable(_read(path) or UnsentJournal()).intersection(numbers)
    }
    deadline = time.monotonic() + DISCARD_SECONDS
    with ExitStack() as stack:
        for request in sorted(requests):
            stack.enter_context(locked_file(request))
        while left := [number for request, number in requests.items() if exists(request)]:
            if time.monotonic() >= deadline:
                raise Unreachable(
                    f"change {left[0]} was not discarded",
                    "close the programs that write to the file; if its mount has ended, start the coordinator",
                )
            time.sleep(POLL_SECONDS)
    return len(set(requests.values()))


def _request(journal: Path, number: int) -> Path:
    return journal / f"discard-{number}"


def _unreported_failure(journal: Path, counted: UnsentJournal) -> CollectiveError | None:
    """Why the journal's file cannot be rewritten, if changes may be waiting for which it gives no reason."""
    with suppress(OSError):
        if not (counted.listed and counted.reason) and (counted.changes or _is_outdated(journal)):
            return replace_failure(journal / LOCK, "the mount's journal cannot be written")
    return None


def _is_outdated(journal: Path) -> bool:
    """Whether the journal has records that are newer than its `unsent.json`."""
    try:
        return (journal / FILE).stat().st_mtime_ns < newest_record(journal)
    except FileNotFoundError:
        return True


def _read(path: Path) -> UnsentJournal | None:
    """What a file says, None when there is none that can be read. Its mount may be gone."""
    try:
        document = json.loads(path.read_text())
        del document["pid"], document["started"]  # for older programs
        document["changes"] = min(document["changes"], LISTED_CHANGES)  # beyond it, those count journal records
        listed = [ChangeDescription(**row) for row in document.pop("listed")]
        return UnsentJournal(**document, listed=listed)
    except OSError, ValueError, KeyError, TypeError:
        return None
