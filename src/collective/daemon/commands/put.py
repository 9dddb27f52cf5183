"""`put`: stores files and folders of this machine in the library, from the process that reads the plain bytes.

begin upload -> split, encrypt, send to the nodes -> commit -> wait for the level

Small files go in portions: one upload ticket, one connection and one commit for many names. This module commits;
`put_contents` uploads.
"""

import asyncio
import os
import stat
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import chain, groupby
from pathlib import Path

from collective.catalog import DataStore, Reader
from collective.catalog.commit.outbox import REFUSED, WAITING
from collective.catalog.commit.refused_files import refusal_reasons
from collective.catalog.models import path_text
from collective.catalog.retention.pins import nested_datastores
from collective.core.clock import Clock
from collective.core.errors import MOVED, CollectiveError, Conflict, Full, Misconfigured, Refused
from collective.core.layout import INLINE_LIMIT_BYTES
from collective.core.sizes import format_count
from collective.core.spool import Spool
from collective.daemon.commands.control import new_commit, open_control
from collective.daemon.commands.local_tree import (
    LocalFile,
    has_keys_of_a_home,
    judge_own_folders,
    read_tree,
    with_links_together,
)
from collective.daemon.commands.many_files import RENAMED_ASIDE, Advance, Progress, conflict_path, portions
from collective.daemon.commands.put_contents import LEAST_SKIPPED_BYTES, ContentUploader, UploadedFile
from collective.daemon.commands.put_destinations import by_datastore, check_destinations, datastores_by_path
from collective.daemon.commands.put_options import ABOUT_ONE_FILE, PutOptions, PutResult
from collective.daemon.commands.source_removal import SourceRemoval, check_may_move
from collective.daemon.coordinator_calls import CoordinatorCalls
from collective.daemon.home import Home
from collective.daemon.library_client import ReadSide, open_read_side
from collective.transfer.content.upload import SEND_AGAIN
from collective.wire import control_pb2

SHORT_WAIT_SECONDS = 1.0  # for a second copy, once one portion has timed out: there may be thousands more
LONG_WAIT_SECONDS = 5.0  # for a second copy; then the command says what it waits for
AWAITS_COPY = "all is stored in this home; waiting until a second home has it. After Ctrl-C the copying goes on"
AWAITS_WRITERS = "some files are new, and another user or machine may still be writing them; waiting half a minute"
REPLACED = "replaced a file of the same name, which `collective versions` or the trash keeps for a while"
KEYS_STORED = (
    "{} has keys of a home: every reader of the copy can act as that home."
    " To protect a home against loss, `collective recovery setup` is enough"
)
AFTER_REFUSAL = "once the cause has ended: collective pending --retry; `collective pending` lists what is kept here"

_Queued = tuple[bytes, int | bytes, str, int]
"""A file that the owner may not have: its DataStore, its key in `refusal_reasons`, its source and its mode."""


@dataclass(frozen=True)
class _CommittedBatch:
    """What was committed together, to wait for its level."""

    reply: control_pb2.CommitReply
    version_ids: list[bytes]


