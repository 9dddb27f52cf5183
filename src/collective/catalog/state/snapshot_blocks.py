"""Snapshots of store feeds: everything its entries up to a base made, as a run of blocks of rows.

The public snapshot holds what hosts derive (versions, placements, epochs), the encrypted one what readers derive
besides (the tree, what was, ids absorbed, numbers). Written from one read transaction, block by block; loaded the same
way: of a store of any size a few thousand rows are in memory. Law (tested): a catalogue that starts from a snapshot
equals one that applied every entry. A snapshot is trusted as far as its owner's entries are: a state that no entries
could produce (dangling or invalid names, folder cycles, versions without chunks) is refused.
"""

import sqlite3
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from itertools import chain, islice
from typing import Any

from google.protobuf.message import DecodeError

from collective.catalog.database.connection import Database, open_for_reading
from collective.catalog.entries.entry import MAX_LAMPORT, MAX_SEQ
from collective.catalog.models import earlier_content
from collective.catalog.queries.reader import Reader
from collective.catalog.state import stores
from collective.catalog.state.epochs import epochs_of
from collective.catalog.state.members import clamp_statements
from collective.catalog.state.validation import check_layout
from collective.catalog.tree.operations import MAX_NUMBER, MAX_XATTR_BYTES, ROOT_NUMBER
from collective.core.errors import Corrupt, Misconfigured, NotFound, Refused
from collective.wire import feed_pb2

FORMAT = 1
ROWS_PER_BLOCK = 1024
NAMES_PER_SLICE = 50_000
MAX_BLOCK_BYTES = 8 << 20  # 1,024 rows of 4 KiB inline content, twice


@dataclass(frozen=True)
class Table:
    """A table's part in a snapshot: the column that says whose rows they are, the rest of its key, columns with kinds.

    Kinds: i integer, b bytes, t text. `whose` "feed" holds the feed's number here, "feed_id" its id, "store" and "tree"
    the number of its tree. `name` is what blocks call it.
    """

    name: str
    table: str
    whose: str
    primary: tuple[str, ...]
    columns: tuple[tuple[str, str], ...]


def _table(name: str, whose: str, primary: str, columns: str, table: str = "") -> Table:
    described = tuple((word[2:], word[0]) for word in columns.split())
    return Table(name, table or name, whose, tuple(primary.split()), described)


PUBLIC_TABLES = (
    _table("epochs", "feed", "number", "i:number b:epoch_id i:first_seq"),
    _table("versions", "feed_id", "version_id", "b:version_id i:seq i:size_bytes i:released b:layout t:writer"),
    _table("placements", "feed_id", "version_id domain", "b:version_id t:domain i:rank"),
    _table("snapshots", "feed", "base_seq", "i:base_seq i:seq b:public_version b:sealed_version"),
)

# all that belongs to a tree
TREE_TABLES = (
    _table("store_numbers", "store", "", "i:next_number"),
    _table(
        "inodes",
        "store",
        "number",
        "i:number i:mode i:uid i:gid i:rdev i:link_count i:size_bytes i:mtime_ns i:ctime_ns i:atime_ns"
        " b:symlink_target b:version_id b:content t:creator i:content_change t:content_actor i:provisional",
    ),
    _table("links", "store", "parent name", "i:parent b:name i:inode"),
    _table("xattrs", "store", "inode name", "i:inode b:name b:value"),
    _table(
        "history",
        "store",
        "inode change",
        "i:inode i:change b:content b:version_id i:size_bytes i:mtime_ns t:actor i:replaced_change i:replaced_ns"
        " i:removed",
    ),
    _table("gone", "store", "inode", "i:inode i:parent b:name i:change"),
    _table("number_leases", "store", "first", "i:first i:count t:domain"),
    _table("operations", "tree", "writer random", "t:writer b:random i:seq", "absorbed"),
    _table("refused_operations", "tree", "seq number", "i:seq i:number t:reason", "refused"),
)

Keys = Mapping[str, int | bytes]  # by `whose`


