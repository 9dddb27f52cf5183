"""One gRPC call, with its errors mapped to this project's kinds; and the channel to one's own coordinator."""

import asyncio
from collections.abc import AsyncGenerator

import grpc
from google.protobuf.message import Message

from collective.core.errors import CollectiveError, Full, Refused, Unreachable, error_named
from collective.core.sizes import MIB
from collective.core.versions import CONTROL
from collective.net.decoding import decoded
from collective.net.host_names import UNKNOWN_NAME
from collective.net.rpc.quiet_threads import check_threads

# A CompleteCopy of a 4 TB film carries 1,000 pages of each kind, 35 MB; what is larger is cut by its writer.
MESSAGE_LIMIT_BYTES = 64 * MIB
ERROR_KEY = "collective-error-bin"
VERSIONS_KEY = "collective-versions"
REASONS = {
    "Socket closed": "the connection was closed at once",
    "Connection reset": "the connection was closed at once",
    "Cancelling all calls": "it was stopped during the call",
    "Connection timed out": "no answer",
    "ping timeout": "no answer any more",
    "No route to host": "there is no such machine in that network",
    "Network is unreachable": "there is no way to that network",
    "resolving": UNKNOWN_NAME,
    "DNS resolution": UNKNOWN_NAME,
    "WRONG_VERSION_NUMBER": "another program answers there, without TLS",
    "Handshake read failed": "the TLS handshake got no answer",
}
"""Why a connection failed, in plain words, by a part of gRPC's message."""
OPTIONS = (
    ("grpc.max_receive_message_length", MESSAGE_LIMIT_BYTES),
    ("grpc.max_send_message_length", MESSAGE_LIMIT_BYTES),
    ("grpc.so_reuseport", 0),
    # gRPC measures a line by pings beside every answer, which were half of what an idle connection sent. With as much
    # under way as they would find out, large answers take as long: 8 MB at 140 ms and 100 Mbit/s 0.9 s either way.
    ("grpc.http2.bdp_probe", 0),
    ("grpc.http2.lookahead_bytes", 4 * MIB),
    # Pings while a call waits, so that a peer that is gone does not take up memory for ever. gRPC keeps a timer running
    # for them on each connection, also without a call: each second it woke a home with one neighbour 24 times a second.
    # The calling side notices a suspended peer sooner (`client.Channels`).
    ("grpc.keepalive_time_ms", 60_000),
    ("grpc.keepalive_timeout_ms", 2500),
    ("grpc.http2.ping_timeout_ms", 2500),  # without this a ping's answer is waited for a minute
    ("grpc.keepalive_permit_without_calls", 0),
    ("grpc.http2.min_ping_interval_without_data_ms", 500),
    ("grpc.http2.max_ping_strikes", 0),
    ("grpc.http2.max_pings_without_data", 0),
)


class ConnectionFailed(Unreachable):
    """The channel itself failed; the error does not come from a server."""


class NoAnswer(Unreachable):
    """The call timed out."""


class LocalChannel:
    """Calls to the coordinator of this home over its Unix socket."""

    def __init__(self, address: str) -> None:
        check_threads()
        options = (*OPTIONS, ("grpc.keepalive_time_ms", 1000))  # a command has no other, and soon ends
        self._channel = grpc.aio.insecure_channel(f"unix:{address}", options=options)

    async def ready(self, timeout_seconds: float) -> bool:
        """Whether a process answers at the socket."""
        try:
            async with asyncio.timeout(timeout_seconds):
                return await settled(self._channel)
        except TimeoutError:
            return False

    async def unary[Reply: Message](
        self, method: str, request: Message, reply_type: type[Reply], timeout_seconds: float
    ) -> Reply:
        """One call. Raises: what the coordinator raised, Unreachable."""
        return await call_unary(self._channel, "this home's coordinator", method, request, reply_type, timeout_seconds)

    def stream[Reply: Message](self, method: str, request: Message, reply_type: type[Reply]) -> AsyncGenerator[Reply]:
        """A stream of answers. Raises as `unary`."""
        return call_stream(self._channel, "this home's coordinator", method, request, reply_type)

    async def close(self) -> None:
        await self._channel.close()


