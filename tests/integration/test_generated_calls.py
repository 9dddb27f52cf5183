"""A real home is asked whatever comes to mind, by members of each right: none gets what its rights do not give, and its
owner uses it meanwhile.

Most calls are nearly right: they name what is there, and carry the ticket of a member who may read. Some are large.
"""

import asyncio
import contextlib
import os
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import Random

import pytest
from google.protobuf import message_factory
from google.protobuf.message import Message
from hypothesis import given
from hypothesis import strategies as st
from support.homes import Federation, Home
from support.laws import law
from support.odd_messages import OddMessages

from collective.core.address import FederatedAddress
from collective.core.errors import CollectiveError
from collective.core.layout import decode_page
from collective.daemon.runtime import SystemClock
from collective.identity import Credentials, TrustStore
from collective.net.data.connection import DataConnection
from collective.net.data.dial import Dialer
from collective.net.paths.table import PathTable
from collective.net.rpc.client import Channels
from collective.net.rpc.server import contract_methods
from collective.wire import control_pb2, lane_pb2, submit_pb2

pytestmark = [pytest.mark.timeout(180), pytest.mark.long]

ALICE = "alice.media.collective"
NAME, CONTENT = b"tax-return-4711", b"what the casino got: 12,345"
MEMORY_BYTES = 1 << 30
"""What the coordinator's process may have: the kernel refuses it more (RLIMIT_DATA)."""
LARGE_CALLS_BYTES = (30 << 20, 50 << 20, 60 << 20)
CALL_SECONDS = 5
AT_ONCE = 16
FILM_BYTES = 300_000
ENCRYPTED_BYTES = range(FILM_BYTES + 1, FILM_BYTES + 20_000)  # with tags and hashes
ASKED_OVER_DATA: dict[int, type[Message]] = {
    lane_pb2.LANE_PRESENT: lane_pb2.PresentRequest,
    lane_pb2.LANE_PRESENT_PAGE: lane_pb2.PresentPageRequest,
    lane_pb2.LANE_READ: lane_pb2.ReadRequest,
    lane_pb2.LANE_OPEN_READ: lane_pb2.OpenReadRequest,
    lane_pb2.LANE_HAS: lane_pb2.HasRequest,
    lane_pb2.LANE_OPEN_VERSION: control_pb2.OpenVersionRequest,
    lane_pb2.LANE_OPEN_VERSIONS: control_pb2.OpenVersionsRequest,
    lane_pb2.LANE_RESERVE_NAME: submit_pb2.ReserveNameRequest,
    lane_pb2.LANE_BEGIN_UPLOAD: control_pb2.BeginUploadRequest,
    lane_pb2.LANE_CHUNKS: lane_pb2.ChunksRequest,
}


class Member:
    """A member's own program, with its coordinator's certificate."""

    def __init__(self, home: Home, alice: Home) -> None:
        self.name = home.name
        self._alice = alice
        self._keys = Credentials.load(home.path / "identity", "coord")
        self._trust = TrustStore(self._keys.root, self._keys.identity.member_domain)
        self._connections: dict[str, DataConnection] = {}
        self._connecting = asyncio.Lock()
        self._channels: Channels | None = None

    async def ask(self, method: str, request: Message) -> bytes:
        """All that comes back, as bytes."""
        if self._channels is None:
            self._channels = Channels(self._keys, self._trust)
        described = contract_methods()[method]
        reply_type = message_factory.GetMessageClass(described.output_type)
        to, place = FederatedAddress("coord", ALICE), f"127.0.0.1:{self._alice.ports[0]}"
        if not described.server_streaming:
            reply = await self._channels.unary(to, place, method, request, reply_type, CALL_SECONDS)
            return bytes(reply.SerializeToString())
        answers = self._channels.stream(to, place, method, request, reply_type)
        got = b""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(1), contextlib.aclosing(answers):
                async for answer in answers:
                    got += answer.SerializeToString()
        return got

    async def ask_over_data(self, part: str, method: int, request: Message, page: bytes) -> bytes:
        """The same over a data connection. Some methods want their request in the head, some in the body, and those
        that read a page there."""
        async with self._connecting:
            connection = self._connections.get(part)
            if connection is None or connection.is_closed:
                connection = self._connections[part] = await self._connect(part)
        raw = request.SerializeToString()
        body = page if method in (lane_pb2.LANE_PRESENT_PAGE, lane_pb2.LANE_OPEN_READ) else raw
        reply = await connection.call(method, raw, body, timeout_seconds=CALL_SECONDS)
        return bytes(reply.head) + bytes(reply.body)

    async def _connect(self, part: str) -> DataConnection:
        port = self._alice.ports[1 if part == "coord" else 2]
        dial = Dialer(self._keys, self._trust, PathTable(SystemClock()), SystemClock())
        return await dial(FederatedAddress(part, ALICE), f"127.0.0.1:{port}")

    async def close(self) -> None:
        for connection in self._connections.values():
            await connection.close()
        if self._channels is not None:
            await self._channels.close()


