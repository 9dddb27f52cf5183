"""What the kernel was told is taken back exactly when it is not true any more."""

import stat
from math import inf

import pytest
from memory_library import ROOT_INO, MemoryNames

from collective.mount.files.kernel_cache import MOST_REPLACED, Invalidation, KernelCache


def stale(cache: KernelCache, now: float) -> list[Invalidation]:
    found = [one for one in cache.stale(now) if one is not None]
    cache.note_invalidated(found, now)
    return found


def test_nothing_is_taken_back_while_all_is_true(names: MemoryNames) -> None:
    ino = names.make_file(b"a", b"1")
    cache = KernelCache(names, 5.0)
    cache.add(names.get(ino), 0.0, ROOT_INO, b"a")
    assert stale(cache, 1.0) == []


def test_a_new_content_takes_back_the_inode_and_a_removal_the_entry(names: MemoryNames) -> None:
    first, second = names.make_file(b"a", b"1"), names.make_file(b"b", b"2")
    cache = KernelCache(names, 5.0)
    for ino, name in ((first, b"a"), (second, b"b")):
        cache.add(names.get(ino), 0.0, ROOT_INO, name)
    names.replace_content(first, b"111", version=2)
    names.remove(b"b")
    assert stale(cache, 1.0) == [Invalidation(first), Invalidation(second), Invalidation(ROOT_INO, b"b")]
    assert stale(cache, 1.0) == []


def test_a_listing_is_told_like_its_entries(names: MemoryNames) -> None:
    folder = names.make_directory(b"folder")
    inos = {name: names.make_file(name, b"1", folder) for name in (b"a", b"b", b"c")}
    cache = KernelCache(names, 5.0)
    cache.add_entries([(at, name, names.get(ino)) for at, (name, ino) in enumerate(inos.items(), 1)], 0.0, folder)
    names.remove(b"a", folder)
    names.replace_content(inos[b"b"], b"111", version=2)
    assert stale(cache, 1.0) == [Invalidation(inos[b"a"]), Invalidation(inos[b"b"]), Invalidation(folder, b"a")]
    assert len(cache) == 3, "what is still true, and the name of what changed, stay in the cache"


def test_a_large_listing_is_compared_by_the_page(names: MemoryNames, monkeypatch: pytest.MonkeyPatch) -> None:
    """A media server lists 50,000 names, and any change makes the mount compare all of them."""
    folder = names.make_directory(b"folder")
    inos = {b"%04d" % number: names.make_file(b"%04d" % number, b"1", folder) for number in range(1000)}
    other = names.make_file(b"other", b"1")
    cache = KernelCache(names, 5.0)
    cache.add_entries([(at, name, names.get(ino)) for at, (name, ino) in enumerate(inos.items(), 1)], 0.0, folder)
    cache.add(names.get(other), 0.0, ROOT_INO, b"other")
    asked: list[object] = []
    for question in ("get", "lookup", "list"):
        answer = getattr(names, question)
        monkeypatch.setattr(names, question, lambda *words, answer=answer: asked.append(words) or answer(*words))
    assert stale(cache, 1.0) == []
    assert len(asked) < 50
    names.remove(b"0000", folder)
    names.remove(b"0500", folder)
    names.make_file(b"0500", b"another", folder)
    names.make_file(b"0500 came between", b"1", folder)
    names.replace_content(inos[b"0999"], b"111", version=2)
    names.replace_content(other, b"111", version=2)
    expected = [(folder, b"0000"), (folder, b"0500")]
    expected += [(ino, None) for ino in (inos[b"0000"], inos[b"0500"], inos[b"0999"], other)]
    found = stale(cache, 2.0)
    assert sorted((one.ino, one.name or b"") for one in found) == sorted((ino, name or b"") for ino, name in expected)


