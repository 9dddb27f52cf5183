"""Where others can reach this home: as configured, else where this machine is."""

from collective.catalog.queries.reader import Reader
from collective.daemon.config import CoordinatorConfig
from collective.daemon.own_addresses import own_addresses
from collective.net.endpoints import DEFAULT_PORT, EVERYWHERE, join_host_port, parse_host_port
from collective.wire import feed_pb2

EVERYWHERE_BY_DEFAULT = f"0.0.0.0:{DEFAULT_PORT}"  # where `coordinator --federation` listens


def own_endpoints(config: CoordinatorConfig, reader: Reader, listen: str, data_address: str) -> list[feed_pb2.Endpoint]:
    """As configured, else this machine's addresses. `listen` and `data_address`: where the coordinator listens.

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
    return machine_endpoints(config, listen, data_address)


def machine_endpoints(config: CoordinatorConfig, listen: str, data_address: str) -> list[feed_pb2.Endpoint]:
    """This machine's addresses. They name one port unless `data_address` was moved: a firewall may open no other."""
    host, port = parse_host_port(listen or config.coordinator.listen or EVERYWHERE_BY_DEFAULT)
    data_host, data_port = parse_host_port(data_address) if data_address else (host, port + 1)
    if not port or not data_port:
        return []  # free ones, which are not known yet
    if (data_host, data_port) == (host, port + 1):
        data_port = port
    return [
        feed_pb2.Endpoint(
            type=kind,
            grpc=join_host_port(address, port),
            lane=join_host_port(address if data_host in EVERYWHERE else data_host, data_port),
        )
        for kind, address in own_addresses(host)
    ]
