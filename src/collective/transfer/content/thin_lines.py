"""Recognises a thin line to a near holder, such as a neighbour's uplink or weak Wi-Fi.

Late answers do not show it. They may come from a slow disk or a busy processor, which smaller reads would slow down
further. But those answers arrive in bursts, whereas on a thin line one is always arriving, a little at a time.
"""

import asyncio
from collections.abc import Callable

from collective.transfer.peers.connection_pool import ConnectionPool

SAMPLE_SECONDS = 0.02
THIN_BYTES = 200_000  # in a sample: 80 Mbit/s, less than any wired LAN
THIN_SAMPLES = 6  # so many more than others decide it, before a read is hedged
MOST_SAMPLES = 100  # of a read that hangs


class ThinLineWatch:
    """A context manager around one read, which samples what arrives from `sender` meanwhile."""

    def __init__(self, connections: ConnectionPool, sender: str, on_thin: Callable[[], None]) -> None:
        self._connections, self._sender, self._on_thin = connections, sender, on_thin
        self._call_later = asyncio.get_running_loop().call_later

    def __enter__(self) -> None:
        self._timer = self._call_later(SAMPLE_SECONDS, self._sample, None, 0, MOST_SAMPLES)

    def __exit__(self, *_: object) -> None:
        self._timer.cancel()

    def _sample(self, before_bytes: int | None, score: int, left: int) -> None:
        received_bytes = self._connections.received_bytes(self._sender)
        new_bytes = 0 if before_bytes is None else received_bytes - before_bytes
        is_thin = 0 < new_bytes < THIN_BYTES and self._connections.is_transferring(self._sender)
        score = score + 1 if is_thin else max(0, score - 1)
        if score == THIN_SAMPLES:
            self._on_thin()
        elif left and new_bytes < 2 * THIN_BYTES:  # a little more may be due to a late timer
            self._timer = self._call_later(SAMPLE_SECONDS, self._sample, received_bytes, score, left - 1)
