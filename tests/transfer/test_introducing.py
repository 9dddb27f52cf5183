"""PeerConnect: asked once in each life of a member, believed as far as the certificates go."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
from google.protobuf.message import Message
from support.catalogs import FEDERATION, TestFederation
from support.memory import tmp_path as tmp_path
from support.writing import Events

from collective.catalog import datastores, maintenance
from collective.core.address import FederatedAddress
from collective.core.errors import Refused, Unreachable
from collective.core.versions import VersionRange
from collective.identity import ComponentKind, PeerIdentity
from collective.net.calls import PEER_CONNECT, PeerMethod
from collective.net.methods import Caller
from collective.transfer.peers.directory import PeerDirectory
from collective.transfer.peers.handshake import Handshakes
from collective.wire import control_pb2, feed_pb2

PLACE = feed_pb2.Endpoint(type="lan", grpc="192.168.1.10:8001", lane="192.168.1.10:8002")


def identity(name: str, federation: str = FEDERATION) -> PeerIdentity:
    domain = f"{name}.{FEDERATION}"
    return PeerIdentity(
        FederatedAddress("coord", domain), domain, federation, ComponentKind.COORDINATOR, frozenset(), b"f" * 32
    )


@dataclass
class Home:
    """One member; `others` answer it directly, and have the lives given."""

    federation: TestFederation
    name: str
    others: dict[str, Home] = field(default_factory=dict)
    lives: dict[str, int] = field(default_factory=dict)
    asked: int = 0
    reachable: bool = True

    def __post_init__(self) -> None:
        catalog = self.federation.catalogs[self.name]
        self.events = catalog.observer = Events()
        self.peer_directory = PeerDirectory(catalog.reader, {}, lambda saved: None)
        self.handshakes = Handshakes(
            catalog,
            self.peer_directory,
            self,
            self._own,
            lambda domain: self.lives.get(domain, 0),  # type: ignore[arg-type]
        )

    def _own(self) -> control_pb2.PeerConnectRequest:
        return control_pb2.PeerConnectRequest(
            federated_address=f"coord@{self.name}.{FEDERATION}", federation_domain=FEDERATION, endpoints=[PLACE]
        )

    async def call(
        self, domain: str, method: PeerMethod[Any, Any], request: Message, timeout_seconds: float
    ) -> Message:
        """What `PeerCalls` does."""
        assert method is PEER_CONNECT
        other = self.others[domain]
        other.asked += 1
        if not other.reachable:
            raise Unreachable(f"{domain} is away")
        assert isinstance(request, control_pb2.PeerConnectRequest)
        return await other.handshakes.answer(Caller(identity(self.name)), request)


@pytest.fixture
def homes(tmp_path: Path) -> Iterator[tuple[Home, Home]]:
    """alice, who knows where bob was last, and bob, who knows nothing of her place."""
    federation = TestFederation(tmp_path)
    federation.add("alice")
    federation.add("bob")
    alice, bob = Home(federation, "alice"), Home(federation, "bob")
    alice.others[f"bob.{FEDERATION}"] = bob
    alice.peer_directory.learn(f"bob.{FEDERATION}", [feed_pb2.Endpoint(type="lan", grpc="10.0.0.9:8001")])
    yield alice, bob
    federation.close()


BOB = f"bob.{FEDERATION}"


async def test_both_learn_of_each_other_once_in_a_life(homes: tuple[Home, Home]) -> None:
    """Where to dial and how far the feeds are, both ways; asked again when the other started again, and not before."""
    alice, bob = homes
    await alice.handshakes.tick()
    assert bob.asked == 0, "nobody was met"
    alice.lives[BOB] = 1
    for _ in range(3):
        await alice.handshakes.tick()
    assert bob.asked == 1
    assert PLACE in alice.peer_directory.endpoints(BOB)
    assert bob.peer_directory.endpoints(f"alice.{FEDERATION}") == [PLACE]
    feed = alice.handshakes.catalog.writer.own_member_feed()
    assert bob.handshakes.catalog.writer.member_responses.heads[f"alice.{FEDERATION}", feed] > 0
    assert alice.handshakes.catalog.writer.member_responses.heads[BOB, feed] > 0
    alice.lives[BOB] = 2
    await alice.handshakes.tick()
    assert bob.asked == 2


async def test_heads_are_told_of_feeds_that_the_other_may_follow(homes: tuple[Home, Home]) -> None:
    """Neither who asks nor who answers tells how much happens in a DataStore that is none of the other's business."""
    alice, bob = homes
    shared, private = (
        datastores.create_datastore(alice.handshakes.catalog.writer, path, 0, 0, {}) for path in (b"/media", b"/diary")
    )
    alice.handshakes.catalog.writer.choose_hosts = lambda feed, replicas, others: []
    datastores.grant(alice.handshakes.catalog.writer, b"/media", [feed_pb2.READ], "bob@media.collective")
    maintenance.maintain(alice.handshakes.catalog.writer, alice.federation.clock.wall())
    alice.lives[BOB], bob.lives[f"alice.{FEDERATION}"] = 1, 1
    bob.others[f"alice.{FEDERATION}"] = alice
    for asking in (alice, bob):
        await asking.handshakes.tick()
        told = {feed for _, feed in bob.handshakes.catalog.writer.member_responses.heads}
        assert shared.feed_id in told
        assert private.feed_id not in told
        bob.handshakes.catalog.writer.member_responses.heads.clear()


