"""gRPC calls between components: every method with every kind of certificate, errors, the local socket, failures."""

import asyncio
import contextlib
import errno
import gc
import socket
import ssl
import stat
import time
import tracemalloc
from collections.abc import AsyncIterator, Callable
from types import SimpleNamespace
from typing import Any

import grpc
import pytest
from google.protobuf import message_factory
from net.conftest import revoke
from support.relays import Relay

from collective.core.disk_errors import disk_error
from collective.core.errors import ERROR_CODES, CollectiveError, Corrupt, Full, Misconfigured, Refused, Unreachable
from collective.core.sizes import MIB
from collective.core.versions import VersionRange
from collective.identity import ComponentKind, Credentials, fingerprint, generate_leaf_key
from collective.net.data.dial import Dialer
from collective.net.data.server import DataServer
from collective.net.methods import RPC, Caller, CallerKind, who_is
from collective.net.paths.table import PathTable
from collective.net.rpc.calls import LocalChannel, call_unary
from collective.net.rpc.client import Channels
from collective.net.rpc.server import MESSAGE_LIMIT_BYTES, RpcServer, contract_methods
from collective.net.tls import client_context, peer_chain
from collective.wire import control_pb2, submit_pb2

PING = "/collective.v1.Federation/Ping"
SUBMIT = "/collective.v1.Federation/Submit"
FOLLOW = "/collective.v1.Federation/Follow"
PARTS = {"coord": ComponentKind.COORDINATOR, "node-01": ComponentKind.NODE, "client": ComponentKind.CLIENT}


def types_of(method: str) -> tuple[Any, Any]:
    described = contract_methods()[method]
    return message_factory.GetMessageClass(described.input_type), message_factory.GetMessageClass(described.output_type)


def answering(method: str) -> Callable[[Caller, Any], Any]:
    """A handler that answers the empty message."""
    reply_type = types_of(method)[1]

    async def unary(caller: Caller, request: Any) -> Any:
        return reply_type()

    async def stream(caller: Caller, request: Any) -> AsyncIterator[Any]:
        yield reply_type()

    return stream if contract_methods()[method].server_streaming else unary


def table(**special: Any) -> dict[str, Callable[[Caller, Any], Any]]:
    """Handlers that answer the empty message, and those that are given."""
    return {method.name: answering(name) for name, method in contract_methods().items()} | special


class Wires:
    """One control server of alice's coordinator, and channels of others to it."""

    def __init__(self, federation, clock, observer) -> None:
        self.federation, self.clock, self.observer = federation, clock, observer
        self.trust = federation.trust("alice")
        self.peer = federation.address("alice", "coord")
        self.closers = []
        self.endpoint = ""

    async def serve(self, handlers: dict[str, Any]) -> RpcServer:
        server = RpcServer(handlers, self.trust, self.clock, self.observer)
        self.closers.append(lambda: server.stop(0))
        self.endpoint = (
            f"127.0.0.1:{await self.listen(server, self.federation.credentials('alice', 'coord'), self.trust)}"
        )
        return server

    async def listen(self, server: RpcServer, credentials: Any, trust: Any) -> int:
        """The port at which that server answers."""
        data_server = DataServer(credentials, trust, {}, clock=self.clock, observer=self.observer, calls=server.take)
        self.data_server = data_server
        self.closers.append(data_server.stop)
        await server.start()
        return await data_server.start("127.0.0.1", 0)

    def channels(self, member: str = "bob", part: str = "coord", credentials=None) -> Channels:
        channels = Channels(credentials or self.federation.credentials(member, part), self.federation.trust(member))
        self.closers.insert(0, channels.close)
        return channels

    async def ask(self, channels: Channels, method: str, request: Any = None) -> Any:
        request_type, reply_type = types_of(method)
        request = request_type() if request is None else request
        if contract_methods()[method].server_streaming:
            replies = channels.stream(self.peer, self.endpoint, method, request, reply_type)
            return [reply async for reply in replies]
        return await channels.unary(self.peer, self.endpoint, method, request, reply_type, 10)


