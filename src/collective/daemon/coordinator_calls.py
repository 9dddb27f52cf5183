"""This home's programs call their own coordinator by gRPC: over its Unix socket, or over the network."""

import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from google.protobuf.message import Message

from collective.core.address import FederatedAddress
from collective.core.errors import Unreachable
from collective.core.unix_sockets import socket_address
lazy from collective.identity import Credentials, TrustStore
lazy from collective.net.methods import RPC  # loads certificates
lazy from collective.net.paths.connector import Connector  # loads certificates, which takes 0.2 s that the socket saves
lazy from collective.net.rpc.calls import LocalChannel  # gRPC takes 20 MB and 40 ms, which mounts and nodes save
lazy from collective.net.rpc.client import Channels

CALL_TIMEOUT_SECONDS = 60.0
SOCKET_SECONDS = 3.0  # for a process that listens there to answer
MAY_BE_DONE = "it may have been done, or a part of it: when the coordinator answers again, look before you repeat it"

type Connect = Callable[[Sequence[str]], Awaitable[tuple[str, bool]]]
"""Tries all places. Returns the one to call, and whether it connected. Raises: Unreachable (no answer in time)."""


@dataclass(frozen=True)
class CoordinatorCalls:
    """The methods of one gRPC service. The request's type names the method: a PinRequest calls `Pin`.

    `send` and `send_for_stream` take the method's full name first. `running` is false where no coordinator runs and the
    command's own process answers.
    """

    send: Callable[..., Awaitable[Any]]
    send_for_stream: Callable[..., AsyncIterator[Any]]
    service: str = "Control"
    running: bool = True

    async def call[Reply: Message](
        self, request: Message, reply_type: type[Reply], timeout_seconds: float = CALL_TIMEOUT_SECONDS
    ) -> Reply:
        """Raises: what the coordinator raised; Unreachable, whose hint warns when a change may have been made."""
        method = self._method(request)
        try:
            reply: Reply = await self.send(method, request, reply_type, timeout_seconds)
        except Unreachable as error:
            if not error.hint and _changes(method, request):
                error.hint = MAY_BE_DONE
            raise
        return reply

    def stream[Reply: Message](self, request: Message, reply_type: type[Reply]) -> AsyncIterator[Reply]:
        return self.send_for_stream(self._method(request), request, reply_type)

    def _method(self, request: Message) -> str:
        return f"/collective.v1.{self.service}/{type(request).__name__.removesuffix('Request')}"


def _changes(method: str, request: Message) -> bool:
    only_asks = any(field.name in ("dry_run", "check_removal") for field, _ in request.ListFields())
    return bool(RPC[method.rpartition(".")[2]].changes) and not only_asks


@contextlib.asynccontextmanager
async def over_socket(path: Path) -> AsyncIterator[CoordinatorCalls | None]:
    """Calls of the Control service; None when no process answers there."""
    with socket_address(path) as address:
        channel = LocalChannel(address)
        try:
            answers = await channel.ready(SOCKET_SECONDS)
            yield CoordinatorCalls(channel.unary, channel.stream) if answers else None
        finally:
            await channel.close()


@contextlib.asynccontextmanager
async def over_network(
    credentials: Credentials,
    trust: TrustStore,
    places: Sequence[str],
    connect_seconds: float,
    choose: Callable[[Sequence[str], Connect], Awaitable[str]] | None = None,
    service: str = "Control",
) -> AsyncIterator[CoordinatorCalls]:
    """As the component that `credentials` belong to, at the first of the places that connects, or at the one that
    `choose` returns. Raises: Unreachable."""
    coordinator = FederatedAddress("coord", credentials.identity.member_domain)
    connector = Connector(small_calls=True)  # a laptop's VPN may lose large packets
    channels = Channels(credentials, trust, connector)
    first_place = partial(channels.first_place, coordinator, timeout_seconds=connect_seconds)

    async def connect(among: Sequence[str]) -> tuple[str, bool]:
        place = await first_place(among)
        return place, await channels.connects(coordinator, place, connect_seconds)

    try:
        place = await (choose(places, connect) if choose else first_place(places))
        unary, stream = partial(channels.unary, coordinator, place), partial(channels.stream, coordinator, place)
        yield CoordinatorCalls(unary, stream, service)
    finally:
        await channels.close()
        await connector.close()
