"""Several homes, links that come and go, databases rolled back: what a second home had is never lost, nothing is twice.

Each home owns a DataStore that all read and host. Steps are drawn from a seed: write, let one home pull from another,
keep a copy of a database, start a home on an older copy or on none, with some others excused. In the end everybody
meets everybody. A write counts as acknowledged at level two from the moment another home has its entry; it may only be
gone when every home that had it lost its database before another one had it again. Names repeat, so that replays meet
what was made meanwhile. `COLLECTIVE_MODEL_SEEDS` runs more.
"""

import os
import random
import zlib
from dataclasses import dataclass, field
from pathlib import Path

import pytest
from support.catalogs import TestFederation, put, rebuild, state_of, tree_of
from support.seeds import seeds

from collective.catalog import Catalog, datastores, maintenance
from collective.core.errors import CollectiveError, Misconfigured, NotFound, Refused
from collective.wire import feed_pb2

SEEDS = int(os.environ.get("COLLECTIVE_MODEL_SEEDS", "8"))
HOMES = ["alice", "bob", "carol"]
STEPS = 40


@dataclass
class Write:
    """One acknowledged change: its content, and the entry that first carried it."""

    owner: str
    content: bytes
    entry_hash: bytes
    counts: bool = False


@dataclass
class Model:
    federation: TestFederation
    rng: random.Random
    writes: list[Write] = field(default_factory=list)
    copies: dict[str, list[dict[str, bytes]]] = field(default_factory=dict)
    told: list[str] = field(default_factory=list)

    def step(self) -> None:
        kinds = ["write", "pull", "tend", "copy", "roll back", "lose a tail", "restart"]
        kind = self.rng.choices(kinds, [10, 12, 4, 2, 2, 2, 1])[0]
        name = self.rng.choice(HOMES)
        self.federation.clock.advance(1)
        match kind:
            case "write":
                self.write(name)
            case "pull":
                source = self.rng.choice([home for home in HOMES if home != name])
                self.told.append(f"{name} pulls from {source}")
                self.federation.pull_from(source, name)
            case "tend":
                maintenance.maintain(self.federation.catalogs[name].writer, self.federation.clock.wall())
            case "copy":
                self.copies.setdefault(name, []).append(self.federation.saved_database(name))
            case "roll back":
                self.roll_back(name)
            case "lose a tail":
                self.lose_a_tail(name)
            case "restart":
                self.federation.restart(name)
        self.note_copies()

    def write(self, name: str) -> None:
        catalog = self.federation.catalogs[name]
        path = b"/%s/%d" % (name.encode(), self.rng.randrange(4))
        data = b"%d" % len(self.writes)
        try:
            position = put(catalog, path, data)
        except Misconfigured, NotFound, Refused:
            return  # in recovery mode, or its own definitions are not back yet
        self.told.append(f"{name} writes {path.decode()} as {position.epoch_number}.{position.seq}")
        content = feed_pb2.Content(size_bytes=len(data), inline=data, inline_crc32=zlib.crc32(data)).SerializeToString()
        self.writes.append(Write(name, content, position.hash))

    def roll_back(self, name: str) -> None:
        others = [catalog for home, catalog in self.federation.catalogs.items() if home != name]
        if any(len(catalog.reader.members()) == len(HOMES) for catalog in others):
            database = self.rng.choice([{}, *self.copies.get(name, [])])
        elif self.copies.get(name):
            database = self.rng.choice(self.copies[name])
        else:
            return  # the last one that knows who is a member: nothing could be had back from anybody
        without = [home for home in HOMES if home != name and self.rng.random() < 0.6]
        self.start_on(name, database, without)

    def start_on(self, name: str, database: dict[str, bytes], without: list[str]) -> None:
        self.told.append(f"{name} starts on {'an older copy' if database else 'nothing'} without {without}")
        self.federation.restart(name, database, *without)
        if len(without) == 2:  # nobody is waited for: it goes on at once, and what the others have is past its base
            maintenance.maintain(self.federation.catalogs[name].writer, self.federation.clock.wall())
            self.write(name)
        for write in self.writes:
            # whoever loses the last one loses it for good; what counts is that some home always had it
            write.counts = write.counts and any(has(catalog, write) for catalog in self.federation.catalogs.values())

    def lose_a_tail(self, name: str) -> None:
        """What another home took goes with a database; its writer goes on without anybody."""
        copy = self.federation.saved_database(name)
        for _ in range(self.rng.randint(1, 3)):
            self.write(name)
        other = self.rng.choice([home for home in HOMES if home != name])
        self.federation.pull_from(name, other)
        self.note_copies()
        self.start_on(name, copy, [home for home in HOMES if home != name])

    def note_copies(self) -> None:
        for write in self.writes:
            if not write.counts:
                others = [catalog for name, catalog in self.federation.catalogs.items() if name != write.owner]
                write.counts = any(has(catalog, write) for catalog in others)


