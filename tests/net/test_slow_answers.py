"""When a call with a timeout of 10 s ends, while answers arrive slowly. In virtual time."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

import pytest
from simulation.loop import VirtualLoop

from collective.core.errors import Unreachable
from collective.net.data.connection import DataConnection
from collective.net.data.frames import FrameKind, pack_header


def outcome(answered: list[int], bytes_per_second: int, cut_at: int = 1000) -> tuple[bool, float]:
    """Whether call 2 succeeds, and when it ends. Each of the answers takes 15 s; 0 stands for a new call."""

    async def run() -> tuple[bool, float]:
        connection, now = DataConnection(Mock(handlers={})), asyncio.get_running_loop().time
        connection._caller, began = Mock(), now()
        connection._hello.set()
        connection._reader.open_wide()

        def receive(data: bytes) -> None:
            if now() - began < cut_at:
                connection.get_buffer(0)[: len(data)] = data
                connection.buffer_updated(len(data))

        async def answer() -> None:
            for given in answered:
                call_id = given or connection.begin_short(1, b"", b"", Mock()).call_id
                receive(pack_header(FrameKind.REPLY, 1, 1, call_id, 0, 15 * bytes_per_second))
                for _ in range(15):
                    await asyncio.sleep(1)
                    receive(bytes(bytes_per_second))

        connection.begin_short(1, b"", b"", Mock())
        answering = asyncio.create_task(answer())
        try:
            await connection.call(1, b"", timeout_seconds=10)
        except Unreachable:
            return False, now() - began
        finally:
            answering.cancel()
        return True, now() - began

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        return runner.run(run())


def test_a_call_waits_for_its_answer_and_for_those_before_it() -> None:
    assert outcome([1, 2], 30_000) == (True, pytest.approx(30, abs=0.5))


def test_a_call_fails_when_the_bytes_stop() -> None:
    assert outcome([2], 30_000, cut_at=13) == (False, pytest.approx(22, abs=0.5))


def test_a_trickle_keeps_no_call_waiting() -> None:
    assert outcome([2], 100) == (False, pytest.approx(10, abs=0.5))


def test_a_call_fails_once_a_much_later_one_is_answered() -> None:
    assert outcome([1, 0, 0, 2], 30_000) == (False, pytest.approx(30, abs=0.5))
