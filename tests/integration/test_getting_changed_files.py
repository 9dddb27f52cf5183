"""Real processes: `get` of a folder whose files are replaced while it runs."""

import os
import shutil
from pathlib import Path
from typing import Any

import pytest
from support.homes import Federation

from collective.daemon.commands import get, many_files
from collective.daemon.home import Home
from collective.daemon.runtime import SystemClock, run


@pytest.fixture
def alice(federation: Federation):
    alice = federation.found("alice")
    alice.start()
    alice.ok("datastore", "create", "/media")
    return alice


def test_files_that_were_replaced_since_the_listing_arrive_whole(
    alice, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Hours may lie between the listing and a file's turn: it is neither cut nor padded to the size that it had."""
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


@pytest.mark.long
def test_a_second_get_of_a_folder_fetches_only_what_is_not_right(alice, tmp_path: Path) -> None:
    """Size and time do not prove that. A copy that shares its inode with a snapshot is not changed in place."""
    source, copy = tmp_path / "source", tmp_path / "copy"
    source.mkdir()
    for name, size_bytes in {"whole": 9_000_000, "damaged": 9_000_001, "linked": 70_000, "tagged": 70_001}.items():
        (source / name).write_bytes(os.urandom(size_bytes))
    alice.ok("put", source, "/media/all")
    alice.ok("get", "/media/all", copy)
    os.truncate(copy / "damaged", 8_999_000)
    os.truncate(copy / "damaged", 9_000_001)
    shutil.copystat(source / "damaged", copy / "damaged")
    (tmp_path / "snapshot").hardlink_to(copy / "linked")
    (copy / "whole").chmod(0o777)
    os.setxattr(copy / "tagged", "user.removed", b"in the library")
    assert alice.ok("get", "/media/all", copy, "--json").json["resumed_bytes"] == 9_000_000
    for file in source.iterdir():
        assert (copy / file.name).read_bytes() == file.read_bytes()
        assert (copy / file.name).stat().st_mode == file.stat().st_mode


@pytest.mark.long
def test_small_copies_that_stay_need_no_ticket(alice, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Their content would come with it."""
    source, copy = tmp_path / "source", tmp_path / "copy"
    source.mkdir()
    for name in "ab":
        (source / name).write_bytes(os.urandom(20_000))
    alice.ok("put", source, "/media/all")
    alice.ok("get", "/media/all", copy)
    for method in ("open", "prefetch"):
        monkeypatch.delattr(f"collective.transfer.content.ticket_client.RpcTicketProvider.{method}")
    result = run(get.get_path(Home(alice.path), b"/media/all", "", copy, lambda *done: None, SystemClock()))
    assert result.resumed_bytes == 40_000
