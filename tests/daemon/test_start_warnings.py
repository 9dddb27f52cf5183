"""What a coordinator warns of when it starts, since nobody could reach it otherwise."""

import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from collective.daemon.coordinator.config_changes import _listening_warnings
from collective.daemon.home import Home


@pytest.mark.parametrize(
    ("told", "listens", "warned"),
    [
        ("192.0.2.7:8001", "127.0.0.1:8001", True),
        ("192.0.2.7:8001", "0.0.0.0:8001", False),
        ("192.0.2.7:8001", "[::]:8001", False),
        ("127.0.0.1:8001", "127.0.0.1:8001", False),
        ("", "127.0.0.1:8001", False),
    ],
)
def test_an_address_that_leads_nowhere(tmp_path: Path, told: str, listens: str, warned: bool) -> None:
    """Others are told to call where this home does not listen."""
    if told:
        endpoint = {"type": "lan", "address": told}
        (tmp_path / "config.json").write_text(json.dumps({"network": {"endpoints": [endpoint]}}))
    context: Any = SimpleNamespace(config=Home(tmp_path).config())
    settings: Any = SimpleNamespace(listen=listens)
    found = _listening_warnings(context, settings)
    assert bool(found) is warned
    assert all(told in warning and listens in warning for warning in found)
