"""Where others can reach this home: as configured, else where this machine is, also when that changes."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from collective.catalog.queries.reader import Reader
from collective.core.observe import Observer
from collective.daemon.config import CoordinatorConfig
from collective.daemon.own_addresses import own_addresses
from collective.net.endpoints import DEFAULT_PORT, EVERYWHERE, join_host_port, parse_host_port
from collective.wire import feed_pb2

EVERYWHERE_BY_DEFAULT = f"0.0.0.0:{DEFAULT_PORT}"  # where `coordinator --federation` listens


def own_endpoints(config: CoordinatorConfig, reader: Reader, listen: str, lane: str) -> list[feed_pb2.Endpoint]:
    """As configured, else this machine's addresses. `listen` and `lane`: where the coordinator listens.

    A command that works without the coordinator (both are "") tells what the coordinator published last.
    """
    if config.network.endpoints is not None:
        return [
            feed_pb2.Endpoint(
                type=endpoint.type, grpc=endpoint.address, lane=endpoint.lane, preference=endpoint.preference
            )
            for endpoint in config.network.endpoints
        ]
    if not listen and (announced := reader.own_member_record().endpoints):
        return list(announced)
    host, port = parse_host_port(listen or config.coordinator.listen or EVERYWHERE_BY_DEFAULT)
    data_host, data_port = parse_host_port(lane) if lane else (host, port + 1)
    if not port or not data_port:
        return []  # free ones, which are not known yet
    return [
        feed_pb2.Endpoint(
            type=kind,
            grpc=join_host_port(address, port),
            lane=join_host_port(address if data_host in EVERYWHERE else data_host, data_port),
        )
        for kind, address in own_addresses(host)
    ]


@dataclass
class AddressWatch:
    """Keeps `published`, the one list that all senders read, at what `look` finds."""

    look: Callable[[], Sequence[feed_pb2.Endpoint]]
    published: list[feed_pb2.Endpoint]
    changed: Callable[[], None]
    observer: Observer
    _found: list[feed_pb2.Endpoint] = field(init=False)

    def __post_init__(self) -> None:
        self._found = list(self.published)

    def tick(self) -> None:
        """Update the published addresses. While this machine has none at all, others keep the last ones."""
        found = list(self.look())
        if not found or found == self._found:
            return
        others = [endpoint for endpoint in self.published if endpoint not in self._found]  # what a router opened
        self.published[:] = [*found, *(endpoint for endpoint in others if endpoint not in found)]
        self._found = found
        self.observer.info("endpoints.changed", endpoints=", ".join(f"{end.type}:{end.grpc}" for end in found))
        self.changed()
