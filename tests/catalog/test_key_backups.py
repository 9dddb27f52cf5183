"""Members' encrypted keys in their feeds: the latest counts at every home, also at one that was updated later."""

import os

import pytest
from support.catalogs import TestFederation, rebuild, state_of

from collective.catalog import Catalog
from collective.catalog.feeds.upgrades import finish_upgrade
from collective.catalog.tree.operations import LATER_VERSION
from collective.wire import feed_pb2

ALICE = "alice.media.collective"


def back_up(alice: Catalog, encrypted: bytes, words_key: bytes = bytes(32)) -> None:
    id_ = feed_pb2.OperationId(writer=ALICE, random=os.urandom(16))
    backup = feed_pb2.KeyBackup(words_key=words_key, encrypted=encrypted)
    alice.writer.append_member([feed_pb2.MemberOperation(id=id_, key_backup=backup)])


def backup_at(catalog: Catalog) -> bytes:
    row = catalog.database.row("SELECT backup FROM key_backups WHERE domain = ?", ALICE)
    return feed_pb2.KeyBackup.FromString(row[0]).encrypted if row else b""


def test_the_latest_backup_counts_everywhere(federation: TestFederation, tmp_path: object) -> None:
    alice, bob = federation.catalogs["alice"], federation.add("bob")
    back_up(alice, b"first")
    back_up(alice, b"second")
    federation.sync()
    assert backup_at(alice) == backup_at(bob) == b"second"
    fresh = rebuild(federation, bob, federation.root / "rebuilt")
    assert state_of(fresh) == state_of(bob)
    fresh.close()


@pytest.mark.parametrize(("encrypted", "words_key"), [(b"", bytes(32)), (bytes(4097), bytes(32)), (b"x", b"short")])
def test_a_backup_that_no_home_can_open_changes_nothing(
    federation: TestFederation, encrypted: bytes, words_key: bytes
) -> None:
    alice = federation.catalogs["alice"]
    back_up(alice, b"good")
    back_up(alice, encrypted, words_key)
    assert backup_at(alice) == b"good"


def test_a_backup_that_came_before_an_update_counts_after_it(federation: TestFederation) -> None:
    """The version before skipped it, and noted that; its entry still has it."""
    alice, bob = federation.catalogs["alice"], federation.add("bob")
    back_up(alice, b"keys")
    federation.sync()
    with bob.database.change() as connection:
        (tree, seq) = connection.execute(
            "SELECT f.tree, f.seq FROM feeds f WHERE f.feed_id = ?", (alice.writer.own_member_feed(),)
        ).fetchone()
        connection.execute("DELETE FROM key_backups")
        connection.execute("INSERT INTO refused VALUES (?, ?, 0, ?)", (tree, seq, LATER_VERSION))
        connection.execute("UPDATE meta SET value = 1 WHERE key = 'read_later_operations'")
    finish_upgrade(bob.database, bob.own_domain)
    assert backup_at(bob) == b"keys"
    assert bob.database.rows("SELECT * FROM refused") == []
