"""What members state of the versions they hold, as it stands in the tables; migration-8.sql says what follows from it.

by name      gained and lost versions, statement after statement; only its writer holds a version that was never named
by a head    everything placed on the member up to there, except what is named; until its first statement by name
"""

from collective.catalog.database.connection import Database
from collective.catalog.state.validation import check_holding
from collective.wire import feed_pb2


def apply_statement(database: Database, domain: str, change: feed_pb2.Holding, own: str = "") -> str:
    """Apply a member's holding statement; returns "", for `attempt`. Raises: Refused.

    `own` is this home's domain. In its own DataStores a new copy counts once it has passed a challenge
    (catalog/proofs).
    """
    check_holding(change)
    key = (change.feed_id, domain)
    database.execute_in(
        "INSERT OR IGNORE INTO unproven_copies SELECT x.domain, p.feed_id, p.version_id, NULL FROM examined_members x"
        " JOIN placements p USING (domain) JOIN datastores d ON d.feed_id = p.feed_id AND d.owner = ?1"
        " WHERE x.domain = ?2 AND p.feed_id = ?3 AND NOT EXISTS (SELECT 1 FROM stated_copies s"
        " WHERE s.domain = ?2 AND s.feed_id = ?3 AND s.version_id = p.version_id AND s.held)"
        " AND p.version_id IN ({})",
        own,
        domain,
        change.feed_id,
        ids=change.gained_versions if domain != own else (),
    )
    # A sent but unproven copy is still in `missing_copies`, behind the sender's cursor. If it is lost, delete that row,
    # so that the statement adds it again at the end.
    database.execute_many(
        "DELETE FROM missing_copies WHERE domain = ?2 AND feed_id = ?1 AND version_id = ?3 AND seq = (SELECT v.seq"
        " FROM versions v JOIN stated_copies s USING (feed_id, version_id) WHERE v.feed_id = ?1 AND v.version_id = ?3"
        " AND s.domain = ?2 AND s.held)",
        [(*key, version) for version in change.lost_versions if change.by_name],
    )
    was_by_name = database.value("SELECT by_name FROM holdings WHERE feed_id = ? AND domain = ?", *key)
    if not (change.by_name and was_by_name):
        database.execute("DELETE FROM stated_copies WHERE feed_id = ? AND domain = ?", *key)
    words = [(version, False) for version in (change.lost_versions if change.by_name else change.except_versions)]
    if change.by_name:
        words += [(version, True) for version in change.gained_versions]
    database.execute_many(
        "INSERT OR REPLACE INTO stated_copies VALUES (?, ?, ?, ?)",  # so that the trigger for new rows sees each
        [(*key, version, held) for version, held in words],
    )
    reach = change.head.seq
    cut = database.value(
        "SELECT min(e.first_seq) - 1 FROM epochs e JOIN feeds f ON f.id = e.feed WHERE f.feed_id = ? AND e.number > ?",
        change.feed_id,
        change.head.epoch_number,
    )
    if cut is not None:
        reach = min(reach, cut)
    followed = change.followed_seq or change.head.seq
    values = *key, reach, change.head.epoch_number, change.head.seq, change.by_name, followed
    database.execute(
        "INSERT INTO holdings (feed_id, domain, seq, epoch_number, head_seq, by_name, followed_seq)"
        " VALUES (?, ?, ?, ?, ?, ?, ?) ON CONFLICT DO UPDATE SET seq = excluded.seq,"
        " epoch_number = excluded.epoch_number, head_seq = excluded.head_seq, by_name = excluded.by_name,"
        " followed_seq = excluded.followed_seq",
        *values,
    )
    return ""
