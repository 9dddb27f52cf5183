"""A program lists one folder again and again while its names change, as Samba does for each new file."""

import stat
from random import Random
from unittest.mock import patch

import pytest
from kernel_listing import listed, request
from support.seeds import seeds
from test_writing import Home, create, folder, mount_of_bob, names_in, top
from test_writing import home as home
from test_writing import tmp_path as tmp_path

from collective.mount.changes.operations import RENAME_EXCHANGE
from collective.mount.files import listings


@pytest.fixture(autouse=True)
def cached_listings_last(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listings, "REUSE_SHARE", 1000.0)


def names(mount, ino: int) -> list[bytes]:
    return [name for name, _, _ in listed(mount.files, ino)[2:]]


async def test_own_changes_of_a_leased_folder_do_not_have_it_read_again(home: Home) -> None:
    mount = await home.mount()
    files, parent = mount.files, top(mount)
    await create(mount, parent, b"b")
    assert names(mount, parent) == [b"b"]
    with patch.object(mount.writing.view, "list", wraps=mount.writing.view.list) as asked:
        inner = await files.make(parent, b"c", folder())
        file = await create(mount, parent, b"a")
        assert names(mount, parent) == [b"a", b"b", b"c"]
        await mount.settled()
        await files.rename((parent, b"a"), (parent, b"c"), RENAME_EXCHANGE)
        await files.unlink(parent, b"b")
        assert listed(files, parent)[2:] == [(b"a", inner.ino, stat.S_IFDIR), (b"c", file.ino, stat.S_IFREG)]
    assert {call.args[2] for call in asked.call_args_list} == {1}  # opendir checks that the folder is readable


async def test_a_name_of_another_mount_is_listed_at_once(home: Home) -> None:
    mount, other = await home.mount(), await home.mount()
    await create(mount, top(mount), b"a")
    assert names(mount, top(mount)) == [b"a"]
    await create(other, top(other), b"b")
    await create(mount, top(mount), b"c")  # it has the lease again
    assert names(mount, top(mount)) == [b"a", b"b", b"c"]


async def test_at_a_friend_s_the_owner_s_names_are_listed_at_once(home: Home) -> None:
    (mount, _), alices = await mount_of_bob(home), await home.mount()
    await create(mount, top(mount), b"a", flags=0)
    await mount.settled()
    assert names(mount, top(mount)) == [b"a"]
    home.coordinator.holders.clear()
    await create(alices, top(alices), b"b")
    await alices.settled()
    assert names(mount, top(mount)) == [b"a", b"b"]


async def test_at_a_friend_s_only_commits_have_a_folder_read_again_and_without_attributes(home: Home) -> None:
    (mount, _), alices = await mount_of_bob(home), await home.mount()
    files, parent = mount.files, top(mount)
    assert names(mount, parent) == []
    await create(mount, parent, b"b", flags=0)
    await mount.settled()
    home.coordinator.holders.clear()
    await create(alices, top(alices), b"c")
    await alices.settled()
    assert not files.listings.needs_attributes(files.opendir(parent), 0)
    assert names(mount, parent) == [b"b", b"c"]
    with patch.object(mount.writing.view, "list", wraps=mount.writing.view.list) as asked:
        await files.rename((parent, b"b"), (parent, b"a"), 0)
        assert names(mount, parent) == [b"a", b"c"]
    assert asked.call_count == 1  # by opendir


async def test_a_name_that_leaves_the_overlay_without_a_commit_leaves_the_listing(home: Home) -> None:
    """As after a refusal."""
    mount, _ = await mount_of_bob(home)
    await create(mount, top(mount), b"a", flags=0)
    assert names(mount, top(mount)) == [b"a"]
    mount.writing.view.overlay.settle(range(100))
    assert names(mount, top(mount)) == []


