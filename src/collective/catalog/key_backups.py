"""Questions about members' key backups, and about which homes were asked for them."""

from collections.abc import Mapping
from dataclasses import dataclass

from collective.catalog.feeds.store_keys import key_recipients
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.queries.reader import Reader
from collective.wire import feed_pb2


@dataclass(frozen=True)
class Notice:
    """`asked`: the member whose home was asked for another's key backup."""

    asked: str
    notice: feed_pb2.RecoveryNotice


def key_backup(reader: Reader, domain: str) -> feed_pb2.KeyBackup | None:
    """A member's latest, None when it has made none."""
    row = reader.database.row("SELECT backup FROM key_backups WHERE domain = ?", domain)
    return feed_pb2.KeyBackup.FromString(row[0]) if row else None


def recovery_notices(reader: Reader) -> list[Notice]:
    """The latest of each home about each member."""
    rows = reader.database.rows("SELECT domain, notice FROM recovery_notices ORDER BY domain, member")
    return [Notice(domain, feed_pb2.RecoveryNotice.FromString(raw)) for domain, raw in rows]


def predecessors(reader: Reader) -> list[str]:
    """Members whose homes were stolen, and that have named this member as their successor."""
    return [
        one.asked
        for one in recovery_notices(reader)
        if one.asked == one.notice.member_domain and one.notice.successor == reader.own_domain
    ]


def not_handed_over(reader: Reader, owner: str, successor: str) -> int:
    """How many DataStores of a member have a key that it has not wrapped for its successor."""
    owned = [store for store in reader.datastores() if store.owner == owner and not store.is_deleted]
    return sum(successor not in key_recipients(reader, store) for store in owned)


def homes_with_backup(writer: FeedWriter, before: Mapping[str, int]) -> dict[str, int]:
    """The other members that have this home's feed up to its latest key backup, each with the seq that it reported.
    `before`: an earlier result, used for members that have not reported since this process started."""
    row = writer.database.row(
        "SELECT b.seq, m.feed_id FROM key_backups b JOIN members m USING (domain) WHERE b.domain = ?", writer.own_domain
    )
    if row is None:
        return {}
    seq, feed_id = row
    others = [domain for domain in writer.reader.active_members() if domain != writer.own_domain]
    heads = writer.member_responses.heads
    return {one: head for one in others if (head := heads.get((one, feed_id), before.get(one, 0))) >= seq}
