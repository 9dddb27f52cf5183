"""SQLite's rollback journals and write-ahead logs (sqlite.org/fileformat.html; lockingv3.html, section 4.1).

A reader applies such a file to the database beside it, without checking that the two are of the same moment. So a mount
sends one together with its database, and avoids even that while the database is open: a reader at another home does not
see this one's locks, so it would take the file for the remains of a crash, and remove it. docs/reference/mount.md lists
the exceptions.
"""

from dataclasses import dataclass

LOG_SUFFIX = b"-wal"
JOURNAL_SUFFIXES = (b"-journal", LOG_SUFFIX)
SHARED_MEMORY_SUFFIX = b"-shm"
"""Of the memory that programs of one machine share to read a database in WAL mode. It is useless elsewhere or later, so
it is never sent. Source: the WAL-index in SQLite's walformat.html."""
SIDECAR_SUFFIXES = (*JOURNAL_SUFFIXES, SHARED_MEMORY_SUFFIX)
MAGIC_NUMBERS = (b"\xd9\xd5\x05\xf9", b"\x37\x7f\x06\x82", b"\x37\x7f\x06\x83")  # of a journal; of a log, by byte order


@dataclass(slots=True)
class SqliteJournal:
    """What is known of a changed file that is named like the journal or log of another file."""

    database_ino: int
    is_log: bool
    is_hot: bool = False  # its beginning was written here, and a reader would apply it

    def wrote(self, offset: int, data: bytes | memoryview) -> None:
        """A journal begins with zeros until the database is changed, and in PERSIST mode after the commit."""
        if not offset:
            self.is_hot = bytes(data[:4]) in MAGIC_NUMBERS
