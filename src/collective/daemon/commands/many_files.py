"""What `put` and `get` share when they copy folders: portions, a total progress, and the list of what was left out."""

import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from collective.catalog.tree.namespace import conflict_name
from collective.core.errors import CollectiveError
from collective.core.sizes import MIB, format_count
from collective.core.spool import Spool

PORTION_FILES = 240  # with their folders they fit into one turn of the coordinator's writer
PORTION_BYTES = 16 * MIB  # a large file is a portion nearly by itself: one film after the other
RENAMED_ASIDE = "renamed, because the source has another file type under its name"
Advance = Callable[[int, int], None]
"""(bytes done, bytes in all)"""


def portions[Item](
    items: Iterable[Item], size_of: Callable[[Item], int], is_attached: Callable[[Item], bool] = lambda item: False
) -> Iterator[list[Item]]:
    """Split the items, in order, into batches of about `PORTION_FILES` items or `PORTION_BYTES`. Empty items, such as a
    large file's hard links, stay with the item before them. A batch may grow to twice as many items to keep one that
    `is_attached` with its predecessor."""
    portion: list[Item] = []
    size = 0
    for item in items:
        if len(portion) >= PORTION_FILES * (2 if is_attached(item) else 1) or (size >= PORTION_BYTES and size_of(item)):
            yield portion
            portion, size = [], 0
        portion.append(item)
        size += size_of(item)
    if portion:
        yield portion


def conflict_path(path: bytes, domain: str, now: float) -> bytes:
    """A new name in the same folder, for what is in the way of a copy."""
    folder, name = os.path.split(path)
    return os.path.join(folder, conflict_name(name, domain, int(now * 1e9), os.urandom(4), digits=8))


class Progress:
    """Adds up what several files under way have done."""

    def __init__(self, total: int, advance: Advance) -> None:
        self._total = total
        self._advance = advance
        self._done = 0

    def of_file(self) -> Callable[[int], None]:
        """Reports how many bytes of one file are done."""
        before = 0

        def report(done: int) -> None:
            nonlocal before
            self._done += done - before
            before = done
            self._advance(self._done, self._total)

        return report


@dataclass
class LeftOut:
    """Files that were skipped or copied imperfectly: for each reason, the first name and a count."""

    _found: dict[str, tuple[str, int]] = field(default_factory=dict)

    def add(self, reason: str, name: object, count: int = 1) -> None:
        first, before = self._found.get(reason, (str(name), 0))
        self._found[reason] = first, before + count

    def add_all(self, other: LeftOut) -> None:
        for reason, (name, count) in other._found.items():
            self.add(reason, name, count)

    @property
    def count(self) -> int:
        return sum(count for _, count in self._found.values())

    def notes(self) -> list[str]:
        """A sentence for each reason."""
        return [
            f"{reason}: {first}" + (f" and {count - 1} more" if count > 1 else "")
            for reason, (first, count) in self._found.items()
        ]


@dataclass
class Failures:
    """Files that were not copied, while the others of their folder were. A million may fail for one reason."""

    errors: Spool[tuple[str, CollectiveError]] = field(default_factory=Spool)

    def add(self, name: object, error: CollectiveError) -> int:
        """Returns its place, for `error_at`. It is kept without its frames, which may hold the file's content."""
        self.errors.extend([(str(name), error.bare())])
        return len(self.errors) - 1

    def error_at(self, place: int) -> CollectiveError:
        return self.errors[place][1]

    @contextmanager
    def catching(self, name: object) -> Iterator[None]:
        """Add an error of the block instead of raising it."""
        try:
            yield
        except CollectiveError as error:
            self.add(name, error)

    def reasons(self, most: int) -> list[tuple[str, CollectiveError]]:
        """The first failures; without those below a folder that is listed, which follow from it."""
        found: list[tuple[str, CollectiveError]] = []
        folders: tuple[str, ...] = ()
        for name, error in self.errors:
            if len(found) < most and not name.startswith(folders):
                found.append((name, error))
                folders += (f"{name}/",)
        return found

    def raise_first(self, what: str) -> None:
        """Raises: an error of the first one's kind that counts them all; nothing when there are none."""
        if self.errors:
            error = self.error_at(0)
            files = format_count(len(self.errors), "file")
            raise type(error)(f"{files} {what}; the first: {error.message}", error.hint)
