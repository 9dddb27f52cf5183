"""Finds a member that answers at none of its known addresses.

    the directory (transfer/peers/directory)  --no answer-->  mDNS, the local network  --no answer-->  DNS

Every device on the network may answer, so an answer is only a hint: as everywhere, nothing is sent before the other
side has shown the certificate of the member that is meant. A false answer costs one dial.

A member that cannot be found is searched for again after a pause that doubles, and at once when it has connected.
"""

from collections import defaultdict
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence

from collective.core.backoff import Backoff
from collective.core.clock import Clock
from collective.wire import feed_pb2

LookUp = Callable[[str], Awaitable[Sequence[str]]]  # member domain -> HOST:PORT of gRPC ports, the best first
FIRST_PAUSE_SECONDS = 5.0  # the dead are dialled as often
LAST_PAUSE_SECONDS = 60.0
HINTS_PER_SOURCE = 8  # each costs a dial


class Discovery:
    """`sources` in the order in which they are asked, each with the type of its endpoints (lan, direct)."""

    def __init__(self, sources: Sequence[tuple[str, LookUp]], clock: Clock) -> None:
        self._sources = sources
        self._clock = clock
        self._pauses = defaultdict[str, Backoff](lambda: Backoff(FIRST_PAUSE_SECONDS, LAST_PAUSE_SECONDS))  # by member

    async def search(self, domain: str, *, only_lan: bool = False) -> AsyncGenerator[list[feed_pb2.Endpoint]]:
        """Yield addresses to dial, one source at a time; the next source is asked only when the caller continues.
        Yields nothing during the backoff after the last search."""
        now = self._clock.monotonic()
        if now < self._pauses[domain].until:
            return
        self._pauses[domain].begin(now)
        for kind, look_up in self._sources:
            if (kind == "lan" or not only_lan) and (places := (await look_up(domain))[:HINTS_PER_SOURCE]):
                yield [feed_pb2.Endpoint(type=kind, grpc=place) for place in places]

    def heard(self, domain: str) -> None:
        """End the backoff: the member was in contact, so a new search may find it."""
        self._pauses.pop(domain, None)
