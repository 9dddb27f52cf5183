"""Whole processes on another day."""

import atexit
import os
import shutil
import subprocess
import tempfile
import time
from functools import cache
from pathlib import Path
from typing import NoReturn

import pytest

__all__ = ["days_later", "following", "since"]


def days_later(days: int) -> list[str]:
    """Words before a command that shall believe that so many days have passed; skips where that cannot be had."""
    return _clock(f"+{days}d")


def since(moment_seconds: int) -> list[str]:
    """The same for a clock that stands at this moment (Unix time) now, and goes on from there."""
    return _clock(f"{moment_seconds - int(time.time()):+}s")


def following(offset: Path) -> list[str]:
    """The same for a clock that is ahead by what the file says, `+62d` for one, also when that changes meanwhile."""
    return _clock(offset)


def _clock(ahead: str | Path) -> list[str]:
    return ["env", f"LD_PRELOAD={_library()}", f"CLOCK_AHEAD={ahead}"]


@cache
def _library() -> Path:
    """`other_clock.c`, compiled; skips where that cannot be done."""
    compiler = shutil.which("cc")
    if compiler is None:
        _miss("a C compiler")
    made = Path(tempfile.mkdtemp(prefix="clock-")) / "other_clock.so"
    atexit.register(shutil.rmtree, made.parent, ignore_errors=True)
    source = Path(__file__).with_name("other_clock.c")
    subprocess.run([str(compiler), "-O2", "-shared", "-fPIC", "-o", made, source, "-ldl"], check=True)
    return made


def _miss(what: str) -> NoReturn:
    if os.environ.get("CI"):
        pytest.fail(f"{what} is missing; CI must have it")
    pytest.skip(f"whole processes on another day need {what}")
