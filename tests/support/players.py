"""People who use a library: a player that shows a film, and a reader that looks whether files can be opened."""

import os
import random
import threading
import time
from collections.abc import Mapping
from itertools import cycle
from pathlib import Path
from typing import NamedTuple

BLOCK_BYTES = 1 << 20
BUFFERED_SECONDS = 2.0  # of film in memory, as players have them
LOOK_SECONDS = 1.0
NOTE_BYTES = 60_000


class Read(NamedTuple):
    """One read: when it began (monotonic), how long it took, and what went wrong."""

    began: float
    seconds: float
    error: str = ""


def read_anew(path: Path) -> bytes:
    """From the mount, whatever the kernel remembers of an earlier read."""
    with path.open("rb", buffering=0) as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        return file.read()


class Player(threading.Thread):
    """Reads a film at its pace, two seconds ahead of the picture, and goes on after errors as a viewer would.

    `stood_still_seconds`: for how long in all there was no picture; `longest_pause_seconds` of one read.
    """

    def __init__(self, path: Path, bytes_per_second: float) -> None:
        super().__init__(daemon=True)
        self.path, self.pace = path, bytes_per_second
        self.reads: list[Read] = []
        self.blocks = self.late = 0
        self.start_seconds = self.stood_still_seconds = 0.0
        self.start()

    @property
    def failed(self) -> int:
        return sum(bool(read.error) for read in self.reads)

    @property
    def error(self) -> str:
        return next((read.error for read in reversed(self.reads) if read.error), "")

    @property
    def longest_pause_seconds(self) -> float:
        return max((read.seconds for read in self.reads if not read.error), default=0.0)

    def run(self) -> None:
        opened = time.monotonic()
        ahead = int(BUFFERED_SECONDS * self.pace / BLOCK_BYTES) + 1
        shown_from, position = 0.0, 0  # when the first block was shown
        while True:
            if shown_from:
                time.sleep(max(0.0, shown_from + (position / BLOCK_BYTES - ahead) * self._each - time.monotonic()))
            asked = time.monotonic()
            try:
                with self.path.open("rb", buffering=0) as film:
                    data = os.pread(film.fileno(), BLOCK_BYTES, position)
                    # what was shown, so that the next viewer's film comes from the homes too
                    os.posix_fadvise(film.fileno(), 0, position, os.POSIX_FADV_DONTNEED)
            except OSError as error:
                self.reads.append(Read(asked, time.monotonic() - asked, str(error)))
                time.sleep(0.2)
                continue
            if not data:
                return
            now = time.monotonic()
            self.reads.append(Read(asked, now - asked))
            number = position // BLOCK_BYTES
            position += len(data)
            self.blocks += 1
            if not shown_from:
                if number + 1 >= ahead:
                    shown_from = now
                    self.start_seconds = now - opened
            elif (behind := now - shown_from - number * self._each) > 0:
                self.late += 1
                self.stood_still_seconds += behind
                shown_from += behind

    @property
    def _each(self) -> float:
        return BLOCK_BYTES / self.pace


def make_notes(folder: Path, seconds: float) -> dict[Path, bytes]:
    """Files for a `Reader` who reads for so long, by their paths in `folder`. Each lies in a folder of its own, so that
    no mount prefetches it."""
    notes = {Path(str(number), "note"): os.urandom(NOTE_BYTES) for number in range(int(seconds / LOOK_SECONDS) + 1)}
    for path, content in notes.items():
        (folder / path).parent.mkdir(parents=True)
        (folder / path).write_bytes(content)
    return notes


def are_shown(folder: Path, notes: Mapping[Path, bytes]) -> bool:
    """Whether a mount has the names of all notes."""
    return all((folder / path).exists() for path in notes)


class Reader(threading.Thread):
    """Opens another file every second until it is told to stop, so that no cache has it, and notes what could not be
    read."""

    def __init__(self, folder: Path, notes: Mapping[Path, bytes], seed: int = 0) -> None:
        super().__init__(daemon=True)
        files = [(folder / path, content) for path, content in notes.items()]
        self._files = cycle(random.Random(seed).sample(files, len(files)))
        self._over = threading.Event()
        self.looks: list[Read] = []
        self.start()

    @property
    def failures(self) -> list[str]:
        return [look.error for look in self.looks if look.error]

    def run(self) -> None:
        while not self._over.wait(LOOK_SECONDS):
            path, content = next(self._files)
            began, error = time.monotonic(), ""
            try:
                if read_anew(path) != content:
                    error = f"{path}: other bytes"
            except OSError as refusal:
                error = str(refusal)
            self.looks.append(Read(began, time.monotonic() - began, error))

    def stop(self) -> None:
        self._over.set()
        self.join()
