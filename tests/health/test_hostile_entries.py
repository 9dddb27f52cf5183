"""Whatever a member's program signs, the other homes go on: they commit, list, and show what they showed before."""

import json
import os
import shutil
import tempfile
from collections.abc import Callable
from contextlib import suppress
from copy import deepcopy
from functools import partial
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any, cast

import pytest
from google.protobuf.message import Message
from hypothesis import given, seed
from hypothesis import strategies as st
from support.catalogs import FEDERATION, TestFederation, a_layout, operation_id, put, tree_of
from support.forgers import Forger
from support.laws import law
from support.memory import tmp_path as tmp_path
from support.odd_messages import BYTES, OddMessages
from support.reports import status_service

from collective.catalog import Catalog, datastores
from collective.catalog.entries.entry import key_name_of
from collective.catalog.feeds.store_keys import wrap_for
from collective.catalog.requests import versions
from collective.catalog.requests.removed import list_removed
from collective.catalog.snapshots.load import start_from
from collective.catalog.state.snapshot_blocks import PUBLIC_TABLES, TREE_TABLES, Table, keep_blocks
from collective.catalog.tree.operations import MAX_XATTR_BYTES, RENAME_EXCHANGE
from collective.cli.datastore import _as_dict, _one_line
from collective.core.errors import CollectiveError
from collective.core.layout import INLINE_LIMIT_BYTES
from collective.core.observe import SILENT
from collective.mount.kernel.handlers import Operations
from collective.mount.settings import MountSettings
from collective.transfer.api.control import ControlService
from collective.transfer.api.listing import file_info
from collective.transfer.replicas.placement import MemberChooser
from collective.wire import control_pb2, feed_pb2

KEY, STORE = bytes(range(32)), b"m" * 32  # of mallory's own DataStore, which all may read
VERSION = a_layout()  # in every snapshot
ENTRIES = 12
MEMORY = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None  # a third of the time: no example needs a disk


class Ground:
    """alice with files, bob who reads and hosts them, and mallory, who has a DataStore of her own; all at rest.

    `known` are ids that others use: of feeds, keys, grants.
    """

    def __init__(self, folder: Path) -> None:
        federation = TestFederation(folder)
        alice, bob = federation.add("alice"), federation.add("bob")
        forger = self._forger = Forger(federation)
        stores = [
            datastores.create_datastore(alice.writer, b"/media", 0, 0, {}),
            datastores.create_datastore(bob.writer, b"/photos", 0, 0, {}),
        ]
        grant = datastores.grant(alice.writer, b"/media", [feed_pb2.READ, feed_pb2.WRITE], "*@*.collective")
        self.known = [grant.id, *(id_ for store in stores for id_ in (store.feed_id, store.key_name))]
        put(alice, b"/media/films/one", b"first")
        put(bob, b"/photos/two", b"second")
        forger.define(feed_id=STORE, path=b"/mallory", key_name=key_name_of(KEY))
        for catalog in (alice, bob):
            wrapping_key = catalog.writer.own.wrapping_key.public_key().public_bytes_raw()
            forger.say(forger.operation(key_wrap=wrap_for(STORE, KEY, catalog.own_domain, wrapping_key)))
        start = feed_pb2.StorePublic(start=feed_pb2.StoreStart(member_feed_id=forger.member_feed))
        forger.sign(STORE, start.SerializeToString())
        forger.tell()
        federation.sync()
        federation.close()

    def copy(self, folder: Path) -> Forger:
        """mallory beside copies of the others."""
        at_rest = self._forger.federation
        federation = TestFederation(folder, clock=deepcopy(at_rest.clock), keys=at_rest.keys)
        federation.authority = at_rest.authority
        for name in ("alice", "bob"):
            ignored = shutil.ignore_patterns("place", "here")  # else the copy is noticed
            shutil.copytree(at_rest.folder(name), federation.folder(name), ignore=ignored)
            federation.catalogs[name] = federation.open(name)
        return self._forger.again(federation)


@pytest.fixture(scope="module")
def ground(tmp_path_factory: pytest.TempPathFactory) -> Ground:
    return Ground(tmp_path_factory.mktemp("ground"))


def service_of(catalog: Catalog) -> ControlService:
    nobody = cast(Any, None)
    return ControlService(catalog, nobody)


def told(catalog: Catalog) -> dict[str, object]:
    """What the commands `datastore list` and `status` print."""
    status = status_service(catalog).document([], {})
    json.dumps(status)
    service = service_of(catalog)
    listed = {}
    for store in catalog.reader.datastores():
        info = service.info(store)
        json.dumps(_as_dict(info))
        listed[_one_line(info)] = store.owner
    return {line: owner for line, owner in listed.items() if owner != f"mallory.{FEDERATION}"}


