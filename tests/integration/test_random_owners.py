"""Three owners administer their DataStores at random. Whenever `status` says that all copies are there, one home loses
its disk, its database or everything. Every file stays readable, and in the end all space comes back.

Deletion's days last seconds. With odd seeds feeds get snapshots, with every third one files overflow to other homes.
A failed test prints what each owner did.
"""

import json
import os
import shutil
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from random import Random

import pytest
from support.homes import Federation, Home, chunks_of, wait_for
from support.terminals import recovery_words_from

FIRST_SEED, LAST_SEED = map(int, os.environ.get("COLLECTIVE_TEST_SEEDS", "3-3").split("-"))
ROUNDS = int(os.environ.get("COLLECTIVE_TEST_ROUNDS", "3"))
STEPS = 20  # in a round
REPAIR_SECONDS = 240
SHORT_DAYS = """
from collective.catalog.retention import conditions, unneeded_chunks as unneeded
from collective.transfer.deletion import rounds
from collective.transfer.replicas import overflow, rebalancing
conditions.DAY_SECONDS = rebalancing.SURPLUS_SECONDS = 10
unneeded.LISTED_SECONDS, unneeded.UNLISTED_SECONDS, unneeded.POSTPONED_SECONDS = 2, 30, 7
rounds.NOTE_SECONDS, rounds.LEAST_SECONDS, rounds.LOOK_SECONDS, rounds.RETRY_SECONDS = 2, 4, 2, 10
overflow.FREE_PART, overflow.LOOK_SECONDS, overflow.overflow.LEAST_BYTES = 1, 3, 60_000  # every disk counts as full
"""


@dataclass
class Store:
    """What a DataStore should be."""

    owner: str
    path: str
    files: dict[str, bytes] = field(default_factory=dict)
    trash: dict[str, bytes] = field(default_factory=dict)
    friends: set[str] = field(default_factory=set)


