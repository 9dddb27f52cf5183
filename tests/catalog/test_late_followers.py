"""What an entry costs does not grow with the entries behind it: a member that joins late has a million of them."""

from collections.abc import Callable

import pytest
from support.catalogs import TestFederation, put, steps

from collective.catalog import Catalog, datastores

STEP_LIMIT = 1.2  # so many times the steps, for a deeper tree of keys


@pytest.fixture
def waiting(federation: TestFederation) -> Callable[[int], tuple[Catalog, bytes]]:
    """bob hosts alice's DataStore and has no key to it: all its entries wait to be opened, as many as are asked for."""
    bob = federation.add("bob")
    alice = federation.catalogs["alice"]
    datastores.create_datastore(alice.writer, b"/media", 0, 0, {})
    store = alice.reader.datastores()[0].feed_id

    def wait(entries: int) -> tuple[Catalog, bytes]:
        for number in range(entries):
            put(alice, b"/media/%d" % number)
        federation.exchange("alice", "bob")
        return bob, store

    return wait


def test_the_next_entry_to_be_opened_is_looked_up_alone(waiting: Callable[[int], tuple[Catalog, bytes]]) -> None:
    """The applier asks for it after each slice."""
    bob, store = waiting(10)
    few = steps(bob, lambda: bob.writer.applier.waits_to_be_opened(store))
    waiting(200)
    assert 0 < steps(bob, lambda: bob.writer.applier.waits_to_be_opened(store)) < STEP_LIMIT * few


def test_a_reply_reads_the_entries_that_it_has_room_for(waiting: Callable[[int], tuple[Catalog, bytes]]) -> None:
    """Not as many as a reply may have at most."""
    bob, store = waiting(10)
    few = steps(bob, lambda: bob.writer.entries_after(store, 0, max_bytes=2000))
    waiting(200)
    assert 0 < steps(bob, lambda: bob.writer.entries_after(store, 0, max_bytes=2000)) < STEP_LIMIT * few
