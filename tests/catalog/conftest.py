"""Fixtures of the catalogue's tests."""

import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.catalogs import TestFederation
from support.memory import MEMORY, has_memory
from support.memory import tmp_path as tmp_path


@pytest.fixture(scope="module", autouse=True)
def folders_in_memory() -> Iterator[None]:
    """Like `tmp_path`, for the folders that a test makes itself, one for each example."""
    if not has_memory():
        yield
        return
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(tempfile, "tempdir", MEMORY)
        yield


@pytest.fixture
def federation(tmp_path: Path) -> Iterator[TestFederation]:
    """alice, who founds; more by `add`."""
    made = TestFederation(tmp_path)
    made.add("alice")
    try:
        yield made
    finally:
        made.close()
