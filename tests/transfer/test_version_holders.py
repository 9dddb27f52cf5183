"""Which home a version is read from."""

from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock

from support.clocks import ManualClock

from collective.core.errors import Unreachable
from collective.transfer.content.version_holders import ORDER_SECONDS, HolderTracker, VersionHolders


def test_a_database_that_cannot_be_read_for_a_moment_changes_no_holder() -> None:
    """Each fetch ahead of a film asks for the best one: an error there would end the whole mount."""
    is_broken = False

    def holders(*version: object) -> list[str]:
        if is_broken:
            raise Unreachable("the database cannot be read")
        return ["bob.media.collective"]

    reader, clock = SimpleNamespace(holders=holders, partial_holders=lambda *version: []), ManualClock()
    reference, anything = SimpleNamespace(store_id=b"store", version_id=b"version"), Mock()
    one = VersionHolders(
        cast(Any, reference), cast(Any, reader), HolderTracker(anything, anything, "alice", clock, anything)
    )
    best = one.best()
    assert best is not None
    is_broken = True
    clock.advance(2 * ORDER_SECONDS)
    assert one.best() is best


def test_a_thin_own_node_whose_name_is_unknown_marks_no_other() -> None:
    tracker = HolderTracker(Mock(), Mock(), "alice", ManualClock(), Mock())
    unknown, attic, desk = (Mock(domain="alice", node_name=name) for name in ("", "attic", "desk"))
    tracker._note_thin(unknown)
    tracker._note_thin(attic)
    assert [holder for holder in (unknown, attic, desk) if tracker.known_rate(holder)] == [attic]
