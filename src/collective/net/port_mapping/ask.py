"""Asking the router for a port by PCP, or by NAT-PMP where it knows only that."""

import asyncio
import contextlib
import socket
from collections.abc import Callable, Mapping
from dataclasses import replace

from collective.core.errors import CollectiveError, Corrupt, Refused, Unreachable
from collective.net.port_mapping.gateways import Gateway
from collective.net.port_mapping.packets import (
    NATPMP_ADDRESS_REQUEST,
    NEEDED_PORTS,
    SERVER_PORT,
    OpenedPort,
    UnsupportedVersion,
    natpmp_address,
    natpmp_opened,
    natpmp_request,
    pcp_opened,
    pcp_request,
)

WAITS_SECONDS = (0.25, 0.5, 1.0)  # for the answer to each repetition. Source: RFC 6886
MAX_ANSWERS = 64  # looked at for one question; they may come from any device that can forge the router's address
MAX_ANSWER_BYTES = 2048  # more than a packet on the local network has


async def open_ports(
    gateway: Gateway, wanted: Mapping[int, int], lifetime_seconds: int, nonce: bytes
) -> list[OpenedPort]:
    """`open_port` for each internal and external port. Raises: as that, if one of the `NEEDED_PORTS` fails."""
    opened: list[OpenedPort] = []
    for internal, external in wanted.items():
        try:
            opened.append(await open_port(gateway, internal, external, lifetime_seconds, nonce))
        except CollectiveError:
            if len(opened) < NEEDED_PORTS:
                raise
    return opened


async def open_port(
    gateway: Gateway, internal_port: int, external_port: int, lifetime_seconds: int, nonce: bytes
) -> OpenedPort:
    """Map an external port of the router to ours; a lifetime of 0 deletes the mapping.

    Raises: Unreachable (no answer), Refused, UnsupportedVersion, Corrupt.
    """
    asked = pcp_request(gateway.own_address, internal_port, external_port, lifetime_seconds, nonce)
    try:
        return await _ask(gateway, asked, lambda answer: pcp_opened(answer, internal_port, nonce))
    except UnsupportedVersion, Unreachable:  # some routers of NAT-PMP ignore other versions
        if ":" in gateway.own_address:
            raise
    asked = natpmp_request(internal_port, external_port, lifetime_seconds)
    opened = await _ask(gateway, asked, lambda answer: natpmp_opened(answer, internal_port))
    try:
        address = await _ask(gateway, NATPMP_ADDRESS_REQUEST, natpmp_address)
    except Refused, Unreachable, Corrupt:
        address = ""  # the port is open all the same
    return replace(opened, external_address=address)


async def _ask[Answer](gateway: Gateway, question: bytes, parse: Callable[[bytes], Answer | None]) -> Answer:
    """Send until the answer comes. The socket takes packets from the router alone.

    They leave from the address that the question names: a router refuses others. Source: RFC 6887, 8.2
    """
    loop = asyncio.get_running_loop()
    silent = Unreachable(f"the router {gateway.address} does not answer to PCP or NAT-PMP")
    wrong: CollectiveError | None = None
    try:
        family, _, _, _, router = socket.getaddrinfo(gateway.address, SERVER_PORT, flags=socket.AI_NUMERICHOST)[0]
        with socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as asking:
            asking.bind((gateway.own_address, 0))
            asking.connect(router)
            for wait_seconds in WAITS_SECONDS:
                asking.send(question)
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(wait_seconds):
                        for _ in range(MAX_ANSWERS):
                            try:
                                if (found := parse(await loop.sock_recv(asking, MAX_ANSWER_BYTES))) is not None:
                                    return found
                            except Corrupt as error:
                                wrong = error
    except OSError as error:
        raise silent from error
    raise wrong or silent
