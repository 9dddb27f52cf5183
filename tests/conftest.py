"""For every test: processes that it starts find the sources, and a database that this process has open is opened by
SQLite alone."""

from __future__ import annotations

import contextlib
import faulthandler
import gc
import os
import sys
from collections.abc import Generator
from pathlib import Path

import pytest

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


sys.addaudithook(_refuse_open_database)
os.umask(0o022)  # tests compare modes, and read files as other users
os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [str(TOP / "src"), os.environ.get("PYTHONPATH")]))


@pytest.hookimpl(tryfirst=True)
def pytest_timeout_set_timer(settings) -> None:
    """The timeout's signal does not end a test that waits in uvloop. End its process a minute later: xdist names it."""
    faulthandler.dump_traceback_later(settings.timeout + 60, exit=True, file=2)


@pytest.hookimpl(tryfirst=True)
def pytest_timeout_cancel_timer() -> None:
    faulthandler.cancel_dump_traceback_later()
