"""Snapshots: starting from one is as good as every entry, dropping entries changes nothing that is seen."""

import random
import tempfile
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.catalogs import TestFederation, a_layout, commit_path, operation_id, put, state_of, tree_of
from support.laws import law

from collective.catalog import Catalog, Gap, datastores, maintenance
from collective.catalog.snapshots.create import due_for_snapshot, fold, point_to
from collective.catalog.snapshots.load import open_base, start_from
from collective.catalog.snapshots.truncate import drop_entries
from collective.catalog.state import snapshot_blocks
from collective.catalog.state.snapshot_blocks import keep_blocks, parse_block, stored_blocks
from collective.catalog.state.stores import apply_store_public
from collective.catalog.tree.operations import MAX_XATTR_BYTES
from collective.core.errors import CollectiveError, Conflict, Corrupt, Full, Misconfigured, NotFound
from collective.wire import control_pb2, feed_pb2


def change(catalog: Catalog, rng: random.Random) -> None:
    """One change with everything that a snapshot carries: folders, links that go, earlier contents, layouts."""
    name = b"/media/%d/%d" % (rng.randrange(3), rng.randrange(4))
    try:
        match rng.randrange(4):
            case 0 | 1:
                put(catalog, name, rng.randbytes(rng.randrange(100)))
            case 2:
                commit_path(catalog, operation_id(), control_pb2.RemovePath(path=name), "test")
            case 3:
                layout = a_layout(version_id=rng.randbytes(16), members=["alice.media.collective"])
                catalog.writer.append_store(
                    catalog.reader.datastores()[0].feed_id, feed_pb2.StorePublic(layouts=[layout])
                )
    except NotFound, Conflict:
        return


def point(alice: Catalog, store: bytes) -> int:
    """Fold the store as it is and point to it; the base's seq. The versions' bytes play no part here."""
    base = fold(alice.writer, store)
    layouts = [a_layout(members=[alice.own_domain]) for _ in range(2)]
    point_to(alice.writer, store, base, *layouts)
    return base.seq


def newest_snapshots(catalog: Catalog) -> list[tuple[object, ...]]:
    """(base seq, seq of the entry that points to it) of the only DataStore, the newest first."""
    return catalog.database.rows("SELECT base_seq, seq FROM snapshots ORDER BY base_seq DESC")


def copy_blocks(source: Catalog, target: Catalog, store: bytes, base: int, *, encrypted: bool) -> None:
    with source.database.change() as connection:
        blocks = list(stored_blocks(connection, store, base, encrypted=encrypted))
    keep_blocks(target.database, store, base, blocks, encrypted=encrypted)


def start(alice: Catalog, target: Catalog, store: bytes, base: int, *, with_encrypted: bool = True) -> None:
    for encrypted in (False, True)[: 1 + with_encrypted]:
        copy_blocks(alice, target, store, base, encrypted=encrypted)
    for _ in start_from(target.writer, store, "alice.media.collective", base, with_encrypted=with_encrypted):
        continue


def pull_all(federation: TestFederation, source: Catalog, target: Catalog) -> None:
    while federation.pull(source, target) or maintenance.maintain(target.writer, federation.clock.wall()):
        continue


@law(10)
@given(seed=st.integers(0, 2**32))
def test_started_from_a_snapshot_equals_every_entry(seed: int) -> None:
    """bob read every entry, carol started from the snapshot: the same in every table; so is who dropped entries."""
    rng = random.Random(seed)
    with tempfile.TemporaryDirectory() as folder:
        federation = TestFederation(Path(folder))
        alice, bob, carol = (federation.add(name) for name in ("alice", "bob", "carol"))
        datastores.create_datastore(alice.writer, b"/media", 0, 0, {})
        datastores.grant(alice.writer, b"/media", [feed_pb2.READ], "*@*.collective")
        store = alice.reader.datastores()[0].feed_id
        federation.exchange("alice", "bob", "carol")
        put(alice, b"/media/first")
        for _ in range(rng.randint(1, 15)):
            change(alice, rng)
        base = point(alice, store)
        for _ in range(rng.randint(0, 8)):
            change(alice, rng)
        pull_all(federation, alice, bob)
        start(alice, carol, store, base)
        pull_all(federation, alice, carol)
        for name, rows in state_of(bob).items():
            if name in ("datastores", "wraps", "holdings", "stated_copies", "missing_copies", "placed_totals"):
                continue  # of member feeds
            expected = [row for row in rows if store in row]
            assert [row for row in state_of(carol)[name] if store in row] == expected, name
        assert tree_of(carol) == tree_of(bob) == tree_of(alice)
        before = state_of(alice)
        drop_entries(alice.writer, store, base)
        while maintenance.sweep(alice.writer):
            continue
        assert alice.database.rows(
            "SELECT min(e.seq) FROM entries e JOIN feeds f ON f.id = e.feed WHERE f.feed_id = ?", store
        ) == [(base + 1,)]
        assert state_of(alice) == before
        federation.close()


