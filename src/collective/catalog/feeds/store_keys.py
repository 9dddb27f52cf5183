"""DataStore keys: wrapped for the members that may read, and opened by them.

The owner wraps each key that is still needed for the wrapping key of every member with READ, and for its own, before
the first entry encrypted with it. "Who can read" is "for whom it was wrapped". A member whose member record has no
usable key gets none, and does not delay the others.
"""

import math
from collections.abc import Iterator

from collective.catalog.entries.entry import ParsedEntry, decode, key_name_of, parse_entry
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.models import DataStore
from collective.catalog.queries.reader import Reader
from collective.catalog.state.stores import note_change, note_joined
from collective.core.errors import Corrupt
from collective.identity import is_wrapping_key, unwrap_key, wrap_key
from collective.wire import feed_pb2


def keep_key(writer: FeedWriter, store_id: bytes, key: bytes) -> bytes:
    """Remember a key of this home; its name."""
    name = key_name_of(key)
    with writer.database.change():
        writer.database.execute("INSERT OR IGNORE INTO keys VALUES (?, ?, ?)", name, store_id, key)
        note_joined(writer.database)
        note_change(writer.database)  # a DataStore may be readable now, although no entry waited for the key
    return name


def wrap_for(store_id: bytes, key: bytes, recipient: str, recipient_key: bytes) -> feed_pb2.KeyWrap:
    """One wrap of a key."""
    name = key_name_of(key)
    return feed_pb2.KeyWrap(
        feed_id=store_id,
        key_name=name,
        recipient=recipient,
        recipient_key=recipient_key,
        wrapped=wrap_key(recipient_key, key, feed_id=store_id, key_name=name),
    )


def readers_of(writer: FeedWriter, store: DataStore, now: float) -> Iterator[tuple[str, bytes]]:
    """(domain, wrapping key) of every member that may read a DataStore now and whose member record has a key."""
    members = writer.reader.active_members()
    readers = writer.reader.readers_among(members, store.feed_id, now)
    for domain, member in members.items():
        key = member.record.wrapping_key if member.record is not None else b""
        if is_wrapping_key(key) and domain in readers:
            yield domain, key


def note_rotation(writer: FeedWriter, now: float) -> None:
    """Record when a key was replaced, for `time_for_keys`."""
    writer.database.set_meta("key_rotated", math.ceil(now))


def time_for_keys(writer: FeedWriter, now: float) -> float:
    """The time at which to evaluate grants when wrapping keys, which cannot be undone.

    If the clock shows a time before the last key rotation, it is behind now or was ahead then. The result is moved
    towards the rotation's time as far as another member's last entry confirms.
    """
    rotated = writer.database.meta("key_rotated") or 0
    if now >= rotated:
        return now
    last_entries = writer.database.column(
        "SELECT e.entry FROM members m JOIN feeds f USING (feed_id) JOIN entries e ON e.feed = f.id AND e.seq = f.seq"
        " WHERE NOT m.removed AND m.domain <> ?",
        writer.own_domain,
    )
    return max([now, *(min(rotated, parse_entry(raw).header.wall_milliseconds / 1000) for raw in last_entries)])


def key_recipients(reader: Reader, store: DataStore) -> set[str]:
    """The members besides its owner for whom a DataStore's current key was wrapped; every home knows them."""
    query = "SELECT recipient FROM wraps WHERE feed_id = ? AND key_name = ? AND recipient <> ?"
    return set(reader.database.column(query, store.feed_id, store.key_name, store.owner))


def has_lost_a_reader(writer: FeedWriter, store: DataStore, now: float) -> bool:
    """Whether the current key was wrapped for a member that may not read any more."""
    recipients = key_recipients(writer.reader, store)
    return writer.reader.readers_among(recipients, store.feed_id, now) != recipients


def members_without_key(writer: FeedWriter) -> list[str]:
    """Members whose record is here and has no usable wrapping key; for people."""
    members = writer.reader.active_members().values()
    return [one.domain for one in members if one.record is not None and not is_wrapping_key(one.record.wrapping_key)]


def missing_wraps(writer: FeedWriter, now: float) -> list[feed_pb2.KeyWrap]:
    """Wraps of own DataStores' keys that a reader should have and has not: all keys, since old entries need them."""
    wraps = []
    for store in writer.reader.own_datastores():
        query = "SELECT key_name, recipient, recipient_key FROM wraps WHERE feed_id = ?"
        there = set(writer.database.rows(query, store.feed_id))
        keys = writer.reader.keys_of(store.feed_id)
        for domain, wrapping_key in readers_of(writer, store, now):
            for name, key in keys.items():
                if (name, domain, wrapping_key) not in there:
                    wraps.append(wrap_for(store.feed_id, key, domain, wrapping_key))
    return wraps


def is_own_wrapping_key(reader: Reader, key: bytes) -> bool:
    """Whether this home's member record names that public key, or none yet; or DataStore keys were wrapped to it, as
    before an earlier release published a damaged one."""
    query = "SELECT 1 FROM wraps WHERE recipient = ? AND recipient_key = ?"
    return reader.own_member_record().wrapping_key in (key, b"") or reader.database.has(query, reader.own_domain, key)


def open_wraps(writer: FeedWriter) -> int:
    """Open the wraps that are for this home's wrapping key, and the entries that waited for them; how many keys."""
    own_key = writer.own.wrapping_key.public_key().public_bytes_raw()
    rows = writer.database.rows(
        "SELECT w.feed_id, w.key_name, w.wrapped FROM wraps w LEFT JOIN keys k ON k.name = w.key_name"
        " AND k.feed_id = w.feed_id"
        " WHERE w.recipient = ? AND w.recipient_key = ? AND k.name IS NULL",
        writer.own_domain,
        own_key,
    )
    return sum(_open_wrap(writer, *row) for row in rows)


def open_wraps_in(writer: FeedWriter, entry: ParsedEntry) -> None:
    """Open this home's wraps in an entry of its member feed that is not on the chain. That branch of a fork may lose,
    while a store's branch that needs the key wins."""
    for wrap in (operation.key_wrap for operation in decode(feed_pb2.MemberBody, entry.public_part).operations):
        if wrap.recipient == writer.own_domain:
            _open_wrap(writer, wrap.feed_id, wrap.key_name, wrap.wrapped)


def _open_wrap(writer: FeedWriter, feed_id: bytes, key_name: bytes, wrapped: bytes) -> bool:
    try:
        key = unwrap_key(writer.own.wrapping_key, wrapped, feed_id=feed_id, key_name=key_name)
        if key_name_of(key) != key_name:
            raise Corrupt("a wrapped key is not the one it is named after")
    except Corrupt as error:
        writer.observer.warning("catalog.wrap_refused", feed=feed_id.hex(), reason=error.message)
        return False
    keep_key(writer, feed_id, key)
    return True
