"""Weeks of a few households, in short for CI, and as long as an evening with `bin/test --scenarios`.

Each scenario says what a household would want to know (`told`), which is printed at the end.
"""

import os
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from support.homes import Federation, Home
from support.poor_machine import check_mounting

SHORT_MINUTES = 0.2
LONG_MINUTES = 8.0


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Each scenario that asks for `minutes` is there in both lengths."""
    if "minutes" in metafunc.fixturenames:
        lengths = [
            pytest.param(SHORT_MINUTES, id="short", marks=[pytest.mark.long, pytest.mark.timeout(200)]),
            pytest.param(LONG_MINUTES, id="evening", marks=[pytest.mark.byhand, pytest.mark.timeout(3600)]),
        ]
        metafunc.parametrize("minutes", lengths)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """What the scenarios found, in the words of a household."""
    tests = [test for kind in ("passed", "failed") for test in terminalreporter.stats.get(kind, ())]
    told = [(test.nodeid, text) for test in tests for name, text in test.user_properties if name == "told"]
    if told:
        terminalreporter.section("what the households saw")
        for node, text in told:
            terminalreporter.write_line(f"{node.rpartition('::')[2]}: {text}")


@pytest.fixture
def told(record_property: Callable[[str, object], None]) -> Callable[[str], None]:
    """Add a sentence to the report."""
    return lambda text: record_property("told", text)


@pytest.fixture
def federation(tmp_path: Path) -> Iterator[Federation]:
    """An empty federation; whatever a test starts in it is stopped."""
    check_mounting()
    made = Federation(tmp_path)
    try:
        yield made
    finally:
        made.close()
    made.assert_no_internal_errors()


@pytest.fixture
def mounted(tmp_path: Path) -> Callable[[Home], Path]:
    """Mount a home's library, as its media server sees it."""

    def mount(home: Home) -> Path:
        library = tmp_path / f"{home.name}-library"
        library.mkdir()
        home.ok("mount", library)
        return library

    return mount


@pytest.fixture
def longest_pause_seconds() -> float:
    """That a viewer forgives; beside other tests each process may wait long for a processor."""
    return 20.0 if "PYTEST_XDIST_WORKER" in os.environ else 3.0
