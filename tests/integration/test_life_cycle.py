"""Real processes: the rare events of a federation's life, one after the other in a seeded order.

Each has tests of its own on a young federation. Here it meets what the earlier ones left: adopted DataStores, replaced
keys, removed members. A home may be off meanwhile, and others write for an owner who is gone.
"""

import os
import random
import shutil
import time
from dataclasses import dataclass, field
from pathlib import Path

import pytest
from support.homes import Federation, Home, is_shown, wait_for
from support.terminals import recovery_words_from

FIRST_SEED, LAST_SEED = map(int, os.environ.get("COLLECTIVE_TEST_SEEDS", "7-7").split("-"))
EVENTS = int(os.environ.get("COLLECTIVE_TEST_ROUNDS", "7"))
HOMES = 4
SETTLING_SECONDS = 150
EVERY_MEMBER = "*@*.collective"


@dataclass
class Store:
    path: str
    owner: str
    is_shared: bool
    files: dict[str, bytes] = field(default_factory=dict)


def eventually(complaint, what):
    """Wait until `complaint` returns nothing; fail with its last answer."""
    answers = []
    try:
        wait_for(lambda: answers.append(complaint()) or not answers[-1], what, SETTLING_SECONDS)
    except AssertionError as error:
        raise AssertionError(f"{error}: {answers[-1:]}") from None


def succeeds(home, *words):
    eventually(lambda: (done := home.run(*words)).code and done, f"{home.name}: {words}")


