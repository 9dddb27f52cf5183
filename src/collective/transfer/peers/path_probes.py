"""Measures the latency of paths that are not in use, by a data connection that is opened there every few minutes.

That in use is measured when it is dialled, and an earlier one when it is tried again (net/paths/choice). Indirect
paths are not probed: that would cost other homes traffic.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from collective.core.address import FederatedAddress
from collective.core.clock import Clock
from collective.core.errors import CollectiveError
from collective.core.full_seconds import sleep_about
from collective.net.paths.table import Paths
from collective.transfer.peers.dialing import Dial
from collective.transfer.peers.nat_traversal import INDIRECT_KINDS

LOOK_SECONDS = 5.0
PROBE_SECONDS = 300.0  # a TLS handshake is some 5 KB


@dataclass
class PathProbes:
    """`members`: those that are connected now."""

    dial: Dial
    paths: Paths
    members: Callable[[], Iterable[str]]
    clock: Clock

    async def run(self) -> None:
        """Ends by cancellation."""
        due: dict[tuple[FederatedAddress, str], float] = {}
        while True:
            await sleep_about(LOOK_SECONDS)
            now = self.clock.monotonic()
            coordinators = [FederatedAddress("coord", member) for member in self.members()]
            due = {(peer, place): due.get((peer, place), now) for peer in coordinators for place in self._unused(peer)}
            for peer, place in [path for path, at in due.items() if at <= now]:
                due[peer, place] = now + PROBE_SECONDS
                with contextlib.suppress(CollectiveError):
                    await (await self.dial(peer, place)).close()

    def _unused(self, peer: FederatedAddress) -> list[str]:
        return [
            view.path.place
            for view in self.paths.to(peer).view()
            if not view.in_use and not view.rests_seconds and view.path.kind not in INDIRECT_KINDS
        ]
