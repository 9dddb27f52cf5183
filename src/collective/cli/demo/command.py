"""`collective demo`: three homes on this machine play a film, and the home that it is read from dies half-way through.

It runs the commands that a person would type, and explains what they do.
"""

import os
import shutil
import signal
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import IO

import click
from rich.console import Console
from rich.markup import escape
from rich.progress import BarColumn, DownloadColumn, Progress, TaskProgressColumn, TextColumn, TransferSpeedColumn

from collective.cli.demo.film import Film, check_free_space, make_film, make_noise, need_ffmpeg, pace_of, take_film
from collective.cli.demo.homes import DemoHome, end_group, start_group, wait_until
from collective.cli.demo.mount import CACHE_SIZE, DemoMount, missing_for_mount, timed_read
from collective.cli.demo.playback import Pacing, Playback, play
from collective.cli.printing import print_json
from collective.core.errors import CollectiveError
from collective.core.file_lookup import is_file
from collective.core.sizes import format_size
from collective.daemon.container import CONTAINER_VARIABLE

FILM_ADDRESS = "/media/movies/film.mkv"
SAMPLE_ADDRESS = "/media/movies/sample.bin"
SAMPLE_BYTES = 256 << 20
NEEDED_BYTES = 2_500_000_000  # film and sample: the originals and two copies of each
SMALL_PLEDGE = "100MB"  # less than either file: carol is never asked to hold a copy
OVERTIME_SECONDS = 60.0  # a film that ends this much late is not playing
PAUSE_LIMIT_KILLED_SECONDS = 1.0  # a killed process resets its connections: the reader knows at once
PAUSE_LIMIT_STOPPED_SECONDS = 5.0  # a stopped one is silent: only time tells
_ENDING = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)

Source = tuple[IO[bytes], float, Callable[[], None]]
"""The film to read, MB/s of the sample that was read from the same place, and what ends a read that hangs."""


@click.command()
@click.option("--film", type=click.Path(path_type=Path), help="Play this video instead of a generated one.")
@click.option("--stop-instead", is_flag=True, help="Freeze alice (SIGSTOP) instead of killing her (SIGKILL).")
@click.option("--stream", is_flag=True, help="Play without a mount, as on machines without FUSE.")
@click.option("--keep", is_flag=True, help="Keep the three homes and their logs afterwards.")
@click.option(
    "--json",
    "as_json",
    is_flag=True,
    help="Print one JSON object as the last line of stdout, everything else on stderr.",
)
def demo(film: Path | None, stop_instead: bool, stream: bool, keep: bool, as_json: bool) -> None:
    """Run three homes on this machine, play a film from one, and kill it half-way. Takes about a minute."""
    console = Console(stderr=as_json, highlight=False, soft_wrap=True)
    began = time.monotonic()
    os.environ.pop(CONTAINER_VARIABLE, None)  # its homes need no volume
    for number in _ENDING:  # all end it as Ctrl-C does, so that everything started is stopped
        signal.signal(number, signal.default_int_handler)
    with ExitStack() as ending:
        story = Story(console, ending, keep)
        try:
            report, failed = story.tell(film, stop_instead, stream)
        finally:
            story.act("Tidying up")
            for number in _ENDING:  # nothing interrupts from here on
                signal.signal(number, signal.SIG_IGN)
    story.figure("Whole demo", f"{time.monotonic() - began:.0f} s")
    for text in failed:
        story.say(text, "red")
    if not failed:
        story.say("All of it is true: the film played to its end, and its bytes are alice's bytes.", "green")
    if as_json:
        print_json(report)
    if failed:
        raise CollectiveError("the demo did not keep what it promises: " + "; ".join(failed))


