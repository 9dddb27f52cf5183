"""How long a dial may take. In virtual time."""

import asyncio
from contextlib import nullcontext
from unittest.mock import Mock

import pytest
from simulation.loop import VirtualLoop

from collective.core.errors import Unreachable
from collective.net.data.connection import DataConnection
from collective.net.data.dial import Dialer
from collective.net.paths.table import PathTable


@pytest.mark.parametrize(("tcp_seconds", "outcome"), [(4.0, nullcontext()), (0.1, pytest.raises(Unreachable))])
def test_slow_handshakes_are_awaited_only_on_a_slow_line(federation, clock, monkeypatch, tcp_seconds, outcome):
    paths = PathTable(clock, connector=Mock(open=lambda *_: asyncio.sleep(tcp_seconds, Mock())))
    dial = Dialer(federation.credentials("bob", "coord"), federation.trust("bob"), paths, clock)
    monkeypatch.setattr(VirtualLoop, "create_connection", lambda *_, **__: asyncio.sleep(4))
    monkeypatch.setattr(DataConnection, "greeted", lambda _: asyncio.sleep(4))
    with asyncio.Runner(loop_factory=VirtualLoop) as runner, outcome:
        runner.run(dial(federation.address("alice", "coord"), "127.0.0.1:8002"))
