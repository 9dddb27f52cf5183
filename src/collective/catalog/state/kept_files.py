"""Files of append-only DataStores: which of them may not be changed or removed yet.

A file is kept from the moment its content is complete until its DataStore's retention has passed. It may be renamed in
the first ten minutes, since programs write to a temporary name. Housekeeping files of backup repositories are exempt:
restic's locks, and borg's locks, nonce and index, which borg can rebuild. They are recognized by name, so a kept file
never gets such a name: it could be removed then.
"""

import re
import stat
from collections.abc import Callable

from collective.catalog.entries.chain_rules import Feed
from collective.catalog.models import DataStore, path_text
from collective.catalog.queries.feed_times import place_in_snapshot, wall_ns
from collective.catalog.queries.reader import Reader
from collective.catalog.state.epochs import seq_of_age
from collective.catalog.tree.inode_tables import CHANGES_PER_SEQ
from collective.core.sizes import format_count

YOUNG_SECONDS = 600.0
_BORG = re.compile(
    rb"\.?(lock\.roster|nonce|(index|hints|integrity)\.\d+)"
    rb"((-[a-z0-9_]+)?\.tmp|\.[A-Za-z0-9]{6}|\.[A-Za-z0-9]{8}\.partial)?"  # on the way: borg's, rsync's, rclone's
)
_TEMPORARY = re.compile(rb"-tmp-\d+|\.tmp(\.[0-9a-f]+)?|(\.[A-Za-z0-9]{8})?\.partial|\.part")  # restic, kopia, rclone
_SHORTENED = re.compile(rb"(.{80,})\.[A-Za-z0-9]{8}\.partial", re.DOTALL)
"""Of a name of over 100 bytes rclone's suffix replaces the end, and the rest of a character that it would cut.
Source: checkPartial in rclone's fs/operations/copy.go."""
_LOCK_FOLDERS = (b"locks", b"lock.exclusive")  # restic's, borg's


class KeptFiles:
    """What the entries say of one append-only DataStore at a moment, `now` in seconds since 1970."""

    def __init__(self, reader: Reader, store: DataStore, now: float) -> None:
        self._reader = reader
        self._store = store
        self._now = now
        self._is_own = store.owner == reader.own_domain
        self._ages: dict[int, float] = {}  # by seq
        self._ended_seq: int | None = None  # the last whose time is over, in an own DataStore
        self._ended_change: int | None = None  # the same within the snapshot of another member's

    def is_kept(self, number: int) -> bool:
        """Whether a file's content, as the entries have it, is complete and its time is not over."""
        row = self._row(number)
        if row is None:
            return False
        mode, size, provisional, change = row
        if stat.S_ISREG(mode) and provisional:
            return False
        return bool(size) and not stat.S_ISDIR(mode) and not self._has_ended(change)

    def is_there(self, number: int) -> bool:
        """Whether the inode is in the committed tree."""
        return self._row(number) is not None

    def is_later(self, number: int, other: int) -> bool:
        """Whether an inode's content (of a folder: its creation) is newer than the other's. Uncommitted inodes are
        newest."""
        row, earlier = self._row(number), self._row(other)
        return earlier is not None and (row is None or row[3] > earlier[3])

    def is_young(self, number: int) -> bool:
        """Whether the inode may still be renamed. An uncommitted one may. One that only a snapshot dates may not:
        that goes by its ctime, which any writer can renew."""
        if (row := self._row(number)) is None or (feed := self._reader.feed(self._store.feed_id)) is None:
            return True
        return row[3] // CHANGES_PER_SEQ > feed.dropped_seq and not self._is_older(feed, row[3], YOUNG_SECONDS)

    def _row(self, number: int) -> tuple[int, int, int, int] | None:
        return self._reader.database.row(
            "SELECT mode, size_bytes, provisional, content_change FROM inodes WHERE store = ? AND number = ?",
            self._store.store_number,
            number,
        )

    def _has_ended(self, change: int) -> bool:
        """Whether a change's time is over: in an own DataStore by running time, elsewhere by its owner's clock."""
        keep_seconds = self._store.limits.keep_seconds
        if self._is_own:
            if self._ended_seq is None:
                self._ended_seq = seq_of_age(self._reader, self._store.feed_id, keep_seconds)
            return change // CHANGES_PER_SEQ <= self._ended_seq
        if (feed := self._reader.feed(self._store.feed_id)) is None:
            return False
        if change // CHANGES_PER_SEQ > feed.dropped_seq:
            return self._is_older(feed, change, keep_seconds)
        if self._ended_change is None:
            at_ns = int((self._now - keep_seconds) * 1e9)
            self._ended_change = place_in_snapshot(self._reader, self._store, feed, at_ns)
        return change <= self._ended_change

    def _is_older(self, feed: Feed, change: int, age_seconds: float) -> bool:
        """At the owner also if it is dated as far in the future: the clock was wrong then, so its age is unknown."""
        seq = change // CHANGES_PER_SEQ
        if seq not in self._ages:
            is_signed = seq <= feed.head.seq
            self._ages[seq] = self._now - wall_ns(self._reader, feed, seq) / 1e9 if is_signed else 0.0
        return (abs(self._ages[seq]) if self._is_own else self._ages[seq]) >= age_seconds


def is_housekeeping(
    place: tuple[int, bytes], place_of: Callable[[int], tuple[int, bytes] | None], has: Callable[[int, bytes], bool]
) -> bool:
    """Whether (folder, name) is one of the files that a backup program rewrites in its repository.

    `place_of` tells where a folder stands, `has` whether a name is in one.
    """
    folder = _repository(place, place_of)
    return folder is not None and has(folder, b"config") and has(folder, b"data")


def has_housekeeping_name(place: tuple[int, bytes], place_of: Callable[[int], tuple[int, bytes] | None]) -> bool:
    """Whether (folder, name) would be one of them if a repository were there."""
    return _repository(place, place_of) is not None


def is_temporary(name: bytes, final: bytes) -> bool:
    """Whether programs write under such a name what they rename to `final` when it is complete."""
    if (shortened := _SHORTENED.fullmatch(name)) and 0 <= len(final) - len(name) < 4:  # a character has up to 4 bytes
        return final.startswith(shortened[1])
    return name.startswith(final) and _TEMPORARY.fullmatch(name, len(final)) is not None


def is_lock_folder(name: bytes) -> bool:
    """Whether backup programs keep their locks in folders of that name."""
    return name in _LOCK_FOLDERS


def _repository(place: tuple[int, bytes], place_of: Callable[[int], tuple[int, bytes] | None]) -> int | None:
    """The folder that would be the repository, by the name alone."""
    folder, name = place
    if _BORG.fullmatch(name):
        return folder
    above = place_of(folder)
    return above[0] if above is not None and is_lock_folder(above[1]) else None


def refusal(store: DataStore) -> str:
    """The error message for a change that append-only forbids."""
    days, rest = divmod(store.limits.keep_seconds, 86_400)
    time = format_count(days, "day") if days and not rest else format_count(store.limits.keep_seconds, "second")
    return (
        f"{path_text(store.path)} is append-only: no file can be changed or removed before {time} have"
        " passed since it was written; its owner's coordinator counts that time while it runs, once a day"
    )
