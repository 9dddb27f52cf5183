"""The audit log: who changed what in this home, and which files other members opened, removed, moved or were refused.

A member's first refusal in a DataStore gets a line; further ones are counted, and summed up in one line.
Nine friends who scan 65,000 files each fill all log files that are kept. So before a log file is deleted, its lines
about administrative changes move to a second log of the same form. There `source` names each one's file and line.

One JSON object a line; `previous` is the SHA-256 of the line before, which reveals a changed or missing line. A program
that may write the file can rewrite all of it: a copy elsewhere, or the last hash on paper, proves more.
"""

import json
import os
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from hashlib import sha256
from itertools import pairwise
from pathlib import Path

from collective.core.bounded_map import BoundedMap
from collective.core.clock import Clock
from collective.core.file_lookup import exists, list_folder
from collective.core.observe import SILENT, Observer
from collective.core.whole_files import sync_folder
from collective.daemon.log_files import TIME_FORMAT, open_log_file
from collective.daemon.write_behind import HOME_WRITES

RECENT, OLDER = "audit", "audit.older"  # the names of the two logs
_OF_FILES = b'"event": "file'  # in the lines about files that were opened, prepared, refused, removed or moved
FILE_BYTES = 8 << 20
FILES_KEPT = 16
REPEATED_SECONDS = 900.0  # a player that goes on reading asks for a new ticket now and then
REMEMBERED = 4096
UNWRITTEN_BYTES = 1 << 20  # some 4,000 lines


@dataclass
class AuditLog:
    """Appends to `audit.jsonl` in a folder; full files are set aside, the oldest go.

    A full disk fails no call: lines wait in memory for the next write, and beyond a limit they are counted.
    Lines are chained and written on the thread of `HOME_WRITES`.
    """

    folder: Path
    clock: Clock
    observer: Observer = SILENT
    name: str = RECENT
    # (DataStore, member) -> files since the start, this home's too. A film that is watched counts every ten minutes.
    opened_files: Counter[tuple[bytes, str]] = field(default_factory=Counter)
    _previous: str = ""
    _unwritten: bytes = b""
    _dropped: int = 0
    _opened: dict[tuple[str, bytes], float] = field(default_factory=lambda: BoundedMap(REMEMBERED))
    # (caller, DataStore) -> time of the first refusal, number of further ones
    _refused: dict[tuple[str, bytes], tuple[float, int]] = field(default_factory=dict)

    def __post_init__(self) -> None:
        lines = self._path.read_bytes().splitlines(keepends=True) if exists(self._path) else []
        if lines and not lines[-1].endswith(b"\n"):  # the machine stopped in the middle of a line
            with self._path.open("r+b") as file:
                file.truncate(sum(map(len, lines[:-1])))
            lines.pop()
        if not lines and (full := _old_files(self.folder, self.name)):
            lines = full[-1].read_bytes().splitlines(keepends=True)
        self._previous = sha256(lines[-1]).hexdigest() if lines else ""
        self._last_line_at_start = b"".join(lines[-1:])
        self._delete_oldest()  # a crash may have interrupted it

    @property
    def _path(self) -> Path:
        return self.folder / f"{self.name}.jsonl"

    def note(self, event: str, **fields: object) -> None:
        """One line. Values are plain; nothing secret stands in them."""
        self.note_all([(event, fields)])

    def sync(self) -> bool:
        """Make the lines so far durable; whether that worked. A disk that fails has its own finding."""
        HOME_WRITES.flush()
        return self._sync()

    def _sync(self) -> bool:
        with suppress(OSError), open_log_file(self._path) as file:
            os.fsync(file.fileno())
            sync_folder(self.folder)  # the file may be new
            return not self._unwritten
        return False

    def close(self) -> None:
        """Write what was only counted or buffered so far."""
        self.sum_up(0)
        HOME_WRITES.flush()
        if self._unwritten:
            self._append([], self.clock.wall())

    def note_all(self, events: Sequence[tuple[str, Mapping[str, object]]]) -> None:
        """A line for each (event, fields), in one write."""
        if events:
            HOME_WRITES.write(partial(self._append, events, self.clock.wall()))

    def _append(self, events: Sequence[tuple[str, Mapping[str, object]]], now: float) -> None:
        moment = time.strftime(TIME_FORMAT, time.gmtime(now))
        previous, lines = self._previous, [self._unwritten]
        gap = [("audit.dropped", {"lines": self._dropped})] if self._dropped else []
        for event, fields in (*gap, *events):
            document = {"time": moment, "event": event, **fields, "previous": previous}
            lines.append(json.dumps(document, ensure_ascii=False).encode(errors="replace") + b"\n")
            previous = sha256(lines[-1]).hexdigest()
        try:
            size_bytes = self._write(b"".join(lines))
        except OSError as error:
            if not self._unwritten:
                self.observer.error("audit.not_written", reason=str(error))
            if len(self._unwritten) < UNWRITTEN_BYTES:
                self._previous, self._unwritten = previous, b"".join(lines)
            else:
                self._dropped += len(events)
            return
        self._previous, self._unwritten, self._dropped = previous, b"", 0
        if size_bytes >= FILE_BYTES:
            self._rotate()

    def _write(self, lines: bytes) -> int:
        """Append all of them or none, since half a line would break the chain; the file's size. Raises: OSError."""
        with open_log_file(self._path) as file:
            size_bytes = file.tell()
            try:
                while lines:
                    lines = lines[file.write(lines) :]
            except OSError:
                file.truncate(size_bytes)
                raise
            return file.tell()

    def _rotate(self) -> None:
        with suppress(OSError):  # the next line tries again
            self._sync()  # no later sync reaches this file
            last = max(map(_number, _old_files(self.folder, self.name)), default=0)  # the clock may be set back
            self._path.rename(self.folder / f"{self.name}-{max(last + 1, int(self.clock.wall() * 1000))}.jsonl")
            self._delete_oldest()

    def _delete_oldest(self) -> None:
        """Delete the files beyond `FILES_KEPT`. One whose changes cannot be copied to the older log stays, until twice
        as many files are kept."""
        with suppress(OSError):  # the next full file tries again
            surplus = _old_files(self.folder, self.name)[:-FILES_KEPT]
            for old in surplus:
                must_move = self.name == RECENT and old in surplus[-FILES_KEPT:]
                if must_move and not AuditLog(self.folder, self.clock, self.observer, OLDER).copy_changes(old):
                    return
                old.unlink()

    def copy_changes(self, source: Path) -> bool:
        """Append a file's lines that are not about files, with their times; returns whether that worked. A newly opened
        log resumes an interrupted copy. Raises: OSError."""
        lines, events = source.read_bytes().splitlines(keepends=True), []
        # `verify_audit` would take the event loop a third of a second
        if not all(sha256(before).hexdigest().encode() in line for before, line in pairwise(lines)):
            events.append(("audit.damaged", {"file": source.name}))
        for number, line in enumerate(lines, 1):
            if _OF_FILES not in line:
                with suppress(ValueError, LookupError, TypeError):  # a damaged line
                    document, place = json.loads(line), f"{source.name}:{number}"
                    events.append((document["event"], {**document, "source": place}))
                    if f'"source": "{place}"'.encode() in self._last_line_at_start:
                        events.clear()
        self._append(events, self.clock.wall())
        return self._sync()

    def note_opened(self, caller: str, version_ids: Iterable[bytes], describe: Callable[[bytes], str]) -> None:
        """Log files that another member opened, each once in `REPEATED_SECONDS`. `describe` gives a version's path.
        Opens by a coordinator are marked, since no person asked for them."""
        now, events = self.clock.monotonic(), []
        outcome = "opened to check or copy it" if caller.startswith("coord@") else "opened"
        for version_id in version_ids:
            key = caller, version_id
            if now - self._opened.get(key, -REPEATED_SECONDS) < REPEATED_SECONDS:
                continue
            self._opened[key] = now
            events.append(("file.opened", {"by": caller, "path": describe(version_id), "outcome": outcome}))
        self.note_all(events)

    def note_refused(self, caller: str, store_id: bytes, path: Callable[[], str]) -> bool:
        """Log that a member was refused a file. False if that is only counted, for `sum_up`."""
        key = caller, store_id
        if key in self._refused:
            since, more = self._refused[key]
            self._refused[key] = since, more + 1
            return False
        if len(self._refused) >= REMEMBERED:
            self.sum_up(0)
        self._refused[key] = self.clock.monotonic(), 0
        self.note("file.opened", by=caller, path=path(), outcome="refused")
        return True

    def sum_up(self, counted_seconds: float = REPEATED_SECONDS) -> None:
        """Log the counts of further refusals that have been collected for at least `counted_seconds`."""
        now = self.clock.monotonic()
        for key, (since, more) in list(self._refused.items()):
            if now - since >= counted_seconds:
                del self._refused[key]
                if more:
                    self.note("files.refused", by=key[0], files=more)


