"""A disk changes a byte of the database: the home reports it, signs nothing that is wrong, and accuses nobody."""

import sqlite3
from collections.abc import Callable
from contextlib import closing, suppress
from itertools import count
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from support.catalogs import TestFederation, operation_id, put, put_film
from support.reports import status_service

from collective.catalog import Catalog, datastores
from collective.catalog.commit import outbox
from collective.catalog.database.damage import begin_recheck, end_recheck, recorded_damage
from collective.catalog.feeds.store_keys import missing_wraps
from collective.catalog.models import Inline, is_damaged
from collective.catalog.snapshots.create import fold
from collective.catalog.state import integrity
from collective.catalog.state.snapshot_blocks import TREE_TABLES, blocks_here, load_blocks
from collective.core.errors import CollectiveError, Corrupt, Misconfigured
from collective.transfer.feeds.sync import EntryTaker
from collective.wire import feed_pb2

TEXT = b"pay 100 to bob"
GARBAGE = "x'ffff'"
ROTTEN = "CAST(replace(content, 'pay 100', 'pay 900') AS BLOB)"


@pytest.fixture
def store(federation: TestFederation) -> bytes:
    """alice's /media, which bob reads, with a film and the small file `note`."""
    alice, _ = federation.catalogs["alice"], federation.add("bob")
    made = datastores.create_datastore(alice.writer, b"/media", 0, 0, {})
    datastores.grant(alice.writer, b"/media", [feed_pb2.READ], "*@*.collective")
    put_film(alice, b"/media/film.bin", [alice.own_domain])
    put(alice, b"/media/note", TEXT)
    federation.sync()
    return made.feed_id


def damage(federation: TestFederation, name: str, statement: str, *values: object) -> Catalog:
    """The restarted home, after a statement has changed its rows."""
    with closing(sqlite3.connect(federation.catalogs[name].database.path)) as database, database:
        database.create_function("flip", 2, lambda raw, at: raw[:at] + bytes([raw[at] ^ 1]) + raw[at:][1:])
        assert database.execute(statement, values).rowcount
    return federation.restart(name)


def overwrite(federation: TestFederation, name: str, tree: str, edit: Callable[[bytes], bytes]) -> Catalog:
    """The restarted home, after the root page of a table or an index was changed in the file."""
    page = federation.catalogs[name].database.value("SELECT rootpage FROM sqlite_schema WHERE name = ?", tree)
    file = federation.saved_database(name)["catalog.db"]
    start, end = (page - 1) * 4096, page * 4096
    return federation.restart(name, {"catalog.db": file[:start] + edit(file[start:end]) + file[end:]})


def is_reported(catalog: Catalog) -> bool:
    report = status_service(catalog).document([], {})
    found = [one for one in report["findings"] if one["kind"] == "database-damaged"]
    assert all(report["health"] == "HEALTH_ERR" and "catalog.db* to another" in one["mend"] for one in found)
    return bool(found)


def broken() -> Any:
    return pytest.raises(Misconfigured, match=r"the database .* is broken")


def test_nothing_is_signed_with_a_damaged_key(federation: TestFederation, store: bytes) -> None:
    alice = damage(federation, "alice", "UPDATE keys SET key = flip(key, 3)")
    heads = alice.reader.heads()
    with broken():
        put(alice, b"/media/new")
    with broken():
        missing_wraps(alice.writer, federation.clock.wall())
    assert alice.reader.heads() == heads
    assert is_reported(alice)
    assert alice.reader.tree.find(b"/media/note"), "what needs no key can be saved"


def test_an_own_entry_that_does_not_open_is_not_committed(federation: TestFederation, store: bytes) -> None:
    alice = federation.catalogs["alice"]
    head = alice.reader.head(store)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(alice.reader, "current_key", lambda _: bytes(32))
        with pytest.raises(Misconfigured, match="key is missing"):
            alice.writer.append_store(store)
    assert alice.reader.head(store) == head


