"""The copy of the database's pages on the node's disk, or in its bucket."""

from __future__ import annotations

import errno
import os
import random
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest
from obstore.store import MemoryStore
from support.catalogs import TestFederation

from collective.catalog import Catalog, holdings
from collective.chunks import page_name
from collective.chunks.object_client import ObjectClient
from collective.health.component_findings import page_backup_findings
from collective.transfer.feeds import bucket_pages
from collective.transfer.feeds.bucket_pages import BucketPages
from collective.transfer.feeds.page_backup import MAGIC, PageBackup, read_pages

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
    return PageBackup(alice, file, file.with_name("marker").exists)


def add(alice: Catalog, count: int, size_bytes: int = 100) -> dict[bytes, bytes]:
    pages = {page_name(page): page for page in (os.urandom(size_bytes) for _ in range(count))}
    holdings.put_pages(alice.writer, pages)
    return pages


def stored(alice: Catalog) -> dict[bytes, bytes]:
    return dict(alice.database.rows("SELECT name, page FROM pages"))


def lose_database(alice: Catalog) -> None:
    alice.database.execute("DELETE FROM pages")
    alice.database.execute("DELETE FROM meta WHERE key LIKE 'page_backup_%' OR key LIKE 'bucket_pages_%'")


@pytest.mark.parametrize("seed", range(8))
async def test_the_file_has_every_page_whatever_is_added_and_deleted(alice: Catalog, file: Path, seed: int) -> None:
    """SQLite gives the rowids of the newest pages again. Deleted pages never come back by a restart."""
    dice, backup, wanted = random.Random(seed), started(alice, file), {}
    for _ in range(25):
        for name in list(wanted)[-dice.randrange(1, 4) :] if dice.random() < 0.4 else ():
            alice.database.execute("DELETE FROM pages WHERE name = ?", name)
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
    recorded = alice.database.rows("SELECT key, value FROM meta WHERE key LIKE 'page_backup_%'")
    alice.database.execute("DELETE FROM pages")
    new = add(alice, 2)
    await started(alice, file).tick(0.0)
    lose_database(alice)
    holdings.put_pages(alice.writer, old)
    alice.database.execute_many("INSERT INTO meta VALUES (?, ?)", recorded)
    await started(alice, file).tick(0.0)
    assert stored(alice) == old | new


async def test_deleted_pages_leave_the_file(alice: Catalog, file: Path) -> None:
    backup = started(alice, file)
    for _ in range(40):
        before = stored(alice)
        add(alice, 20, 16_000)
        await backup.tick(0.0)
        alice.database.execute_many("DELETE FROM pages WHERE name = ?", [(name,) for name in before])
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


def in_bucket(alice: Catalog, objects: Mock) -> BucketPages:
    return BucketPages(alice, lambda: ObjectClient(objects, "s3://films/a"), lambda: True)


@pytest.mark.parametrize("seed", range(2))
async def test_a_bucket_keeps_every_page_through_failures_and_older_databases(
    alice: Catalog, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bucket_pages, "SLACK_BYTES", 1)
    monkeypatch.setattr(bucket_pages, "SEGMENT_BYTES", 200)
    monkeypatch.setattr("collective.transfer.feeds.page_backup.PAGES_AT_ONCE", 2)
    dice, objects, database = random.Random(seed), Mock(wraps=MemoryStore()), alice.database
    backup, safe, copies = in_bucket(alice, objects), {}, [([], [])]
    for step in range(40):
        if dice.random() < 0.2 and (names := list(stored(alice))):
            database.execute("DELETE FROM pages WHERE name = ?", names[-1])
            safe.pop(names[-1], None)
        add(alice, dice.randrange(3))
        failing = getattr(objects, dice.choice(["put", "head", "get", "list", "delete"]))
        failing.side_effect = OSError("refused")
        await backup.tick(step * 100.0)
        failing.side_effect = None
        if backup.failure is None:
            assert safe.items() <= stored(alice).items()
            safe = stored(alice)
        recorded = database.rows("SELECT key, value FROM meta WHERE key LIKE 'bucket_pages_%'")
        copies.append((database.rows("SELECT rowid, name, page FROM pages"), recorded))
        if dice.random() < 0.3:
            pages, recorded = dice.choice([copies[0], copies[-1], dice.choice(copies)])
            lose_database(alice)
            database.execute_many("INSERT INTO pages (rowid, name, page) VALUES (?, ?, ?)", pages)
            database.execute_many("INSERT INTO meta VALUES (?, ?)", recorded)
            backup = in_bucket(alice, objects)
    assert safe


async def test_a_bucket_gets_few_requests_and_objects(alice: Catalog, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bucket_pages, "SLACK_BYTES", 1)
    objects = Mock(wraps=MemoryStore())
    objects.put("pages/0123456789abcd-00000000-01234567", GOLDEN.read_bytes())
    backup = in_bucket(alice, objects)
    for _ in range(10):
        add(alice, 1)
        await backup.tick(0.0)
    assert b"a page" in stored(alice).values()
    assert len(objects.list().collect()) <= 3
    objects.reset_mock()
    await in_bucket(alice, objects).tick(0.0)
    assert [call[0] for call in objects.method_calls] == ["list"]
