"""A listing goes on at a position that a program or an NFS client has kept."""

from ctypes import c_int32
from random import Random
from unittest.mock import patch

import pytest
from kernel_listing import listed, request
from support.seeds import seeds
from test_writing import Home, create, folder, top
from test_writing import home as home
from test_writing import tmp_path as tmp_path

from collective.mount.files import cookies, listings
from collective.mount.files.cookies import cookie_of

NAMES = [b"%02d" % number for number in range(20)]


@pytest.fixture
async def mount(home: Home):
    mount = await home.mount()
    for name in NAMES:
        await create(mount, top(mount), name)
    return mount


def nfs_page(mount, position: int, count: int = 3):
    handle = mount.files.opendir(top(mount))
    entries = request(mount.files, handle, position, count)
    mount.files.listings.releasedir(handle)
    return entries


def test_a_cookie_is_the_same_in_every_version() -> None:
    """NFS clients keep them over an upgrade."""
    assert cookie_of(b"film.mkv") == 0x787C011C30CD3FDE


@pytest.mark.parametrize("seed", seeds(3, 20))
async def test_nfs_clients_get_each_lasting_name_once_while_others_list_and_change(mount, seed: int) -> None:
    random, present, finished = Random(seed), set(NAMES), 0
    clients = [(0, [], set(present)) for _ in range(3)]
    while finished < 12:
        if random.random() < 0.3:
            name = random.choice(NAMES)
            await (mount.files.unlink(top(mount), name) if name in present else create(mount, top(mount), name))
            present ^= {name}
            for *_, owed in clients:
                owed.discard(name)
        if random.random() < 0.1:
            listed(mount.files, top(mount))
        position, got, owed = clients.pop(random.randrange(len(clients)))
        if entries := nfs_page(mount, position)[: random.randint(1, 3)]:
            clients.append((entries[-1][0], got + [entry[1] for entry in entries], owed))
        else:
            assert got == sorted({*got, *owed, b".", b".."})
            clients.append((0, [], set(present)))
            finished += 1


async def test_a_listing_that_has_ended_is_continued_at_a_removed_name(mount) -> None:
    """NFS-Ganesha reads ahead, and again from its client's position when the folder has changed."""
    listed(mount.files, top(mount))
    await mount.files.unlink(top(mount), b"05")
    assert nfs_page(mount, cookie_of(b"05"))[0][1] == b"06"


async def test_a_new_mount_continues_a_listing_or_repeats_it(home: Home, mount) -> None:
    await mount.files.unlink(top(mount), b"05")
    await mount.settled()
    later = await home.mount()
    assert nfs_page(later, cookie_of(b"10"))[0][1] == b"11"
    assert nfs_page(later, cookie_of(b"05"))[0][1] == b"00"


async def test_a_32_bit_program_seeks_to_the_lower_half(mount) -> None:
    handle = mount.files.opendir(top(mount))
    entries = request(mount.files, handle, 0, 100)[2:-1]
    for (position, name, *_), following in zip(entries, NAMES[1:], strict=True):
        await mount.files.unlink(top(mount), name)
        assert request(mount.files, handle, c_int32(position).value)[0][1] == following


async def test_paused_listings_outlast_the_recent_cookies(mount) -> None:
    handle = mount.files.opendir(top(mount))
    request(mount.files, handle, 0, 6)
    nfs_page(mount, cookie_of(b"09"))
    for name in (b"01", b"11"):
        await mount.files.unlink(top(mount), name)
    with patch.object(cookies, "GENERATION_NAMES", 1):
        listed(mount.files, top(mount))
    assert request(mount.files, handle, cookie_of(b"01"))[0][1] == b"02"
    assert nfs_page(mount, cookie_of(b"11"))[0][1] == b"12"


async def test_a_walk_through_many_folders_returns_to_its_place_in_their_parent(mount, monkeypatch) -> None:
    monkeypatch.setattr(cookies, "GENERATION_NAMES", 5)
    files, position = mount.files, nfs_page(mount, 0, 5)[-1][0]
    await files.unlink(top(mount), b"02")
    for number in range(cookies.MOST_CLOSED + 1):
        inner = await files.make(top(mount), b"folder %d" % number, folder())
        await create(mount, inner.ino, name := b"file %d" % number)
        for start in (0, cookie_of(name)):
            request(files, handle := files.opendir(inner.ino), start)
            files.listings.releasedir(handle)
    assert nfs_page(mount, position)[0][1] == b"03"


async def test_an_nfs_client_gets_attributes_only_up_to_the_limit(mount, monkeypatch) -> None:
    monkeypatch.setattr(listings, "WITH_ATTRIBUTES", 10)
    nfs_page(mount, nfs_page(mount, 0, 8)[-1][0], 8)
    for name, expected in (b"08", True), (b"09", False):
        assert mount.files.listings.needs_attributes(mount.files.opendir(top(mount)), cookie_of(name)) == expected
