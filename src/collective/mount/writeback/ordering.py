"""The order in which changes may be sent: as they were made, except that some wait for a content's upload.

Pure. Operations of one DataStore are *added* in order, *taken* into batches that are sent one after the other, and
*finished* when their batch was answered. An operation that is not ready (its content is being uploaded) is skipped,
together with the later ones that share a key with it. Independent ones overtake it, unless it *holds* them: a reader
who sees a later change must see that content too. Within a batch the order is that of adding, so a change and what
depends on it may travel together.

    key                what uses it
    inode number       what changes this inode or its names; alone
    (parent, name)     what puts, takes or replaces this name; alone
    ~inode number      the directory as holder of names: made, removed alone; shared by changes of names and attributes
    ALL_DIRECTORIES    moves of directories: alone, so that none ends up below itself

Setting a directory's times follows the earlier changes of its names, which would overwrite them. Of the later ones only
removals overtake it: behind a rename that waits for space, they could not free that space.
"""

import heapq
import math
from collections import OrderedDict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import takewhile
from typing import NamedTuple

from collective.catalog.tree.operations import ROOT_NUMBER
from collective.wire import feed_pb2

Key = int | tuple[int, bytes]
ALL_DIRECTORIES = 0  # no inode has this number


class Keys(NamedTuple):
    """The keys that an operation uses exclusively (`alone`) and those it shares, as with a reader-writer lock.
    `follows`: it waits for the earlier sharers, and later sharers wait for it, except those with `overtakes`."""

    alone: tuple[Key, ...]
    shared: tuple[Key, ...] = ()
    follows: bool = False
    overtakes: bool = False


def keys_of(operation: feed_pb2.TreeOperation, *, of_directory: bool) -> Keys:
    """`of_directory`: what it makes, moves, removes or gives attributes to is a directory."""
    match operation.WhichOneof("change"):
        case "create":
            create = operation.create
            number = create.inode
            alone: tuple[Key, ...] = (number, (create.parent, create.name))
            return Keys((*alone, ~number) if of_directory else alone, (~create.parent,))
        case "link":
            link = operation.link
            return Keys((link.inode, (link.parent, link.name)), (~link.parent,))
        case "unlink":
            unlink = operation.unlink
            alone = (unlink.inode, (unlink.parent, unlink.name))
            return Keys((*alone, ~unlink.inode) if of_directory else alone, (~unlink.parent,), overtakes=True)
        case "rename":
            return _keys_of_rename(operation.rename, of_directory)
        case "set_attributes":
            number = operation.set_attributes.inode
            sets_time = operation.set_attributes.HasField("mtime_nanoseconds")
            return Keys((number,), (~number,), follows=sets_time) if of_directory else Keys((number,))
        case "set_xattr":
            return Keys((operation.set_xattr.inode,))
        case "set_content":
            return Keys((operation.set_content.inode,))
    raise ValueError("an operation without a change")


def _keys_of_rename(rename: feed_pb2.Rename, of_directory: bool) -> Keys:
    source, target = (rename.from_parent, rename.from_name), (rename.to_parent, rename.to_name)
    alone: list[Key] = [rename.inode, source]
    if target != source:
        alone.append(target)
    if rename.replaced_inode and rename.replaced_inode != rename.inode:
        alone += [rename.replaced_inode, ~rename.replaced_inode]
    shared = {~rename.from_parent, ~rename.to_parent}
    if of_directory:
        alone.append(ALL_DIRECTORIES)
        if len(shared) > 1:
            shared.add(~ROOT_NUMBER)  # under whose lease directories are moved into others
    return Keys(tuple(alone), tuple(shared))


@dataclass(slots=True)
class _Entry:
    """`waits` counts the dependencies that are not taken yet, plus one while the operation is not ready."""

    keys: Keys
    waits: int = 0
    followers: list[int] = field(default_factory=list)
    taken: bool = False


