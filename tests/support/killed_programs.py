"""Runs programs that use one folder at once, and kills each at a random moment.

    python -m support.killed_programs FOLDER ROUNDS

It forks, which a test's own process cannot do safely beside its threads. Prints each call that ends with EIO.
"""

import os
import select
import signal
import sys
import traceback
from collections.abc import Callable
from pathlib import Path
from random import Random

from support.file_calls import Side, choose, outcome

WRITERS = 4
WRITERS_EVERY = 50  # rounds


def repeating(step: Callable[[Random], object], seed: int) -> int:
    """The pid of a process that repeats the step until it is killed."""
    if pid := os.fork():
        return pid
    dice = Random(seed)
    try:
        while True:
            step(dice)
    finally:
        print(traceback.format_exc(), flush=True)
        os._exit(1)


def kill(pid: int) -> None:
    os.kill(pid, signal.SIGKILL)
    os.waitpid(pid, 0)


def main(folder: Path, rounds: int) -> None:
    side, moments = Side(folder), Random(0)

    def change(dice: Random) -> None:
        words, call = choose(dice)
        if outcome(call, side) == "EIO":
            print(words, flush=True)

    for number in range(rounds):
        if number % WRITERS_EVERY:  # the kernel never caches statvfs, so the kill nearly always meets a request
            pids, seconds = [repeating(lambda _: os.statvfs(folder), 0)], moments.uniform(0.001, 0.004)
        else:
            pids, seconds = [repeating(change, number + one) for one in range(WRITERS)], moments.uniform(0, 0.2)
        select.select([], [], [], seconds)
        for pid in pids:
            kill(pid)


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]))
