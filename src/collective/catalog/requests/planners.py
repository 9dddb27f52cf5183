"""Requests by path, of whatever kind, as plans of tree operations."""

from collections.abc import Callable, Generator, Iterator
from contextlib import suppress
from typing import Any

from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.requests import path_changes, puts, removed, restore_at, versions
from collective.catalog.requests.planner import Plan, Planner, locate
from collective.core.errors import Conflict, NotFound, Refused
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
        steps = _PLANNERS[type(change)](plan, names, change)
        if steps is None and not getattr(change, "more_paths", ()):
            return plan.plan()
    yield from _spilling(plan, steps)
    return plan.plan((yield from _plan_more(plan, names, change)))


def _plan_more(plan: Planner, first: list[bytes], change: PathChange) -> Generator[None, None, int]:
    """Add `more_paths` to the plan, and return how many: those before the first that fails, is repeated, or lies in
    another folder than `first`. Different names in one folder do not depend on each other.

    None where the commit may refuse one, since those behind it would be done all the same.
    """
    writer, store, done = plan.writer, plan.store, {tuple(first)}
    if store.owner != writer.own_domain or writer.is_unverified(store.feed_id) or store.limits.append_only:
        return 0
    with suppress(Conflict, NotFound, Refused):  # raised before anything is added to the plan
        for path in getattr(change, "more_paths", ()):
            with writer.database.change():
                other, names = locate(writer, path, change.owner)
                if other.feed_id != store.feed_id or not names or names[:-1] != first[:-1] or tuple(names) in done:
                    break
                steps = _PLANNERS[type(change)](plan, names, change)
            yield from _spilling(plan, steps)
            done.add(tuple(names))
    return len(done) - 1


def _spilling(plan: Planner, steps: Iterator[None] | None) -> Iterator[None]:
    for _ in steps or ():
        plan.changes.spill()
        yield
