"""Answers clients without a certificate on the data port: one question, one answer, then the connection ends.

    u32 length, big-endian   message   -->
                                       <--   u32 length   message

The client is unknown, so questions are small, connections short, and each address may have few of them. The handler
decides what may be asked. Members' connections have limits of their own.
"""

import asyncio
import contextlib
import ssl
import struct
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial

from google.protobuf.message import DecodeError

from collective.core.clock import Clock
from collective.core.errors import CollectiveError, Corrupt, Refused, Unreachable, error_named
from collective.core.observe import Observer
from collective.core.rare_events import RareEvents
from collective.core.tasks import Tasks
from collective.net.acceptor import network_of
from collective.net.endpoints import join_host_port
from collective.net.host_names import HOST_NAMES
from collective.net.packet_size import open_socket
from collective.net.racing import first_to_succeed
from collective.net.tls import PROXY_HINT, Chain, dns_silence, handshake_error, peer_chain, stalled_handshake
from collective.wire import admission_pb2

MAX_QUESTION_BYTES = 16 << 10
MAX_ANSWER_BYTES = 16 << 20
QUESTION_SECONDS = 10.0
ANSWER_SECONDS = 20.0
CONNECT_SECONDS = 10.0  # TCP and TLS, with lost packets sent again after 1 and 3 s
MAX_CONNECTIONS = 64
MAX_CONNECTIONS_PER_ADDRESS = 8
QUESTIONS_PER_MINUTE = 30  # of one address
MAX_COUNTED_ADDRESSES = 4096
LENGTH = struct.Struct(">I")


