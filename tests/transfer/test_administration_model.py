"""Random administration of three or four homes; afterwards the disks have what the guides promise, and no more.

Each seed leaves out some kinds of action (swarm testing), so that the others meet more often.
"""

import os
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from random import Random
from typing import Any

import pytest
from blake3 import blake3
from simulation.chance import seeded
from simulation.loop import VirtualLoop
from support.catalogs import FEDERATION, a_layout, check_copies, operation_id, plan_path
from support.memory import tmp_path as tmp_path
from support.seeds import seeds
from transfer.stepped_homes import ROOM_BYTES, Home, Homes

from collective.catalog import DataStore, Node, datastores, rights
from collective.catalog.adopted_datastores import adopt_datastore
from collective.catalog.commit import inode_numbers
from collective.catalog.commit.batch import commit_operations
from collective.catalog.commit.outbox import keep_pages
from collective.catalog.deleted_datastores import bring_datastore_back, delete_datastore
from collective.catalog.purge import purge
from collective.catalog.queries.space_used import count_used
from collective.catalog.retention.running_time import DAY_SECONDS
from collective.chunks import compute_layout_hash, encrypt_key_page, page_name
from collective.core.errors import CollectiveError, NotFound
from collective.core.layout import ChunkReference, encode_page, encrypted_size
from collective.health.history import HealthHistory
from collective.health.space import files_without_lists
from collective.health.store_safety import assess, copies_under_way
from collective.transfer.api.pins import PinService
from collective.transfer.api.trash import TrashService
from collective.transfer.writes.folder_to_datastore import _Splitting
from collective.wire import control_pb2, feed_pb2, submit_pb2

CHUNK_BYTES = 5000
STEPS = 70
RIGHTS = [feed_pb2.READ, feed_pb2.WRITE, feed_pb2.DELETE]
CALLER: Any = None


