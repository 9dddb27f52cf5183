"""The list of contacts on the disk of a coordinator's own node."""

import threading
from pathlib import Path
from unittest.mock import Mock, patch

import pytest
from support.homes import wait_for

from collective.catalog import FolderHeadKeeper
from collective.core.observe import SILENT
from collective.transfer.nodes.head_backup import NodeHeads
from collective.wire import feed_pb2

BOB, CAROL = "bob.media.collective", "carol.media.collective"


async def test_a_new_contact_does_not_wait_for_a_hung_disk(tmp_path: Path) -> None:
    """The event loop notes it, before it answers the member."""
    answers, disk = threading.Event(), FolderHeadKeeper([tmp_path / "disk"])

    def is_mounted() -> bool:
        assert answers.wait(5)
        return True

    disk.keep_contacts([BOB])
    answers.set()
    heads = NodeHeads([tmp_path / "home", tmp_path / "disk"], is_mounted, SILENT)
    heads.attach(Mock(), "node-01")
    answers.clear()
    assert heads.contacts() == {BOB}
    with patch("collective.transfer.nodes.head_backup.CALL_SECONDS", 0):
        heads.keep_contacts([BOB, CAROL])
    assert heads.contacts() == {BOB, CAROL}
    answers.set()
    wait_for(lambda: disk.contacts() == {BOB, CAROL}, "the disk to get the list")
    answers.clear()
    with patch("collective.transfer.nodes.head_backup.CALL_SECONDS", 0):
        heads.forget_contacts()
    assert heads.contacts() is None
    answers.set()
    wait_for(lambda: disk.contacts() is None, "the disk to lose the list")


async def test_the_list_of_a_late_disk_counts_as_soon_as_its_heads_do(tmp_path: Path) -> None:
    """They may reveal that the home's folder is old, and its list with it."""
    heads = NodeHeads([tmp_path / "home", tmp_path / "disk"], lambda: True, SILENT)
    heads.attach(Mock(), "node-01")
    FolderHeadKeeper([tmp_path / "disk"]).keep_contacts([BOB])
    heads.keep_contacts([CAROL])
    heads.newest(bytes(32))
    assert heads.contacts() == {BOB, CAROL}


def attached(folder: Path, is_mounted: Mock) -> NodeHeads:
    heads = NodeHeads([folder / "home", folder / "disk"], is_mounted, SILENT)
    heads.keep_contacts([BOB])
    heads.attach(Mock(all=list), "node-01")
    return heads


@pytest.mark.parametrize("is_compared", [False, True])
async def test_a_disk_that_was_away_gets_the_list_with_its_heads(tmp_path: Path, is_compared: bool) -> None:
    """With new heads beside an old list, a recovery would not wait for carol."""
    heads = attached(tmp_path, is_mounted := Mock())
    is_mounted.return_value = False
    heads.keep_contacts([BOB, CAROL])
    is_mounted.return_value = True
    if is_compared:
        heads.newest(bytes(32))
    else:
        heads.keep(bytes(32), feed_pb2.Position(seq=1))
    wait_for(lambda: FolderHeadKeeper([tmp_path / "disk"]).contacts() == {BOB, CAROL}, "the list", 3)


async def test_the_list_of_a_disk_still_counts_when_the_disk_goes_away(tmp_path: Path) -> None:
    heads = attached(tmp_path, is_mounted := Mock())
    FolderHeadKeeper([tmp_path / "disk"]).keep_contacts([BOB, CAROL])
    heads.newest(bytes(32))
    is_mounted.return_value = False
    heads.newest(bytes(32))
    assert heads.contacts() == {BOB, CAROL}


async def test_an_outdated_list_does_not_come_back_from_the_disk(tmp_path: Path) -> None:
    heads = attached(tmp_path, is_mounted := Mock())
    is_mounted.return_value = False
    heads.forget_contacts()
    is_mounted.return_value = True
    heads.newest(bytes(32))
    assert heads.contacts() is None
    heads.keep_contacts([BOB, CAROL])
    assert heads.contacts() == {BOB, CAROL}


async def test_a_slow_copy_leaves_no_outdated_list_for_the_next_start(tmp_path: Path) -> None:
    heads, keep, removed = attached(tmp_path, Mock()), FolderHeadKeeper.keep_contacts, threading.Event()
    FolderHeadKeeper([tmp_path / "home"]).keep_contacts([BOB, CAROL])
    with patch.object(FolderHeadKeeper, "keep_contacts", autospec=True) as slow:
        slow.side_effect = lambda *arguments: removed.wait(5) and keep(*arguments)
        heads.newest(bytes(32))
        wait_for(lambda: slow.called, "the copy to begin")
        with patch("collective.transfer.nodes.head_backup.CALL_SECONDS", 0):
            heads.forget_contacts()
        removed.set()
        heads._disk_thread.submit(lambda: None).result(5)
    assert FolderHeadKeeper([tmp_path / "disk"]).contacts() is None