async def put_path(
    home: Home,
    sources: Mapping[Path, bytes],
    owner: str,
    options: PutOptions,
    advance: Advance,
    clock: Clock,
    flush_mounts: Callable[[CoordinatorCalls, Iterable[bytes]], Awaitable[None]],
) -> PutResult:
    """Store a file, a folder with everything below, or several files, each at its path.
    `flush_mounts` waits for what mounts have not sent at the paths that will be written.

    A file that cannot be stored does not keep the others from it. Raises: NotFound, Refused, Conflict, Full,
    Unreachable.
    """
    result = PutResult()
    level_timeout_seconds = options.level_timeout_seconds
    source, named, removal = next(iter(sources)), set(sources.values()), None
    if options.move:
        for one in sources:
            check_may_move(one, home.path)
        removal = SourceRemoval(result.left_out, options.removed_links, options.removed_sources)
    result.notes += (KEYS_STORED.format(one) for one in sources if has_keys_of_a_home(one))
    judge = judge_own_folders(home, source)
    if not options.destinations:
        with home.reading() as reader:
            options.destinations.update(datastores_by_path(reader, owner))
    trees = (read_tree(one, path, result.left_out, result.failures, judge) for one, path in sources.items())
    files = await asyncio.to_thread(Spool, home.path, chain.from_iterable(trees))
    progress = Progress(sum(file.size_bytes for file in files), advance)
    needs_node = any(file.size_bytes > INLINE_LIMIT_BYTES for file in files)
    async with open_control(home, need_running=needs_node) as control, open_read_side(home, clock) as side:
        await flush_mounts(control, (file.path for file in files))
        began, began_nanoseconds = clock.monotonic(), int(clock.wall() * 1e9)
        if removal is not None:
            find = side.reader.tree.find
            await asyncio.to_thread(removal.spare_on_shares, files, lambda at: find(at, owner or None) is not None)
        stored: list[_CommittedBatch] = []
        queued: Spool[_Queued] = Spool(home.path)
        try:
            parts, existing = by_datastore(side, files, owner)
        finally:  # a rename may be why a path lies in no DataStore
            check_destinations(files, options.destinations, datastores_by_path(side.reader, owner))
        if removal is not None and len(sources) > 1 and len(parts) > 1:  # a later part may fail as a whole
            raise Refused("these files go into several DataStores", "move them one at a time")
        with _reporting_early_end(removal, result, options.on_stopped):
            for store, part in parts:
                put = _Put(
                    control, side, store, owner, options, result, progress, removal, level_timeout_seconds, queued
                )
                if options.exact and store.readable:
                    await put.prepare_exact(file for file in part if file.path not in named)
                stored += await put.run(part)
        result.notes += result.replaced.notes()
        if removal is not None:
            await asyncio.to_thread(removal.remove_folders, existing)
            result.removed, result.kept = removal.removed, removal.kept
            if not (result.kept or result.failures.errors) and (left := await asyncio.to_thread(removal.leftover)):
                result.notes.append(f"{source} still has files that came meanwhile or were left out, such as {left}")
        if len(files) == 1 and not files[0].is_folder and result.failures.errors:
            raise result.failures.error_at(0)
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
        await asyncio.to_thread(_add_late_answers, side.reader, stored, queued, began_nanoseconds, result)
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