def shown(catalog: Catalog) -> dict[bytes, object]:
    """All names that are not mallory's."""
    return {path: node for path, node in tree_of(catalog).items() if b"mallory" not in path}


def look_into(catalog: Catalog) -> None:
    """All can be listed, and what is asked of a file, mallory's too, has an answer or an error that says why not."""
    files = cast(
        Any,
        SimpleNamespace(
            root_ino=catalog.reader.tree.root().ino,
            stored_bytes=lambda node: node.size_bytes,
            generations={},
            listings=None,
        ),
    )
    kernel = Operations(files, MountSettings(catalog.database.path), SILENT)
    for path in tree_of(catalog):
        node = catalog.reader.tree.resolve(path)
        file_info(catalog.reader, path, node)
        kernel._attributes(node)
        asked: list[Callable[[], object]] = [
            partial(catalog.reader.tree.xattrs, node.ino),
            partial(partial(versions.list_versions, catalog.writer), path),
            partial(catalog.reader.tree.content, node),
        ]
        for ask in asked:
            with suppress(CollectiveError):
                ask()


def find_members(catalog: Catalog) -> None:
    """Whatever the member records say of pledges and nodes, a new version is placed, its writer's home first."""
    choose = MemberChooser(catalog, cast(Any, SimpleNamespace(all=tuple)), catalog.own_domain)
    for store in catalog.reader.datastores():
        if store.owner == catalog.own_domain:
            assert choose(store, os.urandom(16), 1000, catalog.own_domain)[0] == catalog.own_domain


@seed(13)
@law(15, database=None)
@given(number=st.integers(0, 1 << 32))
def test_generated_entries_leave_everybody_at_work(ground: Ground, number: int) -> None:
    """Member entries, definitions, member records, store entries and snapshots, all validly signed."""
    odd = OddMessages(Random(number), ground.known)
    with tempfile.TemporaryDirectory(dir=MEMORY) as folder:
        forger = ground.copy(Path(folder))
        catalogs = forger.federation.catalogs
        before = {name: (shown(catalog), told(catalog)) for name, catalog in catalogs.items()}
        for _ in range(ENTRIES):
            say_something(forger, odd)
        for catalog in catalogs.values():
            assert forger.tell_all_the_same(catalog) == []
        for catalog in catalogs.values():
            start_from_something(catalog, odd)
        forger.federation.sync()
        for name, catalog in catalogs.items():
            assert shown(catalog) == before[name][0]
            assert told(catalog) == before[name][1]
            look_into(catalog)
            find_members(catalog)
        put(catalogs["alice"], b"/media/films/after", b"later")
        datastores.create_datastore(catalogs["bob"].writer, b"/music", 0, 0, {})
        datastores.grant(catalogs["alice"].writer, b"/media", [feed_pb2.DELETE], "bob@media.collective")
        forger.federation.sync()
        for catalog in catalogs.values():
            assert {b"/media/films/after", b"/music"} <= tree_of(catalog).keys()
        forger.federation.close()


DEFINITION = feed_pb2.DataStoreDefinition(
    feed_id=STORE, path=b"/mallory", strategy=feed_pb2.MEDIA, replicas=2, inode_prefix=77, key_name=key_name_of(KEY)
)


def say_something(forger: Forger, odd: OddMessages) -> None:
    """One entry of the member feed or of the DataStore's."""
    later = min(forger.lamport + odd.rng.randrange(1 << 61), (1 << 63) - 99)
    lamport = odd.rng.choice([0, 0, max(forger.lamport + 1, later)])
    wall = odd.rng.choice([0, 1_000, (1 << 64) - 1])
    match odd.rng.randrange(6):
        case 0:
            operations = [odd.make(feed_pb2.MemberOperation) for _ in range(3)]
            body = feed_pb2.MemberBody(operations=operations).SerializeToString()
        case 1:
            body = forger.body(datastore=odd.make(feed_pb2.DataStoreDefinition, DEFINITION))
        case 2:
            body = forger.body(card=odd.make(feed_pb2.Card))
        case 3:
            body = odd.rng.randbytes(40)
        case _:
            public = odd.make(feed_pb2.StorePublic)
            public.ClearField("epoch_start")
            public.layouts.append(odd.make(feed_pb2.Layout, a_layout()))
            create = feed_pb2.Create(parent=1, name=b"file", inode=odd.rng.randrange(2, 99), mode=0o100644)
            operation = feed_pb2.TreeOperation(id=operation_id("mallory"), create=odd.make(feed_pb2.Create, create))
            encrypted = odd.make(feed_pb2.StoreSealed)
            encrypted.operations.append(operation)
            plain = odd.rng.choice([encrypted.SerializeToString(), os.urandom(40)])
            forger.sign(
                STORE,
                public.SerializeToString(),
                encrypted=plain,
                store_key=KEY,
                lamport=lamport,
                wall_milliseconds=wall,
            )
            return
    forger.sign(forger.member_feed, body, lamport=lamport, wall_milliseconds=wall)


