"""The audit log: who changed what in this home, and which files other members opened or were refused.

A member's first refusal in a DataStore gets a line; further ones are counted, and summed up in one line.
Nine friends who scan 65,000 files each fill all log files that are kept. So before a log file is deleted, its lines
about changes move to a second log of the same form. There `source` names the file and line that each came from.

One JSON object a line; `previous` is the SHA-256 of the line before, which reveals a changed or missing line. A program
that may write the file can rewrite all of it: a copy elsewhere, or the last hash on paper, proves more.
"""

from __future__ import annotations

import asyncio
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
from typing import Any

from google.protobuf.message import Message

from collective.core.bounded_map import BoundedMap
from collective.core.clock import Clock
from collective.core.errors import CollectiveError, Refused
from collective.core.file_lookup import exists, list_folder
from collective.core.observe import SILENT, Field, Observer, Severity
from collective.core.whole_files import sync_folder
from collective.daemon.log_files import TIME_FORMAT, open_log_file
from collective.daemon.write_behind import HOME_WRITES
from collective.net.methods import RPC, Caller, Handler
from collective.wire import control_pb2, feed_pb2

RECENT, OLDER = "audit", "audit.older"  # the names of the two logs
_READS = b'"event": "file'  # in the lines about files that were opened, prepared or refused
FILE_BYTES = 8 << 20
FILES_KEPT = 16
REPEATED_SECONDS = 900.0  # a player that goes on reading asks for a new ticket now and then
REMEMBERED = 4096
UNWRITTEN_BYTES = 1 << 20  # some 4,000 lines
_CHANGING = {name.removeprefix("Control/") for name, one in RPC.items() if name.startswith("Control/") and one.changes}
# The feeds name who wrote files, and pins lose nothing.
ADMINISTRATIVE = (_CHANGING - {"Commit", "Pin"}) | {"AllowRecovery", "ShareRights", "UnshareRights"}
SHOWN_FIELDS = (
    "path",
    "new_path",
    "subject",
    "rights",
    "member",
    "member_domain",
    "successor",
    "name",
    "capabilities",
    "for_domain",
    "reason",
    "really",
    "undo",
    "with_versions",
    "replicas",
    "keep_seconds",
    "keep_versions",
    "append_only",
    "quota_bytes",
)
NOTED_EVENTS = frozenset({"member.admitted", "machine.enrolled", "certificate.renewed", "recovery.handed_out"})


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
        self._submit([(event, fields)])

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

    def _submit(self, events: Sequence[tuple[str, Mapping[str, object]]]) -> None:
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
        """Append a file's lines that are not about reads, with their times; returns whether that worked. A newly opened
        log resumes an interrupted copy. Raises: OSError."""
        lines, events = source.read_bytes().splitlines(keepends=True), []
        # `verify_audit` would take the event loop a third of a second
        if not all(sha256(before).hexdigest().encode() in line for before, line in pairwise(lines)):
            events.append(("audit.damaged", {"file": source.name}))
        for number, line in enumerate(lines, 1):
            if _READS not in line:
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
        if events:
            self._submit(events)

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


def audited(
    handlers: Mapping[str, Handler], log: AuditLog, own: str, path_of: Callable[[bytes, bytes], str]
) -> Mapping[str, Handler]:
    """The same handlers, with administrative changes and other members' reads noted, and all reads counted.

    `own` is this member's domain; `path_of` tells what (store, version) is called.
    """
    auditor, found = _Auditor(log, own, path_of), dict(handlers)
    for name, handler in handlers.items():
        if name in ADMINISTRATIVE:
            found[name] = partial(auditor.change, name, handler)
        elif name == "OpenVersion":
            found[name] = partial(auditor.open_version, handler)
        elif name == "OpenVersions":
            found[name] = partial(auditor.open_versions, handler)
    return found


