"""Entries that carol alone had return to alice, who went on without them after her database was restored."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from support.catalogs import TestFederation, put

from collective.catalog import Catalog, datastores, maintenance
from collective.catalog.rights import revoke
from collective.wire import feed_pb2

ALICE, BOB, CAROL = (f"{name}.media.collective" for name in ("alice", "bob", "carol"))


@pytest.fixture(autouse=True)
def media(federation: TestFederation) -> bytes:
    """alice's DataStore, which bob and carol read."""
    writer = federation.catalogs["alice"].writer
    store = datastores.create_datastore(writer, b"/media", 0, 0, {})
    for name in ("bob", "carol"):
        federation.add(name)
        datastores.grant(writer, b"/media", [feed_pb2.READ], f"{name}@media.collective")
    federation.sync()
    return store.feed_id


@contextmanager
def lost(federation: TestFederation) -> Iterator[Catalog]:
    """What alice does inside reaches carol alone, and is then lost with her database."""
    old = federation.saved_database("alice")
    yield federation.catalogs["alice"]
    federation.exchange("alice", "carol")
    federation.restart("alice", old, "carol")


@contextmanager
def meanwhile(federation: TestFederation) -> Iterator[Catalog]:
    """alice has recovered without carol, who returns afterwards."""
    federation.exchange("alice", "bob")
    yield federation.catalogs["alice"]
    federation.exchange("alice", "bob")
    federation.exchange("alice", "bob", "carol")


def test_a_returned_datastore_keeps_its_key(federation: TestFederation) -> None:
    with lost(federation) as alice:
        datastores.create_datastore(alice.writer, b"/photos", 0, 0, {})
        put(alice, b"/photos/one")
    with meanwhile(federation) as alice:
        alice.writer.publish(alice.reader.active_members()[ALICE].card)
    assert alice.reader.tree.find(b"/photos/one")


def test_files_under_a_returned_key_come_back(federation: TestFederation) -> None:
    """The key is replaced on both sides of the loss."""
    for period, path in ((lost, b"/media/returned"), (meanwhile, b"/media/meanwhile")):
        with period(federation) as alice:
            revoke(alice.writer, b"/media", [], "bob@media.collective", now=0)
            maintenance.maintain(alice.writer, federation.clock.wall())
            put(alice, path)
            key_name = alice.reader.datastores()[0].key_name
    assert alice.reader.tree.find(b"/media/returned")
    assert alice.reader.datastores()[0].key_name == key_name