def _add_late_answers(
    reader: Reader, stored: list[_CommittedBatch], queued: Spool[_Queued], began_nanoseconds: int, result: PutResult
) -> None:
    """Correct `result` by what the owners have answered to its queued changes. The level says nothing about refused
    ones."""
    queues = {store_id for store_id, *_ in queued}
    is_waiting = any(reader.has_queued(store_id, WAITING) for store_id in queues)
    reasons = {store_id: refusal_reasons(reader, store_id, began_nanoseconds) for store_id in queues}
    refused = {
        source: (store_id, reasons[store_id][key], mode)
        for store_id, key, source, mode in queued
        if key in reasons[store_id]
    }
    for source, (store_id, reason, _) in refused.items():
        result.failures.add(source, Refused(f"{reader.store(store_id).owner} refused it: {reason}", AFTER_REFUSAL))
    if refused:
        result.refused_by_owner, result.level, result.holders = True, "local", [reader.own_domain]
    if (refused and not is_waiting) or (result.level == "two" and not result.kept):
        outdated = {note for one in stored if one.reply.staged for note in one.reply.notes[:1]}
        result.notes = [note for note in result.notes if note not in outdated]
        result.staged = sum(stat.S_ISREG(mode) for _, _, mode in refused.values())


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
    queued: Spool[_Queued]
    _stored: list[_CommittedBatch] = field(default_factory=list)
    _errors: dict[bytes, int] = field(default_factory=dict)  # by path in `_linked`: its place among the failures
    _linked: set[bytes] = field(default_factory=set)  # the paths of files that get hard links
    _unsafe: set[bytes] = field(default_factory=set)  # those of them that may lie on a failed node
    _contents: ContentUploader = field(init=False)

    def __post_init__(self) -> None:
        self._contents = ContentUploader(
            self.control, self.side, self.store, self.owner, self.options, self.result, self.progress
        )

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
                        self._contents.split.add(file.path)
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
        failed = {str(file.source) for file in files if file.is_folder} if self.result.failures.errors else set()
        failed.intersection_update(name for name, _ in self.result.failures.errors)
        folders = (file for file in files if file.is_folder and str(file.source) not in failed)
        for portion in portions(folders, lambda file: 0):  # again: creating their contents has changed their times
            await self._commit(await self._upload(portion))
        return self._stored

    def _fail(self, file: LocalFile, error: CollectiveError) -> None:
        place = self.result.failures.add(file.source, error)
        if file.path in self._linked:
            self._errors[file.path] = place

    async def _upload(self, portion: list[LocalFile]) -> list[UploadedFile]:
        """Encrypt and upload the files of a portion. Those that cannot be stored are added to the failures."""
        outcomes = await self._contents.upload(portion)
        for file in portion:
            if file.path in self._linked and isinstance(outcomes[file.path], UploadedFile) and file.was_replaced():
                # its other names would get a content that they never had
                outcomes[file.path] = Conflict(f"{file.source} was replaced meanwhile", "put it again")
            if isinstance(error := outcomes[file.path], CollectiveError):
                self._fail(file, error)
        return [one for file in portion if isinstance(one := outcomes[file.path], UploadedFile)]

    async def _commit(self, ready: list[UploadedFile], *, is_sent_again: bool = False) -> None:
        """Commit the files together; if that is refused, one by one. Chunks that the nodes have lost meanwhile are sent
        again, once."""
        for one in ready:
            if one.file.same_file in self._errors:  # it would be linked to the older file at that path
                self._fail(one.file, self.result.failures.error_at(self._errors[one.file.same_file]))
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
                self._fail(one.file, self._contents.refuse(ready[0].file, error))
            return
        version_ids = [one.put.content.version_id for one in ready if one.put.content.version_id]
        if any(self.side.reader.has_queued(reply.store_id, state) for state in (WAITING, REFUSED)):
            await asyncio.to_thread(self._note_queued, ready, request.id.random)
        self._stored.append(_CommittedBatch(reply, version_ids))
        files = [one for one in ready if stat.S_ISREG(one.put.mode)]
        self.result.files += len(files)
        self.result.staged += len(files) if reply.staged else 0
        self.result.links += sum(stat.S_ISLNK(one.put.mode) for one in ready)
        self.result.bytes += sum(one.put.content.size_bytes for one in files)
        self.result.sent_bytes += sum(one.sent_bytes for one in files)
        self.result.hole_bytes += sum(one.put.content.hole_bytes for one in files)
        self.result.unread_files += sum(one.is_unread for one in files)
        self.result.notes += reply.notes
        self.result.refused_by_members |= reply.refused_by_members
        for one in ready:
            if one.file.path in self._contents.replacing:
                self.result.replaced.add(REPLACED, one.file.source)
        if self.removal is not None:
            await self._remove_sources(self.removal, ready, reply)

    def _note_queued(self, ready: list[UploadedFile], request_id: bytes) -> None:
        """Inodes are looked up now, since other members' changes may take the names. Without READ there is no tree, and
        the file's only operation has the request's id."""
        for one in ready:
            node = self.side.reader.tree.find(one.file.path, self.owner or None) if self.store.readable else None
            key = node.number if node else request_id
            self.queued.extend([(self.store.feed_id, key, str(one.file.source), one.put.mode)])

    async def _remove_sources(
        self, removal: SourceRemoval, ready: list[UploadedFile], reply: control_pb2.CommitReply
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
        elif reached.level == "two" or (
            self._unsafe.isdisjoint(file.same_file for file in files) and await self._contents.is_on_nodes(ready)
        ):
            await asyncio.to_thread(removal.remove, files)
        else:
            self._unsafe.update(self._linked.intersection(file.path for file in files))
            removal.keep(files, "a storage node has failed meanwhile; put it again")

    def _request(self, ready: list[UploadedFile]) -> control_pb2.CommitRequest:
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
    result.level, has_version = "two", False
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
            if waiting[0] or not has_version or reply.level != "two":  # a home may have an entry without any content
                result.holders, has_version = sorted(reply.holders), bool(waiting[0])
            if reply.level != "two":
                result.level, result.reason = reply.level, reply.reason
                return
            waiting = waiting[1 + reply.more_reached :]
