"""Handles the `Control` calls that change files by path, in every DataStore that this home may write to.

The catalogue plans a request into operations; they are submitted like a mount's. A person waits for the answer, so
changes of names are made as compare-and-set ones: what no longer fits is an error that says so. Files put into another
member's DataStore are queued at once, many on the way together, and the owner's answer is waited for. While the owner
is away every change is queued, and the reply says that. Planning and queueing is one step per DataStore, so that the
next plan sees the last one.

Plans and `get` read this home's database, so the service also waits for it to catch up with the owners' feeds.
"""

import asyncio
import contextlib
import errno
import posixpath
import stat
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field

from blake3 import blake3

from collective.catalog import Catalog, DataStore, Node
from collective.catalog.commit import inode_numbers, outbox
from collective.catalog.commit.batch import committed_at
from collective.catalog.commit.store_rules import check_removals
from collective.catalog.models import path_text
from collective.catalog.permissions import path_covers
from collective.catalog.requests import planners, versions
from collective.catalog.requests.planner import Plan
from collective.catalog.tree.operations import ROOT_NUMBER
from collective.core.address import FederatedAddress, quoted_address
from collective.core.errors import CollectiveError, Conflict, Full, NotFound, Refused, Unreachable
from collective.core.tasks import run_all
from collective.net.commit_paths import files_of, flush_before
from collective.net.methods import Caller
from collective.transfer.api.control import actor_of, owner_named
from collective.transfer.feeds.sync import EntryTaker
from collective.transfer.time_slices import in_slices
from collective.transfer.writes.commit_service import CommitService
from collective.transfer.writes.number_stock import NumberStock
from collective.transfer.writes.upload_service import LEVEL_LOCAL, UploadService
from collective.transfer.writes.validation import ID_BYTES
from collective.wire import control_pb2, feed_pb2, submit_pb2

TRIES = 3  # a plan that met another change is made again, on the tree as it is then
OPERATIONS_AT_ONCE = 128  # committing them takes the writer thread some 50 ms
ENTRY_SECONDS = 3.0  # the entry of a change follows the owner's answer at once, unless the line fails
CATCH_UP_SECONDS = 10.0  # `put --move` and `get` wait so long for the owner's entries
NOTES_PER_REPLY = 20
UNSENT = "a mount may have unsent changes there, which this command did not see; check with `collective pending`"
MOVED_OUT = "; a folder that was moved out meanwhile may be emptied too: collective trash list"
BEHIND = "a change at its owner's has not arrived here yet: look again, while this home's coordinator runs"


