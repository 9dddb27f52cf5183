"""Attributes of files in a mount that writes, with the kernel: what stat(2) says after what programs did."""

import os
import shutil
import stat
import sys
import tempfile
from pathlib import Path

import pytest
from served_mount import away, run, serving

from collective.core.timestamps import EARLIEST_NS, LATEST_NS

KEPT_NS = {"1601-01-01": EARLIEST_NS, "1955-11-05": -446_774_400 * 10**9, "2300-01-01": LATEST_NS}


async def test_files_of_any_century_are_copied_with_their_date_or_the_nearest_that_can_be_kept(media: Path) -> None:
    with tempfile.TemporaryDirectory(dir="/dev/shm") as folder:  # a file system that keeps every date
        source = Path(folder)
        for date in KEPT_NS:
            (source / date).write_text("photo")
            await run("touch", "-d", f"{date} UTC", source / date)
        await run("cp", "-rp", source, media / "copied")
        await run("rsync", "-a", f"{source}/", media / "synced")
        await run("tar", "-cf", source / "photos.tar", "-C", source, *KEPT_NS)
        await run("tar", "-xf", source / "photos.tar", "-C", media)
    for folder in ("copied", "synced", ""):
        for date, kept_ns in KEPT_NS.items():
            assert (await away(os.stat, media / folder / date)).st_mtime_ns == kept_ns, (folder, date)


async def test_an_open_file_without_a_name_takes_attributes(media: Path) -> None:
    def work() -> None:
        descriptor = os.open(media / "file", os.O_CREAT | os.O_RDWR)
        os.setxattr(descriptor, "user.before", b"1")
        os.unlink(media / "file")
        os.setxattr(descriptor, "user.after", b"2")
        assert [os.getxattr(descriptor, name) for name in sorted(os.listxattr(descriptor))] == [b"2", b"1"]
        os.removexattr(descriptor, "user.before")
        assert os.listxattr(descriptor) == ["user.after"]
        os.close(descriptor)

    await away(work)


async def test_a_removed_directory_lives_as_long_as_somebody_uses_it(media: Path) -> None:
    def work() -> None:
        for number, remove in enumerate((os.rmdir, lambda path: os.rename(media / "other", path))):
            (media / "other").mkdir()
            (media / str(number)).mkdir(mode=0o750)
            descriptor = os.open(media / str(number), os.O_RDONLY | os.O_DIRECTORY)
            remove(media / str(number))
            found = os.fstat(descriptor)
            assert (found.st_nlink, stat.S_IMODE(found.st_mode)) == (0, 0o750)
            os.close(descriptor)
            shutil.rmtree(media / "other", ignore_errors=True)

    await away(work)
    # a working directory is used, and not open
    program = "import os; os.rmdir(os.getcwd()); assert not os.stat('.').st_nlink; assert not os.listdir()"
    await run(sys.executable, "-c", program, cwd=media / "1")


async def test_a_removed_pipe_works_while_it_is_open(media: Path) -> None:
    for removal in ("rm pipe", "touch file && mv file pipe"):
        script = f'mkfifo pipe && exec 3<>pipe && {removal} && echo text >&3 && test "$(grep -m1 x <&3)" = text'
        await run("sh", "-c", script, cwd=media)


async def test_a_rename_is_a_change_of_what_is_renamed(media: Path) -> None:
    def work() -> None:
        for name in ("file", "folder"):
            (media / name).mkdir() if name == "folder" else (media / name).touch()
            before = os.stat(media / name)
            os.rename(media / name, media / "renamed")
            after = os.stat(media / "renamed")
            assert after.st_ctime_ns > before.st_ctime_ns
            assert after.st_mtime_ns == before.st_mtime_ns
            os.rename(media / "renamed", media / name)

    await away(work)


async def test_special_files_are_kept_with_the_device_they_mean(media: Path) -> None:
    """For backups of whole systems; nothing can be opened through them here."""
    device = os.makedev(259, 70_000)

    def work() -> None:
        for name, kind in (("disk", stat.S_IFBLK), ("terminal", stat.S_IFCHR), ("pipe", stat.S_IFIFO)):
            os.mknod(media / name, kind | 0o620, device)
        with pytest.raises(PermissionError):
            os.open(media / "terminal", os.O_RDWR)

    def check() -> None:
        for name, kind in (("disk", stat.S_IFBLK), ("terminal", stat.S_IFCHR), ("pipe", stat.S_IFIFO)):
            found = os.lstat(media / name)
            assert (stat.S_IFMT(found.st_mode), stat.S_IMODE(found.st_mode)) == (kind, 0o600), name
            assert found.st_rdev == (device if name != "pipe" else 0), name

    await away(work)
    await away(check)
    await run("cp", "-a", media, media.parent / "backups" / "copy")
    assert (await away(os.lstat, media.parent / "backups" / "copy" / "disk")).st_rdev == device


CHANGES = """
import os, sys
os.setgroups([]); os.setgid(1000); os.setuid(1000)
written, cut, emptied, grown = (os.path.join(sys.argv[1], name) for name in ("written", "cut", "emptied", "grown"))
with open(written, "r+b", buffering=0) as file:
    file.write(b"x")
os.truncate(cut, 1)
open(emptied, "wb").close()
with open(grown, "r+b") as file:
    os.ftruncate(file.fileno(), 100)
"""


async def test_a_file_that_is_changed_runs_as_nobody_else_any_more(need_fuse: None) -> None:
    """The same as in a local folder, for every way of changing, by root and by others."""
    names = ["written", "cut", "emptied", "grown", "given", "by-root"]

    def prepare(folder: Path) -> None:
        folder.mkdir(exist_ok=True)
        for mode in (0o6777, 0o6767):  # without x for the group, its bit has another meaning
            for name in names:
                path = folder / str(mode) / name
                path.parent.mkdir(exist_ok=True)
                path.write_bytes(b"old")
                path.chmod(mode)

    def change_as_root(folder: Path) -> None:
        for mode in (0o6777, 0o6767):
            os.chown(folder / str(mode) / "given", 1000, -1)
            with (folder / str(mode) / "by-root").open("r+b", buffering=0) as file:
                file.write(b"x")

    def modes(folder: Path) -> dict[str, str]:
        return {f"{path.parent.name}/{path.name}": oct(path.stat().st_mode) for path in folder.glob("*/*")}

    with tempfile.TemporaryDirectory(dir="/dev/shm") as folder:  # not in pytest's, which only root enters
        os.chmod(folder, 0o755)
        async with serving(Path(folder), "--uvloop", "--allow-other"):
            found = []
            for changed in (Path(folder) / "mount" / "media" / "changed", Path(folder) / "local"):
                await away(prepare, changed)
                await away(change_as_root, changed)
                for below in await away(os.listdir, changed):
                    await run(sys.executable, "-c", CHANGES, changed / below)
                found.append(await away(modes, changed))
            assert found[0] == found[1]
            assert len(set(found[0].values())) > 2
