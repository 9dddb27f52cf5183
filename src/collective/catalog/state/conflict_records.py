"""The report of changes that were kept under a conflict name: at the DataStore's owner, and at their writer."""

from collections.abc import Iterable
from dataclasses import astuple, dataclass

from collective.catalog.database.connection import Database
from collective.catalog.tree.inode_tables import InodeTables
from collective.catalog.tree.namespace import is_conflict_name_of
from collective.catalog.tree.operations import named_places
from collective.wire import feed_pb2, submit_pb2

MAX_CONFLICTS = 10_000  # that are remembered for the report
_COLUMNS = "at_ms, feed_id, writer, wanted, kept, reason"


@dataclass(frozen=True)
class ConflictReport:
    """A change that was kept under another name; paths within the DataStore."""

    at_milliseconds: int
    store_id: bytes
    writer: str
    wanted: bytes
    kept: bytes
    reason: str


def list_conflicts(database: Database, limit: int = 100) -> list[ConflictReport]:
    """The newest conflicts in own DataStores, and of own changes in others; newest first."""
    query = f"SELECT {_COLUMNS} FROM conflicts ORDER BY number DESC LIMIT ?"
    return [ConflictReport(*row) for row in database.rows(query, limit)]


def record_conflict(database: Database, random: bytes, report: ConflictReport) -> None:
    """Remember a conflict, and forget the oldest. `random` is that of the operation's id. Inside a change."""
    statement = f"INSERT OR REPLACE INTO conflicts ({_COLUMNS}, random, name) VALUES ({'?, ' * 7}?)"
    database.execute(statement, *astuple(report), random, report.kept.rpartition(b"/")[2])
    database.execute("DELETE FROM conflicts WHERE number <= (SELECT max(number) FROM conflicts) - ?", MAX_CONFLICTS)


def record_queued_conflicts(
    database: Database, store_id: bytes, tables: InodeTables, applied: Iterable[feed_pb2.TreeOperation], at_ms: int
) -> None:
    """Remember the queued changes that came back in an entry under a conflict name. Inside a change.

    The entry may arrive before the owner's answer, which alone gives the reason.
    """
    query = (
        "SELECT operation, reason FROM staged s WHERE writer = ? AND random = ? AND feed_id = ?"
        " AND NOT EXISTS (SELECT 1 FROM conflicts c WHERE (c.writer, c.random) = (s.writer, s.random))"
    )
    for operation in applied:
        id_, kept = operation.id, named_places(operation)[-1:]
        if not kept or not is_conflict_name_of(kept[0][1], id_.random):
            continue
        if (row := database.row(query, id_.writer, id_.random, store_id)) is None:
            continue
        queued = database.decode(submit_pb2.StagedOperation, row[0]).operation
        if (wanted := named_places(queued)[-1:]) != kept:
            path = tables.path(*wanted[0]) if wanted else tables.path(queued.set_content.inode)
            reason = row[1] or "another change came first"
            report = ConflictReport(at_ms, store_id, id_.writer, path, tables.path(*kept[0]), reason)
            record_conflict(database, id_.random, report)
