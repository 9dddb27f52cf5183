"""One folder out of several homes': which names it shows, and that names and numbers stay when a home leaves."""

import asyncio
import stat
import unicodedata
from pathlib import Path
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.catalogs import TestFederation, commit_path, operation_id, put, put_film
from support.laws import law
from support.memory import folder_in_memory
from support.writing import REFUSAL

from collective.catalog import Catalog, VersionReference, datastores, maintenance
from collective.catalog.commit import outbox
from collective.catalog.queries.changed_folders import ChangedFolders
from collective.catalog.rights import revoke
from collective.catalog.state.stores import note_joined
from collective.core.errors import NotFound, Refused, Unreachable
from collective.core.observe import SILENT
from collective.daemon.mount.media_servers import MediaServers
from collective.mount import MountSettings
from collective.mount.files.traversal import BY_NAME, by_name, in_tree
from collective.mount.merged.listing import Listed, merge_listings, name_key
from collective.mount.merged.nearest import NearestVersion
from collective.mount.merged.origins import MergedPath
from collective.mount.merged.tree import REREAD_SECONDS, MergedTree
from collective.wire import control_pb2, feed_pb2, submit_pb2

FILE, FOLDER = stat.S_IFREG | 0o644, stat.S_IFDIR | 0o755
COMPOSED, DECOMPOSED = (unicodedata.normalize(form, "Amélie").encode() for form in ("NFC", "NFD"))


def shown(folder: bytes, *homes: dict[bytes, int]) -> dict[bytes, int]:
    """Name -> how many files or folders it stands for. alice, bob and carol have names with sizes, -1: a folder."""
    sources: list[tuple[bytes, list[Listed]]] = []
    for number, (owner, names) in enumerate(zip((b"alice", b"bob", b"carol"), homes, strict=False)):
        listed = [
            (name, number * 1000 + at, FOLDER if size < 0 else FILE, max(size, 0))
            for at, (name, size) in enumerate(names.items(), start=1)
        ]
        sources.append((owner, listed))
    return {entry.name: len(entry.inos) for entry in merge_listings(folder, sources).values()}


FILM = b"Up (2009)"


@pytest.mark.parametrize(
    ("folder", "homes", "expected"),
    [
        (FILM, [{FILM + b".mkv": 9}, {FILM + b".mkv": 9}], {FILM + b".mkv": 2}),
        (
            FILM,
            [{FILM + b".mkv": 9}, {FILM + b".mkv": 5}, {FILM + b".mkv": 5}],
            {FILM + b".mkv": 1, FILM + b" - bob.mkv": 2},
        ),
        (
            FILM,
            [{FILM + b" - 4K.mkv": 9}, {FILM + b" - 4k.mkv": 5}],
            {FILM + b" - 4K.mkv": 1, FILM + b" - 4K - bob.mkv": 1},
        ),
        (
            FILM,
            [{FILM + b".mkv": 9, FILM + b" - bob.mkv": 7}, {FILM + b".mkv": 5}],
            {FILM + b".mkv": 1, FILM + b" - bob.mkv": 1, FILM + b" - bob 2.mkv": 1},
        ),
        (
            FILM,
            [{FILM + b".nfo": 9, b"poster.jpg": 1}, {FILM + b".nfo": 5, b"poster.jpg": 2}],
            {FILM + b".nfo": 1, b"poster.jpg": 1},
        ),
        (b"Season 01", [{b"The Wire S01E01.mkv": 9}, {b"The Wire S01E01.mkv": 5}], {b"The Wire S01E01.mkv": 1}),
        (b"The Wire", [{b"The Wire - S01E01.mkv": 9}, {b"The Wire - s01e01.mkv": 5}], {b"The Wire - S01E01.mkv": 1}),
        (b"", [{b"film.mkv": 9}, {b"film.mkv": 5}], {b"film.mkv": 1}),
        (b"", [{b"The Wire": -1}, {b"the wire": -1}], {b"The Wire": 2}),
        (b"", [{COMPOSED: -1}, {DECOMPOSED: -1}, {DECOMPOSED.upper(): -1}], {COMPOSED: 3}),
        (b"", [{b"Film.mkv": 9, b"film.mkv": 9}, {b"FILM.mkv": 9, b"film.mkv": 9}], {b"Film.mkv": 2}),
        (b"", [{b"extras": -1}, {b"extras": 5}], {b"extras": 1}),
        (b"", [{b"\xff\xfe": 5}, {b"\xff\xfe": 5, b"\xff": 5}], {b"\xff\xfe": 2, b"\xff": 1}),
    ],
    ids=[
        "one size",
        "a version",
        "labelled",
        "label taken",
        "beside a film",
        "episode",
        "episode in its show",
        "top",
        "case",
        "letters",
        "case in one folder",
        "kinds",
        "no text",
    ],
)
def test_what_a_folder_shows(folder: bytes, homes: list[dict[bytes, int]], expected: dict[bytes, int]) -> None:
    """The first home's spelling, each file once, and what media servers take for a version of a film."""
    assert shown(folder, *homes) == expected


