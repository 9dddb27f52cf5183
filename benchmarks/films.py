"""Films of a distant home: how long a player waits for them, and what a media server's scan fetches.

    python benchmarks/films.py [--delay MS] [--rate MBIT] [--rounds 3] [--scanned 40] [--nodes 1]

alice has films as ffmpeg makes them, Matroska and MP4, with their indexes at the end. bob mounts her library with a
disk cache, over a line of 140 ms and 40 Mbit/s unless told otherwise. mpv says when it shows the first picture of a
film that nobody opened there before, the first one after a jump, and that of a film that ffprobe looked at before.
Then ffprobe looks at many films, twice; strace counts what it reads. Needs root, ffmpeg, mpv, strace and nftables.
"""

import argparse
import contextlib
import json
import re
import shutil
import socket
import statistics
import subprocess
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import checkout  # noqa: F401  # first: it finds everything below
from support.homes import Federation, Home, wait_for
from support.networks import Line, Network

CLIP_SECONDS, CLIP_MBIT = 20, 6
FILM_CLIPS, SHORT_CLIPS = 60, 6  # of a film that is played, and of one that is scanned
JUMPS = (60.0, 30.0, 80.0)  # percent of the film
READ_CALLS = re.compile(r"(?:read|pread64)\(\d+<([^>]*)>.* = (\d+)$")
ANSWER_SECONDS = 60.0


