"""What `status` says of the space that earlier contents take."""

from __future__ import annotations

from pathlib import Path

from support.catalogs import TestFederation
from support.memory import tmp_path as tmp_path

from collective.catalog import datastores
from collective.health.space import ReturningSpace
from collective.transfer.deletion.rounds import Ending, Outlook
from collective.wire import control_pb2


def test_a_quota_full_of_earlier_versions_is_reported_with_what_helps(tmp_path: Path) -> None:
    federation = TestFederation(tmp_path)
    alice = federation.add("alice")
    limits = control_pb2.DataStoreLimits(quota_bytes=1000)
    store = datastores.configure_datastore(
        alice.writer, control_pb2.CreateDataStoreRequest(path=b"/old films", limits=limits)
    ).feed_id
    endings = [Ending(store, 500, 60.0)]
    space = ReturningSpace(alice, lambda: Outlook(tuple(endings), 0, 0))
    assert list(space.findings()) == []
    endings.append(Ending(store, 600, 90.0))
    federation.clock.advance(60)
    (finding,) = space.findings()
    assert (finding.kind, finding.subject) == ("quota-spent", "/old films")
    assert "take 1.10 kB" in finding.message
    assert "collective trash empty '/old films' --versions" in finding.mend
    federation.close()