NAMES = st.sampled_from(
    ["Up.mkv", "UP.MKV", "Up - bob.mkv", "up.nfo", "é", "e\u0301", "É", "Straße", "x" * 250 + ".mkv"]
)
HOMES = st.lists(
    st.dictionaries(NAMES, st.tuples(st.sampled_from([FILE, FOLDER]), st.integers(0, 3)), max_size=6), max_size=4
)


@law(300)
@given(HOMES)
def test_no_name_is_missing_and_none_is_there_twice(homes: list[dict[str, tuple[int, int]]]) -> None:
    """Whatever homes have. Each name is found, whichever way it is written; what is read as one file is of one size;
    nothing is shown under two names; and who comes later changes no name that was there."""
    attributes: dict[int, tuple[int, int]] = {}
    sources: list[tuple[bytes, list[Listed]]] = []
    for number, names in enumerate(homes):
        listed = [
            (name.encode(), number * 100 + at, mode, size) for at, (name, (mode, size)) in enumerate(names.items(), 1)
        ]
        attributes |= {ino: (mode, size) for _, ino, mode, size in listed}
        sources.append((b"bob", listed))
    found = merge_listings(b"Up", sources)
    for _, listed in sources:
        assert all(name_key(name) in found for name, *_ in listed)
    assert all(name_key(entry.name) == key and len(entry.name) <= 255 for key, entry in found.items())
    inos = [ino for entry in found.values() for ino in entry.inos]
    assert len(inos) == len(set(inos))
    for entry in found.values():
        assert len({attributes[ino] if entry.kind != stat.S_IFDIR else FOLDER for ino in entry.inos}) == 1
    before = merge_listings(b"Up", sources[:-1])
    assert all(found[key].name == entry.name for key, entry in before.items() if not key.endswith(b"bob.mkv"))


# ---------------------------------------------------------------- three homes


class Homes:
    """alice, bob and carol with a /media each, which all may read; and what carol's mount shows."""

    def __init__(self, folder: Path) -> None:
        self.federation = TestFederation(folder)
        self.alice, self.bob, self.carol = (self.catalog(name) for name in ("alice", "bob", "carol"))
        self.federation.sync()
        for catalog in (self.alice, self.bob, self.carol):
            datastores.configure_datastore(
                catalog.writer, control_pb2.CreateDataStoreRequest(path=b"/media", may_move_others=True)
            )
            datastores.grant(catalog.writer, b"/media", [feed_pb2.READ], "*@media.collective")
            self.federation.sync()
        self.federation.sync()
        self.tree = MergedTree(self.carol.reader, [MergedPath(b"/media")], self.federation.clock)

    def catalog(self, name: str) -> Catalog:
        return self.federation.catalogs.get(name) or self.federation.add(name)

    def names(self, path: str = "") -> list[str]:
        node = self.tree.root()
        for name in filter(None, path.split("/")):
            node = self.tree.lookup(node.ino, name.encode())
        listed = self.tree.list(node.ino, b"", 100)
        alone = self.tree.list_names(node.ino, b"", 100)
        assert [(name, one.ino, stat.S_IFMT(one.mode)) for name, one in listed] == [
            (name, one.ino, one.mode) for name, one in alone
        ]
        return [name.decode() for name, _ in listed]

    def ino(self, path: str) -> int:
        node = self.tree.root()
        for name in path.split("/"):
            node = self.tree.lookup(node.ino, name.encode())
        return node.ino


@pytest.fixture
def homes(tmp_path: Path):  # type: ignore[no-untyped-def]
    with folder_in_memory(tmp_path) as folder:
        made = Homes(folder)
        try:
            yield made
        finally:
            made.federation.close()


