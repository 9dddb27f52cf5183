"""The copy of the database's pages on the node's disk, or in its bucket."""

import errno
import itertools
import os
import random
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest
from obstore.store import MemoryStore
from support.catalogs import TestFederation
from support.pools import pooled
from support.s3_mock import Answers, serve_answers

from collective.catalog import Catalog, holdings
from collective.chunks import bucket, page_name
from collective.chunks.object_client import ObjectClient
from collective.core.address import parse_address
from collective.core.errors import Full
from collective.daemon.object_stores import objects_at
from collective.health.home_findings import page_backup_findings, separate_bucket_notes
from collective.transfer.feeds import page_stores
from collective.transfer.feeds.page_backup import PageBackup
from collective.transfer.feeds.page_stores import MAGIC, PageBucket, PageFile, read_pages
from collective.transfer.nodes.record import NodeRecord
from collective.wire import lane_pb2

GOLDEN = Path(__file__).parents[1] / "golden" / "chunks" / "pages-1"


@pytest.fixture
def alice(tmp_path: Path) -> Iterator[Catalog]:
    federation = TestFederation(tmp_path)
    yield federation.add("alice")
    federation.close()


@pytest.fixture
def file(tmp_path: Path) -> Path:
    (tmp_path / "disk").mkdir()
    (tmp_path / "disk" / "marker").touch()
    return tmp_path / "disk" / "pages"


def started(alice: Catalog, file: Path) -> PageBackup:
    return PageBackup(alice, PageFile(file), file.with_name("marker").exists)


def add(alice: Catalog, count: int, size_bytes: int = 100) -> dict[bytes, bytes]:
    pages = {page_name(page): page for page in (os.urandom(size_bytes) for _ in range(count))}
    holdings.put_pages(alice.writer, pages)
    return pages


def stored(alice: Catalog) -> dict[bytes, bytes]:
    return dict(alice.database.rows("SELECT name, page FROM pages"))


def lose_database(alice: Catalog) -> None:
    alice.database.execute("DELETE FROM pages")
    alice.database.execute("DELETE FROM meta WHERE key LIKE '%page_%'")


@pytest.mark.parametrize("seed", range(8))
async def test_the_file_has_every_page_whatever_is_added_and_deleted(alice: Catalog, file: Path, seed: int) -> None:
    """Deleted pages never come back by a restart."""
    dice, backup, wanted = random.Random(seed), started(alice, file), {}
    for _ in range(25):
        for name in list(wanted)[-dice.randrange(1, 4) :] if dice.random() < 0.4 else ():
            holdings.delete_pages(alice.writer, [name])
            del wanted[name]
        wanted |= add(alice, dice.randrange(4))
        if dice.random() < 0.3:
            backup = started(alice, file)
        await backup.tick(0.0)
        assert stored(alice) == wanted
        assert wanted.items() <= dict(read_pages(file)).items()


async def test_a_new_database_gets_the_pages_also_from_a_disk_that_is_mounted_late(alice: Catalog, file: Path) -> None:
    pages = add(alice, 600)
    await started(alice, file).tick(0.0)
    lose_database(alice)
    file.parent.rename(away := file.parent.with_name("away"))
    file.parent.mkdir()
    backup = started(alice, file)
    pages |= add(alice, 1)
    await backup.tick(0.0)
    assert not backup.is_restored
    assert not file.exists(), "nothing is written under a disk that is not mounted"
    away.replace(file.parent)
    await backup.tick(1.0)
    assert stored(alice) == dict(read_pages(file)) == pages


async def test_an_older_database_gets_the_pages_of_another_file_as_long_as_its_own(alice: Catalog, file: Path) -> None:
    old = add(alice, 2)
    await started(alice, file).tick(0.0)
    recorded = alice.database.rows("SELECT key, value FROM meta WHERE key LIKE '%page_%'")
    holdings.delete_pages(alice.writer, old)
    new = add(alice, 2)
    await started(alice, file).tick(0.0)
    lose_database(alice)
    holdings.put_pages(alice.writer, old)
    alice.database.execute_many("INSERT INTO meta VALUES (?, ?)", recorded)
    await started(alice, file).tick(0.0)
    assert stored(alice) == old | new


