"""For every test: processes that it starts find the sources, and a database that this process has open is opened by
SQLite alone."""

import contextlib
import faulthandler
import fcntl
import gc
import os
import resource
import sys
from collections.abc import Generator
from pathlib import Path

import pytest
from support import signatures
from support.poor_machine import check_mounting

from collective.catalog.feeds import applier
from collective.daemon.runtime import raise_memory_thresholds

TOP = Path(__file__).resolve().parent.parent
DATABASE = "catalog.db"


def _refuse_open_database(event: str, arguments: tuple[object, ...]) -> None:
    """Closing it would release SQLite's locks (sqlite.org/howtocorrupt.html, 2.2), and no test would notice."""
    if event != "open" or not isinstance(arguments[0], str | bytes):
        return
    name = os.fsdecode(arguments[0])
    if not os.path.basename(name).startswith(DATABASE):
        return
    with contextlib.suppress(FileNotFoundError):
        wanted = os.stat(name)
        for descriptor in os.listdir("/proc/self/fd"):
            with contextlib.suppress(OSError):  # the one with which that folder was listed
                if os.path.samestat(os.fstat(int(descriptor)), wanted):
                    raise AssertionError(f"{name} is open in SQLite: have SQLite read or copy it")


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """What is imported and collected stays. Searching it for garbage took 4 s of each worker in a fresh clone."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, object, object]:
    """One worker rewrites a module's assertions, and the others read its bytecode: 6 s for each in a fresh clone."""
    if not isinstance(collector, pytest.Module):
        return (yield)
    with collector.path.open("rb") as source:
        fcntl.flock(source, fcntl.LOCK_EX)
        return (yield)


def pytest_runtest_setup() -> None:
    signatures.verified.clear()


applier.verify_signature = signatures.verify_once
sys.addaudithook(_refuse_open_database)
# As `collective.daemon.runtime.run` leaves a process, so that no test depends on whether a command ran before it.
gc.set_threshold(100_000)
raise_memory_thresholds()
with contextlib.suppress(OSError, ValueError):  # some containers refuse
    _, most_descriptors = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_descriptors, most_descriptors))
os.umask(0o022)  # tests compare modes, and read files as other users
os.environ["DNS_DISCOVERY_ENABLED"] = "false"  # keeps made-up domains from this machine's name server
os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [str(TOP / "src"), os.environ.get("PYTHONPATH")]))


@pytest.hookimpl(tryfirst=True)
def pytest_timeout_set_timer(settings) -> None:
    """The timeout's signal does not end a test that waits in uvloop. End its process a minute later: xdist names it."""
    faulthandler.dump_traceback_later(settings.timeout + 60, exit=True, file=2)


@pytest.hookimpl(tryfirst=True)
def pytest_timeout_cancel_timer() -> None:
    faulthandler.cancel_dump_traceback_later()


@pytest.fixture
def need_fuse() -> None:
    check_mounting()