# rows of a snapshot as entries make them; what is not named is 1, empty, or the owner
ROWS: dict[str, list[dict[str, object]]] = {
    "epochs": [{"epoch_id": b"e" * 16}],
    "versions": [{"version_id": VERSION.version_id, "size_bytes": 9, "released": 0, "layout": VERSION}],
    "placements": [{"version_id": VERSION.version_id}],
    "store_numbers": [{"next_number": 70_000}],
    "inodes": [
        {"number": 1, "mode": 0o040755, "version_id": None, "content": None},
        {"number": 2, "mode": 0o100644, "version_id": None, "content": feed_pb2.Content(size_bytes=1, inline=b"x")},
    ],
    "links": [{"parent": 1, "name": b"file", "inode": 2}],
    "xattrs": [{"inode": 2, "name": b"user.x"}],
    "history": [{"inode": 2, "content": feed_pb2.Content(size_bytes=1, inline=b"y"), "version_id": None}],
    "gone": [{"inode": 3, "name": b"was"}],
    "number_leases": [{"first": 2, "count": 60_000}],
    "operations": [{"random": b"r" * 16}],
}


def start_from_something(catalog: Catalog, odd: OddMessages) -> bool:
    """A snapshot of mallory's DataStore in which any value may be odd; whether it was taken."""
    chance = odd.rng.choice([0.0, 0.01, 0.02, 0.1])
    base = feed_pb2.Position(epoch_number=1, epoch_id=b"e" * 16, seq=1 << 20, hash=b"h" * 32)
    for encrypted, tables in ((False, PUBLIC_TABLES), (True, TREE_TABLES)):
        head = feed_pb2.SnapshotHead(format=1, feed_id=STORE, base=base, sealed=encrypted)
        blocks = [
            feed_pb2.SnapshotBlock(head=odd.make(feed_pb2.SnapshotHead, head) if odd.rng.random() < chance else head)
        ]
        blocks += [odd_block(table, odd, chance) for table in tables if table.name in ROWS]
        keep_blocks(
            catalog.database, STORE, base.seq, (block.SerializeToString() for block in blocks), encrypted=encrypted
        )
    try:
        list(start_from(catalog.writer, STORE, f"mallory.{FEDERATION}", base.seq, with_encrypted=True))
    except CollectiveError:
        return False
    return True


def odd_block(table: Table, odd: OddMessages, chance: float) -> feed_pb2.SnapshotBlock:
    """The rows of one table."""
    rows = ROWS[table.name]
    block = feed_pb2.SnapshotBlock(table=table.name, row_count=len(rows))
    for name, kind in table.columns:
        column = block.columns.add(name=name)
        for index, row in enumerate(rows):
            value = row.get(name, 1 if kind == "i" else b"" if kind == "b" else f"mallory.{FEDERATION}")
            if isinstance(value, Message):
                value = (odd.make(type(value), value) if odd.rng.random() < chance else value).SerializeToString()
            if value is None:
                column.absent.append(index)
                value = 0 if kind == "i" else b""
            if odd.rng.random() < chance:
                value = odd.rng.choice([-1, 0, 2, 3, 1 << 40, (1 << 63) - 1] if kind == "i" else [*BYTES, *odd.known])
            if isinstance(value, int):
                column.integers.append(value)
            else:
                column.strings.append(value if isinstance(value, bytes) else str(value).encode())
    return block


def test_the_messages_are_odd(ground: Ground) -> None:
    """The generator reaches what the checks are for."""
    odd = OddMessages(Random(1), ground.known)
    definitions = [odd.make(feed_pb2.DataStoreDefinition, DEFINITION) for _ in range(600)]
    assert {b"/media/../x", b"/media", b"/"} <= {one.path for one in definitions}
    assert {one.feed_id for one in definitions} & set(ground.known)
    assert len({control_pb2.DataStoreInfo(strategy=one.strategy).strategy for one in definitions}) > 4


