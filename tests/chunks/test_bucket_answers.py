"""A bucket over HTTP whose store refuses, breaks off, or answers what is not true."""

import itertools
import os
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest
from support.clocks import ManualClock
from support.s3_mock import Answers, serve_answers

from collective.chunks import ChunkStore, EncryptedChunk, bucket, object_client
from collective.chunks.bucket import ABSENT_SECONDS, ROUND_SECONDS
from collective.core.address import parse_address
from collective.core.errors import Misconfigured, Unreachable
from collective.core.layout import ENCRYPTED_SEGMENT_BYTES
from collective.daemon import object_stores
from collective.daemon.home_folder import HomeFolder
from collective.daemon.object_stores import open_bucket
from collective.net.data.responses import error_head
from collective.transfer.nodes.record import NodeRecord
from collective.wire import lane_pb2

FOLDERS = 16  # that are listed: each costs a request


@pytest.fixture
def answers(monkeypatch: pytest.MonkeyPatch) -> Iterator[type[Answers]]:
    yield from serve_answers(monkeypatch)


class Node:
    """A store with three chunks, on a bucket."""

    def __init__(self, folder: Path, chunks: list[EncryptedChunk]) -> None:
        self.home, self.clock, self.chunks = HomeFolder(folder), ManualClock(), chunks
        self.store = self.open()

    def open(self, url: str = "s3://films/a") -> ChunkStore:
        opened = open_bucket(self.home, "node-02", "node-02@alice.media.collective", b"key", url, self.clock)
        return ChunkStore(opened, capacity_bytes=1 << 30)

    def wait(self, seconds: float) -> None:
        self.clock.advance(seconds)
        self.store.look()


@pytest.fixture
async def node(
    answers: type[Answers],
    tmp_path: Path,
    make_chunk: Callable[[int, int], EncryptedChunk],
    monkeypatch: pytest.MonkeyPatch,
) -> AsyncIterator[Node]:
    monkeypatch.setattr(bucket, "FOLDERS", FOLDERS)
    chunks = (make_chunk(seed, 70_000) for seed in itertools.count())
    made = Node(tmp_path, list(itertools.islice((chunk for chunk in chunks if chunk.id[0] < FOLDERS), 3)))
    for chunk in made.chunks:
        await made.store.put(chunk.id, chunk.encrypted)
    yield made
    await made.store.close()


@pytest.mark.parametrize(
    ("trouble", "is_reported"),
    [
        ("403", True),
        ("half a document", True),
        ("connection closed", True),
        ("a gateway's page", True),
        ("no such bucket", True),
        ("no reading", True),
        ("names missing", False),
        ("short answers", False),
    ],
)
async def test_nothing_is_lost_and_nothing_stated_lost(
    answers: type[Answers], node: Node, trouble: str, is_reported: bool
) -> None:
    """For half an hour, in which a chunk is read; and all is there afterwards."""
    answers.trouble = trouble
    for _ in range(3):
        with suppress(Unreachable):
            node.store.check(node.chunks[0].id)
        node.wait(ABSENT_SECONDS)
        assert bool(node.store.status().disk_errors) == is_reported
    answers.trouble = ""
    node.wait(0)
    assert not node.store.status().disk_errors
    for chunk in node.chunks:
        node.store.check(chunk.id)


async def test_an_object_that_is_too_short_is_broken(answers: type[Answers], node: Node) -> None:
    for name in answers.objects:
        answers.objects[name] = answers.objects[name][:68_000]
    first, second, third = (chunk.id for chunk in node.chunks)
    memory = memoryview(bytearray(ENCRYPTED_SEGMENT_BYTES))
    with pytest.raises(Unreachable, match="too short"):
        node.store.check(first)
    with pytest.raises(Unreachable, match="too short"):
        node.store.read_hashes(second)
    with pytest.raises(Unreachable, match="too short"):
        node.store.read_segments(third, 0, 1, memory)
    node.wait(ABSENT_SECONDS)
    assert node.store.missing(b"", 10) == sorted([first, second, third])


@pytest.mark.parametrize("trouble", ["a gateway's page", "fails after writing"])
async def test_a_write_that_is_in_doubt_fails_and_leaves_no_object(
    answers: type[Answers], node: Node, trouble: str
) -> None:
    chunk = node.chunks[0]
    node.store.delete([chunk.id])
    before, answers.trouble = set(answers.objects), trouble
    with pytest.raises(Unreachable, match="cannot be written to"):
        await node.store.put(chunk.id, chunk.encrypted)
    answers.trouble = ""
    node.wait(0)
    assert (node.store.has(chunk.id), set(answers.objects)) == (False, before)


