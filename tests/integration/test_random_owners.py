"""Three owners administer their DataStores at random. Whenever `status` says that all copies are there, one home loses
its disk, its database or everything. Every file stays readable, and in the end all space comes back.

Deletion's days last seconds. With odd seeds feeds get snapshots, with every third one files overflow to other homes.
From seed 100 on owners also nest and delete DataStores, drain nodes and change pledges, also while a home is off.
A failed test prints what each owner did, and each home's status.
"""

import json
import os
import re
import shutil
import subprocess
import time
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
FIRST_WIDE_SEED = 100
COMMON_STEPS = ["put"] * 5 + ["rm", "restore", "empty", "right", "replicas", "rename", "pin", "restart"]
FURTHER_STEPS = [
    "put",
    "right",
    "copy",
    "copy",
    "copy_across",
    "revert",
    "unpin",
    "overflow",
    "nest",
    "nest",
    "move_inside",
]
FURTHER_STEPS += ["delete", "undelete", "undelete", "node", "node", "node", "pledge", "absence"]
SHORT_DAYS = """
from collective.catalog.retention import conditions, unneeded_chunks as unneeded
from collective.transfer.deletion import rounds
from collective.transfer.replicas import node_drain, overflow, rebalancing
conditions.DAY_SECONDS = rebalancing.SURPLUS_SECONDS = 10
node_drain.ROUND_SECONDS = 4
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
    earlier: dict[str, bytes] = field(default_factory=dict)  # the last version of a file, where it is known
    friends: set[str] = field(default_factory=set)
    replicas: int = 2
    has_single_copies: bool = False  # until `status` has said otherwise
    is_deleted: bool = False

    def covers(self, path: str) -> bool:
        return f"{path}/".startswith(f"{self.path}/")

    def write(self, name: str, content: bytes) -> None:
        self.earlier.pop(name, None)
        if self.files.get(name, content) != content:
            self.earlier[name] = self.files[name]
        self.files[name] = content
        self.trash.pop(name, None)

    def take(self, name: str) -> bytes:
        self.earlier.pop(name, None)
        return self.files.pop(name)


def identity(name: str) -> str:
    return f"{name}@media.collective"


class Owners:
    def __init__(self, federation: Federation, folder: Path, seed: int) -> None:
        self.federation, self.homes, self.folder, self.seed = federation, federation.homes, folder, seed
        self.random, self.numbers = Random(seed), count()
        self.contents = [self.random.randbytes(size) for size in (10, 9000, 70_000, 70_000, 300_000, 9 << 20)]
        self.is_wide = seed >= FIRST_WIDE_SEED
        self.removed: list[str] = []
        self.machines: dict[str, Home] = {}  # a home's second storage node
        self.draining: dict[str, str] = {}  # by home
        self.pledges: dict[str, str] = {}  # of one home at most
        self.away: str | None = None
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
            for _ in range(4 * self.is_wide):
                self.put(store, store.owner, "")

    def start(self, home: Home, *options: str) -> None:
        config = json.loads((home.path / "config.json").read_text())
        config.setdefault("coordinator", {})["snapshot_entries"] = 10 if self.seed % 2 else 10_000
        config["coordinator"]["rereplicate_after"] = 10 if self.is_wide and self.seed % 4 < 2 else "1d"
        (home.path / "config.json").write_text(json.dumps(config))
        home.start(*options, *(["--pledge", self.pledges[home.name]] if home.name in self.pledges else []))

    def run(self, name: str, *words: str | Path) -> None:
        """Until it works: another home's entries may be on their way."""

        def works() -> bool:
            outcome = self.homes[name].run(*words)
            note(name, *words, outcome.err)
            if remedy := re.search(r"ask (\S+)@\S+ to make it a folder: collective (.*)", outcome.err):
                self.homes[remedy[1]].run(*remedy[2].split())
            return outcome.code == 0

        wait_for(works, f"{words} at {name}", 90)
        wait_for(lambda: not self.homes[name].ok("pending", "--json").json["pending"], "the owner to answer")

    def sometimes(self) -> bool:
        """Never with the seeds before `FIRST_WIDE_SEED`."""
        return self.is_wide and self.random.random() < 0.6

    def live(self) -> list[Store]:
        return [store for store in self.stores if not store.is_deleted]

    def within(self, outer: Store) -> list[Store]:
        """Itself, and the DataStores inside it that are not deleted."""
        return [store for store in self.live() if outer.covers(store.path)]

    def around(self, inner: Store) -> list[Store]:
        """The same for those above it, the outermost first."""
        return sorted((store for store in self.live() if store.covers(inner.path)), key=lambda store: store.path)

    def some_name(self, store: Store) -> str:
        """Of a file, outside the DataStores in it."""
        name = f"{self.random.choice('ab')}/{self.random.choice('123')}"
        is_taken = any(one.path == f"{store.path}/{name[0]}" for one in self.stores)
        return f"c/{name[2]}" if is_taken else name

    def step(self) -> None:
        choose = self.random.choice
        stores = [store for store in self.live() if store.owner != self.away]
        if not stores:
            self.come_back()
            return
        store = choose(stores)
        friend = choose(sorted(self.homes.keys() - {store.owner}))
        user = choose([store.owner, *sorted(store.friends - {self.away})])
        if self.may_be_unreadable(store):
            user = store.owner
        self.check(store, user)
        wait_for(lambda: not self.homes[store.owner].status()["doubt"], "the owner to recover", REPAIR_SECONDS)
        why = self.homes[store.owner].run("datastore", "why", store.path, "read", identity(friend), "--json")
        assert why.json["allowed"] == (friend in store.friends), (store.path, why)
        getattr(self, choose(COMMON_STEPS + FURTHER_STEPS * self.is_wide))(store, user, friend)

    # Steps. `user` may change the DataStore, and has its latest files; `friend` is any member but its owner.

    def put(self, store: Store, user: str, friend: str) -> None:
        store.write(name := self.some_name(store), self.random.choice(self.contents))
        (self.folder / "source").write_bytes(store.files[name])
        self.run(user, "put", self.folder / "source", f"{store.path}/{name}")

    def rm(self, store: Store, user: str, friend: str) -> None:
        if store.files:
            name = self.random.choice(sorted(store.files))
            store.trash[name] = store.take(name)
            self.run(user, "rm", f"{store.path}/{name}")

    def restore(self, store: Store, user: str, friend: str) -> None:
        if store.trash:
            name = self.random.choice(sorted(store.trash))
            store.files[name] = store.trash.pop(name)
            self.run(store.owner, "trash", "restore", f"{store.path}/{name}")

    def copy(self, store: Store, user: str, friend: str) -> None:
        """Or move."""
        command, target = self.random.choice(["cp", "mv"]), self.some_name(store)
        if sources := sorted(store.files.keys() - {target}):
            source = self.random.choice(sources)
            store.write(target, store.files[source] if command == "cp" else store.take(source))
            self.run(user, "mkdir", "-p", f"{store.path}/{target[0]}")
            self.run(user, command, f"{store.path}/{source}", f"{store.path}/{target}")

    def copy_across(self, store: Store, user: str, friend: str) -> None:
        """Or move, to another DataStore. The commands refuse that, and a mount does it."""
        others = [one for one in self.live() if one is not store and user in {one.owner, *one.friends}]
        if not store.files or not others or self.away:
            return
        self.check(other := self.random.choice(others), user)
        command = self.random.choice(["cp", "mv"])
        source, target = self.random.choice(sorted(store.files)), self.some_name(other)
        other.write(target, store.files[source] if command == "cp" else store.take(source))
        other.earlier.pop(target, None)
        paths = f"{store.path}/{source}", f"{other.path}/{target}"
        self.run(user, "mkdir", "-p", f"{other.path}/{target[0]}")
        assert "different DataStores" in self.homes[user].run(command, *paths).err
        (mount := self.folder / "mount").mkdir(exist_ok=True)
        self.run(user, "mount", mount)
        note(user, command, *paths)
        subprocess.run([command, *(f"{mount}{path}" for path in paths)], check=True)
        self.run(user, "umount", mount)

    def revert(self, store: Store, user: str, friend: str) -> None:
        if store.earlier:
            name = self.random.choice(sorted(store.earlier))
            versions = self.homes[user].ok("versions", f"{store.path}/{name}", "--json").json["versions"]
            assert [one["size_bytes"] for one in versions[:2]] == [len(store.files[name]), len(store.earlier[name])]
            store.write(name, store.earlier[name])
            self.run(user, "restore", f"{store.path}/{name}")

    def empty(self, store: Store, user: str, friend: str) -> None:
        self.empty_trash(store, "--versions")

    def empty_trash(self, store: Store, *options: str) -> None:
        for one in self.stores:
            if store.covers(one.path):
                one.trash, one.earlier, one.files = {}, {}, {} if one.is_deleted else one.files
        self.run(store.owner, "trash", "empty", store.path, *options, "--yes")

    def right(self, store: Store, user: str, friend: str) -> None:
        if friend not in store.friends:
            self.grant(store, friend)
            return
        granted = next(one for one in self.around(store) if friend in one.friends)
        for one in self.stores:
            if granted.covers(one.path):
                one.friends.discard(friend)
        self.run(store.owner, "datastore", "revoke", granted.path, identity(friend))

    def grant(self, store: Store, friend: str) -> None:
        self.run(store.owner, "datastore", "grant", store.path, "read,write,delete", identity(friend))
        for one in self.within(store):
            one.friends.add(friend)

    def replicas(self, store: Store, user: str, friend: str) -> None:
        self.set_replicas(store, int(self.random.choice("1123" if self.is_wide else "223")))

    def set_replicas(self, store: Store, replicas: int) -> None:
        store.replicas = replicas
        store.has_single_copies |= replicas == 1
        self.run(store.owner, "datastore", "set", store.path, "--replicas", str(replicas))

    def overflow(self, store: Store, user: str, friend: str) -> None:
        self.run(store.owner, "datastore", "set", store.path, self.random.choice(["--overflow", "--no-overflow"]))

    def rename(self, store: Store, user: str, friend: str) -> None:
        before, store.path = store.path, f"/store-{next(self.numbers)}"
        self.run(store.owner, "datastore", "rename", before, store.path)

    def move_inside(self, store: Store, user: str, friend: str) -> None:
        """Rename it to a path in another of its owner's."""
        if outers := [one for one in self.live() if one.owner == store.owner and not store.covers(one.path)]:
            outer = self.random.choice(outers)
            before, store.path = store.path, f"{outer.path}/store-{next(self.numbers)}"
            store.friends |= outer.friends
            self.run(store.owner, "datastore", "rename", before, store.path)

    def nest(self, store: Store, user: str, friend: str) -> None:
        """Make a folder a DataStore, or an empty one in the place of a folder."""
        folder = self.random.choice("ab")
        path = f"{store.path}/{folder}"
        if any(f"{one.path}/".startswith(f"{path}/") for one in self.stores) or self.may_be_unreadable(store):
            return
        inner = Store(store.owner, path, friends={*store.friends})
        inner.files = {name[2:]: store.take(name) for name in sorted(store.files) if name[0] == folder}
        store.trash = {name: content for name, content in store.trash.items() if name[0] != folder}
        self.stores.append(inner)
        if self.homes[store.owner].run("ls", path).code:
            self.run(store.owner, "datastore", "create", path)
            return
        inner.replicas, inner.has_single_copies = store.replicas, store.has_single_copies
        if self.homes[store.owner].run("datastore", "create", path, "--from-folder").code:  # its files have overflowed
            self.run(store.owner, "pin", path)
            self.run(store.owner, "datastore", "create", path, "--from-folder")
            self.run(store.owner, "unpin", path)
        note(store.owner, "made a DataStore of", path)

    def delete(self, store: Store, user: str, friend: str) -> None:
        if len(self.live()) > 1 and not store.has_single_copies:
            self.empty_trash(store)  # else some of it comes back with the files
            self.delete_store(store)

    def delete_store(self, store: Store) -> None:
        if "NEW_PATH" in self.homes[store.owner].run("datastore", "delete", "-r", "--dry-run", store.path).err:
            self.rename(store, store.owner, "")
        store.is_deleted = True
        self.run(store.owner, "datastore", "delete", "--recursive", store.path)

    def undelete(self, *_: object) -> None:
        if deleted := [store for store in self.stores if store.is_deleted and store.owner != self.away]:
            store = self.random.choice(deleted)
            for inner in self.within(store):  # else its grants would open these, and it is refused
                for friend in sorted(store.friends - inner.friends):
                    self.grant(inner, friend)
            self.run(store.owner, "datastore", "delete", "--undo", store.path)
            store.is_deleted = False
            for one in self.within(store):
                one.friends = set().union(*(outer.friends for outer in self.around(one)))
            paths = [f"{store.path}/{name}" for name in sorted(store.files)]
            if paths:  # its path also stands for the trash of the DataStores in it
                self.run(store.owner, "trash", "restore", *(paths if self.within(store)[1:] else [store.path]))

    def pin(self, store: Store, user: str, friend: str) -> None:
        self.run(user, "pin", store.path)

    def unpin(self, store: Store, user: str, friend: str) -> None:
        if pins := self.homes[user].ok("pin", "--json").json["pins"]:
            pin = self.random.choice(pins)
            self.run(user, "unpin", f"{pin['path']}@{pin['owner']}")

    def restart(self, store: Store, user: str, friend: str) -> None:
        if friend != self.away:
            note(friend, "restarts with the pledges", self.pledges)
            self.homes[friend].kill()
            self.start(self.homes[friend])

    def pledge(self, store: Store, user: str, friend: str) -> None:
        if not self.away:
            name = next(iter(self.pledges), friend)
            self.pledges = {} if self.pledges else {name: self.random.choice(["0", "1MB", "12MB"])}
            self.restart(store, user, name)

    def absence(self, store: Store, user: str, friend: str) -> None:
        """A home is switched off or leaves the federation, or it returns."""
        if self.away:
            self.come_back()
            return
        self.settle()
        self.away = friend
        self.stop(self.homes[friend], leaves=self.sometimes())

    def stop(self, home: Home, *, leaves: bool) -> None:
        note(home.name, "leaves" if leaves else "is switched off")
        if leaves:
            home.ok("federation", "leave", "--yes")
            assert home.ended() == 0
        else:
            home.kill()

    def come_back(self) -> None:
        if self.away:
            note(self.away, "comes back")
            self.start(self.homes[self.away], "--come-back")
            self.away = None
            self.federation.connected(REPAIR_SECONDS)

    def node(self, store: Store, user: str, friend: str) -> None:
        """The next event in the life of a second node, of which there is one at a time."""
        name = next(iter(self.machines), user)
        if name == self.away:
            return
        home = self.homes[name]
        if name not in self.machines:
            note(name, "adds a node")
            self.machines[name] = home.add_node()
        elif name not in self.draining:
            self.draining[name] = self.random.choice(["node-01", self.machines[name].name])
            self.run(name, "node", "drain", self.draining[name])
            if self.random.random() < 0.5:
                self.restart(store, user, name)
            if self.random.random() < 0.5:
                self.restart_node(home)
        elif self.draining[name] == "node-01" or self.random.random() < 0.3:
            self.run(name, "node", "drain", self.draining.pop(name), "--undo")
        else:
            self.run(name, "node", "remove", self.draining[name])
            assert not chunks_of(self.end_node(home))

    def restart_node(self, home: Home) -> None:
        note(home.name, "restarts its second node")
        (process := home.nodes[-1]).kill()
        process.wait()
        with (self.machines[home.name].path / "node.log").open("ab") as log:
            home.nodes[-1] = subprocess.Popen(process.args, stdout=log, stderr=log)

    def end_node(self, home: Home) -> Home:
        home.nodes[-1].kill()
        home.nodes[-1].wait()
        self.draining.pop(home.name, None)
        return self.machines.pop(home.name)

    # Disasters

    def disaster(self) -> None:
        self.come_back()
        home, friend = self.random.sample(list(self.homes.values()), 2)
        if friend.name in self.machines:
            home, friend = friend, home
        kinds = [self.lose_disk, self.lose_database, self.lose_home]
        kinds += [self.remove] * (home.name != "alice") * (3 if self.is_wide else 1)
        kind = self.random.choice(kinds + [self.lose_node] * 2 * (home.name in self.machines))
        for store in self.live():
            if store.replicas == 1 and kind != self.lose_database:
                self.set_replicas(store, 2)
        note(home.name, kind.__name__)
        kind(home, friend)
        if not self.sometimes():  # else the next steps meet the repair
            self.settle()
            self.check_all()

    def switch_off(self, home: Home, *, for_good: bool = False) -> None:
        self.settle()
        self.stop(home, leaves=for_good and self.sometimes())
        self.check_all()

    def lose_disk(self, home: Home, friend: Home) -> None:
        self.switch_off(home)
        shutil.rmtree(home.path / "storage")
        (home.path / "node-01.disk").unlink()
        self.start(home)

    def lose_node(self, home: Home, friend: Home) -> None:
        self.settle()
        self.run(home.name, "enroll", "revoke", self.end_node(home).name, "--yes")
        self.run(home.name, "node", "drain", "node-01", "--undo")

    def lose_database(self, home: Home, friend: Home) -> None:
        self.switch_off(home)
        for path in home.path.glob("catalog.db*"):
            path.unlink()
        self.start(home)

    def lose_home(self, home: Home, friend: Home) -> None:
        words = " ".join(recovery_words_from(home.command("recovery", "setup")))
        wait_for(lambda: len(home.status()["recovery"]["homes"]) == 2, "both friends to have the keys", REPAIR_SECONDS)
        self.switch_off(home)
        machine = self.end_node(home) if home.name in self.machines and not self.sometimes() else None
        self.draining.pop(home.name, None)
        shutil.rmtree(home.path)
        code = friend.ok("recovery", "allow", home.name, "--json").json["recover"].split()[-1]
        outcome = home.run("recover", "--code", code, *home.endpoint_option, input=words)
        assert outcome.code == 0, outcome.err
        self.start(home)
        if machine:
            self.run(home.name, "enroll", "revoke", machine.name, "--yes")

    def remove(self, home: Home, friend: Home) -> None:
        """The friend adopts its DataStores, and a new member takes its place."""
        self.stores = [store for store in self.stores if store.owner != home.name or not store.is_deleted]
        owned = [store for store in self.stores if store.owner == home.name]
        for store in owned:
            self.grant(store, friend.name)
            self.check(store, friend.name)
        self.switch_off(home, for_good=True)
        if home.name in self.machines:
            self.end_node(home)
        self.pledges.pop(home.name, None)
        self.removed.append(self.homes.pop(home.name).name)
        self.run("alice", "federation", "remove", home.name, "--now")
        for store in sorted(owned, key=lambda store: store.path):
            self.run(friend.name, "datastore", "adopt", store.path)
            store.owner, store.trash, store.earlier = friend.name, {}, {}
        for store in self.stores:
            store.friends -= {home.name, store.owner}
        for name in self.homes if self.sometimes() else ():
            self.run(name, "federation", "purge", home.name, "--yes")
        self.start(self.federation.join(f"member-{next(self.numbers)}", prefix=self.prefix))

    # Checks

    def settle(self) -> None:
        """Twice: a loss that one home has just found may not have reached the owner."""
        if self.pledges and any(store.replicas == 3 for store in self.stores):  # they need every home
            home = self.homes[self.pledges.popitem()[0]]
            home.kill()
            self.start(home)
        for _ in range(2):
            self.federation.connected(REPAIR_SECONDS)
            wait_for(lambda: all(home.status()["healthy"] for home in self.homes.values()), "repair", REPAIR_SECONDS)
        wait_for(lambda: all(map(self.is_done, self.homes.values())), "warnings to end and pins to arrive", 90)
        for store in self.stores:
            store.has_single_copies = store.replicas == 1

    def is_done(self, home: Home) -> bool:
        """Whether it has no warning, and has all that it has pinned and may read."""
        pins = home.ok("pin", "--json").json["pins"]
        lacking = [pin for pin in pins if pin["missing_files"] and "no right to read" not in pin["reason"]]
        if left := home.status()["findings"] + lacking:
            note(home.name, "reports", left)
            for member in re.findall(r"was removed: collective federation purge ([\w.-]+)", str(left)):
                self.run(home.name, "federation", "purge", member, "--yes")  # a lost database forgets it
        return not left

    def may_be_unreadable(self, store: Store) -> bool:
        is_one_off = any(home.coordinator is None for home in self.homes.values())
        return is_one_off and any(one.has_single_copies for one in self.within(store))

    def check(self, store: Store, name: str) -> None:
        files = {f"{one.path}/{file}": content for one in self.within(store) for file, content in one.files.items()}
        complaints = []

        def is_whole() -> bool:
            shutil.rmtree(copy := self.folder / "copy", ignore_errors=True)
            outcome = self.homes[name].run("get", store.path, copy)
            paths = (path for path in copy.rglob("*") if path.is_file())
            found = {f"{store.path}/{path.relative_to(copy)}": path.read_bytes() for path in paths}
            wrong = sorted({path for path, _ in found.items() ^ files.items()})
            if (outcome.code or wrong) and (outcome.err, wrong) not in complaints:
                complaints.append((outcome.err, wrong))
                note(name, "reads", store.path, outcome.err, wrong)
            return not outcome.code and not wrong

        if not self.may_be_unreadable(store):
            wait_for(is_whole, f"{name} to read all of {store.path}")

    def check_all(self) -> None:
        for store in self.live():
            for name in (store.owner, *sorted(store.friends)):
                if self.homes[name].coordinator is not None:
                    self.check(store, name)

    def delete_all(self) -> None:
        for store in self.live():
            self.delete_store(store)
        for name in sorted({store.owner for store in self.stores}):
            self.run(name, "trash", "empty", "--versions", "--yes")
        for name in self.homes:
            for member in self.removed:
                self.run(name, "federation", "purge", member, "--yes")

    def has_chunks(self) -> bool:
        return any(map(chunks_of, [*self.homes.values(), *self.machines.values()]))


def note(*words: object) -> None:
    print(time.strftime("%T"), *words)


@pytest.mark.byhand
@pytest.mark.timeout(300 * (ROUNDS + 1))
@pytest.mark.parametrize("seed", range(FIRST_SEED, LAST_SEED + 1))
def test_files_outlive_random_disasters(federation: Federation, tmp_path: Path, seed: int) -> None:
    owners = Owners(federation, tmp_path, seed)
    try:
        for _ in range(ROUNDS):
            for _ in range(STEPS * (1 + owners.is_wide)):
                owners.step()
            owners.disaster()
        for home in owners.homes.values():
            owners.switch_off(home)
            owners.start(home)
        assert owners.has_chunks()
        owners.delete_all()
        wait_for(lambda: not owners.has_chunks(), "all space to come back", REPAIR_SECONDS)
    finally:
        for home in owners.homes.values():
            note(home.name, home.run("status").out)
