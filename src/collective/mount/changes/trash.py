"""The trash of each user: `.Trash-UID` at the top of the mount, where file managers look for it.

Programs move a file to the trash by a rename into `.Trash-UID/files`, and note in `.Trash-UID/info` where it was. A
rename stays within its DataStore, so each keeps what was trashed in it, in a folder `.Trash-UID-MEMBER` of its own top
directory, and the mount shows these folders of all DataStores as one. The member's name keeps apart the users of
different homes that have the same number.

    .Trash-1000              shows .Trash-1000-alice              of every DataStore
    .Trash-1000/files        shows .Trash-1000-alice/files        of every DataStore
    .Trash-1000/info         shows .Trash-1000-alice/info         of every DataStore
    .Trash-1000/expunged     likewise: GNOME renames files into it before it deletes them

These are there for every user, and listed nowhere: real folders come with the first file that is trashed.

Source: freedesktop.org Trash specification 1.0, "Trash directories".
"""

import re
import stat
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple, Protocol

from collective.catalog.models import Node, leading_folder, path_text
from collective.catalog.tree.namespace import ROOT_INO
from collective.core.errors import NotFound, Refused

TRASH_NAME = re.compile(rb"\.Trash-(0|[1-9][0-9]{0,9})")
PARTS = (b"", b"files", b"info", b"expunged")
TOP, FILES, INFO = range(3)
PART_BITS = 2
FIRST_INO = 1 << 36  # below the numbers of folders that only lead to DataStores (catalog's namespace)
LAST_INO = FIRST_INO + (1 << 32 + PART_BITS) - 1


class TrashFolder(NamedTuple):
    """One of a user's folders; `part` is an index of PARTS."""

    uid: int
    part: int

    @property
    def ino(self) -> int:
        return FIRST_INO + (self.uid << PART_BITS) + self.part

    def sibling(self, part: int) -> int:
        """The ino of another folder of the same user."""
        return self._replace(part=part).ino


def is_trash(ino: int) -> bool:
    """Whether an inode is one of the folders that show the trash of all DataStores."""
    return FIRST_INO <= ino <= LAST_INO


def trash_folder(ino: int) -> TrashFolder:
    """Which one an inode is for which `is_trash` holds."""
    return TrashFolder((ino - FIRST_INO) >> PART_BITS, (ino - FIRST_INO) & ((1 << PART_BITS) - 1))


class Tree(Protocol):
    """The tree in which the real folders lie."""

    def get(self, ino: int) -> Node: ...
    def lookup(self, parent_ino: int, name: bytes) -> Node: ...
    def list(self, ino: int, after: bytes = b"", limit: int = 1000) -> Sequence[tuple[bytes, Node]]: ...
    def tops(self) -> Sequence[int]:
        """The top directories of all DataStores that can be read here, those best written to first."""
        ...


class Trash:
    """What the folders show. `member` is the short name of this home's member."""

    def __init__(self, tree: Tree, member: str) -> None:
        self._tree = tree
        self._member = member.encode()
        self.drafts: dict[tuple[int, bytes], int] = {}
        """(ino of the folder, name) -> ino of a file that is in no DataStore yet (mount/changes/trash_places)."""

    def get(self, ino: int) -> Node:
        return leading_folder(ino)._replace(mode=stat.S_IFDIR | 0o700, uid=trash_folder(ino).uid)

    def of_user(self, name: bytes) -> Node | None:
        """The folder that a name at the top of the mount means."""
        match = TRASH_NAME.fullmatch(name)
        if match is None or int(match.group(1)) >= 1 << 32:
            return None
        return self.get(TrashFolder(int(match.group(1)), 0).ino)

    def lookup(self, ino: int, name: bytes) -> Node:
        """Raises: NotFound."""
        folder = trash_folder(ino)
        if not folder.part and name in PARTS[1:]:
            return self.get(folder.sibling(PARTS.index(name)))
        return self._draft(ino, name) or self._tree.lookup(self.folder_with(ino, name), name)

    def _draft(self, ino: int, name: bytes) -> Node | None:
        with suppress(KeyError, Refused):  # its inode number is one of a DataStore, which may have become unreadable
            return self._tree.get(self.drafts[ino, name])
        return None

    def parent(self, ino: int) -> int:
        folder = trash_folder(ino)
        return folder.sibling(TOP) if folder.part else ROOT_INO

    def list(self, ino: int, after: bytes, limit: int) -> Sequence[tuple[bytes, Node]]:
        folder = trash_folder(ino)
        found = {name: draft for _, name in self.drafts if (draft := self._draft(ino, name))}
        for real in self._real(folder):
            found.update((name, node) for name, node in self._tree.list(real, after, limit) if name not in found)
        if not folder.part:
            for part, name in enumerate(PARTS[1:], 1):
                found[name] = self.get(folder.sibling(part))
        return sorted((name, node) for name, node in found.items() if name > after)[:limit]

    def folder_with(self, ino: int, name: bytes) -> int:
        """The real folder that has this name of a trash folder. Raises: NotFound."""
        for real in self._real(trash_folder(ino)):
            with suppress(NotFound):
                self._tree.lookup(real, name)
                return real
        raise NotFound(f"there is no {path_text(name)} in the trash")

    def path(self, ino: int) -> tuple[bytes, ...]:
        """Where the real folders lie below the tops of their DataStores."""
        folder = trash_folder(ino)
        top = b".Trash-%d-%s" % (folder.uid, self._member)
        return (top, PARTS[folder.part]) if folder.part else (top,)

    def _real(self, folder: TrashFolder) -> Iterator[int]:
        for top in self._tree.tops():
            with suppress(NotFound, Refused):
                ino = top
                for name in self.path(folder.ino):
                    ino = self._tree.lookup(ino, name).ino
                yield ino
