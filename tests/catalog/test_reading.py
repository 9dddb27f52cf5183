"""Reading beside the writer: no reader stays in the past. And what all members read."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
from support.catalogs import TestFederation, operation_id, put

from collective.catalog import Catalog, Reader, datastores, rights
from collective.catalog.deleted_datastores import bring_datastore_back, delete_datastore
from collective.catalog.queries.changed_folders import ChangedFolders
from collective.core.errors import Misconfigured
from collective.core.layout import AES_GCM, CHACHA20_POLY1305
from collective.wire import feed_pb2


def test_a_broken_entry_is_read_again_when_it_is_whole(tmp_path: Path) -> None:
    """Also while somebody keeps the error: a query left open would show its thread the old state for ever."""
    catalog = TestFederation(tmp_path).add("alice")
    feed = catalog.writer.own_member_feed()
    reader = Reader.open(catalog.database.path, catalog.own_domain)
    database = sqlite3.connect(catalog.database.path)
    raw, row = database.execute(
        "SELECT e.entry, e.rowid FROM entries e JOIN feeds f ON f.id = e.feed WHERE f.feed_id = ? AND e.seq = 1",
        (feed,),
    ).fetchone()
    for content in (raw[:40] + bytes([raw[40] ^ 1]) + raw[41:], raw):
        database.execute("UPDATE entries SET entry = ? WHERE rowid = ?", (content, row))
        database.commit()
        if content != raw:
            with pytest.raises(Misconfigured) as kept:
                reader.entries_after(feed, 0)
    assert "broken hash" in kept.value.message
    assert reader.entries_after(feed, 0)[0] == raw
    database.close()
    reader.close()


def test_chunks_have_a_format_that_every_member_reads(tmp_path: Path) -> None:
    """Whoever has said nothing of it, as earlier versions and newcomers, keeps all to the first."""
    federation = TestFederation(tmp_path)
    alice, bob = federation.add("alice"), federation.add("bob")

    def update(catalog: Catalog) -> int:
        """What alice's home may write after a member's was updated."""
        card = catalog.reader.own_member_record()
        card.chunk_format = CHACHA20_POLY1305
        catalog.writer.append_member([feed_pb2.MemberOperation(id=operation_id(catalog.own_domain), card=card)])
        federation.sync()
        return alice.reader.chunk_format_of_all()

    federation.sync()
    assert alice.reader.chunk_format_of_all() == AES_GCM
    assert update(alice) == AES_GCM
    assert update(bob) == CHACHA20_POLY1305
    carol = federation.add("carol")
    federation.sync()
    assert alice.reader.chunk_format_of_all() == AES_GCM
    assert update(carol) == CHACHA20_POLY1305
    federation.close()


@pytest.mark.parametrize("folder", ["disk #2", "what?", "my%20home"])
def test_a_home_is_read_whatever_its_folder_is_called(tmp_path: Path, folder: str) -> None:
    (tmp_path / folder).mkdir()
    with closing(TestFederation(tmp_path / folder)) as federation:
        alice = federation.add("alice")
        with closing(Reader.open(alice.database.path, alice.own_domain)) as reader:
            assert list(reader.active_members()) == [alice.own_domain]
    assert [path.name for path in tmp_path.iterdir()] == [folder]


def test_media_servers_hear_of_a_folder_that_came_before_its_key(federation: TestFederation) -> None:
    alice, bob, _ = federation.catalogs["alice"], federation.add("bob"), federation.add("carol")
    store = datastores.create_datastore(alice.writer, b"/films", 0, 0, {}).feed_id
    for name in ("bob", "carol"):
        datastores.grant(alice.writer, b"/films", [feed_pb2.READ], f"{name}@media.collective")
    federation.sync()
    folders = ChangedFolders(bob.reader)
    folders.next()
    rights.revoke(alice.writer, b"/films", [], "carol@media.collective", now=federation.clock.wall())
    datastores.maintain(alice.writer, federation.clock.wall())
    put(alice, b"/films/new/film", b"under the next key")
    for entry in alice.writer.entries_beyond(store, bob.reader.heads()[store]):
        bob.receiver.receive(entry)
    assert folders.next() == []
    federation.sync()
    assert [folder.own_path for folder in folders.next()] == [b"/films/new"]


def test_media_servers_hear_where_a_datastore_was_and_is(federation: TestFederation) -> None:
    alice = federation.catalogs["alice"]
    datastores.create_datastore(alice.writer, b"/films", 0, 0, {})
    folders = ChangedFolders(alice.reader)
    folders.next()
    datastores.rename_datastore(alice.writer, b"/films", b"/movies")
    assert [folder.shown_path for folder in folders.next()] == [b"/films", b"/movies"]
    for change in (delete_datastore, bring_datastore_back):
        change(alice.writer, b"/movies")
        assert [folder.shown_path for folder in folders.next()] == [b"/movies"]
        assert folders.next() == []