class Asked:
    """alice's home with a hidden file, a film, and members who may read, write elsewhere, do neither, or could once."""

    def __init__(self, federation: Federation, folder: Path) -> None:
        self.alice = federation.found("alice")
        homes = [federation.join(name) for name in ("reader", "writer", "former", "nobody")]
        self.alice.prefix = ["prlimit", f"--data={MEMORY_BYTES}", "--"]
        self.alice.start()
        self.alice.prefix = []
        self.node_pid = self.alice.node_pid()
        self.folder = folder
        (folder / "small").write_bytes(CONTENT)
        (folder / "film").write_bytes(os.urandom(FILM_BYTES))
        self.alice.ok("datastore", "create", "/home", "--replicas", "1")
        self.alice.ok("mkdir", "/home/open")
        self.alice.ok("put", folder / "small", f"/home/{NAME.decode()}")
        self.alice.ok("put", folder / "film", "/home/film")
        self.alice.ok("datastore", "grant", "/home", "read", "reader")
        self.alice.ok("datastore", "grant", "/home/open", "write", "writer")
        self.alice.ok("datastore", "grant", "/home", "read", "former")
        self.alice.ok("datastore", "revoke", "/home", "read", "former")
        self.members = {home.name: Member(home, self.alice) for home in homes}
        with closing(sqlite3.connect(f"file:{self.alice.path / 'catalog.db'}?mode=ro", uri=True)) as database:
            ((self.store, self.version),) = database.execute("SELECT feed_id, version_id FROM versions").fetchall()
            keys = [key for (key,) in database.execute("SELECT key FROM keys")]
        files = (path for path in self.alice.path.rglob("*") if path.is_file())
        (chunk,) = [path for path in files if path.stat().st_size in ENCRYPTED_BYTES]
        self.encrypted = [chunk.read_bytes()[at : at + 32] for at in range(5_000, FILM_BYTES, 50_000)]
        self.secrets = [NAME, CONTENT, *keys, *self.encrypted]
        self.runner = asyncio.Runner()

    async def open_film(self, member: str) -> control_pb2.OpenVersionReply:
        request = control_pb2.OpenVersionRequest(store_id=self.store, version_id=self.version, with_pages=True)
        return control_pb2.OpenVersionReply.FromString(
            await self.members[member].ask("/collective.v1.Federation/OpenVersion", request)
        )

    def use_as_owner(self) -> None:
        """Store a file, read it back, and list it."""
        content = os.urandom(FILM_BYTES)
        (self.folder / "mine").write_bytes(content)
        self.alice.ok("put", self.folder / "mine", "/home/mine")
        self.alice.ok("get", "/home/mine", self.folder / "back")
        assert (self.folder / "back").read_bytes() == content
        assert {NAME.decode(), "mine"} <= set(self.alice.ok("ls", "/home").out.splitlines())

    async def close(self) -> None:
        for member in self.members.values():
            await member.close()

    def peak_bytes(self) -> int:
        """The most memory that the coordinator had."""
        assert self.alice.coordinator is not None
        status = Path(f"/proc/{self.alice.coordinator.pid}/status").read_text()
        return int(status.partition("VmHWM:")[2].split()[0]) * 1024


@pytest.fixture
def asked(federation: Federation, tmp_path: Path) -> Iterator[Asked]:
    made = Asked(federation, tmp_path)
    yield made
    made.runner.run(made.close())
    made.runner.close()


