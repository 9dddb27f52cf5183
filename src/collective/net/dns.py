"""Where DNS says that a member's coordinator is: the SRV records of its domain, else the domain itself.

    _collective._tcp.alice.media.collective.  SRV  0 0 9001 home.example.org.   ->  home.example.org:9001
    no such record                                                              ->  alice.media.collective:8001

Hosts are looked up (A, AAAA, /etc/hosts) by the home that dials them. Source: RFC 2782.
"""

import asyncio

lazy from dns.exception import DNSException  # seldom needed, and a fifteenth of a coordinator's start
lazy from dns.rdtypes.IN.SRV import SRV
lazy from dns.resolver import Resolver

from collective.core.errors import Misconfigured
from collective.net.endpoints import DEFAULT_PORT, parse_host_port

TIMEOUT_SECONDS = 1.0  # a server that is silent for so long is left for the next
TURNS = 2  # of each server, in case a packet is lost
MAX_SERVERS = 3  # waited for; a machine has no more (resolv.conf)
MAX_RECORDS = 64  # looked at in one answer; it may have come from anywhere


async def places_in_dns(domain: str) -> list[str]:
    """HOST:PORT of gRPC ports, by priority, then weight. A DNS that does not answer knows of no record."""
    return await asyncio.to_thread(_look_up, domain)  # an answer of 58 KB took 100 ms to read


def _look_up(domain: str) -> list[str]:
    try:
        resolver = Resolver()  # made anew each time: another network has other servers
        resolver.timeout = TIMEOUT_SECONDS
        lifetime = TURNS * TIMEOUT_SECONDS * len(resolver.nameservers[:MAX_SERVERS])
        answer = resolver.resolve(f"_collective._tcp.{domain}.", "SRV", lifetime=lifetime, raise_on_no_answer=False)
        records = [record for record in list(answer)[:MAX_RECORDS] if isinstance(record, SRV)]
    except OSError:  # first and alone: without a free descriptor, naming DNSException fails too
        records = []
    except DNSException:
        records = []
    if not records:
        return [f"{domain}:{DEFAULT_PORT}"]
    records.sort(key=lambda record: (record.priority, -record.weight))
    named = [f"{record.target.to_text(omit_final_dot=True)}:{record.port}" for record in records]
    return [place for place in named if _is_place(place)]


def _is_place(text: str) -> bool:
    """A name in DNS may hold what a place may not: gRPC takes `unix:` and the like for another kind of network."""
    try:
        host, port = parse_host_port(text)
    except Misconfigured:
        return False
    return port > 0 and host != "." and "\\" not in host  # odd bytes are written as escapes
