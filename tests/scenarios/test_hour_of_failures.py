"""Five homes and ten films for an hour, in which one home after the other fails and an object store is never well."""

import contextlib
import hashlib
import logging
import os
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from itertools import chain, cycle, pairwise
from pathlib import Path
from random import Random
from statistics import median
from typing import Any

import pytest
from support.homes import Federation, Home, wait_for
from support.networks import Network, require_namespaces
from support.object_store import SeaweedFS
from support.players import BUFFERED_SECONDS, Player, Read, Reader, make_notes
from support.processes import Use, memory_of, processes_of, used_by
from support.troubled_store import TroubledStore

from collective.cli.demo.film import make_noise

MINUTES = float(os.environ.get("COLLECTIVE_TEST_MINUTES", "60"))
STORAGE = {"alice": "20TB", "bob": "25TB", "carol": "20TB", "dave": "30TB", "erin": "1GB"}
KILLED, SILENT = ("bob", "dave", "carol"), ("alice", "carol", "erin", "bob", "dave")  # the others' processes live on
OUTAGE_SECONDS, CALM_SECONDS = 60.0, 20.0
BACK_SECONDS = 300.0  # in which a home has to be connected again, also on a busy machine
FILMS, FILM_BYTES = 5, 48 << 20
PATIENCE_SECONDS = 10.0  # who waits longer for a file has not found it
AVAILABLE = 0.999
MOST_GROWTH, MOST_GROWTH_BYTES = 1.1, 10e6
MORE_WAKE_UPS = 1.3
SETTLED_MINUTES = 30.0  # in a shorter run caches are still filling early on

# A node on a bucket compares its index once a day, and believes after ten minutes that an object is gone.
HASTENED_NODE = """
import collective.chunks.bucket as bucket
bucket.ROUND_SECONDS, bucket.ABSENT_SECONDS = 60.0, 15.0
from collective.cli.main import main
main()
"""
LOSSES = {"files-lost", "files-repaired", "member-lacks-copies", "chunks-broken", "copies-missing"}

log = logging.getLogger(__name__)


class Repeated(threading.Thread):
    """Does something again and again until all is `over`; `ended` raises what it raised."""

    def __init__(self, over: threading.Event, pause_seconds: float, act: Callable[[], object]) -> None:
        super().__init__(daemon=True)
        self._over, self._pause_seconds, self._act = over, pause_seconds, act
        self._error: BaseException | None = None
        self.start()

    def run(self) -> None:
        try:
            while not self._over.is_set():
                self._act()
                self._over.wait(self._pause_seconds)
        except BaseException as error:
            log.exception("what was repeated has failed")
            self._error = error

    def ended(self) -> None:
        self.join()
        if self._error is not None:
            raise self._error


