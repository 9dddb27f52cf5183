"""Loads pyfuse3 without trio, which it imports and does not use with asyncio: 4 MB, and a fifth of a mount's start."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from types import ModuleType


@contextmanager
def without_trio() -> Iterator[None]:
    """What is imported inside gets an empty module for it, unless it is loaded already."""
    if "trio" in sys.modules:
        yield
        return
    sys.modules["trio"] = ModuleType("trio")
    try:
        yield
    finally:
        del sys.modules["trio"]