def times_there(catalog: Catalog, write: Write) -> int:
    """In how many files, or earlier contents of files, it is."""
    while maintenance.sweep(catalog.writer):
        continue
    row = catalog.database.row(
        "SELECT (SELECT count(*) FROM inodes WHERE content = ?) + (SELECT count(*) FROM history WHERE content = ?)",
        write.content,
        write.content,
    )
    assert row is not None
    assert isinstance(row[0], int)
    return row[0]


def has(catalog: Catalog, write: Write) -> bool:
    """On its chain, replayed or not, or kept aside."""
    row = catalog.database.row("SELECT 1 FROM entries WHERE hash = ?", write.entry_hash) or catalog.database.row(
        "SELECT 1 FROM abandoned WHERE hash = ?", write.entry_hash
    )
    return row is not None or times_there(catalog, write) > 0


@pytest.mark.parametrize("seed", seeds(2, SEEDS))
def test_nothing_that_a_second_home_had_is_lost(seed: int, tmp_path: Path) -> None:
    """After everybody met everybody: all acknowledged writes are there, once; feeds level; rebuilt equals live."""
    tell_a_story(seed, tmp_path)


PLANTS = {
    "nothing handed back is replayed": {"collective.catalog.maintenance.replay": lambda ledger, now: False},
    "what was un-applied is not handed over": {
        "collective.catalog.recovery.return_entries.superseded_entries": lambda ledger: [],
    },
    "numbers go on where the older copy left them": {
        "collective.catalog.state.stores.NUMBER_GAP": 1,
        "collective.catalog.commit.inode_numbers.LEASE_OFFSETS": 1,
        "collective.catalog.recovery.renumbering.is_taken": lambda *_: False,
    },
}


@pytest.mark.long
@pytest.mark.parametrize("plant", PLANTS)
def test_a_planted_bug_is_found(plant: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The model can fail: with each of these the first seeds show a loss, a double or a difference."""
    for target, value in PLANTS[plant].items():
        monkeypatch.setattr(target, value)
    for seed in range(SEEDS):
        try:
            tell_a_story(seed, tmp_path / str(seed))
        except AssertionError, CollectiveError:
            return
    pytest.fail(f"{SEEDS} seeds did not notice that {plant}")


def tell_a_story(seed: int, tmp_path: Path) -> None:
    """One seed, checked at its end. Raises: AssertionError."""
    federation = TestFederation(tmp_path / "homes")
    for name in HOMES:
        federation.add(name)
    for name in HOMES:
        datastores.create_datastore(federation.catalogs[name].writer, b"/" + name.encode(), 0, 0, {})
        datastores.grant(federation.catalogs[name].writer, b"/" + name.encode(), [feed_pb2.READ], "*@*.collective")
    federation.exchange(*HOMES)
    model = Model(federation, random.Random(seed))
    try:
        for _ in range(STEPS):
            model.step()
        federation.exchange(*HOMES)
        homes = list(federation.catalogs.values())
        for home in homes:
            assert home.writer.unverified_feeds() == {}, "everybody was heard"
            assert home.database.rows("SELECT * FROM forks") == []
            assert [write for write in model.writes if write.counts and not times_there(home, write)] == []
            assert [write for write in model.writes if times_there(home, write) > 1] == [], "applied twice"
            assert tree_of(home) == tree_of(homes[0])
            assert {feed: head.hash for feed, head in home.reader.heads().items()} == {
                feed: head.hash for feed, head in homes[0].reader.heads().items()
            }
            assert home.database.rows("SELECT reason FROM refused_operations") == [], (
                "nothing that was signed was in vain"
            )
        for name in HOMES:
            fresh = rebuild(federation, federation.catalogs[name], tmp_path / f"rebuilt-{name}")
            assert state_of(fresh) == state_of(federation.catalogs[name])
            fresh.close()
    except BaseException:
        print("\n".join(model.told))
        raise
    finally:
        federation.close()
