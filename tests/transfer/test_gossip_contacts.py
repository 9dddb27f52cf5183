"""Gossip carries entries: a member is on the list of contacts before it gets any (docs/protocol/feeds.md)."""

import asyncio
from collections.abc import Iterator
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest
from support.catalogs import TestFederation
from support.memory import tmp_path as tmp_path

from collective.core.address import FederatedAddress
from collective.gossip import LAN, LocalMember
from collective.transfer.feeds.gossip_driver import GossipDriver
from collective.wire import control_pb2
from collective.wire.gossip_pb2 import SignedGossip

DAVE = "dave.media.collective"


@pytest.fixture
def federation(tmp_path: Path) -> Iterator[TestFederation]:
    made = TestFederation(tmp_path)
    made.add("alice")
    yield made
    made.close()


def driver(federation: TestFederation, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Alice's, whose engine has nothing to say."""
    alice = federation.catalogs["alice"]
    parts: Any = SimpleNamespace(
        catalog=alice,
        own=LocalMember(FederatedAddress("coord", alice.own_domain)),
        settings=LAN,
        sign=None,
        keys=SimpleNamespace(verify=None),
        coordinators=None,
        finder=None,
    )
    made: Any = GossipDriver(parts, Random(0))
    made._running = asyncio.current_task()
    monkeypatch.setattr(made._engine, "receive", lambda *what: [])
    return made


def contacts(federation: TestFederation) -> list[str]:
    return (federation.folder("alice") / "heads" / "contacts").read_text().split()


async def test_who_gossips_is_a_contact_before_it_gets_an_answer(
    federation: TestFederation, monkeypatch: pytest.MonkeyPatch
) -> None:
    await driver(federation, monkeypatch).handle(DAVE, SignedGossip())
    assert DAVE in contacts(federation)


@pytest.mark.parametrize("life", [0, 1])
async def test_a_live_member_is_a_contact_before_it_gets_a_message(
    federation: TestFederation, monkeypatch: pytest.MonkeyPatch, life: int
) -> None:
    """A member that is not known to be alive gets only questions, and is no contact."""
    alice = driver(federation, monkeypatch)
    before = []

    async def call(peer: str, raw: bytes) -> control_pb2.GossipReply:
        before.append(peer in contacts(federation))
        return control_pb2.GossipReply()

    monkeypatch.setattr(alice, "life", lambda domain: life)
    monkeypatch.setattr(alice._dial, "call", call)
    await alice._send(DAVE, b"")
    assert before == [bool(life)]