def test_a_queued_change_keeps_its_folder_s_date_and_hides_no_other_change(homes: Homes) -> None:
    put(homes.alice, b"/media/Up/film")
    homes.federation.sync()
    folder = homes.alice.reader.tree.resolve(b"/media/Up")
    for inode, name in (100, b"first"), (101, b"second"):
        create = {"inode": inode, "parent": folder.number, "name": name, "mode": FILE}
        id_ = operation_id(homes.carol.reader.own_domain)
        queued = submit_pb2.StagedOperation(operation={"id": id_, "time_nanoseconds": inode, "create": create})
        outbox.keep_refused(homes.carol.writer, folder.store_id, [(queued, REFUSAL)], now=0.0)
    assert homes.names("Up") == ["film", "first", "second"]
    homes.federation.clock.advance(1)
    put(homes.alice, b"/media/Up/poster")
    homes.federation.sync()
    assert homes.names("Up") == ["film", "first", "poster", "second"]
    outbox.discard(homes.carol.writer, [1])
    assert homes.names("Up") == ["film", "poster", "second"]


@pytest.mark.parametrize("refused", [1, 100])
def test_refused_files_do_not_freeze_their_folder_s_date(homes: Homes, refused: int) -> None:
    """A scanner skips a folder whose date is the same."""
    put(homes.alice, b"/media/Up/film")
    homes.federation.sync()
    folder, tree = homes.alice.reader.tree.resolve(b"/media/Up"), homes.carol.reader.tree
    for inode in range(1000, 1000 + refused):
        create = {"inode": inode, "parent": folder.number, "name": b"%d" % inode, "mode": FILE}
        id_, time_ns = operation_id(homes.carol.reader.own_domain), folder.ctime_ns + 1
        queued = submit_pb2.StagedOperation(operation={"id": id_, "time_nanoseconds": time_ns, "create": create})
        outbox.keep_refused(homes.carol.writer, folder.store_id, [(queued, REFUSAL)], now=0.0)
    assert tree.get(folder.ino).mtime_ns == folder.ctime_ns + 1
    homes.federation.clock.advance(60)
    put(homes.alice, b"/media/Up/poster")
    homes.federation.sync()
    date = homes.alice.reader.tree.get(folder.ino).mtime_ns
    assert date > folder.ctime_ns + 1
    assert tree.get(folder.ino).mtime_ns == dict(tree.list(tree.parent(folder.ino)))[b"Up"].mtime_ns == date


def test_entries_with_one_time_all_show(homes: Homes) -> None:
    """A large command is split into several, which arrive one by one."""
    for count in (1, 2, 3):
        put(homes.alice, b"/media/Up/%d" % count)
        homes.federation.sync()
        assert len(homes.names("Up")) == count


def test_a_home_leaves_and_its_films_keep_path_and_number(homes: Homes) -> None:
    """Where another home has them; the rest goes, with its right to be read. Its spelling is found all the same."""
    put(homes.alice, b"/media/The Wire/one.mkv", b"same")
    put(homes.alice, b"/media/hers.mkv")
    put(homes.bob, b"/media/the wire/one.mkv", b"same")
    put(homes.bob, b"/media/the wire/two.mkv")
    homes.federation.sync()
    assert homes.names() == ["The Wire", "hers.mkv"]
    assert homes.names("The Wire") == ["one.mkv", "two.mkv"]
    film = homes.ino("The Wire/one.mkv")
    revoke(homes.alice.writer, b"/media", [feed_pb2.READ], "*@media.collective", now=homes.federation.clock.wall())
    maintenance.maintain(homes.alice.writer, homes.federation.clock.wall())
    homes.federation.sync()
    assert homes.names() == ["the wire"]
    assert homes.ino("The Wire/one.mkv") == film
    assert homes.tree.get(film).size_bytes == 4


