"""Real processes: `get` of a folder whose files are replaced while it runs."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import pytest
from support.homes import Federation

from collective.daemon.commands import get, many_files
from collective.daemon.home import Home
from collective.daemon.runtime import SystemClock, run


def test_files_that_were_replaced_since_the_listing_arrive_whole(
    federation: Federation, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Hours may lie between the listing and a file's turn: it is neither cut nor padded to the size that it had."""
    alice = federation.found("alice")
    alice.start()
    alice.ok("datastore", "create", "/media")
    source, copy = tmp_path / "source", tmp_path / "copy"
    source.mkdir()

    def store(**sizes: int) -> None:
        for name, size_bytes in sizes.items():
            (source / name).write_bytes(os.urandom(size_bytes))
        alice.ok("put", source, "/media/all")

    def after_listing(*arguments: Any) -> Any:
        store(grows=9000, shrinks=5000)
        return many_files.portions(*arguments)

    store(grows=5000, shrinks=9000)
    monkeypatch.setattr(get, "portions", after_listing)
    result = run(get.get_path(Home(alice.path), b"/media/all", "", copy, lambda *done: None, SystemClock()))
    assert not result.failures.errors
    for file in source.iterdir():
        assert (copy / file.name).stat().st_size == file.stat().st_size
        assert (copy / file.name).read_bytes() == file.read_bytes()
        assert (copy / file.name).stat().st_mtime_ns == file.stat().st_mtime_ns
