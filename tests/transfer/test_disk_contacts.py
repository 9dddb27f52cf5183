"""The list of contacts on the disk of a coordinator's own node."""

from __future__ import annotations

import threading
from pathlib import Path
from unittest.mock import Mock, patch

from support.homes import wait_for

from collective.catalog import FolderHeadKeeper
from collective.core.observe import SILENT
from collective.transfer.nodes.head_backup import NodeHeads


async def test_a_new_contact_does_not_wait_for_a_hung_disk(tmp_path: Path) -> None:
    """The event loop notes it, before it answers the member."""
    answers, disk = threading.Event(), FolderHeadKeeper([tmp_path / "disk"])

    def is_mounted() -> bool:
        assert answers.wait(5)
        return True

    disk.keep_contacts(["bob"])
    answers.set()
    heads = NodeHeads([tmp_path / "home", tmp_path / "disk"], is_mounted, SILENT)
    heads.attach(Mock(), "node-01")
    answers.clear()
    assert heads.contacts() == {"bob"}
    with patch("collective.transfer.nodes.head_backup.CALL_SECONDS", 0):
        heads.keep_contacts(["bob", "carol"])
    assert heads.contacts() == {"bob", "carol"}
    answers.set()
    wait_for(lambda: disk.contacts() == {"bob", "carol"}, "the disk to get the list")
    heads.forget_contacts()
    assert heads.contacts() is None


async def test_the_list_of_a_late_disk_counts_as_soon_as_its_heads_do(tmp_path: Path) -> None:
    """They may reveal that the home's folder is old, and its list with it."""
    heads = NodeHeads([tmp_path / "home", tmp_path / "disk"], lambda: True, SILENT)
    heads.attach(Mock(), "node-01")
    FolderHeadKeeper([tmp_path / "disk"]).keep_contacts(["bob"])
    heads.keep_contacts(["carol"])
    heads.newest(bytes(32))
    assert heads.contacts() == {"bob", "carol"}
