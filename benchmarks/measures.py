"""What is measured of one contender's fresh mount, once; and the source files for it."""

import hashlib
import os
import random
import statistics
import subprocess
import time
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from contenders import Contender
from processes import cpu_seconds, drop_caches, own_cpu_seconds, tree

from collective.cli.demo.film import make_noise
from collective.cli.demo.mount import timed_read

BIG_BYTES = 1 << 30
FIRST_FILES, FIRST_BYTES = 600, 1 << 20
LIST_FOLDERS, LIST_FILES = 100, 100
RELISTINGS, RELISTED_NAMES = 300, 2000
SHARED_FILES = 1500
RANDOM_READS, RANDOM_BYTES = 400, 64 << 10
SMALL_FILES = 100  # in each folder
IDLE_WITHIN_SECONDS = 300
LOOK_SECONDS, QUIET_LOOKS, IDLE_SHARE = 0.5, 6, 0.02  # idle: for three seconds under a fiftieth of a core


@dataclass(frozen=True)
class Cost:
    """CPU seconds by role while something was measured; `reader` is the measuring process."""

    seconds: dict[str, float]

    @property
    def total(self) -> float:
        return sum(self.seconds.values())


class CostMeter:
    """Counts CPU seconds of everything involved between its making and `stop`."""

    def __init__(self, contender: Contender) -> None:
        self._contender = contender
        self._before = self._others() | {"reader": own_cpu_seconds()}  # in this order: without the cost of looking

    def stop(self) -> Cost:
        after = {"reader": own_cpu_seconds()} | self._others()
        return Cost({role: round(after[role] - self._before.get(role, 0.0), 3) for role in after})

    def stop_when_idle(self) -> Cost:
        """As `stop`, with the work that the contender has put off: a mount sends what is in its journal."""
        own, quiet = own_cpu_seconds() - self._before["reader"], 0
        deadline = time.monotonic() + IDLE_WITHIN_SECONDS
        while quiet < QUIET_LOOKS:
            if time.monotonic() > deadline:
                raise SystemExit(f"{self._contender.name} is still busy {IDLE_WITHIN_SECONDS} s after its turn")
            before = sum(self._others().values())
            time.sleep(LOOK_SECONDS)
            quiet = quiet + 1 if sum(self._others().values()) - before < IDLE_SHARE * LOOK_SECONDS else 0
        return Cost(self.stop().seconds | {"reader": round(own, 3)})

    def _others(self) -> dict[str, float]:
        return {role: cpu_seconds(tree([pid])) for role, pid in self._contender.roots().items()}


def make_source(part: str, folder: Path, big_bytes: int) -> None:
    """Make the files of one part below `folder`; contents are random, so nothing compresses or repeats."""
    if part == "big.bin":
        make_noise(folder / part, big_bytes)
    elif part == "first":
        (folder / part).mkdir()
        for number in range(FIRST_FILES):
            make_noise(folder / part / f"{number:03}.bin", FIRST_BYTES)
    elif part == "list":
        for number in range(LIST_FOLDERS):
            inner = folder / part / f"Season {number:03}"
            inner.mkdir(parents=True)
            for episode in range(LIST_FILES):
                (inner / f"Episode {episode:03}.nfo").write_bytes(os.urandom(200))
    else:
        raise ValueError(part)


def read_once(contender: Contender, path: Path) -> dict[str, object]:
    """One cold sequential read in 1 MiB steps, from the open to the end."""
    meter = CostMeter(contender)
    count, seconds = timed_read(path)
    cost = meter.stop()
    return {
        "mb_per_s": round(count / seconds / 1e6, 1),
        "cpu_seconds_per_gb": round(cost.total / (count / 1e9), 2),
        "cpu_by_role": cost.seconds,
    }


def own_film(contender: Contender, root: Path, size_bytes: int) -> Path:
    """A file that the contender has stored itself, in its first turn."""
    film = root / "own.bin"
    if not film.exists():
        meter = CostMeter(contender)
        make_noise(film, size_bytes)
        meter.stop_when_idle()
        drop_caches()
    return film