def test_a_name_that_is_not_listed_stays(names: MemoryNames, monkeypatch: pytest.MonkeyPatch) -> None:
    """A user's trash at the top of a mount is found by its name alone; programs may work in it."""
    trash = names.make_directory(b".Trash-1000")
    inos = {b"%d" % number: names.make_directory(b"%d" % number) for number in range(20)}
    everything = names.list
    monkeypatch.setattr(names, "list", lambda *asked: [one for one in everything(*asked) if one[1].ino != trash])
    cache = KernelCache(names, 5.0)
    for name, ino in {b".Trash-1000": trash, **inos}.items():
        cache.add(names.get(ino), 0.0, ROOT_INO, name)
    assert stale(cache, 1.0) == []


def test_a_folder_that_became_unreadable_is_taken_back(names: MemoryNames) -> None:
    folder = names.make_directory(b"folder")
    ino = names.make_file(b"a", b"1", folder)
    cache = KernelCache(names, 5.0)
    cache.add(names.get(ino), 0.0, folder, b"a")
    names.make_unreadable(folder)
    assert stale(cache, 1.0) == [Invalidation(folder, b"a")]


def test_what_is_certain_is_not_compared(names: MemoryNames) -> None:
    folder = names.make_directory(b"folder")
    asked: list[int] = []

    def certain_since(ino: int) -> float:
        asked.append(ino)
        return 1.0 if ino == folder else inf

    inos = {b"%d" % number: names.make_file(b"%d" % number, b"1", folder) for number in range(4)}
    inos[b"a"] = names.make_file(b"a", b"1")
    cache = KernelCache(names, 5.0, certain_since)
    for at, (name, ino) in enumerate(inos.items()):
        cache.add(names.get(ino), at / 2, ROOT_INO if name == b"a" else folder, name)
    for name in inos:
        names.remove(name, ROOT_INO if name == b"a" else folder)
    assert {one.name for one in stale(cache, 3.0) if one.name} == {b"0", b"1", b"a"}  # not certain when cached
    assert sorted(asked) == sorted([folder, ROOT_INO])


def test_attributes_are_compared_where_names_are_certain(names: MemoryNames) -> None:
    """A lease covers names: what another mount does to a file's content shows within a second all the same."""
    ino = names.make_file(b"a", b"1")
    cache = KernelCache(names, 5.0, lambda parent: 0.0)
    cache.add(names.get(ino), 3.0, ROOT_INO, b"a")
    assert stale(cache, 3.0) == []
    names.replace_content(ino, b"22", version=2)
    assert stale(cache, 3.2) == []
    assert cache.owed_in(3.2) == pytest.approx(0.8)
    assert stale(cache, 4.0) == [Invalidation(ino)]
    assert cache.owed_in(4.0) is None


def test_a_renamed_name_is_known_by_the_kernel_and_taken_back_when_others_move_it(names: MemoryNames) -> None:
    ino = names.make_file(b"part", b"1")
    cache = KernelCache(names, 5.0)
    cache.add(names.get(ino), 0.0, ROOT_INO, b"part")
    cache.renamed((ROOT_INO, b"part"), (ROOT_INO, b"film"), 1.0, exchanged=False)
    assert cache.possibly_stale_names(ino, 1.0) == [(ROOT_INO, b"film")]
    assert stale(cache, 1.0) == [Invalidation(ROOT_INO, b"film")], "in this library it has that name no more"
    assert cache.possibly_stale_names(ino, 1.0) == []


def test_a_stale_name_stays_stale_when_it_is_renamed_under_a_lease(names: MemoryNames) -> None:
    """Another mount has rotated the log. This one moves the new log, while its kernel moves the old inode."""
    old = names.make_file(b"log.1", b"old")
    cache = KernelCache(names, 5.0, lambda parent: 1.0)
    cache.add(names.get(old), 0.0, ROOT_INO, b"log")
    names.make_file(b"moved", b"new")
    cache.renamed((ROOT_INO, b"log"), (ROOT_INO, b"moved"), 2.0, exchanged=False)
    assert cache.possibly_stale_names(old, 2.0) == [(ROOT_INO, b"moved")]
    assert stale(cache, 2.0) == [Invalidation(ROOT_INO, b"moved")]