def test_a_device_that_there_is_not_hides_no_folder(ground: Ground, tmp_path: Path) -> None:
    """One in a folder would make it unreadable in every mount."""
    forger = ground.copy(tmp_path)
    create = feed_pb2.Create(parent=1, name=b"device", inode=9, mode=0o020644, rdev=1 << 63)
    encrypted = feed_pb2.StoreSealed(operations=[feed_pb2.TreeOperation(id=operation_id("mallory"), create=create)])
    forger.sign(STORE, b"", encrypted=encrypted.SerializeToString(), store_key=KEY)
    forger.tell()
    for catalog in forger.federation.catalogs.values():
        assert b"/mallory/device" in tree_of(catalog)
        look_into(catalog)
    forger.federation.close()


def test_sizes_whose_sum_overflows_stop_no_report(ground: Ground, tmp_path: Path) -> None:
    """SQLite's sum() fails beyond 63 bits."""
    forger = ground.copy(tmp_path)
    content = feed_pb2.Content(size_bytes=(1 << 62) - 1, version_id=VERSION.version_id)
    changes: list[dict[str, Any]] = [{"create": feed_pb2.Create(parent=1, name=b"folder", inode=2, mode=0o040755)}]
    for number in range(10, 20):
        create = feed_pb2.Create(
            parent=1 + number % 2, name=b"%d" % number, inode=number, mode=0o100644, content=content
        )
        changes.append({"create": create})
    changes += [{"unlink": feed_pb2.Unlink(parent=2, name=b"%d" % number)} for number in range(11, 20, 2)]
    changes.append({"unlink": feed_pb2.Unlink(parent=1, name=b"folder")})
    operations = [feed_pb2.TreeOperation(id=operation_id("mallory"), **change) for change in changes]
    public, encrypted = feed_pb2.StorePublic(layouts=[VERSION]), feed_pb2.StoreSealed(operations=operations)
    forger.sign(STORE, public.SerializeToString(), encrypted=encrypted.SerializeToString(), store_key=KEY)
    bob = forger.federation.catalogs["bob"]
    before = told(bob)
    forger.tell()
    assert told(bob) == before
    assert [item.path for item in list_removed(bob.writer, b"/", "")] == [b"/mallory/folder"]
    look_into(bob)
    forger.federation.close()


def test_changes_that_would_break_the_tree_are_skipped(ground: Ground, tmp_path: Path) -> None:
    """An owner commits its own changes unchecked, so every follower applies the rules again."""
    forger, folder, file = ground.copy(tmp_path), 0o040755, 0o100644
    made = [(1, b"outer", folder), (2, b"inner", folder), (1, b"one", file), (1, b"two", file)]
    creates = [
        {"create": feed_pb2.Create(parent=parent, name=name, inode=number, mode=mode)}
        for number, (parent, name, mode) in enumerate(made, 2)
    ]
    rename, inline = partial(feed_pb2.Rename, to_parent=1), bytes(INLINE_LIMIT_BYTES + 1)
    huge = feed_pb2.Content(size_bytes=1 << 62, version_id=VERSION.version_id)
    skipped: list[dict[str, Any]] = [
        {"rename": rename(inode=3, from_parent=2, from_name=b"inner", to_name=b"outer", flags=RENAME_EXCHANGE)},
        {"rename": rename(inode=4, from_parent=1, from_name=b"one", to_name=b"two")},
        {"unlink": feed_pb2.Unlink(parent=1, name=b"one", inode=5)},
        {"set_xattr": feed_pb2.SetXattr(inode=4, name=b"user.a", value=bytes(MAX_XATTR_BYTES + 1))},
        {"set_content": feed_pb2.SetContent(inode=4, content=feed_pb2.Content(size_bytes=len(inline), inline=inline))},
        {"set_content": feed_pb2.SetContent(inode=4, content=huge)},
        {"forget": feed_pb2.Forget(inodes=[4])},
    ]
    bob, trees = forger.federation.catalogs["bob"], []
    for changes in (creates, skipped):
        operations = [feed_pb2.TreeOperation(id=operation_id("mallory"), **change) for change in changes]
        forger.sign(
            STORE, b"", encrypted=feed_pb2.StoreSealed(operations=operations).SerializeToString(), store_key=KEY
        )
        forger.tell(bob)
        trees.append(tree_of(bob))
    assert b"/mallory/outer/inner" in trees[0]
    assert trees[1] == trees[0]
    assert bob.database.value("SELECT count(*) FROM refused_operations") == len(skipped)
    forger.federation.close()