def test_prefetch_enters_a_large_folder_only_once_it_is_prepared(homes: Homes, monkeypatch: pytest.MonkeyPatch) -> None:
    """Comparing its names on the event loop would hold up every reader."""
    monkeypatch.setattr("collective.mount.merged.tree.LARGE", 3)
    for path in (b"a", b"few/1", b"many/2", b"many/3", b"many/4", b"z"):
        put(homes.carol, b"/media/" + path)
    tree = homes.tree

    def planned() -> list[bytes]:
        first = next(by_name(tree, tree.root().ino))
        return [entry.name for entry in in_tree(tree, BY_NAME, [first], tree.lists_quickly) if entry]

    assert planned() == [b"1"]
    many = homes.ino("many")
    with monkeypatch.context() as patch:
        patch.setattr(homes.carol.reader.tree, "list", Mock(side_effect=Refused("its key has not come")))
        assert not tree.lists_quickly(many)
    asyncio.run(tree.prepare(many))
    assert planned() == [b"1", b"2", b"3", b"4", b"z"]


@pytest.mark.parametrize("path", [b"/media", b"/media/films"])
def test_a_key_that_is_on_its_way_never_makes_a_list_shorter(homes: Homes, path: bytes) -> None:
    """Its owner has made a new one, since another member lost the right: the folders say so until it is there."""
    homes.tree = MergedTree(homes.carol.reader, [MergedPath(path)], homes.federation.clock)
    put(homes.bob, path + b"/film.mkv")
    homes.federation.sync()
    put(homes.carol, path + b"/playing.mkv")
    assert homes.names() == ["film.mkv", "playing.mkv"]
    homes.tree.opened(playing := homes.tree.get(homes.ino("playing.mkv")))
    store = homes.bob.reader.tree.datastore_at(b"/media", "bob.media.collective")[0]
    with homes.carol.database.change() as connection:
        connection.execute("DELETE FROM keys WHERE feed_id = ?", (store.feed_id,))
        note_joined(homes.carol.database)
    put(homes.carol, path + b"/hers.mkv")
    with pytest.raises(Refused, match="has not come yet"):
        homes.names()
    assert homes.tree.get(playing.ino) == playing


def test_a_new_name_shows_and_a_number_from_before_is_found(homes: Homes) -> None:
    """An NFS server shows numbers that another mount gave out; one that never was is no file."""
    put(homes.alice, b"/media/films/Up/Up.mkv")
    homes.federation.sync()
    film = homes.ino("films/Up/Up.mkv")
    put(homes.bob, b"/media/films/Up/poster.jpg")
    request = control_pb2.MakeDirectory(path=b"/media/films/Heat")
    commit_path(homes.bob, operation_id(), request, "client@bob.media.collective")
    homes.federation.sync()
    assert homes.names("films") == ["Heat", "Up"]
    assert homes.names("films/Up") == ["Up.mkv", "poster.jpg"]
    again = MergedTree(homes.carol.reader, [MergedPath(b"/media")], homes.federation.clock)
    with pytest.raises(NotFound):
        again.get(film)
    asyncio.run(again.prepare(film))
    assert again.get(film).size_bytes == len(b"content")
    assert again.get(again.parent(film)).is_directory
    asyncio.run(again.prepare(film + 1))
    with pytest.raises(NotFound):
        again.get(film + 1)


def test_numbers_of_files_are_forgotten_with_their_names(homes: Homes, monkeypatch: pytest.MonkeyPatch) -> None:
    """Those of folders and of open files stay valid; a file that is looked up again has the number that it had."""
    monkeypatch.setattr("collective.mount.merged.tree.MOST_NAMES_OF_SMALL", 11)  # seven names in two folders
    for path in (b"a/1", b"a/2", b"a/sub/3", b"b/4", b"b/5", b"b/6", b"b/7", b"b/8"):
        put(homes.carol, b"/media/" + path)
    tree = homes.tree
    opened, closed, folder = map(homes.ino, ("a/1", "a/2", "a/sub"))
    tree.opened(tree.get(opened))
    removed, beside = homes.ino("b/4"), homes.ino("b/5")
    assert closed not in tree._places
    homes.federation.clock.advance(1)
    commit_path(
        homes.carol, operation_id(), control_pb2.RemovePath(path=b"/media/b/4"), "client@carol.media.collective"
    )
    assert tree.get(beside).ino == beside
    assert removed not in tree._places
    assert tree.parent(opened) == tree.parent(folder) == homes.ino("a")
    assert homes.ino("a/2") == closed