@pytest.mark.parametrize("request_kind", ["lookup", "listing", "unlink"])
def test_each_thread_looks_up_a_file_once_whose_name_turned_out_stale(names: MemoryNames, request_kind: str) -> None:
    old, new = names.make_file(b"log.1", b"old"), names.make_file(b"log", b"new")
    cache = KernelCache(names, 5.0)
    cache.add(names.get(old), 0.0, ROOT_INO, b"log")
    assert not cache.needs_lookup(old, 7, 0.0)
    if request_kind == "lookup":
        cache.add(names.get(new), 1.0, ROOT_INO, b"log")
    elif request_kind == "listing":
        cache.add_entries([(1, b"log", names.get(new))], 1.0, ROOT_INO)
    else:
        cache.removed((ROOT_INO, b"log"), new, 1.0)
    assert cache.needs_lookup(old, 7, 2.0)
    cache.note_lookup(old, 7)
    assert [cache.needs_lookup(old, thread, 2.0) for thread in (8, 7)] == [True, False]
    assert not cache.needs_lookup(new, 7, 2.0)
    assert not cache.needs_lookup(old, 9, 7.0)


def test_what_the_kernel_hears_while_something_is_taken_back_stays_told(names: MemoryNames) -> None:
    ino = names.make_file(b"a", b"1")
    cache = KernelCache(names, 5.0)
    cache.add(names.get(ino), 2.0, ROOT_INO, b"a")
    cache.note_invalidated([Invalidation(ROOT_INO, b"a")], began=1.0)
    names.remove(b"a")
    assert Invalidation(ROOT_INO, b"a") in stale(cache, 3.0)


def test_a_name_that_became_another_files_is_doubted_while_it_is_known(names: MemoryNames) -> None:
    """Media managers keep a download and its film as one file with two names, and replace one of them. The file can
    still be opened by the other."""
    film, better = names.make_file(b"film", b"1"), names.make_file(b"better", b"2")
    cache = KernelCache(names, 5.0)
    for ino, now in ((film, 0.0), (better, 1.0)):
        cache.add(names.get(ino), now, ROOT_INO, b"link")
    assert cache.possibly_stale_names(film, 2.0) == [(ROOT_INO, b"link")]
    cache.removed((ROOT_INO, b"link"), film, 1.0)
    assert cache.possibly_stale_names(film, 2.0) == []


def test_files_that_are_replaced_for_ever_take_no_memory(names: MemoryNames) -> None:
    cache, node = KernelCache(names, 5.0), names.get(names.make_file(b"poster", b"1"))
    for number in range(2 * MOST_REPLACED):
        cache.add(node._replace(ino=10_000 + number), 0.0, ROOT_INO, b"poster")
    assert stale(cache, 10.0) == []
    assert sum(cache.name_of(10_000 + number) is not None for number in range(2 * MOST_REPLACED)) == 0


def test_what_the_kernel_has_to_ask_again_anyway_is_forgotten(names: MemoryNames) -> None:
    ino = names.make_file(b"a", b"1")
    cache = KernelCache(names, 5.0)
    cache.add(names.get(ino), 0.0, ROOT_INO, b"a")
    names.replace_content(ino, b"22", version=2)
    assert stale(cache, 6.0) == []
    assert len(cache) == 0


def test_a_file_that_became_a_folder_under_its_number_loses_its_entry(names: MemoryNames) -> None:
    """Merged mounts number by path."""
    cache, folder = KernelCache(names, 5.0), names.get(names.make_directory(b"a"))
    cache.add(folder._replace(mode=stat.S_IFREG | 0o644), 0.0, ROOT_INO, b"a")
    assert stale(cache, 1.0) == [Invalidation(ROOT_INO, b"a")]


def test_names_that_begin_others_are_compared_by_the_page_too(
    names: MemoryNames, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Between "1" and "11" lie the 111 names that begin with "10"."""
    folder, cache = names.make_directory(b"folder"), KernelCache(names, 5.0)
    for number in range(2000):
        cache.add(names.get(names.make_file(b"%d" % number, b"1", folder)), 0.0, folder, b"%d" % number)
    monkeypatch.setattr(names, "lookup", lambda *asked: pytest.fail(f"{asked} was looked up singly"))
    assert stale(cache, 1.0) == []
