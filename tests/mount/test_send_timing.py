"""Small changes of large files are kept in the journal and sent rarely; everything else goes at once."""

import random
import time
from unittest.mock import AsyncMock

import pytest
from replay_world import World, changes, held_uploads, mounted, submitted, until

from collective.catalog import VersionReference
from collective.core.sizes import MIB
from collective.mount.library_interface import Space
from collective.mount.writeback import pipeline, send_timing
from collective.mount.writeback.dirty_files import DirtyFile, DirtyTable
from collective.mount.writeback.send_timing import LONGEST_SECONDS, SendTiming
from collective.mount.writeback.sqlite_journal import MAGIC_NUMBERS, SqliteJournal
from collective.mount.writeback.storage_need import StorageNeed

STORE = b"s" * 32
CHUNK = 8 * MIB


class Program:
    """Writes to one file, whose contents arrive the moment they are sent."""

    def __init__(self, size_bytes: int, *, may_defer: bool = True, ino: int = 1) -> None:
        base = VersionReference(STORE, b"v" * 16, size_bytes, (b"p" * 32,), b"k" * 32)
        self.table = DirtyTable(StorageNeed(Space, time.monotonic))
        self.timing = SendTiming(lambda store_id: may_defer, self.table.need.needs_reservation)
        self.file = self.table.begin(ino, STORE, base, 0)
        self.seq = 0
        self.stored_bytes = 0

    def write(self, now: float, offset: int, size_bytes: int) -> None:
        self.seq += 1
        self.file.wrote(self.seq, offset, size_bytes, 0)
        self.table.touch(self.file, now)

    def send(self, now: float) -> None:
        assert self.file.freeze(growing=False, provisional=False) is not None
        self.timing.began(self.file, now)
        self.stored_bytes += self.file.chunks.sending_bytes
        self.file.settle(VersionReference(STORE, b"v" * 16, self.file.size_bytes, (b"p" * 32,), b"k" * 32))


def test_a_disk_image_in_use_is_sent_rarely() -> None:
    """For a day a virtual machine writes 4 KiB somewhere every 10 seconds, and pauses between."""
    machine = Program(25 * CHUNK)
    machine.table.writers[machine.file.ino] = 1
    for now in range(0, 86400, 10):
        machine.write(now, now * 7919 * 4096 % (25 * CHUNK - 4096), 4096)
        if machine.timing.is_due_at_tick(machine.file, now + 9):
            machine.send(now + 9)
    assert 0 < machine.stored_bytes < 2 * 1000 * MIB


