"""Seeded stories of snapshots, log truncation and restored databases: all members converge, and no file is lost that
one of them still had.

Catalogues, pulls, recovery and the followers' side of snapshots are real. Calls are direct. The host copies snapshots
while it has room, and the owner may lose one before that.
"""

from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from simulation.chance import seeded
from support.catalogs import FEDERATION, TestFederation, a_layout, put, state_of, tree_of

from collective.catalog import Catalog, OfferedSnapshot, datastores, holdings, maintenance
from collective.catalog.entries.entry import decrypt_part, parse_entry
from collective.catalog.retention.conditions import deletion_waits_for
from collective.catalog.rights import revoke
from collective.catalog.snapshots import create, offers
from collective.catalog.state.snapshot_blocks import blocks_here, keep_blocks
from collective.core.errors import Misconfigured, NotFound, Unreachable
from collective.transfer.feeds.rollback_recovery import RollbackRecovery, SupersededSender
from collective.transfer.feeds.snapshots import SnapshotTaker
from collective.transfer.feeds.sync import EntryServer, EntryTaker
from collective.wire import control_pb2, feed_pb2

STEPS = 100
ROUNDS_TO_SETTLE = 20
NAMES = ("alice", "bob", "carol", "dave", "erin")  # alice owns the DataStore, bob hosts it


def domain_of(name: str) -> str:
    return f"{name}.{FEDERATION}"


class Home(SnapshotTaker):
    """A coordinator's feed services, and their calls to other homes."""

    def __init__(self, story: Story, catalog: Catalog) -> None:
        super().__init__(catalog, Mock(), Mock(), Mock(), Mock(), Mock(), Path())
        self.story = story
        catalog.writer.choose_hosts = lambda feed, replicas, others: [one for one in others if one == domain_of("bob")]
        calls = Mock(call=self._hand_back, call_by_data=self._follow)
        calls.peer_directory.domains = lambda: [one for one in map(domain_of, story.homes) if one != catalog.own_domain]
        self.entries = EntryTaker(catalog, calls, AsyncMock(), self.take)
        self.recovery = RollbackRecovery(catalog, self.entries, calls)
        self.sender = SupersededSender(catalog, calls)

    async def work(self) -> None:
        """One round of each background job."""
        self.story.now += 10
        await self.recovery.tick(self.story.now)
        maintenance.maintain(self.catalog.writer, self.catalog.clock.wall())
        list(maintenance.open_waiting(self.catalog.writer))
        self._publish_lost_record()
        self._copy_snapshots()
        await self.sender.tick(self.story.now)
        await self.tick(self.catalog.clock.wall())

    def _publish_lost_record(self) -> None:
        writer = self.catalog.writer
        if not writer.own_feed_is_unverified() and not writer.database.has(
            "SELECT 1 FROM cards WHERE domain = ?", writer.own_domain
        ):
            writer.publish(feed_pb2.Card(wrapping_key=writer.own.wrapping_key.public_key().public_bytes_raw()))

    def _copy_snapshots(self) -> None:
        """State what is lost, and at the host what it could copy."""
        story, writer = self.story, self.catalog.writer
        if writer.unverified_feeds():
            return
        versions = holdings.snapshot_versions(writer)
        if self.catalog is story.alice:
            holdings.lose(writer, [(story.store, version) for version in versions - story.blocks.keys()])
        elif writer.own_domain == domain_of("bob") and story.has_space and "bob" not in story.absent:
            for version in sorted(versions & story.blocks.keys()):
                if holdings.is_missing_here(writer, (story.store, version)):
                    holdings.hold(writer, story.store, [version])
                    story.copied.add(version)

    def _reach(self, domain: str) -> Home:
        if {domain, self.catalog.own_domain} & set(map(domain_of, self.story.absent)):
            raise Unreachable("one of the two is absent")
        return self.story.homes[domain.partition(".")[0]]

    async def _follow(self, domain: str, _: Any, request: Any, timeout_seconds: float) -> control_pb2.FollowReply:
        return await anext(EntryServer(self._reach(domain).catalog).follow(self.catalog.own_domain, request))

    async def _hand_back(self, domain: str, _: Any, request: Any, timeout_seconds: float) -> None:
        await self._reach(domain).recovery.hand_back(Mock(), request)

    async def _fetch(self, offer: OfferedSnapshot, peer: str, *, encrypted: bool) -> None:
        blocks = self.story.blocks[(offer.encrypted if encrypted else offer.public).version_id]
        keep_blocks(self.catalog.database, offer.store_id, offer.base.seq, blocks, encrypted=encrypted)


