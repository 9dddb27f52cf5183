"""The snapshots that a feed keeps, and who holds them."""

from collections.abc import Set
from dataclasses import dataclass

from collective.catalog.queries.reader import Reader

# the noted snapshot, or a later one in its place; none after a rollback to before it
_BASE_FROM = "SELECT min(base_seq) FROM snapshots WHERE feed = ?1 AND base_seq >= ?2 AND ?2 > 0"


@dataclass(frozen=True)
class Snapshot:
    """`entry`: the one that points to it, None once it is dropped. `holders`: by the id of each of its two versions."""

    owner: str
    base_seq: int
    entry: bytes | None
    holders: dict[bytes, set[str]]

    @property
    def copies(self) -> int:
        """Of the version that has fewer; 0: it is lost."""
        return min(map(len, self.holders.values()))

    @property
    def is_hosted(self) -> bool:
        """Whether it outlasts the owner's home."""
        return all(holders - {self.owner} for holders in self.holders.values())

    def rank(self) -> tuple[bool, bool, int]:
        """The highest is the best to recover from."""
        return self.is_hosted, self.copies > 0, self.base_seq


def kept_snapshots(reader: Reader, store_id: bytes, least_base_seq: int = 0) -> list[Snapshot]:
    """Oldest first."""
    rows = reader.database.rows(
        "SELECT f.owner, s.base_seq, e.entry, s.public_version, s.sealed_version FROM snapshots s"
        " JOIN feeds f ON f.id = s.feed LEFT JOIN entries e ON e.feed = s.feed AND e.seq = s.seq"
        " WHERE f.feed_id = ? AND s.base_seq >= ? ORDER BY s.base_seq",
        store_id,
        least_base_seq,
    )
    return [
        Snapshot(owner, base_seq, entry, {version: set(reader.holders(store_id, version)) for version in versions})
        for owner, base_seq, entry, *versions in rows
    ]


def dropped_key(store_id: bytes) -> str:
    """The key in the table `meta` of the base up to which hosts may have dropped entries that are still here."""
    return f"dropped:{store_id.hex()}"


def hosted_copies(reader: Reader, store_id: bytes, members: Set[str], *, as_offered: bool = False) -> int | None:
    """How many of these members, without the owner, hold a snapshot that covers the entries dropped so far. None if no
    entries are dropped: a recovery then needs no snapshot. `as_offered`: members on earlier releases count only for the
    newest snapshot, the only one that they offer."""
    feed = reader.feed(store_id)
    if feed is None:
        return None
    noted = reader.database.meta(dropped_key(store_id))
    if not (dropped_seq := max(feed.dropped_seq, reader.database.value(_BASE_FROM, feed.id, noted) or 0)):
        return None
    hosts, most = members - {feed.owner}, 0
    for snapshot in reversed(kept_snapshots(reader, store_id, dropped_seq)):
        most = max(most, min(len(hosts & holders) for holders in snapshot.holders.values()))
        if as_offered:
            hosts -= {domain for domain, member in reader.active_members().items() if not member.is_current}
    return most