@pytest.fixture
async def wires(federation, clock, recorder):
    parts = Wires(federation, clock, recorder)
    yield parts
    for closer in parts.closers:
        await closer()


async def test_every_method_with_every_certificate(wires):
    """Who is let in is exactly who the table names: each kind of component of each member, and admins' clients."""
    await wires.serve(table())
    authority, key = wires.federation.authorities["alice"], generate_leaf_key()
    certificate = authority.issue(
        ComponentKind.CLIENT, "admin", key.public_key(), time.time(), capabilities=frozenset({"read", "admin"})
    )
    admin = Credentials(certificate, key, authority.certificate, wires.federation.root.certificate)
    callers = [admin, *(wires.federation.credentials(member, part) for member in ("alice", "bob") for part in PARTS)]
    tried = set()
    for credentials in callers:
        channels, who = wires.channels(credentials=credentials), who_is(credentials.identity, "alice.media.collective")
        for name, method in RPC.items():
            allowed = bool(who & method.callers)
            tried.add(allowed)
            if allowed:
                assert await wires.ask(channels, f"/collective.v1.{name}") is not None
            else:
                with pytest.raises(Refused):
                    await wires.ask(channels, f"/collective.v1.{name}")
    assert tried == {True, False}


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
async def test_tls_1_3_and_nothing_older(wires, version):
    """A member's own right certificate does not help an old client."""
    await wires.serve(table())
    context = client_context(wires.federation.credentials("bob", "coord"))
    context.minimum_version, context.maximum_version = ssl.TLSVersion.TLSv1_2, version
    context.set_alpn_protocols(["h2"])
    host, port = wires.endpoint.split(":")
    opening = asyncio.open_connection(host, int(port), ssl=context)
    if version is ssl.TLSVersion.TLSv1_2:
        with pytest.raises((ssl.SSLError, ConnectionError)):
            await opening
    else:
        _, writer = await opening
        assert writer.get_extra_info("ssl_object").version() == "TLSv1.3"
        writer.close()


async def test_a_client_that_is_not_enrolled_for_it_is_told(wires):
    """With what to do, since only its owner can ask; others learn nothing."""
    await wires.serve(table())
    for member, message, hint in (("alice", "is not enrolled for admin", "enroll token"), ("bob", "may not ask", "")):
        with pytest.raises(Refused, match=message) as refused:
            await wires.ask(wires.channels(member, "client"), "/collective.v1.Control/Pin")
        assert hint in refused.value.hint


@pytest.mark.parametrize("change", ["missing", "unknown"])
def test_handlers_that_are_not_the_contract_stop_the_start(federation, change):
    """A method without a handler, a handler without a method."""
    handlers = table()
    if change == "missing":
        del handlers["Ping"]
    else:
        handlers["Unheard"] = answering(PING)
    with pytest.raises(Misconfigured, match="the contract"):
        RpcServer(handlers, federation.trust("alice"), None)


@pytest.mark.parametrize("kind", list(ERROR_CODES))
async def test_errors_keep_kind_words_and_hint(wires, kind):
    """A handler's error is raised again at the caller, from a call and from the middle of a stream."""

    async def fail(caller, request):
        raise kind("es ist kaputt: ä", "flick es: ß")

    async def begin_and_fail(caller, request):
        yield control_pb2.FollowReply()
        raise kind("es ist kaputt: ä", "flick es: ß")

    await wires.serve(table(Ping=fail, Follow=begin_and_fail))
    channels = wires.channels()
    for method in (PING, FOLLOW):
        with pytest.raises(kind) as raised:
            await wires.ask(channels, method)
        assert type(raised.value) is kind
        assert (raised.value.message, raised.value.hint) == ("es ist kaputt: ä", "flick es: ß")


