"""Fixtures of the transfer room's tests."""

from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
from support import nodes
from support.catalogs import TestFederation
from support.memory import folder_in_memory as in_memory
from support.writing import World


@pytest.fixture
def folder_in_memory(tmp_path: Path) -> Iterator[Path]:
    """For databases, where there is such a place: each write is synced, and no test here is about that."""
    with in_memory(tmp_path) as folder:
        yield folder


@pytest.fixture
async def members(folder_in_memory: Path) -> AsyncIterator[World]:
    """alice, bob and carol, whose coordinators answer each other."""
    federation = TestFederation(folder_in_memory)
    made = World(federation)
    made.add("alice")
    made.add("bob")
    made.add("carol")
    try:
        yield made
    finally:
        await made.close()
        federation.close()


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[nodes.World]:
    """Nodes and a reader without coordinators."""
    made = nodes.World(nodes.Parts(), tmp_path)
    yield made
    for node in made.nodes.values():
        await node.stop()