def random_once(contender: Contender, path: Path, seed: int) -> dict[str, object]:
    """Cold reads of 64 KiB at random places of the large file, one after the other; every contender gets the same."""
    places = random.Random(seed)
    descriptor = os.open(path, os.O_RDONLY)
    try:
        slots = os.fstat(descriptor).st_size // RANDOM_BYTES
        meter = CostMeter(contender)
        took = []
        for _ in range(RANDOM_READS):
            offset = places.randrange(slots) * RANDOM_BYTES
            began = time.perf_counter()
            block = os.pread(descriptor, RANDOM_BYTES, offset)
            took.append(time.perf_counter() - began)
            if len(block) != RANDOM_BYTES:
                raise SystemExit(f"{contender.name} gave {len(block)} bytes at {offset}")
        cost = meter.stop()
    finally:
        os.close(descriptor)
    took.sort()
    return {
        "reads_per_s": round(len(took) / sum(took), 1),
        "median_ms": round(statistics.median(took) * 1000, 3),
        "p99_ms": round(took[int(len(took) * 0.99)] * 1000, 3),
        "cpu_ms_per_read": round(cost.total * 1000 / len(took), 3),
    }


def list_once(contender: Contender, root: Path) -> dict[str, object]:
    """`ls -lR` of 10,000 files, cold, and once more."""
    meter = CostMeter(contender)
    cold, lines = _ls(root / "list")
    cost = meter.stop()
    warm, _ = _ls(root / "list")
    if lines < LIST_FOLDERS * LIST_FILES:
        raise SystemExit(f"{contender.name} listed only {lines} lines")
    return {"cold_seconds": round(cold, 3), "again_seconds": round(warm, 3), "cpu_seconds": round(cost.total, 2)}


def relist_once(contender: Contender, folder: Path) -> dict[str, object]:
    """List the names of one folder again and again, as Samba does for each name that is missing."""
    if not folder.exists():
        meter = CostMeter(contender)
        for number in range(RELISTED_NAMES):
            (folder / f"Film number {number} (1999)").mkdir(parents=True)
        meter.stop_when_idle()
    meter, began = CostMeter(contender), time.perf_counter()
    for _ in range(RELISTINGS):
        if len(os.listdir(folder)) != RELISTED_NAMES:
            raise SystemExit(f"{contender.name} lists other names than were made")
    seconds = time.perf_counter() - began
    return {"seconds": round(seconds, 3), "cpu_seconds": round(meter.stop().total, 3)}


def share_once(contender: Contender, folder: Path) -> dict[str, object]:
    """Create files in one folder, in no order, and list it before each, as Samba does."""
    folder.mkdir()
    meter, began = CostMeter(contender), time.perf_counter()
    for made, number in enumerate(random.Random(1).sample(range(10_000), SHARED_FILES)):
        if len(os.listdir(folder)) != made:
            raise SystemExit(f"{contender.name} lists other names than were made")
        (folder / f"Letter {number:04}.txt").write_bytes(os.urandom(1000))
    seconds = time.perf_counter() - began
    return {"seconds": round(seconds, 3), "cpu_seconds": round(meter.stop_when_idle().total, 3)}


def _ls(folder: Path) -> tuple[float, int]:
    began = time.perf_counter()
    done = subprocess.run(["ls", "-lR", str(folder)], capture_output=True, check=True, env={"LC_ALL": "C"})
    return time.perf_counter() - began, done.stdout.count(b".nfo")


def first_byte_once(contender: Contender, root: Path) -> dict[str, object]:
    """Open files that nobody opened before and read their first 4 KiB: a third of them in the order of their names, as
    programs do that look through a folder, a third in no order, and of the last third also 4 KiB in their middle."""
    third = FIRST_FILES // 3
    ordered, others, seeking = (range(start, start + third) for start in range(0, 3 * third, third))
    meter = CostMeter(contender)
    first, _ = _look_into(root, ordered)
    first_cost = meter.stop()
    alone, _ = _look_into(root, random.Random(1).sample(others, third))
    meter = CostMeter(contender)
    _, middle = _look_into(root, seeking, seek=True)
    both_cost = meter.stop()
    return {
        "first_ms": round(first[0] * 1000, 2),
        "median_ms": round(statistics.median(first) * 1000, 2),
        "max_ms": round(max(first) * 1000, 2),
        "cpu_ms_per_file": round(first_cost.total * 1000 / third, 2),
        "other_order_median_ms": round(statistics.median(alone) * 1000, 2),
        "seek_median_ms": round(statistics.median(middle) * 1000, 2),
        "cpu_ms_per_file_with_seek": round(both_cost.total * 1000 / third, 2),
        "cpu_by_role": first_cost.seconds,
        "cpu_by_role_with_seek": both_cost.seconds,
    }


