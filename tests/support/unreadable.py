"""Makes one path fail, also for root."""

import errno
import io
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest


@contextmanager
def unreadable(path: Path, number: int = errno.EIO, *, has_status: bool = False) -> Iterator[None]:
    """It cannot be opened or listed; `stat` fails too, unless it `has_status`."""

    def call(real: Callable[..., Any], name: Any, *more: Any, **options: Any) -> Any:
        if str(name).rstrip("/") == str(path):
            raise OSError(number, os.strerror(number), str(path))
        return real(name, *more, **options)

    with pytest.MonkeyPatch.context() as patch:
        for name in "listdir", "scandir", *(() if has_status else ("stat", "lstat")):
            patch.setattr(os, name, partial(call, getattr(os, name)))
        patch.setattr(io, "open", partial(call, io.open))
        yield