@dataclass(frozen=True)
class PathChangeService:
    """Answers BeginUpload, Commit, CatchUp, and the calls about versions and pending changes."""

    catalog: Catalog
    submit: CommitService
    numbers: NumberStock
    uploads: UploadService
    own_address: FederatedAddress
    taker: EntryTaker
    _plan_locks: dict[bytes, asyncio.Lock] = field(default_factory=dict)
    """By DataStore: held while a change is planned and queued."""
    refusals: Callable[[], Sequence[str]] = tuple
    """Why no other home will take what is stored here."""
    may_answer: Callable[[str], bool] = lambda domain: False
    """Whether entries may arrive from a member; never in a command's own process."""
    _synced: dict[bytes, tuple[int, bool]] = field(default_factory=dict)  # by feed: owner's incarnation, and success
    _counting: asyncio.Lock = field(default_factory=asyncio.Lock)  # concurrent uploads share one count for a quota

    # ------------------------------------------------------------ contents

    async def begin_upload(
        self, caller: Caller, request: control_pb2.BeginUploadRequest
    ) -> control_pb2.BeginUploadReply:
        """Everything that the process with the plain bytes needs, and what is at the path now."""
        owner = owner_named(self.catalog.reader, request.owner)
        store, rest = self.catalog.reader.tree.datastore_at(request.path, owner)
        if not rest:
            raise Conflict(f"{path_text(request.path)} is a DataStore, not a file", "to put it inside, add a /")
        store = await self._sync_once(store)
        _check_has_owner(store)
        self._check_may_write(store, rest)
        await self._flush(control_pb2.FlushMountsRequest(paths=[request.path], owner=owner or "", open_files=True))
        find = self.catalog.reader.tree.find
        existing = await asyncio.to_thread(find, request.path, owner) if store.readable else None
        if store.readable and (store.limits.quota_bytes or store.limits.member_quotas):
            async with self._counting:
                await asyncio.to_thread(self._check_quota, store, existing, request)
        reply = await self.uploads.begin(store, request)
        if existing is not None:
            reply.current_inode = existing.number
            reply.current_version_id = existing.version_id or b""
        return reply

    async def flush_mounts(
        self, caller: Caller, request: control_pb2.FlushMountsRequest
    ) -> control_pb2.FlushMountsReply:
        request.owner = self._owner(request.owner)
        await self.submit.outbox_sender.until_noted()
        return control_pb2.FlushMountsReply(unsent_reason=await self.submit.leases.flush_mounts(request))

    async def _flush(self, request: control_pb2.FlushMountsRequest, *, required: bool = False) -> bool:
        """Whether this home's mounts have sent what they changed at these paths. A command would otherwise change a
        file, or find it stored, that a mount has already removed or renamed. Raises: Unreachable, if `required`."""
        await self.submit.outbox_sender.until_noted()
        try:
            return not await self.submit.leases.flush_mounts(request)
        except Unreachable:
            if required:
                raise
            return False

    # ------------------------------------------------------------ changes

    async def commit(self, caller: Caller, request: control_pb2.CommitRequest) -> control_pb2.CommitReply:
        """As `_commit`, with the `refusals`."""
        reply = await self._commit(caller, request)
        if request.WhichOneof("change") in ("move_path", "remove_path"):
            names = [posixpath.basename(path.rstrip(b"/")) for path in flush_before(request).paths]
            await self._flush(control_pb2.FlushMountsRequest(changed_names=names))
        reply.notes.extend(refusals := self.refusals())
        reply.refused_by_members = bool(refusals)
        return reply

    async def _commit(self, caller: Caller, request: control_pb2.CommitRequest) -> control_pb2.CommitReply:
        """Carry out a request. The reply acknowledges it at level `local`.

        Raises: Conflict, NotFound, Refused, Unreachable (no inode numbers in stock for new files).
        """
        request.id.writer = self.own_address.domain
        actor = str(actor_of(caller, self.own_address))
        store, rest = self._place(request)
        store = await self._sync_once(store)
        is_removal = request.WhichOneof("change") in ("remove_path", "check_removal")
        # a removal may be of a refused file, which then does not go to the adopter
        if not is_removal and not request.restore_at.dry_run:
            _check_has_owner(store)
        for path in self._changed_paths(request, store, rest):
            self._check_may_write(store, path, "write,delete" if is_removal else "write")
        if self.catalog.reader.has_change(request.id):
            reply = _reply(request, store, committed_at(self.catalog.writer, request.id))
            reply.staged = not reply.position.seq
            return reply
        required = bool(files_of(request)) and self.submit.commits(store)
        is_flushed = await self._flush(flush_before(request), required=required)
        if request.WhichOneof("change") in ("restore_version", "restore_removed", "restore_at"):
            # what was removed or overwritten can be restored only when the owner's entry about it is here
            await self.catalog.notifier.wait_until(
                lambda: not outbox.awaits_entry(self.catalog.writer, store.feed_id), ENTRY_SECONDS
            )
        await self.numbers.fill(store)
        if request.HasField("check_removal") or request.restore_at.dry_run:
            plan = await self._plan(request, actor)
            if request.HasField("check_removal"):
                await self._check_removals(plan)
            return _planned_reply(request, plan)
        behind = "" if store.owner == self.own_address.domain else BEHIND
        for attempt in range(TRIES):
            try:
                if self.submit.commits(store):
                    reply = await self._commit_here(request, actor, is_flushed=is_flushed)
                else:
                    reply = await self._ask_owner(request, store, actor, is_flushed=is_flushed)
                if not is_flushed and request.WhichOneof("change") in ("move_path", "remove_path"):
                    reply.notes.append(UNSENT)
                return reply
            except NotFound as error:
                error.hint = error.hint if is_flushed else UNSENT
                raise
            except _NothingDone as missed:
                if attempt == TRIES - 1:
                    raise Conflict(missed.message, behind or "it is being changed right now; try again") from None
            except _PartDone as missed:
                if attempt == TRIES - 1 or not (request.HasField("put_many") or request.make_directory.parents):
                    removes = request.HasField("remove_path") or request.HasField("restore_at")
                    raise Conflict(missed.message, (behind or missed.hint) + MOVED_OUT * removes) from None
                # the new plan covers only the rest: its operations differ, so they need other ids
                request.id.random = blake3(request.id.random).digest(ID_BYTES)
        raise AssertionError("the loop ends by return or raise")

    async def _plan(self, request: control_pb2.CommitRequest, actor: str) -> Plan:
        asked = getattr(request, request.WhichOneof("change") or "")
        plans: list[Plan] = []

        def plan() -> Iterator[None]:
            store, rest = self._place(request)
            if store.readable:
                plans.append((yield from planners.planning(self.catalog.writer, request.id, asked, actor)))
            else:
                plans.append(self._drop_in(request, store, rest, actor))

        await in_slices(self.catalog.write, plan())
        return plans[0]

    async def _check_removals(self, plan: Plan) -> None:
        """Raises: Refused, if the owner would refuse one as far as this home knows."""
        removals = (change.operation for change in plan.changes)
        steps = check_removals(self.catalog.writer, plan.store, removals, self.catalog.clock.wall())
        await in_slices(self.catalog.write, steps)

    def _drop_in(self, request: control_pb2.CommitRequest, store: DataStore, name: bytes, actor: str) -> Plan:
        """WRITE without READ makes a DataStore a drop box: put a new small file at its top, whatever is there. Raises:
        Refused."""
        put = request.put_file
        if not request.HasField("put_file") or b"/" in name or put.content.version_id:
            raise Refused(
                f"{path_text(store.path)} cannot be read from here: only new files of up to 4 KiB can be put into it,"
                " at its top",
                store.grant_hint("read,write", self.own_address.domain),
            )
        numbers = inode_numbers.take_some(self.catalog.writer, store.feed_id, 1)
        operation = feed_pb2.TreeOperation(
            id=request.id,
            actor=actor,
            time_nanoseconds=int(self.catalog.clock.wall() * 1e9),
            create=feed_pb2.Create(
                parent=ROOT_NUMBER,
                name=name,
                inode=numbers.start,
                mode=stat.S_IFREG | stat.S_IMODE(put.mode or 0o644),
                mtime_nanoseconds=put.mtime_nanoseconds,
                content=put.content,
            ),
        )
        return Plan(store, [submit_pb2.StagedOperation(operation=operation)])

    async def _commit_here(
        self, request: control_pb2.CommitRequest, actor: str, *, is_flushed: bool
    ) -> control_pb2.CommitReply:
        """Commit to an own DataStore. Raises: _NothingDone when none of the plan's operations fits any more."""
        plan = await self._plan(request, actor)
        is_unsettled = not is_flushed or outbox.has_work(self.catalog.writer, plan.store.feed_id, refused=True)
        reply = _planned_reply(request, plan)
        await self._submit_parts(plan, _parts(plan), reply)
        if not plan.changes:  # all that was asked is there already
            reply.position.CopyFrom(self.catalog.reader.heads()[plan.store.feed_id])
        if is_unsettled:
            _mark_unconfirmed(request, plan, reply)
        return reply

    async def _ask_owner(
        self, request: control_pb2.CommitRequest, store: DataStore, actor: str, *, is_flushed: bool
    ) -> control_pb2.CommitReply:
        """Ask the owner of another member's DataStore, or of an own unverified one; queue what cannot be asked now.
        Wait for the owner's answer while it may come soon; what it refuses then is not kept.

        Raises: _NothingDone.
        """
        may_be_behind = request.catch_up and not await self._sync_now(store)
        async with self._plan_locks.setdefault(store.feed_id, asyncio.Lock()):
            is_unsettled = not is_flushed or outbox.has_work(self.catalog.writer, store.feed_id, refused=True)
            plan = await self._plan(request, actor)
            reply, left = _planned_reply(request, plan), _parts(plan)
            if request.WhichOneof("change") not in ("put_file", "put_many"):
                with contextlib.suppress(Unreachable):
                    await self._submit_parts(plan, left, reply)
            if left and not left[0].start and request.HasField("remove_path"):
                await self._check_removals(plan)  # the owner cannot refuse them now
            queued = [await self.submit.enqueue(store, plan.changes[part]) for part in left]
        answers = [await changes.reply() for changes in queued]
        try:
            for answer in answers:
                self._apply_outcomes(answer, reply)
        except CollectiveError:
            await self.catalog.change(outbox.discard, [number for changes in queued for number in changes.numbers])
            raise
        if is_unsettled or may_be_behind:
            _mark_unconfirmed(request, plan, reply)
        return reply

    async def _submit_parts(self, plan: Plan, left: deque[slice], reply: control_pb2.CommitReply) -> None:
        """Submit the parts in order as compare-and-set changes, and remove each from `left`. Raises: Unreachable, and
        as `_apply_outcomes`."""
        while left:
            answer = await self.submit.submit(plan.store.feed_id, plan.changes[left[0]], compare_and_set=True)
            self._apply_outcomes(answer, reply)
            left.popleft()

    def _apply_outcomes(self, answer: submit_pb2.SubmitReply, reply: control_pb2.CommitReply) -> None:
        """Put position, notes and `staged` into the reply. Raises: the reason why an operation was not done."""
        begun = bool(reply.position.seq)  # something of the plan was done before
        if answer.position.seq:
            reply.position.CopyFrom(answer.position)
        failed = [one for one in answer.outcomes if one.outcome in (submit_pb2.MISSED, submit_pb2.REFUSED)]
        for one in answer.outcomes:
            if one.outcome == submit_pb2.STAGED:
                _mark_staged(reply, one.reason)
            if one.outcome == submit_pb2.CONFLICT and len(reply.notes) < NOTES_PER_REPLY:
                reply.notes.append(f"kept as {path_text(one.name)}: {one.reason}")
        if not failed:
            return
        reason = failed[0].reason
        partly = len(failed) < len(answer.outcomes) or begun
        if partly:
            reason += " (a part of it is done)"
        if failed[0].outcome == submit_pb2.MISSED:
            if not partly:
                raise _NothingDone(reason)
            raise _PartDone(reason, "it was changed meanwhile; look at it and try again")
        if failed[0].errno == errno.EDQUOT:
            raise Full(reason)
        raise Refused(reason, "" if failed[0].errno == errno.EPERM else "the owner says who may do what there")

    # ------------------------------------------------------------ catching up

    async def catch_up(self, caller: Caller, request: control_pb2.CatchUpRequest) -> control_pb2.CatchUpReply:
        """As `_sync_once`, for a command that reads the database itself. Member feeds come first: they define
        DataStores and grant rights."""
        reader, named, reply = self.catalog.reader, self._owner(request.owner), control_pb2.CatchUpReply()

        def stores() -> list[DataStore]:
            shown = (
                (one, one.path if named else reader.tree.shown_path(one))
                for one in reader.datastores()
                if not one.is_deleted
            )
            return [one for one, path in shown if path_covers(path, request.path) or path_covers(request.path, path)]

        async def sync(owner: str) -> None:
            if is_synced := await self._sync_feed(owner, members[owner].feed_id, ENTRY_SECONDS):
                owned = (one.feed_id for one in stores() if one.owner == owner)
                feeds = [one for one in owned if reader.may_read_here(one, self.catalog.clock.wall())]
                is_synced = all(await run_all(self._sync_feed(owner, one, CATCH_UP_SECONDS) for one in feeds))
            if not is_synced and self.submit.outbox_sender.reachable(owner):
                reply.behind.append(owner)

        members = reader.active_members()
        owners = {named} if named else {one.owner for one in stores()} or set(members)
        await run_all(map(sync, filter(self.may_answer, owners & members.keys())))
        return reply

    async def _sync_once(self, store: DataStore) -> DataStore:
        """Wait briefly for another owner's entries, once after each start of either home. A plan reads this home's
        database, and the owner never checks what the plan skips as done already, or copies from. Returns the DataStore
        as it is then."""
        if not store.readable or not self.may_answer(store.owner):
            return store
        await self._sync_feed(store.owner, store.feed_id, ENTRY_SECONDS, retries=False)
        return self.catalog.reader.store(store.feed_id)

    async def _sync_feed(self, owner: str, feed_id: bytes, timeout_seconds: float, *, retries: bool = True) -> bool:
        """Whether this home has caught up with a feed since the last start of either home. The first call waits for
        that. With `retries`, so does a call after a failure, if the owner is reachable."""
        reachable = self.submit.outbox_sender.reachable
        life, (known_life, is_synced) = reachable(owner), self._synced.get(feed_id, (None, False))
        if known_life is None or life not in (0, known_life) or (retries and life and not is_synced):
            is_synced = await self.taker.await_head(owner, feed_id, timeout_seconds)
            self._synced[feed_id] = reachable(owner), is_synced
        return is_synced

    async def _sync_now(self, store: DataStore) -> bool:
        """Ask the owner at every call. Returns whether this home shows all that was committed before."""
        if store.owner == self.own_address.domain:
            return not self.catalog.writer.is_unverified(store.feed_id)
        return await self.taker.await_head(store.owner, store.feed_id, CATCH_UP_SECONDS)

    # ------------------------------------------------------------ versions, pending

    async def list_versions(
        self, caller: Caller, request: control_pb2.ListVersionsRequest
    ) -> control_pb2.ListVersionsReply:
        owner = self._owner(request.owner)
        await self._flush(control_pb2.FlushMountsRequest(paths=[request.path], owner=owner))
        found = await asyncio.to_thread(versions.list_versions, self.catalog.writer, request.path, owner)
        return control_pb2.ListVersionsReply(versions=found)

    async def list_pending(
        self, caller: Caller, request: control_pb2.ListPendingRequest
    ) -> control_pb2.ListPendingReply:
        return await asyncio.to_thread(outbox.pending_reply, self.catalog.writer)

    async def discard_pending(
        self, caller: Caller, request: control_pb2.DiscardPendingRequest
    ) -> control_pb2.DiscardPendingReply:
        return control_pb2.DiscardPendingReply(discarded=await self.catalog.change(outbox.discard, request.numbers))

    async def retry_pending(
        self, caller: Caller, request: control_pb2.RetryPendingRequest
    ) -> control_pb2.RetryPendingReply:
        return control_pb2.RetryPendingReply(retried=await self.catalog.change(outbox.retry_refused))

    # ------------------------------------------------------------ inside

    def _owner(self, owner: str) -> str:
        return owner_named(self.catalog.reader, owner) or ""

    def _place(self, request: control_pb2.CommitRequest) -> tuple[DataStore, bytes]:
        """The DataStore that a request is about, and the path in it; its owner becomes a member domain."""
        change = request.WhichOneof("change")
        if change is None:
            raise Refused("the commit carries no change this version knows", "use the same version on both sides")
        asked = getattr(request, change)
        asked.owner = self._owner(asked.owner)
        path = asked.source if change in ("move_path", "copy_path") else asked.path
        if request.store_id:
            self.catalog.reader.tree.check_still_in(request.store_id, path, asked.owner or None)
        return self.catalog.reader.tree.datastore_at(path, asked.owner or None)

    def _changed_paths(self, request: control_pb2.CommitRequest, store: DataStore, source: bytes) -> list[bytes]:
        """Where a request changes its DataStore; `store` and `source` are its `_place`. Raises: NotFound."""
        asked = getattr(request, request.WhichOneof("change") or "")
        if destination := getattr(asked, "destination", b""):
            target, path = self.catalog.reader.tree.datastore_at(destination, asked.owner or None)
            if target.feed_id == store.feed_id:  # else it cannot be planned
                return [source, path] if request.HasField("move_path") else [path]
        return [source]

    def _check_may_write(self, store: DataStore, path: bytes, advised: str = "write") -> None:
        """Check the right before anything is encrypted, sent or queued in vain. Raises: Refused."""
        if not self.numbers.may_write(store, path):
            raise Refused(
                f"{self.own_address.domain} may not write to {path_text(store.path)} of {store.owner}",
                store.grant_hint(advised, self.own_address.domain),
            )

    def _check_quota(self, store: DataStore, existing: Node | None, request: control_pb2.BeginUploadRequest) -> None:
        """Check the quota before a content is sent in vain; the owner judges again. After a change of another member's
        DataStore it reads all its files. Raises: Full."""
        member, size_bytes = self.own_address.domain, request.size_bytes
        reader, more = self.catalog.reader, size_bytes - (existing.size_bytes if existing is not None else 0)
        if request.HasField("growth_bytes"):
            more = request.growth_bytes
        if more <= 0 and request.HasField("needed_bytes") and not request.needed_bytes:
            return  # the caller only asks which chunks the nodes have
        used = self.catalog.writer.files_by_member.of(reader, store)
        left = self.catalog.writer.earlier_by_member.quota_left(reader, store, used, member, more)
        if left is not None and size_bytes and left.refuses(max(0, more)):
            raise Full(left.message)


