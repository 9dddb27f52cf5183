"""Places to dial and to listen on: `HOST:PORT` and `TYPE:HOST:PORT`."""

import ipaddress
import re
from dataclasses import dataclass

from collective.core.errors import Misconfigured

EVERYWHERE = frozenset({"0.0.0.0", "::"})  # hosts that say where one listens, not where one is
ENDPOINT_TYPES = ("lan", "direct", "vpn")  # in the order they are tried
DEFAULT_PORT = 8001  # where a coordinator listens for calls; for data it has the next port
LAST_PORT = 65535

MAX_HOST_NAME_BYTES = 253  # RFC 1035

_HOST_NAME = re.compile(r"[A-Za-z0-9_-]+(\.[A-Za-z0-9_-]+)*\.?")
_PORT = re.compile(r"[0-9]{1,9}")  # members tell endpoints too: int() does not take thousands of digits
_PUNCTUATION = re.compile(r"[^\w.-]")  # curly quotes and the like, which IDNA takes for letters
_PLACE_HINT = "write it as 192.168.1.10:8001, home.example.org:8001 or [fd00::1]:8001"
_ENDPOINT_HINT = "write it as lan:192.168.1.10:8001 or direct:[2001:db8::1]:8001, its type one of lan, direct and vpn"
VPN_NETWORKS = (
    ipaddress.ip_network("100.64.0.0/10"),  # RFC 6598; what Tailscale gives out
    ipaddress.ip_network("fd7a:115c:a1e0::/48"),  # Tailscale's own IPv6
)

Address = ipaddress.IPv4Address | ipaddress.IPv6Address


@dataclass(frozen=True, slots=True)
class NetworkEndpoint:
    """One way to reach a component: `type` is one of ENDPOINT_TYPES, `host` a name or address without brackets.

    `lane`: HOST:PORT of its data connections, "" for the same port.
    """

    type: str
    host: str
    port: int
    lane: str = ""

    @property
    def address(self) -> str:
        """`HOST:PORT`, IPv6 addresses in brackets."""
        return join_host_port(self.host, self.port)

    @property
    def data_address(self) -> str:
        """`HOST:PORT` for data connections."""
        return self.lane or self.address

    def __str__(self) -> str:
        return f"{self.type}:{self.address}{self.lane and ','}{self.lane}"


def join_host_port(host: str, port: int) -> str:
    """`HOST:PORT`, IPv6 addresses in brackets."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def parse_host_port(text: str, default_port: int | None = None) -> tuple[str, int]:
    """Host and port of `HOST:PORT` (IPv6 as `[::1]:8001`; port 0 means any free one). Raises: Misconfigured.

    With a `default_port` the port may be left out.
    """
    whole = text.strip()
    host, separator, port_text = whole.rpartition(":")
    if default_port is not None and (not separator or whole.endswith("]")):
        host, port_text = whole, str(default_port)
    found = _host(host)
    if not found or _PORT.fullmatch(port_text) is None or int(port_text) > LAST_PORT:
        alone = f"write the host too: 192.168.1.10:{whole}, or to listen on all addresses 0.0.0.0:{whole}"
        raise Misconfigured(f"{text!r} is not HOST:PORT", alone if _PORT.fullmatch(whole) else _PLACE_HINT)
    return found, int(port_text)


def _host(text: str) -> str:
    """The host in the form in which it is dialled, without brackets; "" when it cannot be one."""
    try:
        if text.startswith("[") and text.endswith("]"):
            return str(ipaddress.IPv6Address(text[1:-1]))
        name = text.encode("idna").decode("ascii")
        if name.rpartition(".")[2].isdigit():  # the system would take 192.168.1 for 192.168.0.1
            return str(ipaddress.IPv4Address(name))
    except ValueError:
        return ""
    is_name = _HOST_NAME.fullmatch(name) and len(name) <= MAX_HOST_NAME_BYTES
    return name if is_name and not _PUNCTUATION.search(text) else ""


def numeric_address(host: str) -> Address | None:
    """None for a name."""
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None


def is_loopback(host: str) -> bool:
    """Whether only this machine reaches a server that listens there."""
    address = numeric_address(host)
    return address.is_loopback if address else host == "localhost"


def kind_of_address(host: str) -> str:
    """What an address looks like when its kind was not reported: vpn, lan or direct, which is also every name."""
    address = numeric_address(host.strip("[]"))
    if address and any(address in network for network in VPN_NETWORKS):
        return "vpn"
    return "lan" if address and address.is_private else "direct"


def reached_from_here(host: str, port: int) -> str:
    """HOST:PORT at which programs of this machine reach a server that listens on a host."""
    return join_host_port("127.0.0.1" if host in EVERYWHERE else host, port)  # `::` includes IPv4, and ::1 may be off


def parse_endpoint(text: str) -> NetworkEndpoint:
    """The endpoint `TYPE:HOST:PORT,LANE` at which others reach a home. Raises: Misconfigured.

    Without a type it is `direct`, without a port DEFAULT_PORT. LANE, a port or HOST:PORT, is where data connections go
    when that is another port.
    """
    address, _, lane = (part.strip() for part in text.partition(","))
    kind, _, rest = address.partition(":")
    kind = kind.strip().lower()
    if kind not in ENDPOINT_TYPES:
        kind, rest = "direct", address
    try:
        host, port = parse_host_port(rest, DEFAULT_PORT)
        same_port = join_host_port(host, port)
        data_host, data_port = parse_host_port(
            join_host_port(host, int(lane)) if lane.isdecimal() and len(lane) < 10 else lane or same_port
        )
    except Misconfigured as error:
        raise Misconfigured(f"{text!r} is not an endpoint: {error.message}", _ENDPOINT_HINT) from error
    if not port or not data_port:
        raise Misconfigured(f"{text!r} is not an endpoint: port 0 cannot be reached", _ENDPOINT_HINT)
    if EVERYWHERE & {host, data_host}:
        raise Misconfigured(
            f"{text!r} is not an endpoint: it says where one listens, not where one is",
            "name the address at which others reach this home",
        )
    data_address = join_host_port(data_host, data_port)
    return NetworkEndpoint(kind, host, port, "" if data_address == same_port else data_address)


def parse_endpoints(text: str) -> list[NetworkEndpoint]:
    """Endpoints joined by commas; a number alone is the LANE of the one before it; `none` is no endpoint. Raises:
    Misconfigured."""
    parts: list[str] = []
    for part in filter(None, map(str.strip, text.split(","))):
        if part.isdecimal() and parts:
            parts[-1] += f",{part}"
        else:
            parts.append(part)
    return [parse_endpoint(part) for part in parts if part != "none"]
