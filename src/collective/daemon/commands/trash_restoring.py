"""`trash restore` of a path with DataStores below it: restores what was removed last in each of them."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence

from collective.core.clock import Clock
from collective.core.errors import CollectiveError, NotFound
from collective.daemon.commands.control import LARGE_CHANGE_SECONDS, by_path, call_home, new_commit
from collective.daemon.home_folder import HomeFolder
from collective.wire import control_pb2

PAUSE_NS = 600 * 10**9  # removals without a longer pause belong together, as in catalog/requests/removed


async def restore_all(
    home: HomeFolder, path: bytes, owner: str, clock: Clock
) -> AsyncIterator[tuple[bytes, control_pb2.CommitReply]]:
    """Bring back what was removed at a path, or last from inside it, in every DataStore there: (path, what was done).

    Raises: NotFound, Conflict (nothing came back), Refused.
    """
    inside = await _datastores_below(home, path, owner, clock)
    taking_part: set[bytes] = set()
    if inside:
        request = control_pb2.ListRemovedRequest(path=path, owner=owner)
        reply = await call_home(home, clock, request, control_pb2.ListRemovedReply, LARGE_CHANGE_SECONDS)
        taking_part = removed_last(reply.items, list(inside))
    failed: CollectiveError | None = None
    done = False
    if not inside or b"" in taking_part or not taking_part:
        try:
            yield path, await _restore(home, path, owner, clock)
            done = True
        except CollectiveError as error:
            failed = error
    for place, store in inside.items():
        if place in taking_part:
            yield place, await _restore(home, store.path, store.owner, clock)
            done = True
    if failed is not None and not (done and isinstance(failed, NotFound)):
        raise failed


def removed_last(items: Sequence[control_pb2.RemovedItem], inside: Sequence[bytes]) -> set[bytes]:
    """The DataStores of `inside` from which the last removals took something; b"" for what lay in none of them."""
    found: set[bytes] = set()
    before = 0
    for item in sorted(items, key=lambda item: item.removed_nanoseconds, reverse=True):
        if before - item.removed_nanoseconds > PAUSE_NS:
            break
        before = item.removed_nanoseconds
        found.add(max((path for path in inside if item.path.startswith(path + b"/")), key=len, default=b""))
    return found


async def _restore(home: HomeFolder, path: bytes, owner: str, clock: Clock) -> control_pb2.CommitReply:
    request = new_commit(restore_removed=control_pb2.RestoreRemoved(path=path, owner=owner))
    return await call_home(home, clock, request, control_pb2.CommitReply, LARGE_CHANGE_SECONDS)


async def _datastores_below(
    home: HomeFolder, path: bytes, owner: str, clock: Clock
) -> dict[bytes, control_pb2.DataStoreInfo]:
    """The readable DataStores below the path, without one at the path itself."""
    reply = await call_home(home, clock, control_pb2.ListDataStoresRequest(), control_pb2.ListDataStoresReply)
    below = path.rstrip(b"/") + b"/"
    named = by_path(reply.datastores, owner)
    return {place: store for place, store in named.items() if store.readable and place.startswith(below)}
