"""What the kernel keeps of names is true, whoever lists, renames, creates and removes meanwhile."""

import asyncio
import ctypes
import os
import struct
import sys
from functools import partial
from pathlib import Path

import pytest
from served_mount import away, run

libc = ctypes.CDLL(None, use_errno=True)


def read_page(descriptor: int, position: int, size_bytes: int = 1 << 20) -> list[tuple[int, int, str]]:
    """(inode number, position behind it, name) of what one call gives."""
    os.lseek(descriptor, position, os.SEEK_SET)
    page = ctypes.create_string_buffer(size_bytes)
    size, at, found = libc.getdents64(descriptor, page, size_bytes), 0, []
    assert size >= 0
    while at < size:
        ino, behind, length = struct.unpack_from("=QqH", page, at)
        found.append((ino, behind, page[at + 19 : at + length].split(b"\0")[0].decode()))
        at += length
    return found


async def test_a_listing_tells_what_a_name_stands_for_when_it_is_read(media: Path) -> None:
    """The folder is opened, a file in it renamed, then the listing read: the old name must not lead to the file."""

    def work() -> None:
        (media / "part").write_bytes(b"first photo")
        with os.scandir(media) as listing:
            os.rename(media / "part", media / "one.jpg")
            assert "part" not in [entry.name for entry in listing]
        (media / "part").write_bytes(b"second photo")
        assert (media / "one.jpg").read_bytes() == b"first photo"
        assert (media / "part").read_bytes() == b"second photo"

    await away(work)


async def test_an_nfs_client_that_removes_each_page_empties_the_folder(media: Path) -> None:
    """The server opens the folder anew for each page. Another program lists it in between."""

    def work() -> None:
        (folder := media / "photos").mkdir()
        for number in range(200):
            (folder / f"{number}.jpg").touch()
        position = 2
        while True:
            descriptor = os.open(folder, os.O_RDONLY)
            page = read_page(descriptor, position, 1024)
            os.close(descriptor)
            if not page:
                break
            for _, _, name in page:
                (folder / name).unlink()
            position = page[-1][1]
            os.listdir(folder)
        assert os.listdir(folder) == []

    await away(work)


async def test_a_program_may_go_back_in_a_listing(media: Path) -> None:
    """`.` and `..` come first, each position leads back to its name, and a jump is not answered with all that
    follows: in a large folder that would take long for one name."""

    def work() -> None:
        folder = media / "photos"
        folder.mkdir()
        for number in range(400):
            (folder / f"#{number}").touch()
        descriptor = os.open(folder, os.O_RDONLY)
        read_names = partial(read_page, descriptor)
        listed = read_names(0)
        while more := read_names(listed[-1][1]):
            listed += more
        assert [(ino, name) for ino, _, name in listed[:2]] == [
            (folder.stat().st_ino, "."),
            (media.stat().st_ino, ".."),
        ]
        assert sorted(name for _, _, name in listed[2:]) == sorted(os.listdir(folder))
        for number in (300, 0, 77):
            jumped = read_names(listed[number][1])
            assert jumped == listed[number + 1 : number + 1 + len(jumped)]
            assert 0 < len(jumped) < 100
        os.close(descriptor)

    await away(work)


SAVE = """
import os, sys
folder, who = sys.argv[1:]
for number in range(90):
    part, name = f"{folder}/{who}.part", f"{folder}/{who}-{number}.jpg"
    if number % 2:
        with open(part, "w") as file:
            file.write(f"{who} {number}")
        os.rename(part, name)
    else:
        with open(name, "x") as file:
            file.write(f"{who} {number}")
    if number % 5 == 0:
        os.unlink(name)
    elif number % 5 == 1:
        os.rename(name, f"{folder}/{who}-moved-{number}.jpg")
"""

LOOK = """
import os, sys
while os.path.exists(sys.argv[1] + "/looking"):
    with os.scandir(sys.argv[1]) as entries:
        for count, entry in enumerate(entries):
            if count % 7 == 0:
                try: entry.stat()
                except FileNotFoundError: pass
"""


@pytest.mark.long
async def test_whoever_lists_renames_creates_and_removes_at_once_each_file_keeps_its_content(media: Path) -> None:
    (media / "photos").mkdir()
    (media / "photos" / "looking").touch()
    lookers = [asyncio.create_task(run(sys.executable, "-c", LOOK, media / "photos")) for _ in range(2)]
    whos = ("anna", "ben", "cleo")
    await asyncio.gather(*(run(sys.executable, "-c", SAVE, media / "photos", who) for who in whos))
    await away(os.unlink, media / "photos" / "looking")
    await asyncio.gather(*lookers)

    def held() -> dict[str, str]:
        return {name: (media / "photos" / name).read_text() for name in os.listdir(media / "photos")}

    wanted = {
        f"{who}-{'moved-' if number % 5 == 1 else ''}{number}.jpg": f"{who} {number}"
        for who in whos
        for number in range(90)
        if number % 5
    }
    assert await away(held) == wanted


HANDLES = """
import ctypes, os, sys
MS_NOSUID, MS_NODEV, MS_REMOUNT = 2, 4, 32
libc = ctypes.CDLL(None, use_errno=True)
top, paths = os.open(sys.argv[1], os.O_RDONLY), sys.argv[2:]

def handle(path):
    made = (ctypes.c_char * 136)()
    ctypes.c_uint.from_buffer(made).value = 128
    if libc.name_to_handle_at(-100, path.encode(), made, ctypes.byref(ctypes.c_int()), 0):
        raise OSError(ctypes.get_errno(), path)
    return made

handles = [handle(path) for path in paths]
# the kernel forgets all names; FUSE refuses the newer calls with which mount(8) remounts
if libc.mount(None, sys.argv[1].encode(), None, ctypes.c_ulong(MS_REMOUNT | MS_NOSUID | MS_NODEV), None):
    raise OSError(ctypes.get_errno(), "remount")
for path, made in zip(paths, handles):
    opened = libc.open_by_handle_at(top, made, os.O_RDONLY)
    if opened < 0:
        raise OSError(ctypes.get_errno(), path)
    print(os.readlink(f"/proc/self/fd/{opened}") if os.path.isdir(path) else os.read(opened, 100).decode())
"""


async def test_a_file_is_found_by_a_handle_of_which_the_kernel_forgot_the_name(media: Path) -> None:
    """As an NFS server asks for it; a folder's place is found by its parents."""
    folder = media / "season" / "one"
    folder.mkdir(parents=True)
    (folder / "film").write_text("film")
    paths = [str(path) for path in (folder, folder / "film", media)]
    found = await run(sys.executable, "-c", HANDLES, media.parent, *paths)
    assert found.splitlines() == [str(folder), "film", str(media)]


async def test_a_listing_leaves_out_the_names_that_its_reader_makes(media: Path) -> None:
    """Else a loop that gives each file a prefix never ends."""

    def work() -> None:
        for give_name in (os.rename, os.link):
            (folder := media / give_name.__name__).mkdir()
            (folder / "a").touch()
            with os.scandir(folder) as listing:
                for entry in listing:
                    assert entry.name == "a"
                    give_name(entry, folder / "old-a")
            assert "old-a" in os.listdir(folder)

    await away(work)