async def test_an_error_that_names_a_path_that_is_not_utf_8_keeps_its_kind(wires):
    async def fail(caller, request):
        raise Full("no room in /srv/\udce4")

    await wires.serve(table(Ping=fail))
    with pytest.raises(Full, match="no room in /srv/"):
        await wires.ask(wires.channels(), PING)


async def test_an_answer_that_cannot_be_decoded_is_corrupt(wires):
    """The library would hand over None in its place."""
    garbled = SimpleNamespace(SerializeToString=lambda: b"\xff\xff\xff")

    async def garble(caller, request):
        return garbled

    async def stream(caller, request):
        yield garbled

    await wires.serve(table(Ping=garble, Follow=stream))
    for method in (PING, FOLLOW):
        with pytest.raises(Corrupt, match="cannot be decoded"):
            await wires.ask(wires.channels(), method)


async def test_only_the_own_member_learns_where_a_disk_fails(wires):
    async def fail(caller: Caller, request: Any) -> Any:
        raise disk_error(OSError(errno.ENOSPC, ""), "the database /srv/alice/catalog.db cannot be used")

    async def stream(caller: Caller, request: Any) -> AsyncIterator[Any]:
        yield await fail(caller, request)

    await wires.serve(table(Ping=fail, Follow=stream))
    for method in (PING, FOLLOW):
        with pytest.raises(Full, match="/srv/alice"):
            await wires.ask(wires.channels("alice"), method)
        with pytest.raises(Full, match="the other home has no room left on a disk") as told:
            await wires.ask(wires.channels("bob"), method)
        assert "/srv" not in str(told.value)


async def test_unexpected_exceptions_tell_the_caller_nothing(wires, recorder):
    """What broke inside is told to the observer alone."""

    async def fail(caller, request):
        raise ZeroDivisionError("secret detail")

    async def begin_and_fail(caller, request):
        yield control_pb2.FollowReply()
        raise ZeroDivisionError("secret detail")

    await wires.serve(table(Ping=fail, Follow=begin_and_fail))
    channels = wires.channels()
    for method in (PING, FOLLOW):
        with pytest.raises(CollectiveError) as raised:
            await wires.ask(channels, method)
        assert type(raised.value) is CollectiveError
        assert "secret" not in str(raised.value)
    assert "secret detail" in (await recorder.seen("rpc.handler_failed"))["error"]


async def test_a_shortage_of_descriptors_is_named_to_the_own_home_alone(wires):
    async def fail(caller, request):
        raise OSError(errno.EMFILE, "Too many open files")

    await wires.serve(table(Ping=fail, Status=fail))
    with pytest.raises(CollectiveError, match="ulimit -n"):
        await wires.ask(wires.channels("alice", "client"), "/collective.v1.Control/Status")
    with pytest.raises(CollectiveError, match="its owner sees the cause"):
        await wires.ask(wires.channels(), PING)


async def test_a_peers_unreachable_does_not_end_other_calls(wires):
    """An error that the peer raised says nothing about the channel: a stream on it goes on."""
    more = asyncio.Event()

    async def fail(caller, request):
        raise Unreachable("somebody else is away")

    async def follow(caller, request):
        yield control_pb2.FollowReply()
        await more.wait()
        yield control_pb2.FollowReply(caught_up=True)

    await wires.serve(table(Ping=fail, Follow=follow))
    channels = wires.channels()
    stream = channels.stream(wires.peer, wires.endpoint, FOLLOW, control_pb2.FollowRequest(), control_pb2.FollowReply)
    await anext(stream)
    with pytest.raises(Unreachable, match="somebody else"):
        await wires.ask(channels, PING)
    more.set()
    assert (await anext(stream)).caught_up
    await stream.aclose()


