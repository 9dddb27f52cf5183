"""Fixtures of the integration tests."""

import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.homes import Federation
from support.networks import multicast as multicast


@pytest.fixture(scope="session", autouse=True)
def interruptible() -> None:
    """A shell that starts the tests in the background has them, and what they start, ignore Ctrl-C."""
    signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.fixture
def federation(tmp_path: Path) -> Iterator[Federation]:
    """An empty federation; whatever a test starts in it is stopped."""
    made = Federation(tmp_path)
    try:
        yield made
    finally:
        made.close()
    made.assert_no_internal_errors()
