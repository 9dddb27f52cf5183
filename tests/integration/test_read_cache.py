"""Real processes: what a mount read of other homes' films plays again, also when they are away."""

import json
import os
import random
import signal
import subprocess
import time
from contextlib import suppress
from pathlib import Path

import pytest
from support.homes import Federation, Home, wait_for
from support.pools import memory_disk

from collective.chunks.cache_space import LEAST_FREE_BYTES
from collective.core.sizes import MIB

pytestmark = [pytest.mark.timeout(300), pytest.mark.long]

SIZE_BYTES = 72 * MIB  # large enough to have edges


@pytest.fixture
def pair(federation: Federation, tmp_path: Path) -> tuple[Home, Home]:
    """alice has a film, which bob may read."""
    alice = federation.found("alice")
    alice.start()
    bob = federation.join("bob")
    bob.start()
    federation.connected()
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    (tmp_path / "film").write_bytes(random.Random(1).randbytes(SIZE_BYTES))
    alice.ok("put", tmp_path / "film", "/media/film")
    alice.ok("datastore", "grant", "/media", "read", "bob@media.collective")
    wait_for(lambda: bob.run("ls", "/media").out == "film\n", "bob to see the film")
    return alice, bob


@pytest.fixture
def place(tmp_path: Path) -> Path:
    made = tmp_path / "library"
    made.mkdir()
    return made


def mount(home: Home, place: Path) -> None:
    home.ok("mount", place, "--read-only", "--cache-dir", home.path / "cache", "--vfs-cache-max-size", "1GiB")


def mount_pid(home: Home) -> int:
    (record,) = (home.path / "mounts").glob("*.json")
    return int(json.loads(record.read_text())["pid"])


def test_what_was_cached_plays_while_the_others_are_away(pair: tuple[Home, Home], place: Path, tmp_path: Path) -> None:
    """The mount is killed during a film, and all other homes are off."""
    alice, bob = pair
    film = (tmp_path / "film").read_bytes()
    mount(bob, place)
    playing = os.open(place / "media" / "film", os.O_RDONLY)
    for offset in range(0, 60 * MIB, MIB):
        assert os.pread(playing, MIB, offset) == film[offset : offset + MIB]
    wait_for(lambda: cached_bytes(bob) > 58 * MIB, "most of it to be on the disk")
    os.kill(mount_pid(bob), signal.SIGKILL)
    with suppress(OSError):  # nobody is there to hear of it
        os.close(playing)
    alice.kill()

    mount(bob, place)
    with (place / "media" / "film").open("rb") as again:
        assert again.read(50 * MIB) == film[: 50 * MIB]


def cached_bytes(home: Home) -> int:
    return sum(path.stat().st_blocks * 512 for path in (home.path / "cache").rglob("*") if path.is_file())


def test_a_right_that_ended_opens_nothing_from_the_cache(pair: tuple[Home, Home], place: Path, tmp_path: Path) -> None:
    """All of it is cached, and the owner is away when the right ends."""
    alice, bob = pair
    film = tmp_path / "film"
    alice.ok("datastore", "revoke", "/media", "bob@media.collective")
    alice.ok("datastore", "grant", "/media", "read", "bob@media.collective", "--until", "20s")
    until = time.monotonic() + 20
    wait_for(lambda: bob.run("ls", "/media").out == "film\n", "bob to see the film again")
    mount(bob, place)
    assert (place / "media" / "film").read_bytes() == film.read_bytes()
    alice.kill()
    assert time.monotonic() < until
    opened = wait_for(lambda: refused_after(place / "media" / "film", until), "the film to be refused")
    assert opened == "refused"


def refused_after(path: Path, until: float) -> str:
    try:
        with path.open("rb") as file:
            file.read(1)
    except PermissionError:
        return "refused" if time.monotonic() >= until - 3 else "refused too early"
    return ""


def test_warm_fetches_what_then_needs_nobody(pair: tuple[Home, Home], place: Path, tmp_path: Path) -> None:
    """Without a mount that has a cache the command says what to do."""
    alice, bob = pair
    film = tmp_path / "film"
    refused = bob.run("warm", "/media")
    assert refused.code == 1
    assert "--cache-dir" in refused.err
    mount(bob, place)
    done = bob.ok("warm", "/media", "--json").json
    assert (done["files"], done["fetched_bytes"], done["failed"]) == (1, SIZE_BYTES, [])
    assert bob.ok("warm", "/media", "--json").json["fetched_bytes"] == 0
    alice.kill()
    assert (place / "media" / "film").read_bytes() == film.read_bytes()


def test_warm_fails_when_the_disk_keeps_only_a_part(pair: tuple[Home, Home], place: Path) -> None:
    _, bob = pair
    (cache := bob.path / "cache").mkdir()
    size = f"size={LEAST_FREE_BYTES + SIZE_BYTES}"
    if subprocess.run(["mount", "-t", "tmpfs", "-o", size, "cache", cache], check=False).returncode:
        if os.environ.get("CI"):
            pytest.fail("CI must be able to mount a tmpfs")
        pytest.skip("this user cannot mount a tmpfs")
    try:
        mount(bob, place)
        refused = bob.run("warm", "/media")
        assert refused.code
        assert "no room for all of /media/film" in refused.err
    finally:
        subprocess.run(["umount", "-l", cache], check=True)