async def test_closing_channels_is_no_cancellation(wires):
    """A call whose channel is closed under it fails with Unreachable; only a cancelled task sees CancelledError."""
    begun = asyncio.Event()

    async def wait(caller, request):
        begun.set()
        await asyncio.Event().wait()

    await wires.serve(table(Ping=wait))
    channels = wires.channels()
    call = asyncio.create_task(wires.ask(channels, PING))
    await begun.wait()
    await channels.close()
    with pytest.raises(Unreachable, match="cut off"):
        await call
    begun.clear()
    call = asyncio.create_task(wires.ask(wires.channels(), PING))
    await begun.wait()
    call.cancel()
    with pytest.raises(asyncio.CancelledError):
        await call


async def test_deadlines_and_absent_peers_are_unreachable(wires):
    """No answer in time, and nobody there: Unreachable, naming who and where."""

    async def wait(caller, request):
        await asyncio.Event().wait()

    server = await wires.serve(table(Ping=wait))
    channels = wires.channels()
    with pytest.raises(Unreachable, match="coord@alice"):
        await channels.unary(wires.peer, wires.endpoint, PING, control_pb2.PingRequest(), control_pb2.PingReply, 0.2)
    await server.stop(0)
    with pytest.raises(Unreachable, match=wires.endpoint):
        await wires.ask(channels, PING)


async def test_another_component_in_its_place_is_refused(wires, federation):
    """Who answers must be the component that was meant, not merely somebody of the federation."""
    await wires.serve(table())
    wires.peer = federation.address("bob", "coord")
    with pytest.raises(Refused, match="not its own"):
        await wires.ask(wires.channels("alice"), PING)


async def test_strangers_are_refused_both_ways(wires, strange_federation):
    """A member of another federation neither gets in nor is believed."""
    stranger = strange_federation
    await wires.serve(table())
    theirs = Channels(stranger.credentials("bob", "coord"), stranger.trust("bob"))
    ours_to_them = RpcServer(table(), stranger.trust("alice"), wires.clock)
    with pytest.raises(CollectiveError):
        await theirs.unary(wires.peer, wires.endpoint, PING, control_pb2.PingRequest(), control_pb2.PingReply, 5)
    port = await wires.listen(ours_to_them, stranger.credentials("alice", "coord"), stranger.trust("alice"))
    with pytest.raises(Refused):
        await wires.channels().unary(
            wires.peer, f"127.0.0.1:{port}", PING, control_pb2.PingRequest(), control_pb2.PingReply, 5
        )
    await theirs.close()
    await ours_to_them.stop(0)


async def test_without_a_certificate_nobody_comes_in(wires, federation):
    """The handshake itself asks for a client certificate."""
    await wires.serve(table())
    root = federation.credentials("bob", "coord").root_pem
    options = (("grpc.ssl_target_name_override", wires.peer.dns_name()),)
    async with grpc.aio.secure_channel(wires.endpoint, grpc.ssl_channel_credentials(root), options=options) as channel:
        with pytest.raises(grpc.aio.AioRpcError) as raised:
            await channel.unary_unary(PING)(b"", timeout=5)
    assert raised.value.code() is grpc.StatusCode.UNAVAILABLE


async def test_trust_lost_counts_at_the_next_call_and_message(wires, federation):
    """A revoked caller is refused at its next call on the open connection, and its stream gets no further message."""
    credentials = federation.make("bob", "coord")
    more = asyncio.Event()

    async def follow(caller, request):
        yield control_pb2.FollowReply()
        await more.wait()
        yield control_pb2.FollowReply(caught_up=True)

    await wires.serve(table(Ping=answering(PING), Follow=follow))
    channels = wires.channels(credentials=credentials)
    await wires.ask(channels, PING)
    stream = channels.stream(wires.peer, wires.endpoint, FOLLOW, control_pb2.FollowRequest(), control_pb2.FollowReply)
    await anext(stream)
    revoke(wires.trust, credentials)
    more.set()
    with pytest.raises(Refused):
        await anext(stream)
    with pytest.raises(Refused):
        await wires.ask(channels, PING)


