"""How each change is committed: from memory, by one compare-and-set call, or journalled for its owner.

    DataStore of    change                                       goes
    this home       names                                        under leases, else as one compare-and-set call
    this home       attributes                                   journal
    another member  create, mkdir, link, symlink, exclusively    journal, once its owner has reserved the name;
                                                                 else as the next
    another member  no-replace, a folder into another one        compare-and-set call; its owner away: journal
    another member  all else                                     journal

A *plan* checks the tree as this mount shows it, and refuses or returns the operation. Under leases there is no `await`
between the check, the journal's record and the change of the view, so the tree cannot change in between.
"""

import asyncio
import errno
import math
import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial

from collective.catalog.commit.preconditions import new_name
from collective.catalog.models import DataStore
from collective.catalog.tree.namespace import located
from collective.core.errors import Full, Unreachable
from collective.core.observe import Observer
from collective.mount.changes.leases import DirectoryKey, Leases
from collective.mount.changes.view import TreeView
from collective.mount.coordinator_interface import Committer
from collective.mount.writeback.pipeline import WriteBack
from collective.wire import feed_pb2, submit_pb2

ENTRY_POLLS, ENTRY_POLL_SECONDS = 200, 0.005  # an entry follows the owner's answer at once, unless the line fails

Planned = tuple[feed_pb2.TreeOperation, bool] | None
"""The operation, and whether it makes, moves or removes a directory; None: there is nothing to do."""

Plan = Callable[[], Planned]

LeasesWanted = Callable[[], Sequence[DirectoryKey]]
"""The directories that must not change under the plan, as far as they can be seen now."""


