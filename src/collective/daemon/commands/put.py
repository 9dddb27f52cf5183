"""`put`: stores files and folders of this machine in the library, from the process that reads the plain bytes.

begin upload -> split, encrypt, send to the nodes -> commit -> wait for the level

Small files go in portions: one upload ticket, one connection and one commit for many names.
"""

from __future__ import annotations

import asyncio
import os
import stat
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, field, replace
from itertools import groupby
from pathlib import Path

from collective.catalog import DataStore, Node, Reader
from collective.catalog.commit.outbox import REFUSED, WAITING
from collective.catalog.commit.refused_files import refusal_reasons
from collective.catalog.models import path_text
from collective.catalog.retention.pins import nested_datastores
from collective.core.clock import Clock
from collective.core.errors import (
    MOVED,
    CollectiveError,
    Conflict,
    Corrupt,
    Full,
    Misconfigured,
    NotFound,
    Refused,
    moved_error,
)
from collective.core.layout import INLINE_LIMIT_BYTES
from collective.core.sizes import MIB, format_count
from collective.core.spool import Spool
from collective.daemon.commands.control import new_commit, open_control
from collective.daemon.commands.local_tree import (
    LocalFile,
    describe,
    flush_mapped_writes,
    judge_own_folders,
    read_small,
    read_tree,
    with_links_together,
)
from collective.daemon.commands.many_files import (
    RENAMED_ASIDE,
    Advance,
    Failures,
    LeftOut,
    Progress,
    conflict_path,
    portions,
)
from collective.daemon.commands.portion_upload import PortionUpload, growth_bytes, nodes_have, open_upload
from collective.daemon.commands.source_removal import RemovedLinks, SourceRemoval, check_may_move
from collective.daemon.coordinator_calls import CoordinatorCalls
from collective.daemon.home import Home
from collective.daemon.library_client import ReadSide, open_read_side
from collective.transfer.content.small_chunks import SMALL_BYTES
from collective.transfer.content.upload import SEND_AGAIN, TICKETS_TRIED
from collective.transfer.nodes.chunk_lists import chunks_of_pages, known_chunks
from collective.wire import control_pb2

FILES_AT_ONCE = 8  # large files, or batches of small ones
BATCH_FILES = 64  # small files; one batch is encrypted while another is sent
SHORT_WAIT_SECONDS = 1.0  # for a second copy, once one portion has timed out: there may be thousands more
LONG_WAIT_SECONDS = 5.0  # for a second copy; then the command says what it waits for
DIRTY_SECONDS = 600.0  # older files need no flush: Linux writes a dirty page back after 30 s by default
AWAITS_COPY = "all is stored in this home; waiting until a second home has it. After Ctrl-C the copying goes on"
AWAITS_WRITERS = "some files are new, and another user or machine may still be writing them; waiting half a minute"
REPLACED = "replaced a file of the same name, which `collective versions` or the trash keeps for a while"
LEAST_SKIPPED_BYTES = MIB  # if a smaller file does not fit, the DataStore is full and the run ends
AFTER_REFUSAL = "once the cause has ended: collective pending --retry; `collective pending` lists what is kept here"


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
    destinations: dict[bytes, bytes] = field(default_factory=dict)  # likewise: `_places` before the first source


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
        self.unread_files += other.unread_files
        self.notes += other.notes
        self.left_out.add_all(other.left_out)
        self.failures.errors += other.failures.errors


@dataclass(frozen=True)
class _UploadedFile:
    """A file that is ready to be committed. `sent_bytes`: how much of its content was not stored before."""

    file: LocalFile
    put: control_pb2.PutFile
    sent_bytes: int
    is_unread: bool = False


_Outcomes = dict[bytes, _UploadedFile | CollectiveError]  # by path in the library


@dataclass(frozen=True)
class _CommittedBatch:
    """What was committed together, to wait for its level. `queued`: the sources that the owner may not have, with
    their modes, by a key of `refusal_reasons`."""

    reply: control_pb2.CommitReply
    version_ids: list[bytes]
    queued: list[tuple[int | bytes, str, int]]


