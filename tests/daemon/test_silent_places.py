"""A home whose first address says nothing: joining, late renewal and a node's registration go on at the next."""

import asyncio
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.serialization import Encoding

from collective.core.errors import Refused, Unreachable
from collective.core.observe import SILENT, Observer
from collective.daemon import node_registration
from collective.daemon.certificates import renew_if_ended
from collective.daemon.home import Home
from collective.daemon.joining import finish_joining, keep_request, kept_request, look_up
from collective.daemon.node_registration import Registration
from collective.daemon.runtime import SystemClock
from collective.identity import (
    ComponentKind,
    Credentials,
    MemberAuthority,
    RootAuthority,
    TrustStore,
    generate_leaf_key,
    generate_signing_key,
    save_certificate,
)
from collective.identity.invite_code import invite_keys, new_invite, parse_invite_code
from collective.net.calls import REGISTER_NODE
from collective.net.data import guests
from collective.net.data.dial import Dialer
from collective.net.data.guests import GuestService
from collective.net.data.server import DataServer
from collective.net.paths.table import PathTable
from collective.transfer.nodes.ticket_sessions import NodePolicy
from collective.wire import admission_pb2, control_pb2

DOMAIN = "alice.media.collective"
CLOCK = SystemClock()
DAY = 86_400.0
IN_TIME_SECONDS = 8.0  # less than any attempt at the silent place takes


@dataclass
class Coordinator:
    """alice's: her CA, her data port for guests, and what they asked there."""

    authority: MemberAuthority
    root: RootAuthority
    trust: TrustStore
    node: Credentials = field(init=False)  # whose certificate has ended
    asked: list[str] = field(default_factory=list)
    closers: list[Callable[[], Awaitable[None]]] = field(default_factory=list)

    def credentials(self, name: str, kind: ComponentKind, now: float) -> Credentials:
        key = generate_leaf_key()
        issued = self.authority.issue(kind, name, key.public_key(), now)
        return Credentials(issued, key, self.authority.certificate, self.root.certificate)

    def keep(self, credentials: Credentials, folder: Path) -> Path:
        """The identity folder of that machine."""
        folder.chmod(0o700)
        credentials.save(folder, credentials.identity.address.local_part)
        save_certificate(folder / "member-ca.crt", credentials.member_ca)
        save_certificate(folder / "root-ca.crt", credentials.root)
        return folder

    async def answer_guests(self) -> int:
        """The data port."""
        own = self.credentials("coord", ComponentKind.COORDINATOR, CLOCK.wall())
        server = DataServer(own, self.trust, {}, clock=CLOCK, guests=GuestService(self._answer, CLOCK, SILENT))
        self.closers.append(server.stop)
        return await server.start("127.0.0.1", 0)

    async def _answer(self, raw: bytes) -> bytes:
        question = admission_pb2.GuestRequest.FromString(raw)
        self.asked.append(str(question.WhichOneof("question")))
        if not question.HasField("renew"):
            refusal = admission_pb2.GuestError(kind="Refused", message="the invite is used up")
            return admission_pb2.GuestReply(error=refusal).SerializeToString()
        renewed = self.authority.issue(ComponentKind.NODE, "node-02", self.node.key.public_key(), CLOCK.wall())
        enrolment = admission_pb2.Enrolment(certificate=renewed.public_bytes(Encoding.DER))
        return admission_pb2.GuestReply(enrolment=enrolment).SerializeToString()

    async def answer_nodes(self) -> int:
        """The port where nodes register."""
        signing = self.authority.issue_signing(generate_signing_key().public_key(), CLOCK.wall())

        async def register(caller: object, request: control_pb2.RegisterNodeRequest) -> control_pb2.RegisterNodeReply:
            self.asked.append("register")
            return control_pb2.RegisterNodeReply(signing_certificate=signing.public_bytes(Encoding.DER), policy_epoch=1)

        own = self.credentials("coord", ComponentKind.COORDINATOR, CLOCK.wall())
        handlers = {REGISTER_NODE.number: REGISTER_NODE.answered_by(register)}
        server = DataServer(own, self.trust, handlers, clock=CLOCK)
        self.closers.append(server.stop)
        return await server.start("127.0.0.1", 0)


@pytest.fixture
async def alice(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Coordinator]:
    monkeypatch.setattr(guests, "ANSWER_SECONDS", 60.0)
    monkeypatch.setattr(guests, "CONNECT_SECONDS", 60.0, raising=False)
    monkeypatch.setattr(node_registration, "TIMEOUT_SECONDS", 60.0)
    now = CLOCK.wall() - 200 * DAY
    root = RootAuthority.create("media.collective", now)
    key, request = MemberAuthority.create_request(DOMAIN)
    authority = MemberAuthority(root.sign_member(DOMAIN, request, now), key, root.certificate)
    trust = TrustStore(root.certificate, DOMAIN)
    trust.add_member(authority.certificate)
    made = Coordinator(authority, root, trust)
    yield made
    for close in reversed(made.closers):
        await close()


@pytest.fixture
def silent_port() -> Iterator[int]:
    """Whoever connects there hears nothing."""
    with socket.create_server(("127.0.0.1", 0)) as silent:
        yield silent.getsockname()[1]


