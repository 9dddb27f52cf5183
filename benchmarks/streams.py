"""Ten and twenty films played at once, with a media server looking through its library beside them.

Each player keeps two seconds of film in memory, as players do: it begins when it has them, and then reads a block of
1 MiB for each that was shown. A block is late when it is there only after it should be shown.
"""

import json
import os
import statistics
import threading
import time
from dataclasses import dataclass, field
from pathlib import Path

from contenders import Collective, Contender
from measures import CostMeter
from processes import PeakWatch, drop_caches

from collective.cli.demo.film import make_noise

READERS = (10, 20)
BLOCK_BYTES = 1 << 20
BYTES_PER_SECOND = 10_000_000  # 80 Mbit/s, the most that a UHD disc has
BUFFERED_BLOCKS = 20  # two seconds
FILM_BYTES = 96 * BLOCK_BYTES
LIBRARY_FILES, LIBRARY_BYTES, LOOK_BYTES = 100, 1 << 20, 64 << 10
SCAN_PAUSE_SECONDS = 0.05  # a media server also works on what it read


@dataclass
class Player:
    """Reads one film as a player does: when it asked for each block, how long that took, how many came late."""

    path: Path
    asked: list[float] = field(default_factory=list)
    took: list[float] = field(default_factory=list)
    began: float = 0.0  # to show the film
    late: int = 0
    latest_seconds: float = 0.0

    def play(self) -> None:
        each = BLOCK_BYTES / BYTES_PER_SECOND
        shown_from = 0.0  # when the first block was shown
        descriptor = os.open(self.path, os.O_RDONLY)
        try:
            for number in range(FILM_BYTES // BLOCK_BYTES):
                if number >= BUFFERED_BLOCKS:
                    time.sleep(max(0.0, shown_from + (number - BUFFERED_BLOCKS) * each - time.perf_counter()))
                began = time.perf_counter()
                if len(os.pread(descriptor, BLOCK_BYTES, number * BLOCK_BYTES)) != BLOCK_BYTES:
                    raise SystemExit(f"{self.path} is too short")
                now = time.perf_counter()
                self.asked.append(began)
                self.took.append(now - began)
                if number == BUFFERED_BLOCKS - 1:
                    self.began = shown_from = now
                elif number >= BUFFERED_BLOCKS and (behind := now - shown_from - number * each) > 0:
                    self.late += 1
                    self.latest_seconds = max(self.latest_seconds, behind)
                    shown_from += behind  # the picture stood still for so long
        finally:
            os.close(descriptor)


def make_films(folder: Path) -> None:
    """Twenty films, and a library of many files."""
    (folder / "films").mkdir()
    for number in range(max(READERS)):
        make_noise(folder / "films" / f"{number:02}.bin", FILM_BYTES)
    (folder / "library").mkdir()
    for number in range(LIBRARY_FILES):
        make_noise(folder / "library" / f"{number:03}.bin", LIBRARY_BYTES)


def streams_once(contender: Contender, root: Path) -> dict[str, object]:
    """Ten readers, then twenty."""
    found: dict[str, object] = {}
    for readers in READERS:
        drop_caches()
        found |= {f"{key}_{readers}": value for key, value in _play(contender, root / "streams", readers).items()}
    return found


def _play(contender: Contender, root: Path, readers: int) -> dict[str, float]:
    players = [Player(root / "films" / f"{number:02}.bin") for number in range(readers)]
    threads = [threading.Thread(target=player.play) for player in players]
    ended = threading.Event()
    looked: list[int] = []
    scanner = threading.Thread(target=_scan, args=(root / "library", ended, looked))
    meter, fetched = CostMeter(contender), _fetched_bytes(contender)
    with PeakWatch(lambda: [contender.roots()["client"]]) as watch:
        for thread in (*threads, scanner):
            thread.start()
        for thread in threads:
            thread.join()
        ended.set()
        scanner.join()
    cost = meter.stop()
    took = sorted(seconds for player in players for seconds in player.took)
    all_play = max(player.began for player in players)
    playing = sorted(
        seconds
        for player in players
        for asked, seconds in zip(player.asked, player.took, strict=True)
        if asked > all_play
    )
    played = readers * FILM_BYTES
    row = {
        "late": float(sum(player.late for player in players)),
        "latest_seconds": round(max(player.latest_seconds for player in players), 2),
        "median_ms": round(statistics.median(took) * 1000, 2),
        "p999_ms": round(took[int(len(took) * 0.999)] * 1000, 1),
        "playing_p999_ms": round(playing[int(len(playing) * 0.999)] * 1000, 1),
        "cpu_seconds_per_gb": round(cost.total / (played / 1e9), 2),
        "peak_mb": round(max(watch.peaks.values(), default=0) / 1e6),
    }
    if isinstance(contender, Collective):
        time.sleep(1.5)  # the mount writes down once a second what it has fetched
        row["fetched_per_read"] = round((_fetched_bytes(contender) - fetched) / (played + sum(looked)), 3)
    return row


def _scan(library: Path, ended: threading.Event, looked: list[int]) -> None:
    """Look at the beginning and the end of every file, again and again; `looked` gets the bytes that came anew."""
    seen: set[Path] = set()
    while True:
        for path in sorted(library.iterdir()):
            if ended.wait(SCAN_PAUSE_SECONDS):
                return
            with path.open("rb", buffering=0) as file:
                file.read(LOOK_BYTES)
                os.pread(file.fileno(), LOOK_BYTES, LIBRARY_BYTES - LOOK_BYTES)
            if path not in seen:  # else the kernel has it
                seen.add(path)
                looked.append(2 * LOOK_BYTES)


def _fetched_bytes(contender: Contender) -> int:
    """What the mount has fetched from holders so far."""
    if not isinstance(contender, Collective):
        return 0
    rows = [json.loads(path.read_text()) for path in (contender.bob.path / "mounts").glob("*.json")]
    return sum(sum(row["bytes_by_member"].values()) for row in rows)
