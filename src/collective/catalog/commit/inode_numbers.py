"""Inode numbers: leased by the owner in blocks, kept in stock by each writing member, handed out from there.

A block is leased once, in the feed, and belongs to its member for ever: what was created while the owner was away keeps
its number. Numbers that get lost on the way (a mount that dies with some in hand) are never used; 2^40 last.

In recovery mode nothing can be leased, and which numbers the lost entries gave out is not known. A new epoch leaves a
gap of 2^24 above every number before it (`state.stores.open_numbers`). What is created in recovery mode is numbered
from the third quarter of that gap, beginning at a random block, so that it hardly meets the lost entries' numbers or
those of another recovery of the same database. Such a block is leased by the commit that first uses it.

Two copies of one home rarely give out the same number: each lease begins at a random offset, and each process leases
anew before it creates a file in an own DataStore. Open files and queued changes then survive the repair of a fork.
"""

import os

from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.models import DataStore, path_text
from collective.catalog.state.stores import NUMBER_GAP
from collective.catalog.tree.operations import MAX_NUMBER
from collective.core.errors import Full, Refused, Unreachable
from collective.wire import feed_pb2

BLOCK_COUNT = 65_536
LEASE_OFFSETS = NUMBER_GAP // 16  # places at which a lease can begin: some 28 leases fit a gap, 1.8 million in all
MAX_UNUSED_BLOCKS = 64  # of one member: 4 million numbers with not one file to show for it
_OVERLAPPING = "SELECT 1 FROM number_leases WHERE store = ? AND first < ? AND first + count > ?"


