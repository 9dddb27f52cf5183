"""Opens data connections over one of a component's paths, and records the result in the table of paths."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial

from collective.core.address import FederatedAddress
from collective.core.clock import Clock
from collective.core.errors import Refused, Unreachable
from collective.identity import Credentials, TrustStore
from collective.net.data.connection import DataConnection
from collective.net.data.responses import DataHandler
from collective.net.data.server import CONNECT_SECONDS, open_data_connection
from collective.net.endpoints import parse_host_port
from collective.net.paths.connector import indirect_kind
from collective.net.paths.table import Paths

# For indirect paths, where a home may have to dial its reverse connection anew first; and for dials after which nothing
# else is tried, which have to work on a line so full that a round trip takes two seconds.
PATIENT_SECONDS = 9.0
THIS_MACHINE = frozenset({"127.0.0.1", "::1"})  # no line there that could be cut


@dataclass(frozen=True)
class Dialer:
    """Opens data connections to components of any member, as the component that `credentials` belong to."""

    credentials: Credentials
    trust: TrustStore
    paths: Paths
    clock: Clock
    timeout_seconds: float = CONNECT_SECONDS

    async def __call__(
        self, address: FederatedAddress, place: str, handlers: Mapping[int, DataHandler] | None = None
    ) -> DataConnection:
        """Connect to a component at one of its places; `handlers` answer what it asks. Raises: Unreachable, Refused."""
        self.trust.check_may_call(address.domain)
        ways = self.paths.to(address)

        def ended(connection: DataConnection) -> None:
            if connection.is_silent:
                ways.failed(place)
            elif connection.was_closed_by_peer and address.local_part == "coord":  # as when that process ends
                self.paths.lost(address.domain)

        is_indirect = ways.is_indirect(place)
        is_patient = is_indirect or self.paths.is_last_resort(address)
        host, port = (place, 0) if indirect_kind(place) else parse_host_port(place)
        try:
            connection = await open_data_connection(
                host,
                port,
                credentials=self.credentials,
                trust=self.trust,
                clock=self.clock,
                expected=address,
                handlers=handlers,
                timeout_seconds=max(self.timeout_seconds, PATIENT_SECONDS) if is_patient else self.timeout_seconds,
                open_path=partial(self.paths.connector.open, address, place),
                notices_silence=is_indirect or host not in THIS_MACHINE,
                on_ended=ended,
            )
        except (Unreachable, Refused):  # no answer, or another component
            ways.failed(place)
            raise
        ways.answered(place, connection.round_trip_seconds)
        return connection