def test_a_reader_with_a_damaged_key_skips_no_change(federation: TestFederation, store: bytes) -> None:
    alice, bob = federation.catalogs["alice"], damage(federation, "bob", "UPDATE keys SET key = flip(key, 3)")
    put(alice, b"/media/new")
    with broken():
        bob.receiver.receive(alice.writer.entries_after(store, bob.reader.head(store).seq)[0])


@pytest.mark.parametrize("change", ["hash = zeroblob(32)", "epoch_id = zeroblob(16)", "lamport = lamport + 4096"])
def test_nothing_is_signed_on_a_damaged_head(federation: TestFederation, store: bytes, change: str) -> None:
    alice = federation.catalogs["alice"]
    alice.database.execute(f"UPDATE feeds SET {change} WHERE feed_id = ?", store)
    with broken():
        alice.writer.append_store(store)
    assert is_reported(alice)


@pytest.mark.parametrize("table", ["feeds", "entries"])
def test_a_damaged_hash_accuses_no_owner(federation: TestFederation, store: bytes, table: str) -> None:
    alice = federation.catalogs["alice"]
    seq = alice.reader.head(store).seq
    put(alice, b"/media/new")
    bob = damage(federation, "bob", f"UPDATE {table} SET hash = flip(hash, 3) WHERE seq = ?", seq - (table != "feeds"))
    with broken():
        list(map(bob.receiver.receive, alice.writer.entries_after(store, 0)))
    assert not bob.writer.forked_feeds()
    assert is_reported(bob)


def test_a_damaged_entry_is_reported_where_it_is_and_its_feed_goes_on(federation: TestFederation, store: bytes) -> None:
    alice = damage(
        federation,
        "alice",
        "UPDATE entries SET entry = flip(entry, -80) WHERE seq > 1 AND feed = (SELECT max(id) FROM feeds)",
    )
    with broken() as raised:
        alice.writer.entries_after(store, 1)
    assert "catalog.db" not in str(raised.value.for_others())
    assert "collective get" in raised.value.hint
    assert is_reported(alice)
    put(alice, b"/media/new")


async def test_a_malformed_page_is_reported_and_logged_once(federation: TestFederation, store: bytes) -> None:
    alice, bob = federation.catalogs["alice"], overwrite(federation, "bob", "links_by_inode", lambda _: bytes(4096))
    put(alice, b"/media/new")
    bob.observer = Mock()
    taker = EntryTaker(bob, Mock(), AsyncMock(), AsyncMock())
    for _ in range(3):
        with broken():
            await taker.take(alice.own_domain, store, alice.writer.entries_after(store, 0))
    assert bob.observer.event.call_count == 1
    assert is_reported(bob)
    begin_recheck(bob.database.path)
    assert "being checked" in recorded_damage(bob.database.path).message
    end_recheck(bob.database.path)
    assert not is_reported(bob)


def test_a_name_out_of_order_gives_no_other_file(federation: TestFederation, store: bytes) -> None:
    paths = [b"/media/name-%d" % number for number in range(9)]
    for path in paths:
        put(federation.catalogs["alice"], path, path)
    alice = overwrite(federation, "alice", "links", lambda page: page.replace(b"name-3", b"name-x"))
    for path in paths:
        with suppress(Misconfigured):
            if node := alice.reader.tree.find(path):
                assert alice.reader.tree.content(node) == Inline(path)
    assert is_reported(alice)


@pytest.mark.parametrize("what", ["name", "page", "small file", "layout"])
def test_no_snapshot_is_made_of_a_damaged_tree(federation: TestFederation, store: bytes, what: str) -> None:
    assert integrity.check_database(federation.catalogs["alice"].reader, lambda: False)
    alice = {
        "name": lambda: overwrite(federation, "alice", "links", lambda page: page.replace(b"film.bin", b"film.bio")),
        "page": lambda: overwrite(federation, "alice", "xattrs", lambda _: bytes(4096)),
        "small file": lambda: damage(
            federation, "alice", f"UPDATE inodes SET content = {ROTTEN} WHERE size_bytes = 14"
        ),
        "layout": lambda: damage(federation, "alice", f"UPDATE versions SET layout = {GARBAGE}"),
    }[what]()
    with broken():
        fold(alice.writer, store)
    assert not alice.database.has("SELECT 1 FROM snapshot_blocks WHERE sealed AND number = 0")
    assert is_reported(alice)
    if what != "layout":
        with broken():
            integrity.check_database(alice.reader, lambda: False)


