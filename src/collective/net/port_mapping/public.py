"""The addresses at which a home is seen from outside: as other members see it, and as its router reports it."""

import ipaddress
from collections import Counter
from collections.abc import Mapping

from collective.net.endpoints import numeric_address

INNER_NETWORKS = tuple(
    map(
        ipaddress.ip_network,
        (
            "0.0.0.0/8",
            "10.0.0.0/8",
            "100.64.0.0/10",
            "127.0.0.0/8",
            "169.254.0.0/16",
            "172.16.0.0/12",
            "192.168.0.0/16",
            "224.0.0.0/3",
        ),
    )
)
GLOBAL_UNICAST = ipaddress.ip_network("2000::/3")
BEHIND_ANOTHER = "it stands behind another router"  # said of a router without a public address


def is_public(text: str) -> bool:
    """Whether an address can be reached from everywhere, unlike those of home networks, provider NAT and VPNs."""
    if (address := numeric_address(text)) is None:
        return False
    if isinstance(address, ipaddress.IPv6Address):
        return address in GLOBAL_UNICAST
    return not any(address in network for network in INNER_NETWORKS)


def public_addresses(seen: Mapping[str, str], router_address: str) -> list[str]:
    """IPv4 addresses to publish, the best first. `seen`: member -> the address that its connections show.

    The address that most members see comes first: a router behind another one does not know its public address. The
    router's own stays beside it, so that a single lying member cannot make this home unreachable.
    """
    counts = Counter(address for address in seen.values() if ":" not in address and is_public(address))
    best = sorted(counts, key=lambda address: (-counts[address], address != router_address, address))[:1]
    if is_public(router_address) and router_address not in best:
        best.append(router_address)
    return best
