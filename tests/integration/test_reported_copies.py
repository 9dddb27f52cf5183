"""Once homes have settled, what they report about copies is what lies on their disks."""

import os
import re
import urllib.request
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from random import Random

import pytest
from support.homes import Federation, Home, is_shown, wait_for

from collective.catalog.database.connection import open_for_reading
from collective.core.layout import ids_in_page
from collective.wire import feed_pb2

NAMES = 20
THREADS = 3
CHANGES = 150  # by each thread
SETTLE_SECONDS = 100.0  # an owner looks for misplaced copies once a minute


def change_files(folder: Path, random: Random) -> None:
    for _ in range(CHANGES):
        path, other = (folder / str(number) for number in random.sample(range(NAMES), 2))
        size_bytes = random.randrange(40_000)
        with suppress(FileNotFoundError):
            match random.choice(["wb", "wb", "ab", "truncate", "rename", "remove"]):
                case "truncate":
                    os.truncate(path, size_bytes)
                case "rename":
                    path.rename(other)
                case "remove":
                    path.unlink()
                case mode:
                    with path.open(mode, buffering=0) as file:
                        file.write(random.randbytes(size_bytes))
                        if size_bytes % 10 == 0:  # an unfinished content is sent
                            os.fsync(file.fileno())
                            file.write(b"end")


def chunk_files(home: Home) -> dict[bytes, Path]:
    return {bytes.fromhex(path.name.split("-")[0]): path for path in (home.path / "storage/chunks").glob("*/*-*")}


def store_seq(home: Home) -> int:
    with closing(open_for_reading(home.path / "catalog.db")) as database:
        return database.execute("SELECT coalesce(max(opened_seq), 0) FROM feeds WHERE kind = 'store'").fetchone()[0]


def dashboard(home: Home) -> str:
    (link,) = home.ok("dashboard", "--json").json["links"]
    with urllib.request.build_opener(urllib.request.HTTPCookieProcessor()).open(link, timeout=20) as page:
        return " ".join(re.sub("<[^>]*>", " ", page.read().decode()).split())


class Story:
    """alice owns /media, bob may write there, and carol hosts copies without the key."""

    def __init__(self, federation: Federation, seed: int) -> None:
        self.random = Random(seed)
        self.folder = 0  # a new one after each loss: a damaged file cannot be appended to
        self.homes = [federation.found("alice"), federation.join("bob"), federation.join("carol")]
        self.alice, self.bob, self.carol = self.homes
        for home in self.homes:
            home.start()
        federation.connected()
        self.alice.ok("datastore", "create", "/media", "--replicas", "3")
        self.alice.ok("datastore", "grant", "/media", "read,write,delete", "bob@media.collective")

    def write(self) -> None:
        """In a mount; perhaps while another home is down."""
        writer = self.random.choice([self.alice, self.alice, self.bob])
        away = self.random.sample([home for home in self.homes[1:] if home is not writer], self.random.randrange(2))
        library = writer.path.with_suffix(".library")
        library.mkdir(exist_ok=True)
        writer.ok("mount", library)
        wait_for(lambda: is_shown(library / "media") and os.access(library / "media", os.W_OK), "the DataStore")
        seq = store_seq(self.alice)
        wait_for(lambda: store_seq(writer) >= seq, "the writer to catch up")  # else its changes would conflict
        folder = library / "media" / str(self.folder)
        folder.mkdir(exist_ok=True)
        for home in away:
            home.kill()
        with ThreadPoolExecutor(THREADS) as threads:
            randoms = [Random(self.random.random()) for _ in range(THREADS)]
            list(threads.map(change_files, [folder] * THREADS, randoms))
        writer.ok("umount", library)
        # a slow machine sends the rest afterwards, and the next step would conflict with it
        wait_for(lambda: not writer.ok("pending", "--json").json["pending"], "the changes to be sent", SETTLE_SECONDS)
        for home in away:
            home.start()

    def crash(self) -> None:
        home = self.random.choice(self.homes)
        home.kill()
        home.start()

    def lose_chunks(self) -> None:
        home = self.random.choice(self.homes)
        home.kill()
        for path in sorted(chunk_files(home).values())[::3]:
            path.unlink()
        home.start()
        self.folder += 1

    def remove_files(self) -> None:
        self.alice.run("rm", "-r", "/media/0")

    def set_replicas(self) -> None:
        self.alice.ok("datastore", "set", "/media", "--replicas", str(self.random.randint(1, 3)))

    def empty_trash(self) -> None:
        self.alice.run("trash", "empty", "--yes", *self.random.choice([[], ["--versions"]]))

    def on_disks(self) -> Iterator[tuple[int, bool, set[str], set[str]]]:
        """Of each version: how many files have it, whether a file had it, the homes that are to hold it, and those with
        all of its chunks."""
        disks = {f"{home.name}.media.collective": chunk_files(home).keys() for home in self.homes}
        pages: dict[bytes, bytes] = {}
        for home in self.homes:
            with closing(open_for_reading(home.path / "catalog.db")) as database:
                pages.update(database.execute("SELECT * FROM pages"))
        with closing(open_for_reading(self.alice.path / "catalog.db")) as database:
            rows = database.execute(
                "SELECT layout, (SELECT count(*) FROM inodes WHERE version_id = v.version_id),"
                " version_id IN (SELECT version_id FROM history), group_concat(domain)"
                " FROM versions v JOIN placements USING (feed_id, version_id) WHERE NOT released GROUP BY version_id"
            ).fetchall()
        for layout, files, is_earlier, members in rows:
            chunks = {id_ for name in feed_pb2.Layout.FromString(layout).pages for id_ in ids_in_page(pages[name])}
            yield files, is_earlier, set(members.split(",")), {home for home, disk in disks.items() if chunks <= disk}

    def differences(self) -> Iterator[str]:
        status = self.alice.status()
        (store,) = status["datastores"]
        by_copies, lost, short = Counter[str](), 0, 0
        for files, is_earlier, placed, holders in self.on_disks():
            copies = len(placed & holders)
            by_copies[str(copies)] += files
            lost += bool(files and not copies)
            short += bool((files or is_earlier) and holders and copies < store["replicas"])
        if short:
            yield f"{short} versions lack copies that could be made"
        if (store["files_by_copies"], store["below_target"]) != (+by_copies, lost):
            yield f"status: {store['files_by_copies']}, {store['below_target']} below; disks: {by_copies}, {lost} lost"
        if status["transfers"]:
            yield f"status: {status['transfers']}"
        if not lost and status["health"] != "HEALTH_OK":
            yield f"status: {status['findings']}"
        for home in self.homes:
            if shown := re.search("Copies on their way.{150}", dashboard(home)):
                yield f"{home.name}'s dashboard: {shown[0]}"

    def settle(self) -> None:
        try:
            wait_for(lambda: not any(self.differences()), "reports and disks to agree", SETTLE_SECONDS)
        except AssertionError as error:
            raise AssertionError("\n".join(self.differences())) from error


@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.byhand) for seed in range(1, 16))])
def test_reports_agree_with_the_disks(federation: Federation, seed: int) -> None:
    story = Story(federation, seed)
    steps = [story.crash, story.empty_trash, story.remove_files, story.settle]
    steps += [story.write, story.lose_chunks, story.set_replicas] * 2
    for step in [story.write, *story.random.sample(steps, len(steps))]:
        print(step.__name__)
        step()
    story.settle()