async def put_path(
    home: Home,
    source: Path,
    path: bytes,
    owner: str,
    options: PutOptions,
    advance: Advance,
    clock: Clock,
    flush_mounts: Callable[[CoordinatorCalls, Iterable[bytes]], Awaitable[None]],
) -> PutResult:
    """Store a file, or a folder with everything below.
    `flush_mounts` waits for what mounts have not sent at the paths that will be written.

    A file that cannot be stored does not keep the others of its folder from it. Raises: NotFound, Refused, Conflict,
    Full, Unreachable.
    """
    result = PutResult()
    level_timeout_seconds = options.level_timeout_seconds
    removal = None
    if options.move:
        check_may_move(source, home.path)
        removal = SourceRemoval(result.left_out, options.removed_links)
    judge = judge_own_folders(home, source)
    if not options.destinations:
        with home.reading() as reader:
            options.destinations.update(_places(reader, owner))
    files = await asyncio.to_thread(Spool, home.path, read_tree(source, path, result.left_out, result.failures, judge))
    progress = Progress(sum(file.size_bytes for file in files), advance)
    needs_node = any(file.size_bytes > INLINE_LIMIT_BYTES for file in files)
    async with open_control(home, need_running=needs_node) as control, open_read_side(home, clock) as side:
        await flush_mounts(control, (file.path for file in files))
        began, began_nanoseconds = clock.monotonic(), int(clock.wall() * 1e9)
        if removal is not None:
            find = side.reader.tree.find
            await asyncio.to_thread(removal.spare_on_shares, files, lambda at: find(at, owner or None) is not None)
        stored: list[_CommittedBatch] = []
        try:
            parts, existing = _by_datastore(side, files, owner)
        finally:  # a rename may be why a path lies in no DataStore
            _check_destinations(files, options.destinations, _places(side.reader, owner))
        with _reporting_early_end(removal, result, options.on_stopped):
            for store, part in parts:
                put = _Put(control, side, store, owner, options, result, progress, removal, level_timeout_seconds)
                if options.exact and store.readable:
                    await put.prepare_exact(file for file in part if file.path != path)
                stored += await put.run(part)
        result.notes += result.replaced.notes()
        if removal is not None:
            await asyncio.to_thread(removal.remove_folders, existing)
            result.removed, result.kept = removal.removed, removal.kept
            if not (result.kept or result.failures.errors) and (left := await asyncio.to_thread(removal.leftover)):
                result.notes.append(f"{source} still has files that came meanwhile or were left out, such as {left}")
        if not files[0].is_folder and result.failures.errors:
            raise result.failures.errors[0][1]
        result.seconds = clock.monotonic() - began
        if result.refused_by_members or (result.staged and options.level is None):
            level_timeout_seconds = 0.0  # no second home can take it now
        if result.kept:
            level_timeout_seconds = min(level_timeout_seconds, SHORT_WAIT_SECONDS)  # it was waited for
        reminder = asyncio.get_running_loop().call_later(LONG_WAIT_SECONDS, options.on_long_wait, AWAITS_COPY)
        try:
            await _await_level(control, stored, level_timeout_seconds, result)
        finally:
            reminder.cancel()
        result.level_seconds = clock.monotonic() - began
        await asyncio.to_thread(_add_late_answers, side.reader, stored, began_nanoseconds, result)
    return result


@contextmanager
def _reporting_early_end(
    removal: SourceRemoval | None, result: PutResult, tell: Callable[[str], None]
) -> Iterator[None]:
    """If an error or Ctrl-C ends a move, say what it has removed and replaced: no summary follows."""
    try:
        yield
    except BaseException:
        if removal is not None:
            removal.stop()
            if count := removal.removed:
                tell(f"stored and removed here so far: {format_count(count, 'file')}; the same command goes on")
            if removal.still_linked:
                tell(f"hard links outside the folder keep the space of {removal.still_linked} in use")
            for line in result.replaced.notes():
                tell(line)
        raise


