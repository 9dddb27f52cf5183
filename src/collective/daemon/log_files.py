"""The logs that a home keeps of its own processes: written besides stderr, rotated by size, read by `collective logs`.

`coordinator.log`, `node.log` and `mount.log` hold an event a line (JSON), and whatever else a process said.
"""

import contextlib
import io
import json
import os
import re
import threading
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Any

from collective.core.file_owners import open_or_create

PROCESSES = ("coordinator", "node", "mount")
LEVELS = ("debug", "info", "warning", "error")
TIME_FORMAT = "%Y-%m-%dT%H:%M:%SZ"  # in UTC; also that of the audit log
MOST_BYTES = 8 << 20  # of one log file; one rotated file is kept too
LAST_BYTES = 1 << 20  # of a log, searched for the error that a process ended with
ERROR_MARK = "collective: "  # begins what a process prints when it ends with an error
_EVENT_START = b'{"time": "'
_EVENT_TIME = re.compile(re.escape(_EVENT_START) + rb'([\d-]{10}T[\d:]{8}Z)"')
# Earlier versions logged no severity; their events' names end with what happened.
_OLD_ERROR = re.compile(r"(unexpected|broken|lost|fork|failed)$")
_OLD_WARNING = re.compile(r"(ended|late|silent|refused|held|warning|unavailable|stalled|cut|full|away|doubt)$|not_")


class LogFile:
    """A log file for what a process writes to stderr. If stderr is this file, it is only rotated. Thread-safe."""

    def __init__(self, path: Path, stderr: IO[str]) -> None:
        self._path = path
        self._descriptor, self._is_stderr = -1, False
        self._lock = threading.RLock()  # the garbage collector may log in the middle of a line
        with contextlib.suppress(OSError, ValueError):
            self._is_stderr = os.path.samestat(os.fstat(stderr.fileno()), path.stat())
        if self._is_stderr:
            self._descriptor = stderr.fileno()
        else:
            with contextlib.suppress(OSError), open_log_file(path) as file:
                self._descriptor = os.dup(file.fileno())

    def write(self, line: str) -> None:
        """Call it before the line goes to stderr, which may be rotated here. A full disk loses lines and nothing else.
        If no new log can be opened, the old one is filled up."""
        with self._lock, contextlib.suppress(OSError):
            opened = os.fstat(self._descriptor)
            if opened.st_size > MOST_BYTES or not _is_at(self._path, opened):  # deleted, or renamed by logrotate
                rotate_log(self._path)  # unless another process of the same log just did
                try:
                    with open_log_file(self._path) as fresh:
                        os.dup2(fresh.fileno(), self._descriptor, inheritable=self._is_stderr)
                except OSError:
                    if opened.st_size > MOST_BYTES:
                        return
            if not self._is_stderr:
                start = b"\n" if _ends_mid_line(self._path) else b""
                os.write(self._descriptor, start + line.encode(errors="replace") + b"\n")


def _is_at(path: Path, opened: os.stat_result) -> bool:
    with contextlib.suppress(OSError):
        return os.path.samestat(path.stat(), opened)
    return False


def _ends_mid_line(path: Path) -> bool:
    """Whether the last write to a log, by whichever process, was cut short."""
    with contextlib.suppress(OSError), path.open("rb", buffering=0) as file:  # an empty file refuses the seek
        file.seek(-1, os.SEEK_END)
        return file.read(1) != b"\n"
    return False


def open_log_file(path: Path) -> io.FileIO:
    """Open a log for appending. Raises: OSError."""
    return io.FileIO(open_or_create(path, os.O_WRONLY | os.O_APPEND), "a")


def time_before(line: bytes, earliest: str) -> str:
    """The time of an event's line, also of the audit log, if it is before `earliest` (TIME_FORMAT); else "". Several
    times as quick as parsing it. Each line must be asked: the clock may have been set back."""
    found = _EVENT_TIME.match(line) if earliest else None
    return stated if found and (stated := found[1].decode()) < earliest else ""


