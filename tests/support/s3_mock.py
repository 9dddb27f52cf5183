"""An S3 server on loopback that fails on demand."""

import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, unquote, urlsplit

import pytest

from collective.daemon import object_stores

XML = '<?xml version="1.0" encoding="UTF-8"?>'
DENIED = f"{XML}<Error><Code>AccessDenied</Code><Message>Access Denied</Message></Error>".encode()
NO_BUCKET = f"{XML}<Error><Code>NoSuchBucket</Code></Error>".encode()
QUOTA = f"{XML}<Error><Code>AccessDenied</Code><Message>Bucket size quota is reached</Message></Error>".encode()
LIMITS = {"Garage's quota": (403, QUOTA), "nginx's limit": (413, b"<html>Too large</html>")}  # small objects pass
PAGE = b"<html>" + b"Down for maintenance. " * 100 + b"</html>"


class Answers(BaseHTTPRequestHandler):
    """As much of S3 as a node asks for, over a dict. `trouble`: how the store answers now, or the one object that it
    does not delete."""

    disable_nagle_algorithm = True  # else each listing waits 40 ms for an acknowledgement

    protocol_version = "HTTP/1.1"
    objects: dict[str, bytes]
    trouble: str
    deleted: dict[str, bytes]
    key = "key"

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
        if self.trouble in ("403", "full"):
            return self._answer(403, DENIED)
        if self.trouble in LIMITS and len(content) > 60_000:
            return self._answer(*LIMITS[self.trouble])
        if self.trouble != "a gateway's page":
            self.objects[self._name()] = content
        return self._answer(400 if self.trouble == "fails after writing" else 200, ETag='"1"')

    def do_DELETE(self) -> None:
        if self.trouble in ("no deleting", self._name()):
            return self._answer(403, DENIED)
        if self.trouble == "no such bucket":
            return self._answer(404, NO_BUCKET)
        self.deleted[self._name()] = self.objects.pop(self._name(), b"")
        return self._answer(204)

    def _name(self) -> str:
        return unquote(urlsplit(self.path).path).removeprefix("/films/")

    def do_HEAD(self) -> None:
        self.do_GET()

    def do_GET(self) -> None:
        query = parse_qs(urlsplit(self.path).query)
        if self.trouble == "403" or f"Credential={self.key}/" not in self.headers["Authorization"]:
            return self._answer(403, DENIED)
        if self.trouble == "a gateway's page":
            return self._answer(200, PAGE, ETag='"1"')
        if "list-type" in query:
            return self._list(query["prefix"][0])
        if self.trouble == "no such bucket":
            return self._answer(404, NO_BUCKET)
        if self.trouble == "no reading" and self.command == "GET":
            return self._answer(403, DENIED)
        if self.trouble == f"500 for {self._name()}":
            return self._answer(500)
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
        is_whole = self.trouble not in ("half a document", "connection closed") or prefix.endswith("owner/")
        shown = {"names missing": {}, "late listings": self.objects | self.deleted}.get(self.trouble, self.objects)
        rows = "".join(
            f"<Contents><Key>{name}</Key><Size>{len(content)}</Size><ETag>1</ETag>"
            "<LastModified>2026-12-21T10:00:00.000Z</LastModified></Contents>"
            for name, content in sorted(shown.items())
            if name.startswith(prefix)
        )
        if self.trouble == "an endless listing":
            rows += "<NextContinuationToken>again</NextContinuationToken>"
        body = f"{XML}<ListBucketResult><IsTruncated>false</IsTruncated>{rows}</ListBucketResult>".encode()
        if is_whole:
            return self._answer(200, body)
        if self.trouble == "half a document":
            return self._answer(200, body[: len(body) // 2])
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body[: len(body) // 2])
        self.close_connection = True
        return None


def serve_answers(monkeypatch: pytest.MonkeyPatch) -> Iterator[type[Answers]]:
    handler = type("Handler", (Answers,), {"objects": {}, "deleted": {}, "trouble": ""})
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
