"""Real mounts: files that are replaced elsewhere while a program reads them."""

import asyncio

import pytest


@pytest.mark.long
async def test_a_replaced_file_can_be_opened_again_by_its_descriptor(mounted, names):
    def program(path):
        with path.open("rb") as file:
            names.remove(b"a")
            names.make_file(b"a", b"new")
            with open(f"/proc/self/fd/{file.fileno()}", "rb") as again:
                return again.read(), path.read_bytes()

    names.make_file(b"a", b"old")
    names.make_file(b"b", b"")  # inode numbers are not used again
    async with mounted() as library:
        assert await asyncio.to_thread(program, library / "a") == (b"old", b"new")
