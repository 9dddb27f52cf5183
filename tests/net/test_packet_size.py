"""When a stalled handshake is raced by one with small packets. In virtual time."""

import asyncio
import socket
from unittest.mock import Mock

import pytest
from simulation.loop import VirtualLoop

from collective.core.errors import Refused
from collective.net import packet_size
from collective.net.packet_size import SMALL_SEGMENT_BYTES, open_socket, shake_hands

PLACE = "127.0.0.1", 8001


@pytest.fixture(autouse=True)
def _nothing_remembered(monkeypatch):
    monkeypatch.setattr(packet_size, "_small_until", {})


@pytest.fixture
def dial(monkeypatch):
    """(seconds of a handshake with large packets, or its error) -> the kinds that were tried, and the one that won."""
    monkeypatch.setattr(packet_size, "open_socket", lambda *_, small: asyncio.sleep(0, Mock(kind="small")))

    def run(large):
        async def handshake(opened):
            run.tried.append(opened.kind)
            if isinstance(large, Exception):
                raise large
            return await asyncio.sleep(large if opened.kind == "large" else 1.0, opened.kind)

        run.tried = []
        return runner.run(shake_hands(Mock(kind="large"), PLACE, 0.1, handshake, Mock()))

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        yield run


@pytest.mark.parametrize(
    ("seconds", "tried", "won"),
    [(1.3, ["large"], "large"), (2, ["large", "small"], "large"), (60, ["large", "small"], "small")],
)
def test_small_packets_are_remembered_only_if_they_win(dial, seconds, tried, won):
    assert (dial(seconds), dial.tried) == (won, tried)
    assert bool(packet_size._small_until) == (won == "small")


def test_a_refusal_is_not_tried_again(dial):
    with pytest.raises(Refused):
        dial(Refused("not of this federation"))
    assert dial.tried == ["large"]


async def test_a_remembered_address_gets_small_packets_from_the_other_end_too():
    with socket.create_server((PLACE[0], 0)) as server:
        packet_size._small_until[PLACE[0]] = asyncio.get_running_loop().time() + 60
        with await open_socket(*server.getsockname()), server.accept()[0] as arrived:
            assert arrived.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG) <= SMALL_SEGMENT_BYTES