@dataclass(frozen=True)
class _Auditor:
    """Answers calls with their handlers, and notes them."""

    log: AuditLog
    own: str
    path_of: Callable[[bytes, bytes], str]

    async def change(self, name: str, handler: Handler, caller: Caller, request: Message) -> Any:
        parts = [request, *(getattr(request, name) for name in ("limits", "component") if hasattr(request, name))]
        fields = [field for part in parts for field in part.ListFields()]
        about = {field.name: _plain(value) for field, value in fields if field.name in SHOWN_FIELDS}
        if "path" in about:
            about["path"] = str(about["path"]).removesuffix(f"@{self.own}")
        by, _ = self._who(caller)
        try:
            reply = await handler(caller, request)
        except CollectiveError as error:
            self.log.note(name, by=by, **about, outcome=f"refused: {error.message}")
            raise
        except asyncio.CancelledError:
            self.log.note(name, by=by, **about, outcome="interrupted, perhaps done")
            raise
        self.log.note(name, by=by, **about, outcome=_outcome(request, reply))
        await asyncio.to_thread(self.log.sync)
        return reply

    async def open_version(self, handler: Handler, caller: Caller, request: control_pb2.OpenVersionRequest) -> Any:
        """The reader's first byte does not wait for the line about it."""
        (who, member), loop = self._who(caller), asyncio.get_running_loop()
        try:
            reply = await handler(caller, request)
        except CollectiveError as error:  # what is merely not here was not refused
            if member != self.own and (isinstance(error, Refused) or getattr(error, "was_refused", False)):
                loop.call_soon(self._note_refused, who, request.store_id, request.version_id)
            raise
        opened = [] if request.is_prefetch else [request.version_id]
        loop.call_soon(self._note_opened, caller, request.store_id, opened, int(request.is_prefetch))
        return reply

    async def open_versions(self, handler: Handler, caller: Caller, request: control_pb2.OpenVersionsRequest) -> Any:
        reply = await handler(caller, request)
        granted = [id_ for id_, one in zip(request.version_ids, reply.versions, strict=True) if one.signed_ticket]
        if request.opened == request.version_ids:  # a repair or pin, which opens at once whatever it gets
            self._note_opened(caller, request.store_id, granted, 0)
        else:
            self._note_opened(caller, request.store_id, request.opened, len(granted))
        return reply

    def _who(self, caller: Caller) -> tuple[str, str]:
        """(address, member domain); commands on this machine have no certificate."""
        identity = caller.identity
        return (str(identity.address), identity.member_domain) if identity else (f"coord@{self.own}", self.own)

    def _note_opened(self, caller: Caller, store_id: bytes, opened: Sequence[bytes], prepared: int) -> None:
        who, member = self._who(caller)
        if opened:
            self.log.opened_files[store_id, member] += len(opened)  # the handler has checked that both are real
        if member != self.own:
            self.log.note_opened(who, opened, partial(self.path_of, store_id))
            if prepared:
                self.log.note("files.prepared", by=who, path=self.path_of(store_id, b""), files=prepared)

    def _note_refused(self, who: str, store_id: bytes, version_id: bytes) -> None:
        if self.log.note_refused(who, store_id, partial(self.path_of, store_id, version_id)):
            asyncio.get_running_loop().call_later(REPEATED_SECONDS + 1, self.log.sum_up)


def _outcome(request: Message, reply: Message) -> str:
    """The outcome of a call that was not refused. A removal may be a dry run; emptying the trash may have to wait."""
    if getattr(request, "dry_run", False) or not getattr(request, "really", True):
        return "only asked what it means"
    waits_for = getattr(reply, "waits_for", ())
    return f"incomplete: {'; '.join(waits_for)}" if waits_for else "done"


def _plain(value: object) -> object:
    if isinstance(value, bytes):
        return value.decode(errors="replace")
    if isinstance(value, str | bool | int):
        return value
    items: list[Any] = [*value]  # type: ignore[misc]  # a repeated field: capabilities, or rights
    names = [one for one in items if isinstance(one, str)]
    return names or [feed_pb2.Right.Name(right).lower() for right in items if right in feed_pb2.Right.values()]


@dataclass(frozen=True)
class AuditedObserver(Observer):
    """Passes events on, and notes who was let in."""

    log: AuditLog
    observer: Observer

    def event(self, name: str, severity: Severity, **fields: Field) -> None:
        if name in NOTED_EVENTS:
            self.log.note(name, **fields)
        self.observer.event(name, severity, **fields)


def read_audit(folder: Path, name: str = RECENT) -> Iterator[bytes]:
    """All lines that are kept in one log, the oldest first."""
    for path in (*_old_files(folder, name), folder / f"{name}.jsonl"):
        if exists(path):
            with path.open("rb") as file:
                yield from file


def verify_audit(lines: Iterable[bytes]) -> tuple[int, str]:
    """(lines, "" or where the chain is broken)."""
    count, previous = 0, None
    for line in lines:
        try:
            document = json.loads(line)
            said = document["previous"]
        except (ValueError, LookupError, TypeError):
            return count, f"line {count + 1} cannot be read"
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
