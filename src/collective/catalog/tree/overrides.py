"""The overrides of an overlay: the new state of each changed node, name or attribute, with its pending operations."""

import bisect
import marshal
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Protocol

from collective.catalog.models import Inline, Node, VersionReference

Contents = Inline | VersionReference
_SEQS_PER_PAGE = 256  # a byte tells them apart


@dataclass(slots=True, eq=False)
class Override:
    """`pending`: operations that touched it and that the base does not show yet."""

    pending: int = 0


@dataclass(slots=True, eq=False)
class NodeOverride(Override):
    """`content` None: the base's; a number: in the operation of that seq."""

    ino: int = 0
    content: Contents | int | None = None
    _node: Node | bytes | None = None

    @property
    def node(self) -> Node | None:
        """None: the inode is gone."""
        return Node._make(marshal.loads(self._node)) if isinstance(self._node, bytes) else self._node

    @node.setter
    def node(self, node: Node | None) -> None:
        self._node = node

    def pack(self) -> None:
        """Hold the node as bytes, in less than half the memory."""
        if isinstance(self._node, Node):
            self._node = marshal.dumps(tuple(self._node))


@dataclass(slots=True, eq=False)
class NameOverride(Override):
    """`child` 0: nothing stands under the name any more."""

    parent: int = 0
    name: bytes = b""
    child: int = 0


@dataclass(slots=True, eq=False)
class XattrOverride(Override):
    """`value` None: removed."""

    ino: int = 0
    name: bytes = b""
    value: bytes | None = None


@dataclass(slots=True, eq=False)
class FreshOverride(Override):
    """An inode that the base does not have."""

    ino: int = 0


class OverridesBySeq:
    """The overrides that each operation touched, by its seq. Neighbouring seqs share one list: 25 bytes for an
    operation, where a list of its own takes 170."""

    def __init__(self) -> None:
        self._pages: dict[int, tuple[bytearray, list[Override]]] = {}  # a byte of the seq for each override

    def __len__(self) -> int:
        return sum(len(set(slots)) for slots, _ in self._pages.values())

    def __iter__(self) -> Iterator[int]:
        return (page * _SEQS_PER_PAGE + slot for page, (slots, _) in self._pages.items() for slot in set(slots))

    def add(self, seq: int, touched: Sequence[Override]) -> None:
        page, slot = divmod(seq, _SEQS_PER_PAGE)
        slots, overrides = self._pages.get(page) or self._pages.setdefault(page, (bytearray(), []))
        for override in touched:
            slots.append(slot)
            overrides.append(override)

    def pop(self, seq: int) -> list[Override]:
        """Remove and return all that was added under a seq, in that order."""
        page, slot = divmod(seq, _SEQS_PER_PAGE)
        slots, overrides = self._pages.get(page) or (bytearray(), [])
        touched = []
        while (index := slots.find(slot)) >= 0:
            del slots[index]
            touched.append(overrides.pop(index))
        if not slots:
            self._pages.pop(page, None)
        return touched


@dataclass(slots=True)
class NameOverrides:
    """The overridden names of one directory; `order` is their sorted list, from the first listing on."""

    by_name: dict[bytes, NameOverride] = field(default_factory=dict)
    order: list[bytes] | None = None

    def add(self, override: NameOverride) -> None:
        self.by_name[override.name] = override
        if self.order is not None:
            bisect.insort(self.order, override.name)

    def drop(self, name: bytes) -> None:
        del self.by_name[name]
        if self.order is not None:
            del self.order[bisect.bisect_left(self.order, name)]

    def between(self, after: bytes, last: bytes | None) -> Iterator[bytes]:
        """Names above `after`, up to `last`, in order."""
        if self.order is None:
            self.order = sorted(self.by_name)
        start = bisect.bisect_right(self.order, after)
        end = len(self.order) if last is None else bisect.bisect_right(self.order, last)
        order = self.order
        return (order[index] for index in range(start, end))


class LowerLayer(Protocol):
    """What lies below an overlay. Raises NotFound (and Refused) as the catalogue's reader does."""

    def get(self, ino: int) -> Node: ...
    def lookup(self, parent_ino: int, name: bytes) -> Node: ...
    def list(self, ino: int, after: bytes = b"", limit: int = 1000) -> Sequence[tuple[bytes, Node]]: ...
    def content(self, node: Node) -> Contents: ...
    def xattrs(self, ino: int) -> Mapping[bytes, bytes]: ...
    def places_of(self, ino: int) -> Sequence[tuple[int, bytes]]: ...
    def place_of(self, ino: int) -> tuple[int, bytes] | None:
        """(ino of the directory, name) of an inode, one of them; None of a DataStore's root and of what is gone."""
        ...


@dataclass(slots=True)
class RetainedInode:
    """The last known state of an open file, used once its last name is removed."""

    node: Node
    content: Contents | None
    xattrs: dict[bytes, bytes]