def _add_late_answers(reader: Reader, stored: list[_CommittedBatch], began_nanoseconds: int, result: PutResult) -> None:
    """Correct `result` by what the owners have answered to its queued changes. The level says nothing about refused
    ones."""
    queues = {one.reply.store_id for one in stored if one.queued}
    is_waiting = any(reader.has_queued(store_id, WAITING) for store_id in queues)
    reasons = {store_id: refusal_reasons(reader, store_id, began_nanoseconds) for store_id in queues}
    refused = {
        source: (one.reply.store_id, reasons[one.reply.store_id][key], mode)
        for one in stored
        for key, source, mode in one.queued
        if key in reasons[one.reply.store_id]
    }
    for source, (store_id, reason, _) in refused.items():
        result.failures.add(source, Refused(f"{reader.store(store_id).owner} refused it: {reason}", AFTER_REFUSAL))
    if refused:
        result.refused_by_owner, result.level, result.holders = True, "local", [reader.own_domain]
    if (refused and not is_waiting) or (result.level == "two" and not result.kept):
        outdated = {note for one in stored if one.reply.staged for note in one.reply.notes[:1]}
        result.notes = [note for note in result.notes if note not in outdated]
        result.staged = sum(stat.S_ISREG(mode) for _, _, mode in refused.values())


def _places(reader: Reader, owner: str) -> dict[bytes, bytes]:
    """The DataStores' ids by the paths that name them; `owner` is empty for the joined tree."""
    return {
        store.path if owner else reader.tree.shown_path(store): store.feed_id
        for store in reader.datastores()
        if (store.owner == owner if owner else not store.is_hidden)
    }


def _check_destinations(files: Iterable[LocalFile], before: Mapping[bytes, bytes], now: Mapping[bytes, bytes]) -> None:
    """Raises: Conflict if a file's path has left its DataStore. Where it had none, one may have arrived."""

    def innermost(places: Mapping[bytes, bytes], path: bytes) -> bytes | None:
        while path and path not in places:
            path = path.rpartition(b"/")[0]
        return places.get(path)

    if before != now and any(innermost(before, one.path) not in (None, innermost(now, one.path)) for one in files):
        raise moved_error()


def _by_datastore(
    side: ReadSide, files: Spool[LocalFile], owner: str
) -> tuple[list[tuple[DataStore, Spool[LocalFile]]], list[LocalFile]]:
    """Group the files by DataStore, since others may be nested in the one that was named. Raises: NotFound.

    The second list has the folders that are DataStores or lead to one: they exist already and keep their attributes. A
    file with hard links in several DataStores is stored in each.
    """
    found: dict[bytes, tuple[DataStore, Spool[LocalFile]]] = {}
    existing = []
    first_names: dict[tuple[bytes, bytes], bytes] = {}  # by DataStore, and the file's first name in another
    for file in files:
        try:
            store, rest = side.reader.tree.datastore_at(file.path, owner or None)
        except NotFound:
            there = side.reader.tree.find(file.path, owner or None) if file.is_folder else None
            if there is None or there.store_id is not None:
                raise
            existing.append(file)
            continue
        if file.is_folder and (not rest or _is_virtual_parent(side, store, file, owner)):
            existing.append(file)
            continue
        if store.feed_id not in found:
            found[store.feed_id] = store, Spool(files.folder)
        placed = file
        if file.same_file and side.reader.tree.datastore_at(file.same_file, owner or None)[0].feed_id != store.feed_id:
            first = first_names.setdefault((store.feed_id, file.same_file), file.path)
            placed = replace(file, same_file=first if first != file.path else b"")
        found[store.feed_id][1].extend([placed])
    return list(found.values()), existing


def _is_virtual_parent(side: ReadSide, store: DataStore, folder: LocalFile, owner: str) -> bool:
    """Whether the folder shows in another member's DataStore only as the path to a nested one. Only the owner may
    create it."""
    if store.owner == side.reader.own_domain or not store.readable:
        return False
    there = side.reader.tree.find(folder.path, owner or None)
    return there is not None and there.store_id is None


