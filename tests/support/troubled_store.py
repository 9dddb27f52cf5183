"""What stands between a node and its object store when that is in trouble: it refuses, and breaks off answers.

    with TroubledStore(port_of_the_store, seed=7, network="/run/netns/erin") as store:
        environment["AWS_ENDPOINT_URL"] = store.url

`done` counts its tricks by name. Each spell of SPELL_SECONDS has its own share of requests that fail, up to all.
"""

import ctypes
import http.client
import os
import re
import socket
import threading
import time
from collections import Counter
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from random import Random
from types import TracebackType

SPELL_SECONDS = 20.0
SHARES = (0.1, 0.1, 0.3, 0.3, 0.6, 1.0)
TRICKS = ("503", "403", "503 after it was done", "cut", "short")
CLONE_NEWNET = 0x40000000
NOT_PASSED_ON = {"connection", "content-length", "date", "server", "transfer-encoding"}


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    store: TroubledStore

    def log_message(self, *words: object) -> None: ...

    def handle(self) -> None:
        with suppress(ConnectionError):  # the node gave up its request
            super().handle()

    def _pass_on(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        trick = self.store.trick()
        if trick in ("503", "403"):
            return self._refuse(int(trick))
        upstream = http.client.HTTPConnection("127.0.0.1", self.store.target, timeout=60)
        try:
            upstream.request(self.command, self.path, body, dict(self.headers))
            answer = upstream.getresponse()
            content = answer.read()
        except OSError, http.client.HTTPException:
            return self._refuse(502)
        finally:
            upstream.close()
        if trick == "503 after it was done":
            return self._refuse(503)
        if trick == "short" and answer.status < 300:
            content = _shortened(content)
        self.send_response(answer.status)
        for name, value in answer.getheaders():
            if name.lower() not in NOT_PASSED_ON:
                self.send_header(name, value)
        size_text = answer.getheader("Content-Length", "0") if self.command == "HEAD" else str(len(content))
        self.send_header("Content-Length", size_text)
        self.end_headers()
        if trick == "cut":
            content = content[: len(content) // 2]
            self.close_connection = True
        if self.command != "HEAD":
            self.wfile.write(content)
        return None

    def _refuse(self, status: int) -> None:
        code = {403: "AccessDenied", 503: "SlowDown"}.get(status, "InternalError")
        content = f'<?xml version="1.0" encoding="UTF-8"?><Error><Code>{code}</Code></Error>'.encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/xml")
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(content)


for method in ("GET", "HEAD", "PUT", "POST", "DELETE"):
    setattr(_Handler, f"do_{method}", _Handler._pass_on)


def _shortened(content: bytes) -> bytes:
    """A listing without each second name; of other answers the first half."""
    if b"<ListBucketResult" not in content:
        return content[: len(content) // 2]
    names = re.findall(rb"<Contents>.*?</Contents>", content, re.DOTALL)
    for name in names[::2]:
        content = content.replace(name, b"")
    return content


class TroubledStore:
    """A context manager. `target`: the store's port here; `network`: the file of the network namespace in which it is
    reached at `url`, "" for this one. `is_calm`: everything passes."""

    def __init__(self, target: int, seed: int, network: str = "") -> None:
        self.target, self.is_calm = target, False
        self.done: Counter[str] = Counter()
        self._seed, self._chance = seed, Random(seed)
        listener = _listener(network)
        self.url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        handler = type("Handler", (_Handler,), {"store": self})
        self._server = ThreadingHTTPServer(("127.0.0.1", 0), handler, bind_and_activate=False)
        self._server.socket.close()
        self._server.socket = listener
        self._server.daemon_threads = True
        self._thread = threading.Thread(target=self._server.serve_forever, name="store in trouble")

    def trick(self) -> str:
        """What happens to the next request; "" for nothing."""
        spell = int(time.monotonic() / SPELL_SECONDS)
        share = 0.0 if self.is_calm else Random(f"{self._seed} {spell}").choice(SHARES)
        trick = self._chance.choice(TRICKS) if self._chance.random() < share else ""
        self.done[trick or "passed"] += 1
        return trick

    def __enter__(self) -> TroubledStore:
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._server.shutdown()
        self._thread.join(10)
        self._server.server_close()


def _listener(network: str) -> socket.socket:
    """A socket belongs to the network in which its thread was when it made it."""
    made: list[socket.socket] = []

    def listen() -> None:
        if network:
            namespace = os.open(network, os.O_RDONLY)
            if ctypes.CDLL(None, use_errno=True).setns(namespace, CLONE_NEWNET):
                raise OSError(ctypes.get_errno(), "setns", network)
            os.close(namespace)
        made.append(socket.create_server(("127.0.0.1", 0)))

    thread = threading.Thread(target=listen)
    thread.start()
    thread.join()
    return made[0]
