"""Adopts the files of entries that arrived after an adoption: only homes that were off had them.

They go into a folder of their own, under new inode numbers. The adopter may have used their names since, and what a
stolen home signed must replace nothing.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import pairwise

from collective.catalog.adopted_datastores import (
    NAMES_AT_ONCE,
    TreeCopier,
    adoptions_of,
    check_not_replaced,
    keep_old_keys,
)
from collective.catalog.commit.inode_numbers import take_some
from collective.catalog.datastores import definition_of
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.models import DataStore, earlier_content
from collective.catalog.queries.reader import Reader
from collective.catalog.recovery.missing_pages import want_pages
from collective.catalog.tree.inode_tables import CHANGES_PER_SEQ
from collective.catalog.tree.operations import ROOT_NUMBER

# whether the inodes o and n have the same file type and content
_ALIKE = "(o.mode >> 12, o.content, o.symlink_target) IS (n.mode >> 12, n.content, n.symlink_target)"
# Without versions that the adopter has released, and files that their writer has also sent to the adopter.
_LATE_FILES = (
    "SELECT number, content FROM inodes o WHERE store = ? AND content_change >= ?"
    " AND NOT EXISTS (SELECT 1 FROM versions v WHERE v.feed_id = ? AND v.version_id = o.version_id AND v.released)"
    f" AND NOT EXISTS (SELECT 1 FROM inodes n WHERE n.store = ? AND n.number = o.number AND {_ALIKE})"
    " AND number > ? ORDER BY number"
)


def lacks_late_entries(reader: Reader, new: DataStore) -> bool:
    """Whether this home has entries of the old DataStore that the adopter's `new` one was made without."""
    if not (new.adopted_whole and new.first_late_seq) or new.is_deleted:
        return False
    old, feed = reader.find_store(new.adopts), reader.feed(new.adopts)
    if old is None or feed is None or not reader.could_adopt(new.owner, old):
        return False
    return (feed.opened_seq if old.readable else feed.head.seq) >= new.first_late_seq


def own_outdated_adoption(writer: FeedWriter, old: DataStore) -> DataStore | None:
    """This home's adoption of a DataStore, if `adopt_late_files` has work."""
    own = (new for new in adoptions_of(writer, old) if new.owner == writer.own_domain and old.readable)
    return next((new for new in own if lacks_late_entries(writer.reader, new)), None)


def missed_by_earlier_adopters(writer: FeedWriter, new: DataStore) -> Iterator[DataStore]:
    """The DataStores that `new` hides although they have late entries, which a removed adopter never took. Not those
    that were adopted again, or purged here."""
    reader = writer.reader
    for newer, old in pairwise(reader.replaced_by(new, reader.datastores())):
        is_late = 0 < newer.first_late_seq <= reader.head(old.feed_id).seq
        if is_late and not (adoptions_of(writer, old) or reader.is_purged(old.owner)):
            yield old


def late_folder_name(old: DataStore, new: DataStore) -> bytes:
    """The same until all files are there, so that an interrupted command resumes."""
    return f"late-files-{old.owner.partition('.')[0]}-{new.first_late_seq}".encode()


def adopt_late_files(writer: FeedWriter, old: DataStore, new: DataStore) -> Iterator[None]:
    """A change at each step. Raises: Conflict; Misconfigured in recovery mode."""
    feed = writer.reader.feed(old.feed_id)
    assert feed is not None
    keep_old_keys(writer, old, new)
    values = old.store_number, new.first_late_seq * CHANGES_PER_SEQ, new.feed_id, new.store_number
    check_not_replaced(writer, old, new)
    for rows in writer.database.batches(_LATE_FILES, *values, after=(0,), size=NAMES_AT_ONCE):
        with writer.database.change():
            if files := [number for number, raw in rows if not _was_dropped(writer, new, number, raw)]:
                _LateCopier(writer, old, new).copy(files)
        yield
        check_not_replaced(writer, old, new)
    with writer.database.change():
        definition = definition_of(writer, new.feed_id)
        definition.first_late_seq = feed.opened_seq + 1
        writer.publish(definition)
        want_pages(writer)


def _was_dropped(writer: FeedWriter, new: DataStore, number: int, content: bytes | None) -> bool:
    """Whether the adopter had the inode with that content, and has replaced or removed it."""
    late = earlier_content(content)
    rows = writer.database.column("SELECT content FROM history WHERE store = ? AND inode = ?", new.store_number, number)
    earlier = (earlier_content(raw) for raw in rows)
    return any((one.version_id, one.inline) == (late.version_id, late.inline) for one in earlier)


@dataclass
class _LateCopier(TreeCopier):
    """For one change: between two, a program may remove what was copied."""

    numbers: dict[int, int] = field(default_factory=dict)  # in the old DataStore -> in the new

    def copy(self, files: list[int]) -> None:
        """Each file under one of its names, with the folders above it."""
        self._copy(ROOT_NUMBER, ROOT_NUMBER, late_folder_name(self.old, self.new))
        query = "SELECT parent, name FROM links WHERE store = ? AND inode = ? ORDER BY parent, name"
        for file in files:
            path, number = [], file
            while number not in self.numbers:
                parent, name = self.writer.database.rows(query, self.old.store_number, number)[0]
                path.append((number, parent, name))
                number = parent
            for number, parent, name in reversed(path):
                self._copy(number, self.numbers[parent], name)
        self._append()

    def _copy(self, number: int, folder: int, name: bytes) -> None:
        database, tree = self.writer.database, self._tree()
        existing = "SELECT inode FROM links WHERE store = ? AND parent = ? AND name = ?"
        pair = "SELECT 1 FROM inodes o, inodes n WHERE (o.store, o.number, n.store, n.number) = (?, ?, ?, ?)"
        while (other := database.value(existing, tree, folder, name)) is not None:
            if database.has(f"{pair} AND {_ALIKE}", self.old.store_number, number, tree, other):
                self.numbers[number] = other
                return
            name = self._conflict_name(name, number, other)
        (self.numbers[number],) = take_some(self.writer, self.new.feed_id, 1)
        self._create(folder, name, number, self.numbers[number])

    def _append(self) -> None:
        """Holders become hosts: without the new feed they would not serve their copies, nor keep them in a purge."""
        definition = definition_of(self.writer, self.new.feed_id)
        holders = {domain for layout in self.layouts.values() for domain in layout.members} - {self.new.owner}
        if not holders.issubset(definition.hosts):
            definition.hosts[:] = sorted(holders.union(definition.hosts))
            self.writer.publish(definition)
        super()._append()