async def test_a_caller_that_is_taken_in_meanwhile_keeps_its_connection(wires, federation):
    """A newcomer may call before its admission has arrived here. From then on the limits of members count."""
    wires.trust.remove_member("bob.media.collective")
    server = await wires.serve(table())
    channels = wires.channels()
    with pytest.raises(Refused):
        await wires.ask(channels, PING)
    (connection,) = server._gate._tunnels
    wires.trust.add_member(federation.authorities["bob"].certificate)
    for _ in range(10):
        await wires.ask(channels, PING)
    assert list(server._gate._tunnels) == [connection]
    assert wires.data_server._acceptor.greeting_count == 0, "a greeting is cut after some seconds"


async def test_a_greeting_that_is_cut_as_it_reaches_the_server_leaves_no_tunnel(wires, monkeypatch):
    """A tunnel that stays counts against its member, and the server waits for it when it stops."""
    gate = (await wires.serve(table()))._gate
    connect, tunnels = gate._connect, []

    async def cut_on_arrival(name, inner):
        greeting, made = asyncio.current_task(), inner.connection_made
        inner.connection_made = lambda transport: (made(transport), greeting.cancel())
        tunnels.append(gate._tunnels[name])
        await connect(name, inner)

    monkeypatch.setattr(gate, "_connect", cut_on_arrival)
    with pytest.raises(Unreachable):
        await wires.ask(wires.channels(), PING)
    gate._tunnels.clear()  # or a failure here would hang the test's end
    await asyncio.wait_for(tunnels[0].ended.wait(), 5)


async def test_a_removed_member_is_not_called_and_its_streams_end(wires, federation):
    """Removal closes our channels to that member."""

    async def follow(caller, request):
        yield control_pb2.FollowReply()
        await asyncio.Event().wait()

    await wires.serve(table(Follow=follow))
    trust = federation.trust("bob")
    channels = Channels(federation.credentials("bob", "coord"), trust)
    stream = channels.stream(wires.peer, wires.endpoint, FOLLOW, control_pb2.FollowRequest(), control_pb2.FollowReply)
    await anext(stream)
    trust.remove_member("alice.media.collective")
    with pytest.raises(Unreachable):
        await anext(stream)
    with pytest.raises(Refused, match="removed"):
        await wires.ask(channels, PING)
    await channels.close()


async def test_the_local_socket(wires, tmp_path):
    """0600; only what the home's owner may ask is answered; there the caller has no identity."""
    callers = []

    async def remember(caller, request):
        callers.append(caller)
        return control_pb2.StatusReply()

    server = await wires.serve(table(Status=remember))
    path = tmp_path / "control.sock"
    path.write_text("left behind by a crash")
    await server.start_unix(path)
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    channel = LocalChannel(str(path))
    assert await channel.ready(5)
    for method, described in contract_methods().items():
        request_type, reply_type = types_of(method)
        is_owners = bool(RPC[method.removeprefix("/collective.v1.")].callers & CallerKind.SOCKET)
        try:
            if described.server_streaming:
                assert [reply async for reply in channel.stream(method, request_type(), reply_type)]
            else:
                await channel.unary(method, request_type(), reply_type, 5)
            assert is_owners
        except Refused:
            assert not is_owners
    assert callers == [Caller(None)]
    await channel.close()


async def test_no_coordinator_at_the_socket(tmp_path):
    """Nobody listens: not ready, Unreachable."""
    channel = LocalChannel(str(tmp_path / "control.sock"))
    assert not await channel.ready(5)
    with pytest.raises(Unreachable):
        await channel.unary(PING, control_pb2.PingRequest(), control_pb2.PingReply, 5)
    await channel.close()


async def test_bad_places_are_told(wires, tmp_path):
    """A socket without a folder: the owner is told what to do."""
    server = await wires.serve(table())
    with pytest.raises(Misconfigured, match="cannot be made"):
        await server.start_unix(tmp_path / "missing" / "control.sock")


