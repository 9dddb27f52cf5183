"""Groups changes that wait to be committed to one DataStore, so that they share an entry."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass

from collective.wire import feed_pb2, submit_pb2

OPERATIONS_PER_COMMIT = 512  # of batches that waited together; more would make the first wait for the last


@dataclass
class Batch:
    """Operations that fit into one entry; `done` gets their outcomes and the entry's position."""

    operations: Sequence[submit_pb2.StagedOperation]
    actor_domain: str
    compare_and_set: bool
    done: asyncio.Future[tuple[list[submit_pb2.OperationOutcome], feed_pb2.Position | None]]


def take_group(waiting: deque[Batch]) -> list[Batch]:
    """The first batch, and those behind it that may share its entry."""
    group = [waiting.popleft()]
    count = len(group[0].operations)
    while (
        waiting
        and (waiting[0].actor_domain, waiting[0].compare_and_set) == (group[0].actor_domain, group[0].compare_and_set)
        and count + len(waiting[0].operations) <= OPERATIONS_PER_COMMIT
    ):
        count += len(waiting[0].operations)
        group.append(waiting.popleft())
    return group