@dataclass
class _Put:
    """The state of a put into one DataStore."""

    control: CoordinatorCalls
    side: ReadSide
    store: DataStore
    owner: str
    options: PutOptions
    result: PutResult
    progress: Progress
    removal: SourceRemoval | None
    level_timeout_seconds: float
    _upload_slots: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(FILES_AT_ONCE))
    _stored: list[_CommittedBatch] = field(default_factory=list)
    _errors: dict[bytes, CollectiveError] = field(default_factory=dict)  # by path in the library
    _linked: set[bytes] = field(default_factory=set)  # the paths of files that get hard links
    _unsafe: set[bytes] = field(default_factory=set)  # those of them that may lie on a failed node
    _replacing: set[bytes] = field(default_factory=set)  # paths at which a move finds another file
    _split: set[bytes] = field(default_factory=set)  # paths whose stored hard link is to be broken

    async def prepare_exact(self, files: Iterable[LocalFile]) -> None:
        """Find the hard links to split. Where only one of source and stored entry is a folder, give the stored one a
        conflict name instead of removing it: in the trash, the only copy of a folder that became a link to another disk
        would expire."""
        reader, seen = self.side.reader, set[int]()
        for file in files:
            try:
                existing = reader.tree.find(file.path, self.owner or None)
                if existing is None or existing.store_id != self.store.feed_id:
                    continue
                if existing.is_directory != file.is_folder:
                    if not (stat.S_ISLNK(file.status.st_mode) or os.access(file.source, os.R_OK, effective_ids=True)):
                        raise Misconfigured("cannot read it, so what is stored keeps its name")
                    if not (file.links_to_destination() or any(nested_datastores(reader, existing))):
                        await self._rename_aside(file.path)
                elif file.has_content and existing.link_count > 1:
                    if existing.ino in seen:
                        self._split.add(file.path)
                    seen.add(existing.ino)
            except ABOUT_ONE_FILE as error:  # storing it fails too, and is counted then
                self.result.notes.append(f"{file.source}: {error.message}")

    async def _rename_aside(self, path: bytes) -> None:
        aside = conflict_path(path, self.side.reader.own_domain, self.side.fetcher.clock.wall())
        move = control_pb2.MovePath(source=path, destination=aside, owner=self.owner)
        await self.control.call(new_commit(store_id=self.store.feed_id, move_path=move), control_pb2.CommitReply)
        self.result.notes.append(f"{RENAMED_ASIDE}: {path_text(aside)}")

    async def run(self, files: Sequence[LocalFile]) -> list[_CommittedBatch]:
        """Store the files, portion by portion. One portion is committed while the next is uploaded."""
        self._linked = {file.same_file for file in files}
        if self.removal is not None:
            self.removal.expect(files)
        first = control_pb2.BeginUploadRequest(path=files[0].path, owner=self.owner)
        if files[0].is_folder:
            first.path += b"/-"  # a user who may write in the folder need not be allowed to change it
        usual = await self.control.call(first, control_pb2.BeginUploadReply)
        if (self.options.level or usual.default_level) == "two":
            self.result.asked, self.result.insists = "two", self.options.level is not None
        has_quota = self.store.limits.quota_bytes or self.store.limits.member_quotas
        async with asyncio.TaskGroup() as group:
            committing: asyncio.Task[None] | None = None
            ordered = with_links_together(files)
            for portion in portions(ordered, lambda file: file.size_bytes, lambda file: bool(file.same_file)):
                has_large = any(file.size_bytes >= LEAST_SKIPPED_BYTES for file in portion)
                if committing is not None and self.removal is not None:
                    await committing  # a move needs extra space for one portion at most
                elif committing is not None and has_quota and has_large:
                    await committing  # so that the quota refuses a file before its upload, not at its commit
                self.side.reader.tree.check_still_in(self.store.feed_id, portion[0].path, self.owner or None)
                ready = await self._upload(portion)
                if committing is not None:
                    await committing
                committing = group.create_task(self._commit(ready))
        failed = {name for name, _ in self.result.failures.errors}
        folders = (file for file in files if file.is_folder and str(file.source) not in failed)
        for portion in portions(folders, lambda file: 0):  # again: creating their contents has changed their times
            await self._commit(await self._upload(portion))
        return self._stored

    def _fail(self, file: LocalFile, error: CollectiveError) -> None:
        self._errors[file.path] = self.result.failures.add(file.source, error)

    # ------------------------------------------------------------ contents

    async def _upload(self, portion: list[LocalFile]) -> list[_UploadedFile]:
        """Encrypt and upload the files of a portion. Those that cannot be stored are added to the failures."""
        unchanged = await asyncio.to_thread(self._unchanged, portion) if self.options.skip_unchanged else []
        outcomes: _Outcomes = {one.file.path: one for one in unchanged} if await self._is_on_nodes(unchanged) else {}
        self.progress.of_file()(sum(file.size_bytes for file in portion if file.path in outcomes))
        left = [file for file in portion if file.path not in outcomes]
        for _ in range(TICKETS_TRIED):
            outcomes |= await self._upload_what_fits(left)
            if not (left := [file for file in left if isinstance(outcomes[file.path], Refused)]):
                break
        for file in portion:
            if file.path in self._linked and isinstance(outcomes[file.path], _UploadedFile) and file.was_replaced():
                # its other names would get a content that they never had
                outcomes[file.path] = Conflict(f"{file.source} was replaced meanwhile", "put it again")
            if isinstance(error := outcomes[file.path], CollectiveError):
                self._fail(file, error)
        return [one for file in portion if isinstance(one := outcomes[file.path], _UploadedFile)]

    def _unchanged(self, portion: list[LocalFile]) -> list[_UploadedFile]:
        """The files that have the size and mtime of a version that this home holds, each with that version."""
        found = []
        for file in portion:
            if file.size_bytes > INLINE_LIMIT_BYTES:
                with suppress(*ABOUT_ONE_FILE):  # reading the file reports it
                    put = self._describe(file)
                    if put.mtime_nanoseconds != file.status.st_mtime_ns:
                        continue  # clamped to the range that can be stored, or changed since its size was listed
                    node = self._held_file(put)
                    stamp = file.size_bytes, put.mtime_nanoseconds
                    if node and (node.size_bytes, node.mtime_ns) == stamp and self._reuse_content(put, node):
                        found.append(_UploadedFile(file, put, 0, is_unread=True))
        return found

    async def _upload_what_fits(self, portion: list[LocalFile]) -> _Outcomes:
        """Skip the largest files until the rest fits. Later files of that size are not tried: on full disks, each would
        be read to its end only to be refused. Raises: Full."""
        skipped: _Outcomes = {file.path: error for file in portion if (error := self._too_large(file))}
        while True:
            portion = [file for file in portion if file.path not in skipped]
            try:
                return skipped | await self._upload_with_one_ticket(portion)
            except Full as full:
                largest = max(reversed(portion), key=lambda file: growth_bytes(self.side.reader, file, self.owner))
                skipped[largest.path] = self._refuse(largest, full)

    def _refuse(self, file: LocalFile, error: Full) -> Full:
        """Remember that files of this size do not fit, and return this file's error. Raises: `error` if the file needs
        less than `LEAST_SKIPPED_BYTES`."""
        if (needed_bytes := growth_bytes(self.side.reader, file, self.owner)) < LEAST_SKIPPED_BYTES:
            raise error
        self.options.refused[self.store.feed_id] = needed_bytes, error.bare()
        return self._too_large(file) or error

    def _too_large(self, file: LocalFile) -> TooLarge | None:
        limit_bytes, why = self.options.refused.get(self.store.feed_id, (0, None))
        if why and file.size_bytes >= limit_bytes and growth_bytes(self.side.reader, file, self.owner) >= limit_bytes:
            return TooLarge(f"no room for {file.source}: {why.message}", why.hint)
        return None

    async def _upload_with_one_ticket(self, portion: list[LocalFile]) -> _Outcomes:
        """The outcome of each file. Refused means that the node does not accept the ticket any more."""
        large = [file for file in portion if file.size_bytes > INLINE_LIMIT_BYTES]
        small = [file for file in portion if file.size_bytes <= SMALL_BYTES]
        opening = open_upload(self.control, self.side, large, self.owner) if large else nullcontext()
        async with opening as upload, asyncio.TaskGroup() as group:
            tasks = [group.create_task(self._upload_one(one, upload)) for one in large if one.size_bytes > SMALL_BYTES]
            for at in range(0, len(small), BATCH_FILES):
                tasks.append(group.create_task(self._upload_batch(small[at : at + BATCH_FILES], upload)))
        return {path: outcome for task in tasks for path, outcome in task.result().items()}

    async def _upload_batch(self, files: Sequence[LocalFile], upload: PortionUpload | None) -> _Outcomes:
        """Encrypt small files on one thread and send their chunks together. Falls back to `_upload_one`."""
        async with self._upload_slots:
            made = await asyncio.to_thread(lambda: [self._encrypt_small(file, upload) for file in files])
            chunks = {id_: encrypted for _, chunk in filter(None, made) for id_, encrypted in chunk.items()}
            try:
                sent = await upload.client.send_many(chunks) if upload is not None and chunks else set()
            except ABOUT_ONE_FILE:
                made, sent = [None] * len(files), set()  # retry them one by one, to find the file at fault
        found: _Outcomes = {}
        for file, one in zip(files, made, strict=True):
            if one is None:
                found |= await self._upload_one(file, upload)
                continue
            put, chunk = one
            size_bytes = put.content.size_bytes
            self.progress.of_file()(size_bytes)
            was_sent = not put.content.version_id or bool(chunk.keys() & sent)  # with the commit, or a chunk
            found[file.path] = _UploadedFile(file, put, size_bytes if was_sent else 0)
            sent -= chunk.keys()  # the same bytes in another file were not sent again
        return found

    def _encrypt_small(
        self, file: LocalFile, upload: PortionUpload | None
    ) -> tuple[control_pb2.PutFile, Mapping[bytes, memoryview]] | None:
        """A small file's description, and its encrypted chunk by id unless it is inline. None if the file needs
        `_upload_one`, which also reports errors."""
        try:
            put = self._describe(file)
            chunk: Mapping[bytes, memoryview] | None = {}
            if upload is not None and file.size_bytes > INLINE_LIMIT_BYTES:
                chunk = upload.encrypt(file, put)
                self._keep_version(put)
        except ABOUT_ONE_FILE:
            return None
        return None if chunk is None else (put, chunk)

    async def _upload_one(self, file: LocalFile, upload: PortionUpload | None) -> _Outcomes:
        advance = self.progress.of_file()
        async with self._upload_slots:
            try:
                put = await asyncio.to_thread(self._describe, file)
                if upload is not None and file.size_bytes > INLINE_LIMIT_BYTES:
                    sent = await upload.send(file, put, advance)
                    await asyncio.to_thread(self._keep_version, put)
                else:
                    sent = put.content.size_bytes
                    advance(sent)
            except ABOUT_ONE_FILE as error:
                advance(0)
                return {file.path: error.bare()}
        return {file.path: _UploadedFile(file, put, sent)}

    def _describe(self, file: LocalFile) -> control_pb2.PutFile:
        """The file's metadata and inline content, with the stored inode and version as the commit's preconditions."""
        on_unlisted = None if self.options.move or self.options.exact else self.result.note_unlisted
        put = describe(file, self.result.note_acl, on_unlisted, exact=self.options.exact)
        put.breaks_link = file.path in self._split
        if self.options.move and self.store.readable and not file.is_folder:
            there = self.side.reader.tree.find(file.path, self.owner or None)
            stamp = file.status.st_size, put.mtime_nanoseconds
            if there and stat.S_ISREG(there.mode) and (there.size_bytes, there.mtime_ns) != stamp:
                self._replacing.add(file.path)
        if not (file.has_content or put.symlink_target):
            return put
        existing = self.side.reader.tree.find(file.path, self.owner or None) if self.store.readable else None
        if existing and existing.is_directory and not file.follows_link:
            raise Conflict(
                f"{path_text(file.path)} is a folder in the library",
                "rename or remove that folder with `collective mv` or `collective rm -r`, and put it again"
                + ("" if self.options.exact else "; or see --exact in `collective put --help`"),
            )
        if file.has_content:
            if existing is not None:
                put.expected_inode, put.expected_version_id = existing.number, existing.version_id or b""
            if file.size_bytes <= INLINE_LIMIT_BYTES:
                put.content.inline = read_small(file.source)
                put.content.size_bytes = len(put.content.inline)
            elif self.options.skip_unchanged and self._is_recent(put):
                flush_mapped_writes(file.source)  # between taking the mtime and reading: the next run trusts that time
        elif existing and stat.S_ISREG(existing.mode) and file.links_to_destination():
            raise Conflict(f"{file.source} is a link to the file that it would replace", "remove the link")
        return put

    def _is_recent(self, put: control_pb2.PutFile) -> bool:
        return self.side.fetcher.clock.wall() - put.mtime_nanoseconds / 1e9 < DIRTY_SECONDS

    def _keep_version(self, put: control_pb2.PutFile) -> None:
        """Reuse the stored version if it has the same chunks and this home holds it: a new version would be replicated
        to every holder again."""
        if node := self._held_file(put):
            layout = self.side.reader.layout(self.store.feed_id, put.expected_version_id)
            if (layout.size_bytes, layout.pages) == (put.layout.size_bytes, put.layout.pages):
                self._reuse_content(put, node)

    def _held_file(self, put: control_pb2.PutFile) -> Node | None:
        """The file at the path, if this home holds the version that `put` expects there."""
        reader, expected = self.side.reader, put.expected_version_id
        is_held = expected and reader.own_domain in reader.holders(self.store.feed_id, expected)
        return reader.tree.find(put.path, self.owner or None) if is_held else None

    def _reuse_content(self, put: control_pb2.PutFile, node: Node) -> bool:
        """Give `put` the file's content; False if that has changed since `_describe`."""
        content = self.side.reader.tree.content(node).to_content()
        if content.version_id != put.expected_version_id:
            return False
        put.content.CopyFrom(content)
        for name in ("layout", "pages", "key_pages"):
            put.ClearField(name)
        return True

    # ------------------------------------------------------------ commits

    async def _commit(self, ready: list[_UploadedFile], *, is_sent_again: bool = False) -> None:
        """Commit the files together; if that is refused, one by one. Chunks that the nodes have lost meanwhile are sent
        again, once."""
        for one in ready:
            if one.file.same_file in self._errors:  # it would be linked to the older file at that path
                self._fail(one.file, self._errors[one.file.same_file])
        ready = [one for one in ready if one.file.same_file not in self._errors]
        if not ready:
            return
        by_file = [list(names) for _, names in groupby(ready, lambda one: one.file.same_file or one.file.path)]
        try:
            reply = await self.control.call(request := self._request(ready), control_pb2.CommitReply)
        except ABOUT_ONE_FILE as error:
            if error.hint == MOVED:
                raise
            if error.hint == SEND_AGAIN and not is_sent_again:
                await self._commit(await self._upload([one.file for one in ready]), is_sent_again=True)
            elif len(ready) > 1:
                for some in by_file if len(by_file) > 1 else [[one] for one in ready]:
                    await self._commit(some)
            else:
                self._fail(ready[0].file, error)
            return
        except Full as error:  # the owner's count is ahead of this home's. Of several files, some may be stored
            if len(by_file) > 1:
                raise
            for one in ready:
                self._fail(one.file, self._refuse(ready[0].file, error))
            return
        version_ids = [one.put.content.version_id for one in ready if one.put.content.version_id]
        may_be_queued = any(self.side.reader.has_queued(reply.store_id, state) for state in (WAITING, REFUSED))
        queued = await asyncio.to_thread(self._identify, ready, request.id.random) if may_be_queued else []
        self._stored.append(_CommittedBatch(reply, version_ids, queued))
        files = [one for one in ready if stat.S_ISREG(one.put.mode)]
        self.result.files += len(files)
        self.result.staged += len(files) if reply.staged else 0
        self.result.links += sum(stat.S_ISLNK(one.put.mode) for one in ready)
        self.result.bytes += sum(one.put.content.size_bytes for one in files)
        self.result.sent_bytes += sum(one.sent_bytes for one in files)
        self.result.unread_files += sum(one.is_unread for one in files)
        self.result.notes += reply.notes
        self.result.refused_by_members |= reply.refused_by_members
        for one in ready:
            if one.file.path in self._replacing:
                self.result.replaced.add(REPLACED, one.file.source)
        if self.removal is not None:
            await self._remove_sources(self.removal, ready, reply)

    def _identify(self, ready: list[_UploadedFile], request_id: bytes) -> list[tuple[int | bytes, str, int]]:
        """`_CommittedBatch.queued`. Inodes are looked up now, since other members' changes may take the names. Without
        READ there is no tree, and the file's only operation has the request's id."""
        found = []
        for one in ready:
            node = self.side.reader.tree.find(one.file.path, self.owner or None) if self.store.readable else None
            found.append((node.number if node else request_id, str(one.file.source), one.put.mode))
        return found

    async def _remove_sources(
        self, removal: SourceRemoval, ready: list[_UploadedFile], reply: control_pb2.CommitReply
    ) -> None:
        """Remove the sources of what was just committed, as soon as it has reached the level that was asked for."""
        files = [one.file for one in ready]
        if reply.refused_by_members:
            removal.keep(files, "other homes refuse this machine")
            return
        if reply.staged:
            removal.keep(files, "its new owner has not taken it yet")
            return
        if (seconds := await asyncio.to_thread(removal.seconds_until_quiet, files)) > LONG_WAIT_SECONDS:
            self.options.on_long_wait(AWAITS_WRITERS)
        await asyncio.sleep(seconds)
        reached = PutResult(asked=self.result.asked, insists=self.result.insists)
        await _await_level(self.control, self._stored[-1:], self.level_timeout_seconds, reached)
        if reached.asked == "two" != reached.level:
            removal.keep(files, f"no second home holds it yet ({reached.reason})")
            self.level_timeout_seconds = min(self.level_timeout_seconds, SHORT_WAIT_SECONDS)
        elif reached.level == "two" or await self._is_on_nodes(ready):
            await asyncio.to_thread(removal.remove, files)
        else:
            self._unsafe.update(self._linked.intersection(file.path for file in files))
            removal.keep(files, "a storage node has failed meanwhile; put it again")

    async def _is_on_nodes(self, ready: list[_UploadedFile]) -> bool:
        """Whether all chunks are on nodes that answer now. The commit's own check is not enough: it may be long ago,
        and skips reused versions."""
        if any(one.file.same_file in self._unsafe for one in ready):
            return False
        chunks = chunks_of_pages(page for one in ready for page in one.put.pages)
        large = [one.put for one in ready if one.put.content.version_id]
        for put in large:
            if not put.pages:
                chunks += known_chunks(self.side.reader, (self.store.feed_id, put.content.version_id))
        return not chunks or await nodes_have(self.control, self.side, large[0].path, self.owner, chunks)

    def _request(self, ready: list[_UploadedFile]) -> control_pb2.CommitRequest:
        request = new_commit(store_id=self.store.feed_id)
        if self.removal is not None:  # links and special files have no `expected_inode`, so they may exist already
            request.catch_up = any(
                one.put.expected_inode or not (one.file.has_content or one.file.is_folder) for one in ready
            )
        if len(ready) == 1 and ready[0].file.has_content:
            request.put_file.CopyFrom(ready[0].put)
            request.put_file.owner = self.owner
        else:
            request.put_many.path, request.put_many.owner = ready[0].put.path, self.owner
            request.put_many.files.extend(one.put for one in ready)
        return request


async def _await_level(
    control: CoordinatorCalls, stored: list[_CommittedBatch], timeout_seconds: float, result: PutResult
) -> None:
    """Wait until the entry, which has names and inline contents, reaches the level; then each version, since a reused
    one belongs to an earlier entry. `result` gets the lowest level reached."""
    if result.asked != "two":
        return
    result.level = "two"
    for one in stored:
        waiting = [b"", *one.version_ids]
        while waiting:
            request = control_pb2.AwaitLevelRequest(
                store_id=one.reply.store_id,
                version_id=waiting[0],
                more_versions=waiting[1:] if waiting[0] else [],  # `holders` is to be of a version
                position=None if one.reply.staged else one.reply.position,  # it has only the answered part
                level="two",
                timeout_milliseconds=int(timeout_seconds * 1000),
                unless_away=not result.insists,
            )
            reply = await control.call(request, control_pb2.AwaitLevelReply, timeout_seconds + 10)
            result.holders = sorted(reply.holders)
            if reply.level != "two":
                result.level, result.reason = reply.level, reply.reason
                return
            waiting = waiting[1 + reply.more_reached :]