async def test_messages_over_the_limit(wires):
    """What is too large fails at once as Full, and the channel goes on."""
    await wires.serve(table(Ping=answering(PING)))
    channels = wires.channels()
    with pytest.raises(Full):
        await wires.ask(channels, PING, control_pb2.PingRequest(payload=bytes(MESSAGE_LIMIT_BYTES + 1)))
    await wires.ask(channels, PING)


async def test_only_calls_that_need_it_may_be_large(wires):
    """Ping takes little; a caller that is not trusted is cut when it sends much, and told why when it does not."""
    await wires.serve(table(Ping=answering(PING)))
    channels = wires.channels()
    large = control_pb2.PingRequest(payload=bytes(5 * MIB))
    with pytest.raises(Full, match="takes up to"):
        await wires.ask(channels, PING, large)
    wires.trust.remove_member("bob.media.collective")
    for channel in (channels, wires.channels()):  # also one that begins now
        with pytest.raises(Refused, match="removed"):
            await wires.ask(channel, PING)
        with pytest.raises(Unreachable):
            await wires.ask(channel, PING, large)


async def test_a_refused_request_is_let_go(wires):
    """By its size, or by the handler: at once, not when the garbage collector comes by. Many would fill the memory."""

    async def refuse(caller, request):
        raise Refused("not for you")

    await wires.serve(table(Submit=refuse))
    channels = wires.channels()
    staged = submit_pb2.StagedOperation(pages=[bytes(5 * MIB)])
    gc.disable()
    tracemalloc.start()
    try:
        for _ in range(8):
            with pytest.raises(Full):
                await wires.ask(channels, PING, control_pb2.PingRequest(payload=bytes(5 * MIB)))
            with pytest.raises(Refused):
                await wires.ask(channels, SUBMIT, submit_pb2.SubmitRequest(operations=[staged]))
        kept_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
        gc.enable()
    assert kept_bytes < 20 * MIB


async def test_many_calls_at_once(wires):
    """300 calls at the same time on one channel are all answered."""

    async def echo(caller, request):
        return control_pb2.PingReply(payload=request.payload)

    await wires.serve(table(Ping=echo))
    channels = wires.channels()
    replies = await asyncio.gather(
        *(wires.ask(channels, PING, control_pb2.PingRequest(payload=str(i).encode())) for i in range(300))
    )
    assert [reply.payload for reply in replies] == [str(i).encode() for i in range(300)]


async def test_homes_far_apart_connect(wires):
    """TCP, TLS and HTTP/2's settings take several round trips, each of 300 ms here."""
    await wires.serve(table(Ping=answering(PING)))
    with Relay(int(wires.endpoint.rpartition(":")[2]), delay_seconds=0.15) as far:
        wires.endpoint = f"127.0.0.1:{far.port}"
        assert await wires.ask(wires.channels(), PING) == control_pb2.PingReply()


async def test_a_place_that_fell_silent_is_dialled_anew(wires):
    """A call without an answer gives its connection up; what still runs on it is not cut."""
    await wires.serve(table(Ping=answering(PING)))
    with Relay(int(wires.endpoint.rpartition(":")[2])) as line:
        wires.endpoint = f"127.0.0.1:{line.port}"
        channels = wires.channels()
        await wires.ask(channels, PING)
        line.silent = True
        with pytest.raises(Unreachable, match="in time"):
            await channels.unary(
                wires.peer, wires.endpoint, PING, control_pb2.PingRequest(), control_pb2.PingReply, 0.2
            )
        line.silent = False  # the old connection is broken: it lacks what was lost
        await channels.unary(wires.peer, wires.endpoint, PING, control_pb2.PingRequest(), control_pb2.PingReply, 1)


