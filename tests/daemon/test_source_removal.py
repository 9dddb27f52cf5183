"""`put --move`: what is removed here is what was read, and nobody is writing to it."""

import os
import time
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from support.homes import wait_for

from collective.core.errors import Conflict, Refused
from collective.daemon.commands import local_tree, source_removal
from collective.daemon.commands.local_tree import (
    LocalFile,
    judge_own_folders,
    library_devices,
    read_tree,
    with_links_together,
)
from collective.daemon.commands.many_files import PORTION_BYTES, Failures, LeftOut, portions
from collective.daemon.commands.source_removal import SourceRemoval, check_may_move
from collective.daemon.home_folder import HomeFolder
from collective.daemon.own_disks import note_disk
from collective.transfer.content.upload import UploadPlan, upload_file


@pytest.fixture
def files(tmp_path: Path) -> dict[str, LocalFile]:
    """What `put` read of a folder, by name."""
    folder = tmp_path / "films"
    (folder / "inside").mkdir(parents=True)
    for name in ("still", "written", "longer", "same-size", "inside/one"):
        (folder / name).write_text("content")
    (folder / "other-name").hardlink_to(folder / "still")
    (folder / "link").symlink_to("still")
    return {file.source.name: file for file in read_tree(folder, b"/films", LeftOut(), Failures())}


def test_only_what_is_as_it_was_read_goes(files: dict[str, LocalFile]) -> None:
    left_out = LeftOut()
    removal = SourceRemoval(left_out)
    files["longer"].source.write_text("content, and more")
    os.utime(files["same-size"].source)
    with files["written"].source.open("a"):
        removal.remove(files.values())
    removal.remove_folders([file for file in files.values() if file.is_folder])
    folder = files["films"].source
    assert {path.name for path in folder.iterdir()} == {"written", "longer", "same-size"}
    assert (removal.removed, removal.kept) == (4, 3)
    assert len(left_out.notes()) == 2


def test_new_files_are_waited_for_where_no_lease_tells_of_writers(
    files: dict[str, LocalFile], monkeypatch: pytest.MonkeyPatch
) -> None:
    def dated(ahead_seconds: float) -> list[LocalFile]:
        os.utime(files["written"].source, (0, time.time() + ahead_seconds))
        return [files["link"], replace(files["written"], status=files["written"].source.stat())]

    removal = SourceRemoval(LeftOut())
    assert removal.seconds_until_quiet(files.values()) == 0
    monkeypatch.setattr(source_removal.fcntl, "fcntl", Mock(side_effect=PermissionError))  # another user's
    waits = [removal.seconds_until_quiet(dated(seconds)) for seconds in (-3600, -20, 3600)]
    assert waits == pytest.approx([0, 10, 30], abs=4)


def test_nothing_is_removed_after_the_count_was_given(files: dict[str, LocalFile]) -> None:
    removal = SourceRemoval(LeftOut())
    removal.remove(file for file in (files["written"], files["longer"]) if not (removal.removed and removal.stop()))
    assert (removal.removed, files["longer"].source.exists()) == (1, True)


def test_a_file_on_a_mount_of_the_library_stays(files: dict[str, LocalFile], monkeypatch: pytest.MonkeyPatch) -> None:
    """There it is the very file that was stored."""
    monkeypatch.setattr(source_removal, "library_devices", lambda: {files["still"].status.st_dev})
    SourceRemoval(LeftOut()).remove(files.values())
    assert files["still"].source.exists()
    with pytest.raises(Refused, match="library already"):
        check_may_move(files["films"].source, Path("/nowhere"))


def test_a_link_that_was_made_anew_stays(files: dict[str, LocalFile]) -> None:
    """ext4 gives it the number of the old one, which then differs in its time alone."""
    os.utime(files["link"].source, ns=(0, 0), follow_symlinks=False)
    SourceRemoval(LeftOut()).remove([files["link"]])
    assert files["link"].source.is_symlink()


