"""`df` of a read-only mount."""

import asyncio
from itertools import count
from pathlib import Path

import pytest
from support.catalogs import TestFederation, put

from collective.catalog import datastores
from collective.daemon.mount import read_only_space
from collective.mount.library_interface import Space
from collective.wire import control_pb2


async def test_a_long_count_stands_for_a_while(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also for those who ask while it runs. Here each takes a second."""
    seconds = count()
    monkeypatch.setattr(read_only_space.time, "thread_time", lambda: next(seconds))
    federation = TestFederation(tmp_path)
    try:
        alice = federation.add("alice")
        datastores.configure_datastore(alice.writer, control_pb2.CreateDataStoreRequest(path=b"/media"))
        space = read_only_space.ReadOnlySpace(alice.reader, federation.clock)
        put(alice, b"/media/one", bytes(100))
        assert await asyncio.gather(space.get(), space.get()) == [Space(100, 0)] * 2
        assert next(seconds) == 2
        put(alice, b"/media/two", bytes(50))
        federation.clock.advance(49)
        assert await space.get() == Space(100, 0)
        federation.clock.advance(1)
        assert await space.get() == Space(150, 0)
    finally:
        federation.close()