async def settled(channel: grpc.aio.Channel) -> bool:
    """Connect and wait: True when the connection is open, False when it failed or the channel was closed."""
    while True:
        state = channel.get_state(try_to_connect=True)
        if state in (grpc.ChannelConnectivity.TRANSIENT_FAILURE, grpc.ChannelConnectivity.SHUTDOWN):
            return False
        if state is grpc.ChannelConnectivity.READY:
            return True
        await channel.wait_for_state_change(state)


async def call_unary[Reply: Message](
    channel: grpc.aio.Channel,
    who: str,
    method: str,
    request: Message,
    reply_type: type[Reply],
    timeout_seconds: float,
) -> Reply:
    try:
        call: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(method)
        async with asyncio.timeout(timeout_seconds):  # gRPC's own deadlines may end later (`quiet_threads`)
            reply = await call(request.SerializeToString(), timeout=timeout_seconds, metadata=_version_metadata())
    except TimeoutError:
        failure: CollectiveError = NoAnswer(f"{who} did not answer in time")
    except grpc.aio.AioRpcError as error:
        failure = _error_of(error, who)
    except asyncio.CancelledError:
        _raise_if_channel_closed(who)
        raise
    except grpc.aio.UsageError as error:
        raise Unreachable(f"the channel to {who} was closed") from error
    else:
        return decoded(reply_type, reply)  # gRPC itself would turn what cannot be decoded into None
    # Raised outside the handler, without gRPC's own error: that refers to the call, and as long as a reference to the
    # call exists, its channel goes on dialling, closed or not.
    raise failure


async def call_stream[Reply: Message](
    channel: grpc.aio.Channel, who: str, method: str, request: Message, reply_type: type[Reply]
) -> AsyncGenerator[Reply]:
    try:
        begin: grpc.aio.UnaryStreamMultiCallable[bytes, bytes] = channel.unary_stream(method)
        call = begin(request.SerializeToString(), metadata=_version_metadata())
    except grpc.aio.UsageError as error:
        raise Unreachable(f"the channel to {who} was closed") from error
    try:
        async for reply in call:
            yield decoded(reply_type, reply)
    except grpc.aio.AioRpcError as error:
        failure = _error_of(error, who)
    except asyncio.CancelledError:
        _raise_if_channel_closed(who)
        raise
    else:
        return
    finally:
        call.cancel()
        del call, begin
    raise failure  # as in `call_unary`


def _raise_if_channel_closed(who: str) -> None:
    """gRPC raises CancelledError in calls whose channel is closed; only a cancelled task may see that."""
    task = asyncio.current_task()
    if task is not None and not task.cancelling():
        raise Unreachable(f"the call to {who} was cut off") from None


def _version_metadata() -> tuple[tuple[str, str], ...]:
    """The metadata of every call: the versions that this side speaks."""
    return ((VERSIONS_KEY, str(CONTROL)),)


def _error_of(error: grpc.aio.AioRpcError, who: str) -> CollectiveError:
    for key, value in error.trailing_metadata() or ():
        if key == ERROR_KEY and isinstance(value, bytes):
            kind, _, rest = value.decode(errors="replace").partition("\0")
            message, _, hint = rest.partition("\0")
            return error_named(kind, message, hint)
    code, whole = error.code(), error.details() or ""
    details = whole.strip().partition("\n")[0][:200]
    if code is grpc.StatusCode.DEADLINE_EXCEEDED:
        return NoAnswer(f"{who} did not answer in time")
    if code is grpc.StatusCode.UNAVAILABLE:
        if any(word in whole for word in ("CERTIFICATE_VERIFY_FAILED", "Hostname Verification", "not match")):
            return Refused(f"{who} shows a certificate that is not its own or not of this federation")
        if "Connection refused" in whole or "No such file or directory" in whole:  # a Unix socket is removed
            return ConnectionFailed(f"nothing listens for {who}")
        reason = next((reason for word, reason in REASONS.items() if word in whole), details or "no answer")
        return ConnectionFailed(f"{who} cannot be reached: {reason}")
    if code is grpc.StatusCode.CANCELLED:
        return Unreachable(f"the call to {who} was cut off")
    if code is grpc.StatusCode.UNIMPLEMENTED:
        return Refused(f"{who} does not know this call", "one of the two may need an update")
    if code is grpc.StatusCode.RESOURCE_EXHAUSTED:
        return Full(f"{who} cannot take this call: {details}", "it is busy, or the message is too large")
    return CollectiveError(f"{who} answered {code.name}: {details}")