@pytest.mark.parametrize("seed", seeds(4, 20))
async def test_listings_beside_changes_have_each_lasting_name_once(home: Home, seed: int) -> None:
    """Several at a time; the kernel may pass on only a part of a reply. Odd seeds are at a friend's."""
    mount, random = (await mount_of_bob(home))[0] if seed % 2 else await home.mount(), Random(seed)
    files, parent = mount.files, top(mount)
    present: set[bytes] = set()
    under_way: list[tuple[int, int, list[bytes], set[bytes], set[bytes]]] = []
    for _ in range(400):
        name, step = b"%d" % random.randrange(15), random.random()
        if step < 0.15:
            await (files.unlink(parent, name) if name in present else create(mount, parent, name, flags=0))
            present ^= {name}
            for *_, owed, _ in under_way:
                owed.discard(name)
        elif step < 0.16:
            await mount.settled()
        elif step < 0.25:
            assert names(mount, parent) == sorted(present) == names_in(mount, parent)
        elif step < 0.4 or not under_way:
            handle = files.opendir(parent)
            assert request(files, handle, 0, 2)[-1][:2] == (2, b"..")
            under_way.append((handle, 2, [], set(present), set(present)))
        else:
            handle, position, got, owed, allowed = under_way.pop(random.randrange(len(under_way)))
            if entries := request(files, handle, position, 4)[: random.randint(1, 4)]:
                got += [entry[1] for entry in entries]
                assert present >= {entry[1] for entry in entries}
                under_way.append((handle, entries[-1][0], got, owed, allowed))
            else:
                assert got == sorted(set(got))
                assert owed <= set(got) <= allowed
                files.listings.releasedir(handle)


async def test_opening_a_folder_reads_none_of_the_names_whose_removal_is_unsent(home: Home) -> None:
    """An NFS server opens it for each removal."""
    mount = await home.mount()
    files, parent = mount.files, top(mount)
    for number in range(50):
        await create(mount, parent, b"%d" % number)
    await mount.settled()
    for number in range(50):
        await files.unlink(parent, b"%d" % number)
    with patch.object(mount.writing.view.leased, "list", wraps=mount.writing.view.leased.list) as asked:
        files.opendir(parent)
    assert asked.call_count == 1


async def test_a_listing_is_cached_until_the_kernel_forgets_one_of_its_entries(home: Home) -> None:
    """The kernel also forgets each file that is removed or replaced."""
    mount = await home.mount()
    files = mount.files
    parent = (await files.make(top(mount), b"folder", folder())).ino
    elsewhere = await create(mount, top(mount), b"elsewhere")
    removed, replaced, kept = [await create(mount, parent, name) for name in (b"a", b"b", b"c")]
    assert names(mount, parent) == [b"a", b"b", b"c"]
    await files.unlink(parent, b"a")
    await files.rename((parent, b"c"), (parent, b"b"), 0)
    files.forgotten([removed.ino, replaced.ino, elsewhere.ino])
    assert not files.listings.needs_attributes(files.opendir(parent), 0)
    assert names(mount, parent) == [b"b"]
    files.forgotten([kept.ino])
    assert files.listings.needs_attributes(files.opendir(parent), 0)


@pytest.mark.parametrize("first", [0, 30])
async def test_an_rmdir_after_each_removal_does_not_read_the_unsent_ones_again(home: Home, first: int) -> None:
    """As by `git rm`. The removals begin at the name `first`, and end with those before it."""
    mount, committer = await mount_of_bob(home)
    files, parent = mount.files, top(mount)
    inner = (await files.make(parent, b"folder", folder())).ino
    left = [b"%02d" % ((first + number) % 60) for number in range(60)]
    for name in left:
        await create(mount, inner, name, flags=0)
    await mount.settled()
    committer.owner_away = True
    with patch.object(mount.writing.view.leased, "list", wraps=mount.writing.view.leased.list) as asked:
        for name in left:
            with pytest.raises(OSError, match="not empty"):
                await files.rmdir(parent, b"folder")
            await files.unlink(inner, name)
    assert sum(call.args[2] for call in asked.call_args_list) <= 3 * len(left)
    await create(mount, inner, b"0", flags=0)  # before the name that was found last
    with pytest.raises(OSError, match="not empty"):
        await files.rmdir(parent, b"folder")
    await files.unlink(inner, b"0")
    await files.rmdir(parent, b"folder")


async def test_what_is_put_into_the_trash_is_listed_in_its_real_folder(home: Home) -> None:
    mount = await home.mount()
    files = mount.files
    await create(mount, top(mount), b"film")
    assert names(mount, top(mount)) == [b"film"]
    info = files.lookup(files.lookup(files.root_ino, b".Trash-1000").ino, b"info")
    await create(mount, info.ino, b"other")
    assert names(mount, top(mount)) == [b".Trash-1000-alice", b"film"]
