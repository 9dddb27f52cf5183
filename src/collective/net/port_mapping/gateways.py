"""Finds this machine's router: the next hop of its default route, from Linux's /proc/net."""

import ipaddress
import struct
from dataclasses import dataclass
from pathlib import Path

from collective.net.listeners import own_address_towards

ROUTES = Path("/proc/self/net")
UP_WITH_GATEWAY = 0x0003  # RTF_UP | RTF_GATEWAY


@dataclass(frozen=True, slots=True)
class Gateway:
    """The router's address in the own network, with `%INTERFACE` when it counts on one link only, and our own there."""

    address: str
    own_address: str


def parse_ipv4_routes(table: str) -> list[str]:
    """Next hops of default routes in /proc/net/route, the preferred first."""
    found = []
    for line in table.splitlines()[1:]:
        fields = line.split()
        if len(fields) > 7 and fields[1] == fields[7] == "0" * 8 and int(fields[3], 16) & 3 == UP_WITH_GATEWAY:
            address = ipaddress.IPv4Address(struct.pack("=I", int(fields[2], 16)))
            found.append((int(fields[6]), str(address)))
    return [address for _, address in sorted(found)]


def parse_ipv6_routes(table: str) -> list[str]:
    """Next hops of default routes in /proc/net/ipv6_route, the preferred first."""
    found = []
    for line in table.splitlines():
        fields = line.split()
        if len(fields) > 9 and fields[0] == "0" * 32 and fields[1] == "00" and int(fields[8], 16) & 3 == 3:
            address = ipaddress.IPv6Address(bytes.fromhex(fields[4]))
            scope = f"%{fields[9]}" if address.is_link_local else ""
            found.append((int(fields[5], 16), f"{address}{scope}"))
    return [address for _, address in sorted(found)]


def default_gateways() -> list[Gateway]:
    """The IPv4 router, then the IPv6 router with our public address; what is not there is left out."""
    found = []
    for name, parse in (("route", parse_ipv4_routes), ("ipv6_route", parse_ipv6_routes)):
        try:
            routers = parse((ROUTES / name).read_text())
        except OSError:  # no such address family
            continue
        if routers and (own := _own_address(routers[0])):
            found.append(Gateway(routers[0], own))
    return found


def _own_address(router: str) -> str:
    """This machine's address towards the router; for IPv6, the source address that it uses on the internet."""
    if ":" not in router:
        return own_address_towards(router, 9) or ""
    found = own_address_towards("2000::1", 9)  # global unicast
    if found is None:
        return ""
    own = ipaddress.IPv6Address(found.partition("%")[0])
    return "" if own.is_link_local or own.is_loopback else str(own)