class Story:
    """Each step takes the name of a random member."""

    def __init__(self, federation: TestFederation, random: Random, keep_seconds: int = 0) -> None:
        self.federation = federation
        self.random = random
        self.now = 0.0
        self.homes = {name: Home(self, federation.add(name)) for name in NAMES[:3]}
        self.absent: set[str] = set()
        self.backups: dict[str, list[dict[str, bytes]]] = {name: [{}] for name in NAMES}
        self.blocks: dict[bytes, list[bytes]] = {}  # of snapshots, by version
        self.copied: set[bytes] = set()  # those of these versions that reached the host
        self.has_space = True  # the host
        self.keys: dict[bytes, bytes] = {}  # all that the DataStore ever had, by name
        self.files: set[bytes] = set()  # the contents that must survive
        settings = control_pb2.CreateDataStoreRequest(path=b"/media", replicas=1, limits={"keep_seconds": keep_seconds})
        self.store = datastores.configure_datastore(self.alice.writer, settings).feed_id
        federation.sync()

    @property
    def alice(self) -> Catalog:
        return self.homes["alice"].catalog

    async def run(self) -> None:
        weights = {self.write: 8, self.pull: 10, self.work: 8, self.meet: 4, self.snapshot: 4, self.grant: 3}
        weights |= {self.revoke: 2, self.join: 1, self.leave_or_return: 4, self.back_up: 3, self.restore: 3}
        weights |= {self.fill_or_free: 1, self.lose_snapshot: 2}
        varied = [weight * self.random.choice((1, 1, 4)) for weight in weights.values()]
        for step in self.random.choices(list(weights), varied, k=STEPS):
            name = self.random.choice(["alice", "alice", *self.homes])
            print(step.__name__, name)
            await step(name)

    async def settle(self) -> None:
        """All return, and meet until two rounds have changed nothing."""
        self.absent.clear()
        counters: list[int] = []
        while len(counters) < 3 or counters[-1] != counters[-3]:
            assert len(counters) < ROUNDS_TO_SETTLE
            await self.meet("alice")
            counters.append(sum(home.catalog.reader.change_counter() for home in self.homes.values()))

    async def write(self, name: str) -> None:
        if not self.alice.writer.unverified_feeds():
            content = self.random.randbytes(4).hex().encode()
            put(self.alice, b"/media/%s/%s" % (name.encode(), content), content)
            self.files.add(content)
            self.keys.update(self.alice.database.rows("SELECT name, key FROM keys"))

    async def pull(self, name: str) -> None:
        with suppress(Unreachable):
            await self.homes[name].entries.pull(domain_of(self.random.choice(sorted(self.homes.keys() - {name}))))

    async def work(self, name: str) -> None:
        await self.homes[name].work()

    async def meet(self, _: str) -> None:
        """All who are present pull from each other."""
        present = sorted(self.homes.keys() - self.absent)
        for name in present:
            for other in present:
                if other != name:
                    await self.homes[name].entries.pull(domain_of(other))
            await self.work(name)

    async def snapshot(self, _: str) -> None:
        if not self.alice.writer.unverified_feeds() and create.due_for_snapshot(self.alice.writer, 2):
            base = create.fold(self.alice.writer, self.store)
            layouts = [a_layout(members=[domain_of("alice"), domain_of("bob")]) for _ in range(2)]
            for encrypted, layout in zip((False, True), layouts, strict=True):
                blocks = blocks_here(self.alice.database, self.store, base.seq, encrypted=encrypted)
                self.blocks[layout.version_id] = list(blocks)
            was_recoverable = self._host_has_snapshot()
            create.point_to(self.alice.writer, self.store, base, *layouts)
            assert self._host_has_snapshot() or not was_recoverable, "the host's only snapshot is released"

    def _host_has_snapshot(self) -> bool:
        """As far as the owner knows."""
        versions = holdings.snapshot_versions(self.alice.writer)
        return any(domain_of("bob") in self.alice.reader.holders(self.store, version) for version in versions)

    async def fill_or_free(self, _: str) -> None:
        self.has_space = not self.has_space

    async def lose_snapshot(self, _: str) -> None:
        """The owner's disk loses those that have no copy. No home may depend on one."""
        self.blocks = {version: blocks for version, blocks in self.blocks.items() if version in self.copied}

    async def grant(self, name: str) -> None:
        if name != "alice" and not self.alice.writer.unverified_feeds():
            datastores.grant(self.alice.writer, b"/media", [feed_pb2.READ], f"{name}@{FEDERATION}")

    async def revoke(self, name: str) -> None:
        if name != "alice":
            with suppress(NotFound, Misconfigured):
                revoke(self.alice.writer, b"/media", [], f"{name}@{FEDERATION}", now=0)

    async def join(self, _: str) -> None:
        if len(self.homes) < len(NAMES) and not self.alice.writer.unverified_feeds():
            name = NAMES[len(self.homes)]
            self.homes[name] = Home(self, self.federation.add(name, sync=False))
            await self.grant(name)

    async def leave_or_return(self, name: str) -> None:
        if name != "alice":
            self.absent ^= {name}

    async def back_up(self, name: str) -> None:
        self.backups[name].append(self.federation.saved_database(name))
        self.homes[name] = Home(self, self.federation.catalogs[name])

    async def restore(self, name: str) -> None:
        """The home goes on without those who are absent, unless they truncate the feed."""
        if any(home.catalog.writer.unverified_feeds() for other, home in self.homes.items() if other != name):
            return
        listing = sum(domain_of(name) in home.catalog.reader.active_members() for home in self.homes.values())
        if name != "alice" and listing < 3:
            return  # its admission could be lost everywhere
        without = [one for one in self.absent if not self._truncates(self.homes[one].catalog)]
        self.homes[name] = Home(self, self.federation.restart(name, self.random.choice(self.backups[name]), *without))
        self.files &= {content for home in self.homes.values() for content in self._contents_at(home.catalog)}
        for _ in range(self.random.randrange(4)):
            await self.work(name)

    def _truncates(self, catalog: Catalog) -> bool:
        """Such a home refuses an epoch that is based before its snapshot."""
        feed = catalog.reader.feed(self.store)
        return feed is not None and bool(feed.dropped_seq or offers.droppable(catalog.writer, catalog.clock.wall()))

    def _contents_at(self, catalog: Catalog) -> set[bytes]:
        """Those in a home's entries, superseded or not, and in the snapshots that they point to."""
        plain = []
        for raw in catalog.database.column("SELECT entry FROM entries UNION SELECT entry FROM abandoned"):
            entry = parse_entry(raw)
            if key := self.keys.get(entry.header.key_name):
                plain.append(decrypt_part(entry, key))
        for version in catalog.database.column("SELECT sealed_version FROM snapshots"):
            plain += self.blocks.get(version, [])
        return {content for content in self.files if any(content in part for part in plain)}

    def check(self) -> None:
        tree, state, reader = tree_of(self.alice), state_of(self.alice), self.alice.reader
        for name, home in self.homes.items():
            catalog, now = home.catalog, self.federation.clock.wall()
            assert not catalog.writer.unverified_feeds(), name
            assert not catalog.writer.forked_feeds(), name
            assert not deletion_waits_for(catalog.writer), name
            followed = reader.feeds_for(catalog.own_domain, now)
            for feed in followed:
                assert catalog.reader.head(feed) == reader.head(feed), (name, reader.feed(feed).kind)
            theirs = state_of(catalog)
            for table in ("members", "grants", *(("versions", "snapshots") if self.store in followed else ())):
                assert theirs[table] == state[table], (name, table)
            if reader.may_read(catalog.own_domain, self.store, now):
                assert tree_of(catalog) == tree, name
        assert not {content for content in self.files if not any(content in path for path in tree)}, "lost"