async def test_a_channel_is_closed_when_it_was_idle(wires, monkeypatch):
    """gRPC's threads wake up while there is one. A stream keeps it, however long it is silent."""
    monkeypatch.setattr("collective.net.rpc.client.IDLE_SECONDS", 0.01)
    go_on = asyncio.Event()

    async def slow(caller: Caller, request: Any) -> AsyncIterator[Any]:
        yield control_pb2.FollowReply()
        await go_on.wait()
        yield control_pb2.FollowReply(caught_up=True)

    await wires.serve(table(Follow=slow, Ping=answering(PING)))
    channels = wires.channels()
    stream = channels.stream(wires.peer, wires.endpoint, FOLLOW, control_pb2.FollowRequest(), control_pb2.FollowReply)
    await anext(stream)
    await wires.ask(channels, PING)
    await asyncio.sleep(0.05)
    go_on.set()
    assert [reply async for reply in stream] == [control_pb2.FollowReply(caught_up=True)]
    async with asyncio.timeout(10):
        while channels._open:
            await asyncio.sleep(0.01)


async def test_the_place_that_connects_first(wires):
    """A place where nobody listens, or somebody else, holds nobody up; the one that is connected is used again."""
    await wires.serve(table(Ping=answering(PING)))
    channels = wires.channels()
    with contextlib.closing(socket.socket()) as one, contextlib.closing(socket.socket()) as other:
        places = []
        for nobody in (one, other):  # bound, and not listened on
            nobody.bind(("127.0.0.1", 0))
            places.append(f"127.0.0.1:{nobody.getsockname()[1]}")
        for place in places:
            assert await channels.first_place(wires.peer, [place, wires.endpoint], 10) == wires.endpoint
        assert await channels.first_place(wires.peer, places, 10) == places[0], "the call there says why"
        assert [place for _, place in channels._open] == [wires.endpoint], "gRPC would dial the others for ever"
    with pytest.raises(Unreachable, match="no address"):
        await channels.first_place(wires.peer, [], 10)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        place = f"127.0.0.1:{silent.getsockname()[1]}"
        with pytest.raises(Unreachable, match=f"does not answer at {place}\n"):  # no word of how it was tried besides
            await channels.first_place(wires.peer, [place, "waiting/calls"], 0.3)
    await channels._connector.close()


async def test_a_line_on_which_connecting_takes_longer_than_a_call(wires):
    """The connection is made all the same, for the calls that follow."""
    channels = wires.channels()
    with socket.create_server(("127.0.0.1", 0)) as slow:
        place = f"127.0.0.1:{slow.getsockname()[1]}"
        with pytest.raises(Unreachable):
            await channels.unary(wires.peer, place, PING, control_pb2.PingRequest(), control_pb2.PingReply, 0.3)
        assert [kept for _, kept in channels._open] == [place]


async def test_a_proxy_for_web_pages_is_not_asked(wires, monkeypatch):
    """Homes are dialled directly, whatever the environment says of proxies."""
    monkeypatch.setenv("https_proxy", "http://127.0.0.1:9")
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:9")
    await wires.serve(table(Ping=answering(PING)))
    assert await wires.ask(wires.channels(), PING) == control_pb2.PingReply()


async def test_control_versions_are_negotiated(wires, monkeypatch):
    """N speaks with N-1 and with N+1 that still speaks N; two that share no version part with a reason."""
    await wires.serve(table())
    channels = wires.channels()
    for spoken in (VersionRange("control", 1, 1), VersionRange("control", 2, 1)):
        monkeypatch.setattr("collective.net.rpc.calls.CONTROL", spoken)
        assert await wires.ask(channels, PING) == control_pb2.PingReply()
        assert await wires.ask(channels, FOLLOW) == [control_pb2.FollowReply()]
    monkeypatch.setattr("collective.net.rpc.calls.CONTROL", VersionRange("control", 3, 2))
    for method in (PING, FOLLOW):
        with pytest.raises(Refused, match="speaks control versions 2-3, this side 1-1") as caught:
            await wires.ask(channels, method)
        assert "update the older" in str(caught.value.hint)
    monkeypatch.setattr("collective.net.rpc.server.CONTROL", VersionRange("control", 2, 2))
    monkeypatch.setattr("collective.net.rpc.calls.CONTROL", VersionRange("control", 1, 1))
    with pytest.raises(Refused, match="1-1, this side 2-2"):
        await wires.ask(channels, PING)
    monkeypatch.setattr("collective.net.rpc.calls._version_metadata", lambda: (("collective-versions", "soon"),))
    with pytest.raises(Refused, match="cannot be read"):
        await wires.ask(channels, PING)


