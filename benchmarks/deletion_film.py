"""The daily round of a home while somebody there watches a film through the mount.

    python benchmarks/deletion_film.py [--files 1000000] [--removed 5000] [--folder DIR]

A real coordinator with its node, on whose disk lie as many chunks, and a mount. A film is read at 25 Mbit/s, two
seconds ahead of what is shown: without a round, during the one that searches, and during the one that deletes, a day
later. Told for each: blocks of 1 MiB that came after they should be shown, the longest wait for one, and what the
home's processes used of a processor.
"""

import argparse
import json
import os
import shutil
import sqlite3
import tempfile
import threading
import time
from contextlib import closing
from pathlib import Path

import checkout  # noqa: F401  # first: it finds everything below
from many_files import SIZE_BYTES, fill, opened
from processes import cpu_seconds, tree
from support.homes import Federation, Home, wait_for

from collective.catalog.retention.conditions import note_round
from collective.catalog.retention.running_time import DAY_SECONDS, note_running
from collective.chunks.chunk_file import write_chunk
from collective.chunks.encryption import derive_chunk_key, encrypt_chunk
from collective.cli.demo.film import make_noise

FILM_BYTES, BLOCK_BYTES = 256 << 20, 1 << 20
BYTES_PER_SECOND = 25_000_000 / 8
AHEAD_SECONDS = 2.0
QUIET, QUIET_SECONDS = "without a round", 60.0
ROUND_SECONDS = 3600.0


def store_chunk(storage: Path, number: int) -> bytes:
    """Put a chunk on the disk of a node that does not run; its id."""
    plain = number.to_bytes(8, "big") * (SIZE_BYTES // 8)
    chunk = encrypt_chunk(derive_chunk_key(bytes(32), plain), plain)
    path = storage / "chunks" / f"{chunk.id[0]:02x}" / f"{chunk.id.hex()}-{len(chunk.encrypted)}"
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT, 0o600)
    write_chunk(descriptor, chunk.encrypted, chunk.hashes)
    os.close(descriptor)
    return chunk.id


def make_home(folder: Path, files: int, removed: int) -> None:
    homes = Federation(folder)
    home = homes.found("alice", storage="100GB")
    try:
        home.start()
        for path in ("/films", "/media"):
            home.ok("datastore", "create", path, "--replicas", "1")
        make_noise(folder / "film", FILM_BYTES)
        home.ok("put", folder / "film", "/films/film")
        home.stop()
    finally:
        homes.close()
    fill(home.path, files, removed, lambda number: store_chunk(home.path / "storage", number))


def play(film: Path, stop: threading.Event, waits: list[float]) -> None:
    """Read a film again and again as a player does; seconds that each block took, and into `late` those too late."""
    descriptor = os.open(film, os.O_RDONLY)
    due, at = time.monotonic() + AHEAD_SECONDS, 0  # when the block is shown
    while not stop.is_set():
        began = time.monotonic()
        assert len(os.pread(descriptor, BLOCK_BYTES, at)) == BLOCK_BYTES
        now = time.monotonic()
        waits.append(now - began if now <= due else -(now - began))  # below zero: too late
        at = (at + BLOCK_BYTES) % FILM_BYTES
        if not at:
            os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
        due = max(due, now) + BLOCK_BYTES / BYTES_PER_SECOND
        time.sleep(max(0.0, due - AHEAD_SECONDS - now))
    os.close(descriptor)


def watch(home: Home, what: str) -> dict[str, object]:
    """Start the home, mount it and play: for a while, or until a round that `trash empty` begins is over."""
    with opened(home.path) as catalog:  # no round is due by itself
        note_running(catalog.writer, DAY_SECONDS)
        note_round(catalog.writer)
        catalog.database.execute("DELETE FROM meta WHERE key = 'postponed_bytes'")  # set at the end of each search
    home.start()
    home.ok("put", home.path.parent / "small", "/media/small")
    home.ok("rm", "/media/small")
    mountpoint = home.path.parent / "library"
    mountpoint.mkdir(exist_ok=True)
    home.ok("mount", mountpoint, "--vfs-cache-max-size", "64MiB")
    assert home.coordinator is not None
    pids = tree([home.coordinator.pid])
    stop, waits = threading.Event(), []
    player = threading.Thread(target=play, args=(mountpoint / "films" / "film", stop, waits))
    cpu, began = cpu_seconds(pids), time.monotonic()
    player.start()
    if what == QUIET:
        stop.wait(QUIET_SECONDS)
    else:
        home.ok("trash", "empty", "/media", "--yes", timeout=ROUND_SECONDS)
        wait_for(lambda: round_is_over(home), "the round", ROUND_SECONDS)
    seconds = time.monotonic() - began
    stop.set()
    player.join()
    told = {
        "played": what,
        "seconds": round(seconds),
        "blocks": len(waits),
        "late": sum(wait < 0 for wait in waits),
        "first_wait_ms": round(abs(waits[0]) * 1000),
        "longest_wait_ms": round(max(map(abs, waits[1:])) * 1000),
        "processor_share": round((cpu_seconds(pids) - cpu) / seconds, 2),
    }
    home.ok("umount", mountpoint)
    home.stop()
    return told


def round_is_over(home: Home) -> bool:
    with closing(sqlite3.connect(f"file:{home.path / 'catalog.db'}?mode=ro", uri=True)) as database:
        meta = dict(database.execute("SELECT key, value FROM meta"))
        query = "SELECT 1 FROM unneeded_chunks WHERE deleted = 0 AND was_listed = 1 AND since <= ?"
        due = database.execute(query, (meta["running_seconds"] - DAY_SECONDS,)).fetchone()
    return "postponed_bytes" in meta and due is None


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--files", type=int, default=1_000_000)
    parser.add_argument("--removed", type=int, default=5000)
    parser.add_argument("--folder", type=Path, default=None)
    arguments = parser.parse_args()
    folder = Path(tempfile.mkdtemp(dir=arguments.folder))
    home = Home(folder / "alice", "alice", storage="100GB")
    try:
        make_home(folder, arguments.files, arguments.removed)
        make_noise(folder / "small", SIZE_BYTES)
        for what in (QUIET, "while a round searches", "while a round deletes, a day later"):
            told = {"files": arguments.files, "removed": arguments.removed, **watch(home, what)}
            print(json.dumps(told), flush=True)
    finally:
        home.close()
        shutil.rmtree(folder, ignore_errors=True)


if __name__ == "__main__":
    main()