class Schedule:
    """The order of one DataStore's changes. Tickets are positive and grow with each `add`.

    Invariants: two operations with a common key (exclusive for at least one) are taken in the order of adding; an
    operation that is ready, not held and depends only on ready ones can be taken; only one that was put back is taken
    twice. An operation costs a few dict lookups, however many are queued.
    """

    def __init__(self) -> None:
        self._entries: dict[int, _Entry] = {}  # added and not finished
        self._alone: dict[Key, int] = {}  # the ticket that last used a key exclusively …
        self._sharing: dict[Key, dict[int, None]] = {}  # … and those that shared it since
        self._following: dict[Key, int] = {}  # the last of those that follows the others
        self._takeable: list[int] = []  # a heap
        self._holding: OrderedDict[int, None] = OrderedDict()  # not ready, and nothing passes them
        self._held_from = math.inf
        self._held: list[int] = []  # a heap: takeable except for a hold
        self.last = 0
        """The newest ticket."""
        self.last_holding = 0
        """The newest ticket that held what came after it when it was added."""

    def __len__(self) -> int:
        """Added and not finished."""
        return len(self._entries)

    def __contains__(self, ticket: int) -> bool:
        return ticket in self._entries

    def items(self) -> Iterator[tuple[int, Keys]]:
        return ((ticket, entry.keys) for ticket, entry in self._entries.items())

    @property
    def takeable_count(self) -> int:
        return len(self._takeable)

    @property
    def first_takeable(self) -> int:
        """Its ticket; there must be one."""
        return self._takeable[0]

    @property
    def first_holding(self) -> int:
        """Its ticket; 0 when there is none."""
        return next(iter(self._holding), 0)

    def add(self, keys: Keys, *, ready: bool = True, holds: bool = False) -> int:
        """Append an operation; returns its ticket. `holds`: nothing later is taken until `make_ready` or `let_pass`."""
        self.last = ticket = self.last + 1
        entry = _Entry(keys, 0 if ready else 1)
        before: set[int] = set()
        for key in keys.alone:
            if (other := self._alone.get(key)) is not None:
                before.add(other)
            if key in self._sharing:
                before.update(self._sharing.pop(key))
            self._alone[key] = ticket
        for key in keys.shared:
            if (other := self._alone.get(key)) is not None:
                before.add(other)
            if (sharing := self._sharing.get(key)) is None:
                sharing = self._sharing[key] = {}
            if key in self._following and not keys.overtakes:
                before.add(self._following[key])
            if keys.follows:
                before.update(self._sharing_since(key, self._following.get(key, 0)))
                self._following[key] = ticket
            sharing[ticket] = None
        for other in before:
            found = self._entries.get(other)
            if found is not None and other != ticket:
                found.followers.append(ticket)
                entry.waits += not found.taken
        self._entries[ticket] = entry
        if holds and not ready:
            self._holding[ticket] = None
            self._held_from = min(self._held_from, ticket)
            self.last_holding = ticket
        if not entry.waits:
            self._offer(ticket)
        return ticket

    def _sharing_since(self, key: Key, first: int) -> Iterator[int]:
        return takewhile(lambda ticket: ticket >= first, reversed(self._sharing[key]))

    def make_ready(self, ticket: int) -> None:
        """An operation added as not ready may be taken now; once."""
        self.let_pass(ticket)
        self._release(ticket)

    def is_taken(self, ticket: int) -> bool:
        return self._entries[ticket].taken

    def holds(self, ticket: int) -> bool:
        return ticket in self._holding

    def let_pass(self, ticket: int) -> None:
        """End the ticket's hold; later operations with a common key still wait for it. May be repeated."""
        if ticket not in self._holding:
            return
        del self._holding[ticket]
        self._held_from = next(iter(self._holding), math.inf)
        while self._held and self._held[0] < self._held_from:
            heapq.heappush(self._takeable, heapq.heappop(self._held))

    def take(self, limit: int) -> list[int]:
        """Up to `limit` operations, to be sent in this order."""
        taken: list[int] = []
        while self._takeable and len(taken) < limit:
            ticket = heapq.heappop(self._takeable)
            entry = self._entries[ticket]
            entry.taken = True
            taken.append(ticket)
            for follower in entry.followers:
                self._release(follower)
        return taken

    def put_back(self, ticket: int) -> None:
        """An unfinished operation waits for one more `make_ready`, and holds nothing. If it was taken, it is taken
        again, and so are those that depend on it."""
        blocked = [ticket]
        for one in blocked:
            entry = self._entries[one]
            if entry.taken:
                blocked += entry.followers
            elif not entry.waits:
                heap = self._takeable if one in self._takeable else self._held
                heap.remove(one)
                heapq.heapify(heap)
            entry.waits, entry.taken = entry.waits + 1, False

    def hold_again(self, tickets: Sequence[int]) -> None:
        """Restore the holds of operations that were put back. Later operations that were taken are put back too."""
        self._hold(tickets)
        for ticket in [ticket for ticket, entry in self._entries.items() if entry.taken and ticket > self._held_from]:
            self.put_back(ticket)
            self._release(ticket)

    @contextmanager
    def passing(self, tickets: Iterable[int]) -> Iterator[None]:
        """What is taken inside may overtake these contents, except those for which a change of names waits. The move
        of a directory overtakes none: it may publish them. `tickets` are in ascending order."""
        passed = [ticket for ticket in tickets if self.holds(ticket) and not self._delays_names(ticket)]
        if passed and self._alone.get(ALL_DIRECTORIES, 0) > passed[0]:
            move = next(ticket for ticket, keys in self.items() if ticket > passed[0] and ALL_DIRECTORIES in keys.alone)
            passed = [ticket for ticket in passed if ticket < move][:-1]
        for ticket in passed:
            self.let_pass(ticket)
        yield
        if passed:
            self._hold(passed)

    def _delays_names(self, ticket: int) -> bool:
        entry = self._entries[ticket]
        while entry.followers and len(entry.keys.alone) == 1:  # its inode, so it has one follower
            entry = self._entries[entry.followers[0]]
        return len(entry.keys.alone) > 1

    def _hold(self, tickets: Sequence[int]) -> None:
        self._holding = OrderedDict.fromkeys(sorted({*self._holding, *tickets}))
        self._held_from = next(iter(self._holding), math.inf)
        offered, self._takeable = self._takeable, []
        for ticket in offered:
            self._offer(ticket)

    def finish(self, tickets: Iterable[int]) -> None:
        """Remove operations that were answered."""
        for ticket in tickets:
            keys = self._entries.pop(ticket).keys
            for key in keys.alone:
                if self._alone.get(key) == ticket:
                    del self._alone[key]
            for key in keys.shared:
                if self._following.get(key) == ticket:
                    del self._following[key]
                if (sharing := self._sharing.get(key)) is not None:
                    sharing.pop(ticket, None)
                    if not sharing:
                        del self._sharing[key]

    def concerning(self, keys: Keys) -> Sequence[int]:
        """What must be finished before an operation with these keys may be sent past the queue."""
        found: set[int] = set()
        for key in keys.alone:
            found.update(self._using(key))
        for key in keys.shared:
            found.update(last[key] for last in (self._alone, self._following) if key in last)
        return sorted(found)

    def _using(self, key: Key) -> Iterator[int]:
        if (other := self._alone.get(key)) is not None:
            yield other
        yield from self._sharing.get(key, ())

    def directories(self) -> Sequence[int]:
        """The inode numbers of all directories whose names a queued operation changes."""
        used = {**self._alone, **self._sharing}
        return [~key for key in used if isinstance(key, int) and key < ALL_DIRECTORIES]

    def changing_names_in(self, directory: int) -> Sequence[int]:
        """The tickets that change names in a directory, given by its inode number."""
        return sorted(self._using(~directory))

    def first_independent(self, tickets: Iterable[int]) -> int:
        """The first unfinished operation that is none of these and depends on none; else the next ticket."""
        blocked, found = set[int](), list(tickets)
        for ticket in found:
            if ticket not in blocked:
                blocked.add(ticket)
                found += self._entries[ticket].followers
        return next((ticket for ticket in self._entries if ticket not in blocked), self.last + 1)

    def _release(self, ticket: int) -> None:
        entry = self._entries[ticket]
        entry.waits -= 1
        if not entry.waits:
            self._offer(ticket)

    def _offer(self, ticket: int) -> None:
        heapq.heappush(self._takeable if ticket < self._held_from else self._held, ticket)