class Story:
    """The demo. It prints to `console`; `ending` ends the processes that it starts, the last one first."""

    def __init__(self, console: Console, ending: ExitStack, keep: bool) -> None:
        self._console = console
        self._ending = ending
        self._folder = folder = Path(tempfile.mkdtemp(prefix="collective-demo-"))
        ending.callback(self._leave_folder if keep else partial(shutil.rmtree, folder, ignore_errors=True))

    def act(self, title: str) -> None:
        """A new part begins."""
        self._console.print(f"\n[bold]{escape(title)}[/bold]")

    def say(self, text: str, style: str | None = None) -> None:
        self._console.print(f"  {escape(text)}", style=style)

    def figure(self, name: str, value: str) -> None:
        self._console.print(f"  {escape(name)}: [cyan]{escape(value)}[/cyan]")

    def tell(self, film_file: Path | None, stop_instead: bool, stream: bool) -> tuple[dict[str, object], list[str]]:
        """All acts: what `--json` prints, and what fell short."""
        need_ffmpeg(self.say)
        missing = "it was asked to stream" if stream else missing_for_mount()
        self.act("A film")
        film = self._get_film(film_file)
        self.act("Three homes")
        large = f"{(film.size_bytes + SAMPLE_BYTES) * 3}"
        alice, bob, carol = (self._home(*one) for one in (("alice", large), ("bob", large), ("carol", SMALL_PLEDGE)))
        self._found(alice, bob, carol)
        self.act("alice stores it")
        self._store(film, alice, bob, carol)
        self.act("carol watches it")
        if missing:
            self.say(f"Not mounting: {missing}. carol streams through the client instead.")
        source, mb_per_s, stop = self._through_client(carol) if missing else self._through_mount(carol, film)
        self.figure("Cold read of a second file", f"{mb_per_s:.0f} MB/s (unpaced, from another home, read only once)")
        overtime = threading.Timer(film.size_bytes / pace_of(film.size_bytes, film.seconds) + OVERTIME_SECONDS, stop)
        self._ending.callback(overtime.cancel)
        overtime.start()
        with source:
            report, failed = self._watch(source, film, alice, bob, stop_instead)
        return report | {"mb_per_s": round(mb_per_s, 1)}, failed

    def _leave_folder(self) -> None:
        self.say(f"Kept: {self._folder} (homes alice, bob and carol, their logs, the film).")
        self.say(f"Look around, for example: collective --home {self._folder}/alice ls -l /media/movies")

    def _get_film(self, film_file: Path | None) -> Film:
        if film_file is None:
            check_free_space(self._folder, NEEDED_BYTES)
            self.say("Making a film of 25 s that is larger than every cache on the way …")
            film = make_film(self._folder / "film.mkv")
        else:
            size_bytes = film_file.stat().st_size if is_file(film_file) else 0
            check_free_space(self._folder, NEEDED_BYTES + 3 * size_bytes)
            film = take_film(film_file, self._folder)
        pace = pace_of(film.size_bytes, film.seconds)
        size = format_size(film.size_bytes)
        self.figure("Film", f"{size}, plays at {pace / 1e6:.1f} MB/s, SHA-256 {film.sha256[:16]}…")
        return film

    def _home(self, name: str, storage: str) -> DemoHome:
        home = DemoHome(name, self._folder / name, storage, lambda line: self.say(f"$ {line}", "dim"))
        self._ending.callback(home.stop)
        return home

    def _found(self, alice: DemoHome, bob: DemoHome, carol: DemoHome) -> None:
        """alice founds, invites bob and carol; all three run and know each other."""
        self.say("Each home has its own folder, certificate authority, coordinator, storage node and ports.")
        founding = "federation init --domain media.collective --member alice --no-datastores --endpoint"
        alice.run(*founding.split(), alice.endpoint)
        alice.start()
        for home in (bob, carol):
            code = alice.ask("federation", "invite", "create", "--for", home.name)["join"].rpartition(" ")[2]
            home.run("federation", "join", "--invite", code, "--endpoint", home.endpoint)
            home.start()
        for home in (alice, bob, carol):
            wait_until(partial(home.has_peers, 2), f"{home.name} meeting the other two")
        self.say("All three know each other. carol pledges 100 MB: too little to be given a copy, so she only watches.")

    def _store(self, film: Film, alice: DemoHome, bob: DemoHome, carol: DemoHome) -> None:
        """The DataStore, carol's grant, the two files, each durably at two members before we go on."""
        alice.run("datastore", "create", "/media/movies", "--strategy", "media", "--replicas", "2")
        alice.run("datastore", "grant", "/media/movies", "read", carol.identity)
        sample = self._folder / "sample.bin"
        make_noise(sample, SAMPLE_BYTES)
        alice.ask("put", str(sample), SAMPLE_ADDRESS, "--level", "two", timeout_seconds=300)
        put = alice.ask("put", str(film.path), FILM_ADDRESS, "--level", "two", timeout_seconds=3600)
        took = f"two members held it {put['level_seconds']:.1f} s after the start"
        self.figure("Put", f"{put['mb_per_s']:.0f} MB/s; {took}")
        if not any(bob.name in holder for holder in put["holders"]):
            raise CollectiveError(f"bob should hold the second copy, but it is at {', '.join(put['holders'])}")
        self.say(
            "bob holds the second copy. He was granted nothing: he keeps encrypted chunks whose names he cannot read."
        )
        wait_until(lambda: any(store["files"] == 2 for store in carol.status()["datastores"]), "carol seeing the film")
        self.say("carol was granted READ, and sees it.")

    def _through_mount(self, carol: DemoHome, film: Film) -> Source:
        mount = DemoMount(carol, self._folder / "library")
        self._ending.callback(mount.stop)
        mount.start()
        sample = Path(str(mount.directory) + SAMPLE_ADDRESS)
        wait_until(sample.exists, "the sample in the mount")
        count, seconds = timed_read(sample)
        if count != SAMPLE_BYTES:
            raise CollectiveError(f"the mount gave {count} of {SAMPLE_BYTES} bytes of the sample")
        self.say(f"The mount keeps at most {CACHE_SIZE} in memory; the film is {format_size(film.size_bytes)}.")
        return open(str(mount.directory) + FILM_ADDRESS, "rb", buffering=0), count / seconds / 1e6, mount.stop

    def _through_client(self, carol: DemoHome) -> Source:
        """What `get … -` writes."""
        speed = float(carol.ask("get", SAMPLE_ADDRESS, str(self._folder / "sample.got"))["mb_per_s"])
        carol.tell("get", FILM_ADDRESS, "-")
        fetcher = start_group(carol.words("get", FILM_ADDRESS, "-", "--quiet"), stdout=subprocess.PIPE, bufsize=0)
        assert fetcher.stdout is not None
        self._ending.callback(end_group, fetcher)
        return fetcher.stdout, speed, partial(end_group, fetcher)

    def _watch(
        self, source: IO[bytes], film: Film, alice: DemoHome, bob: DemoHome, stop_instead: bool
    ) -> tuple[dict[str, object], list[str]]:
        """Play the film; when half of it is through, end alice's processes.

        What bob served is read right *after* that and again at the end, so what he served before does not count.
        """
        pacing = Pacing(pace_of(film.size_bytes, film.seconds))
        struck: list[tuple[int, Future[int]]] = []  # at which byte, and what bob had served then

        def end_alice() -> int:
            processes = ", ".join(map(str, alice.signal(signal.SIGSTOP if stop_instead else signal.SIGKILL)))
            act = "frozen (SIGSTOP)" if stop_instead else "killed (kill -9)"
            self.say(f"alice's coordinator and node are {act}: processes {processes}. The film plays on.", "red")
            return bob.served_bytes()

        columns = TextColumn("  playing"), BarColumn(), TaskProgressColumn(), DownloadColumn(), TransferSpeedColumn()
        with ThreadPoolExecutor(1) as beside, Progress(*columns, console=self._console, transient=True) as progress:
            bar = progress.add_task("playing", total=film.size_bytes)

            def at(position: int) -> None:
                progress.update(bar, completed=position)
                if not struck and position >= film.size_bytes // 2:
                    struck.append((position, beside.submit(end_alice)))

            playback = play(source, pacing, self._folder / "player.log", at)
        from_bob = sum(bob.served_bytes() - before.result() for _, before in struck)
        is_equal = playback.sha256 == film.sha256
        whole = max(1, playback.bytes)
        late, gone = 100 * pacing.longest_pause_at / whole, sum(100 * position / whole for position, _ in struck)
        where = f"at {late:.0f} % of the film (alice was gone at {gone:.0f} %)"
        self.figure("Decoded", f"{playback.frames} pictures, decoder's exit code {playback.decoder_exit}")
        self.figure("SHA-256", f"{'equal' if is_equal else 'NOT equal'}: {playback.sha256[:16]}…")
        self.figure("From bob after alice was gone", format_size(from_bob))
        self.figure("Longest pause", f"{pacing.longest_pause_seconds:.2f} s, {where}")
        self.figure("First byte", f"{playback.first_byte_seconds * 1000:.0f} ms after opening")
        limit = PAUSE_LIMIT_STOPPED_SECONDS if stop_instead else PAUSE_LIMIT_KILLED_SECONDS
        if pacing.longest_pause_seconds >= limit:
            self.say(f"This machine is busy: on an idle one playback pauses for less than {limit:g} s.")
        report: dict[str, object] = {
            "members": 3,
            "bytes": film.size_bytes,
            "sha256_equal": is_equal,
            "killed": "alice (stopped)" if stop_instead else "alice",
            "bytes_from_second_holder": from_bob,
            "longest_pause_seconds": round(pacing.longest_pause_seconds, 3),
        }
        return report, shortcomings(playback, film)


def shortcomings(playback: Playback, film: Film) -> list[str]:
    """Why the film did not play to its end as it was stored, in plain words; empty when it did."""
    checks = {
        "what the player read is not what alice stored: the hashes differ": playback.sha256 == film.sha256,
        f"the player got {playback.bytes} of {film.size_bytes} bytes": playback.bytes == film.size_bytes,
        f"the decoder ended with exit code {playback.decoder_exit}": playback.decoder_exit == 0,
        "the decoder saw no picture": playback.frames > 0,
    }
    return [text for text, is_true in checks.items() if not is_true]