def _check_has_owner(store: DataStore) -> None:
    """Raises: Refused if its owner was removed."""
    if store.is_orphaned:
        address = quoted_address(store.path_before, store.owner)
        hint = f"a member who may read it can adopt it: collective datastore adopt {address}"
        if store.is_hidden:
            hint = "it was adopted or purged: `collective datastore list` shows what there is"
        raise Refused(f"{path_text(store.path_before)}@{store.owner} cannot be changed: its owner was removed", hint)


def _reply(
    request: control_pb2.CommitRequest, store: DataStore, position: feed_pb2.Position | None = None
) -> control_pb2.CommitReply:
    version_id = request.put_file.content.version_id
    return control_pb2.CommitReply(store_id=store.feed_id, version_id=version_id, level=LEVEL_LOCAL, position=position)


def _planned_reply(request: control_pb2.CommitRequest, plan: Plan) -> control_pb2.CommitReply:
    reply = _reply(request, plan.store)
    reply.MergeFrom(control_pb2.CommitReply(changes=plan.count, report=plan.report, more_done=plan.more_done))
    return reply


def _parts(plan: Plan) -> deque[slice]:
    """The plan in portions of one call and entry each, between which other changes are committed. A portion grows
    up to twice its size to keep an inode together with its names and extended attributes."""
    parts, start = deque[slice](), 0
    while start < len(plan.changes):
        end, limit = start + OPERATIONS_AT_ONCE, min(start + 2 * OPERATIONS_AT_ONCE, len(plan.changes))
        while end < limit and plan.changes[end].operation.WhichOneof("change") in ("set_xattr", "link", "rename"):
            end += 1
        parts.append(slice(start, end))
        start = end
    return parts


def _mark_unconfirmed(request: control_pb2.CommitRequest, plan: Plan, reply: control_pb2.CommitReply) -> None:
    """Set `staged` if the plan skipped files because they are here already. Called when this home has unsent or refused
    changes, or may lack entries: the owner may not have those files, so `put --move` must keep the source."""
    files = files_of(request)
    operations = [one.operation for one in plan.changes] if files else []
    brought = sum(one.WhichOneof("change") in ("create", "set_content", "link") for one in operations)
    if brought < sum(not stat.S_ISDIR(file.mode) for file in files):
        _mark_staged(reply, "what is there already may be kept at this home alone so far")


def _mark_staged(reply: control_pb2.CommitReply, reason: str) -> None:
    """The reason becomes the first note, which `put` drops if the owner answers while it waits."""
    if not reply.staged:
        reply.staged = True
        reply.notes.insert(0, reason)


class _NothingDone(CollectiveError):
    """No operation of the plan fitted: the tree had changed."""


class _PartDone(Conflict):
    """Only some operations of the plan fitted."""