class Commits:
    """Commits a change in one of three ways. `own_domain` is the member whose DataStores are changed under leases."""

    def __init__(
        self,
        own_domain: str,
        view: TreeView,
        write_back: WriteBack,
        leases: Leases,
        committer: Committer,
        observer: Observer,
    ) -> None:
        self._own_domain = own_domain
        self._view = view
        self._write_back = write_back
        self._leases = leases
        self._committer = committer
        self._observer = observer

    async def commit(
        self, store: DataStore, leased: LeasesWanted, plan: Plan, *, exclusive: bool = False, is_removal: bool = False
    ) -> feed_pb2.TreeOperation | None:
        """Run the plan while its directories are leased, and commit its operation. None if there was nothing to do."""
        await self._write_back.throttle(store.feed_id, is_removal=is_removal)
        own = store.owner == self._own_domain
        while True:
            keys = leased() if own else ()
            is_leased = self._leases.holds(keys)
            if not is_leased and await self._leases.retry_unreachable(partial(self._leases.acquire, keys)):
                continue  # the tree may have changed, and need other leases now
            planned = plan()
            if planned is None:
                return None
            operation, of_directory = planned
            if not is_leased:
                if self._write_back.expedite_dependencies(store.feed_id, operation, of_directory=of_directory):
                    continue  # an upload may take minutes, and the lease comes sooner
                return await self._leases.retry_unreachable(
                    partial(self._compare_and_set, store, operation, of_directory)
                )
            # only the owner knows whether a directory's new parent has been moved below it meanwhile
            changes_parent = of_directory and operation.rename.from_parent != operation.rename.to_parent
            if not own and (exclusive or changes_parent):
                in_doubt = False  # it was submitted, so its owner may have committed it
                try:
                    if exclusive and await self._record_reserved(store, operation, of_directory, plan):
                        return operation
                    self._write_back.journal.prepare_hold()
                    await self._write_back.before(store.feed_id, operation, of_directory=of_directory)
                    in_doubt = True
                    return await self._compare_and_set(store, operation, of_directory)
                except Unreachable:
                    return await self._record_unanswered(store, operation, plan, in_doubt=in_doubt)
            if self._record(store, operation, of_directory):
                return operation
            await self._write_back.journal.reclaim_space()

    def _record(
        self,
        store: DataStore,
        operation: feed_pb2.TreeOperation,
        of_directory: bool,
        *,
        promised: bool = False,
        in_doubt: bool = False,
    ) -> bool:
        """Journal the operation and show it, without waiting. False: the journal is full; after reclaiming space
        the plan must run again. The flags are those of `WriteBack.change`."""
        try:
            seq = self._write_back.change(
                store.feed_id, operation, of_directory=of_directory, promised=promised, in_doubt=in_doubt
            )
        except Full:
            return False
        apply = self._view.overlay.apply_promised if promised else self._view.overlay.apply
        if reason := apply(seq, store, operation, operation.time_nanoseconds):
            # It conflicts with a concurrent change. It is in the journal, so the owner resolves or refuses it.
            self._observer.warning("mount.change_refused", reason=reason)
        return True

    async def _record_reserved(
        self, store: DataStore, operation: feed_pb2.TreeOperation, of_directory: bool, plan: Plan
    ) -> bool:
        """Have the owner reserve the name that is created, and record the operation. False: nothing was done. Raises:
        OSError when the name is taken."""
        place = new_name(operation)
        if place is None or operation.HasField("rename"):
            return False
        removal = self._write_back.queued_removal(store.feed_id, place)
        if self._view.is_name_unsent(located(store, place[0]), place[1], known=0 if removal is None else 1):
            return False  # something else on its way gives or takes that name
        if not await self._committer.reserve_name(store, operation, removal):
            return False
        try:
            while True:
                plan()  # the tree may have changed meanwhile; the reservation is for the first operation
                if self._record(store, operation, of_directory, promised=True):
                    return True
                await self._write_back.journal.reclaim_space()
        except BaseException:
            await self._committer.give_up_name(store, operation)
            raise

    async def _record_unanswered(
        self, store: DataStore, operation: feed_pb2.TreeOperation, plan: Plan, *, in_doubt: bool
    ) -> feed_pb2.TreeOperation | None:
        """Queue an operation whose owner did not answer; it is then not exclusive (docs/reference/mount.md)."""
        committed = self._view.committed
        while True:
            with committed.database.read_transaction():  # or the operation could meet its own result
                if committed.has_change(operation.id):
                    committed.refresh()
                    return operation
                if (planned := plan()) is None:
                    return None
                # not the new plan's operation: the owner ignores whatever else comes under a known id
                if self._record(store, operation, of_directory=planned[1], in_doubt=in_doubt):
                    return operation
            await self._write_back.journal.reclaim_space()

    async def refresh(self, store: DataStore, directory: DirectoryKey) -> None:
        """Try to get a lease, so that this home's other mounts send what they changed in a directory or file."""
        if store.owner == self._own_domain and self._leases.are_available:
            with suppress(Unreachable):
                await self._leases.acquire((directory,))

    async def _compare_and_set(
        self, store: DataStore, operation: feed_pb2.TreeOperation, of_directory: bool
    ) -> feed_pb2.TreeOperation:
        """Have the coordinator commit it now, past the queue. Raises: OSError if it is refused; Unreachable."""
        change = submit_pb2.StagedOperation(operation=operation)
        (outcome,) = await self._committer.submit(store.feed_id, [change], compare_and_set=True)
        if outcome.outcome in (submit_pb2.MISSED, submit_pb2.REFUSED):
            raise OSError(outcome.errno or errno.EACCES, outcome.reason or os.strerror(outcome.errno))
        if outcome.handed_over and (place := new_name(operation)):
            self._leases.released[(store.feed_id, place[0]), place[1]] = b"", math.inf
        if store.owner != self._own_domain:
            self._view.committed.show(store, operation, of_directory=of_directory)
            if not operation.HasField("rename"):
                # the new name may be a lock, so wait briefly until this home has all that was committed before it
                for _ in range(ENTRY_POLLS):
                    if self._view.is_applied(operation.id):
                        break
                    await asyncio.sleep(ENTRY_POLL_SECONDS)
        return operation
