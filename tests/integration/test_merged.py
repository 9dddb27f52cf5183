"""Real processes: three homes have a /media each, and one mount shows all films."""

import errno
import json
import os
import signal
import subprocess
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest
from support.homes import Federation, Home, flip_a_byte, wait_for

pytestmark = [pytest.mark.timeout(200), pytest.mark.long]

EVERYBODY = "*@media.collective"
FILM = os.urandom(3 << 20)
SHOWS_SECONDS = 2.0


def put(home: Home, folder: Path, files: dict[str, bytes]) -> None:
    for path, content in files.items():
        (folder / path).parent.mkdir(parents=True, exist_ok=True)
        (folder / path).write_bytes(content)
    home.ok("put", *folder.iterdir(), "/media/")


def names_in(folder: Path) -> set[str]:
    return {str(path.relative_to(folder)) for path in folder.rglob("*") if path.is_file()}


def refusal_of(change: Callable[[], object]) -> int | None:
    try:
        change()
    except OSError as error:
        return error.errno
    return None


def test_three_homes_are_one_folder(federation: Federation, tmp_path: Path) -> None:
    """What two have is there once, and plays from the one that is on; with all others off the list stays as it is.
    Nothing can be changed there. What is saved at this home shows at once."""
    alice, bob, carol = homes = [federation.found("alice"), federation.join("bob"), federation.join("carol")]
    for home in homes:
        home.start()
    federation.connected()
    up, heat = "Up (2009)/Up (2009).mkv", "Heat (1995)/Heat (1995).mkv"
    theirs = (
        (alice, {up: FILM, heat: FILM[:100_000], "The Wire/Season 01/The Wire S01E01.mkv": FILM[:9000]}),
        (bob, {up: FILM, heat: FILM[:90_000], "the wire/Season 01/The Wire S01E01.mkv": FILM[:8000]}),
        (carol, {"Ponyo.mkv": FILM[:7000]}),
    )
    for home, files in theirs:
        home.ok("datastore", "create", "/media", "--replicas", "1", "--yes")
        home.ok("datastore", "grant", "/media", "read", EVERYBODY)
        put(home, tmp_path / f"{home.name}-films", files)
    expected = {up, heat, "Heat (1995)/Heat (1995) - bob.mkv", "The Wire/Season 01/The Wire S01E01.mkv", "Ponyo.mkv"}
    films, library = tmp_path / "films", tmp_path / "library"
    films.mkdir()
    library.mkdir()
    carol.ok("mount", "--merged", "/media", films)
    wait_for(lambda: names_in(films) == expected, "all films")
    inode = (films / up).stat().st_ino

    assert refusal_of((films / "new").touch) == errno.EROFS
    assert refusal_of((films / up).unlink) == errno.EROFS
    carol.ok("mount", library)
    (library / "media" / "poster.jpg").write_bytes(b"saved by a media server")
    began = time.monotonic()
    wait_for((films / "poster.jpg").exists, "the poster", SHOWS_SECONDS)
    assert time.monotonic() - began < SHOWS_SECONDS

    for command in "versions", "pin", "ls":
        assert carol.run(command, library / "media" / "poster.jpg").err.endswith(" such as /media/poster.jpg\n")

    episode, own = "The Wire/Season 01/The Wire S01E01.mkv", library / "media"
    with (films / episode).open("rb", buffering=0) as playing, (films / "Ponyo.mkv").open("rb", buffering=0) as old:
        number = os.fstat(playing.fileno()).st_ino
        (own / episode).parent.mkdir(parents=True)
        (own / episode).write_bytes(b"this home's comes first")
        (own / "upgrade").write_bytes(FILM[-7000:])
        (own / "upgrade").rename(own / "Ponyo.mkv")
        wait_for(lambda: (films / "Ponyo.mkv").read_bytes() == FILM[-7000:], "the upgrade")
        wait_for(lambda: (films / episode).read_bytes() == b"this home's comes first", "the new episode")
        assert (playing.read(), old.read()) == (FILM[:9000], FILM[:7000]), "players go on with what they opened"
    wait_for(lambda: (films / episode).stat().st_ino == number, "the path's own number")

    alice.kill()
    assert (films / up).read_bytes() == FILM
    alice.start()
    bob.kill()
    wait_for(lambda: carol.run("ping", "alice").code == 0, "alice to be back")
    assert (films / up).read_bytes() == FILM
    alice.kill()
    assert names_in(films) == expected | {"poster.jpg"}
    assert (films / up).stat().st_ino == inode
    assert (films / "Ponyo.mkv").read_bytes() == FILM[-7000:]


