"""Stories in which contents have bytes: files come and go, days pass, and disks give back what nothing needs.

Everything that befalls homes in other stories befalls them here too. The rule is held against them from outside: what a
DataStore's owner may release is known from its tree and the days that passed, and what must be on a disk from what was
acknowledged.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from blake3 import blake3
from simulation.disks import Care
from simulation.homes import Home, Life
from simulation.ledgers import Template
from simulation.story import Story
from simulation.street import Killed
from support.catalogs import commit_path, operation_id, plan_path

from collective.catalog import Catalog, DataStore, datastores
from collective.catalog.retention.running_time import DAY_SECONDS, note_running
from collective.chunks import compute_layout_hash, page_name
from collective.core.errors import CollectiveError, Conflict
from collective.core.layout import ChunkReference, decode_page, encode_page, encrypted_size
from collective.wire import control_pb2, feed_pb2, submit_pb2

__all__ = ["StorageStory"]

CHUNK_BYTES = 5000
POOL = 25  # different chunks in a story: most are listed by several versions
KEEP_DAYS = 3
LATE_DAYS = 12  # after which nothing is on a disk that nothing needs
STEPS = 26
TRIES = 3


@dataclass(frozen=True)
class Stored:
    """A content that was acknowledged."""

    writer: Home
    chunk_ids: tuple[bytes, ...]


class StorageStory(Story):
    """The same homes, with disks."""

    def __init__(self, seed: int, template: Template, folder: Path) -> None:
        super().__init__(seed, template, folder, STEPS)
        self.stored: dict[bytes, Stored] = {}
        self.released: set[bytes] = set()  # by any owner, whatever became of that entry
        self.days: dict[Home, int] = dict.fromkeys(self.homes, 0)  # that each home's coordinator ran
        self.named_on: dict[tuple[Home, bytes], int] = {}  # the last day on which a file of an owner had a version
        self.cares: dict[Life, Care] = {}

    def _choose_acts(self) -> list[Callable[[], None]]:
        may = self.mishaps
        acts = [self._write] * 4 + [self._write_to_another] * 4 + [self._take_away] * 5 + [self._copy_or_restore] * 3
        acts += [self._live] * 7 + [self._carry_copies] * 3 + [self._abandon, self._repair]
        acts += [may.part, may.one_way, may.heal, may.heal, may.crash, may.start, may.start, may.flap]
        if self.random.random() < 0.6:
            acts += [may.keep_copy, may.keep_copy, self._set_back, self._lose_a_tail]
        self.hostile = self.checkers.hostile = None
        return acts

    def _tell(self) -> None:
        limits = control_pb2.DataStoreLimits(keep_seconds=KEEP_DAYS * DAY_SECONDS)
        for home in self.homes[:4]:
            datastores.configure_datastore(
                home.catalog.writer, control_pb2.CreateDataStoreRequest(path=self._path(home), limits=limits)
            )
            home.end()
        super()._tell()
        self._check_disks()

    def care(self, life: Life) -> Care:
        return self.cares.setdefault(life, Care(life))

    # ------------------------------------------------------------ what people do

    def _put(self, home: Home, name: bytes) -> bool:
        life = home.life
        if life is None:
            return False
        self.files += 1
        life.spawn(self._store(life, self._path(home) + b"/" + name), "put", told=True)
        self.street.run(self.random.choice([0, 0, 0.05]))
        return home.life is life

    def _change_some(self, home: Home, store: DataStore) -> None:
        life = home.life
        assert life is not None
        for _ in range(self.random.choice([1, 2, 4])):
            self.files += 1
            life.spawn(self._store(life, store.path + b"/" + self._name()), "put", told=True)
        self.street.run(0)
        self.mishaps.log(f"{home.label} stores in {store.path.decode()} up to file {self.files}")

    async def _store(self, life: Life, path: bytes) -> None:
        """As `put` does: what is there is not sent, and what went meanwhile is sent again."""
        home = life.home
        layout, pages, key_pages = self._content_of_chunks()
        chunks = {chunk.id: encrypted_size(chunk.size_bytes) for chunk in decode_page(pages[0]) if chunk.id}
        content = feed_pb2.Content(
            size_bytes=layout.size_bytes, version_id=layout.version_id, key_pages=layout.key_pages
        )
        pauses = [self.random.choice([0.0, 0.0, 0.02, 3.0]) for _ in range(TRIES)]
        for pause in pauses:
            there = await home.disk.holding(b"", list(chunks.items()))
            home.disk.chunks.update((id_, size) for id_, size in chunks.items() if id_ not in there)
            await asyncio.sleep(pause)
            standing = life.catalog.reader.tree.find(path)
            put = control_pb2.PutFile(
                path=path,
                content=content,
                layout=layout,
                pages=pages,
                key_pages=key_pages,
                expected_inode=standing.number if standing else 0,
                expected_version_id=(standing.version_id or b"") if standing else b"",
            )
            plan = plan_path(life.catalog.writer, operation_id(home.domain), put, f"client@{home.domain}")
            try:
                reply = await life.writing.submit.submit(plan.store.feed_id, plan.changes, compare_and_set=False)
            except Conflict:
                continue
            kept = (submit_pb2.APPLIED, submit_pb2.CONFLICT, submit_pb2.STAGED)
            if plan.changes and all(outcome.outcome in kept for outcome in reply.outcomes):
                self.stored[layout.version_id] = Stored(home, tuple(chunks))
            return

    def _content_of_chunks(self) -> tuple[feed_pb2.Layout, list[bytes], list[bytes]]:
        numbers = [self.random.randrange(POOL) for _ in range(self.random.choice([1, 1, 2, 3]))]
        page = encode_page([ChunkReference(blake3(b"%d" % number).digest(), CHUNK_BYTES) for number in numbers])
        key_page = self.random.randbytes(60)
        layout = feed_pb2.Layout(
            version_id=self.random.randbytes(16),
            size_bytes=CHUNK_BYTES * len(numbers),
            chunk_size_bytes=CHUNK_BYTES,
            coding=feed_pb2.Coding(k=1),
            pages=[page_name(page)],
            key_pages=[page_name(key_page)],
        )
        layout.layout_hash = compute_layout_hash(layout)
        return layout, [page], [key_page]

    def _take_away(self) -> None:
        home = self.mishaps.somebody()
        names = self._names(home) if home is not None else []
        if home is None or not names:
            return
        self._observe()
        for name in self.random.sample(names, self.random.randint(1, len(names))):
            request = control_pb2.RemovePath(path=self._path(home) + b"/" + name)
            self._ask(home, lambda request=request: commit_path(home.catalog, operation_id(home.domain), request, ""))  # type: ignore[misc]
        self.mishaps.log(f"{home.label} removes files")

    def _copy_or_restore(self) -> None:
        home = self.mishaps.somebody()
        if home is None:
            return
        self.files += 1
        top, names = self._path(home), self._names(home)
        gone = [name for (name,) in home.catalog.database.rows("SELECT DISTINCT name FROM gone") if name not in names]
        request: Any
        if names and self.random.random() < 0.6:
            request = control_pb2.CopyPath(
                source=top + b"/" + self.random.choice(names), destination=top + b"/copy%d" % self.files
            )
        elif gone:
            request = control_pb2.RestoreVersion(path=top + b"/" + self.random.choice(sorted(gone)))  # type: ignore[type-var, operator]
        else:
            return
        self._ask(home, lambda: commit_path(home.catalog, operation_id(home.domain), request, ""))
        self.mishaps.log(f"{home.label} copies or restores a file")

    def _ask(self, home: Home, act: Callable[[], object]) -> None:
        life = home.life
        if life is None:
            return
        with suppress(CollectiveError, Killed):
            act()
            life.notifier.notify()

    def _abandon(self) -> None:
        """An upload that nobody commits."""
        home = self.random.choice(self.homes)
        home.disk.chunks[blake3(b"abandoned %d" % self.files).digest()] = CHUNK_BYTES

    # ------------------------------------------------------------ what homes do

    def _live(self) -> None:
        """Days pass for one coordinator, while the others do something else."""
        home = self.mishaps.somebody()
        if home is not None and home.life is not None:
            days = self.random.choice([1, 1, 2, 4, 9])
            home.life.spawn(self._live_on(home.life, days), "days", told=True)
            self.mishaps.log(f"{days} days pass for {home.label}")

    async def _live_on(self, life: Life, days: int) -> None:
        deletion = self.care(life).deletion
        for _ in range(days):
            self.days[life.home] += 1
            await life.write(lambda: note_running(life.catalog.writer, DAY_SECONDS))
            with suppress(CollectiveError):
                await deletion.release_ended()
                await deletion.sweep()

    def _carry_copies(self) -> None:
        home = self.mishaps.somebody()
        if home is not None and home.life is not None:
            home.life.spawn(self.care(home.life).take_copies(), "copies", told=True)

    def _repair(self) -> None:
        home = self.mishaps.somebody()
        if home is not None and home.life is not None:
            home.life.spawn(self.care(home.life).repair(), "repair", told=True)

    # ------------------------------------------------------------ what must hold

    def _observe(self) -> None:
        """Which versions files have, and what was released since the last look: nothing before its time."""
        for home in self.homes:
            catalog = home.catalog
            own = "SELECT id, tree, feed_id FROM feeds WHERE kind = 'store' AND owner = ?"
            for _, tree, feed_id in catalog.database.rows(own, home.domain):
                for (version,) in catalog.database.rows(
                    "SELECT version_id FROM versions WHERE feed_id = ? AND released", feed_id
                ):
                    if version not in self.released:
                        self.released.add(version)  # type: ignore[arg-type]  # a column of bytes
                        self._check_release(home, tree, version)
                for (version,) in catalog.database.rows(
                    "SELECT version_id FROM inodes WHERE store = ? AND version_id IS NOT NULL", tree
                ):
                    self.named_on[home, version] = self.days[home]  # type: ignore[index]

    def _check_release(self, home: Home, tree: object, version: Any) -> None:
        named = home.catalog.database.row("SELECT 1 FROM inodes WHERE store = ? AND version_id = ?", tree, version)
        assert not named, f"{home.label} released what a file of its own has"
        since = self.days[home] - self.named_on.get((home, version), -KEEP_DAYS)
        assert since >= KEEP_DAYS, f"{home.label} released a content {since} days after it ended"

    def _check_disks(self) -> None:
        """All healed: what is acknowledged and was never given up is whole where it was written; whoever counts as a
        holder is one, though every home lost copies that it keeps for others; and what nothing needs is gone."""
        for home in self.homes:
            written = {id_ for stored in self.stored.values() if stored.writer is home for id_ in stored.chunk_ids}
            for id_ in home.disk.chunks.keys() - written:
                del home.disk.chunks[id_]
        for _ in range(2):
            for home in self.homes:
                self._wait_for(home, lambda care: care.repair())
                self._wait_for(home, lambda care: care.take_copies())
        self._check_bytes()
        for _ in range(LATE_DAYS):
            for home in self.homes:
                assert home.life is not None
                home.life.spawn(self._live_on(home.life, 1), "days", told=True)
            self.street.run(3)
        self._check_bytes()
        for home in self.homes:
            if self._lacks_lists(home):
                continue  # what no list names may be a file's
            left = set(home.disk.chunks) - self._needed(home)
            assert not left, f"{home.label} keeps {len(left)} chunks that nothing needs: {self._why(home)}"

    def _lacks_lists(self, home: Home) -> bool:
        layouts = [
            feed_pb2.Layout.FromString(raw)  # type: ignore[arg-type]  # a column of bytes
            for (raw,) in home.catalog.database.rows(
                "SELECT layout FROM versions WHERE NOT released AND writer = ?", home.domain
            )
        ]
        return any(home.catalog.reader.page(name) is None for layout in layouts for name in layout.pages)

    def _wait_for(self, home: Home, work: Callable[[Care], Any]) -> None:
        assert home.life is not None
        task = home.life.spawn(work(self.care(home.life)), "care", told=True)
        self.street.run_until(lambda: "" if task.done() else f"{home.label} is busy", 60)
        with suppress(CollectiveError):
            task.result()

    def _why(self, home: Home) -> str:
        assert home.life is not None
        return "; ".join(self.care(home.life).deletion.waits_for()) or "and waits for nothing"

    def _check_bytes(self) -> None:
        self._observe()
        for owner in self.homes:
            catalog = owner.catalog
            for feed_id, version in catalog.database.rows(
                "SELECT v.feed_id, v.version_id FROM versions v JOIN datastores d USING (feed_id)"
                " WHERE d.owner = ? AND NOT v.released",
                owner.domain,
            ):
                assert isinstance(feed_id, bytes)
                assert isinstance(version, bytes)
                stored = self.stored.get(version)
                if stored is None:
                    continue
                if version not in self.released:
                    missing = set(stored.chunk_ids) - set(stored.writer.disk.chunks)
                    assert not missing, (
                        f"{stored.writer.label} lost {len(missing)} chunks that it wrote to {owner.label}"
                    )
                for holder in catalog.reader.holders(feed_id, version):
                    home = self.street.homes[holder]
                    missing = set(stored.chunk_ids) - set(home.disk.chunks)
                    assert not missing, f"{home.label} counts as a holder and lacks {len(missing)} chunks"

    def _kept_by(self, home: Home) -> str:
        """Which versions v, of those that are not released, a home may keep; in SQL."""
        return "1"

    def _needed(self, home: Home) -> set[bytes]:
        """By what its catalogue says it holds or waits for, read in the plainest way."""
        found: set[bytes] = set()
        catalog: Catalog = home.catalog
        layouts = [
            feed_pb2.Layout.FromString(raw)  # type: ignore[arg-type]  # a column of bytes
            for (raw,) in catalog.database.rows(
                f"SELECT layout FROM versions v WHERE NOT released AND {self._kept_by(home)}"
            )
        ]
        layouts += [
            submit_pb2.StagedOperation.FromString(raw).layout  # type: ignore[arg-type]
            for (raw,) in catalog.database.rows("SELECT operation FROM staged")
        ]
        for name in (name for layout in layouts for name in layout.pages):
            page = next((page for each in self.homes if (page := each.catalog.reader.page(name)) is not None), None)
            found |= {chunk.id for chunk in decode_page(page) if chunk.id} if page is not None else set()
        return found
