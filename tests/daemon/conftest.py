"""The loop that daemons use."""

from collections.abc import Mapping
from typing import Any

import pytest
from support.networks import multicast as multicast

from collective.net.event_loop import EventLoop


def pytest_asyncio_loop_factories(config: pytest.Config, item: pytest.Item) -> Mapping[str, Any]:
    """Daemons run on uvloop, and so do these tests."""
    return {"uvloop": EventLoop}
