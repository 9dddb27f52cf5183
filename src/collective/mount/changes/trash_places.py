"""Where changes in a user's trash go (mount/changes/trash): into the DataStore of the file that they are about.

A program writes the note `info/NAME.trashinfo` first, and renames the file to `files/NAME` afterwards. The note names
the file's path, so only readers of that file's DataStore may get it. Until the rename shows which one that is, the note
is a draft: an open file without a name in any DataStore, which only this mount shows. `directorysizes` is a cache that
names trashed folders of all DataStores, and stays a draft. Rust's crate `trash` reserves `files/NAME` with an empty
file or folder, a placeholder, and renames over it: that is a draft too. Drafts end with the mount. calibre
renames first: a note that follows at once is stored beside that file.
"""

import errno
import re
import stat
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Protocol
from urllib.parse import quote_from_bytes

from collective.catalog.models import Inline, Node
from collective.catalog.tree.namespace import NUMBER_BITS, ROOT_INO
from collective.catalog.tree.operations import ROOT_NUMBER
from collective.catalog.tree.overrides import RetainedInode
from collective.core.bounded_map import BoundedMap
from collective.core.errors import CollectiveError, NotFound
from collective.mount.changes.operations import InodeNumbers, NewInode
from collective.mount.changes.trash import FILES, INFO, TOP, is_trash, trash_folder
from collective.mount.changes.view import TreeView

Entry = tuple[int, bytes]
NOTE_SUFFIX = b".trashinfo"
TEMPORARY = rb"(\.[A-Za-z0-9]{6})?"  # the ending under which GLib and Qt write a file that replaces another
DRAFT_NAMES = {TOP: re.compile(b"directorysizes" + TEMPORARY), INFO: re.compile(rb"(?s).*\.trashinfo" + TEMPORARY)}
COPY_REFUSED = "a file gets into the trash by a rename, which keeps it in its DataStore"
APPEND_ONLY_REFUSED = "an append-only DataStore has no trash: a file could not be put back, nor its note removed"
MOST_DRAFTS = 256  # a program has one or two at a time; the others are of programs that died
LATE_NOTE_SECONDS = 10  # a later note of that name may be about another file, in another DataStore
MOST_NOTE_BYTES = 1 << 16  # the longest path, escaped, has 12 KiB


class Contents(Protocol):
    """What drafts need of `mount.files.open_files.OpenFiles`."""

    def hold(self, node: Node, flags: int = ...) -> int: ...
    def release(self, number: int) -> None: ...
    async def read(self, number: int, offset: int, length: int) -> bytes | memoryview: ...
    async def fill(self, node: Node, content: bytes) -> None: ...


class Changes(Protocol):
    """What the trash needs of `mount.changes.tree_changes.TreeChanges`."""

    async def make(self, parent_ino: int, name: bytes, new: NewInode) -> Node: ...
    async def remove(self, parent_ino: int, name: bytes, *, of_directory: bool) -> Node: ...


