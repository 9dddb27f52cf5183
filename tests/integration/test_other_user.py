"""What a home's user is told after somebody ran its coordinator with sudo."""

from __future__ import annotations

import os
from dataclasses import replace

import pytest
from support.homes import Federation


@pytest.mark.long
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file away")
def test_the_remedies_for_files_of_another_user_are_whole_commands(federation: Federation) -> None:
    """Root without its capabilities stands for the home's user, 1234 for the one who came with sudo."""
    alice = federation.found("alice")
    alice.start()
    as_user = ["setpriv", "--bounding-set", "-dac_override,-dac_read_search,-fowner"]
    user = replace(alice, prefix=as_user, coordinator=None)
    os.chown(alice.path / "control.sock", 1234, 1234)
    refused = user.run("status")
    assert "runs as another user (uid 1234)" in refused.err
    assert f"sudo chown -R 0 {alice.path}" in refused.err
    alice.stop()
    for head in (alice.path / "heads").iterdir():
        os.chown(head, 1234, 1234)
    assert user.run("datastore", "create", "/media").err.endswith(f"sudo chown -R 0 {alice.path}\n")