def _look_into(root: Path, numbers: Iterable[int], *, seek: bool = False) -> tuple[list[float], list[float]]:
    """Seconds for the first bytes of each file, and for those in its middle."""
    first, middle = [], []
    for number in numbers:
        began = time.perf_counter()
        with (root / "first" / f"{number:03}.bin").open("rb", buffering=0) as file:
            file.read(4096)
            first.append(time.perf_counter() - began)
            if seek:
                began = time.perf_counter()
                os.pread(file.fileno(), 4096, FIRST_BYTES // 2)
                middle.append(time.perf_counter() - began)
    return first, middle


def hash_of(path: Path) -> tuple[str, int, float]:
    """SHA-256, bytes and seconds of reading a file once."""
    began = time.monotonic()
    digest = hashlib.sha256()
    count = 0
    with path.open("rb", buffering=0) as file:
        while block := file.read(1 << 20):
            digest.update(block)
            count += len(block)
    return digest.hexdigest(), count, time.monotonic() - began


def small_once(contender: Contender, top: Path, folders: int, size_bytes: int) -> dict[str, object]:
    """Create folders of different small files, list them with their attributes, read them; each from fresh
    kernel caches for the reading (dropped between), the clock waits for the calls alone."""
    content = os.urandom(size_bytes - 6)  # after the names of folder and file: equal contents would be stored once
    meter = CostMeter(contender)
    began = time.perf_counter()
    top.mkdir()
    for folder in range(folders):
        inner = top / f"{folder:03}"
        inner.mkdir()
        for file in range(SMALL_FILES):
            with (inner / f"{file:03}").open("xb", buffering=0) as out:
                out.write(b"%03d%03d%b" % (folder, file, content))
    created = time.perf_counter() - began
    cost = meter.stop_when_idle()
    drop_caches()
    meter = CostMeter(contender)
    began = time.perf_counter()
    found = sum(os.lstat(os.path.join(path, name)).st_size for path, _, names in os.walk(top) for name in names)
    listed = time.perf_counter() - began
    list_cost = meter.stop()
    if found != folders * SMALL_FILES * size_bytes:
        raise SystemExit(f"{contender.name} lists {found} bytes")
    drop_caches()
    meter = CostMeter(contender)
    began = time.perf_counter()
    for path, _, names in os.walk(top):
        for name in names:
            with open(os.path.join(path, name), "rb", buffering=0) as small:
                if small.read(size_bytes + 1) != (path[-3:] + name).encode() + content:
                    raise SystemExit(f"{contender.name} gives other bytes than were written")
    read = time.perf_counter() - began
    read_cost = meter.stop()
    return {
        "create_seconds": round(created, 3),
        "list_seconds": round(listed, 3),
        "read_seconds": round(read, 3),
        "create_cpu_seconds": round(cost.total, 2),
        "list_cpu_seconds": round(list_cost.total, 2),
        "read_cpu_seconds": round(read_cost.total, 2),
        "cpu_by_role": cost.seconds,
    }


def write_once(contender: Contender, root: Path, number: int, size_bytes: int) -> dict[str, object]:
    """Write one file of `size_bytes` in 1 MiB steps and fsync it: from the open until fsync returned."""
    block = bytearray(os.urandom(1 << 20))
    meter = CostMeter(contender)
    began = time.perf_counter()
    with (root / f"big-{number}").open("xb", buffering=0) as out:
        for step in range(size_bytes // len(block)):
            block[:8] = step.to_bytes(8, "big")  # in place: a new block would cost the driver as much as the write
            out.write(block)
        written = time.perf_counter() - began
        os.fsync(out.fileno())
        took = time.perf_counter() - began
    cost = meter.stop_when_idle()
    return {
        "mb_per_s": round(size_bytes / took / 1e6, 1),
        "before_fsync_mb_per_s": round(size_bytes / written / 1e6, 1),
        "cpu_seconds_per_gb": round(cost.total / (size_bytes / 1e9), 2),
        "cpu_by_role": cost.seconds,
    }