class Life:
    """The homes, and what each must be able to read."""

    def __init__(self, federation: Federation, seed: int) -> None:
        self.federation, self.random = federation, random.Random(seed)
        self.members: dict[str, Home] = {}
        self.away: dict[str, Home] = {}
        self.words: dict[str, str] = {}
        self.stores: list[Store] = []
        self.issuer = "home-0"
        self.move_in(federation.found(self.issuer))

    def new_machine(self) -> Home:
        return self.federation.home(f"home-{len(self.federation.homes)}")

    def mounted(self, home: Home) -> Path:
        """Its mount, which runs on through the events of other homes."""
        if not (folder := home.path.with_suffix(".mount")).is_mount():
            folder.mkdir(exist_ok=True)
            home.ok("mount", folder)
        return folder

    def other_than(self, *names: str) -> str:
        return self.random.choice([name for name in self.members if name not in names])

    def move_in(self, home: Home) -> None:
        self.members[home.name] = home
        home.start()
        for store in Store(f"/films-{home.name}", home.name, True), Store(f"/own-{home.name}", home.name, False):
            succeeds(home, "datastore", "create", store.path)
            self.stores.append(store)
        home.ok("datastore", "grant", f"/films-{home.name}", "read,write", EVERY_MEMBER)

    def join(self) -> None:
        code = self.members[self.issuer].ok("federation", "invite", "create", "--json").json["join"].split()[-1]
        home = self.new_machine()
        home.ok("federation", "join", "--invite", code, "--member", home.name, *home.endpoint_option)
        self.move_in(home)

    def lose(self, name: str) -> None:
        self.members.pop(name).close()
        self.write([store for store in self.stores if store.is_shared and store.owner == name])

    def recover(self, name: str, home: Home, *options: str) -> None:
        self.lose(name)
        code = self.members[self.other_than()].ok("recovery", "allow", name, "--json").json["recover"].split()[-1]
        done = home.run("recover", "--code", code, *options, *home.endpoint_option, input=self.words[name], timeout=300)
        assert done.code == 0, done
        home.start()

    def take_over_from(self, name: str) -> None:
        if name == self.issuer:
            self.issuer = self.other_than(name)
            self.members[name].ok("federation", "deputy", "add", self.issuer)
            deputy = self.members[self.issuer]
            wait_for(lambda: self.issuer in str(deputy.status()["deputies"]), "the deputy to have the key")
            self.members[name].stop()
            succeeds(deputy, "federation", "take-over")
            self.members[name].start()

    def burns(self, name: str) -> None:
        self.recover(name, home := self.new_machine())
        self.members[name] = home

    def is_stolen(self, name: str) -> None:
        without = [f"--without={one}" for one in self.away]
        name = self.other_than(name) if name == self.issuer else name
        self.recover(name, home := self.new_machine(), "--stolen", home.name, *without)
        self.members[home.name] = home
        issuer = self.members[self.issuer]
        wait_for(lambda: f"federation remove {name}" in str(issuer.status()["findings"]), "the request to remove it")
        issuer.ok("federation", "remove", name, "--now")
        for store in self.stores:
            store.owner = home.name if store.owner == name else store.owner

    def is_removed(self, name: str) -> None:
        self.take_over_from(name)
        self.lose(name)
        self.members[self.issuer].ok("federation", "remove", name, "--now")
        self.stores = [store for store in self.stores if store.is_shared or store.owner != name]
        for store in self.stores:
            if store.owner == name:
                store.owner = self.other_than()
                succeeds(self.members[store.owner], "datastore", "adopt", store.path)
        self.check_owners()
        for home in self.members.values() if self.random.random() < 0.5 else ():
            succeeds(home, "federation", "purge", name, "--yes")

    def loses_its_database(self, name: str) -> None:
        (home := self.members[name]).close()
        for path in home.path.glob("catalog.db*"):
            path.unlink()
        home.start()

    def is_restored(self, name: str) -> None:
        """From the machine's first backup, with the disk as it is."""
        (home := self.members[name]).close()
        storage = (home.path / "storage").rename(self.federation.root / "disk")
        shutil.rmtree(home.path)
        shutil.copytree(home.path.with_suffix(".backup"), home.path)
        storage.rename(home.path / "storage")
        home.start()

    def rearranges(self, name: str) -> None:
        """New paths, and new keys for what is shared."""
        for store in self.stores:
            if store.owner == name:
                self.members[name].ok("datastore", "rename", store.path, store.path + "x")
                store.path += "x"
                for verb in ("revoke", "grant") if store.is_shared else ():
                    self.members[name].ok("datastore", verb, store.path, "read,write", EVERY_MEMBER)

    def check_owners(self) -> None:
        def missing(name):
            rows = self.members[name].ok("datastore", "list", "--json").json["datastores"]
            known = {(row["path"], row["owner"].partition("@")[0]) for row in rows if row["readable"]}
            return {(one.path, one.owner) for one in self.stores if one.is_shared or one.owner == name} - known

        eventually(lambda: {name: lack for name in self.members if (lack := missing(name))}, "all to have the keys")

    def write(self, stores: list[Store]) -> None:
        for store in stores:
            source = self.federation.root / f"file-{len(store.files)}"
            store.files[source.name] = self.random.randbytes(self.random.choice([100, 200_000, 200_000]))
            source.write_bytes(store.files[source.name])
            writer = self.members[self.other_than() if store.is_shared else store.owner]
            folder = self.mounted(writer) / store.path[1:]
            if self.random.random() < 0.5 and is_shown(folder / "file-0"):  # a new member's key may be on its way
                shutil.copyfile(source, folder / source.name)
            else:
                succeeds(writer, "put", source, f"{store.path}/{source.name}")

    def check_reading(self, name: str, store: Store) -> None:
        def difference():
            shutil.rmtree(target := self.federation.root / "fetched", ignore_errors=True)
            done = self.members[name].run("get", store.path, target)
            found = {path.name: path.read_bytes() for path in target.glob("*")}
            return found != store.files and (done, sorted(found))

        if store.is_shared or store.owner == name:
            eventually(difference, f"{name} to read {store.path}")
            folder = self.mounted(self.members[name]) / store.path[1:]
            eventually(lambda: {path.name for path in folder.iterdir()} ^ store.files.keys(), f"names in {folder}")
            assert {path.name: path.read_bytes() for path in folder.iterdir()} == store.files
        else:
            assert "file-" not in self.members[name].run("ls", store.path).out

    def check_health(self, name: str) -> None:
        def complaints():
            status = self.members[name].status()
            return status["findings"] or (len(status["recovery"]["homes"]) < HOMES - 1 and status["recovery"])

        eventually(complaints, f"{name} to be healthy")

    def settle(self) -> None:
        for name, home in self.members.items():
            eventually(lambda home=home: home.status()["doubt"], f"{name} to leave recovery mode")
        while len(self.members) < HOMES:
            self.join()
        self.check_owners()
        self.write(self.stores)
        for name, home in self.members.items():
            if name not in self.words:
                self.words[name] = " ".join(recovery_words_from(home.command("recovery", "setup")))
            for store in self.stores:
                self.check_reading(name, store)
        for name in self.members:
            self.check_health(name)
        for home in self.members.values():
            if not (backup := home.path.with_suffix(".backup")).exists():
                home.close()
                shutil.copytree(home.path, backup, ignore=shutil.ignore_patterns("storage", "*.sock"))
                home.start()
                self.mounted(home)


@pytest.mark.byhand
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("seed", range(FIRST_SEED, LAST_SEED + 1))
def test_files_outlive_any_sequence_of_events(federation: Federation, seed: int) -> None:
    life = Life(federation, seed)
    life.settle()
    events = [life.burns, life.is_stolen, life.is_removed, life.loses_its_database, life.is_restored, life.rearranges]
    for event in life.random.choices(events, k=EVENTS):
        name = life.other_than()
        absent = [life.other_than(name, life.issuer)] if life.random.random() < 0.6 else []
        print(time.strftime("%X"), name, event.__name__, "without", absent, flush=True)
        away = life.away = {one: life.members.pop(one) for one in absent}
        for home in away.values():
            home.stop()
        event(name)
        for home in away.values():
            home.start()
        life.members |= away
        if name == life.issuer and not (life.members[name].path / "identity/root-ca.key").exists():
            succeeds(life.members[name], "federation", "take-over")  # its backup is older than its take-over
        life.settle()