def test_a_folder_is_shared_by_itself_and_not_sent_again(federation: Federation, tmp_path: Path) -> None:
    """Who holds the films of a folder has them as its DataStore's too, and bob can read it and nothing else."""
    alice, bob = federation.found("alice"), federation.join("bob")
    for home in (alice, bob):
        home.start()
    federation.connected()
    alice.ok("datastore", "create", "/media")
    put(alice, tmp_path / "films", {"kids/Ponyo.mkv": FILM, "other.mkv": FILM[:9000]})

    def lacks_nothing(path: str) -> bool:
        return alice.ok("datastore", "show", path, "--json").json["below_target"] == 0

    def received() -> list[int]:
        return [node["received_bytes"] for node in bob.status()["nodes"]]

    wait_for(lambda: lacks_nothing("/media"), "bob to hold the films")
    before = received()
    alice.ok("datastore", "create", "/media/kids", "--from-folder")
    alice.ok("datastore", "grant", "/media/kids", "read", "bob@media.collective")
    wait_for(lambda: lacks_nothing("/media/kids"), "bob to hold them again")
    assert received() == before
    assert before[0] > len(FILM)
    wait_for(lambda: bob.run("ls", "/media/kids").out == "Ponyo.mkv\n", "bob to see them")
    bob.ok("get", "/media/kids/Ponyo.mkv", tmp_path / "got")
    assert (tmp_path / "got").read_bytes() == FILM
    assert bob.run("ls", "/media/other.mkv").code == 1


def test_a_film_whose_beginning_is_cached_plays_from_the_home_that_is_on(
    federation: Federation, tmp_path: Path
) -> None:
    """A library scan leaves the beginnings of all films in the cache."""
    alice, bob, carol = homes = [federation.found("alice"), federation.join("bob"), federation.join("carol")]
    for home in homes:
        home.start()
    federation.connected()
    film, films = FILM * 4, tmp_path / "films"
    for home in (alice, bob):
        home.ok("datastore", "create", "/media", "--replicas", "1", "--yes")
        home.ok("datastore", "grant", "/media", "read", EVERYBODY)
        put(home, tmp_path / f"{home.name}-films", {"Up.mkv": film})
        address = f"/media/Up.mkv@{home.name}.media.collective"
        wait_for(lambda address=address: carol.run("ls", address).code == 0, "the film")
    films.mkdir()

    def play(size_bytes: int) -> None:
        carol.ok("mount", "--merged", "/media", films, "--cache-dir", tmp_path / "cache")
        assert (
            subprocess.check_output(["head", "-c", str(size_bytes), films / "Up.mkv"], timeout=20) == film[:size_bytes]
        )
        cached = partial((tmp_path / "cache").rglob, "*")
        wait_for(
            lambda: sum(one.stat().st_blocks for one in cached() if one.is_file()) * 512 >= size_bytes, "the cache"
        )
        carol.ok("umount", films)

    bob.kill()
    play(60_000)
    bob.start()
    alice.kill()
    play(len(film))


def two_homes_with(federation: Federation, tmp_path: Path, files: dict[str, bytes]) -> tuple[Home, Home]:
    alice, bob = homes = federation.found("alice"), federation.join("bob")
    for home in homes:
        home.start()
        home.ok("datastore", "create", "/media", "--replicas", "1", "--yes")
        home.ok("datastore", "grant", "/media", "read", EVERYBODY)
        put(home, tmp_path / f"{home.name}-films", files)
    federation.connected()
    (tmp_path / "films").mkdir()
    return alice, bob


def test_a_friends_film_plays_while_the_own_disk_is_missing(federation: Federation, tmp_path: Path) -> None:
    alice, _ = two_homes_with(federation, tmp_path, {"Up.mkv": FILM})
    wait_for(lambda: alice.run("ls", "/media/Up.mkv@bob.media.collective").code == 0, "the film")
    alice.ok("mount", "--merged", "/media", tmp_path / "films")
    (alice.path / "storage").rename(tmp_path / "unplugged")
    os.kill(alice.node_pid(), signal.SIGKILL)
    assert subprocess.check_output(["cat", tmp_path / "films/Up.mkv"], timeout=10) == FILM


@pytest.fixture
def scanned(federation: Federation, tmp_path: Path) -> tuple[Home, Home]:
    """alice and bob have twelve films; carol's merged mount has cached the beginnings of alice's."""
    films = {f"{number}.mkv": FILM[number:] for number in range(12)}
    alice, bob = two_homes_with(federation, tmp_path, films)
    carol = federation.join("carol")
    carol.start()
    for address in ("/media@alice.media.collective", "/media@bob.media.collective"):
        wait_for(lambda address=address: carol.run("ls", address).out.count(".mkv") == len(films), "the films")
    bob.kill(signal.SIGSTOP)
    mount = partial(carol.ok, "mount", "--merged", "/media", tmp_path / "films", "--cache-dir", tmp_path / "cache")
    mount()
    subprocess.check_output(["head", "-c", "1", *films], cwd=tmp_path / "films", timeout=20)
    carol.ok("umount", tmp_path / "films")
    bob.kill(signal.SIGCONT)
    mount()
    return alice, bob


def test_a_rescan_does_not_wait_for_silent_homes_at_each_film(scanned: tuple[Home, Home], tmp_path: Path) -> None:
    for home in scanned:
        home.kill(signal.SIGSTOP)
    subprocess.check_output(["head", "-c", "0", *(tmp_path / "films").iterdir()], timeout=15)


