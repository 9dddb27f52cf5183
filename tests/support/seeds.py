"""Seeds of a test that finds little more with many than with few: the first run each time, the others in `--long`."""

from collections.abc import Iterable
from typing import Any

import pytest

__all__ = ["seeds"]


def seeds(at_once: int, altogether: int, more: Iterable[int] = ()) -> list[Any]:
    """For `pytest.mark.parametrize("seed", …)`. `more`: single ones, in `--long`."""
    later = sorted({*range(altogether), *more} - {*range(at_once)})
    return [*range(at_once), *(pytest.param(seed, marks=pytest.mark.long) for seed in later)]
