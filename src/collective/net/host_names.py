"""Looks up the host names of other homes. While DNS is slow or silent, the last answer serves: RFC 8767.

An outdated address costs only a dial, since a peer proves who it is with its certificate.
"""

import asyncio
import socket
from collections.abc import Callable, Mapping
from functools import partial
from itertools import chain, zip_longest

from collective.core.bounded_map import BoundedMap
from collective.net.endpoints import EVERYWHERE, numeric_address
from collective.net.listeners import own_address_towards

FRESH_SECONDS = 0.5  # a new answer is waited for, where there is an earlier one
MAX_ADDRESSES = 16  # of one name; its name server may name thousands
MAX_NAMES = 256
ANY_PORT = 1
UNKNOWN_NAME = "DNS does not know that name"
BLOCKED_NAME = "DNS answers 0.0.0.0, as a filter such as Pi-hole does for a name that it blocks"

Answers = Mapping[str, list[str]]
_Key = tuple[asyncio.AbstractEventLoop, str]


class NoIpv6Route(OSError):
    """A name has only IPv6 addresses, which this machine cannot reach."""


class BlockedName(OSError):
    """A name has only unspecified addresses, which would lead to this machine."""


class HostNames:
    """`saved`: the answers that another process got. `save` is called when this one's have changed."""

    def __init__(self) -> None:
        self.saved: Callable[[], Answers] = dict
        self.save: Callable[[Answers], object] = lambda answers: None
        self._answers = BoundedMap[str, list[str]](MAX_NAMES)
        self._lookups: dict[_Key, tuple[asyncio.Task[list[str]], float]] = {}  # under way, and when each is late

    async def addresses(self, host: str) -> list[str]:
        """The numeric addresses of a host, both families in turn. Raises: OSError."""
        if numeric_address(host) is not None:
            return ["127.0.0.1" if host in EVERYWHERE else host]  # the kernel takes `::` for ::1, which may be off
        loop = asyncio.get_running_loop()
        if (key := (loop, host)) not in self._lookups:
            started = asyncio.create_task(self._look_up(host))  # a late answer serves the next call
            started.add_done_callback(partial(self._ended, key))
            self._lookups[key] = started, loop.time() + FRESH_SECONDS
        lookup, late_at = self._lookups[key]
        await asyncio.wait([lookup], timeout=max(0.0, late_at - loop.time()))
        found: list[str] = []
        if not lookup.done() or is_unanswered(lookup.exception()):
            found = self._answers.get(host) or self.saved().get(host, [])
        found = found or await result_of(lookup)
        if all(":" in address and own_address_towards(address, ANY_PORT) is None for address in found):
            raise NoIpv6Route
        return found

    def under_way(self, host: str) -> asyncio.Task[list[str]] | None:
        """The lookup that `addresses` did not wait for. Others share it, so it must not be cancelled."""
        return self._lookups.get((asyncio.get_running_loop(), host), (None,))[0]

    async def _look_up(self, host: str) -> list[str]:
        by_family: dict[int, list[str]] = {}
        for family, *_, place in await asyncio.get_running_loop().getaddrinfo(host, None, type=socket.SOCK_STREAM):
            numeric = socket.getnameinfo(place, socket.NI_NUMERICHOST | socket.NI_NUMERICSERV)[0]  # with its zone
            if numeric not in ("0.0.0.0", "::"):
                by_family.setdefault(family, []).append(numeric)
        if not by_family:
            raise BlockedName
        found = [*filter(None, chain(*zip_longest(*by_family.values())))][:MAX_ADDRESSES]
        before, self._answers[host] = self._answers.get(host, []), found
        if set(before) != set(found):
            self.save(dict([*{**self.saved(), **self._answers}.items()][-MAX_NAMES:]))
        return found

    def _ended(self, key: _Key, lookup: asyncio.Task[list[str]]) -> None:
        del self._lookups[key]
        if not lookup.cancelled():
            lookup.exception()  # its caller may be gone


async def result_of(lookup: asyncio.Task[list[str]]) -> list[str]:
    """Await a lookup without cancelling it. `asyncio.shield` would log its later failure."""
    await asyncio.wait([lookup])
    return lookup.result()


def is_unanswered(error: BaseException | None) -> bool:
    """Whether a lookup failed without saying that there is no such name: a timeout, or a failure of the server."""
    return isinstance(error, socket.gaierror) and error.errno == socket.EAI_AGAIN


HOST_NAMES = HostNames()