async def test_who_cannot_be_reached_is_asked_again(homes: tuple[Home, Home]) -> None:
    """A call that failed is no meeting."""
    alice, bob = homes
    alice.lives[BOB] = 1
    bob.reachable = False
    await alice.handshakes.tick()
    await alice.handshakes.tick()
    assert bob.asked == 2
    bob.reachable = True
    await alice.handshakes.tick()
    await alice.handshakes.tick()
    assert bob.asked == 3


async def test_versions_that_do_not_meet_are_told(homes: tuple[Home, Home], monkeypatch: pytest.MonkeyPatch) -> None:
    """N speaks with N-1; a member that is two versions on is told of, and left alone until it starts again."""
    alice, bob = homes
    alice.lives[BOB] = 1
    answer = bob.handshakes.answer

    async def later(who: Caller, request: control_pb2.PeerConnectRequest) -> control_pb2.PeerConnectReply:
        reply = await answer(who, request)
        reply.version, reply.oldest_version = 3, 2
        return reply

    monkeypatch.setattr(bob.handshakes, "answer", later)
    for _ in range(3):
        await alice.handshakes.tick()
    assert bob.asked == 1
    (told,) = alice.events.named("peer.refused")
    assert "control versions 2-3, this side 1-1" in str(told["reason"])
    monkeypatch.setattr("collective.transfer.peers.handshake.CONTROL", VersionRange("control", 2, 1))
    alice.lives[BOB] = 2
    await alice.handshakes.tick()
    assert len(alice.events.named("peer.refused")) == 1, "2 and 2-3 have 2 in common"


async def test_the_certificate_says_who_calls(homes: tuple[Home, Home]) -> None:
    """A message in another's name, or of another federation, teaches nothing."""
    _, bob = homes
    said = control_pb2.PeerConnectRequest(
        federated_address=f"coord@alice.{FEDERATION}",
        federation_domain=FEDERATION,
        endpoints=[PLACE],
        version=1,
        oldest_version=1,
    )
    with pytest.raises(Refused, match="says it is"):
        await bob.handshakes.answer(Caller(identity("mallory")), said)
    said.federation_domain = "other.collective"
    with pytest.raises(Refused, match="not other"):
        await bob.handshakes.answer(Caller(identity("alice")), said)
    said.federation_domain, said.version, said.oldest_version = FEDERATION, 9, 9
    with pytest.raises(Refused, match="control versions 9-9"):
        await bob.handshakes.answer(Caller(identity("alice")), said)
    assert bob.peer_directory.endpoints(f"alice.{FEDERATION}") == []