@pytest.fixture
def folded(federation: TestFederation) -> tuple[TestFederation, bytes, int]:
    """alice with entries before and after a snapshot's base; bob and carol have none of them."""
    federation.add("bob")
    federation.add("carol")
    alice = federation.catalogs["alice"]
    datastores.create_datastore(alice.writer, b"/media", 0, 0, {})
    datastores.grant(alice.writer, b"/media", [feed_pb2.READ], "*@*.collective")
    store = alice.reader.datastores()[0].feed_id
    federation.exchange("alice", "bob", "carol")
    for number in range(5):
        put(alice, b"/media/folder/%d" % number)
    base = point(alice, store)
    put(alice, b"/media/after")
    return federation, store, base


def test_due_after_so_many_entries(folded: tuple[TestFederation, bytes, int]) -> None:
    """A snapshot is due when its setting's count of entries came after the last base."""
    federation, store, base = folded
    alice = federation.catalogs["alice"]
    ahead = alice.reader.heads()[store].seq - base
    assert due_for_snapshot(alice.writer, ahead) == [store]
    assert due_for_snapshot(alice.writer, ahead + 1) == []
    assert newest_snapshots(alice) == [(base, base + 1)]


def test_the_newest_two_stay(folded: tuple[TestFederation, bytes, int]) -> None:
    """A third snapshot releases the versions of the first, in the entry that points to it."""
    federation, store, base = folded
    alice = federation.catalogs["alice"]
    first = [version for (version,) in alice.database.rows("SELECT version_id FROM versions")]
    bases = [base]
    for number in range(2):
        put(alice, b"/media/more-%d" % number)
        bases.append(point(alice, store))
    assert [told for told, _ in newest_snapshots(alice)] == bases[:0:-1]
    released = [version for (version,) in alice.database.rows("SELECT version_id FROM versions WHERE released")]
    assert sorted(released) == sorted(first)


def test_dropped_entries_are_not_served(folded: tuple[TestFederation, bytes, int]) -> None:
    """Who is behind the base gets nothing but the word to start from the snapshot; who is past it follows on."""
    federation, store, base = folded
    alice, bob = federation.catalogs["alice"], federation.catalogs["bob"]
    old = alice.writer.entries_beyond(store, bob.reader.heads()[store])
    start(alice, bob, store, base)
    drop_entries(alice.writer, store, base)
    assert alice.writer.entries_beyond(store, federation.catalogs["carol"].reader.heads()[store]) == []
    assert alice.writer.entries_beyond(store, None) == []
    for raw in old:
        assert alice.receiver.receive(raw) is False, "an entry that was folded away is known, not foreign"
    pull_all(federation, alice, bob)
    assert tree_of(bob) == tree_of(alice)
    assert alice.writer.unverified_feeds() == {}


def test_unapplying_after_dropping_rebuilds_from_the_snapshot(folded: tuple[TestFederation, bytes, int]) -> None:
    """bob started from the snapshot; alice wakes up on an older database: his later entries are taken back."""
    federation, store, base = folded
    bob = federation.catalogs["bob"]
    old = federation.saved_database("alice")
    alice = federation.catalogs["alice"]
    start(alice, bob, store, base)
    put(alice, b"/media/lost-and-found")
    federation.exchange("alice", "bob")
    alice = federation.restart("alice", old, "bob", "carol")
    maintenance.maintain(alice.writer, federation.clock.wall())
    put(alice, b"/media/meanwhile")
    federation.exchange("alice", "bob")
    assert tree_of(bob) == tree_of(alice)
    assert {b"/media/meanwhile", b"/media/lost-and-found"} <= set(tree_of(bob))
    for name in ("inodes", "links", "operations", "versions", "epochs"):
        assert state_of(bob)[name] == state_of(alice)[name], name


