"""Plays a film: reads it at the pace of watching it, hashes what came and has ffmpeg decode just that.

The decoder is fed by a thread through a queue, so that only the source can make the pace falter, never the decoder.
"""

import contextlib
import hashlib
import queue
import re
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import IO

BLOCK_BYTES = 1 << 20
QUEUE_BLOCKS = 256  # the decoder may be this many MiB behind before it holds the reader up
DECODER = ["ffmpeg", "-v", "error", "-nostats", "-progress", "pipe:1", "-i", "pipe:0"]
TO_NOTHING = ["-map", "0:v:0", "-f", "null", "-"]  # the pictures are decoded and counted


@dataclass
class Pacing:
    """When each byte is due, and how late the latest one was.

    The clock starts when the first block is there. A late block does not move the ones after it: the reader hurries
    until it is in step again, so one hold-up spread over several reads counts as the one pause it is to a watcher.
    """

    bytes_per_second: float
    started: float | None = None
    longest_pause_seconds: float = 0.0
    longest_pause_at: int = 0

    def wait_seconds(self, offset: int, now: float) -> float:
        """How long until the byte at `offset` is due; 0 when it is, or nothing has started."""
        if self.started is None:
            return 0.0
        return max(0.0, self.started + offset / self.bytes_per_second - now)

    def arrived(self, offset: int, now: float) -> None:
        """The block that begins at `offset` is there."""
        if self.started is None:
            self.started = now - offset / self.bytes_per_second
        late = now - (self.started + offset / self.bytes_per_second)
        if late > self.longest_pause_seconds:
            self.longest_pause_seconds = late
            self.longest_pause_at = offset


@dataclass(frozen=True)
class Playback:
    """What came of it; `frames` were decoded."""

    bytes: int
    sha256: str
    first_byte_seconds: float
    frames: int
    decoder_exit: int


def play(source: IO[bytes], pacing: Pacing, log: Path, at: Callable[[int], None]) -> Playback:
    """Read `source` (unbuffered) to its end at the pace; `at` gets each position, `log` the decoder's complaints."""
    opened = time.monotonic()
    digest = hashlib.sha256()
    offset, first_byte_seconds = 0, 0.0
    blocks: queue.Queue[bytes] = queue.Queue(QUEUE_BLOCKS)
    with log.open("ab") as complaints, tempfile.TemporaryFile() as counts:
        decoder = subprocess.Popen([*DECODER, *TO_NOTHING], stdin=subprocess.PIPE, stdout=counts, stderr=complaints)
        assert decoder.stdin is not None
        feeder = threading.Thread(target=_feed, args=(blocks, decoder.stdin), daemon=True)
        feeder.start()
        try:
            while block := source.read(BLOCK_BYTES):
                now = time.monotonic()
                first_byte_seconds = first_byte_seconds or now - opened
                pacing.arrived(offset, now)
                digest.update(block)
                blocks.put(block)
                offset += len(block)
                at(offset)
                time.sleep(pacing.wait_seconds(offset, time.monotonic()))
        except BaseException:
            decoder.kill()
            raise
        finally:
            blocks.put(b"")
            feeder.join()
            decoder_exit = decoder.wait()
        counts.seek(0)
        frames = [int(count) for count in re.findall(rb"frame=\s*(\d+)", counts.read())]
    return Playback(offset, digest.hexdigest(), first_byte_seconds, max(frames, default=0), decoder_exit)


def _feed(blocks: queue.Queue[bytes], sink: IO[bytes]) -> None:
    """Up to an empty block. When the decoder has ended its exit code tells, and the reader goes on hashing."""
    coming = iter(blocks.get, b"")
    with contextlib.suppress(BrokenPipeError), sink:
        sink.writelines(coming)
    for _ in coming:  # a full queue would stop the reader
        pass
