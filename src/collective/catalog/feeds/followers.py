"""How far other members have a store feed. Once its owner is removed, they alone can tell where it ends."""

from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.models import DataStore


def followers_ahead(writer: FeedWriter, store: DataStore) -> list[str]:
    """Members that have entries which this home lacks; for an offline one, going by its last `Holding` statement."""
    if writer.is_forked(store.feed_id):
        return []
    reader, head, now = writer.reader, writer.reader.head(store.feed_id), writer.clock.wall()
    rows = writer.database.rows(
        "SELECT domain, epoch_number, followed_seq FROM holdings WHERE feed_id = ?", store.feed_id
    )
    heads = {domain: (epoch, seq) for domain, epoch, seq in rows} | _present_heads(writer, store)
    others = heads.keys() & (reader.active_members().keys() - {writer.own_domain})
    return sorted(
        one for one in others if heads[one] > (head.epoch_number, head.seq) and reader.may_follow(one, store, now)
    )


def followers_without_snapshot(writer: FeedWriter, store: DataStore) -> set[str]:
    """Connected members whose feed of a removed member's DataStore ends before the snapshot. They can neither check nor
    serve the copies that they stated before they lost their database."""
    reader, now = writer.reader, writer.clock.wall()
    if store.owner not in reader.removed_members() or (feed := reader.feed(store.feed_id)) is None:
        return set()
    behind = (domain for domain, (_, seq) in _present_heads(writer, store).items() if seq < feed.dropped_seq)
    return {domain for domain in behind if reader.may_follow(domain, store, now)}


def _present_heads(writer: FeedWriter, store: DataStore) -> dict[str, tuple[int, int]]:
    """(epoch number, seq) by connected member."""
    present = writer.member_responses.present_heads()
    return {domain: heads.get(store.feed_id, (0, 0)) for domain, heads in present.items()}