def test_an_epoch_based_before_the_snapshot_is_refused(folded: tuple[TestFederation, bytes, int]) -> None:
    """What a snapshot stands for cannot be taken apart: the feed is taken no further, and what is here stays."""
    federation, store, base = folded
    bob = federation.catalogs["bob"]
    alice = federation.catalogs["alice"]
    with alice.database.change() as connection:
        (first,) = [
            raw
            for (raw,) in connection.execute(
                "SELECT entry FROM entries e JOIN feeds f ON f.id = e.feed WHERE f.feed_id = ? AND e.seq = 2", (store,)
            )
        ]
    start(alice, bob, store, base)
    pull_all(federation, alice, bob)
    before = tree_of(bob)
    from collective.catalog import position_in
    from collective.catalog.entries.entry import build_entry

    position = position_in(first)
    lost = build_entry(
        alice.writer.own.signing_key,
        feed_pb2.Position(epoch_number=5, epoch_id=b"e" * 16, seq=position.seq, hash=position.hash),
        feed_id=store,
        lamport=10_000,
        wall_milliseconds=0,
        public_part=feed_pb2.StorePublic(epoch_start=feed_pb2.EpochStart(base=position)).SerializeToString(),
    )
    with pytest.raises(Conflict, match="snapshot"):
        bob.receiver.receive(lost.raw)
    assert tree_of(bob) == before


def test_a_host_starts_without_the_tree(folded: tuple[TestFederation, bytes, int]) -> None:
    """Public part alone: layouts are there, entries follow, the tree comes when its blocks do."""
    federation, store, base = folded
    alice, bob = federation.catalogs["alice"], federation.catalogs["bob"]
    start(alice, bob, store, base, with_encrypted=False)
    pull_all(federation, alice, bob)
    assert bob.reader.heads()[store] == alice.reader.heads()[store]
    assert state_of(bob)["versions"] == state_of(alice)["versions"]
    assert state_of(bob)["inodes"] == []
    copy_blocks(alice, bob, store, base, encrypted=True)
    for _ in open_base(bob.writer, store):
        continue
    while maintenance.maintain(bob.writer, federation.clock.wall()):
        continue
    assert tree_of(bob) == tree_of(alice)


@pytest.mark.parametrize("encrypted", [False, True])
def test_broken_snapshots_change_nothing(folded: tuple[TestFederation, bytes, int], encrypted: bool) -> None:
    """Blocks cut, of another feed, of unknown tables or with names that lead nowhere: refused, in one transaction."""
    federation, store, base = folded
    alice, bob = federation.catalogs["alice"], federation.catalogs["bob"]
    with alice.database.change() as connection:
        good = list(stored_blocks(connection, store, base, encrypted=encrypted))
    other = feed_pb2.SnapshotBlock.FromString(good[0])
    other.head.feed_id = b"o" * 32
    unknown = feed_pb2.SnapshotBlock(table="keys", row_count=0)
    renamed, beyond = parse_block(good[-1]), parse_block(good[-1])
    renamed.columns[0].name = "other"
    beyond.columns[0].absent.append(beyond.row_count)
    later = feed_pb2.SnapshotBlock.FromString(good[0])
    later.head.format = 2
    short = parse_block(good[-1])
    short.row_count += 1
    bad = [
        [other.SerializeToString(), *good[1:]],
        [later.SerializeToString(), *good[1:]],
        [*good, unknown.SerializeToString()],
        [*good[:-1], short.SerializeToString()],
        [*good, good[-1]],
        [good[0], good[1][:-3]],
        [*good[:-1], renamed.SerializeToString()],
        [*good[:-1], beyond.SerializeToString()],
    ]
    for wrong in (
        feed_pb2.SnapshotHead(base=feed_pb2.Position(seq=base + 1)),
        feed_pb2.SnapshotHead(base=feed_pb2.Position(hash=b"short")),
        feed_pb2.SnapshotHead(base=feed_pb2.Position(epoch_number=1 << 48)),
        feed_pb2.SnapshotHead(base_lamport=1 << 63),
    ):
        first = parse_block(good[0])
        first.head.MergeFrom(wrong)
        bad.append([first.SerializeToString(), *good[1:]])
    if encrypted:
        bad.append([block for block in good if parse_block(block).table not in ("inodes", "links")])
    before = state_of(bob)
    for blocks in bad:
        copy_blocks(alice, bob, store, base, encrypted=not encrypted)
        keep_blocks(bob.database, store, base, blocks, encrypted=encrypted)
        with pytest.raises((Corrupt, Misconfigured)):
            list(start_from(bob.writer, store, "alice.media.collective", base, with_encrypted=True))
        while maintenance.sweep(bob.writer):
            continue
        assert state_of(bob) == before


