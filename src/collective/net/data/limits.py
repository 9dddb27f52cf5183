"""Limits for the peer of a data connection: what it may use, and how long it may be silent."""

from dataclasses import dataclass

from collective.core.sizes import MIB

SPARE_BYTES = 32 * MIB  # memory of answers, kept while it is used; by a server for all its connections together
SHUTDOWN_SECONDS = 1.0  # for TLS's close_notify


@dataclass(frozen=True)
class ConnectionLimits:
    """What a peer may use up, and for how long it may be silent (the windows are the protocol's, see `flow_control`).

    max_connections: of one server; an idle one costs about 130 KiB. Greetings have limits of their own
    (`net/acceptor`). max_connections_per_member: of one server; a home has a few tens of processes.
    greeting_seconds: from the first packet until the handshake is done, and again for the hello. It takes four round
        trips, with lost packets sent again after 1 and 3 s.
    stall_seconds: a frame begun, either way, must get on within this time.
    idle_seconds: a server closes a connection on which nothing happened for so long.
    """

    max_connections: int = 1024
    max_connections_per_member: int = 256
    greeting_seconds: float = 10.0
    stall_seconds: float = 30.0
    idle_seconds: float = 900.0


DEFAULT_LIMITS = ConnectionLimits()
