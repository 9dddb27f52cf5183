"""Changes of names and attributes: checked against what this mount shows, then committed (mount/changes/commit_policy).

Each method has a plan that checks, refuses as Linux does, and makes the operation. A plan may run again, when a lease
was lost or the journal was full; its last result counts.
"""

import asyncio
import errno
import stat
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Protocol

from collective.catalog.commit.preconditions import expectation_of
from collective.catalog.models import DataStore, Node
from collective.catalog.tree.operations import MAX_TARGET_BYTES, ROOT_NUMBER
from collective.core.address import MAX_NAME_BYTES
from collective.core.bounded_map import BoundedMap
from collective.core.errors import CollectiveError, NotFound
from collective.mount.changes.commit_policy import Commits, Planned
from collective.mount.changes.leases import DirectoryKey, Leases
from collective.mount.changes.operations import (
    RENAME_EXCHANGE,
    RENAME_NO_REPLACE,
    AttributeChange,
    InodeNumbers,
    NewInode,
    inherited,
    with_storable_times,
)
from collective.mount.changes.store_rules import StoreRules
from collective.mount.changes.trash import is_trash
from collective.mount.changes.trash_places import COPY_REFUSED, Contents, TrashPlaces
from collective.mount.changes.view import TreeView
from collective.mount.coordinator_interface import Author
from collective.mount.writeback.pipeline import WriteBack
from collective.mount.writeback.sqlite_journal import LOG_SUFFIX
from collective.wire import feed_pb2

MOST_NOT_EMPTY = 256  # directories that programs are emptying at one time
DOT_LOCK = b".lock"  # after a file's name, that of its lock file
SEEN_POLLS = 200
SHOWN_POLL_SECONDS = 0.01  # between two checks whether a compare-and-set change is in the database


class FilesByIno(Contents, Protocol):
    """What changes of names need of `mount.files.open_files.OpenFiles`."""

    def is_open(self, ino: int) -> bool: ...
    def is_open_for_writing(self, ino: int) -> bool: ...
    def close_flushed(self, ino: int) -> None: ...
    def lock_released(self, ino: int) -> None: ...
    async def recall(self, ino: int) -> bool: ...
    async def lock_taken(self, guarded_ino: int, *, is_handover: bool, scans: bool) -> bool: ...