class BucketNode:
    """A further storage node of a home, on a bucket; started again when it ends, as a service manager would."""

    def __init__(self, home: Home, folder: Path, store: TroubledStore, keys: dict[str, str]) -> None:
        line = home.ok("enroll", "token", "--as", "node-02", "--json").json["enroll"]
        self._machine = Home(folder, "node-02", prefix=home.prefix)
        self._machine.ok("enroll", "--token", line.split()[-1])
        self._environment = os.environ | keys | {"AWS_ENDPOINT_URL": store.url}
        self._address = home.address
        self._process: subprocess.Popen[bytes] | None = None
        self.starts = 0

    def keep(self) -> None:
        if self._process is not None and self._process.poll() is None:
            return
        command = self._machine.command("node", "--storage", "100GB", "--storage-path", "s3://films/erin")
        command += ["--lane", f"{self._address}:{self._machine.ports[2]}"]
        module = command.index("-m")
        command[module : module + 2] = ["-c", HASTENED_NODE]
        with (self._machine.path / "output").open("ab") as output:
            self._process = subprocess.Popen(command, env=self._environment, stdout=output, stderr=output)
        self.starts += 1

    @property
    def pid(self) -> int:
        assert self._process is not None
        return self._process.pid

    def kill(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait(20)


class Archive:
    """Files that a home puts into its own DataStore, of which nobody else has a copy, and gets back."""

    def __init__(self, home: Home, folder: Path, seed: int) -> None:
        self._home, self._folder, self._random = home, folder, Random(seed)
        self.kept: dict[str, bytes] = {}
        self.refused: Counter[str] = Counter()

    def put_and_get(self) -> None:
        content = self._random.randbytes(self._random.randrange(10_000, 2_000_000))
        name, source = f"{len(self.kept) + self.refused['put']:05}", self._folder / "source"
        source.write_bytes(content)
        if self._home.run("put", source, f"/archive/{name}", "--quiet", timeout=600).code:
            self.refused["put"] += 1
        else:
            self.kept[name] = hashlib.sha256(content).digest()
        if self.kept:
            self._get(self._random.choice(list(self.kept)))

    def _get(self, name: str) -> None:
        """It may not come now, but never with other bytes."""
        target = self._folder / "got"
        if self._home.run("get", f"/archive/{name}", target, "--quiet", timeout=600).code:
            self.refused["get"] += 1
            return
        assert hashlib.sha256(target.read_bytes()).digest() == self.kept[name], name
        target.unlink()


class Reports:
    """What the commands that people ask say of a home."""

    def __init__(self, *homes: Home) -> None:
        self._homes = homes
        self.looks = 0
        self.kinds: Counter[str] = Counter()
        self.losses: list[str] = []

    def look(self) -> None:
        for home in self._homes:
            for words in (("status",), ("health", "check"), ("node", "list")):
                outcome = home.run(*words, "--json", timeout=600)
                self.looks += 1
                if outcome.out:
                    self._read(home, outcome.json)
                else:
                    self.kinds["no answer"] += 1

    def _read(self, home: Home, report: dict[str, Any]) -> None:
        for finding in report.get("findings", ()):
            self.kinds[finding["kind"]] += 1
            if finding["kind"] in LOSSES:
                self.losses.append(f"{home.name}: {finding['message']}")
        for node in report.get("nodes", ()):
            if node.get("quarantined"):
                self.losses.append(f"{home.name}: {node['address']} has set {node['quarantined']} chunks aside")


class Figures:
    """Memory and wake-ups of processes, again and again."""

    def __init__(self, pids: dict[str, int]) -> None:
        self._pids = pids
        self.rows: list[tuple[float, dict[str, int], dict[str, Use]]] = []

    def note(self) -> None:
        memory = {name: memory_of(pid) for name, pid in self._pids.items()}
        used = {name: used_by([pid]) for name, pid in self._pids.items()}
        self.rows.append((time.monotonic(), memory, used))
        log.info("MB: %s", {name: size_bytes // 1_000_000 for name, size_bytes in memory.items()})

    def parts(self) -> tuple[slice, slice]:
        """An early sixth of the time, when caches are full, and the last."""
        sixth = len(self.rows) // 6
        return slice(sixth, 2 * sixth + 1), slice(-sixth - 1, None)

    def memory(self, name: str, part: slice) -> float:
        return median(memory[name] for _, memory, _ in self.rows[part])

    def wake_ups(self, name: str, part: slice) -> float:
        """A second."""
        rows = self.rows[part]
        count = sum(after[name].wake_ups_since(before[name]) for (*_, before), (*_, after) in pairwise(rows))
        return count / (rows[-1][0] - rows[0][0])

    def processor_share(self) -> float:
        """Of one, all together."""
        (began, _, before), *_, (ended, _, after) = self.rows
        spent = sum(after[name].processor_seconds - before[name].processor_seconds for name in self._pids)
        return spent / (ended - began)


@pytest.fixture
def network() -> Iterator[Network]:
    require_namespaces()
    made = Network()
    yield made
    made.close()


@pytest.fixture
def bucket(tmp_path: Path) -> Iterator[SeaweedFS]:
    server = SeaweedFS(tmp_path / "seaweedfs", size_megabytes=16_000)
    server.start()
    yield server
    server.stop()


@pytest.mark.byhand
@pytest.mark.timeout(MINUTES * 60 + 1800)
def test_an_hour_of_failures(
    network: Network,
    bucket: SeaweedFS,
    federation: Federation,
    tmp_path: Path,
    mounted: Callable[[Home], Path],
    told: Callable[[str], None],
) -> None:
    """Whoever is online finds every file, ten films play, and what lies in a store full of trouble is there."""
    homes = []
    for name, storage in STORAGE.items():
        host = network.host(name, families="4")
        settings = {"address": host.address, "prefix": host.prefix, "storage": storage}
        homes.append(federation.join(name, **settings) if homes else federation.found(name, **settings))
        homes[-1].start(*(("--pledge", "0") if name == "erin" else ()))
    alice, erin = homes[0], homes[-1]
    federation.connected()
    target = int(bucket.environment["AWS_ENDPOINT_URL"].rpartition(":")[2])
    with contextlib.ExitStack() as stack:
        store = stack.enter_context(TroubledStore(target, 1, f"/run/netns/{network.hosts['erin'].namespace}"))
        store.is_calm = True
        node = BucketNode(erin, tmp_path / "node-02", store, bucket.environment)
        stack.callback(node.kill)
        node.keep()
        wait_for(lambda: len(erin.status()["nodes"]) == 2, "erin's node on the bucket")
        erin.ok("datastore", "create", "/archive", "--replicas", "1")
        films, notes = fill(alice, tmp_path)
        libraries = {home.name: mounted(home) for home in homes}
        last = Path("series", f"{FILMS - 1}.mkv")
        wait_for(lambda: all((library / last).exists() for library in libraries.values()), "the films everywhere")

        lasting = {f"{home.name}'s mount": processes_of(home)["mount"] for home in homes}
        lasting |= {f"{home.name}'s {kind}": pid for home in (alice, erin) for kind, pid in processes_of(home).items()}
        figures = Figures(lasting)
        archive, reports = Archive(erin, tmp_path, 2), Reports(alice, erin)
        players: dict[str, list[Player]] = {home.name: [] for home in homes}
        readers = {
            name: Reader(library / "films" / "notes", notes, seed)
            for seed, (name, library) in enumerate(libraries.items())
        }

        over = threading.Event()

        def viewer(name: str, seat: int) -> Repeated:
            chance = Random(f"{name} {seat}")

            def watch() -> None:
                player = Player(libraries[name] / chance.choice(films), chance.uniform(5e6, 10e6) / 8)
                players[name].append(player)
                player.join()

            return Repeated(over, 0.0, watch)

        store.is_calm = False
        began = time.monotonic()
        viewers = [viewer(name, seat) for name in libraries for seat in range(2)]
        others = [
            Repeated(over, 5.0, archive.put_and_get),
            Repeated(over, 15.0, reports.look),
            Repeated(over, min(60.0, MINUTES), figures.note),
            Repeated(over, 1.0, node.keep),
        ]
        outages = fail_in_turns(federation, network, began + MINUTES * 60)
        took = time.monotonic() - began
        over.set()
        for reader in readers.values():
            reader.stop()
        for one in (*others, *viewers):
            one.ended()

        node.kill()
        node.keep()  # its store is as it was
        store.is_calm = True
        wait_for(lambda: answers(erin, node), "the node on the bucket to be back", 120)
        erin.ok("get", "/archive", tmp_path / "all", "--quiet", timeout=900)
        back = {path.name: hashlib.sha256(path.read_bytes()).digest() for path in (tmp_path / "all").iterdir()}
        reports.look()

    def online(name: str, reads: list[Read]) -> list[Read]:
        return [
            read
            for read in reads
            if not any(
                (home, how) == (name, "silent") and begin <= read.began + read.seconds and read.began <= end
                for home, how, begin, end in outages
            )
        ]

    looks = {name: online(name, reader.looks) for name, reader in readers.items()}
    found = {
        name: sum(not look.error and look.seconds < PATIENCE_SECONDS for look in of) / len(of)
        for name, of in looks.items()
    }
    watched = [player for of in players.values() for player in of]
    pieces = [read for name, of in players.items() for player in of for read in online(name, player.reads)]
    early, late = figures.parts()
    memory = {name: (figures.memory(name, early), figures.memory(name, late)) for name in lasting}
    wake_ups = {name: (figures.wake_ups(name, early), figures.wake_ups(name, late)) for name in lasting}
    kills, silences = (sum(kind == how for _, kind, *_ in outages) for how in ("killed", "silent"))
    late_pieces = sum(piece.seconds > BUFFERED_SECONDS for piece in pieces)
    opens = sorted(look.seconds for of in looks.values() for look in of)
    requests = store.done.total()
    failed = 1 - store.done["passed"] / requests
    told(
        f"Ten films played in five homes for {took / 60:.0f} minutes, while {kills} times a home was switched off and "
        f"{silences} times a line fell silent. Whoever was online looked for {sum(map(len, looks.values()))} files and "
        f"found {min(found.values()):.2%} of them or more within {PATIENCE_SECONDS:.0f} s; 99.9 % took up to "
        f"{opens[len(opens) * 999 // 1000]:.1f} s, the slowest {opens[-1]:.1f} s. Of {len(pieces)} pieces of "
        f"film {late_pieces} took over {BUFFERED_SECONDS:.0f} s, the longest "
        f"{max(piece.seconds for piece in pieces):.1f} s."
    )
    told(
        f"Erin put {len(archive.kept)} files into an object store that failed {failed:.0%} of {requests} "
        f"requests; {len(reports.losses)} of {reports.looks} reports called something lost."
    )
    told(
        f"The programs that ran all the time took {figures.processor_share():.0%} of one processor core. Megabytes and "
        "wake-ups a second, early and late: "
        + "; ".join(
            f"{name} {memory[name][0] / 1e6:.0f} and {memory[name][1] / 1e6:.0f}, {before:.0f} and {after:.0f}"
            for name, (before, after) in wake_ups.items()
        )
    )
    assert not any(player.failed for player in watched), next(player.error for player in watched if player.failed)
    assert min(found.values()) >= AVAILABLE, found
    assert archive.kept.items() <= back.items()  # a `put` whose end nobody saw may have stored its file
    assert not reports.losses, reports.losses[:3]
    if MINUTES < SETTLED_MINUTES:
        return
    for name, (before, after) in memory.items():
        assert after < before * MOST_GROWTH + MOST_GROWTH_BYTES, name
    for name, (before, after) in wake_ups.items():
        assert after < before * MORE_WAKE_UPS + 1, name


def fill(alice: Home, tmp_path: Path) -> tuple[list[Path], dict[Path, bytes]]:
    """Films at two homes and at three, and notes at two."""
    films = []
    for store, replicas in (("films", 2), ("series", 3)):
        alice.ok("datastore", "create", f"/{store}", "--replicas", str(replicas))
        alice.ok("datastore", "grant", f"/{store}", "read", "*@media.collective")
        source = tmp_path / store
        source.mkdir()
        for number in range(FILMS):
            make_noise(source / f"{number}.mkv", FILM_BYTES)
            films.append(Path(store, f"{number}.mkv"))
    notes = make_notes(tmp_path / "films" / "notes", MINUTES * 60)
    for store in ("films", "series"):
        alice.ok("put", *(tmp_path / store).iterdir(), f"/{store}/", "--level", "two", "--quiet", timeout=900)
    wait_for(lambda: not any(row["below_target"] for row in alice.status()["datastores"]), "all copies", 300)
    return films, notes


def fail_in_turns(federation: Federation, network: Network, until: float) -> list[tuple[str, str, float, float]]:
    """One home after the other is killed, or nothing passes on its line. Which, how, from when and until when."""
    outages: list[tuple[str, str, float, float]] = []
    seconds = min(OUTAGE_SECONDS, MINUTES * 60 / 8)
    turns = chain.from_iterable(zip(cycle(KILLED), cycle(SILENT), strict=False))
    for name, how in zip(turns, cycle(("killed", "silent")), strict=False):
        home, began = federation.homes[name], time.monotonic()
        if began + seconds + CALM_SECONDS > until:
            break
        if how == "killed":
            home.kill()
        else:
            for other in federation.homes.keys() - {name}:
                network.cut(name, other)
        rest(seconds)
        if how == "killed":
            home.start()
        else:
            network.heal()
        back = time.monotonic()
        federation.connected(BACK_SECONDS)
        outages.append((name, how, began, time.monotonic()))
        log.info("%s was %s for %.0f s, and connected after %.1f s", name, how, back - began, time.monotonic() - back)
        rest(CALM_SECONDS)
    return outages


def rest(seconds: float) -> None:
    due = time.monotonic() + seconds
    wait_for(lambda: time.monotonic() > due, "time to pass", seconds + 10)


def answers(home: Home, node: BucketNode) -> bool:
    """Whether all nodes of a home do."""
    node.keep()
    nodes = home.status()["nodes"]
    return len(nodes) == 2 and all(one["answers"] for one in nodes)