def make_films(folder: Path, scanned: int) -> None:
    """Two to play, and others to scan."""
    folder.mkdir()
    clip = folder.parent / "clip.mkv"
    picture = "testsrc2=size=1280x720:rate=24,noise=alls=40:allf=t"
    rate = f"-b:v {CLIP_MBIT}M -maxrate {CLIP_MBIT}M -bufsize {CLIP_MBIT}M"
    codecs = f"-c:v libx264 -preset ultrafast -g 96 {rate} -pix_fmt yuv420p -c:a aac"
    run_ffmpeg(*f"-f lavfi -i {picture} -f lavfi -i sine=frequency=440 -t {CLIP_SECONDS} {codecs}".split(), clip)
    for name, clips in (("film", FILM_CLIPS), ("short", SHORT_CLIPS)):
        for kind in ("mkv", "mp4"):
            made = folder.parent / f"{name}.{kind}"
            run_ffmpeg("-stream_loop", clips - 1, "-i", clip, "-c", "copy", made)
    for kind in ("mkv", "mp4"):
        (folder.parent / f"film.{kind}").rename(folder / f"film.{kind}")
        for number in range(scanned // 2):
            copy = folder / "scanned" / f"{kind} {number:03}" / f"{kind} {number:03}.{kind}"
            copy.parent.mkdir(parents=True)
            run_ffmpeg("-i", folder.parent / f"short.{kind}", "-c", "copy", "-metadata", f"title={number}", copy)


def run_ffmpeg(*words: object) -> None:
    subprocess.run(["ffmpeg", "-v", "error", "-y", *map(str, words)], check=True)


@contextlib.contextmanager
def two_homes(folder: Path, line: Line, scanned: int, nodes: int) -> Iterator[Home]:
    """bob's home, which sees alice's films."""
    with contextlib.ExitStack() as stack:
        network = Network()
        stack.callback(network.close)
        there, here = network.host("alice"), network.host("bob")
        homes = Federation(folder)
        stack.callback(homes.close)
        alice = homes.found("alice", address="0.0.0.0", hidden=True, prefix=there.prefix, storage="20GB")
        bob = homes.join("bob", address="0.0.0.0", hidden=True, prefix=here.prefix)
        alice.start()
        bob.start()
        homes.connected()
        for _ in range(1, nodes):
            alice.add_node()
        make_films(folder / "films", scanned)
        alice.ok("datastore", "create", "/media", "--replicas", "1")
        alice.ok("datastore", "grant", "/media", "read", "bob@media.collective")
        alice.ok("put", *(folder / "films").iterdir(), "/media/", timeout=600)
        wait_for(lambda: bob.run("ls", "/media").out.count("\n") == 3, "bob seeing what alice stored")
        network.line(line)
        yield bob


@contextlib.contextmanager
def mounted(bob: Home, folder: Path, *, keeps_cache: bool = False) -> Iterator[Path]:
    """A new mount whose connections stand; its disk cache is empty, or as the last one left it."""
    if not keeps_cache:
        shutil.rmtree(folder / "cache", ignore_errors=True)
    place = folder / "library"
    place.mkdir(exist_ok=True)
    bob.ok("mount", place, "--read-only", "--cache-dir", folder / "cache", "--vfs-cache-max-size", "4GiB")
    try:
        time.sleep(3)  # its connections stand by then
        yield place / "media"
    finally:
        bob.ok("umount", place)


@dataclass
class Player:
    """mpv, which shows its pictures to nobody."""

    answers: Iterator[dict[str, object]]
    connection: socket.socket

    @classmethod
    @contextlib.contextmanager
    def started(cls, folder: Path) -> Iterator[Player]:
        path = folder / "mpv"
        words = [
            "mpv",
            "--no-config",
            "--idle",
            "--vo=null",
            "--ao=null",
            "--really-quiet",
            f"--input-ipc-server={path}",
        ]
        process = subprocess.Popen(words, stdin=subprocess.DEVNULL)
        try:
            wait_for(path.exists, "mpv")
            with socket.socket(socket.AF_UNIX) as connection:
                connection.connect(str(path))
                connection.settimeout(ANSWER_SECONDS)
                yield cls(map(json.loads, connection.makefile()), connection)
        finally:
            process.terminate()
            process.wait()
            path.unlink(missing_ok=True)

    def until_picture(self, *command: object) -> float:
        """Seconds from the command to the next picture."""
        began = time.perf_counter()
        self.connection.sendall(json.dumps({"command": command}).encode() + b"\n")
        next(answer for answer in self.answers if answer.get("event") == "playback-restart")
        return time.perf_counter() - began


def probe(film: Path, *under: str | Path) -> None:
    """Look at a film as media servers do; `under`: words before the command."""
    words = [*under, "ffprobe", "-v", "error", "-show_format", "-show_streams", film]
    subprocess.run(words, check=True, capture_output=True)


def wait_of_player(bob: Home, folder: Path, rounds: int) -> None:
    """Print the medians."""
    found: defaultdict[str, list[float]] = defaultdict(list)
    for _ in range(rounds):
        for kind in ("mkv", "mp4"):
            with mounted(bob, folder) as media, Player.started(folder) as player:
                found[f"{kind}: first picture"].append(player.until_picture("loadfile", str(media / f"film.{kind}")))
                for percent in JUMPS:
                    time.sleep(2)
                    found[f"{kind}: after a jump"].append(player.until_picture("seek", percent, "absolute-percent"))
            with mounted(bob, folder) as media:
                probe(media / f"film.{kind}")
            with mounted(bob, folder, keeps_cache=True) as media, Player.started(folder) as player:
                found[f"{kind}: first picture after a scan"].append(
                    player.until_picture("loadfile", str(media / f"film.{kind}"))
                )
    for name, seconds in sorted(found.items()):
        print(f"{name}: {statistics.median(seconds):.2f} s ({min(seconds):.2f} to {max(seconds):.2f})", flush=True)


def scans(bob: Home, folder: Path) -> None:
    """Print what each kind of film costs, and a second scan, through a new mount."""
    for turn in ("first", "second"):
        with mounted(bob, folder, keeps_cache=turn == "second") as media:
            for kind in ("mkv", "mp4"):
                films = sorted((media / "scanned").glob(f"{kind}*/*"))
                before, began = fetched_bytes(bob), time.perf_counter()
                read = sum(read_by_probe(film, folder / "calls") for film in films)
                seconds = time.perf_counter() - began
                time.sleep(1.5)  # the mount writes down once a second what it has fetched
                fetched = fetched_bytes(bob) - before
                print(
                    f"{kind}, {turn} scan of {len(films)}: read {read / len(films) / 1000:.0f} KB each, fetched"
                    f" {fetched / len(films) / 1000:.0f} KB ({fetched / read:.2f} times), {seconds / len(films):.2f} s",
                    flush=True,
                )


def read_by_probe(film: Path, calls: Path) -> int:
    """Bytes that ffprobe reads of a film."""
    probe(film, "strace", "-f", "-y", "-e", "trace=read,pread64", "-o", calls)
    found = (READ_CALLS.search(line) for line in calls.read_text(errors="replace").splitlines())
    return sum(int(match[2]) for match in found if match is not None and match[1] == str(film))


def fetched_bytes(bob: Home) -> int:
    """What the mount has fetched from alice so far."""
    records = [json.loads(path.read_text()) for path in (bob.path / "mounts").glob("*.json")]
    return sum(sum(record["bytes_by_member"].values()) for record in records)


def main() -> None:
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("--delay", type=float, default=140.0, metavar="MS", help="there and back")
    options.add_argument("--rate", type=float, default=40.0, metavar="MBIT", help="each way")
    options.add_argument("--rounds", type=int, default=3)
    options.add_argument("--scanned", type=int, default=40, metavar="FILMS")
    options.add_argument("--nodes", type=int, default=1, help="alice's storage nodes, one for each disk")
    asked = options.parse_args()
    folder = Path(tempfile.mkdtemp(prefix="films-"))
    folder.chmod(0o755)
    try:
        with two_homes(folder, Line(rtt_ms=asked.delay, mbit=asked.rate), asked.scanned, asked.nodes) as bob:
            wait_of_player(bob, folder, asked.rounds)
            scans(bob, folder)
    finally:
        shutil.rmtree(folder, ignore_errors=True)


if __name__ == "__main__":
    main()