async def test_a_returning_disk_of_a_pool_hides_no_pages(alice: Catalog, file: Path, tmp_path: Path) -> None:
    pages = add(alice, 2)
    await started(alice, file).tick(0.0)
    (second := tmp_path / "second").mkdir()
    (second / "marker").touch()
    pages |= add(alice, 2)
    await started(alice, second / "pages").tick(0.0)
    lose_database(alice)
    with pooled(tmp_path / "pool", [file.parent, second], "minfreespace=1M") as pool:
        await started(alice, pool / "pages").tick(0.0)
        assert stored(alice) == dict(read_pages(pool / "pages")) == pages


@pytest.mark.parametrize("is_lost", [False, True])
@pytest.mark.parametrize("good_opens", [0, 1])
@pytest.mark.long
async def test_an_unreadable_copy_in_a_pool_is_kept_and_holds_up_no_new_pages(
    alice: Catalog, file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_lost: bool, good_opens: int
) -> None:
    (second := tmp_path / "second").mkdir()
    (second / "marker").touch()
    hidden, real_open, opens = add(alice, 2), Path.open, itertools.count()
    await started(alice, second / "pages").tick(0.0)
    lose_database(alice)
    pages = add(alice, 2)
    await started(alice, file).tick(0.0)
    if is_lost:
        lose_database(alice)

    def failing_open(path: Path, mode: str) -> object:
        if path.parent == second and next(opens) >= good_opens:
            raise OSError(errno.EIO, "Input/output error")
        return real_open(path, mode)

    with pooled(tmp_path / "pool", [file.parent, second], "minfreespace=1M") as pool:
        backup = started(alice, pool / "pages")
        with monkeypatch.context() as patch:
            patch.setattr(Path, "open", failing_open)
            for now in (0.0, 10.0):
                pages |= add(alice, 1)
                await backup.tick(now)
                assert stored(alice) == dict(read_pages(file)) == pages
                assert f"{second}/pages cannot be read" in str(backup.failure)
                assert not backup.is_restored
        await backup.tick(20.0)
        assert stored(alice) == dict(read_pages(pool / "pages")) == pages | hidden
        assert backup.failure is None


async def test_deleted_pages_leave_the_file(alice: Catalog, file: Path) -> None:
    backup = started(alice, file)
    for _ in range(40):
        before = stored(alice)
        add(alice, 20, 16_000)
        await backup.tick(0.0)
        holdings.delete_pages(alice.writer, before)
        assert file.stat().st_size < 2.5 * 2**20


async def test_without_new_pages_the_disk_is_left_alone(alice: Catalog, file: Path) -> None:
    backup = started(alice, file)
    add(alice, 1)
    await backup.tick(0.0)
    file.unlink()
    await backup.tick(1.0)
    assert not file.exists()