async def test_a_peer_that_names_no_version_speaks_the_first(wires, monkeypatch):
    """Served by who still speaks it, refused by who does not."""
    await wires.serve(table())
    monkeypatch.setattr("collective.net.rpc.calls._version_metadata", lambda: ())
    assert await wires.ask(wires.channels(), PING) == control_pb2.PingReply()
    monkeypatch.setattr("collective.net.rpc.server.CONTROL", VersionRange("control", 3, 2))
    with pytest.raises(Refused, match="1-1"):
        await wires.ask(wires.channels(), PING)


async def shown_at(port, credentials) -> bytes:
    """The fingerprint of the certificate that a server shows to a new connection."""
    context = client_context(credentials)
    context.set_alpn_protocols(["h2"])
    _, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context)
    with contextlib.closing(writer):
        leaf, _ = peer_chain(writer.get_extra_info("ssl_object"))
    return fingerprint(leaf)


def renew(federation, member, part) -> None:
    """Let a component take over a new certificate for its key."""
    credentials, authority = federation.credentials(member, part), federation.authorities[member]
    key, kind = credentials.key.public_key(), credentials.identity.kind
    credentials.take_over(authority.issue(kind, part, key, time.time()))


async def test_renewed_certificates_are_shown_without_a_restart(wires, federation, park):
    """On both wires, to every connection that begins afterwards; a channel's next call is dialled with the new one."""
    callers = []

    async def ping(caller, request):
        callers.append(caller.identity.fingerprint)
        return control_pb2.PingReply()

    await wires.serve(table(Ping=ping))
    _, data_port = await park.serve({})
    channels, bob = wires.channels(), federation.credentials("bob", "coord")
    for _ in range(2):
        await wires.ask(channels, PING)
        assert callers[-1] == bob.identity.fingerprint
        for port, part in ((int(wires.endpoint.rpartition(":")[2]), "coord"), (data_port, "node-01")):
            assert await shown_at(port, bob) == federation.credentials("alice", part).identity.fingerprint
        for member, part in (("alice", "coord"), ("alice", "node-01"), ("bob", "coord")):
            renew(federation, member, part)
    assert len(set(callers)) == 2


async def test_a_failed_call_is_let_go() -> None:
    """Whoever keeps its error does not keep the call: with that its closed channel would go on dialling for ever."""

    def calls() -> int:
        return sum(type(one).__name__ == "_AioCall" for one in gc.get_objects())

    with contextlib.closing(socket.socket()) as nobody:  # bound, and not listened on
        nobody.bind(("127.0.0.1", 0))
        place = f"127.0.0.1:{nobody.getsockname()[1]}"
        before, errors = calls(), []
        for _ in range(3):
            channel = grpc.aio.insecure_channel(place)
            with pytest.raises(Unreachable) as raised:
                await call_unary(channel, "nobody", "/a/b", control_pb2.PingRequest(), control_pb2.PingReply, 5.0)
            errors.append(raised.value)
            await channel.close()
        assert calls() == before
        assert len(errors) == 3


async def test_the_kernel_probes_connections_of_both_kinds(wires, federation):
    """Else one that a router forgot would count against its member's limit for good."""
    server = await wires.serve(table())
    await wires.ask(wires.channels(), PING)
    dial = Dialer(federation.credentials("bob", "coord"), federation.trust("bob"), PathTable(wires.clock), wires.clock)
    dialled = await dial(wires.peer, wires.endpoint)
    (tunnel,), (accepted,) = server._gate._tunnels.values(), wires.data_server._open
    for transport in (tunnel._outer.transport, accepted._transport, dialled._transport):
        assert transport.get_extra_info("socket").getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
    await dialled.close()
