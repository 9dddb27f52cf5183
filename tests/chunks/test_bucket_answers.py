"""A bucket over HTTP whose store refuses, or breaks off in the middle of a listing."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qs, unquote, urlsplit

import pytest
from support.clocks import ManualClock

from collective.chunks import ChunkStore, EncryptedChunk
from collective.chunks.bucket import ABSENT_SECONDS, ROUND_SECONDS
from collective.core.errors import Corrupt, Unreachable
from collective.core.layout import ENCRYPTED_SEGMENT_BYTES
from collective.daemon import object_stores
from collective.daemon.home_folder import HomeFolder
from collective.daemon.object_stores import open_bucket

XML = '<?xml version="1.0" encoding="UTF-8"?>'
DENIED = f"{XML}<Error><Code>AccessDenied</Code><Message>Access Denied</Message></Error>".encode()


class Answers(BaseHTTPRequestHandler):
    """As much of S3 as a node asks for, over a dict. `trouble`: how the store answers now."""

    disable_nagle_algorithm = True  # else each of 256 listings waits 40 ms for an acknowledgement

    protocol_version = "HTTP/1.1"
    objects: dict[str, bytes]
    trouble: str

    def log_message(self, *words: object) -> None: ...

    def _answer(self, status: int, body: bytes = b"", **headers: str) -> None:
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name.replace("_", "-"), value)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def do_PUT(self) -> None:
        content = self.rfile.read(int(self.headers["Content-Length"]))
        if self.trouble == "403":
            return self._answer(403, DENIED)
        self.objects[self._name()] = content
        return self._answer(200, ETag='"1"')

    def _name(self) -> str:
        return unquote(urlsplit(self.path).path).removeprefix("/films/")

    def do_HEAD(self) -> None:
        self.do_GET()

    def do_GET(self) -> None:
        query = parse_qs(urlsplit(self.path).query)
        if self.trouble == "403":
            return self._answer(403, DENIED)
        if "list-type" in query:
            return self._list(query["prefix"][0])
        content = self.objects.get(self._name())
        if content is None:
            return self._answer(404, f"{XML}<Error><Code>NoSuchKey</Code></Error>".encode())
        facts = {"ETag": '"1"', "Last_Modified": "Mon, 21 Dec 2026 10:00:00 GMT"}
        if "Range" not in self.headers:
            return self._answer(200, content, **facts)
        first, last = map(int, self.headers["Range"].removeprefix("bytes=").split("-"))
        if first >= len(content):
            return self._answer(416, f"{XML}<Error><Code>InvalidRange</Code></Error>".encode())
        part = content[first : last + 1]
        facts["Content_Range"] = f"bytes {first}-{first + len(part) - 1}/{len(content)}"
        return self._answer(206, part[: 10 if self.trouble == "short answers" else None], **facts)

    def _list(self, prefix: str) -> None:
        is_whole = not self.trouble or (prefix.endswith("owner/") and self.trouble != "names missing")
        rows = "".join(
            f"<Contents><Key>{name}</Key><Size>{len(content)}</Size><ETag>1</ETag>"
            "<LastModified>2026-12-21T10:00:00.000Z</LastModified></Contents>"
            for name, content in sorted(self.objects.items())
            if name.startswith(prefix) and (is_whole or self.trouble != "names missing")
        )
        body = f"{XML}<ListBucketResult><IsTruncated>false</IsTruncated>{rows}</ListBucketResult>".encode()
        if is_whole or self.trouble == "names missing":
            return self._answer(200, body)
        if self.trouble == "half a document":
            return self._answer(200, body[: len(body) // 2])
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body[: len(body) // 2])
        self.close_connection = True
        return None


@pytest.fixture
def answers(monkeypatch: pytest.MonkeyPatch) -> Iterator[type[Answers]]:
    handler = type("Handler", (Answers,), {"objects": {}, "trouble": ""})
    server = ThreadingHTTPServer(("127.0.0.1", 0), handler)
    thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
    thread.start()
    monkeypatch.setattr(object_stores, "RETRIES", 0)
    settings = {"AWS_ENDPOINT_URL": f"http://127.0.0.1:{server.server_port}", "AWS_REGION": "home"}
    for name, value in {**settings, "AWS_ACCESS_KEY_ID": "key", "AWS_SECRET_ACCESS_KEY": "secret"}.items():
        monkeypatch.setenv(name, value)
    yield handler
    server.shutdown()
    thread.join()
    server.server_close()


@pytest.mark.parametrize("trouble", ["403", "half a document", "connection closed", "names missing"])
async def test_nothing_is_lost_and_nothing_stated_lost(
    answers: type[Answers], trouble: str, tmp_path: Path, make_chunk: Callable[[int, int], EncryptedChunk]
) -> None:
    """For an hour; and all is there afterwards."""
    clock = ManualClock()
    bucket = open_bucket(HomeFolder(tmp_path), "node-02", "node-02@alice.media.collective", "s3://films/a", clock)
    store = ChunkStore(bucket, capacity_bytes=1 << 30)
    chunks = [make_chunk(seed, 1000) for seed in range(3)]
    for chunk in chunks:
        await store.put(chunk.id, chunk.encrypted)
    answers.trouble = trouble
    clock.advance(ROUND_SECONDS)
    for _ in range(7):
        store.look()
        assert bool(store.status().disk_errors) == (trouble != "names missing")
        clock.advance(ABSENT_SECONDS)
    assert store.status().chunk_count == 3
    assert store.missing(b"", 10) == []
    answers.trouble = ""
    store.look()
    assert not store.status().disk_errors
    for chunk in chunks:
        store.check(chunk.id)
    assert store.missing(b"", 10) == []
    await store.close()


async def test_an_object_that_is_too_short_is_broken_and_an_answer_is_not(
    answers: type[Answers], tmp_path: Path, make_chunk: Callable[[int, int], EncryptedChunk]
) -> None:
    clock = ManualClock()
    bucket = open_bucket(HomeFolder(tmp_path), "node-02", "node-02@alice.media.collective", "s3://films/a", clock)
    store = ChunkStore(bucket, capacity_bytes=1 << 30)
    chunks = [make_chunk(seed, 300_000) for seed in range(4)]
    for chunk in chunks:
        await store.put(chunk.id, chunk.encrypted)
    answers.trouble = "short answers"
    for read in (store.check, store.read_hashes):
        with pytest.raises(Unreachable, match="too short"):
            read(chunks[0].id)
    answers.trouble = ""
    store.check(chunks[0].id)
    for name in answers.objects:
        if chunks[0].id.hex() not in name:
            answers.objects[name] = answers.objects[name][:100_000]
    memory = memoryview(bytearray(4 * ENCRYPTED_SEGMENT_BYTES))
    with pytest.raises(Corrupt, match="too short"):
        store.check(chunks[1].id)
    with pytest.raises(Corrupt, match="too short"):
        store.read_hashes(chunks[2].id)
    with pytest.raises(Corrupt, match="too short"):
        store.read_segments(chunks[3].id, 0, 1, memory)
    assert store.missing(b"", 10) == sorted(chunk.id for chunk in chunks[1:])
    await store.close()
