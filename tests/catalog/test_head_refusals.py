"""A disk that refuses the head of a feed."""

from unittest.mock import Mock

import pytest
from support.catalogs import TestFederation

from collective.catalog import datastores, maintenance
from collective.core.errors import Full
from collective.health.rollback_status import unverified_findings
from collective.wire import feed_pb2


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


def test_a_committed_change_is_done_and_held_back(federation: TestFederation, monkeypatch: pytest.MonkeyPatch) -> None:
    """The grant is in force, so its command must not fail. No other home gets it before its head is kept."""
    writer = federation.catalogs["alice"].writer
    datastores.create_datastore(writer, b"/media", 0, 0, {})
    feed = writer.own_member_feed()
    before = writer.reader.head(feed).seq
    with monkeypatch.context() as full:
        full.setattr(writer.heads_kept, "keep", Mock(side_effect=Full("no space for a head")))
        datastores.grant(writer, b"/media", [feed_pb2.READ], "*@*.collective")
        assert not writer.entries_after(feed, before)
        assert [finding.kind for finding in unverified_findings(writer)] == ["changes-held-back"]
    writer.keep_heads()
    assert writer.entries_after(feed, before)
    assert not list(unverified_findings(writer))


def test_an_old_copy_stays_marked_without_new_heads(
    federation: TestFederation, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its heads would not reveal its old database, should that come back once more."""
    (marker := federation.folder("alice") / "heads" / "recovered").touch()
    writer = federation.restart("alice", None, "others").writer
    monkeypatch.setattr(writer.heads_kept, "keep", Mock(side_effect=Full("no space for a head")))
    maintenance.maintain(writer, federation.clock.wall())
    assert not writer.unverified_feeds()
    assert marker.exists()