def lease_numbers(writer: FeedWriter, store_id: bytes, domain: str, count: int) -> range:
    """Lease a block of an own DataStore to a member: `count` numbers, at least a block, at most sixteen.

    Raises: Refused (not the owner), Full (no numbers left, or the member used none of very many).
    """
    with writer.database.change():
        store = writer.reader.store(store_id)
        if store.owner != writer.own_domain:
            raise Refused(f"{store.owner} gives out that DataStore's numbers")
        if domain != store.owner:
            _check_use(writer, store.store_number, domain)
        blocks = min(max(-(-count // BLOCK_COUNT), 1), 16)
        first = writer.reader.next_number(store.store_number) + int.from_bytes(os.urandom(4)) % LEASE_OFFSETS
        if first + blocks * BLOCK_COUNT > MAX_NUMBER:
            raise Full("the DataStore has given out all its inode numbers", "make another DataStore")
        lease = feed_pb2.NumberLease(member_domain=domain, first=first, count=blocks * BLOCK_COUNT)
        writer.append_store(store_id, leases=[lease])
        return range(first, first + blocks * BLOCK_COUNT)


def _check_use(writer: FeedWriter, store: int, domain: str) -> None:
    blocks = leased_to(writer, store, domain)[-MAX_UNUSED_BLOCKS:]
    if len(blocks) == MAX_UNUSED_BLOCKS and all(_unused(writer, store, block) == block for block in blocks):
        raise Full(f"{domain} has leased {MAX_UNUSED_BLOCKS} blocks of inode numbers and used none of them")


def _unused(writer: FeedWriter, store: int, numbers: range) -> range:
    """The numbers of a range above the highest one that a present or removed inode has."""
    query = (
        "SELECT max(last) FROM (SELECT max(number) AS last FROM inodes WHERE store = ?1 AND number BETWEEN ?2 AND ?3"
        " UNION ALL SELECT max(inode) FROM gone WHERE store = ?1 AND inode BETWEEN ?2 AND ?3)"
    )
    last = writer.database.value(query, store, numbers.start, numbers.stop - 1)
    return numbers if last is None else range(last + 1, numbers.stop)


def leased_to(writer: FeedWriter, store: int, domain: str) -> list[range]:
    """The blocks that a member holds, the oldest first."""
    rows = writer.database.rows(
        "SELECT first, count FROM number_leases WHERE store = ? AND domain = ? ORDER BY first", store, domain
    )
    return [range(first, first + count) for first, count in rows]


def usable_by(writer: FeedWriter, store: DataStore, domain: str) -> list[range]:
    """As `leased_to`, with the blocks of the DataStores before each adoption: queued changes come over from there."""
    stores = [store]
    while (old := writer.reader.find_store(stores[-1].adopts)) and old not in stores:
        stores.append(old)
    return [block for one in stores for block in leased_to(writer, one.store_number, domain)]


def was_lost(writer: FeedWriter, store: int, number: int) -> bool:
    """Whether a number is in a gap between leases. It is never leased again: a lost entry may have used it."""
    if writer.database.has(_OVERLAPPING, store, number + 1, number):
        return False
    row = writer.database.row("SELECT next_number FROM store_numbers WHERE store = ?", store)
    return row is not None and 0 < number < row[0]


def is_leased(writer: FeedWriter, store: DataStore, lease: feed_pb2.NumberLease) -> bool:
    """Whether a number of a returned lease is in a lease on the chain."""
    first, stop = min(lease.first, MAX_NUMBER), min(lease.first + lease.count, MAX_NUMBER)
    return writer.database.has(_OVERLAPPING, store.store_number, stop, first)


def is_taken(writer: FeedWriter, store: DataStore, number: int, domain: str) -> bool:
    """Whether a present or removed inode has a number, or a member other than the owner and `domain` may use it."""
    tree, one = store.store_number, range(number, number + 1)
    query = f"{_OVERLAPPING} AND domain NOT IN (?, ?)"
    return writer.database.has(query, tree, one.stop, number, domain, store.owner) or _unused(writer, tree, one) != one


def add_numbers(writer: FeedWriter, store_id: bytes, numbers: range) -> None:
    """Put numbers that were leased to this home in stock."""
    writer.stocked_stores.add(store_id)
    writer.database.execute("INSERT INTO number_stock VALUES (?, ?, ?)", store_id, numbers.start, len(numbers))


def stock_count(writer: FeedWriter, store_id: bytes) -> int:
    """Numbers in stock."""
    return writer.database.value("SELECT coalesce(sum(count), 0) FROM number_stock WHERE feed_id = ?", store_id)


def take_numbers(writer: FeedWriter, store_id: bytes, count: int) -> range | None:
    """Up to `count` numbers out of the stock, each handed out once. None: there are none.

    The stock of an own DataStore fills itself and never runs out, in recovery mode from the gap.
    """
    with writer.database.change():
        if store_id not in writer.stocked_stores and writer.is_own(store_id):
            writer.database.execute("DELETE FROM number_stock WHERE feed_id = ?", store_id)
        query = "SELECT first, first + count FROM number_stock WHERE feed_id = ? ORDER BY first LIMIT 1"
        if (row := writer.database.row(query, store_id)) is not None:
            writer.database.execute("DELETE FROM number_stock WHERE feed_id = ? AND first = ?", store_id, row[0])
            # a restored database has numbers in stock that were used after its backup
            if not (held := _unused(writer, writer.reader.store(store_id).store_number, range(*row))):
                return take_numbers(writer, store_id, count)
        elif writer.reader.store(store_id).owner != writer.own_domain:
            return None
        elif writer.is_unverified(store_id):
            held = _numbers_of_unverified(writer, store_id)
        else:
            held = lease_numbers(writer, store_id, writer.own_domain, count)
        taken = held[: max(count, 1)]
        if left := held[len(taken) :]:
            add_numbers(writer, store_id, left)
        return taken


def _numbers_of_unverified(writer: FeedWriter, store_id: bytes) -> range:
    """Numbers for use while the feed is unverified: a quarter of the gap that the next epoch will leave, from a random
    block on."""
    blocks = NUMBER_GAP // 4 // BLOCK_COUNT
    begin = (writer.reader.next_number(writer.reader.store(store_id).store_number) + NUMBER_GAP // 2) // BLOCK_COUNT + 1
    first = (begin + os.urandom(1)[0] % blocks) * BLOCK_COUNT
    return range(first, first + NUMBER_GAP // 4 - BLOCK_COUNT)


def block_in_gap(writer: FeedWriter, store: int, number: int) -> feed_pb2.NumberLease | None:
    """The lease, to the owner, of the block around a number that lies in a gap; None when a member may have it."""
    first = number // BLOCK_COUNT * BLOCK_COUNT
    if not first or first + BLOCK_COUNT > writer.reader.next_number(store):
        return None
    if writer.database.has(_OVERLAPPING, store, first + BLOCK_COUNT, first):
        return None
    return feed_pb2.NumberLease(member_domain=writer.own_domain, first=first, count=BLOCK_COUNT)


def take_some(writer: FeedWriter, store_id: bytes, count: int) -> range:
    """One number at least, `count` at most. Raises: Unreachable when there is none and only the owner has more."""
    taken = take_numbers(writer, store_id, count)
    if taken is None:
        store = writer.reader.store(store_id)
        raise Unreachable(
            f"this home has no inode numbers for new files in {path_text(store.path)}, and only the owner gives them",
            f"try again when this home reaches {store.owner}, or save in a DataStore of your own",
        )
    return taken