class TrashPlaces:
    """Finds, and makes, the real folder for a change in one of a trash's folders. Raises what `changes` raises."""

    def __init__(
        self, view: TreeView, changes: Changes, files: Contents, numbers: InodeNumbers, wall_ns: Callable[[], int]
    ) -> None:
        self._view = view
        self._trash = view.trash
        self._changes = changes
        self._files = files
        self._numbers = numbers
        self._wall_ns = wall_ns
        self._handles: dict[int, int] = {}  # by the ino of a draft
        self._notes_due = BoundedMap[Entry, int](MOST_DRAFTS)  # of files that came without one -> until when, in ns

    def existing(self, parent_ino: int, name: bytes) -> int:
        """The directory in which a name stands: `parent_ino` itself unless that shows a trash. Raises: NotFound."""
        return self._trash.folder_with(parent_ino, name) if is_trash(parent_ino) else parent_ino

    async def for_new(self, parent_ino: int, name: bytes, beside: int = 0, old_name: bytes = b"") -> int:
        """The real directory for a new name; in the DataStore of the inode `beside`, if given. A file that is renamed
        has `old_name` in that folder. A trashed file's note is stored first. Raises: EPERM for a copy, and for a
        file of an append-only DataStore."""
        if not is_trash(parent_ino):
            return parent_ino
        folder = trash_folder(parent_ino)
        if folder.part == FILES and beside and self._is_append_only(beside):
            raise OSError(errno.EPERM, APPEND_ONLY_REFUSED)
        try:
            real = self._trash.folder_with(parent_ino, name)
        except NotFound:
            if not beside and folder.part not in (TOP, INFO):  # a program whose rename was refused tries to copy
                raise OSError(errno.EPERM, COPY_REFUSED) from None
            place = beside or self._folder_of_note(parent_ino, name) or next(iter(self._view.tops()), 0)
            if not place:
                return parent_ino  # nothing can be written to: refused as every folder that only leads to DataStores
            real = await self._real_folder(parent_ino, place)
        note = folder.sibling(INFO), name + NOTE_SUFFIX
        if folder.part == FILES and real >> NUMBER_BITS == beside >> NUMBER_BITS:
            if note in self._trash.drafts:
                await self._store(note, real, self._note_for(beside, old_name) if old_name else b"")
            elif old_name:
                self._notes_due[note] = self._wall_ns() + LATE_NOTE_SECONDS * 10**9
        return real

    def _is_append_only(self, ino: int) -> bool:
        store_id = self._view.get(ino).store_id
        return store_id is not None and self._view.store(store_id).limits.append_only

    async def _real_folder(self, trash_ino: int, beside: int) -> int:
        ino, new = beside >> NUMBER_BITS << NUMBER_BITS | ROOT_NUMBER, stat.S_IFDIR | 0o700
        for name in self._trash.path(trash_ino):
            try:
                self._view.lookup(ino, name)
            except NotFound:
                with suppress(FileExistsError):
                    await self._changes.make(ino, name, NewInode(new, trash_folder(trash_ino).uid, 0))
            ino = self._view.lookup(ino, name).ino
        return ino

    def _folder_of_note(self, parent_ino: int, name: bytes) -> int:
        """The real folder of the stored note that has this name, or that a file of this temporary name will replace; 0
        without one."""
        if trash_folder(parent_ino).part == INFO:
            with suppress(NotFound):
                return self._trash.folder_with(parent_ino, name.rpartition(NOTE_SUFFIX)[0] + NOTE_SUFFIX)
        return 0

    def take_late_note(self, parent_ino: int, name: bytes, *, exclusive: bool) -> int:
        """For a new name: the real folder of the file that has just come without this note, else 0. A program that
        writes its note first creates it exclusively, and may mean a file of another DataStore."""
        due = self._notes_due.pop((parent_ino, name), 0)
        if not exclusive and self._wall_ns() < due:
            with suppress(NotFound):
                return self._trash.folder_with(trash_folder(parent_ino).sibling(FILES), name.removesuffix(NOTE_SUFFIX))
        return 0

    # ------------------------------------------------------------------ drafts

    def begins_as_draft(self, parent_ino: int, name: bytes, mode: int, *, exclusive: bool) -> bool:
        """Whether a new inode in a trash folder is a placeholder, or a note or cache that has no DataStore yet."""
        if trash_folder(parent_ino).part == FILES:
            return exclusive and (stat.S_ISREG(mode) or stat.S_ISDIR(mode))
        return stat.S_ISREG(mode) and self._needs_draft(parent_ino, name)

    def _needs_draft(self, parent_ino: int, name: bytes) -> bool:
        """Whether a file of this name could tell about a DataStore that is not known."""
        if not is_trash(parent_ino):
            return False
        names = DRAFT_NAMES.get(trash_folder(parent_ino).part)
        return bool(names and names.fullmatch(name)) and not self._folder_of_note(parent_ino, name)

    def is_placeholder(self, ino: int) -> bool:
        """Whether an inode is a draft in `files`. Nothing may be written into it: that would be lost."""
        return any(one == ino and trash_folder(entry[0]).part == FILES for entry, one in self._trash.drafts.items())

    async def make_draft(self, entry: Entry, new: NewInode) -> Node:
        """An empty one. Raises: FileExistsError; Refused or EPERM where nothing can be trashed."""
        top = self._view.get(next(iter(self._view.tops()), ROOT_INO))
        store = self._view.writable_store(top, of_names=True)
        number, now = await self._numbers.take(store), self._wall_ns()
        with suppress(NotFound):
            self._view.lookup(*entry)
            raise OSError(errno.EEXIST, "the name is taken")
        self.discard_draft(entry)  # one that is not shown any more
        node = top.without_name()._replace(ino=top.ino - top.number + number, number=number, size_bytes=0)
        node = node._replace(mode=new.mode, uid=new.uid, gid=new.gid, mtime_ns=now, ctime_ns=now, atime_ns=now)
        self._view.overlay.kept[node.ino] = RetainedInode(node, Inline(b""), {})
        if not node.is_directory:
            self._handles[node.ino] = self._files.hold(node)
        self._trash.drafts[entry] = node.ino
        if len(self._trash.drafts) > MOST_DRAFTS:
            self.discard_draft(next(iter(self._trash.drafts)))
        return node

    def discard_draft(self, entry: Entry) -> Node | None:
        """Returns it, if there is one."""
        if (ino := self._trash.drafts.pop(entry, None)) is None:
            return None
        node = self._view.overlay.kept[ino].node
        if node.is_directory:
            self._view.overlay.drop(ino)
        else:
            self._files.release(self._handles.pop(ino))
        return node

    async def rename_draft(self, old: Entry, new: Entry, flags: int) -> bool:
        """The part of a rename that concerns drafts; whether that was all. A draft that gets another kind of name is
        stored first."""
        drafts = self._trash.drafts
        if old == new or not (old in drafts or new in drafts):
            return False
        if flags or self.is_placeholder(drafts.get(old, 0)):
            raise OSError(errno.EINVAL, "a draft in the trash cannot be renamed so")
        self.discard_draft(new)
        if old not in drafts:
            return False
        if not self._needs_draft(*new):
            await self._store(old, await self.for_new(*new))
            return False
        with suppress(NotFound):
            await self._changes.remove(*new, of_directory=False)
        drafts[new] = drafts.pop(old)
        return True

    async def _store(self, draft: Entry, beside: int, if_empty: bytes = b"") -> None:
        """Make a draft a file in the DataStore of the inode `beside`."""
        node = self._view.get(self._trash.drafts[draft])
        if node.size_bytes > MOST_NOTE_BYTES:
            raise OSError(errno.EFBIG, "a note of the trash has 64 KiB at most")
        content = bytes(await self._files.read(self._handles[node.ino], 0, MOST_NOTE_BYTES))
        folder = await self._real_folder(draft[0], beside)
        stored = await self._changes.make(folder, draft[1], NewInode(node.mode, node.uid, node.gid))
        try:
            await self._files.fill(stored, content or if_empty)
        except OSError, CollectiveError:
            await self._changes.remove(folder, draft[1], of_directory=False)
            raise
        self.discard_draft(draft)

    def _note_for(self, folder_ino: int, name: bytes) -> bytes:
        """For programs that write into the note only after the rename, as Qt 5 does: that reaches the draft."""
        path = quote_from_bytes((self._view.path(folder_ino) + b"/" + name).lstrip(b"/"))
        date = time.strftime("%Y-%m-%dT%H:%M:%S", time.localtime(self._wall_ns() // 10**9))
        return f"[Trash Info]\nPath={path}\nDeletionDate={date}\n".encode()
