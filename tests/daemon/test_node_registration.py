"""A storage node says why it is of no use to its coordinator, once for each reason."""

import asyncio
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock, Mock

import pytest
from cryptography.hazmat.primitives.serialization import Encoding
from simulation.loop import VirtualLoop
from support.catalogs import FEDERATION, TestFederation
from support.clocks import ManualClock

from collective.core.address import FederatedAddress, parse_address
from collective.core.errors import Refused, Unreachable
from collective.core.observe import Observer
from collective.daemon import node_registration
from collective.daemon.node_registration import PATIENCE_SECONDS, Registration, fixed_places
from collective.identity import ComponentKind, PeerIdentity
from collective.net.methods import Caller
from collective.transfer.api.federation import FederationService
from collective.wire import control_pb2


class Events(list[tuple[str, str]], Observer):
    def event(self, name: str, severity: str, **fields: Any) -> None:
        self.append((name, fields.get("hint", "")))


def registration(clock: ManualClock, events: Events) -> Registration:
    identity = parse_address("node-02@alice.media.collective")
    credentials = SimpleNamespace(identity=SimpleNamespace(member_domain=identity.domain))
    anything = cast(Any, None)

    async def dial(*_: object) -> Any:
        return SimpleNamespace(closed=asyncio.Event(), abort=lambda reason: None, peer_place="192.0.2.1:8001")

    return Registration(dial, cast(Any, credentials), anything, anything, Path(), clock, events)


async def nothing(*_: object) -> None:
    """Works at once."""


async def run_for_a_while(one: Registration, host: str, place: str) -> None:
    request = control_pb2.RegisterNodeRequest()
    task = asyncio.create_task(one.keep(request, fixed_places(place), host, 8003))
    for _ in range(50):
        await asyncio.sleep(0)
    task.cancel()


async def test_a_refused_node_says_so(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its certificate was revoked while it was off. A coordinator that is just starting is no news."""
    clock, events = ManualClock(), Events()

    async def refuse(*_: object) -> None:
        clock.advance(PATIENCE_SECONDS / 3)
        raise Refused("the certificate was revoked", "enrol it anew")

    monkeypatch.setattr(Registration, "_renew_if_ended", nothing)
    monkeypatch.setattr(Registration, "_register", refuse)
    monkeypatch.setattr(node_registration, "RETRY_SECONDS", 0.0)
    await run_for_a_while(registration(clock, events), "0.0.0.0", "192.0.2.1:8001")
    assert events == [("node.not_registered", "enrol it anew")]


@pytest.mark.parametrize(("place", "is_hidden"), [("127.0.0.1:8001", False), ("192.0.2.1:8001", True)])
async def test_a_node_that_only_its_own_machine_reaches_says_so(
    monkeypatch: pytest.MonkeyPatch, place: str, is_hidden: bool
) -> None:
    monkeypatch.setattr(Registration, "_renew_if_ended", nothing)
    monkeypatch.setattr(Registration, "_register", nothing)
    own = "192.0.2.9" if is_hidden else "127.0.0.1"
    monkeypatch.setattr(node_registration, "own_address_towards", lambda host, port: own)
    events = Events()
    await run_for_a_while(registration(ManualClock(), events), "127.0.0.1", place)
    assert ("node.not_reachable", "start it with --lane 0.0.0.0:8003") in events or not is_hidden
    assert len(events) == 1 + is_hidden


async def test_a_node_that_knows_no_address_of_its_coordinator_names_the_option() -> None:
    with pytest.raises(Unreachable, match="no address") as caught:
        await registration(ManualClock(), Events())._registered([], control_pb2.RegisterNodeRequest(), "0.0.0.0", 8003)
    assert "--coordinator HOST:PORT" in caught.value.hint


def test_a_node_registers_again_when_its_address_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    addresses, published, found = ["192.0.2.5"], [], []

    async def register(self: object, connection: object, known: object, request: Any) -> None:
        published.append(request.endpoints[0].lane)

    monkeypatch.setattr(Registration, "_renew_if_ended", nothing)
    monkeypatch.setattr(Registration, "_register", register)
    monkeypatch.setattr(node_registration, "own_address_towards", lambda *_: addresses[0])

    async def move() -> None:
        keep = replace(registration(ManualClock(), Events()), on_found=found.append).keep
        request = control_pb2.RegisterNodeRequest()
        task = asyncio.create_task(keep(request, fixed_places("192.0.2.1:8001"), "0.0.0.0", 8003))
        await asyncio.sleep(10)
        addresses[0] = "192.0.2.6"
        await asyncio.sleep(4)
        task.cancel()

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(move())
    assert published == ["192.0.2.5:8003", "192.0.2.6:8003"]
    assert found == ["192.0.2.1:8001"] * 2


async def test_a_node_registers_and_renews_only_as_itself(tmp_path: Path) -> None:
    federation = TestFederation(tmp_path)
    catalog, own, nodes, renew = federation.add("alice"), federation.keys["alice"], Mock(), Mock()
    nodes.check_no_duplicate = AsyncMock()
    service = FederationService(
        catalog, nodes, Mock(policy_epoch=1), own.signing_certificate, renew, Mock(), [], Mock()
    )
    node = FederatedAddress("node-02", catalog.own_domain)
    caller = Caller(PeerIdentity(node, catalog.own_domain, FEDERATION, ComponentKind.NODE, frozenset(), bytes(32)))
    with pytest.raises(Refused, match="registers as node-03"):
        await service.register_node(
            caller, control_pb2.RegisterNodeRequest(federated_address=f"node-03@{catalog.own_domain}")
        )
    assert not nodes.register.called
    other = own.signing_certificate.public_bytes(Encoding.DER)
    request = control_pb2.RegisterNodeRequest(federated_address=str(node), certificate=other)
    with pytest.raises(Refused, match="does not call with"):
        await service.register_node(caller, request)
    assert not renew.called
    federation.close()
