"""A store on file systems that shut down, are unmounted, or share their space."""

import errno
import os
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from collective.chunks import ChunkStore, EncryptedChunk
from collective.chunks.disk import MARKER, Disk, file_system_name
from collective.core.disk_errors import lacks_inodes
from collective.core.errors import Misconfigured
from collective.core.pools import Branch
from collective.daemon import disk_cache


@pytest.fixture(autouse=True)
def _no_sync_at_opening(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("collective.chunks.disk.sync_everything", Mock())


def test_a_file_system_that_shut_down_or_was_detached_is_given_up(tmp_path: Path) -> None:
    """Open files would keep it from being mounted afresh."""
    with closing(Disk.open(tmp_path, None)) as disk:
        shut_down = patch.object(Path, "open", side_effect=OSError(errno.EIO, ""))
        with shut_down, pytest.raises(Misconfigured, match="the disk fails") as raised:
            disk.look(Mock(), Mock())
        assert "mount it again" in raised.value.hint
        (tmp_path / MARKER).unlink()
        with patch("os.path.ismount", return_value=False), pytest.raises(Misconfigured, match="not mounted"):
            disk.look(Mock(), Mock())


async def test_no_chunk_is_stored_in_the_bare_mount_point_of_a_branch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, make_chunk: Callable[[int, int], EncryptedChunk]
) -> None:
    """One folder stands for both the pool and the branch that it always chooses."""
    root, chunk = tmp_path / "disk 2", make_chunk(1, 300)
    root.mkdir()
    (tmp_path / "fstab").write_text(f"# disks\n\nUUID=2 {tmp_path}/disk\\0402 xfs nofail 0 2\n")
    monkeypatch.setattr("collective.chunks.file_systems.FSTAB", tmp_path / "fstab")
    monkeypatch.setattr("collective.chunks.disk.syncs_as_one", lambda descriptor: False)
    monkeypatch.setattr("collective.chunks.disk.branches_of", lambda folder: [Branch(root, root, 1, 0, True, False)])
    store = ChunkStore.open(root, capacity_bytes=1 << 30)
    try:
        with pytest.raises(Misconfigured, match="disk 2, where no disk is mounted"):
            await store.put(chunk.id, chunk.encrypted)
        assert not list(root.glob("chunks/*/*"))
        with patch("os.path.ismount", return_value=True):
            await store.put(chunk.id, chunk.encrypted)
    finally:
        await store.close()
    store, chunk = ChunkStore.open(root, capacity_bytes=1 << 30), make_chunk(2, 300)
    try:
        await store.put(chunk.id, chunk.encrypted)  # a branch with chunks is in use, whatever fstab says
    finally:
        await store.close()


def test_subvolumes_of_one_btrfs_share_their_space(tmp_path: Path) -> None:
    """/proc stands for a second subvolume: it has another device number."""
    assert file_system_name(tmp_path) != file_system_name(Path("/proc"))
    with patch("fcntl.ioctl", return_value=os.urandom(1024)), patch("os.statvfs", return_value=Mock(f_files=0)):
        assert file_system_name(tmp_path) != file_system_name(Path("/proc"))  # as a pool, which passes the ioctl on
        with patch("collective.chunks.file_systems.syncs_as_one", return_value=True):
            assert file_system_name(tmp_path) == file_system_name(Path("/proc"))
            reader = Mock(own_member_record=lambda: Mock(nodes=[Mock(capacity_bytes=7)]))
            with patch.multiple(
                disk_cache, noted_disk=lambda *_: "/proc", parse_address=Mock(), copy_totals=Mock(return_value={})
            ):
                assert disk_cache.promised_bytes(Mock(), reader, tmp_path) == 7


@pytest.mark.parametrize("free_blocks", [0, 1])
def test_a_disk_without_free_blocks_is_full_whatever_its_inodes(free_blocks: int) -> None:
    with patch("os.statvfs", return_value=Mock(f_files=1536, f_favail=0, f_bavail=free_blocks)):
        assert lacks_inodes("/") == bool(free_blocks)