async def test_a_full_disk_spoils_nothing(alice: Catalog, file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(descriptor: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    backup, pages = started(alice, file), add(alice, 2)
    await backup.tick(0.0)
    more = add(alice, 2)
    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", full)
        await backup.tick(0.0)
    assert dict(read_pages(file)) == pages
    (finding,) = page_backup_findings(backup.failure)
    assert f"the disk is full: {file}" in finding.message
    await backup.tick(5.0)
    assert dict(read_pages(file)) == pages | more
    assert backup.failure is None


@pytest.mark.parametrize("seed", range(20))
async def test_damage_costs_only_the_pages_that_it_touches(alice: Catalog, file: Path, seed: int) -> None:
    dice, pages = random.Random(seed), add(alice, 20)
    await started(alice, file).tick(0.0)
    content = file.read_bytes()
    at = dice.randrange(len(MAGIC) + 7, len(content))
    file.write_bytes(content[:at] + dice.randbytes(dice.randrange(50)) + content[at + dice.randrange(50) :])
    found = dict(read_pages(file))
    assert found.items() <= pages.items()
    assert len(found) >= 18
    await started(alice, file).tick(0.0)
    assert dict(read_pages(file)) == pages, "a start mends it"


async def test_format_1_is_read_and_written(alice: Catalog, file: Path) -> None:
    file.write_bytes(golden := GOLDEN.read_bytes())
    await started(alice, file).tick(0.0)
    assert list(stored(alice).values()) == [b"a page", b"another"]
    written = file.read_bytes()
    assert written.replace(written[len(MAGIC) :][:7], b"file id") == golden


def in_bucket(alice: Catalog, objects: Mock) -> PageBackup:
    client = ObjectClient(objects, "s3://films/a")
    return PageBackup(alice, PageBucket(client.url, lambda: client, lambda client: True), lambda: True)


def copy_database(alice: Catalog) -> tuple[list, list]:
    rows = alice.database.rows
    return rows("SELECT rowid, name, page FROM pages"), rows("SELECT key, value FROM meta WHERE key LIKE '%page_%'")


def restore_database(alice: Catalog, pages: list, recorded: list) -> None:
    lose_database(alice)
    alice.database.execute_many("INSERT INTO pages (rowid, name, page) VALUES (?, ?, ?)", pages)
    alice.database.execute_many("INSERT INTO meta VALUES (?, ?)", recorded)


@pytest.fixture(params=["file", "bucket"])
def start(request: pytest.FixtureRequest, alice: Catalog, file: Path) -> Callable[[], PageBackup]:
    objects = Mock(wraps=MemoryStore())
    return lambda: started(alice, file) if request.param == "file" else in_bucket(alice, objects)


@pytest.mark.parametrize("added", [0, 1])
async def test_a_database_gets_back_a_deleted_page_that_another_one_used_since(
    alice: Catalog, start: Callable[[], PageBackup], added: int
) -> None:
    pages = add(alice, 2)
    await start().tick(0.0)
    keeping = copy_database(alice)
    holdings.delete_pages(alice.writer, list(pages)[:1])
    deleting = copy_database(alice)
    restore_database(alice, *keeping)
    pages |= add(alice, added)
    await start().tick(0.0)
    restore_database(alice, *deleting)
    await start().tick(0.0)
    assert stored(alice) == pages


async def test_a_last_page_that_is_deleted_and_stored_again_hides_no_new_one(
    alice: Catalog, start: Callable[[], PageBackup]
) -> None:
    backup, first, last = start(), add(alice, 1), add(alice, 1)
    await backup.tick(0.0)
    holdings.delete_pages(alice.writer, first | last)
    (new,) = add(alice, 1)
    holdings.put_pages(alice.writer, last)
    await backup.tick(0.0)
    lose_database(alice)
    await start().tick(0.0)
    assert new in stored(alice)


@pytest.mark.parametrize("seed", [0, 1, 30])
@pytest.mark.long
async def test_a_bucket_keeps_every_page_through_failures_and_older_databases(
    alice: Catalog, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(PageBucket, "slack_bytes", 1)
    monkeypatch.setattr(page_stores, "SEGMENT_BYTES", 200)
    monkeypatch.setattr("collective.transfer.feeds.page_backup.PAGES_AT_ONCE", 2)
    dice, objects = random.Random(seed), Mock(wraps=MemoryStore())
    backup, safe, copies = in_bucket(alice, objects), {}, [([], [])]
    for step in range(40):
        if dice.random() < 0.2 and (names := list(stored(alice))):
            holdings.delete_pages(alice.writer, names[-1:])
            safe.pop(names[-1], None)
        add(alice, dice.randrange(3))
        failing = getattr(objects, dice.choice(["put", "head", "get", "list", "delete"]))
        failing.side_effect = OSError("refused")
        await backup.tick(step * 100.0)
        failing.side_effect = None
        if backup.failure is None:
            assert safe.items() <= stored(alice).items()
            safe = stored(alice)
        copies.append(copy_database(alice))
        if dice.random() < 0.3:
            restore_database(alice, *dice.choice([copies[0], copies[-1], dice.choice(copies)]))
            backup = in_bucket(alice, objects)
    assert safe


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("damage", ["emptied", "deleted"])
async def test_segments_that_others_damaged_are_written_again(alice: Catalog, damage: str, restarts: bool) -> None:
    objects = Mock(wraps=MemoryStore())
    pages, backup = add(alice, 3), in_bucket(alice, objects)
    await backup.tick(0.0)
    (segment,) = objects.list().collect()
    objects.put(segment["path"], b"") if damage == "emptied" else objects.delete(segment["path"])
    await (in_bucket(alice, objects).tick(1.0) if restarts else backup.tick(3600.0))
    lose_database(alice)
    await in_bucket(alice, objects).tick(0.0)
    assert stored(alice) == pages


@pytest.mark.parametrize("listing", [OSError("refused"), [[]]], ids=["fails", "is outdated"])
async def test_a_bad_hourly_listing_neither_stops_nor_repeats_the_backup(alice: Catalog, listing: object) -> None:
    objects = Mock(wraps=(store := MemoryStore()))
    backup = in_bucket(alice, objects)
    await backup.tick(0.0)
    objects.list.side_effect = listing
    add(alice, 1)
    await backup.tick(3600.0)
    assert [found["path"].split("-")[1] for found in store.list().collect()] == ["00000000", "00000001"]


async def test_a_bucket_gets_few_requests_and_objects(alice: Catalog, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(PageBucket, "slack_bytes", 1000)
    objects = Mock(wraps=MemoryStore())
    objects.put("pages/0123456789abcd-00000000-01234567", GOLDEN.read_bytes())
    backup = in_bucket(alice, objects)
    for _ in range(10):
        add(alice, 1)
        await backup.tick(0.0)
    assert b"a page" in stored(alice).values()
    assert len(objects.list().collect()) <= 3
    objects = Mock(wraps=MemoryStore())
    await in_bucket(alice, objects).tick(0.0)
    objects.reset_mock()
    backup = in_bucket(alice, objects)
    for now in (0.0, 100.0):
        await backup.tick(now)
    assert [call[0] for call in objects.method_calls] == ["list", "put", "head"]


@pytest.fixture
def answers(monkeypatch: pytest.MonkeyPatch) -> Iterator[type[Answers]]:
    monkeypatch.setattr(bucket, "FOLDERS", 1)  # each costs a request
    yield from serve_answers(monkeypatch)


def take_bucket(catalog: Catalog, index: Path) -> PageBackup:
    client = ObjectClient(objects_at("s3://films/a"), "s3://films/a")
    bucket.Bucket.open(client.objects, client.url, index, "node-01@alice", b"key", catalog.clock).close()
    store = PageBucket(client.url, lambda: client, lambda client: bucket.is_held_by(index, client))
    return PageBackup(catalog, store, lambda: True)


def segments(answers: type[Answers]) -> dict[str, bytes]:
    return {name: content for name, content in answers.objects.items() if "pages/" in name}


async def test_a_replaced_machine_deletes_no_segment(alice: Catalog, answers: type[Answers], tmp_path: Path) -> None:
    """Its node has not noticed yet, and each machine takes the other's segments for obsolete."""
    pages = add(alice, 2)
    await take_bucket(alice, tmp_path / "old").tick(0.0)
    old, (first,) = take_bucket(alice, tmp_path / "old"), segments(answers)
    with closing(TestFederation(tmp_path / "elsewhere")) as federation:
        answers.trouble = "no deleting"
        await take_bucket(federation.add("alice"), tmp_path / "new").tick(0.0)
    answers.trouble = ""
    await old.tick(0.0)
    del answers.objects[first]  # the successor's request arrives
    lose_database(alice)
    await take_bucket(alice, tmp_path / "third").tick(0.0)
    assert stored(alice) == pages


async def test_deleting_the_newest_pages_uploads_few(alice: Catalog, answers: type[Answers], tmp_path: Path) -> None:
    add(alice, 200)
    for _ in range(2):
        await (backup := take_bucket(alice, tmp_path)).tick(0.0)
    before = segments(answers)
    holdings.delete_pages(alice.writer, list(stored(alice))[195:])
    add(alice, 7)
    await backup.tick(0.0)
    assert sum(len(content) for name, content in segments(answers).items() if name not in before) < 2000
    pages = stored(alice)
    lose_database(alice)
    await take_bucket(alice, tmp_path).tick(0.0)
    assert pages.items() <= stored(alice).items()


async def test_a_store_that_refuses_deletions_is_not_filled_with_generations(
    alice: Catalog, answers: type[Answers], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(PageBucket, "slack_bytes", 1)
    backup, (page,) = take_bucket(alice, tmp_path), add(alice, 1).values()
    for answers.trouble, now, copies in (("no deleting", 0.0, 2), ("", 3600.0, 1)):
        for _ in range(8):
            add(alice, 1)
            await backup.tick(now)
        assert (backup.failure, b"".join(segments(answers).values()).count(page)) == (None, copies)


async def test_an_unreadable_segment_holds_up_no_other(alice: Catalog, answers: type[Answers], tmp_path: Path) -> None:
    backup, first = take_bucket(alice, tmp_path), add(alice, 1)
    await backup.tick(0.0)
    (name,), pages = segments(answers), add(alice, 1)
    await backup.tick(0.0)
    lose_database(alice)
    backup, answers.trouble = take_bucket(alice, tmp_path), f"500 for {name}"
    pages |= add(alice, 1)
    await backup.tick(0.0)
    assert (stored(alice), backup.is_restored) == (pages, False)
    assert all(page in b"".join(segments(answers).values()) for page in pages.values())
    assert name.removeprefix("a/") in backup.failure.message
    answers.trouble = ""
    await backup.tick(100.0)
    assert (stored(alice), backup.is_restored) == (first | pages, True)


@pytest.mark.parametrize(("path", "remedies"), [("s3://films/a", ["back up /disk/pages"]), ("/mnt", [])])
def test_a_note_names_the_file_that_a_further_nodes_bucket_lacks(path: str, remedies: list[str]) -> None:
    statuses = None, lane_pb2.NodeStatusReply(storage_path=path), lane_pb2.NodeStatusReply(storage_path=path)
    nodes = [NodeRecord(parse_address("node-02@alice.media.collective"), 0, {}, [], [], status=one) for one in statuses]
    assert [note.mend for note in separate_bucket_notes(nodes, "/disk/pages")] == remedies


async def test_new_pages_are_backed_up_after_the_rows_were_renumbered(
    alice: Catalog, start: Callable[[], PageBackup]
) -> None:
    """SQLite's `.dump` leaves rowids out, and VACUUM does not promise to keep them."""
    holdings.delete_pages(alice.writer, add(alice, 5))
    pages = add(alice, 3)
    await start().tick(0.0)
    rows, recorded = copy_database(alice)
    restore_database(alice, [(None, name, page) for _, name, page in rows], recorded)
    await (backup := start()).tick(0.0)
    pages |= add(alice, 2)
    await backup.tick(1.0)
    lose_database(alice)
    await start().tick(0.0)
    assert stored(alice) == pages


async def test_a_write_is_recorded_once_the_database_has_room_again(
    alice: Catalog, start: Callable[[], PageBackup], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else the next start reads the whole backup, and deleted pages return for good."""
    await (backup := start()).tick(0.0)
    pages = add(alice, 1)
    with monkeypatch.context() as patch:
        patch.setattr(alice.database, "set_meta", Mock(side_effect=Full("the disk is full")))
        await backup.tick(0.0)
    await backup.tick(5.0)
    holdings.delete_pages(alice.writer, pages)
    await start().tick(0.0)
    assert not stored(alice)


async def test_a_disk_without_room_for_two_files_is_left_alone_until_the_file_has_doubled(
    alice: Catalog, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each attempt wakes the disk and fills it to the last byte."""
    await started(alice, file).tick(0.0)
    monkeypatch.setattr(page_stores, "replacing_file", full := Mock(side_effect=OSError(errno.ENOSPC, "full")))
    backup = started(alice, file)
    for hour, (added, attempts) in enumerate([(0, 1), (0, 1), (1, 1), (70, 2), (0, 2)]):
        add(alice, added, 16_000)
        await backup.tick(hour * 3600.0)
        assert (dict(read_pages(file)), backup.failure, full.call_count) == (stored(alice), None, attempts)


async def test_a_read_error_while_pages_are_restored_loses_none(
    alice: Catalog, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pages = add(alice, 2)
    await started(alice, file).tick(0.0)
    lose_database(alice)
    backup = started(alice, file)
    with monkeypatch.context() as patch:
        patch.setattr(page_stores, "pages_in", Mock(side_effect=OSError(errno.EIO, "Input/output error")))
        await backup.tick(0.0)
    assert "cannot be read" in str(backup.failure)
    await backup.tick(10.0)
    assert dict(read_pages(file)) == pages
    assert stored(alice) == pages