async def test_a_story_ends_well(room: Path, seed: int) -> None:
    with seeded(seed), closing(TestFederation(room)) as federation:
        story = Story(federation, Random(seed), keep_seconds=seed % 2 * 86_400)  # then entries go one snapshot later
        await story.run()
        await story.settle()
        story.check()


@pytest.fixture
def story(room: Path) -> Iterator[Story]:
    with closing(TestFederation(room)) as federation:
        yield Story(federation, Random(0))


async def play(story: Story, steps: str) -> None:
    """Steps with their members, alice by default; then the story must end well."""
    for step in steps.split(", "):
        method, _, name = step.partition(" ")
        await getattr(story, method)(name or "alice")
    await story.settle()
    story.check()


async def test_recovery_ends_although_a_former_reader_offers_a_snapshot(story: Story) -> None:
    await play(story, "grant carol, write, snapshot, meet, meet, meet, revoke carol, meet, restore")
    assert story.homes["carol"].catalog.reader.feed(story.store).dropped_seq


async def test_the_late_answer_of_a_former_reader_counts(story: Story) -> None:
    await play(story, "grant carol, write, meet, revoke carol, meet, leave_or_return carol, restore, meet, meet")


async def test_recovery_ends_although_a_member_has_a_feed_whose_admission_was_rolled_back(story: Story) -> None:
    """The admission is signed anew only after the recovery."""
    await play(story, "join, leave_or_return dave, restore, meet, meet, meet, leave_or_return dave, restore")


async def test_the_hosts_snapshot_outlasts_the_replacement_of_a_lost_one(story: Story) -> None:
    truncated = "write, snapshot, meet, meet, meet"
    await play(story, f"{truncated}, fill_or_free, write, snapshot, lose_snapshot, work, snapshot, meet, restore")