def test_warm_leaves_the_disk_below_an_unmounted_cache_alone(pair: tuple[Home, Home], place: Path) -> None:
    _, bob = pair
    with memory_disk(cache := bob.path / "cache", 2 * LEAST_FREE_BYTES):
        mount(bob, place)
    assert f"not mounted at {cache}" in bob.run("warm", "/media").err
    assert not list(cache.iterdir())


def test_warm_needs_no_page_that_the_catalogue_has(pair: tuple[Home, Home], place: Path, tmp_path: Path) -> None:
    alice, bob = pair
    (tmp_path / "song").write_bytes(os.urandom(MIB))
    alice.ok("put", tmp_path / "song", "/media/song")
    mount(bob, place)
    wait_for(lambda: not bob.run("warm", "/media/song").code, "bob to cache the song")
    for page in (bob.path / "cache").glob("*/pages/*/*"):
        page.write_bytes(bytes(page.stat().st_size))
    bob.ok("warm", "/media/song")


def test_warm_keeps_a_file_of_zeros_and_names_links(pair: tuple[Home, Home], place: Path, tmp_path: Path) -> None:
    alice, bob = pair
    (odd := tmp_path / "odd").mkdir()
    (odd / "zeros").write_bytes(bytes(16 * MIB))
    (odd / "link").symlink_to("../film")
    alice.ok("put", odd, "/media/odd")
    wait_for(lambda: len(bob.run("ls", "/media/odd").out.splitlines()) == 2, "bob to see both")
    mount(bob, place)
    warmed = bob.ok("warm", "/media/odd")
    alice.kill()
    assert subprocess.check_output(["cat", place / "media/odd/zeros"], timeout=10) == bytes(16 * MIB)
    assert "not followed: /media/odd/link" in warmed.err


def test_a_scan_fetches_little_and_the_next_one_nothing(pair: tuple[Home, Home], place: Path, tmp_path: Path) -> None:
    """By ffprobe, which reads three quarters of a MiB of the first film and half of one of the other. The second time
    the mount is a new one, and the films' home is off."""
    alice, bob = pair
    picture = "testsrc2=size=1280x720:rate=24,noise=alls=40:allf=t"
    coded = ("-c:v", "libx264", "-preset", "ultrafast", "-b:v", "6M", "-maxrate", "6M", "-bufsize", "6M")
    clip, films = tmp_path / "clip.mkv", tmp_path / "films"
    films.mkdir()
    run("ffmpeg", "-f", "lavfi", "-i", picture, "-t", "8", *coded, "-pix_fmt", "yuv420p", clip)
    for kind in ("mkv", "mp4"):
        run("ffmpeg", "-stream_loop", "5", "-i", clip, "-c", "copy", films / f"scanned.{kind}")
    alice.ok("put", *films.iterdir(), "/media/")
    wait_for(lambda: bob.run("ls", "/media").out.count("scanned") == 2, "bob to see the films")
    mount(bob, place)
    for film in films.iterdir():
        run("ffprobe", "-show_format", "-show_streams", place / "media" / film.name)
    sizes = [0]

    def is_written() -> bool:
        sizes.append(cached_bytes(bob))
        return sizes[-1] == sizes[-2] > 0

    wait_for(is_written, "the cache to rest")
    assert sizes[-1] < 2.5 * MIB
    bob.ok("umount", place)
    alice.kill()
    mount(bob, place)
    for film in films.iterdir():
        run("ffprobe", "-show_format", "-show_streams", place / "media" / film.name)


def run(program: str, *words: str | Path) -> None:
    subprocess.run([program, "-v", "error", *words], check=True, capture_output=True, timeout=60)


def test_holes_need_no_room_in_the_cache_or_under_a_pin(pair: tuple[Home, Home], place: Path, tmp_path: Path) -> None:
    """Of a disk image that is larger than every disk, with pages of holes alone."""
    alice, bob = pair
    size_bytes, data = 9 << 30, os.urandom(1000)
    (own := tmp_path / "own").mkdir()
    alice.ok("mount", own)
    with (own / "media/image").open("wb") as image:
        image.truncate(size_bytes)
        os.pwrite(image.fileno(), data, size_bytes - 20 * MIB)
    alice.ok("umount", own)
    wait_for(lambda: str(size_bytes) in bob.run("ls", "-l", "/media/image").out, "bob to see the image")
    bob.ok("get", "/media/image", tmp_path / "got")
    mount(bob, place)
    bob.ok("warm", "/media/image")
    alice.kill()
    for path in (place / "media/image", tmp_path / "got"):
        with path.open("rb") as image:
            assert os.pread(image.fileno(), 1002, size_bytes - 20 * MIB - 1) == b"\0" + data + b"\0"
            assert [os.pread(image.fileno(), 2, at) for at in (0, 5 << 30, size_bytes - 2)] == [bytes(2)] * 3
    assert "will fill it" not in bob.ok("pin", "/media/image").out