@pytest.mark.parametrize("content", [ROTTEN, GARBAGE])
def test_a_damaged_earlier_content_stays_damaged_in_a_snapshot(
    federation: TestFederation, store: bytes, content: str
) -> None:
    """It blocks nothing: a home without friends could not get rid of it."""
    put(federation.catalogs["alice"], b"/media/note", b"newer")
    alice = damage(federation, "alice", f"UPDATE history SET content = {content}")
    _, *blocks = blocks_here(alice.database, store, fold(alice.writer, store).seq, encrypted=True)
    load_blocks(alice.database, {"store": 99, "tree": 99}, TREE_TABLES, blocks)
    assert is_damaged(feed_pb2.Content.FromString(alice.database.value("SELECT content FROM history WHERE store = 99")))
    assert not is_reported(alice)


@pytest.mark.parametrize("name", ["alice", "bob"])
def test_a_failed_checksum_is_reported_at_the_owner_alone(federation: TestFederation, store: bytes, name: str) -> None:
    """Elsewhere it may have come with the owner's snapshot."""
    home = damage(federation, name, f"UPDATE inodes SET content = {ROTTEN} WHERE size_bytes = 14")
    note = home.reader.tree.find(b"/media/note")
    assert note
    content = home.reader.tree.content(note)
    assert isinstance(content, Inline)
    with pytest.raises(Corrupt):
        content.check()
    assert is_reported(home) == (name == "alice")


@pytest.mark.parametrize(
    "change",
    [
        f"cards SET card = {GARBAGE}",
        f"members SET ca = {GARBAGE}",
        f"datastores SET definition = {GARBAGE}",
        f"grants SET grant_ = {GARBAGE}",
        f"versions SET layout = {GARBAGE}",
        f"inodes SET content = {GARBAGE}",
        f"inodes SET creator = CAST({GARBAGE} AS TEXT)",
    ],
)
def test_a_row_that_cannot_be_decoded_is_damage(federation: TestFederation, store: bytes, change: str) -> None:
    def read() -> None:
        reader = damage(federation, "alice", f"UPDATE {change}").reader
        reader.members()
        reader.grants(store)
        film = reader.tree.find(b"/media/film.bin")
        assert film
        reader.layout(store, film.version_id or b"")
        reader.tree.content(film)

    with broken():
        read()


def test_a_queued_change_that_cannot_be_decoded_is_damage(federation: TestFederation, store: bytes) -> None:
    bob = federation.catalogs["bob"]
    operation = feed_pb2.TreeOperation(id=operation_id(bob.own_domain), unlink=feed_pb2.Unlink(parent=1, name=b"x"))
    outbox.enqueue(bob.writer, store, [outbox.Change(operation=operation)], now=0.0)
    bob = damage(federation, "bob", f"UPDATE staged SET operation = {GARBAGE}")
    with broken():
        outbox.pending(bob.writer)


def test_what_a_member_sends_is_no_damage(federation: TestFederation, store: bytes) -> None:
    alice, bob = federation.catalogs.values()
    seq = bob.reader.head(store).seq
    put(alice, b"/media/new")
    raw = alice.writer.entries_after(store, seq)[0]
    for at in range(len(raw)):
        with suppress(CollectiveError):
            bob.receiver.receive(raw[:at] + bytes([raw[at] ^ 255]) + raw[at + 1 :])
    assert recorded_damage(bob.database.path) is None


@pytest.mark.parametrize("polls", [0, 5, 50])
def test_the_whole_check_ends_when_it_is_late(federation: TestFederation, store: bytes, polls: int) -> None:
    alice, asked = federation.catalogs["alice"], count()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(integrity, "STEPS_PER_POLL", 5)
        assert not integrity.check_database(alice.reader, lambda: next(asked) >= polls)
    assert not is_reported(alice)
