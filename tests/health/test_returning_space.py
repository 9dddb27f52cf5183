"""What `status` says of the space that earlier contents take."""

from pathlib import Path
from unittest.mock import Mock

import pytest
from support.catalogs import TestFederation
from support.memory import tmp_path as tmp_path

from collective.catalog import datastores
from collective.health.space import ReturningSpace
from collective.wire import control_pb2


def test_a_quota_full_of_earlier_versions_is_reported_with_what_helps(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    federation = TestFederation(tmp_path)
    alice = federation.add("alice")
    limits = control_pb2.DataStoreLimits(quota_bytes=1000)
    datastores.configure_datastore(alice.writer, control_pb2.CreateDataStoreRequest(path=b"/old films", limits=limits))
    endings = [(60.0, 500)]
    monkeypatch.setattr("collective.health.space.endings_of", lambda writer, store: endings)
    space = ReturningSpace(alice, Mock(held_back_bytes=0, lost_lists=[]))
    assert list(space.findings()) == []
    endings.append((90.0, 600))
    federation.clock.advance(60)
    (finding,) = space.findings()
    assert (finding.kind, finding.subject) == ("quota-spent", "/old films")
    assert "take 1.10 kB" in finding.message
    assert "collective trash empty '/old films' --versions" in finding.mend
    request = control_pb2.CreateDataStoreRequest(path=b"/old films", limits={"append_only": True})
    datastores.configure_datastore(alice.writer, request)
    (finding,) = space.findings()
    assert "trash empty" not in finding.mend, "it would be refused"
    federation.close()
