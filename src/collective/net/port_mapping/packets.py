"""PCP and NAT-PMP: one packet asks the router for a TCP port, one answers. Sources: RFC 6887, RFC 6886.

A PCP request also opens the firewall for an IPv6 address, where nothing is translated.
"""

import ipaddress
import struct
from dataclasses import dataclass

from collective.core.errors import Corrupt, Refused

SERVER_PORT = 5351  # of the router, for both protocols
NONCE_BYTES = 12
NEEDED_PORTS = 2  # the first ones asked for, of calls and data; a router may refuse the others
TCP = 6
ANSWER = 0x80  # set in the operation of every answer

_PCP_VERSION, _PCP_MAP = 2, 1
_PCP_REQUEST = struct.Struct(">BBxxI16s 12sB3xHH16s")
_PCP_ANSWER = struct.Struct(">BBxBII12x 12sB3xHH16s")
_PCP_VERSION_UNKNOWN = 1
_PCP_REASONS = {
    2: "it does not allow that",
    3: "it does not understand the request",
    7: "it has no connection to the internet",
    8: "it has no ports left",
    11: "it cannot give this port",
    12: "another router stands between it and this machine",
}

_NATPMP_VERSION, _NATPMP_ADDRESS, _NATPMP_MAP_TCP = 0, 0, 2
NATPMP_ADDRESS_REQUEST = bytes((_NATPMP_VERSION, _NATPMP_ADDRESS))  # asks for the router's public address
_NATPMP_REQUEST = struct.Struct(">BBxxHHI")
_NATPMP_ANSWER = struct.Struct(">BBHIHHI")
_NATPMP_ADDRESS_ANSWER = struct.Struct(">BBHI4s")
_NATPMP_REASONS = {
    2: "it does not allow that",
    3: "it has no connection to the internet",
    4: "it has no ports left",
}


class UnsupportedVersion(Refused):
    """The router speaks the other of the two protocols, or neither."""


@dataclass(frozen=True, slots=True)
class OpenedPort:
    """A port mapping to this machine's `internal_port`, for `lifetime_seconds` (0: until it is withdrawn).

    `external_address` is what the router takes for its public address, "" when it does not say.
    """

    internal_port: int
    external_port: int
    external_address: str
    lifetime_seconds: int


def pcp_request(own_address: str, internal_port: int, external_port: int, lifetime_seconds: int, nonce: bytes) -> bytes:
    """Ask for a port, `external_port` by preference; a lifetime of 0 withdraws it. `nonce` is the same each time."""
    own = _as_ipv6(own_address)
    any_address = _as_ipv6("0.0.0.0" if ipaddress.ip_address(own_address).version == 4 else "::")
    return _PCP_REQUEST.pack(
        _PCP_VERSION, _PCP_MAP, lifetime_seconds, own, nonce, TCP, internal_port, external_port, any_address
    )


def pcp_opened(answer: bytes, internal_port: int, nonce: bytes) -> OpenedPort | None:
    """What a router answered; None for an answer to another request.

    Raises: UnsupportedVersion, Refused, Corrupt (no answer of PCP).
    """
    if len(answer) >= 4 and answer[0] != _PCP_VERSION:
        raise UnsupportedVersion(f"the router speaks version {answer[0]}, not PCP")
    if len(answer) < _PCP_ANSWER.size:
        raise Corrupt(f"an answer of {len(answer)} bytes is none of PCP")
    _, operation, result, lifetime, _, reply_nonce, protocol, internal, external, address = _PCP_ANSWER.unpack_from(
        answer
    )
    if operation != _PCP_MAP | ANSWER:
        raise Corrupt("the router answers another question")
    if result == _PCP_VERSION_UNKNOWN:
        raise UnsupportedVersion("the router does not speak this version of PCP")
    if (reply_nonce, protocol, internal) != (nonce, TCP, internal_port):
        return None
    if result:
        raise Refused(f"the router refuses to open a port: {_PCP_REASONS.get(result, f'PCP result {result}')}")
    if lifetime and not external:
        raise Corrupt("the router opened port 0")
    return OpenedPort(internal, external, _as_text(address), lifetime)


def natpmp_request(internal_port: int, external_port: int, lifetime_seconds: int) -> bytes:
    """Ask for a port, `external_port` by preference; a lifetime of 0 withdraws it."""
    wanted = external_port if lifetime_seconds else 0
    return _NATPMP_REQUEST.pack(_NATPMP_VERSION, _NATPMP_MAP_TCP, internal_port, wanted, lifetime_seconds)


def natpmp_opened(answer: bytes, internal_port: int) -> OpenedPort | None:
    """As `pcp_opened`; the router's public address is another question."""
    _check_natpmp(answer, _NATPMP_MAP_TCP, _NATPMP_ANSWER)
    _, _, _, _, internal, external, lifetime = _NATPMP_ANSWER.unpack_from(answer)
    if internal != internal_port:
        return None
    if lifetime and not external:
        raise Corrupt("the router opened port 0")
    return OpenedPort(internal, external, "", lifetime)


def natpmp_address(answer: bytes) -> str:
    """The router's public address, "" when it has none. Raises: UnsupportedVersion, Refused, Corrupt."""
    _check_natpmp(answer, _NATPMP_ADDRESS, _NATPMP_ADDRESS_ANSWER)
    packed: bytes = _NATPMP_ADDRESS_ANSWER.unpack_from(answer)[-1]
    return _as_text(bytes(10) + b"\xff\xff" + packed)


def _check_natpmp(answer: bytes, operation: int, form: struct.Struct) -> None:
    if len(answer) < 4:
        raise Corrupt(f"an answer of {len(answer)} bytes is none of NAT-PMP")
    version, answered, result = struct.unpack_from(">BBH", answer)
    if version != _NATPMP_VERSION or result in (1, 5):
        raise UnsupportedVersion("the router does not speak NAT-PMP")
    if answered != operation | ANSWER:
        raise Corrupt("the router answers another question")
    if result:
        raise Refused(f"the router refuses to open a port: {_NATPMP_REASONS.get(result, f'NAT-PMP result {result}')}")
    if len(answer) < form.size:
        raise Corrupt(f"an answer of {len(answer)} bytes is too short for NAT-PMP")


def _as_ipv6(address: str) -> bytes:
    """16 bytes; an IPv4 address as ::ffff:a.b.c.d. Source: RFC 6887."""
    parsed = ipaddress.ip_address(address)
    return parsed.packed if parsed.version == 6 else bytes(10) + b"\xff\xff" + parsed.packed


def _as_text(packed: bytes) -> str:
    """The address in 16 bytes, "" for 0.0.0.0 and ::, which mean none."""
    address = ipaddress.IPv6Address(packed)
    found = address.ipv4_mapped or address
    return "" if found.is_unspecified else str(found)
