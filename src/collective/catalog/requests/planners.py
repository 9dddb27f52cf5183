"""Requests by path, of whatever kind, as plans of tree operations."""

from collections.abc import Callable, Generator, Iterator
from typing import Any

from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.requests import path_changes, puts, removed, restore_at, versions
from collective.catalog.requests.planner import Plan, Planner, locate
from collective.wire import control_pb2, feed_pb2

PathChange = (
    control_pb2.PutFile
    | control_pb2.PutMany
    | control_pb2.RemovePath
    | control_pb2.MovePath
    | control_pb2.MakeDirectory
    | control_pb2.CopyPath
    | control_pb2.RestoreVersion
    | control_pb2.RestoreRemoved
    | control_pb2.RestoreAt
)
# Each takes the planner, the names of the request's path inside its DataStore, and the request. Generators plan in
# steps, the others at once.
_PLANNERS: dict[type, Callable[[Planner, list[bytes], Any], Iterator[None] | None]] = {
    control_pb2.PutFile: puts.plan_put,
    control_pb2.PutMany: puts.plan_put_many,
    control_pb2.MovePath: path_changes.plan_move,
    control_pb2.MakeDirectory: path_changes.plan_directory,
    control_pb2.RestoreVersion: versions.plan_restore,
    control_pb2.RemovePath: path_changes.plan_remove,
    control_pb2.CopyPath: path_changes.plan_copy,
    control_pb2.RestoreRemoved: removed.plan_restore_removed,
    control_pb2.RestoreAt: restore_at.plan_restore_at,
}


def planning(
    writer: FeedWriter, id_: feed_pb2.OperationId, change: PathChange, actor: str
) -> Generator[None, None, Plan]:
    """What a request by path, in any DataStore, comes down to: to be committed or queued.

    In steps of a fraction of a second, between which the catalogue may change.
    """
    path = change.source if isinstance(change, control_pb2.MovePath | control_pb2.CopyPath) else change.path
    with writer.database.change():
        store, names = locate(writer, path, change.owner)
        plan = Planner(writer, store, id_, actor, writer.clock.wall())
        if (steps := _PLANNERS[type(change)](plan, names, change)) is None:
            return plan.plan()
    for _ in steps:
        plan.changes.spill()
        yield
    return plan.plan()