class GuestService:
    """The answering side: takes over connections without a client certificate. `answer` raises nothing."""

    def __init__(self, answer: Callable[[bytes], Awaitable[bytes]], clock: Clock, observer: Observer) -> None:
        self._answer = answer
        self._clock = clock
        self._observer = RareEvents(observer, clock)
        self.open: dict[asyncio.Transport, str] = {}  # -> the address that it comes from
        self._asked: Counter[str] = Counter()  # questions in this minute
        self._minute = 0
        self.tasks = Tasks()

    def take(self, transport: asyncio.Transport) -> None:
        """Serve a connection whose handshake is done, or cut it when there are too many."""
        address = network_of(str((transport.get_extra_info("peername") or ("",))[0]))
        if len(self.open) >= MAX_CONNECTIONS or list(self.open.values()).count(address) >= MAX_CONNECTIONS_PER_ADDRESS:
            self._observer.warning("guest.refused", reason="too many connections", address=address)
            transport.abort()
            return
        self.open[transport] = address
        transport.set_protocol(_GuestConnection(transport, self))

    async def close(self) -> None:
        """End what is being answered."""
        await self.tasks.cancel()

    def admits_question(self, transport: asyncio.Transport) -> bool:
        """Count a question. A proxy's health checks ask none, and come from the same address as its callers."""
        address = self.open[transport]
        minute = int(self._clock.monotonic() // 60)
        if minute != self._minute or len(self._asked) > MAX_COUNTED_ADDRESSES:
            self._minute = minute
            self._asked.clear()
        self._asked[address] += 1
        if self._asked[address] > QUESTIONS_PER_MINUTE:
            self._observer.warning("guest.refused", reason="too many questions from there", address=address)
            return False
        return True

    async def reply(self, transport: asyncio.Transport, question: bytes) -> None:
        answer = await self._answer(question)
        if not transport.is_closing():
            transport.write(LENGTH.pack(len(answer)) + answer)
            transport.close()  # when it is written


class _GuestConnection(asyncio.Protocol):
    """Reads one question; a connection that takes too long is cut."""

    def __init__(self, transport: asyncio.Transport, service: GuestService) -> None:
        self._transport = transport
        self._service = service
        self._received = bytearray()
        self._timer = asyncio.get_running_loop().call_later(QUESTION_SECONDS, transport.abort)

    def data_received(self, data: bytes) -> None:
        self._received += data
        if len(self._received) < LENGTH.size:
            return
        (length,) = LENGTH.unpack_from(self._received)
        if length > MAX_QUESTION_BYTES or len(self._received) > LENGTH.size + length:
            self._transport.abort()
        elif len(self._received) == LENGTH.size + length:
            if not self._service.admits_question(self._transport):
                self._transport.abort()
                return
            self._timer.cancel()
            self._timer = asyncio.get_running_loop().call_later(ANSWER_SECONDS, self._transport.abort)
            self._service.tasks.start(self._service.reply(self._transport, bytes(self._received[LENGTH.size :])))

    def connection_lost(self, exc: Exception | None) -> None:
        self._timer.cancel()
        del self._service.open[self._transport]


async def ask_as_guest(host: str, port: int, question: bytes) -> tuple[bytes, Chain]:
    """One question, without a certificate: the answer, and the certificates that the other side showed.

    They are not judged here: the newcomer does not know the federation's root yet. Raises: Unreachable, Corrupt.
    """
    connection = await _connect(host, port)
    return await connection.ask(question), connection.chain


def read_reply(raw: bytes) -> admission_pb2.GuestReply:
    """Raises: Corrupt, and what the home that answered raised."""
    try:
        reply = admission_pb2.GuestReply.FromString(raw)
    except DecodeError as error:
        raise Corrupt("the answer is not a coordinator's") from error
    if reply.HasField("error"):
        raise error_named(reply.error.kind, reply.error.message[:1000], reply.error.hint[:1000])
    return reply


async def ask_first_as_guest[Answer](
    places: Sequence[tuple[str, int]],
    question: bytes,
    read: Callable[[bytes], Answer],
    elsewhere: tuple[type[CollectiveError], ...],
) -> Answer:
    """Ask the place that connects first, and return `read` of its answer. Another place is asked only after an error of
    the kinds in `elsewhere`. Raises: the error of the last place asked; if none connected, why the first is
    unreachable.

    Raises: what the last one that was asked failed with; when none could be, why the first cannot be reached.
    """
    left = list(places)
    failure: CollectiveError | None = None
    while left:
        try:
            connection = await first_to_succeed([partial(_connect, *place) for place in left], _Connection.abort)
        except CollectiveError as error:
            failure = failure or error.bare()
            break
        left.remove(connection.place)
        try:
            return read(await connection.ask(question))
        except elsewhere as error:
            failure = error
    raise failure or Unreachable("no address of a home that could be asked is known")


@dataclass(frozen=True)
class _Connection:
    """A connection to a home, for one question."""

    place: tuple[str, int]
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter
    chain: Chain

    async def ask(self, question: bytes) -> bytes:
        """The answer; then the connection is closed. Raises: Unreachable, Corrupt."""
        who = _home_at(*self.place)
        try:
            async with asyncio.timeout(ANSWER_SECONDS):
                self.writer.write(LENGTH.pack(len(question)) + question)
                (length,) = LENGTH.unpack(await self.reader.readexactly(LENGTH.size))
                if length > MAX_ANSWER_BYTES:
                    raise Corrupt(f"{who} does not answer as a coordinator does", PROXY_HINT)
                return await self.reader.readexactly(length)
        except asyncio.IncompleteReadError as error:
            raise Unreachable(
                f"{who} closed the connection",
                f"name its data port, usually 8002; or it was asked too often: try again in a minute; {PROXY_HINT}",
            ) from error
        except OSError as error:
            raise handshake_error(error, who) from error
        finally:
            self.abort()

    def abort(self) -> None:
        """Close it without TLS's close_notify, which a home that hangs would not answer."""
        self.writer.transport.abort()


async def _connect(host: str, port: int) -> _Connection:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    who = _home_at(host, port)
    on_timeout: Unreachable | None = dns_silence(who)

    async def connect(address: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        nonlocal on_timeout
        opened = await open_socket(address, port, small=True)  # a guest sends little
        on_timeout = stalled_handshake(who)
        return await asyncio.open_connection(sock=opened, ssl=context, server_hostname=host)

    try:
        async with asyncio.timeout(CONNECT_SECONDS):
            attempts, on_timeout = [partial(connect, one) for one in await HOST_NAMES.addresses(host)], None
            reader, writer = await first_to_succeed(attempts, lambda late: late[1].transport.abort())
    except OSError as error:
        failure = on_timeout if on_timeout and isinstance(error, TimeoutError) else handshake_error(error, who)
        if isinstance(error, ssl.SSLError | ConnectionResetError):  # something took the connection
            failure.hint = failure.hint or f"check the address, and that a tunnel to it is up; {PROXY_HINT}"
        raise failure from error
    with contextlib.suppress(Refused):
        if chain := peer_chain(writer.get_extra_info("ssl_object")):
            return _Connection((host, port), reader, writer, chain)
    writer.transport.abort()
    raise Corrupt(f"{who} shows no certificate that can be read")


def _home_at(host: str, port: int) -> str:
    return f"the home at {join_host_port(host, port)}"
