"""Looks up the host names of other homes. While DNS is slow or silent, the last answer serves: RFC 8767.

An outdated address costs only a dial, since a peer proves who it is with its certificate.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Mapping
from itertools import chain, zip_longest

from collective.core.bounded_map import BoundedMap
from collective.net.endpoints import EVERYWHERE, numeric_address
from collective.net.listeners import own_address_towards

FRESH_SECONDS = 0.5  # a new answer is waited for, where there is an earlier one
MAX_ADDRESSES = 16  # of one name; its name server may name thousands
MAX_NAMES = 256
ANY_PORT = 1

Answers = Mapping[str, list[str]]


class NoIpv6Route(OSError):
    """A name has only IPv6 addresses, which this machine cannot reach."""


class HostNames:
    """`saved`: the answers that another process got. `save` is called when this one's have changed."""

    def __init__(self) -> None:
        self.saved: Callable[[], Answers] = dict
        self.save: Callable[[Answers], object] = lambda answers: None
        self._answers = BoundedMap[str, list[str]](MAX_NAMES)
        self._lookups: set[asyncio.Task[list[str]]] = set()

    async def addresses(self, host: str) -> list[str]:
        """The numeric addresses of a host, both families in turn. Raises: OSError."""
        if numeric_address(host) is not None:
            return ["127.0.0.1" if host in EVERYWHERE else host]  # the kernel takes `::` for ::1, which may be off
        lookup = asyncio.create_task(self._look_up(host))  # it outlives this call: a late answer serves the next
        self._lookups.add(lookup)
        lookup.add_done_callback(self._ended)
        await asyncio.wait([lookup], timeout=FRESH_SECONDS)
        found: list[str] = []
        if not lookup.done() or is_unanswered(lookup.exception()):
            found = self._answers.get(host) or self.saved().get(host, [])
        found = found or await asyncio.shield(lookup)
        if all(":" in address and own_address_towards(address, ANY_PORT) is None for address in found):
            raise NoIpv6Route
        return found

    async def _look_up(self, host: str) -> list[str]:
        by_family: dict[int, list[str]] = {}
        for family, *_, place in await asyncio.get_running_loop().getaddrinfo(host, None, type=socket.SOCK_STREAM):
            numeric = socket.getnameinfo(place, socket.NI_NUMERICHOST | socket.NI_NUMERICSERV)[0]  # with its zone
            by_family.setdefault(family, []).append(numeric)
        found = [*filter(None, chain(*zip_longest(*by_family.values())))][:MAX_ADDRESSES]
        before, self._answers[host] = self._answers.get(host, []), found
        if set(before) != set(found):
            self.save(dict([*{**self.saved(), **self._answers}.items()][-MAX_NAMES:]))
        return found

    def _ended(self, lookup: asyncio.Task[list[str]]) -> None:
        self._lookups.discard(lookup)
        if not lookup.cancelled():
            lookup.exception()  # its caller may be gone


def is_unanswered(error: BaseException | None) -> bool:
    """Whether a lookup failed without saying that there is no such name: a timeout, or a failure of the server."""
    return isinstance(error, socket.gaierror) and error.errno == socket.EAI_AGAIN


HOST_NAMES = HostNames()