class TreeChanges:
    """Everything that changes a name or an attribute.

    All methods raise OSError as Linux does, and CollectiveError. `wall_ns` is the time of day in nanoseconds; inos are
    those of the joined tree.
    """

    def __init__(
        self,
        view: TreeView,
        commits: Commits,
        leases: Leases,
        numbers: InodeNumbers,
        author: Author,
        files: FilesByIno,
        write_back: WriteBack,
        rules: StoreRules,
        wall_ns: Callable[[], int],
    ) -> None:
        self._view = view
        self._leases = leases
        self._commits = commits
        self._numbers = numbers
        self._author = author
        self._files = files
        self._write_back = write_back
        self._rules = rules
        self._wall_ns = wall_ns
        self._name_found = BoundedMap[int, bytes](MOST_NOT_EMPTY)  # by directory, the one that prevented its removal
        self._scanned_grant = 0  # the last lease grant before a complete scan of the kernel's caches
        self.revision = view.revision
        self._places = TrashPlaces(view, self, files, numbers, wall_ns)
        self.is_placeholder = self._places.is_placeholder

    # ------------------------------------------------------------------ names

    async def make(self, parent_ino: int, name: bytes, new: NewInode, *, exclusive: bool = True) -> Node:
        """Create, mkdir, mknod, symlink. Raises: EEXIST, ENOENT, …"""
        if len(new.symlink_target) > MAX_TARGET_BYTES:
            raise OSError(errno.ENAMETOOLONG, "a link's target has 4095 bytes at most")
        if is_trash(parent_ino):
            beside = self._places.take_late_note(parent_ino, name, exclusive=exclusive)
            if not beside and self._places.begins_as_draft(parent_ino, name, new.mode, exclusive=exclusive):
                return await self._places.make_draft((parent_ino, name), new)
            parent_ino = await self._places.for_new(parent_ino, name, beside)
        parent = self._directory(parent_ino)
        store = self._view.writable_store(parent, of_names=True)
        number = await self._numbers.take(store)
        key = (store.feed_id, parent.number)
        made = inherited(new, parent)

        def plan() -> Planned:
            if self._find(parent_ino, name) is not None:
                raise OSError(errno.EEXIST, "the name is taken")
            now = self._wall_ns()
            create = feed_pb2.Create(
                parent=parent.number, name=name, inode=number, mtime_nanoseconds=now, **made._asdict()
            )
            return self._author.operation(now, create=create), stat.S_ISDIR(made.mode)

        ino = parent.ino - parent.number + number
        self._view.leased.being_created.add(ino)
        try:
            done = await self._commits.commit(store, lambda: (key,), plan, exclusive=exclusive)
        except FileExistsError:
            await self._wait_for_name(parent_ino, name)
            raise
        finally:
            self._view.leased.being_created.discard(ino)
        self._leases.added(key, name)
        if stat.S_ISDIR(made.mode):
            self._leases.made((store.feed_id, number), key)
        if exclusive:
            await self._lock_taken(store, parent, name)
        assert done is not None
        return await self._wait_for_inode(ino, done.id)

    async def link(self, ino: int, parent_ino: int, name: bytes) -> Node:
        parent_ino = await self._places.for_new(parent_ino, name, ino)
        parent = self._directory(parent_ino)
        store = self._view.writable_store(parent, of_names=True)
        key = (store.feed_id, parent.number)

        def plan() -> Planned:
            node = self._view.get(ino)
            if stat.S_ISDIR(node.mode):
                raise OSError(errno.EPERM, "a directory has one name")
            if node.store_id != store.feed_id:
                raise OSError(errno.EXDEV, "a link stays within its DataStore")
            if not node.link_count:
                raise OSError(errno.ENOENT, "the file was removed")
            self._view.writable_store(node)  # a new name would let its holder change the file
            if self._find(parent_ino, name) is not None:
                raise OSError(errno.EEXIST, "the name is taken")
            self._rules.check_entry(store, node, None, (parent_ino, name))
            self._files.close_flushed(ino)
            now = self._wall_ns()
            link = feed_pb2.Link(inode=node.number, parent=parent.number, name=name, mtime_nanoseconds=now)
            return self._author.operation(now, link=link), False

        await self._commits.commit(store, lambda: (key,), plan, exclusive=True)
        self._leases.added(key, name)
        await self._lock_taken(store, parent, name)
        return self._view.get(ino)

    async def _lock_taken(self, store: DataStore, parent: Node, name: bytes) -> None:
        """A name that was created exclusively may be a lock, whose holder has to see what the last one wrote."""
        place = (store.feed_id, parent.number), name
        author, grant = self._leases.released.pop(place, (self._author.id_suffix, 0))
        guarded_ino = self._guarded_by(store, parent.ino, name)
        was_changed = guarded_ino != 0 and await self._files.recall(guarded_ino)
        is_handover = was_changed or author != self._author.id_suffix
        scans = was_changed or (is_handover and grant > self._scanned_grant)  # one scan serves all names of a grant
        last_grant = self._leases.grant_count
        is_done = await self._files.lock_taken(guarded_ino, is_handover=is_handover, scans=scans)
        if scans and is_done:
            self._scanned_grant = last_grant

    def _guarded_by(self, store: DataStore, parent_ino: int, name: bytes) -> int:
        """The ino of the file that a lock file is named after; 0 if there is none, or if sending it would make it
        complete for good."""
        if name.endswith(DOT_LOCK) and not store.limits.append_only:
            with suppress(CollectiveError):
                node = self._view.lookup(parent_ino, name.removesuffix(DOT_LOCK))
                return node.ino if stat.S_ISREG(node.mode) else 0
        return 0

    def _is_log_in_use(self, parent_ino: int, name: bytes) -> bool:
        """Whether it is the write-ahead log of a database that is open for writing here. SQLite removes it at the
        close, unaware of a writer at another mount; a person's `rm` must not leave it beside a restored database."""
        database = self._find(parent_ino, name.removesuffix(LOG_SUFFIX)) if name.endswith(LOG_SUFFIX) else None
        return database is not None and self._files.is_open_for_writing(database.ino)

    async def remove(self, parent_ino: int, name: bytes, *, of_directory: bool) -> Node:
        """Unlink, rmdir. Returns the node as it was."""
        if (draft := self._places.discard_draft((parent_ino, name))) is not None:
            return draft
        parent_ino = self._places.existing(parent_ino, name)
        parent = self._directory(parent_ino)
        store = self._view.writable_store(parent, of_names=True)
        key = (store.feed_id, parent.number)
        removed = parent

        def leased() -> Sequence[DirectoryKey]:
            return self._with_replaced((key,), parent_ino, name) if of_directory else (key,)

        def plan() -> Planned:
            nonlocal removed
            removed = self._lookup(parent_ino, name)
            if of_directory:
                self._check_removable(removed, store)
            elif stat.S_ISDIR(removed.mode):
                raise OSError(errno.EISDIR, "a directory")
            self._view.check_may_remove(parent, removed)
            self._close_if_append_only(store, removed)
            self._rules.check_removal(store, removed, (parent_ino, name))
            self._keep_if_open(removed)
            if guarded_ino := self._guarded_by(store, parent_ino, name):
                self._files.lock_released(guarded_ino)
            now = self._wall_ns()
            unlink = feed_pb2.Unlink(parent=parent.number, name=name, inode=removed.number, mtime_nanoseconds=now)
            operation = self._author.operation(now, unlink=unlink)
            self._add_precondition(store, removed, operation, may_be_late=self._is_log_in_use(parent_ino, name))
            return operation, of_directory

        await self._save_deferred(parent_ino, name)
        done = await self._commits.commit(store, leased, plan, is_removal=True)
        assert done is not None
        self._leases.removed(key, name)
        self._name_removed(removed, done)
        return removed

    async def rename(self, old: tuple[int, bytes], new: tuple[int, bytes], flags: int) -> Node | None:
        """`old` and `new` are (parent ino, name). Returns the replaced node as it was. Raises: EXDEV, EBUSY, ENOTEMPTY,
        …"""
        if flags not in (0, RENAME_NO_REPLACE, RENAME_EXCHANGE):
            raise OSError(errno.EINVAL, "an unknown kind of rename")
        if await self._places.rename_draft(old, new, flags):
            return None
        is_trashed = is_trash(new[0]) and not is_trash(old[0])
        old = self._places.existing(*old), old[1]
        is_guarded = is_trashed and not await self._is_refused(self._find(*old))
        new = await self._places.for_new(*new, *old), new[1]
        parents = self._directory(old[0]), self._directory(new[0])
        store = self._view.writable_store(parents[0], of_names=True)
        if self._view.writable_store(parents[1], of_names=True).feed_id != store.feed_id:
            raise OSError(errno.EXDEV, "a rename stays within its DataStore")
        keys = [(store.feed_id, parent.number) for parent in parents]
        replaced: Node | None = None

        def leased() -> Sequence[DirectoryKey]:
            wanted = keys if flags else self._with_replaced(keys, *new)
            if old[0] == new[0] or not _is_of_directory(self._find(*old), self._find(*new), flags):
                return wanted
            return (*wanted, (store.feed_id, ROOT_NUMBER))  # so that two moves cannot form a cycle

        def plan() -> Planned:
            nonlocal replaced
            node = self._lookup(*old)
            existing = replaced = self._find(*new)
            self._check_rename(store, node, existing, flags, (old[0], new[0]))
            if existing is not None and existing.ino == node.ino:
                return None  # two names of one file: rename(2) leaves both as they are
            self._view.check_may_remove(parents[0], node)
            if existing is not None:
                self._view.check_may_remove(parents[1], existing)
                self._close_if_append_only(store, existing)
            self._send_before_rename(node)
            if existing is not None and flags & RENAME_EXCHANGE:
                self._send_before_rename(existing)
            self._rules.check_rename(store, old, new, node, existing, flags)
            now = self._wall_ns()
            rename = feed_pb2.Rename(
                inode=node.number,
                from_parent=parents[0].number,
                from_name=old[1],
                to_parent=parents[1].number,
                to_name=new[1],
                replaced_inode=existing.number if existing is not None else 0,
                flags=flags,
                mtime_nanoseconds=now,
                ctime_nanoseconds=now,
            )
            operation = self._author.operation(now, rename=rename)
            if existing is not None and not flags & RENAME_EXCHANGE:
                self._keep_if_open(existing)
                is_late = self._view.needs_upload(node) and self._leases.holds([(store.feed_id, existing.number)])
                self._add_precondition(store, existing, operation, may_be_late=is_late)
            elif is_guarded and not self._has_unsent_content(store, node):
                self._add_precondition(store, node, operation)
            return operation, _is_of_directory(node, existing, flags)

        if not flags:
            await self._save_deferred(*new)
            await self._lease_replaced(store, old, new)
        done = await self._commits.commit(store, leased, plan, exclusive=flags == RENAME_NO_REPLACE)
        if done is None or flags & RENAME_EXCHANGE:
            return None
        self._leases.removed(keys[0], old[1])
        self._leases.added(keys[1], new[1])
        if replaced is None:
            return None
        self._name_removed(replaced, done)
        return replaced

    def _send_before_rename(self, node: Node) -> None:
        """A rename marks a file as complete; that of a directory, the closed files below it that wait to be filled."""
        self._files.close_flushed(node.ino)
        for ino in self._write_back.closed_reserved_inos() if node.is_directory else ():
            if self._view.is_below(ino, node.ino):
                self._files.close_flushed(ino)

    async def refresh_names(self, directory_ino: int) -> None:
        """Make the view show what other mounts of this home changed in a directory, if they can be asked."""
        directory = self._directory(directory_ino)
        if directory.store_id is not None:
            store = self._view.store(directory.store_id)
            await self._commits.refresh(store, (store.feed_id, directory.number))

    # ------------------------------------------------------------------ attributes

    def writable(self, ino: int) -> Node:
        """The node, whose content may be changed. Raises: Refused, PermissionError, NotFound."""
        node = self._view.get(ino)
        if not node.link_count and self.is_placeholder(ino):
            raise OSError(errno.EPERM, COPY_REFUSED)
        store = self._view.writable_store(node)
        self._close_if_append_only(store, node)
        self._rules.check_content(store, node)
        return node

    async def set_attributes(self, ino: int, asked: AttributeChange) -> None:
        """Mode, owner and times; the size is content."""
        asked = with_storable_times(asked)
        node = self._view.get(ino)
        if is_trash(ino) and asked == AttributeChange(mode=stat.S_IMODE(node.mode)):
            return  # trash-cli sets the mode that it has already
        store = self._view.writable_store(node)
        if not node.link_count:
            self._view.amend(node, asked, self._wall_ns())
            return

        def plan() -> Planned:
            self._view.get(ino)  # another mount may have removed it while this change waited
            now = self._wall_ns()
            change = feed_pb2.SetAttributes(
                inode=node.number,
                mode=asked.mode,
                uid=asked.uid,
                gid=asked.gid,
                mtime_nanoseconds=asked.mtime_ns,
                atime_nanoseconds=asked.atime_ns,
                ctime_nanoseconds=now,
            )
            return self._author.operation(now, set_attributes=change), stat.S_ISDIR(node.mode)

        await self._commits.commit(store, tuple, plan)

    async def set_xattr(self, ino: int, name: bytes, value: bytes | None) -> None:
        """`value` None removes it. Raises: ENODATA when it is not there."""
        node = self._view.get(ino)
        store = self._view.writable_store(node)

        def check() -> None:
            existing = self._view.xattrs(ino).get(name)
            if value is None and existing is None:
                raise OSError(errno.ENODATA, "no such attribute")
            if existing not in (None, value):
                self._rules.check_xattr(store, node)

        if not node.link_count:
            check()
            self._view.amend_xattr(node, name, value, self._wall_ns())
            return
        if value is not None:
            before = self._view.xattrs(ino).get(name)
            more_bytes = len(name) + len(value) if before is None else len(value) - len(before)
            if more_bytes > 0:
                await self._rules.check_quota(store, more_bytes, self._write_back.drop_removed)

        def plan() -> Planned:
            check()
            now = self._wall_ns()
            change = feed_pb2.SetXattr(
                inode=node.number, name=name, value=value or b"", removed=value is None, ctime_nanoseconds=now
            )
            return self._author.operation(now, set_xattr=change), False

        await self._commits.commit(store, tuple, plan)

    # ------------------------------------------------------------------ looking

    def _directory(self, ino: int) -> Node:
        node = self._view.get(ino)
        if not stat.S_ISDIR(node.mode):
            raise OSError(errno.ENOTDIR, "not a directory")
        if not node.link_count:  # a placeholder
            raise OSError(errno.EPERM, COPY_REFUSED)
        return node

    def _find(self, parent_ino: int, name: bytes) -> Node | None:
        """The node that has the name now. Raises: NotFound, where another mount or home has removed the folder."""
        self._directory(parent_ino)
        if len(name) > MAX_NAME_BYTES:
            raise OSError(errno.ENAMETOOLONG, "a name has 255 bytes at most")
        try:
            return self._view.lookup(parent_ino, name)
        except NotFound:
            return None

    def _lookup(self, parent_ino: int, name: bytes) -> Node:
        node = self._find(parent_ino, name)
        if node is None:
            raise OSError(errno.ENOENT, "no such name")
        return node

    def _close_if_append_only(self, store: DataStore, node: Node) -> None:
        """In an append-only DataStore a file is complete as soon as its last writer closed it."""
        if store.limits.append_only:
            self._files.close_flushed(node.ino)

    def _keep_if_open(self, node: Node) -> None:
        """Open handles keep a file whose last name is about to be removed. The removal may still fail."""
        if node.link_count == 1 and self._files.is_open(node.ino):
            self._view.overlay.keep(node.ino)

    async def _save_deferred(self, parent_ino: int, name: bytes) -> None:
        """Before a file loses its last name."""
        if self._write_back.deferred_count and (node := self._find(parent_ino, name)) and node.link_count == 1:
            await self._write_back.save_deferred(node.ino, self._rules.fits_quota)

    def _name_removed(self, node: Node, operation: feed_pb2.TreeOperation) -> None:
        """Tell write-back if a file has lost its last name; `node` is from before the removal."""
        if node.link_count == 1 and not stat.S_ISDIR(node.mode):
            is_open = self._files.is_open(node.ino)
            self._write_back.removed(node.ino, is_open=is_open, cancels_upload=bool(operation.expectations))

    async def _lease_replaced(self, store: DataStore, old: tuple[int, bytes], new: tuple[int, bytes]) -> None:
        """A rename that waits for an upload expects the content that it replaces. The lease on that content brings in
        what other mounts wrote before the rename, which is no conflict."""
        moved = self._find(*old)
        if moved is not None and self._view.needs_upload(moved):
            existing = self._find(*new)
            if existing is not None and stat.S_ISREG(existing.mode):
                await self._commits.refresh(store, (store.feed_id, existing.number))

    def _add_precondition(
        self, store: DataStore, lost: Node, operation: feed_pb2.TreeOperation, *, may_be_late: bool = False
    ) -> None:
        """Make a removal expect the file's present content, so that the file stays if others change it first. That can
        happen in another member's DataStore, and to an operation that `may_be_late`: another mount may change the
        content before it is committed. A rename also guards a file with further names: they may be backups that are
        removed next."""
        is_foreign, is_last = store.owner != self._author.domain, lost.link_count == 1
        if not ((is_foreign or may_be_late) and stat.S_ISREG(lost.mode) and (is_last or operation.HasField("rename"))):
            return
        if (file := self._write_back.dirty.get(lost.ino)) is None:
            operation.expectations.append(expectation_of(lost.number, self._view.content(lost).to_content()))
        elif is_foreign and is_last and (content := self._write_back.content_at_removal(file)) is not None:
            operation.expectations.append(expectation_of(lost.number, content))

    async def _is_refused(self, node: Node | None) -> bool:
        """Whether a file shows a change that its owner has refused. What expected its content would be refused too."""
        if node is None or node.store_id is None:
            return False
        return await self._rules.refusal_of(self._view.store(node.store_id), node) is not None

    def _has_unsent_content(self, store: DataStore, node: Node) -> bool:
        """Whether this mount may still send a content ahead of a rename, which then cannot say what it expects."""
        return self._write_back.dirty.get(node.ino) is not None or self._write_back.is_new(store.feed_id, node.number)

    def _with_replaced(self, keys: Sequence[DirectoryKey], parent_ino: int, name: bytes) -> Sequence[DirectoryKey]:
        """The keys, and that of the directory that is replaced, so that it stays empty until it is gone."""
        existing = self._find(parent_ino, name)
        if existing is None or existing.store_id is None or not stat.S_ISDIR(existing.mode):
            return keys
        return (*keys, (existing.store_id, existing.number))

    def _check_removable(self, node: Node, store: DataStore) -> None:
        """Check that a directory may be removed."""
        if not stat.S_ISDIR(node.mode):
            raise OSError(errno.ENOTDIR, "not a directory")
        if node.store_id != store.feed_id:
            raise OSError(errno.EBUSY, "a DataStore stands here")
        if self._has_names(node.ino):
            raise OSError(errno.ENOTEMPTY, "the directory is not empty")

    def _has_names(self, ino: int) -> bool:
        """The search goes on at the name that was found last. `git rm` tries to remove the directory after each file,
        and a listing from the start reads past every removal that is not committed yet."""
        after = self._name_found.get(ino, b"")
        if after and self._find(ino, after) is not None:
            return True
        if page := (after and self._view.list(ino, after, 1)) or self._view.list(ino, b"", 1):
            self._name_found[ino] = page[0][0]
        return bool(page)

    def _check_rename(
        self, store: DataStore, node: Node, existing: Node | None, flags: int, parents: tuple[int, int]
    ) -> None:
        """`parents` are the inos of the directories from which and to which. In Linux's order (fs/namei.c)."""
        if existing is not None and flags & RENAME_NO_REPLACE:
            raise OSError(errno.EEXIST, "the name is taken")
        if existing is None and flags & RENAME_EXCHANGE:
            raise OSError(errno.ENOENT, "there is nothing to exchange with")
        self._check_not_below(node, parents[1])
        for one in (node, existing):
            if one is not None and one.store_id != store.feed_id:
                raise OSError(errno.EBUSY, "a DataStore stands here")
            if one is not None and stat.S_ISDIR(one.mode) and self._view.encloses_datastore(one.ino):
                raise OSError(errno.EBUSY, "a DataStore stands below")
        if existing is None or existing.ino == node.ino:
            return
        if flags & RENAME_EXCHANGE:
            self._check_not_below(existing, parents[0])
        elif stat.S_ISDIR(node.mode):
            self._check_removable(existing, store)
        elif stat.S_ISDIR(existing.mode):
            raise OSError(errno.EISDIR, "a directory")

    def _check_not_below(self, moved: Node, parent_ino: int) -> None:
        if stat.S_ISDIR(moved.mode) and self._view.is_below(parent_ino, moved.ino):
            raise OSError(errno.EINVAL, "a directory cannot be moved below itself")

    async def _wait_for_name(self, parent_ino: int, name: bytes) -> None:
        """Wait briefly until this mount shows a name that another home has just made: `mkdir -p` looks it up next."""
        for _ in range(SEEN_POLLS):
            if self._find(parent_ino, name) is not None:
                return
            await asyncio.sleep(SHOWN_POLL_SECONDS)

    async def _wait_for_inode(self, ino: int, create_id: feed_pb2.OperationId) -> Node:
        """The new node, once the view shows it: at once, unless another home has just committed the create.

        Raises: ESTALE if it is gone again, on which the kernel repeats the call.
        """
        was_applied = False
        while True:
            try:
                return self._view.get(ino)
            except NotFound:
                if was_applied:
                    raise OSError(errno.ESTALE, "another mount or home has removed it already") from None
                was_applied = self._view.is_applied(create_id)
                await asyncio.sleep(SHOWN_POLL_SECONDS)


def _is_of_directory(moved: Node | None, existing: Node | None, flags: int) -> bool:
    """Whether a rename gives a directory another name."""
    renamed = (moved, existing) if flags & RENAME_EXCHANGE else (moved,)
    return any(node is not None and stat.S_ISDIR(node.mode) for node in renamed)
