"""Paths that are not in use are dialled now and then, so that their latency is known."""

import asyncio
from collections import Counter
from typing import Any

import pytest
from support.clocks import ManualClock

from collective.core.address import FederatedAddress
from collective.core.errors import Unreachable
from collective.net.paths.table import PathTable
from collective.transfer.peers import path_checks
from collective.transfer.peers.path_checks import PROBE_SECONDS, PathProbes

BOB = "bob.media.collective"
LAN, WAN, VPN = "192.168.1.10:8002", "bob.example.org:8002", "100.64.0.7:8002"


async def test_each_path_has_a_latency_or_failed(monkeypatch: pytest.MonkeyPatch) -> None:
    """The one in use tells it by itself, and lines cost other homes something: neither is asked."""
    clock, asked, rounds = ManualClock(), Counter[str](), 0
    paths = PathTable(clock)
    ways = paths.to(FederatedAddress("coord", BOB))
    ways.order([LAN, WAN, VPN, "forwarded/data"])
    ways.answered(LAN, 0.001)

    class Connection:
        async def close(self) -> None: ...

    async def dial(peer: FederatedAddress, place: str, handlers: Any = None) -> Any:
        """As `Dialer`: bob answers everywhere but by VPN."""
        asked[place] += 1
        if place == VPN:
            ways.failed(place)
            raise Unreachable(f"nobody answers at {place}")
        ways.answered(place, 0.02)
        return Connection()

    async def sleep(seconds: float) -> None:
        nonlocal rounds
        rounds += 1
        if rounds > 3:
            raise asyncio.CancelledError
        clock.advance(seconds)

    monkeypatch.setattr(path_checks, "sleep_about", sleep)
    with pytest.raises(asyncio.CancelledError):
        await PathProbes(dial, paths, lambda: [BOB], clock).run()
    assert asked == {WAN: 1, VPN: 1}
    found = {view.path.place: (view.answers, view.latency_seconds) for view in ways.view()}
    assert found == {LAN: (True, 0.001), WAN: (True, 0.02), VPN: (False, None), "forwarded/data": (None, None)}
    rounds = 0
    clock.advance(PROBE_SECONDS)
    with pytest.raises(asyncio.CancelledError):
        await PathProbes(dial, paths, lambda: [BOB], clock).run()
    assert asked[WAN] == 2