def test_a_stalled_film_that_is_still_open_is_opened_again_from_another_home(
    scanned: tuple[Home, Home], tmp_path: Path
) -> None:
    film = tmp_path / "films/0.mkv"
    with film.open("rb") as stalled:
        scanned[0].kill(signal.SIGSTOP)
        with subprocess.Popen(["cat"], stdin=stalled, stdout=subprocess.DEVNULL) as player:
            try:
                before = os.fstat(stalled.fileno()).st_ino

                def is_another_inode() -> bool:
                    with film.open("rb") as again:
                        return os.fstat(again.fileno()).st_ino != before

                wait_for(is_another_inode, "bob's film", 10)
                assert subprocess.check_output(["cat", film], timeout=10) == FILM
            finally:
                scanned[0].kill(signal.SIGCONT)
        assert player.returncode == 0


BOBS = FILM[::-1]


@pytest.fixture
def viewer(federation: Federation, tmp_path: Path) -> Home:
    """carol, who has scanned alice's Up.mkv. bob's has the same size and other bytes."""
    _, bob = two_homes_with(federation, tmp_path, {"Up.mkv": FILM})
    put(bob, tmp_path / "other", {"Up.mkv": BOBS})
    carol = federation.join("carol")
    carol.start()
    federation.connected()
    for address in ("/media/Up.mkv@alice.media.collective", "/media/Up.mkv@bob.media.collective"):
        wait_for(lambda address=address: carol.run("ls", address).code == 0, "the film")
    mount = partial(carol.ok, "mount", tmp_path / "films", "--cache-dir", tmp_path / "cache", "--merged")
    mount("/media@alice.media.collective")
    subprocess.check_output(["head", "-c", "1", tmp_path / "films/Up.mkv"], timeout=10)
    wait_for(lambda: any((tmp_path / "cache").rglob("new/*/*")), "the cache")
    carol.ok("umount", tmp_path / "films")
    mount("/media@alice.media.collective", "--merged", "/media@bob.media.collective")
    return carol


def test_a_warmed_film_plays_rather_than_a_scanned_one(viewer: Home, tmp_path: Path) -> None:
    viewer.ok("warm", "/media/Up.mkv@bob.media.collective")
    assert (tmp_path / "films/Up.mkv").read_bytes() == BOBS


def test_warm_fetches_nested_datastores_wherever_they_show(federation: Federation, tmp_path: Path) -> None:
    """At alice's, bob's /media/kids shows inside her /media, not inside his. At bob's it is counted once.
    `get` copies a folder as it shows, and names what it leaves out."""
    alice, bob = two_homes_with(federation, tmp_path, {"Up.mkv": FILM[:9000]})
    bob.ok("datastore", "create", "/media/kids", "--replicas", "1", "--yes")
    put(bob, tmp_path / "more", {"kids/Ponyo.mkv": BOBS})
    wait_for(lambda: alice.run("ls", "/media/kids/Ponyo.mkv@bob.media.collective").code == 0, "the film")
    for home in (alice, bob):
        notes = home.ok("get", "/media@bob.media.collective", tmp_path / f"{home.name}-copy").err
        assert (tmp_path / f"{home.name}-copy/kids").exists() != ("/media/kids@bob.media.collective" in notes)
        home.ok("mount", tmp_path / f"{home.name}-all", "--cache-dir", tmp_path / "cache", "--merged", "/media")
        warmed = json.loads(home.ok("warm", "/media@bob.media.collective", "--json").out)
        assert (warmed["files"], warmed["size_bytes"]) == (2, 9000 + len(BOBS))
    bob.kill()
    assert subprocess.check_output(["cat", tmp_path / "alice-all/kids/Ponyo.mkv"], timeout=10) == BOBS


def test_a_damaged_film_is_opened_again_from_another_home(viewer: Home, federation: Federation, tmp_path: Path) -> None:
    flip_a_byte(federation.homes["alice"])
    play = partial(subprocess.run, ["cat", tmp_path / "films/Up.mkv"], capture_output=True, timeout=10)
    first = play().stdout
    assert FILM.startswith(first) or first == BOBS  # alice's node may have found the damage already
    assert play().stdout == BOBS


def test_a_film_is_pinned_by_the_path_that_the_hint_names(viewer: Home, federation: Federation, tmp_path: Path) -> None:
    """It then plays while its homes are off, and is unpinned as it is listed."""
    hinted = viewer.run("pin", tmp_path / "films/up.mkv").err.strip().partition(" such as ")[2].split(" and ")
    (bobs,) = (path for path in hinted if subprocess.check_output(viewer.command("get", path, "-")) == BOBS)
    viewer.ok("pin", bobs)
    wait_for(lambda: "all here" in viewer.ok("pin").out, "the copy")
    for name in ("alice", "bob"):
        federation.homes[name].kill()
    assert subprocess.check_output(["cat", tmp_path / "films/Up.mkv"], timeout=10) == BOBS
    assert viewer.ok("unpin", viewer.ok("pin").out.split()[0]).out == "Nothing is pinned.\n"