async def test_a_deletion_that_fails_is_reported_and_repeated(answers: type[Answers], node: Node) -> None:
    """A listing that still shows the object does not bring the chunk back: nobody would send it again."""
    answers.trouble = "no deleting"
    node.store.delete([node.chunks[0].id])
    node.wait(0)
    assert "does not delete: 403 Forbidden (AccessDenied): Access Denied" in node.store.status().last_disk_error
    answers.trouble = "no such bucket"
    node.wait(0)
    answers.trouble = "late listings"
    node.wait(0)
    assert len(answers.deleted) == 1
    node.wait(ROUND_SECONDS)
    assert not node.store.has(node.chunks[0].id)


@pytest.mark.parametrize("locked", range(3))
async def test_an_object_that_cannot_be_deleted_holds_up_no_other(
    answers: type[Answers], node: Node, locked: int
) -> None:
    answers.trouble = "no deleting"
    node.store.delete(chunk.id for chunk in node.chunks)
    answers.trouble = [name for name in answers.objects if "chunks/" in name][locked]
    for _ in range(2):
        node.wait(0)
        assert "does not delete" in node.store.status().last_disk_error
        assert node.store.status().store_fault == lane_pb2.ONLY_CHANGES
    assert len(answers.deleted) == 2


async def test_a_404_reaches_the_reader_as_unreachable(answers: type[Answers], node: Node) -> None:
    answers.objects.clear()
    with pytest.raises(Unreachable, match="NoSuchKey") as raised:
        node.store.check(node.chunks[0].id)
    assert lane_pb2.LaneError.FromString(error_head(raised.value)).kind == "Unreachable"


async def test_a_node_starts_on_a_full_store(answers: type[Answers], node: Node) -> None:
    """Else nothing could be read there, or deleted to make room."""
    await node.store.close()
    answers.trouble = "full"
    node.store = node.open()
    node.store.check(node.chunks[0].id)
    node.store.delete([node.chunks[0].id])
    assert len(answers.deleted) == 1


@pytest.mark.parametrize(("trouble", "remedy"), [("Garage's quota", "trash empty"), ("nginx's limit", "max_body_size")])
async def test_a_store_that_takes_only_small_objects_is_reported_until_it_takes_chunks(
    answers: type[Answers], node: Node, trouble: str, remedy: str
) -> None:
    chunk = node.chunks[0]
    node.store.delete([chunk.id])
    before, answers.trouble = set(answers.objects), trouble
    with pytest.raises(Unreachable):
        await node.store.put(chunk.id, chunk.encrypted)
    for _ in range(2):
        node.wait(0)
        assert node.store.status().is_read_only
        assert remedy in node.store.status().last_disk_hint
    answers.trouble = ""
    node.wait(0)
    assert (node.store.status().last_disk_error, set(answers.objects)) == ("", before)
    await node.store.put(chunk.id, chunk.encrypted)


async def test_the_endpoint_may_be_written_in_capitals(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    await node.store.close()
    monkeypatch.setenv("AWS_ENDPOINT_URL", os.environ["AWS_ENDPOINT_URL"].upper())
    node.store = node.open()


async def test_no_address_ends_in_a_panic(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    await node.store.close()
    with pytest.raises(Misconfigured, match="look at the bucket's name"):
        node.open("s3://my films/a")
    monkeypatch.setenv("AWS_ENDPOINT_URL_S3", "")
    node.store = node.open()


async def test_a_listing_that_repeats_itself_ends(
    answers: type[Answers], node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(object_client, "NAMES_AT_ONCE", 2)
    answers.trouble = "an endless listing"
    node.wait(0)
    assert "repeats itself" in node.store.status().last_disk_error


async def test_a_key_that_is_renewed_in_its_file_is_used(
    answers: type[Answers], node: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await node.store.close()
    monkeypatch.setattr(object_stores, "KEY_SECONDS", 0)
    node.store = node.open()
    (tmp_path / "credentials").write_text("[default]\naws_access_key_id=renewed\n")
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(tmp_path / "credentials"))
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    answers.key = "renewed"
    node.store.check(node.chunks[0].id)


async def test_one_unreadable_object_does_not_make_the_node_silent(answers: type[Answers], node: Node) -> None:
    """It may stay so for ever, and no copy at a silent node counts for `--level two`."""
    (name,) = (name for name in answers.objects if node.chunks[0].id.hex() in name)
    for answers.trouble, is_silent in ((f"500 for {name}", False), ("no reading", True), ("", False)):
        with suppress(Unreachable):
            node.store.check(node.chunks[0].id)
        node.wait(0)
        status = node.store.status()
        status.storage_path = "s3://films/a"
        record = NodeRecord(parse_address("node-02@alice.media.collective"), 0, {}, [], [], status=status)
        assert (bool(record.store_read_error), record.is_silent_to_others) == (bool(answers.trouble), is_silent)