@pytest.mark.parametrize(
    ("table", "column", "value"),
    [
        ("links", "name", b"../../escaped"),
        ("links", "name", b".."),
        ("links", "inode", 999_999),
        ("links", "parent", 999_999),
        ("inodes", "mode", 0o777),
        ("inodes", "uid", -1),
        ("inodes", "content", b"\xff\xff"),
        ("store_numbers", "next_number", (1 << 63) - 1),
    ],
)
def test_rows_that_no_entry_can_make_are_refused(
    folded: tuple[TestFederation, bytes, int], table: str, column: str, value: int | bytes
) -> None:
    """As strictly as the entries that they stand for: `get` of a folder writes nowhere else."""
    federation, store, base = folded
    alice, bob = federation.catalogs["alice"], federation.catalogs["bob"]
    before = state_of(bob)
    for encrypted in (False, True):
        with alice.database.change() as connection:
            blocks = [
                feed_pb2.SnapshotBlock.FromString(one)
                for one in stored_blocks(connection, store, base, encrypted=encrypted)
            ]
        for block in blocks:
            for one in block.columns:
                if (block.table, one.name) == (table, column):
                    (one.integers if isinstance(value, int) else one.strings)[0] = value  # type: ignore[call-overload]
                    one.absent[:] = [index for index in one.absent if index]
        keep_blocks(bob.database, store, base, (block.SerializeToString() for block in blocks), encrypted=encrypted)
    with pytest.raises(Corrupt):
        list(start_from(bob.writer, store, "alice.media.collective", base, with_encrypted=True))
    while maintenance.sweep(bob.writer):
        continue
    assert state_of(bob) == before


def test_placements_of_versions_to_come_do_not_stop_the_feed(folded: tuple[TestFederation, bytes, int]) -> None:
    """A snapshot of a hostile owner has some; the entry that brings the version is applied as any other."""
    federation, store, base = folded
    alice, bob = federation.catalogs["alice"], federation.catalogs["bob"]
    placed = feed_pb2.SnapshotBlock(table="placements", row_count=1)
    placed.columns.add(name="version_id", strings=[b"v" * 16])
    placed.columns.add(name="domain", strings=[b"bob.media.collective"])
    placed.columns.add(name="rank", integers=[0])
    with alice.database.change() as connection:
        blocks = [*stored_blocks(connection, store, base, encrypted=False), placed.SerializeToString()]
    keep_blocks(bob.database, store, base, blocks, encrypted=False)
    list(start_from(bob.writer, store, "alice.media.collective", base, with_encrypted=False))
    layout = feed_pb2.Layout(
        version_id=b"v" * 16,
        size_bytes=1,
        chunk_size_bytes=8 << 20,
        coding=feed_pb2.Coding(k=1, m=0),
        pages=[b"p" * 32],
    )
    layout.members.append("bob.media.collective")
    with bob.database.change():
        apply_store_public(bob.database, store, feed_pb2.StorePublic(layouts=[layout]), base + 1)
    assert bob.reader.placed_members(store, b"v" * 16) == ["bob.media.collective"]


def test_a_snapshot_does_not_take_back_what_is_here(folded: tuple[TestFederation, bytes, int]) -> None:
    """Who is past the base keeps following entries."""
    federation, store, base = folded
    bob = federation.catalogs["bob"]
    federation.exchange("alice", "bob")
    copy_blocks(federation.catalogs["alice"], bob, store, base, encrypted=False)
    with pytest.raises(CollectiveError, match="past"):
        list(start_from(bob.writer, store, "alice.media.collective", base, with_encrypted=False))
    with pytest.raises(Gap):
        federation.catalogs["carol"].receiver.receive(bob.writer.entries_after(store, base)[0])