def test_empty_folders_count_against_the_limit(homes: Homes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("collective.mount.merged.tree.MOST_NAMES_OF_SMALL", 20)
    for number in range(12):
        request = control_pb2.MakeDirectory(path=b"/media/%d" % number)
        commit_path(homes.carol, operation_id(), request, "client@carol.media.collective")
    assert [homes.names(name) for name in homes.names()] == [[]] * 12
    assert len(homes.tree._folders) <= 10


def test_small_folders_do_not_push_a_large_one_out(homes: Homes, monkeypatch: pytest.MonkeyPatch) -> None:
    """It takes long to read again."""
    monkeypatch.setattr("collective.mount.merged.tree.MOST_NAMES_OF_SMALL", 1)
    monkeypatch.setattr("collective.mount.merged.tree.LARGE", 1)
    paths = "large/1", "large/2", "a/3", "b/4"
    for path in paths:
        put(homes.carol, f"/media/{path}".encode())
    assert [ino in homes.tree._places for ino in [*map(homes.ino, paths)]] == [True, True, False, True]


def test_an_expired_grant_hides_no_readable_file_while_its_owner_is_off(homes: Homes) -> None:
    """Nothing arrives at carol's when it expires. A clock that is set back brings the DataStore back."""
    clock = homes.federation.clock
    end = int((clock.wall() + 60) * 1000)
    revoke(homes.alice.writer, b"/media", [feed_pb2.READ], "*@media.collective", now=clock.wall())
    datastores.grant(homes.alice.writer, b"/media", [feed_pb2.READ], "*@media.collective", valid_until=end)
    put(homes.alice, b"/media/show/episode.mkv", b"alice's")
    put(homes.alice, b"/media/show/extra.mkv")
    put(homes.bob, b"/media/show/episode.mkv", b"bob's")
    homes.federation.sync()

    def seen() -> tuple[list[str], int]:
        return homes.names("show"), homes.tree.get(homes.ino("show/episode.mkv")).size_bytes

    assert seen() == (["episode.mkv", "extra.mkv"], len(b"alice's"))
    clock.advance(61)
    assert seen() == (["episode.mkv"], len(b"bob's"))
    clock.jump(-30)
    assert seen() == (["episode.mkv", "extra.mkv"], len(b"alice's"))


def test_a_mount_says_why_it_refuses_its_whole_folder(homes: Homes) -> None:
    tree = MergedTree(homes.carol.reader, [MergedPath(b"/media", "carol.media.collective")], homes.federation.clock)
    assert not tree.trouble()
    datastores.rename_datastore(homes.carol.writer, b"/media", b"/films")
    assert tree.trouble().startswith("no DataStore at /media can be read from here; see them:")


def test_media_servers_are_notified_when_the_merged_folder_comes_or_goes(homes: Homes) -> None:
    """But not of its neighbours: they would scan the whole library."""
    settings, reader = MountSettings(Path("/library"), merged=((b"/media/show", ""),)), homes.carol.reader
    servers = MediaServers([], settings, lambda: reader, SILENT, homes.federation.clock)
    folders = ChangedFolders(reader)

    def notified() -> set[str]:
        homes.federation.sync()
        return set(servers._shown(reader, folders))

    put(homes.bob, b"/media/show/episode.mkv")
    notified()
    put(homes.bob, b"/media/neighbour.mkv")
    assert notified() == set()
    for source, destination in (b"/media/show", b"/media/gone"), (b"/media/gone", b"/media/show"):
        move = control_pb2.MovePath(source=source, destination=destination)
        commit_path(homes.bob, operation_id(homes.bob.own_domain), move, "bob@media.collective")
        assert notified() == {""}


def test_datastores_inside_others_and_folders_in_them_are_joined(homes: Homes) -> None:
    """At their owners' own paths; a path in a DataStore, or one member's, can be shown alone."""
    put(homes.alice, b"/media/kids/Up.mkv")
    datastores.configure_datastore(
        homes.bob.writer, control_pb2.CreateDataStoreRequest(path=b"/media/kids", may_move_others=True)
    )
    put(homes.bob, b"/media/kids/Ponyo.mkv")
    homes.federation.sync()
    assert homes.names("kids") == ["Ponyo.mkv", "Up.mkv"]
    for path, expected in (
        (MergedPath(b"/media/kids"), ["Ponyo.mkv", "Up.mkv"]),
        (MergedPath(b"/media/kids", "alice.media.collective"), ["Up.mkv"]),
        (MergedPath(b"/media", "bob.media.collective"), ["kids"]),
    ):
        homes.tree = MergedTree(homes.carol.reader, [path], homes.federation.clock)
        assert homes.names() == expected
    homes.tree = MergedTree(homes.carol.reader, [MergedPath(b"/nowhere")], homes.federation.clock)
    with pytest.raises(Refused, match="no DataStore at /nowhere"):
        homes.names()


async def test_a_film_plays_from_the_home_that_answers(homes: Homes, monkeypatch: pytest.MonkeyPatch) -> None:
    """bob's is partly cached. Opened again it stays there, unless that home is off."""
    monkeypatch.setattr("collective.mount.merged.nearest.SURE_SECONDS", 0.0)
    for catalog in (homes.alice, homes.bob):
        put_film(catalog, b"/media/Up.mkv", [catalog.own_domain])
    homes.federation.sync()
    off: set[str] = set()

    def owner_of(reference: VersionReference) -> str:
        return homes.carol.reader.store(reference.store_id).owner.split(".")[0]

    async def probe(reference: VersionReference) -> None:
        if owner_of(reference) in off:
            raise Unreachable("it is off")

    async def cache_rank(reference: VersionReference) -> int:
        return int(owner_of(reference) == "bob")

    nearest = NearestVersion(homes.tree, probe, lambda _: False, cache_rank, lambda _: False)
    film = homes.tree.lookup(homes.tree.root().ino, b"Up.mkv")

    async def played_from() -> str:
        await nearest.choose(film.ino)
        content = homes.tree.content(film)
        assert isinstance(content, VersionReference)
        return owner_of(content)

    for now_off, expected in (("", "bob"), ("alice", "bob"), ("bob", "alice"), ("", "alice")):
        off.clear()
        off.add(now_off)
        assert await played_from() == expected


def test_an_open_file_keeps_its_size_when_another_homes_changes(homes: Homes, monkeypatch: pytest.MonkeyPatch) -> None:
    """A large folder is not compared again for that, and the kernel would cut the film at the other one's end."""
    monkeypatch.setattr("collective.mount.merged.tree.LARGE", 0)
    for catalog in (homes.carol, homes.bob):
        put_film(catalog, b"/media/Up.mkv", [catalog.own_domain])
    homes.federation.sync()
    tree, film = homes.tree, homes.ino("Up.mkv")
    _, bobs = tree.versions(film)
    tree.choose(film, bobs)
    tree.opened(tree.get(film))
    put(homes.carol, b"/media/Up.mkv", b"short")
    root = tree.root().ino
    for node in (tree.get(film), tree.lookup(root, b"Up.mkv"), tree.list(root)[0][1]):
        assert node.size_bytes == tree.content(node).size_bytes == 5000


def test_a_file_is_not_opened_with_the_size_of_the_one_it_replaced(homes: Homes) -> None:
    put(homes.carol, b"/media/Up.srt", b"short")
    before = homes.tree.get(homes.ino("Up.srt"))
    put(homes.carol, b"/media/Up.srt", b"much longer")
    with pytest.raises(NotFound):
        homes.tree.opened(before)
    assert homes.tree.open_as(before.ino) is None


def test_a_file_that_is_replaced_during_a_listing_stays_in_it(homes: Homes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("collective.mount.merged.tree.LARGE", 0)
    put(homes.carol, b"/media/Up.mkv", b"old")
    put(homes.carol, b"/media/Up.part", b"better")
    tree, film = homes.tree, homes.ino("Up.mkv")
    move = control_pb2.MovePath(source=b"/media/Up.part", destination=b"/media/Up.mkv")
    commit_path(homes.carol, operation_id(), move, "client@carol.media.collective")
    listed = dict(tree.list(tree.root().ino))[b"Up.mkv"]
    assert (listed.ino, tree.content(listed).data) == (film, b"better")


def test_an_open_file_keeps_its_number_when_the_one_it_replaced_is_closed(homes: Homes) -> None:
    tree = homes.tree
    for catalog, content in ((homes.bob, b"old"), (homes.carol, b"better")):
        put(catalog, b"/media/Up.srt", content)
        homes.federation.sync()
        tree.opened(tree.get(homes.ino("Up.srt")))
    old, new = tree._open
    tree.closed(old)
    assert homes.ino("Up.srt") == tree.list(tree.root().ino)[0][1].ino == new
    tree.closed(new)
    assert homes.ino("Up.srt") == old


async def test_a_friends_episode_shows_below_a_large_folder(homes: Homes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("collective.mount.merged.tree.LARGE", 0)
    put(homes.carol, b"/media/show/1")
    show = homes.ino("show")
    homes.federation.clock.advance(1)
    put(homes.bob, b"/media/show/2")
    homes.federation.sync()
    homes.names("show")  # as the mount does to compare the kernel's cache
    await homes.tree.prepare(show)
    assert homes.names("show") == ["1", "2"]


async def test_a_scan_rereads_a_large_folder_only_for_subfolders_that_changed(
    homes: Homes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """And now and then, for other spellings."""
    monkeypatch.setattr("collective.mount.merged.tree.LARGE", 0)
    put(homes.carol, b"/media/show/1")
    tree, show, clock = homes.tree, homes.ino("show"), homes.federation.clock

    async def scanned() -> list[str]:
        await tree.prepare(tree.root().ino, b"show")
        await tree.prepare(show)
        return homes.names("show")

    clock.advance(1)
    put(homes.carol, b"/media/film")
    await scanned()
    assert homes.names() == ["show"]
    put(homes.carol, b"/media/SHOW/2")
    clock.advance(REREAD_SECONDS)
    assert await scanned() == ["1", "2"]
    move = control_pb2.MovePath(source=b"/media/show", destination=b"/media/other")
    commit_path(homes.carol, operation_id(), move, "client@carol.media.collective")
    assert await scanned() == ["2"]


async def test_a_lookup_rereads_a_large_folder_only_if_its_name_changed(
    homes: Homes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A scanner looks at old photos, and for files beside them, while new ones arrive."""
    monkeypatch.setattr("collective.mount.merged.tree.LARGE", 0)
    put(homes.carol, b"/media/Old.jpg")
    tree, clock = homes.tree, homes.federation.clock

    async def known_after(name: bytes) -> list[str]:
        clock.advance(1)
        await tree.prepare(tree.root().ino, name)
        return homes.names()

    assert await known_after(b"") == ["Old.jpg"]
    put(homes.carol, b"/media/New.jpg")
    assert await known_after(b"old.jpg") == await known_after(b"Old.xmp") == ["Old.jpg"]
    assert await known_after(b"New.jpg") == ["New.jpg", "Old.jpg"]
    commit_path(
        homes.carol, operation_id(), control_pb2.RemovePath(path=b"/media/Old.jpg"), "client@carol.media.collective"
    )
    assert await known_after(b"Old.jpg") == ["New.jpg"]
    put(homes.carol, b"/media/Last.jpg")
    clock.advance(REREAD_SECONDS)
    assert await known_after(b"last.jpg") == ["Last.jpg", "New.jpg"]


def test_a_folders_date_advances_with_changes_that_arrive_late(homes: Homes) -> None:
    """Plex skips a folder with the date that it knows. Here come a file and a DataStore."""
    homes.federation.clock.advance(1)
    put(homes.bob, b"/media/his.mkv")
    datastores.configure_datastore(homes.alice.writer, control_pb2.CreateDataStoreRequest(path=b"/media/kids"))
    homes.federation.clock.advance(1)
    put(homes.carol, b"/media/hers.mkv")
    for late in (homes.bob, homes.alice):
        before = homes.tree.root()
        homes.federation.clock.advance(1)
        assert homes.tree.root() == before
        homes.federation.exchange(late.own_domain.split(".")[0], "carol")
        assert homes.tree.root().mtime_ns > before.mtime_ns


async def test_the_tree_is_not_searched_for_a_file_that_was_removed(
    homes: Homes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An NFS client asks for its handle, and no folder can be opened during a search. The file may come back."""
    put(homes.carol, b"/media/film")
    film = homes.ino("film")
    homes.federation.clock.advance(1)
    removal = control_pb2.RemovePath(path=b"/media/film")
    commit_path(homes.carol, operation_id(), removal, "client@carol.media.collective")
    with pytest.raises(NotFound):
        homes.tree.get(film)
    monkeypatch.setattr(homes.tree, "_walk", walk := Mock(return_value=None))
    await homes.tree.prepare(film)
    walk.assert_not_called()
    homes.federation.clock.advance(1)
    put(homes.carol, b"/media/film")
    assert homes.tree.get(film).ino == film