def blocks_of(
    connection: sqlite3.Connection, keys: Keys, tables: Sequence[Table], head: feed_pb2.SnapshotHead
) -> Iterator[bytes]:
    """The blocks of one part, read on a connection whose transaction keeps them of one moment."""
    yield feed_pb2.SnapshotBlock(head=head).SerializeToString()
    for table in tables:
        names = ", ".join(name for name, _ in table.columns)
        cursor = connection.execute(
            f"SELECT {names} FROM {table.table} WHERE {table.whose} = ? ORDER BY {names}", (keys[table.whose],)
        )
        while rows := cursor.fetchmany(ROWS_PER_BLOCK):
            yield from _fitting_blocks(table, rows)


def _fitting_blocks(table: Table, rows: Sequence[tuple[Any, ...]]) -> Iterator[bytes]:
    """One block, or several where the rows are large: extended attributes, lists of pages."""
    raw = _block(table, rows).SerializeToString()
    if len(raw) <= MAX_BLOCK_BYTES or len(rows) == 1:
        yield raw
    else:
        yield from _fitting_blocks(table, rows[: len(rows) // 2])
        yield from _fitting_blocks(table, rows[len(rows) // 2 :])


def _block(table: Table, rows: Sequence[tuple[Any, ...]]) -> feed_pb2.SnapshotBlock:
    block = feed_pb2.SnapshotBlock(table=table.name, row_count=len(rows))
    for (name, kind), values in zip(table.columns, zip(*rows, strict=True), strict=True):
        column = block.columns.add(name=name)
        column.absent.extend(index for index, value in enumerate(values) if value is None)
        if kind == "i":
            column.integers.extend(value or 0 for value in values)
        elif (table.name, name) == ("history", "content"):
            # every home would refuse a snapshot with one that cannot be decoded
            column.strings.extend(earlier_content(value).SerializeToString() for value in values)
        elif kind == "b":
            column.strings.extend(value or b"" for value in values)
        else:
            column.strings.extend(str(value or "").encode() for value in values)
    return block


def parse_block(raw: bytes) -> feed_pb2.SnapshotBlock:
    """Raises: Corrupt."""
    if len(raw) > MAX_BLOCK_BYTES:
        raise Corrupt(f"a snapshot block of {len(raw)} bytes is larger than any can be")
    try:
        return feed_pb2.SnapshotBlock.FromString(raw)
    except DecodeError as error:
        raise Corrupt("a snapshot block cannot be decoded") from error


def read_head(raw: bytes, feed_id: bytes, *, encrypted: bool) -> feed_pb2.SnapshotHead:
    """The head in a part's first block. Raises: Corrupt, Misconfigured (a form of a later version)."""
    head = parse_block(raw).head
    if head.format != FORMAT:
        raise Misconfigured(f"a snapshot has form {head.format}, this version reads form {FORMAT}", "update Collective")
    if head.feed_id != feed_id or head.sealed != encrypted or len(head.base.hash) != 32 or head.base.seq < 1:
        raise Corrupt("a snapshot is of another feed than the entry that names it")
    if max(head.base.seq, head.base.epoch_number) > MAX_SEQ or head.base_lamport > MAX_LAMPORT:
        raise Corrupt("a snapshot begins where no feed can be")
    return head


def load_blocks(database: Database, keys: Keys, tables: Sequence[Table], blocks: Iterable[bytes]) -> None:
    """Insert the rows of some blocks, none the first of its part, into tables that hold nothing under these keys.

    Inside a transaction. Raises: Corrupt.
    """
    known = {table.name: table for table in tables}
    for raw in blocks:
        block = parse_block(raw)
        table = known.get(block.table)
        if table is None:
            raise Corrupt(f"a snapshot has rows of an unknown table {block.table[:32]!r}")
        names = ", ".join([table.whose, *(name for name, _ in table.columns)])
        marks = ", ".join("?" * (len(table.columns) + 1))
        try:
            rows = _rows(table, block, keys[table.whose])
            database.execute_many(f"INSERT INTO {table.table} ({names}) VALUES ({marks})", rows)
        except (sqlite3.IntegrityError, UnicodeDecodeError, OverflowError) as error:
            raise Corrupt(f"a snapshot's {table.name} are not what entries can make: {error}") from error


def _rows(table: Table, block: feed_pb2.SnapshotBlock, key: bytes | int) -> Iterator[tuple[Any, ...]]:
    if [column.name for column in block.columns] != [name for name, _ in table.columns]:
        raise Corrupt(f"a snapshot's {table.name} have other columns than this form")
    values: list[list[object]] = []
    for (_, kind), column in zip(table.columns, block.columns, strict=True):
        listed: list[object] = list(column.integers if kind == "i" else column.strings)
        if kind == "t":
            listed = [text.decode() for text in column.strings]
        if len(listed) != block.row_count or any(index >= block.row_count for index in column.absent):
            raise Corrupt(f"a snapshot's {table.name} have columns of different lengths")
        for index in column.absent:
            listed[index] = None
        if column.name not in _BELOW_ZERO and any(value < 0 for value in column.integers):
            raise Corrupt(f"a snapshot's {table.name} have a {column.name} below 0")
        _check_messages(column.name, listed)
        values.append(listed)
    return zip([key] * block.row_count, *values, strict=True)


# times before 1970; an out-of-range device number (`bounded` in catalog/tree/operations)
_BELOW_ZERO = frozenset({"mtime_ns", "ctime_ns", "atime_ns", "replaced_ns", "rdev"})


def _check_messages(column: str, values: Iterable[object]) -> None:
    """Contents and layouts are read one by one later, when they are needed: a broken one must not get there."""
    try:
        for value in values:
            if column == "layout":
                check_layout(feed_pb2.Layout.FromString(value))  # type: ignore[arg-type]  # a column of bytes
            elif column == "content" and value is not None:
                feed_pb2.Content.FromString(value)  # type: ignore[arg-type]
    except (DecodeError, TypeError, Refused) as error:
        raise Corrupt(f"a snapshot has a {column} that no entry can have brought") from error


# what the rules of catalog/tree/operations never let into a tree
_IMPOSSIBLE = {
    "a name that no folder can hold": "links WHERE store = ? AND (length(name) NOT BETWEEN 1 AND 255"
    " OR instr(name, x'2f') OR instr(name, x'00') OR name IN (x'2e', x'2e2e'))",
    "an inode that no file can have": "inodes WHERE store = ? AND"
    f" (number NOT BETWEEN {ROOT_NUMBER} AND {MAX_NUMBER - 1}"
    " OR (mode & 61440) NOT IN (4096, 8192, 16384, 24576, 32768, 40960, 49152) OR mode > 4294967295"
    " OR max(uid, gid, link_count) > 4294967295 OR size_bytes > 1 << 62"
    f" OR (number = {ROOT_NUMBER} AND (mode & 61440) <> 16384))",
    "an extended attribute that no file can have": "xattrs WHERE store = ? AND"
    f" (length(name) NOT BETWEEN 1 AND 255 OR length(value) > {MAX_XATTR_BYTES})",
    "inode numbers given out that there are not": "store_numbers WHERE store = ? AND"
    f" next_number NOT BETWEEN {ROOT_NUMBER} AND {MAX_NUMBER}",
}


def check_tree(database: Database, tree: int) -> Iterator[None]:
    """Rows are such as entries make, and every name leads somewhere and is reached from the root; a slice at a time.

    Raises: Corrupt.
    """
    for what, rows in _IMPOSSIBLE.items():
        if database.has(f"SELECT 1 FROM {rows} LIMIT 1", tree):
            raise Corrupt(f"a snapshot's tree has {what}")
        yield
    if not database.has("SELECT 1 FROM inodes WHERE store = ? AND number = ?", tree, ROOT_NUMBER):
        raise Corrupt("a snapshot's tree has no root")
    left = database.value("SELECT count(*) FROM links WHERE store = ?", tree)
    waiting, seen, looked = [ROOT_NUMBER], {ROOT_NUMBER}, 0
    while waiting:
        # CROSS JOIN keeps SQLite to this order: a look at every name once, not at every inode for each folder
        children = "FROM links l CROSS JOIN inodes i ON i.store = l.store AND i.number = l.inode"
        here, key = "WHERE l.store = ? AND l.parent = ?", (tree, waiting.pop())
        count = database.value(f"SELECT count(*) {children} {here}", *key)
        for folder in database.column(f"SELECT l.inode {children} {here} AND (i.mode & 61440) = 16384", *key):
            if folder in seen:
                raise Corrupt("a snapshot's tree has a folder with two names")
            seen.add(folder)
            waiting.append(folder)
        left -= count
        looked += count + 1
        if looked >= NAMES_PER_SLICE:
            looked = 0
            yield
    if left:
        raise Corrupt("a snapshot's tree has names that lead nowhere, or folders in a circle")


BLOCKS_PER_CHANGE = 32  # the writer thread is free in between
BYTES_PER_CHANGE = 4 << 20  # fewer blocks where they hold the contents of small files


def keep_blocks(
    database: Database, store_id: bytes, base_seq: int, blocks: Iterable[bytes], *, encrypted: bool
) -> None:
    """Store the blocks of one part, a few per transaction, replacing any there. The first is stored last: a part
    without it is incomplete, and counts as missing."""
    database.execute(
        "DELETE FROM snapshot_blocks WHERE feed_id = ? AND base_seq = ? AND sealed = ?", store_id, base_seq, encrypted
    )
    rows = ((store_id, base_seq, encrypted, number, block) for number, block in enumerate(blocks))
    first_last = chain(rows, list(islice(rows, 1)))
    while True:
        batch, size_bytes = [], 0
        for row in islice(first_last, BLOCKS_PER_CHANGE):
            batch.append(row)
            if (size_bytes := size_bytes + len(row[-1])) >= BYTES_PER_CHANGE:
                break
        if not batch:
            return
        database.execute_many("INSERT INTO snapshot_blocks VALUES (?, ?, ?, ?, ?)", batch)


def stored_blocks(
    connection: sqlite3.Connection, store_id: bytes, base_seq: int, *, encrypted: bool
) -> Iterator[bytes]:
    """The blocks of one part, in order; none when they are not here."""
    for (block,) in connection.execute(
        "SELECT block FROM snapshot_blocks WHERE feed_id = ?1 AND base_seq = ?2 AND sealed = ?3 AND EXISTS"
        " (SELECT 1 FROM snapshot_blocks WHERE feed_id = ?1 AND base_seq = ?2 AND sealed = ?3 AND number = 0)"
        " ORDER BY number",
        (store_id, base_seq, int(encrypted)),
    ):
        yield block


def blocks_here(database: Database, store_id: bytes, base_seq: int, *, encrypted: bool) -> Iterator[bytes]:
    """The same, read on a connection of their own: by any thread, for as long as it takes."""
    with closing(open_for_reading(database.path)) as reading:
        yield from stored_blocks(reading, store_id, base_seq, encrypted=encrypted)


def stored_head(database: Database, store_id: bytes, base_seq: int) -> feed_pb2.SnapshotHead:
    """Of a public part; inside a change. Raises: NotFound, and as `read_head`."""
    first = next(stored_blocks(database.connection(), store_id, base_seq, encrypted=False), None)
    if first is None:
        raise NotFound("that snapshot is not here")
    return read_head(first, store_id, encrypted=False)


def load_public(reader: Reader, number: int, store_id: bytes, base_seq: int) -> None:
    """What the public parts up to the base made, in place of what is there; inside a change."""
    database = reader.database
    stores.forget_public(database, number, store_id)
    blocks = stored_blocks(database.connection(), store_id, base_seq, encrypted=False)
    next(blocks, None)
    load_blocks(database, {"feed": number, "feed_id": store_id}, PUBLIC_TABLES, blocks)
    # an entry that brings a version writes its placements, and must not find any
    database.execute(
        "DELETE FROM placements WHERE feed_id = ?1"
        " AND version_id NOT IN (SELECT version_id FROM versions WHERE feed_id = ?1)",
        store_id,
    )
    for epoch in epochs_of(reader, store_id)[1:]:
        clamp_statements(database, store_id, epoch.number, epoch.first_seq - 1)
