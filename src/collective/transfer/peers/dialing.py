"""Opens a data connection to a component that can be reached at several places."""

from collections.abc import Coroutine, Mapping, Sequence
from functools import partial
from typing import Any, Protocol

from collective.core.address import FederatedAddress
from collective.core.errors import Refused, Unreachable
from collective.net.data.connection import DataConnection
from collective.net.data.responses import DataHandler
from collective.net.racing import first_to_succeed


class Dial(Protocol):
    """Opens a data connection to a component at one of its places; `handlers` answer what it asks.

    Raises: Unreachable, Refused.
    """

    def __call__(
        self, address: FederatedAddress, place: str, handlers: Mapping[int, DataHandler] | None = None
    ) -> Coroutine[Any, Any, DataConnection]: ...


async def dial_first(dial: Dial, address: FederatedAddress, places: Sequence[str]) -> DataConnection:
    """A data connection to a component, at whichever of its places answers first. Raises: Unreachable, Refused."""
    if not places:
        raise Unreachable(f"{address} reported no address for data connections")

    def discard(connection: DataConnection) -> None:
        connection.abort(Unreachable(f"{address} answered elsewhere sooner"))

    return await first_to_succeed([partial(dial, address, place) for place in places], discard)


async def dial_node(dial: Dial, address: FederatedAddress, places: Sequence[str]) -> DataConnection:
    """As `dial_first`, for a storage node. Raises: Unreachable, also if one side refuses the other's certificate: that
    says nothing about the caller's request, and passes when the certificate is renewed or the clock is set."""
    try:
        return await dial_first(dial, address, places)
    except Refused as error:
        raise Unreachable(error.message, error.hint) from error