def test_large_rows_make_no_block_that_is_too_large_to_load(folded: tuple[TestFederation, bytes, int]) -> None:
    """Who may write could else keep every new reader out, once the entries are dropped."""
    federation, store, _ = folded
    alice, bob = federation.catalogs["alice"], federation.catalogs["bob"]
    for number in range(130):
        xattr = feed_pb2.SetXattr(inode=1, name=b"user.%d" % number, value=bytes(MAX_XATTR_BYTES))
        alice.writer.append_store(store, operations=[feed_pb2.TreeOperation(id=operation_id(), set_xattr=xattr)])
    start(alice, bob, store, point(alice, store))
    assert bob.database.value("SELECT count(*) FROM xattrs") == 130


def test_no_entries_are_dropped_for_a_snapshot_that_was_stored_in_part(
    folded: tuple[TestFederation, bytes, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a crash or a full disk; a rollback would build another tree from it than other homes have."""
    federation, store, base = folded
    alice, bob = federation.catalogs["alice"], federation.catalogs["bob"]
    pull_all(federation, alice, bob)
    copy_blocks(alice, bob, store, base, encrypted=False)

    def breaking_off() -> Iterator[bytes]:
        yield from list(snapshot_blocks.blocks_here(alice.database, store, base, encrypted=True))[:3]
        raise Full("the disk is full")

    monkeypatch.setattr(snapshot_blocks, "BLOCKS_PER_CHANGE", 1)
    with pytest.raises(Full):
        keep_blocks(bob.database, store, base, breaking_off(), encrypted=True)
    with pytest.raises(NotFound):
        drop_entries(bob.writer, store, base)


def test_no_epoch_opens_before_the_tree_is_back(folded: tuple[TestFederation, bytes, int]) -> None:
    """After a lost database the public part may come first; changes would be judged by an empty tree."""
    federation, store, base = folded
    federation.sync()
    bob, carol = federation.catalogs["bob"], federation.catalogs["carol"]
    for follower in (bob, carol):
        for encrypted in (False, True):
            copy_blocks(federation.catalogs["alice"], follower, store, base, encrypted=encrypted)
        drop_entries(follower.writer, store, base)
    alice = federation.restart("alice", {})
    federation.pull(bob, alice)
    start(bob, alice, store, base, with_encrypted=False)
    federation.exchange("alice", "bob", "carol")
    assert alice.writer.is_unverified(store)
    copy_blocks(bob, alice, store, base, encrypted=True)
    list(open_base(alice.writer, store))
    federation.exchange("alice", "bob", "carol")
    assert not alice.writer.unverified_feeds()
    assert tree_of(alice) == tree_of(bob)


def test_blocks_of_superseded_snapshots_do_not_pile_up(folded: tuple[TestFederation, bytes, int]) -> None:
    """No entries are dropped while a follower is away, and no snapshot is finished while the node is full."""
    federation, store, base = folded
    alice, bases = federation.catalogs["alice"], []
    drop_entries(alice.writer, store, base)
    for number in range(7):
        put(alice, b"/media/more-%d" % number)
        bases.append(point(alice, store) if number < 4 else fold(alice.writer, store).seq)
    assert set(alice.database.column("SELECT base_seq FROM snapshot_blocks")) == {base, *bases[2:4], bases[-1]}


def test_large_blocks_are_not_gathered_in_memory() -> None:
    """Blocks of small files have megabytes each."""
    database = Mock()
    snapshot_blocks.keep_blocks(database, b"store", 1, [b"head", *[bytes(3 << 20)] * 5], encrypted=True)
    assert [[row[3] for row in call.args[1]] for call in database.execute_many.call_args_list] == [
        [1, 2],
        [3, 4],
        [5, 0],
    ]


@pytest.mark.parametrize(("parent", "inode"), [("folder", "folder"), ("folder", "root"), ("root", "folder")])
def test_a_folder_with_a_second_name_is_refused(
    folded: tuple[TestFederation, bytes, int], parent: str, inode: str
) -> None:
    """A library scan would never end in a folder that contains itself."""
    federation, store, _ = folded
    alice, bob = federation.catalogs["alice"], federation.catalogs["bob"]
    numbers = {"root": 1, "folder": alice.database.value("SELECT inode FROM links WHERE name = ?", b"folder")}
    row = alice.reader.store(store).store_number, numbers[parent], b"again", numbers[inode]
    alice.database.execute("INSERT INTO links VALUES (?, ?, ?, ?)", *row)
    with pytest.raises(Corrupt, match="two names"):
        start(alice, bob, store, point(alice, store))