def generated(asked: Asked, film: control_pb2.OpenVersionReply, rng: Random) -> Iterator[tuple[str, str, Message]]:
    """(part, method, request): nearly right ones, as somebody would send who has seen what the reader got."""
    ids = [decode_page(page)[0].id or b"" for page in film.pages]
    odd = OddMessages(rng, [asked.store, asked.version, film.signed_ticket, *film.layout.pages, *ids])
    read = lane_pb2.ReadRequest(handle=1, chunk_id=ids[0], segment_count=2, with_hashes=True)
    shown = lane_pb2.PresentRequest(
        signed_ticket=film.signed_ticket,
        size_bytes=film.layout.size_bytes,
        pages=film.layout.pages,
        chunk_size_bytes=film.layout.chunk_size_bytes,
        coding_k=film.layout.coding.k,
    )
    like: dict[type[Message], Message] = {
        lane_pb2.ReadRequest: read,
        lane_pb2.PresentRequest: shown,
        lane_pb2.OpenReadRequest: lane_pb2.OpenReadRequest(present=shown, read=read),
        lane_pb2.HasRequest: lane_pb2.HasRequest(chunk_ids=ids, sealed_sizes=[FILM_BYTES], store_id=asked.store),
        control_pb2.OpenVersionRequest: control_pb2.OpenVersionRequest(
            store_id=asked.store, version_id=asked.version, with_pages=True, with_content=True
        ),
        control_pb2.OpenVersionsRequest: control_pb2.OpenVersionsRequest(
            store_id=asked.store, version_ids=[asked.version], with_beginnings=True
        ),
        control_pb2.FetchPagesRequest: control_pb2.FetchPagesRequest(
            store_id=asked.store, version_id=asked.version, names=film.layout.pages
        ),
    }
    for name, described in contract_methods().items():
        kind = message_factory.GetMessageClass(described.input_type)
        yield "", name, odd.make(kind, like.get(kind))
    for size in LARGE_CALLS_BYTES:
        yield "", "/collective.v1.Federation/Ping", control_pb2.PingRequest(payload=bytes(size))
    for part in ("coord", "node-01"):
        for number, kind in ASKED_OVER_DATA.items():
            yield part, str(number), odd.make(kind, like.get(kind))
            if kind in like:
                yield part, str(number), like[kind]


async def ask_all(asked: Asked, seed: int) -> int:
    """How many calls were answered otherwise than by an error."""
    film = await asked.open_film("reader")
    calls = list(generated(asked, film, Random(seed)))
    answered = 0
    read: list[bytes] = []

    async def ask(member: Member, part: str, method: str, request: Message) -> None:
        nonlocal answered
        try:
            if part:
                got = await member.ask_over_data(part, int(method), request, film.pages[0])
            else:
                got = await member.ask(method, request)
        except CollectiveError as error:
            got = str(error).encode()
        else:
            answered += 1
        if member.name == "reader":
            read.append(got)
        elif any(secret in got for secret in asked.secrets):
            raise AssertionError(f"{member.name} learns by {part} {method}: {request}")

    for name in ("writer", "former", "nobody"):
        for at in range(0, len(calls), AT_ONCE):
            await asyncio.gather(*(ask(asked.members[name], *call) for call in calls[at : at + AT_ONCE]))
    node = [call for call in calls if call[:2] == ("node-01", str(lane_pb2.LANE_OPEN_READ))]
    await ask(asked.members["reader"], *node[-1])
    assert asked.encrypted[0] in read[0], "the same call gives the film to who may read it"
    return answered


async def ask_while_used(asked: Asked, seed: int) -> int:
    asking = asyncio.ensure_future(ask_all(asked, seed))
    while not asking.done():
        await asyncio.to_thread(asked.use_as_owner)
    return await asking


@law(4, derandomize=True)
@given(seed=st.integers(0, 1 << 32))
def test_no_call_gives_what_the_rights_do_not(asked: Asked, seed: int) -> None:
    assert asked.alice.coordinator is not None
    assert asked.runner.run(ask_while_used(asked, seed)) > 4, "most are refused, some answered with nothing"
    assert asked.alice.coordinator.poll() is None, "the coordinator ended"
    assert asked.alice.node_pid() == asked.node_pid, "the node ended"
    assert asked.peak_bytes() < MEMORY_BYTES