async def test_joining(alice: Coordinator, silent_port: int, tmp_path: Path) -> None:
    """The request is sent once, and what the home says to it is heard at once."""
    home = Home(tmp_path / "bob")
    places = [f"127.0.0.1:{port}" for port in (silent_port, await alice.answer_guests())]
    pending = admission_pb2.PendingJoin(places=places, join=admission_pb2.SignedJoin(request=b"let me in"))
    keep_request(home, pending)
    async with asyncio.timeout(IN_TIME_SECONDS):
        with pytest.raises(Refused, match="the invite is used up"):
            await finish_joining(home, pending, CLOCK, print)
    assert alice.asked == ["join"]
    assert kept_request(home) is None


@pytest.mark.parametrize("next_port", [0, 1])
async def test_renewing_a_certificate_that_has_ended(
    alice: Coordinator, silent_port: int, tmp_path: Path, next_port: int
) -> None:
    """One new certificate is issued, not one for each address. The coordinator answers at the port that is known; one
    of an earlier release at the next."""
    alice.node = alice.credentials("node-02", ComponentKind.NODE, CLOCK.wall() - 100 * DAY)
    places = [f"127.0.0.1:{port - next_port}" for port in (silent_port, await alice.answer_guests())]
    async with asyncio.timeout(IN_TIME_SECONDS):
        assert await renew_if_ended(alice.node, alice.keep(alice.node, tmp_path), places, CLOCK)
    assert alice.asked == ["renew"]
    assert alice.node.certificate.not_valid_after_utc.timestamp() > CLOCK.wall()


async def test_registering_at_a_coordinator_of_the_first_release(
    alice: Coordinator, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It takes data connections, and answers nodes by gRPC alone."""
    signing = alice.authority.issue_signing(generate_signing_key().public_key(), CLOCK.wall())

    class Channels:
        def __init__(self, *_: object) -> None: ...

        async def first_place(self, peer: object, places: list[str], timeout_seconds: float) -> str:
            return places[0]

        async def unary(self, peer: object, place: str, method: str, *_: object) -> control_pb2.RegisterNodeReply:
            alice.asked.append(method)
            return control_pb2.RegisterNodeReply(signing_certificate=signing.public_bytes(Encoding.DER), policy_epoch=1)

        def stream(self, *_: object) -> None: ...

        async def close(self) -> None: ...

    monkeypatch.setattr("collective.daemon.coordinator_calls.Channels", Channels)
    node = alice.credentials("node-02", ComponentKind.NODE, CLOCK.wall())
    dial, policy = Dialer(node, alice.trust, PathTable(CLOCK), CLOCK), NodePolicy(DOMAIN)
    one = Registration(dial, node, policy, alice.trust, alice.keep(node, tmp_path), CLOCK, SILENT)
    place = f"127.0.0.1:{await alice.answer_guests()}"
    request = control_pb2.RegisterNodeRequest(federated_address=f"node-02@{DOMAIN}")
    keeping = asyncio.create_task(one.keep(request, node_registration.fixed_places(place), "127.0.0.1", 8003))
    async with asyncio.timeout(IN_TIME_SECONDS):
        while policy.policy_epoch == 0:
            await asyncio.sleep(0.01)
    keeping.cancel()
    await asyncio.wait({keeping})
    assert alice.asked == ["/collective.v1.Membership/RegisterNode"]


async def test_registering_a_node(alice: Coordinator, silent_port: int, tmp_path: Path) -> None:
    registered = asyncio.Event()

    class Events(Observer):
        def event(self, name: str, severity: str, **fields: Any) -> None:
            assert name == "node.registered", fields
            registered.set()

    async def places() -> list[str]:
        return [f"127.0.0.1:{port}" for port in (silent_port, port_of_alice)]

    port_of_alice = await alice.answer_nodes()
    node = alice.credentials("node-02", ComponentKind.NODE, CLOCK.wall())
    policy = NodePolicy(DOMAIN)
    one = Registration(
        Dialer(node, alice.trust, PathTable(CLOCK), CLOCK),
        node,
        policy,
        alice.trust,
        alice.keep(node, tmp_path),
        CLOCK,
        Events(),
    )
    request = control_pb2.RegisterNodeRequest(federated_address=f"node-02@{DOMAIN}")
    keeping = asyncio.create_task(one.keep(request, places, "127.0.0.1", 8003))
    try:
        async with asyncio.timeout(IN_TIME_SECONDS):
            await registered.wait()
    finally:
        keeping.cancel()
        await asyncio.wait({keeping})
    assert alice.asked == ["register"]


async def test_a_refusal_is_reported_rather_than_a_dead_address(alice: Coordinator) -> None:
    keys = invite_keys(parse_invite_code(new_invite(admission_pb2.InviteTerms())[0]))
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        places = [f"127.0.0.1:{port}" for port in (closed.getsockname()[1], await alice.answer_guests())]
        with pytest.raises(Refused, match="the invite is used up"):
            await look_up(keys, places, CLOCK)


async def test_a_code_whose_addresses_are_all_dead_names_each() -> None:
    keys = invite_keys(parse_invite_code(new_invite(admission_pb2.InviteTerms())[0]))
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        port = closed.getsockname()[1]
        with pytest.raises(Unreachable, match=f"at localhost:{port}; .* at 127.0.0.1:{port}"):
            await look_up(keys, [f"127.0.0.1:{port}", f"localhost:{port}"], CLOCK)