class Administration:
    """One seed. Each `act_` method takes the home that acts, and a DataStore."""

    def __init__(self, folder: Path, seed: int) -> None:
        self.random = Random(seed)
        self.homes = Homes(folder, ["alice", "bob", "carol", "dave"][: self.random.choice([3, 4, 4])])
        self.chunks: dict[bytes, set[bytes]] = {}  # by page
        self.lost: set[bytes] = set()  # chunks that only a removed member had

    async def run(self) -> None:
        homes, random = self.homes, self.random
        for home in homes.running()[:2]:
            path = b"/" + home.name.encode()
            datastores.create_datastore(home.catalog.writer, path, feed_pb2.MEDIA, random.randint(1, 3), {})
            for other in homes.running():
                datastores.grant(home.catalog.writer, path, RIGHTS, f"{other.name}@{FEDERATION}")
        acts = [name for name in dir(self) if name.startswith("act_") and random.random() < 0.6]
        for name in random.choices([*acts, *["act_put"] * 4, "act_pin", "act_wait", "act_wait"], k=STEPS):
            homes.sync()
            home = random.choice(homes.running())
            stores = home.catalog.reader.datastores()
            (store,) = random.choices(stores, [1 if one.is_deleted or one.is_orphaned else 3 for one in stores])
            with suppress(CollectiveError):
                print(name, home.name, store.path, await getattr(self, name)(home, store))
        await self.settle()
        for home in homes.running():
            for pin in await self.pins(home):
                if pin in await self.pins(home):
                    await self.pins(home, path=pin.path, owner=pin.owner, undo=True)
            assert not await self.pins(home), "a pin stays"
            for removed in home.catalog.reader.removed_members():
                list(purge(home.catalog.writer, removed, homes.present))
        await self.settle()

    async def settle(self) -> None:
        homes = self.homes
        for home in homes.members.values():
            if home.domain not in homes.present:
                self.start(home)
        for days in (1, 1, 1, 31, 1, 1, 8, 8):
            await homes.run(days * DAY_SECONDS)
            for home in homes.running():
                await self.give_up_lost_files(home)
        before = homes.calls, [home.catalog.reader.heads() for home in homes.running()]
        await homes.run(DAY_SECONDS)
        print([home.sender.reasons for home in homes.running()])
        is_idle = before == (homes.calls, [home.catalog.reader.heads() for home in homes.running()])
        for home in homes.running():
            check_copies(home.catalog)
            for store in home.catalog.reader.own_datastores():
                self.check_store(home, store)
        for home in homes.running():
            await self.check_disk(home)
        assert is_idle or self.lost or not all(home.pledge_bytes for home in homes.running()), "not idle"

    async def give_up_lost_files(self, home: Home) -> None:
        """As `status` advises."""
        for store, path in files_without_lists(home.catalog.reader, home.deletion.lost_lists):
            with suppress(NotFound):
                self.commit(home, store, control_pb2.RemovePath(path=path))
            request = control_pb2.EmptyTrashRequest(path=b"/", with_versions=True)
            await TrashService(home.catalog, home.deletion).empty(CALLER, request)

    # ------------------------------------------------------------ files

    def path(self, store: DataStore, *names: bytes) -> bytes:
        return b"/".join([store.path + self.random.choice([b"", b"/a", b"/b", b"/a/c"]), *names])

    def name(self) -> bytes:
        return b"f%d" % self.random.randrange(4)

    def existing(self, home: Home, store: DataStore) -> bytes:
        return self.random.choice([path for path, _ in below(home, store.path, store.owner)])

    def commit(self, home: Home, store: DataStore, request: Any) -> object:
        writer, request.owner = home.catalog.writer, store.owner
        if not inode_numbers.stock_count(writer, store.feed_id):
            numbers = inode_numbers.lease_numbers(self.owner(store), store.feed_id, home.domain, 1)
            inode_numbers.add_numbers(writer, store.feed_id, numbers)
        plan = plan_path(writer, operation_id(home.domain), request, f"client@{home.domain}")
        return self.submit(home, plan.store, plan.changes)

    def submit(self, home: Home, store: DataStore, changes: Any) -> object:
        keep_pages(home.catalog.writer, changes)
        outcomes, _ = commit_operations(
            self.owner(store),
            store.feed_id,
            changes,
            actor_domain=home.domain,
            now=self.homes.clock.wall(),
            compare_and_set=True,
            choose_members=self.homes.reach(store.owner).choose,
        )
        return {one.reason for one in outcomes}

    def owner(self, store: DataStore) -> Any:
        return self.homes.reach(store.owner).catalog.writer

    async def act_put(self, home: Home, store: DataStore) -> object:
        path, reader = self.path(store, self.name()), home.catalog.reader
        store, standing = reader.tree.datastore_at(path, store.owner)[0], reader.tree.find(path, store.owner)
        ids = [blake3(store.feed_id + b"%d" % self.random.randrange(30)).digest() for _ in range(2)]
        page = encode_page([ChunkReference(id_, CHUNK_BYTES) for id_ in ids])
        keys = encrypt_key_page(reader.current_key(store), [os.urandom(32) for _ in ids])
        names = {"pages": [page_name(page)], "key_pages": [page_name(keys)]}
        layout = a_layout(2 * CHUNK_BYTES, chunk_size_bytes=CHUNK_BYTES, coding=feed_pb2.Coding(k=1), **names)
        layout.layout_hash = compute_layout_hash(layout)
        put = control_pb2.PutFile(path=path, layout=layout, pages=[page], key_pages=[keys], make_parents=True)
        put.content.size_bytes, put.content.version_id = layout.size_bytes, layout.version_id
        put.content.key_name, put.content.key_pages[:] = store.key_name, layout.key_pages
        if standing:
            put.expected_inode, put.expected_version_id = standing.number, standing.version_id or b""
        self.chunks[page_name(page)] = {*ids}
        home.disk.chunks.update(dict.fromkeys(ids, encrypted_size(CHUNK_BYTES)))
        return path, layout.version_id.hex()[:4], self.commit(home, store, put)

    async def act_remove(self, home: Home, store: DataStore) -> object:
        path = self.existing(home, store)
        return path, self.commit(home, store, control_pb2.RemovePath(path=path, recursive=True))

    async def act_move(self, home: Home, store: DataStore) -> object:
        paths = {"source": self.existing(home, store), "destination": self.path(store, self.name())}
        return paths, self.commit(home, store, control_pb2.MovePath(**paths))

    async def act_copy(self, home: Home, store: DataStore) -> object:
        paths = {"source": self.existing(home, store), "destination": self.path(store, self.name())}
        return paths, self.commit(home, store, control_pb2.CopyPath(**paths, recursive=True))

    async def act_link(self, home: Home, store: DataStore) -> object:
        file, folder = map(home.catalog.reader.tree.resolve, (self.existing(home, store), self.path(store)))
        link = feed_pb2.Link(inode=file.number, parent=folder.number, name=self.name())
        operation = feed_pb2.TreeOperation(id=operation_id(home.domain), link=link)
        return self.submit(home, store, [submit_pb2.StagedOperation(operation=operation)])

    async def act_restore(self, home: Home, store: DataStore) -> object:
        return self.commit(home, store, control_pb2.RestoreRemoved(path=self.path(store)))

    async def act_empty_trash(self, home: Home, store: DataStore) -> None:
        request = control_pb2.EmptyTrashRequest(path=b"/", with_versions=self.random.random() < 0.5)
        await TrashService(home.catalog, home.deletion).empty(CALLER, request)

    # ------------------------------------------------------------ pins and settings

    async def pins(self, home: Home, **request: Any) -> list[control_pb2.PinnedPath]:
        return [*(await PinService(home.catalog, home.kept).pin(CALLER, control_pb2.PinRequest(**request))).pins]

    async def act_pin(self, home: Home, store: DataStore) -> object:
        return [one.path for one in await self.pins(home, path=self.existing(home, store), owner=store.owner)]

    async def act_unpin(self, home: Home, store: DataStore) -> None:
        for one in (await self.pins(home))[:1]:
            await self.pins(home, path=one.path, owner=one.owner, undo=True)

    async def act_replicas(self, home: Home, store: DataStore) -> object:
        return datastores.create_datastore(self.owner(store), store.path, 0, self.random.randint(1, 4), {}).replicas

    async def act_limits(self, home: Home, store: DataStore) -> None:
        request, choice = control_pb2.CreateDataStoreRequest(path=store.path), self.random.choice
        request.limits.keep_seconds, request.limits.keep_versions = choice([0, 3]) * DAY_SECONDS, choice([0, 1])
        request.limits.quota_bytes = choice([0, 12 * CHUNK_BYTES])
        request.limits.member_quotas[home.domain] = choice([0, 4 * CHUNK_BYTES])
        datastores.configure_datastore(self.owner(store), request)

    async def act_grant(self, home: Home, store: DataStore) -> None:
        datastores.grant(self.owner(store), store.path, RIGHTS, f"{home.name}@{FEDERATION}")

    async def act_revoke(self, home: Home, store: DataStore) -> None:
        rights.revoke(self.owner(store), store.path, [], f"{home.name}@{FEDERATION}", now=self.homes.clock.wall())

    async def act_split(self, home: Home, store: DataStore) -> object:
        request = control_pb2.CreateDataStoreRequest(path=self.path(store))
        return _Splitting(self.owner(store), request, f"coord@{store.owner}", self.homes.clock.wall()).run().path

    async def act_rename(self, home: Home, store: DataStore) -> object:
        return datastores.rename_datastore(self.owner(store), store.path, b"/r%d" % self.random.randrange(99)).path

    async def act_delete(self, home: Home, store: DataStore) -> object:
        if store.is_deleted:
            return bring_datastore_back(self.owner(store), store.path_before).path
        home = self.homes.reach(store.owner)
        for name, _ in home.catalog.reader.tree.list(home.catalog.reader.tree.resolve(store.path).ino):
            self.commit(home, store, control_pb2.RemovePath(path=store.path + b"/" + name, recursive=True))
        return delete_datastore(self.owner(store), store.path).path

    # ------------------------------------------------------------ homes

    async def act_wait(self, home: Home, store: DataStore) -> object:
        await self.homes.run(seconds := self.random.choice([90, 90, DAY_SECONDS, 8 * DAY_SECONDS]))
        return seconds

    async def act_pledge(self, home: Home, store: DataStore) -> object:
        home.pledge(0 if home.pledge_bytes else ROOM_BYTES)
        return home.pledge_bytes

    async def act_outage(self, home: Home, store: DataStore) -> object:
        for other in self.homes.members.values():
            if other.domain not in self.homes.present:
                return self.start(other), other.name
        return home.stop()

    def start(self, home: Home) -> None:
        home.start()
        for other in self.homes.running():
            other.sent = -1

    async def act_remove_member(self, home: Home, store: DataStore) -> None:
        founder = self.homes.reach(f"alice.{FEDERATION}")
        if home is founder or founder.catalog.reader.removed_members():
            raise NotFound("enough")
        removal = feed_pb2.RemoveMember(member_domain=home.domain)
        founder.catalog.writer.append_root([feed_pb2.RootOperation(id=operation_id(), remove_member=removal)])
        home.stop()
        del self.homes.members[home.domain]
        for one in home.catalog.reader.datastores():
            for id_, chunks in self.versions(home, one).items():
                holders = home.catalog.reader.holders(one.feed_id, id_)
                if {*holders, *home.catalog.reader.partial_holders(one.feed_id, id_)} <= {home.domain}:
                    self.lost |= chunks

    async def act_adopt(self, home: Home, store: DataStore) -> None:
        list(adopt_datastore(home.catalog.writer, store, store.path, self.homes.clock.wall()))

    # ------------------------------------------------------------ what must hold

    def versions(self, home: Home, store: DataStore) -> dict[bytes, set[bytes]]:
        """The chunks of each version that is not released."""
        query = "SELECT version_id, layout FROM versions WHERE feed_id = ? AND NOT released"
        rows = home.catalog.database.rows(query, store.feed_id)
        return {id_: self.chunks[feed_pb2.Layout.FromString(raw).pages[0]] for id_, raw in rows}

    def check_store(self, owner: Home, store: DataStore) -> None:
        reader, members, short = owner.catalog.reader, self.homes.members, 0
        able = {owner.domain, *(domain for domain, home in members.items() if home.pledge_bytes)}
        for id_, chunks in self.versions(owner, store).items():
            holders = reader.holders(store.feed_id, id_)
            about = store.path, id_.hex()[:4], store.replicas, holders, reader.placed_members(store.feed_id, id_)
            assert all(chunks <= members[one].disk.chunks.keys() for one in holders), f"false holder: {about}"
            assert len(holders) >= min(store.replicas, len(able)) or chunks & self.lost, f"too few: {about}"
            always = {owner.domain, reader.layout(store.feed_id, id_).members[0]}
            assert len(holders) <= store.replicas or {*holders} <= always, f"too many: {about}"
            short += len(holders) < store.replicas
        assert assess(owner.catalog, store, None, HealthHistory()).below_target == short or self.lost, "status"
        used = owner.catalog.writer.files_by_member.of(reader, store)
        assert {member: size for member, size in used.items() if size} == +count_used(reader, store), "quota"
        assert short or not copies_under_way(owner.catalog, [store])[0], f"under way: {store.path!r}"

    async def check_disk(self, home: Home) -> None:
        reader, allowed = home.catalog.reader, set(self.lost)
        for store in reader.datastores():
            owner = self.homes.members.get(store.owner, home)
            if not reader.may_follow(home.domain, store, self.homes.clock.wall()) and store.store_number:
                allowed.update(*self.versions(home, store).values())  # a former reader learns of no release
            for id_, chunks in self.versions(owner, store).items():
                writer = owner.catalog.reader.layout(store.feed_id, id_).members[0]
                placed = {*owner.catalog.reader.placed_members(store.feed_id, id_)} & self.homes.present
                holders = {*owner.catalog.reader.holders(store.feed_id, id_)}
                is_short = len(holders) < store.replicas or placed - holders
                if home.domain in (writer, *placed) or is_short or store.is_orphaned:
                    allowed |= chunks
        for pin in await self.pins(home):
            store, _ = reader.tree.datastore_at(pin.path, pin.owner)
            if not store.readable or any(one.adopts == store.feed_id for one in reader.datastores()):
                allowed.update(*self.versions(home, store).values())  # it may have lost the right to read
                continue
            for path, node in below(home, pin.path, pin.owner):
                if node.version_id and node.store_id:
                    allowed |= (chunks := self.chunks[reader.layout(node.store_id, node.version_id).pages[0]])
                    assert chunks <= home.disk.chunks.keys() | self.lost, f"pinned and absent: {home.name} {path!r}"
            assert not pin.missing_files or self.lost, f"pin waits: {home.name} {pin}"
        left = home.disk.chunks.keys() - allowed
        paths = [
            one.path for one in reader.datastores() if any(left & ids for ids in self.versions(home, one).values())
        ]
        assert not left, f"not freed: {home.name} {paths}"


def below(home: Home, path: bytes, owner: str) -> Iterator[tuple[bytes, Node]]:
    """A file or folder, and all of its DataStore that is in it."""
    tree = home.catalog.reader.tree
    yield path, (node := tree.resolve(path, owner))
    for name, child in tree.list(node.ino) if node.is_directory else ():
        if child.store_id == node.store_id:
            yield from below(home, path + b"/" + name, owner)


@pytest.mark.parametrize("seed", seeds(0, 2))
def test_disks_have_what_is_placed_or_pinned_and_nothing_else(seed: int, tmp_path: Path) -> None:
    with seeded(seed), closing(VirtualLoop()) as loop:
        administration = Administration(tmp_path, seed)
        with closing(administration.homes.federation):
            loop.run_until_complete(administration.run())