class Owners:
    def __init__(self, federation: Federation, folder: Path, seed: int) -> None:
        self.federation, self.homes, self.folder, self.seed = federation, federation.homes, folder, seed
        self.random, self.numbers = Random(seed), count()
        self.contents = [self.random.randbytes(size) for size in (10, 9000, 70_000, 70_000, 300_000, 9 << 20)]
        self.removed: list[str] = []
        (folder / "site").mkdir()
        (folder / "site/sitecustomize.py").write_text(SHORT_DAYS)
        self.prefix = ["env", f"PYTHONPATH={folder / 'site'}:{os.environ['PYTHONPATH']}"]
        self.start(federation.found("alice", prefix=self.prefix))
        for name in ("bob", "carol"):
            self.start(federation.join(name, prefix=self.prefix))
        federation.connected()
        self.stores = [Store(name, f"/of-{name}") for name in ("alice", "bob")]
        for store in self.stores:
            self.run(store.owner, "datastore", "create", store.path, "--no-overflow" if seed % 3 else "--overflow")

    def start(self, home: Home) -> None:
        config = json.loads((home.path / "config.json").read_text())
        config.setdefault("coordinator", {})["snapshot_entries"] = 10 if self.seed % 2 else 10_000
        (home.path / "config.json").write_text(json.dumps(config))
        home.start()

    def run(self, name: str, *words: str | Path) -> None:
        """Until it works: another home's entries may be on their way."""

        def works() -> bool:
            outcome = self.homes[name].run(*words)
            print(name, *words, outcome.err)
            return outcome.code == 0

        wait_for(works, f"{words} at {name}", 90)
        wait_for(lambda: not self.homes[name].ok("pending", "--json").json["pending"], "the owner to answer")

    def grant(self, store: Store, friend: str) -> None:
        self.run(store.owner, "datastore", "grant", store.path, "read,write,delete", f"{friend}@media.collective")
        store.friends.add(friend)

    def step(self) -> None:
        choose = self.random.choice
        store = choose(self.stores)
        friend, user = choose(sorted(self.homes.keys() - {store.owner})), choose([store.owner, *sorted(store.friends)])
        self.check(store, user)
        match choose(["put"] * 5 + ["rm", "restore", "empty", "right", "replicas", "rename", "pin", "restart"]):
            case "put":
                name = f"{choose('ab')}/{choose('123')}"
                store.files[name] = choose(self.contents)
                store.trash.pop(name, None)
                (self.folder / "source").write_bytes(store.files[name])
                self.run(user, "put", self.folder / "source", f"{store.path}/{name}")
            case "rm" if store.files:
                name = choose(sorted(store.files))
                store.trash[name] = store.files.pop(name)
                self.run(user, "rm", f"{store.path}/{name}")
            case "restore" if store.trash:
                name = choose(sorted(store.trash))
                store.files[name] = store.trash.pop(name)
                self.run(store.owner, "trash", "restore", f"{store.path}/{name}")
            case "empty":
                store.trash.clear()
                self.run(store.owner, "trash", "empty", store.path, "--versions", "--yes")
            case "right" if friend in store.friends:
                store.friends.remove(friend)
                self.run(store.owner, "datastore", "revoke", store.path, f"{friend}@media.collective")
            case "right":
                self.grant(store, friend)
            case "replicas":
                self.run(store.owner, "datastore", "set", store.path, "--replicas", choose("223"))
            case "rename":
                before, store.path = store.path, f"/store-{next(self.numbers)}"
                self.run(store.owner, "datastore", "rename", before, store.path)
            case "pin":
                self.run(user, "pin", store.path)
            case "restart":
                print(friend, "restarts")
                self.homes[friend].kill()
                self.homes[friend].start()

    def disaster(self) -> None:
        home, friend = self.random.sample(list(self.homes.values()), 2)
        kinds = [self.lose_disk, self.lose_database, self.lose_home] + [self.remove] * (home.name != "alice")
        kind = self.random.choice(kinds)
        print(home.name, kind.__name__)
        kind(home, friend)
        self.settle()
        self.check_all()

    def switch_off(self, home: Home) -> None:
        self.settle()
        home.kill()
        self.check_all()

    def lose_disk(self, home: Home, friend: Home) -> None:
        self.switch_off(home)
        shutil.rmtree(home.path / "storage")
        (home.path / "node-01.disk").unlink()
        home.start()

    def lose_database(self, home: Home, friend: Home) -> None:
        self.switch_off(home)
        for path in home.path.glob("catalog.db*"):
            path.unlink()
        home.start()

    def lose_home(self, home: Home, friend: Home) -> None:
        words = " ".join(recovery_words_from(home.command("recovery", "setup")))
        wait_for(lambda: len(home.status()["recovery"]["homes"]) == 2, "both friends to have the keys", REPAIR_SECONDS)
        self.switch_off(home)
        shutil.rmtree(home.path)
        code = friend.ok("recovery", "allow", home.name, "--json").json["recover"].split()[-1]
        outcome = home.run("recover", "--code", code, *home.endpoint_option, input=words)
        assert outcome.code == 0, outcome.err
        self.start(home)

    def remove(self, home: Home, friend: Home) -> None:
        """The friend adopts its DataStores, and a new member takes its place."""
        owned = [store for store in self.stores if store.owner == home.name]
        for store in owned:
            self.grant(store, friend.name)
            self.check(store, friend.name)
        self.switch_off(home)
        self.removed.append(self.homes.pop(home.name).name)
        self.run("alice", "federation", "remove", home.name, "--now")
        for store in owned:
            self.run(friend.name, "datastore", "adopt", store.path)
            store.owner, store.trash = friend.name, {}
        for store in self.stores:
            store.friends -= {home.name, store.owner}
        self.start(self.federation.join(f"member-{next(self.numbers)}", prefix=self.prefix))

    def settle(self) -> None:
        """Twice: a loss that one home has just found may not have reached the owner."""
        for _ in range(2):
            self.federation.connected(REPAIR_SECONDS)
            wait_for(lambda: all(home.status()["healthy"] for home in self.homes.values()), "repair", REPAIR_SECONDS)

    def check(self, store: Store, name: str) -> None:
        def is_whole() -> bool:
            shutil.rmtree(copy := self.folder / "copy", ignore_errors=True)
            code = self.homes[name].run("get", store.path, copy).code
            found = {str(path.relative_to(copy)): path.read_bytes() for path in copy.glob("*/*")}
            return code == 0 and found == store.files

        wait_for(is_whole, f"{name} to read all of {store.path}")

    def check_all(self) -> None:
        for store in self.stores:
            for name in (store.owner, *sorted(store.friends)):
                if self.homes[name].coordinator is not None:
                    self.check(store, name)

    def delete_all(self) -> None:
        for store in self.stores:
            self.run(store.owner, "datastore", "delete", "--recursive", store.path)
            self.run(store.owner, "trash", "empty", "--versions", "--yes")
        for name in self.homes:
            for member in self.removed:
                self.run(name, "federation", "purge", member, "--yes")


@pytest.mark.byhand
@pytest.mark.timeout(300 * (ROUNDS + 1))
@pytest.mark.parametrize("seed", range(FIRST_SEED, LAST_SEED + 1))
def test_files_outlive_random_disasters(federation: Federation, tmp_path: Path, seed: int) -> None:
    owners = Owners(federation, tmp_path, seed)
    for _ in range(ROUNDS):
        for _ in range(STEPS):
            owners.step()
        owners.disaster()
    for home in owners.homes.values():
        owners.switch_off(home)
        home.start()
    assert any(map(chunks_of, owners.homes.values()))
    owners.delete_all()
    wait_for(lambda: not any(map(chunks_of, owners.homes.values())), "all space to come back", REPAIR_SECONDS)
