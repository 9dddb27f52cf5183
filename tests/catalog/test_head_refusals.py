"""A disk that refuses the head of a feed."""

from __future__ import annotations

from unittest.mock import Mock

import pytest
from support.catalogs import TestFederation

from collective.catalog import datastores
from collective.core.errors import Full


def test_a_refused_head_is_logged_once_a_minute(federation: TestFederation, monkeypatch: pytest.MonkeyPatch) -> None:
    """Gossip tries again after each change, up to twenty times a second."""
    writer, logged = federation.catalogs["alice"].writer, Mock()
    with writer.heads_kept_later():
        datastores.create_datastore(writer, b"/media", 0, 0, {})
    monkeypatch.setattr(type(writer.observer), "event", logged)
    monkeypatch.setattr(writer.heads_kept, "keep", Mock(side_effect=Full("no space for a head")))
    for _ in range(100):
        writer.keep_heads()
        federation.clock.advance(1.0)
    assert [call.args[0] for call in logged.call_args_list] == ["catalog.head_not_kept"] * 2
