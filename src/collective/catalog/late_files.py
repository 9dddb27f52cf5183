"""Adopts the files of entries that arrived after an adoption: only homes that were off had them.

They go into a folder of their own, under new inode numbers. The adopter may have used their names and numbers since,
and what a stolen home signed must replace nothing.
"""

from __future__ import annotations

import stat
from collections.abc import Iterator
from dataclasses import dataclass, field

from collective.catalog.adopted_datastores import NAMES_AT_ONCE, TreeCopier, adoptions_of, keep_old_keys
from collective.catalog.commit.inode_numbers import take_numbers
from collective.catalog.datastores import definition_of
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.models import DataStore, path_text
from collective.catalog.queries.committed_tree import CHILDREN
from collective.catalog.queries.reader import Reader
from collective.catalog.recovery.missing_pages import want_pages
from collective.catalog.requests.planner import committed_mode
from collective.catalog.tree.inode_tables import CHANGES_PER_SEQ
from collective.catalog.tree.operations import ROOT_NUMBER
from collective.core.errors import Conflict

# Without copies of contents that the adopter has deleted for good.
_LATE_FILES = (
    "SELECT number FROM inodes i WHERE store = ? AND content_change >= ? AND NOT EXISTS (SELECT 1 FROM versions v"
    " WHERE v.feed_id = ? AND v.version_id = i.version_id AND v.released) AND number > ? ORDER BY number"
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


def late_folder_name(old: DataStore, new: DataStore) -> bytes:
    """The same until all files are there, so that an interrupted command resumes."""
    return f"late-files-{old.owner.partition('.')[0]}-{new.first_late_seq}".encode()


def adopt_late_files(writer: FeedWriter, old: DataStore, new: DataStore) -> Iterator[None]:
    """A change at each step. Raises: Conflict; Misconfigured in recovery mode."""
    feed = writer.reader.feed(old.feed_id)
    assert feed is not None
    keep_old_keys(writer, old, new)
    values = old.store_number, new.first_late_seq * CHANGES_PER_SEQ, new.feed_id
    for rows in writer.database.batches(_LATE_FILES, *values, after=(0,), size=NAMES_AT_ONCE):
        if writer.reader.store(new.feed_id).is_deleted:
            raise Conflict(f"{path_text(new.path)} was deleted during its adoption")
        with writer.database.change():
            _LateCopier(writer, old, new).copy([number for (number,) in rows])
        yield
    with writer.database.change():
        definition = definition_of(writer, new.feed_id)
        definition.first_late_seq = feed.opened_seq + 1
        writer.publish(definition)
        want_pages(writer)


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
        query = f"SELECT l.inode, i.mode {CHILDREN} AND l.name = ?"
        if (standing := self.writer.database.row(query, self._tree(), folder, name)) is None:
            taken = take_numbers(self.writer, self.new.feed_id, 1)
            assert taken, "an owner does not run out of them"
            self.numbers[number] = taken[0]
            self._create(folder, name, number, taken[0])
        elif stat.S_IFMT(standing[1]) == stat.S_IFMT(committed_mode(self.writer, self.old, number) or 0):
            self.numbers[number] = standing[0]
        else:
            top = path_text(self.new.path + b"/" + late_folder_name(self.old, self.new))
            raise Conflict(f"the name {path_text(name)} is taken in {top}", f"rename {top}, and adopt again")
