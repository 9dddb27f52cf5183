"""Laws that are tried with generated examples: a quarter of them in the quick tests, all in `bin/test --long`."""

import os
from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import HealthCheck, settings

__all__ = ["law", "some_of", "some_sizes"]

TRIES_ALL = "COLLECTIVE_TEST_ALL_EXAMPLES" in os.environ  # set by bin/test
QUICK_SHARE = 4  # one part in so many


def some_of(examples: int) -> int:
    """How many of so many examples are tried now."""
    return examples if TRIES_ALL else -(-examples // QUICK_SHARE)


def some_sizes(end: int) -> range:
    """Those below `end` that are tried now, by a test that is marked `law`."""
    return range(0, end, 1 if TRIES_ALL else QUICK_SHARE)


def law(examples: int, **more: Any) -> Callable[[Any], Any]:
    """A decorator, above `given`. `more`: other settings of hypothesis."""
    suppressed = [HealthCheck.function_scoped_fixture]
    tried = settings(max_examples=some_of(examples), deadline=None, suppress_health_check=suppressed, **more)
    return lambda test: pytest.mark.law(tried(test))