@dataclass(frozen=True)
class LogLine:
    """One line of a log. `time`: ISO 8601 in UTC. A line that is no event has `event` "" and its text in `fields`."""

    time: str
    process: str
    event: str
    fields: dict[str, Any]

    @property
    def text(self) -> str:
        """The line for people. It may contain text from other members, so escape it for a terminal."""
        if not self.event:
            return str(self.fields.get("text", ""))
        shown = (f"{name}={value}" for name, value in self.fields.items() if name != "severity")
        return "  ".join([self.event, *shown])

    @property
    def level(self) -> str:
        """The severity that the event states."""
        if not self.event:
            return "info" if str(self.fields.get("text", "")).startswith("ready") else "error"
        if (stated := self.fields.get("severity")) in LEVELS:
            return str(stated)
        if self.event.startswith("debug."):
            return "debug"
        return "error" if _OLD_ERROR.search(self.event) else "warning" if _OLD_WARNING.search(self.event) else "info"


@dataclass
class LogTail:
    """Reads one process's log, and later what was added. It skips events before `earliest` (TIME_FORMAT)."""

    path: Path
    process: str
    earliest: str = ""
    _offset: int = 0
    _file: tuple[int, int] = (0, 0)
    _time: str = ""
    _rest: bytes = field(default=b"", repr=False)

    def earlier(self) -> Iterator[LogLine]:
        """The lines of the rotated file."""
        with contextlib.suppress(OSError):
            yield from self._parse_all(_split(self.path.with_suffix(".log.1").read_bytes()))

    def new(self) -> Iterator[LogLine]:
        """What was not read yet."""
        if self._file != (0, 0) and _file_id(self.path) != self._file:
            before = self.path.with_suffix(".log.1")
            if _file_id(before) == self._file:
                yield from self._read(before)
        if _file_id(self.path) != self._file:
            self._file, self._offset, self._rest = _file_id(self.path), 0, b""
        yield from self._read(self.path)

    def _read(self, path: Path) -> Iterator[LogLine]:
        try:
            with path.open("rb") as file:
                if file.seek(0, os.SEEK_END) < self._offset:  # emptied in place, as logrotate's copytruncate does
                    self._offset, self._rest = 0, b""
                file.seek(self._offset)
                added = file.read()
        except OSError:
            return
        self._offset += len(added)
        *lines, self._rest = _split(self._rest + added)
        yield from self._parse_all(lines)

    def _parse_all(self, lines: list[bytes]) -> Iterator[LogLine]:
        for line in filter(None, lines):
            if skipped := time_before(line, self.earliest):
                self._time = skipped
            else:
                yield self._parse(line)

    def _parse(self, line: bytes) -> LogLine:
        text = line.decode(errors="replace")
        with contextlib.suppress(ValueError, TypeError, KeyError, AttributeError):
            fields = json.loads(text)
            self._time, event = str(fields.pop("time")), str(fields.pop("event"))
            return LogLine(self._time, self.process, event, fields)
        return LogLine(self._time, self.process, "", {"text": text})


def _split(text: bytes) -> list[bytes]:
    """Into lines, some of them empty. An event may follow a torn line where the log is a process's stderr."""
    return text.replace(_EVENT_START, b"\n" + _EVENT_START).split(b"\n")


def _file_id(path: Path) -> tuple[int, int]:
    """(device, inode), which changes when the file is replaced; (0, 0) if there is none."""
    try:
        found = path.stat()
    except OSError:
        return 0, 0
    return found.st_dev, found.st_ino


def last_error(path: Path, since_bytes: int) -> tuple[str, str]:
    """The message and hint of the last error logged after offset `since_bytes`; both "" if there is none."""
    try:
        with path.open("rb") as file:
            size = file.seek(0, os.SEEK_END)  # less than `since_bytes` when the log was rotated
            file.seek(max(since_bytes if since_bytes <= size else 0, size - LAST_BYTES))
            lines = file.read(LAST_BYTES).decode(errors="replace").splitlines()
    except OSError:
        return "", ""
    for number in range(len(lines) - 1, -1, -1):
        if lines[number].startswith(ERROR_MARK):
            hint = lines[number + 1] if lines[number + 1 :] else ""
            return lines[number].removeprefix(ERROR_MARK), hint.strip() if hint.startswith("  ") else ""
    return "", ""


def rotate_log(path: Path) -> None:
    """Rename the log to `.log.1` if it exceeds `MOST_BYTES`."""
    with contextlib.suppress(OSError):
        if path.stat().st_size > MOST_BYTES:
            path.replace(path.with_suffix(".log.1"))