def read_audit(folder: Path, name: str = RECENT) -> Iterator[bytes]:
    """All lines that are kept in one log, the oldest first."""
    for path in (*_old_files(folder, name), folder / f"{name}.jsonl"):
        if exists(path):
            with path.open("rb") as file:
                yield from file


def has_all_files(folder: Path, name: str = RECENT) -> bool:
    """Whether a log has too few files for one to have been deleted as the oldest."""
    return len(_old_files(folder, name)) < FILES_KEPT


def verify_audit(lines: Iterable[bytes], *, from_start: bool = False) -> tuple[int, str]:
    """(lines, "" or where the chain is broken). `from_start`: no line may have stood before the first."""
    count, previous = 0, None
    for line in lines:
        try:
            document = json.loads(line)
            said = document["previous"]
        except ValueError, LookupError, TypeError:
            return count, f"line {count + 1} cannot be read"
        if previous is None and from_start and said:
            return count, f"the lines before {document.get('time')} are missing"
        if previous is not None and said != previous:
            return count, f"line {count + 1}, of {document.get('time')}, does not follow the one before it"
        previous, count = sha256(line).hexdigest(), count + 1
    return count, ""


def _old_files(folder: Path, name: str) -> list[Path]:
    """Not the copies that a user keeps beside them, such as audit-2026-12-01.jsonl."""
    numbered = (path for path in list_folder(folder, f"{name}-*.jsonl") if path.stem.partition("-")[2].isdecimal())
    return sorted(numbered, key=_number)


def _number(old_file: Path) -> int:
    return int(old_file.stem.partition("-")[2])