@pytest.mark.parametrize("piece_bytes", [MIB // 4, MIB])
def test_a_download_in_no_order_is_stored_few_times_and_shown_when_it_ends(piece_bytes: int) -> None:
    """One piece arrives each second."""
    size_bytes, count = 40 * CHUNK, 40 * CHUNK // piece_bytes
    client = Program(size_bytes)
    client.table.writers[client.file.ino] = 1
    for now, piece in enumerate(random.Random(1).sample(range(count), count)):
        if client.file.records and client.timing.is_due_at_tick(client.file, now):
            client.send(now)
        client.write(now, piece * piece_bytes, piece_bytes)
    client.table.writers.clear()
    assert client.timing.is_due_at_tick(client.file, count + 5)
    client.send(count + 5)
    assert client.stored_bytes < 3.5 * size_bytes


class Torrent:
    """A client that gives its files their sizes first; and the calls that `WriteBack` makes for them."""

    def __init__(self, count: int, size_bytes: int) -> None:
        self.files = [Program(0, ino=ino) for ino in range(1, count + 1)]
        self.timing = self.files[0].timing
        for one in self.files:
            one.timing, one.seq = self.timing, 1
            one.file.truncated(1, size_bytes, 0)

    def write(self, now: float, index: int, offset: int, size_bytes: int) -> None:
        one = self.files[index]
        one.table.writers[one.file.ino] = 1
        one.write(now, offset, size_bytes)

    def close(self, now: float, index: int) -> None:
        one = self.files[index]
        if one.table.writers.pop(one.file.ino, 0):
            if one.file.records and self.timing.is_due(one.file, now):
                one.send(now)
            self.timing.closed(one.file.ino)

    def tick(self, now: float) -> None:
        for one in self.files:
            if one.file.records and one.file.touched and self.timing.is_due_at_tick(one.file, now):
                one.send(now)


@pytest.mark.parametrize("seconds_per_piece", [1, 20])
@pytest.mark.parametrize("closes", [False, True])
@pytest.mark.parametrize(("count", "size_bytes"), [(40, 4 * MIB), (6, 5 * CHUNK), (1, 30 * CHUNK)])
def test_a_torrent_is_stored_few_times_and_whole_when_it_ends(
    count: int, size_bytes: int, closes: bool, seconds_per_piece: int
) -> None:
    """`closes`: each file after each piece."""
    torrent, piece_bytes, now = Torrent(count, size_bytes), MIB // 4, 1.0
    pieces = [(index, offset) for index in range(count) for offset in range(0, size_bytes, piece_bytes)]
    for index, offset in random.Random(1).sample(pieces, len(pieces)):
        torrent.write(now, index, offset, piece_bytes)
        if closes:
            torrent.close(now, index)
        now += seconds_per_piece
        torrent.tick(now)
    for index in range(count):
        torrent.close(now, index)
    torrent.tick(now + send_timing.LEFT_SECONDS)
    assert not any(one.file.records for one in torrent.files)
    allowed_bytes = send_timing.BURST_BYTES + now * send_timing.WASTE_BYTES_PER_SECOND
    stored_bytes = sum(one.stored_bytes for one in torrent.files)
    assert stored_bytes < (6 if closes else 4) * count * size_bytes + allowed_bytes


def test_a_download_that_is_paused_near_its_end_is_whole_when_it_ends() -> None:
    torrent, now = Torrent(1, 32 * CHUNK), 1.0
    for done, piece in enumerate(random.Random(1).sample(range(1024), 1024)):
        torrent.write(now, 0, piece * MIB // 4, MIB // 4)
        if done in (950, 970, 990, 1005):
            torrent.close(now, 0)
            torrent.tick(now := now + 10)
    torrent.close(now, 0)
    torrent.tick(now + send_timing.LEFT_SECONDS)
    assert not torrent.files[0].file.records


@pytest.mark.parametrize(("count", "size_bytes"), [(4, 4 * CHUNK), (500, 20_000)])
def test_a_few_sparse_images_or_small_files_do_not_wait_for_each_other(count: int, size_bytes: int) -> None:
    images = Torrent(count, size_bytes)
    for now in (1.0, 2.0, 3.0):
        for index in range(count):
            for offset in range(0, size_bytes, CHUNK):
                images.write(now, index, offset, 4096)
            images.close(now, index)
    assert not any(one.file.records for one in images.files)


def test_zeros_count_towards_the_end_of_a_download() -> None:
    torrent = Torrent(1, 32 * CHUNK)
    for done, piece in enumerate(random.Random(1).sample(range(256), 256)):
        if done % 6 == 1:
            torrent.files[0].file.zeros_bytes += MIB
        else:
            torrent.write(1.0 + done, 0, piece * MIB, MIB)
            torrent.close(1.0 + done, 0)
    torrent.tick(257 + send_timing.LEFT_SECONDS)
    assert not torrent.files[0].file.records


def test_a_sparse_copy_goes_when_it_is_closed_beside_a_torrent() -> None:
    torrent = Torrent(21, CHUNK)
    for index in range(21):
        torrent.write(1.0, index, 0, 4096)
    torrent.tick(2.0)
    copy = torrent.files[20].file
    assert copy.records
    assert torrent.timing.is_due(copy, 2.0, is_closed=True)


@pytest.mark.parametrize(("step_bytes", "is_sent"), [(CHUNK, False), (MIB, True)])
async def test_a_large_download_is_sent_in_the_middle_only_where_it_fills_chunks(
    world: World, monkeypatch: pytest.MonkeyPatch, step_bytes: int, is_sent: bool
) -> None:
    monkeypatch.setattr(pipeline, "GATHERED_MOST_BYTES", 10 * MIB)
    async with mounted(world, may_defer=True) as mount:
        number = mount.create(b"film")
        mount.opened(number)
        mount.truncate(number, 20 * CHUNK)
        for piece in range(10):
            await mount.write(number, piece * step_bytes, b"x" * MIB)
        assert mount.replay._flusher.is_under_way(world.ino(number)) == is_sent
        mount.truncate(number, 0)


def test_changes_of_a_closed_file_go_at_once_unless_they_never_end() -> None:
    """Somebody edits the tags of a song, and again; a program that does so all the time has to wait."""
    song = Program(CHUNK)
    for now in range(8):
        song.write(float(now), 0, 100)
        assert song.timing.is_due(song.file, float(now))
        song.send(float(now))
    song.write(8.0, 0, 100)
    song.send(8.0)
    song.write(9.0, 0, 100)
    assert not song.timing.is_due(song.file, 9.0)
    assert not song.timing.is_due_at_tick(song.file, 500.0)
    assert song.timing.is_due_at_tick(song.file, 600.0)
    for now in range(10_000, 10_008):
        assert song.timing.is_due(song.file, float(now))
        song.send(float(now))
        song.write(float(now), 0, 100)


def test_what_is_mostly_new_never_rests() -> None:
    """A recording; a file saved as a whole, again and again."""
    film = Program(0)
    for now in range(10):
        film.write(float(now), 0, 2 * CHUNK)
        assert film.timing.is_due(film.file, float(now))
        film.send(float(now))


def test_where_others_shall_have_it_soon_nothing_rests() -> None:
    backup = Program(CHUNK, may_defer=False)
    for now in (0.0, 1.0):
        backup.write(now, 0, 1)
        assert backup.timing.is_due(backup.file, now)
        backup.send(now)


def test_the_changes_of_a_day_are_sent_however_busy_a_program_is() -> None:
    disk = Program(10_000 * CHUNK)
    disk.table.writers[disk.file.ino] = 1
    for chunk in range(10_000):
        disk.write(1.0, chunk * CHUNK, 1)
    disk.write(LONGEST_SECONDS, 0, 1)
    assert not disk.timing.is_due_at_tick(disk.file, LONGEST_SECONDS)
    assert disk.timing.is_due_at_tick(disk.file, LONGEST_SECONDS + 1.0)


def test_a_log_that_stays_open_goes_once_a_second() -> None:
    log = DirtyFile(1, STORE, VersionReference(STORE, b"v" * 16, 9000, (b"p" * 32,), b"k" * 32), 9000, 0, 9000)
    timing = SendTiming(lambda store_id: True, lambda ino, shows_gaps: False)
    log.wrote(1, 9000, 10, 0)
    assert log.freeze(growing=False, provisional=False) is not None
    timing.began(log, 5.0)
    log.settle(log.base)
    log.wrote(2, 9010, 10, 0)
    assert not timing.is_due_while_open(log, 5.5)
    assert timing.is_due_while_open(log, 6.0)


async def test_what_rests_in_the_journal_is_complete_and_goes_before_a_rename(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A log whose lines are added one by one: the first goes at once, the others together. A kill loses none."""
    monkeypatch.setattr(send_timing, "BURST_SECONDS", 0.0)
    async with mounted(world, may_defer=True) as mount:
        number = await mount.put(b"log", bytes(MIB))
        await mount.replay.wait()
        for line in range(100):
            mount.opened(number)
            await mount.write(number, MIB + line, b"%d" % (line % 10))
            mount.closed(number)
            await submitted(mount.replay)
        expected = bytes(MIB) + b"0123456789" * 10
        assert changes(mount.committer).count("set_content") <= 2
        assert mount.pending_content(number) == expected
        killed = world.killed()
        mount.replay.end_deferral(world.ino(number))
        mount.rename(number, b"log", b"log.1")
        await mount.replay.wait()
        assert changes(mount.committer)[-2:] == ["set_content", "rename"]
        assert world.read(b"log.1") == expected
    async with mounted(world, journals=killed) as again:
        assert again.pending_content(number) == expected


async def test_a_closed_file_that_rested_goes_by_itself(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """A minute for a chunk of 1 MiB; a file that somebody still has open is made final by its close, at once."""
    monkeypatch.setattr(send_timing, "BURST_SECONDS", 0.0)
    async with mounted(world, may_defer=True) as mount:
        song = await mount.put(b"song", bytes(MIB))

        def is_sent(text: bytes) -> bool:
            return world.read(b"song")[:3] == text and not mount.replay._flusher.is_under_way(world.ino(song))

        await mount.replay.wait()
        for tag in (b"one", b"two"):
            mount.opened(song)
            await mount.write(song, 0, tag)
            mount.closed(song)
            await until(lambda: is_sent(b"one"))
        mount.clock.advance(65)
        await mount.replay.tick(mount.clock.monotonic())
        await until(lambda: is_sent(b"two"))
        mount.opened(song)
        await mount.write(song, 0, b"six")
        mount.clock.advance(130)
        await mount.replay.tick(mount.clock.monotonic())
        await until(lambda: is_sent(b"six"))
        mount.closed(song)
        await until(lambda: not len(mount.dirty))


async def test_a_file_that_is_closed_while_it_is_sent_is_made_final(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A program changes a byte and pauses: the content that is sent then counts as one in between. The program closes
    the file before that has arrived."""
    monkeypatch.setattr(send_timing, "BURST_SECONDS", 0.0)
    gate, hook = held_uploads()
    async with mounted(world, may_defer=True) as mount:
        song = await mount.put(b"song", bytes(MIB))
        await mount.replay.wait()
        mount.committer.hook = hook
        mount.opened(song)
        await mount.write(song, 0, b"tag")
        mount.clock.advance(2)
        await mount.replay.tick(mount.clock.monotonic())
        mount.closed(song)
        gate.set()
        await until(lambda: not len(mount.dirty))
        contents = [one.operation.set_content for batch in mount.committer.batches[-2:] for one in batch]
        assert [one.provisional for one in contents] == [True, False]


async def test_others_see_a_database_as_it_was_synced(world: World) -> None:
    """A program changes pages in place and syncs; what it changes next, in the middle of which the content is uploaded,
    goes with the next sync. Its journal is not shown while it has the database open."""
    gate, hook = held_uploads()
    async with mounted(world, world.committer(hook)) as mount:
        number, journal = mount.create(b"books.db"), mount.create(b"books.db-journal")
        mount.file(journal).sqlite_journal = SqliteJournal(world.ino(number), is_log=False)
        for one in (number, journal):
            mount.opened(one)
            await mount.write(one, 0, b"1" * 9000)
        for text in (b"2", b"3", b"4"):
            await mount.write(number, 0, text * 9000)
            mount.clock.advance(1.0)
            mount.replay.synced(world.ino(number))
            await mount.write(number, 0, b"half")
        gate.set()
        await until(lambda: world.listing().get(b"books.db") == b"4" * 9000)
        assert set(world.contents.values()) == {b"2" * 9000, b"4" * 9000}
        mount.closed(journal)
        await mount.replay.tick(mount.clock.monotonic())
        assert world.read(b"books.db-journal") == b""


async def test_a_database_that_grows_is_not_sent_in_the_middle_of_a_transaction(world: World) -> None:
    """SQLite spills its last page and the new ones, and writes the first page at the commit."""
    async with mounted(world) as mount:
        number, journal = mount.create(b"books.db"), mount.create(b"books.db-journal")
        mount.file(journal).sqlite_journal = SqliteJournal(world.ino(number), is_log=False)
        for one in (number, journal):
            mount.opened(one)
        await mount.write(number, 0, b"1" * 8192)
        mount.replay.synced(world.ino(number))
        await until(lambda: world.listing().get(b"books.db") == b"1" * 8192)
        await until(lambda: not mount.replay._flusher.is_under_way(world.ino(number)))
        await mount.write(journal, 0, b"1" * 4096)
        mount.replay._journal_of = lambda ino: mount.file(journal)
        await mount.write(number, 4096, b"2" * MIB)
        mount.clock.advance(2 * send_timing.FOLLOWED_SECONDS)
        await mount.write(number, 4096 + MIB, b"2" * MIB)
        assert not mount.replay._flusher.is_under_way(world.ino(number))


@pytest.mark.parametrize("beginning", [*MAGIC_NUMBERS, bytes(4), b"text"])
async def test_a_recall_leaves_a_database_and_its_hot_journal_until_the_close(world: World, beginning: bytes) -> None:
    async with mounted(world, may_defer=True) as mount:
        number, journal = mount.create(b"books.db"), mount.create(b"books.db-journal")
        await mount.write(number, 0, b"1" * 9000)
        await mount.replay.wait()
        mount.replay._timing.is_due = lambda *_, **__: False  # as after many small changes
        mount.replay._journal_of = {world.ino(number): mount.file(journal)}.get
        mount.file(journal).sqlite_journal = SqliteJournal(world.ino(number), is_log=False)
        mount.opened(number)
        await mount.write(journal, 0, beginning)
        await mount.write(number, 0, b"2")
        for one in (journal, number):
            await mount.replay.settle(mount.file(one).store_id, one)
        sent = world.read(b"books.db")[:1], world.read(b"books.db-journal")
        assert sent == ((b"1", b"") if beginning in MAGIC_NUMBERS else (b"2", beginning))
        mount.replay._journal_of = {}.get
        mount.closed(number)
        await until(lambda: world.read(b"books.db").startswith(b"2"))


async def test_a_recall_sends_a_log_that_others_have_seen_with_its_database(world: World) -> None:
    async with mounted(world, may_defer=True) as mount:
        number, log = mount.create(b"books.db"), mount.create(b"books.db-wal")
        for one in (number, log):
            await mount.write(one, 0, b"1" * 9000)
        await mount.replay.wait()
        mount.opened(number)
        mount.file(log).sqlite_journal = SqliteJournal(world.ino(number), is_log=True)
        await mount.write(log, 0, MAGIC_NUMBERS[1])
        await mount.write(number, 0, b"2")
        await mount.replay.settle(mount.file(log).store_id, log)
        assert (world.read(b"books.db")[:1], world.read(b"books.db-wal")[:4]) == (b"2", MAGIC_NUMBERS[1])


def test_a_small_file_that_is_overwritten_without_a_pause_is_no_stream() -> None:
    program = Program(1000)
    for now in range(60):
        program.write(now, 0, 1001 + now)
        assert not program.timing.is_due_while_growing(program.file, now)


@pytest.mark.parametrize("rewritten_bytes", [0, 4000])
async def test_a_slow_download_is_sent_as_its_chunks_fill(world: World, rewritten_bytes: int) -> None:
    """It arrives in bursts. Others see its beginning at once, and its end after a long pause. gocryptfs writes the
    last block again with each append."""
    async with mounted(world, may_defer=True) as mount:
        number = mount.create(b"film")
        mount.opened(number)

        async def pause(seconds: float) -> None:
            await until(lambda: not mount.replay._flusher.is_under_way(world.ino(number)))
            mount.clock.advance(seconds)
            await mount.replay.tick(mount.clock.monotonic())
            await until(lambda: not mount.replay._flusher.is_under_way(world.ino(number)))

        burst = b"x" * (MIB + 10_000)
        for index in range(18):
            again = min(index * len(burst), rewritten_bytes)
            await mount.write(number, index * len(burst) - again, b"x" * again + burst)
            await pause(3)
        await pause(7)
        assert [one.size_bytes // MIB for one in mount.committer.uploads] == [1, 4, 8, 16, 18]
        assert world.read(b"film") == burst * 18


async def test_files_that_are_written_in_turn_are_not_sent_after_each_round(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The uploads would make the next round longer still."""
    monkeypatch.setattr(send_timing, "IDLE_SECONDS_PER_FILE", 1.0)
    async with mounted(world, may_defer=True) as mount:
        numbers = [mount.create(b"part %d" % index) for index in range(5)]

        async def pause(seconds: float) -> None:
            mount.clock.advance(seconds)
            await mount.replay.tick(mount.clock.monotonic())
            await until(lambda: not any(mount.replay._flusher.is_under_way(world.ino(one)) for one in numbers))

        for number in numbers:
            mount.opened(number)
        for offset in range(0, 30_000, 10_000):
            for number in numbers:
                await mount.write(number, offset, b"x" * 10_000)
            await pause(2)
        await pause(3)
        assert [one.size_bytes for one in mount.committer.uploads] == [30_000] * 5


@pytest.mark.parametrize("step", ["synced", "closing", "end_deferral", "patched", "rewritten"])
async def test_a_short_pause_counts_when_a_program_does_more_than_append(world: World, step: str) -> None:
    async with mounted(world, may_defer=True) as mount:
        number, burst = mount.create(b"film"), b"x" * MIB
        mount.opened(number)
        await mount.write(number, 0, burst)
        await mount.replay.wait()
        if step == "rewritten":
            mount.truncate(number, 0)
            await mount.write(number, 0, burst)
        await mount.write(number, MIB, burst)
        if step == "patched":  # as a muxer fills in the size of a cluster
            await mount.write(number, MIB, b"x")
        elif step != "rewritten":
            getattr(mount.replay, step)(world.ino(number))
        await mount.replay.tick(mount.clock.monotonic() + send_timing.STEP_SECONDS)
        await until(lambda: not mount.replay._flusher.is_under_way(world.ino(number)))
        assert len(world.read(b"film")) == 2 * MIB


async def test_a_log_that_is_rotated_just_after_a_chunk_filled_has_its_end(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(send_timing, "BURST_SECONDS", 0.0)
    async with mounted(world, may_defer=True) as mount:
        number = mount.create(b"log")
        mount.opened(number)
        await mount.write(number, 0, bytes(CHUNK - 2))
        await mount.replay.wait()
        await mount.write(number, CHUNK - 2, b"a")
        mount.clock.advance(send_timing.FOLLOWED_SECONDS)
        await mount.write(number, CHUNK - 1, b"bc")
        await until(lambda: not mount.replay._flusher.is_under_way(world.ino(number)))
        mount.closed(number)
        mount.replay.end_deferral(world.ino(number))
        mount.rename(number, b"log", b"log.1")
        await until(lambda: "rename" in changes(mount.committer))
        assert world.read(b"log.1")[-3:] == b"abc"


@pytest.mark.parametrize(("rest_seconds", "fits", "kept"), [(0, True, b"one"), (6, True, b"two"), (6, False, b"one")])
async def test_a_deferred_content_is_sent_before_a_rewrite_unless_that_goes_on_all_the_time(
    world: World, monkeypatch: pytest.MonkeyPatch, rest_seconds: int, fits: bool, kept: bytes
) -> None:
    monkeypatch.setattr(send_timing, "BURST_SECONDS", 0.0)
    async with mounted(world, may_defer=True) as mount:
        song = await mount.put(b"song", bytes(MIB))
        for tag in (b"one", b"two"):
            await mount.replay.wait()
            mount.opened(song)
            await mount.write(song, 0, tag)
            mount.closed(song)
        mount.clock.advance(rest_seconds)
        await mount.replay.save_deferred(world.ino(song), AsyncMock(return_value=fits), is_rewritten=True)
        assert world.read(b"song")[:3] == kept


def test_rewrites_cannot_fill_the_nodes_with_last_contents() -> None:
    program = Program(8 * CHUNK)
    program.write(0, 0, 4096)
    program.send(0)
    for now in range(0, 3600, 6):
        for chunk in range(8):
            program.write(now, chunk * CHUNK, 4096)
        if program.timing.allow_before_loss(program.file, now + 5, is_rewritten=True):
            program.send(now + 5)
    assert program.stored_bytes // CHUNK == 1 + 3 * 8, "of 600 rewrites: two bursts, and one more"


def reserved(size_bytes: int, free_bytes: int) -> Program:
    """Its open file has reserved its whole size, in a home that had `free_bytes` before."""
    client = Program(0)
    client.table.need._space = lambda: Space(10 * free_bytes, free_bytes)
    client.seq = client.table.writers[1] = 1
    client.file.truncated(1, size_bytes, 0)
    client.table.need.reserved.reserve(1, size_bytes, client.table.need.reserved.more_for(1, 0, size_bytes, 0, 0))
    return client


@pytest.mark.parametrize(
    ("free_chunks", "step_bytes", "is_renamed", "is_due"),
    [(15, CHUNK, False, False), (25, CHUNK, False, True), (15, MIB, False, True), (15, CHUNK, True, True)],
)
def test_only_a_reserved_file_with_gaps_waits_and_only_where_it_does_not_fit_twice(
    free_chunks: int, step_bytes: int, is_renamed: bool, is_due: bool
) -> None:
    client = reserved(10 * CHUNK, free_chunks * CHUNK)
    for piece in range(10):
        client.write(0, piece * step_bytes, MIB)
    client.file.is_renamed = is_renamed
    assert client.timing.is_due_at_tick(client.file, 10) == is_due
    assert client.timing.is_due(client.file, 10, is_closed=True) == is_due
    assert client.timing.is_due_at_tick(client.file, LONGEST_SECONDS)
    client.write(11, 0, 10 * CHUNK)
    assert client.timing.is_due(client.file, 11, is_closed=True)
    client.table.need.reserved.release(1)
    assert client.table.need.reserved.at_stake_bytes == 0
