"""Snapshots of a DataStore's feed: who may not read it gets the public part, and no key that opens the other."""

import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest
from support.catalogs import put
from support.writing import SYSTEM, World

from collective.catalog import Catalog, DataStore, datastores, maintenance
from collective.catalog.rights import revoke
from collective.chunks import compute_layout_hash, page_name
from collective.core.errors import Conflict
from collective.core.layout import ChunkReference, encode_page
from collective.transfer.feeds.snapshots import SnapshotMaker
from collective.wire import feed_pb2

BOB = "bob.media.collective"


class Maker(SnapshotMaker):
    """Its uploads go nowhere; each notes the key it was encrypted under. `before_upload` is what happens meanwhile."""

    keys: list[bytes]
    before_upload: Any = None

    async def _upload(self, store_id: bytes, base: int, secret: bytes, key: bytes, *, encrypted: bool) -> Any:
        if self.before_upload:
            self.before_upload()
            self.before_upload = None
        self.keys.append(key)
        page, key_page = encode_page([ChunkReference(os.urandom(32), 5000)]), os.urandom(60)
        layout = feed_pb2.Layout(
            version_id=os.urandom(16),
            size_bytes=5000,
            chunk_size_bytes=8 << 20,
            coding=feed_pb2.Coding(k=1),
            pages=[page_name(page)],
            key_pages=[page_name(key_page)],
            members=[self.catalog.own_domain, BOB],
        )
        layout.layout_hash = compute_layout_hash(layout)
        return SimpleNamespace(layout=layout, pages=[page], key_pages=[key_page])


@pytest.fixture
def media(members: World) -> DataStore:
    """bob hosts it and may read it."""
    alice = members.members["alice"].catalog
    alice.writer.choose_hosts = lambda feed, replicas, others: [BOB]
    store = datastores.create_datastore(alice.writer, b"/media", 0, 0, {})
    datastores.grant(alice.writer, b"/media", [feed_pb2.READ], "bob@media.collective")
    put(alice, b"/media/before")
    members.flow()
    return store


@pytest.fixture
def maker(members: World, media: DataStore, tmp_path: Path) -> Maker:
    alice = members.members["alice"]

    async def holding(store_id: bytes, chunks: list[tuple[bytes, int]]) -> set[bytes]:
        return {id_ for id_, _ in chunks}

    unused: Any = None
    nodes: Any = SimpleNamespace(holding=holding, for_writing=AsyncMock())
    made = Maker(
        alice.catalog,
        nodes,
        unused,
        unused,
        lambda store_id: b"",
        unused,
        tmp_path,
        1,
    )
    made.keys = []
    return made


def withdraw_read(alice: Catalog) -> None:
    revoke(alice.writer, b"/media", [feed_pb2.READ], "bob@media.collective", now=SYSTEM.wall())
    maintenance.maintain(alice.writer, SYSTEM.wall())


@pytest.mark.parametrize("meanwhile", [False, True])
async def test_who_lost_read_cannot_open_a_later_snapshot(
    members: World, media: DataStore, maker: Maker, meanwhile: bool
) -> None:
    """Also when that happens while the snapshot is made: then it is made again, under the new key."""
    alice, bob = members.members["alice"].catalog, members.members["bob"].catalog

    def change() -> None:
        withdraw_read(alice)
        put(alice, b"/media/after")

    if meanwhile:
        maker.before_upload = change
        with pytest.raises(Conflict, match="new key"):
            await maker.tick(0)
        assert alice.database.row("SELECT count(*) FROM snapshots") == (0,)
    else:
        change()
    maker.keys.clear()
    await maker.tick(1000)
    members.flow()
    assert alice.database.row("SELECT count(*) FROM snapshots") == (1,)
    known = {key for (key,) in bob.database.rows("SELECT key FROM keys")}
    assert known
    _, encrypted_under = maker.keys
    assert encrypted_under not in known
    ((public, encrypted),) = alice.database.rows("SELECT public_version, sealed_version FROM snapshots")
    assert isinstance(public, bytes)
    assert isinstance(encrypted, bytes)
    assert alice.reader.is_public_snapshot_for(BOB, media.feed_id, public)
    assert not alice.reader.is_public_snapshot_for(BOB, media.feed_id, encrypted)
    assert not alice.reader.is_public_snapshot_for("carol.media.collective", media.feed_id, public)


async def test_a_snapshot_that_fails_delays_no_other(
    members: World, media: DataStore, maker: Maker, monkeypatch: pytest.MonkeyPatch
) -> None:
    music = datastores.create_datastore(members.members["alice"].catalog.writer, b"/music", 0, 0, {})
    tried: list[bytes] = []

    async def make(store_id: bytes) -> None:
        tried.append(store_id)
        if store_id == tried[0]:
            raise Conflict("no room")

    monkeypatch.setattr(maker, "_make", make)
    with pytest.raises(Conflict):
        await maker.tick(0)
    assert set(tried) == {media.feed_id, music.feed_id}
    await maker.tick(1)
    assert tried[2:] == [tried[1]], "only the one that failed pauses"