@pytest.mark.parametrize("mounted", ["fuse.mergerfs sk:oc", "fuse /proc"])
def test_nothing_is_moved_out_of_a_mount_that_shows_the_library(
    files: dict[str, LocalFile], mounted: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """mergerfs and bindfs would remove it from the library too. /proc stands for the library's mount."""
    device = tmp_path.stat().st_dev
    (tmp_path / "mounts").write_text(f"9 1 {os.major(device)}:{os.minor(device)} / /my\\040pool rw - {mounted} rw\n")
    monkeypatch.setattr(local_tree, "MOUNT_TABLE", tmp_path / "mounts")
    monkeypatch.setattr(os, "getxattr", lambda path, name: {"/my pool/.mergerfs": b"/no/disk:/proc"}[path])
    monkeypatch.setattr(source_removal, "library_devices", lambda: {os.stat("/proc").st_dev})
    with pytest.raises(Refused, match="a mount that shows it"):
        check_may_move(files["films"].source, Path("/nowhere"))
    files["one"].source.unlink()
    removal = SourceRemoval(LeftOut())
    removal.remove(files.values())
    removal.remove_folders()
    assert (removal.removed, files["inside"].source.exists()) == (0, True)


def test_files_of_two_disks_with_one_inode_number_are_not_one_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A pool or a server shows both as one device. The second would get the content of the first."""
    entries = {}
    for name, size_bytes, mtime_ns in (("a", 1, 1), ("a too", 1, 1), ("b", 2, 1), ("c", 1, 2)):
        status = Mock(st_mode=0o100644, st_dev=1, st_ino=2, st_nlink=2, st_size=size_bytes, st_mtime_ns=mtime_ns)
        entries[name] = status
    with monkeypatch.context() as patch:
        patch.setattr(os, "listdir", lambda folder: entries)
        patch.setattr(os, "lstat", lambda path: entries[os.path.basename(path)])
        found = list(read_tree(tmp_path, b"/in", LeftOut(), Failures()))
    assert [file.same_file for file in found[1:]] == [b"", b"/in/a", b"", b""]


def test_the_home_itself_is_not_moved(tmp_path: Path) -> None:
    for source, home in ((tmp_path, tmp_path / "home"), (tmp_path / "home/storage", tmp_path / "home")):
        with pytest.raises(Refused, match="home's own folder"):
            check_may_move(source, home)


def test_mounts_of_the_library_are_known_by_their_device(tmp_path: Path) -> None:
    """Also beside a disk whose name is not UTF-8."""
    (tmp_path / "mountinfo").write_bytes(
        b"22 1 0:46 / /home/alice/library rw - fuse.collective collective rw\n"
        b"23 1 8:1 / / rw shared:1 - ext4 /dev/collective rw\n"
        b"24 1 8:17 / /media/B\xfccher rw - vfat /dev/sdb1 rw\n"
    )
    assert library_devices(tmp_path / "mountinfo") == {os.makedev(0, 46)}


def test_a_folder_is_stored_without_the_home_in_it(tmp_path: Path) -> None:
    """Its keys would be shared with the folder. Nor are its disks, wherever they are."""
    home, disk = HomeFolder(tmp_path / ".local/collective"), tmp_path / "disk"
    for folder in (home.identity, disk / "chunks", tmp_path / "films"):
        folder.mkdir(parents=True)
        (folder / "one").touch()
    note_disk(home, "node-01", disk)
    left_out = LeftOut()
    found = list(read_tree(tmp_path, b"/all", left_out, Failures(), judge_own_folders(home, tmp_path)))
    assert {file.path for file in found} == {b"/all", b"/all/.local", b"/all/films", b"/all/films/one"}
    assert len(left_out.notes()) == 2


def test_what_belongs_to_another_home_stays_there(tmp_path: Path) -> None:
    """A second node on this machine has a home and a disk of its own, of which this home knows nothing."""
    (tmp_path / "disk" / "chunks").mkdir(parents=True)
    (tmp_path / "disk" / "collective-disk").touch()
    (tmp_path / "node" / "identity").mkdir(parents=True)
    (tmp_path / "node" / "identity" / "member-ca.crt").touch()
    (tmp_path / "film").touch()
    home, left_out = HomeFolder(tmp_path / "home"), LeftOut()
    found = list(read_tree(tmp_path, b"/all", left_out, Failures(), judge_own_folders(home, tmp_path)))
    assert {file.path for file in found} == {b"/all", b"/all/film"}
    assert len(left_out.notes()) == 2
    for source in ("disk", "disk/chunks", "node/identity/member-ca.crt"):
        with pytest.raises(Refused, match="cannot be moved"):
            check_may_move(tmp_path / source, home.path)
    check_may_move(tmp_path / "film", home.path)


def edit_keeping_size_and_time(file: LocalFile) -> None:
    """As tag editors and encrypted containers do."""

    def edit() -> bool:
        file.source.write_text("CONTENT")
        os.utime(file.source, ns=(file.status.st_atime_ns, file.status.st_mtime_ns))
        return file.source.stat().st_ctime_ns != file.status.st_ctime_ns

    wait_for(edit, "the next tick of the kernel's clock")


def test_a_file_whose_time_was_put_back_after_an_edit_stays(files: dict[str, LocalFile]) -> None:
    edit_keeping_size_and_time(files["one"])
    SourceRemoval(LeftOut()).remove([files["one"]])
    assert files["one"].source.exists()


async def test_a_file_whose_time_was_put_back_while_it_is_read_is_not_stored(files: dict[str, LocalFile]) -> None:
    plan = UploadPlan(bytes(32), bytes(32), bytes(32), 1 << 20, b"", [])
    with pytest.raises(Conflict, match="changed while it was read"):
        await upload_file(files["one"].source, plan, AsyncMock(), lambda done: edit_keeping_size_and_time(files["one"]))


def remove_another_name(file: LocalFile) -> None:
    """This changes the file's ctime, and not its content."""

    def touch() -> bool:
        file.source.chmod(file.status.st_mode)
        return file.source.stat().st_ctime_ns != file.status.st_ctime_ns

    if (other := file.source.with_name("other-name")).exists():
        wait_for(touch, "the next tick of the kernel's clock")
        other.unlink()


async def test_a_file_that_loses_a_hard_link_while_it_is_read_is_stored(files: dict[str, LocalFile]) -> None:
    plan, file = UploadPlan(bytes(32), bytes(32), bytes(32), 1 << 20, b"", []), files["still"]
    uploaded = await upload_file(file.source, plan, AsyncMock(), lambda done: remove_another_name(file))
    assert uploaded.layout.size_bytes == file.status.st_size


def test_a_file_whose_hard_link_was_moved_before_it_is_removed(files: dict[str, LocalFile]) -> None:
    """mergerfs caches each name's attributes, and may give each its own inode number."""
    removal, clock = SourceRemoval(LeftOut()), files["written"]
    wait_for(lambda: clock.source.touch() or clock.source.stat().st_ctime_ns > max_ctime(files), "the next tick")
    removal.remove([replace(files["other-name"], same_file=b""), replace(files["still"], same_file=b"")])
    assert (removal.removed, removal.kept) == (2, 0)


def test_a_file_stays_that_was_edited_after_its_hard_link_was_moved(
    files: dict[str, LocalFile], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("collective.daemon.commands.source_removal.SAME_MOMENT_NS", 20_000_000)
    removal, kept = SourceRemoval(LeftOut()), files["still"]
    removal.remove([replace(files["other-name"], same_file=b"")])
    later_ns = time.time_ns() + 50_000_000
    wait_for(lambda: kept.source.chmod(kept.status.st_mode) or kept.source.stat().st_ctime_ns > later_ns, "an edit")
    removal.remove([replace(kept, same_file=b"")])
    assert (removal.removed, removal.kept) == (1, 1)


def max_ctime(files: dict[str, LocalFile]) -> int:
    return max(file.status.st_ctime_ns for file in files.values())


def test_a_file_stays_when_another_program_has_removed_a_hard_link(files: dict[str, LocalFile]) -> None:
    """That hides whether a tag editor has changed it too."""
    remove_another_name(files["still"])
    SourceRemoval(LeftOut()).remove([files["still"]])
    assert files["still"].source.exists()


def test_the_names_of_a_large_file_are_moved_together(files: dict[str, LocalFile]) -> None:
    """Else a library with hard links to its downloads needs its space twice."""
    ordered = with_links_together(list(files.values()))
    *_, last = portions(ordered, lambda file: file.size_bytes * PORTION_BYTES)
    assert [file.source.name for file in last] == ["other-name", "still"]
