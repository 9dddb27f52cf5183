"""The addresses of this machine, each with its type, for homes whose owner configured none; and when they change."""

import ipaddress
import socket
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path

import ifaddr

from collective.core.file_lookup import exists
from collective.core.full_seconds import sleep_about
from collective.core.whole_files import text_or_empty
from collective.net.endpoints import EVERYWHERE, Address, kind_of_address

POLL_SECONDS = 10.0
MAX_ADDRESSES = 8  # each costs a peer the time of a dial while none answers
TUNNEL = "65534"  # ARPHRD_NONE: an interface without a cable or radio of its own, as WireGuard has
TEMPORARY, DEPRECATED = 0x01, 0x20  # linux/if_addr.h, IFA_F_*
INTERFACES = Path("/sys/class/net")
GROUPS = 0x1 | 0x10 | 0x40 | 0x100 | 0x400  # links, addresses and routes of both families; linux/rtnetlink.h, RTMGRP_*
MOST_MESSAGES = 64  # read in one poll; any that are left count as a change at the next
MESSAGE_BYTES = 16  # their headers: the caller looks up what changed


def own_addresses(host: str) -> list[tuple[str, str]]:
    """(type, address) of a server that listens on `host`; nothing where that is loopback or a name.

    IPv6 only where there is nothing else: its addresses change by themselves, every day on many machines. Bridges to
    containers and virtual machines are left out, unless the way out leads through them.
    """
    found = [
        (_type_of(address, adapter.nice_name), address)
        for adapter in ifaddr.get_adapters()
        if not exists(INTERFACES / adapter.nice_name / "bridge") or adapter.nice_name in uplink_names()
        for address in (ipaddress.ip_address(ip.ip if isinstance(ip.ip, str) else ip.ip[0]) for ip in adapter.ips)
        if not (address.is_loopback or address.is_link_local)
    ]
    if host not in EVERYWHERE:
        found = [(kind, address) for kind, address in found if str(address) == host]
    ipv4 = [(kind, address) for kind, address in found if address.version == 4]
    passing = set() if ipv4 else _passing_ipv6_addresses()
    lasting = [(kind, address) for kind, address in found if address not in passing]
    return [(kind, str(address)) for kind, address in (ipv4 or lasting or found)[:MAX_ADDRESSES]]


def _passing_ipv6_addresses() -> set[Address]:
    """Temporary ones (RFC 8981), which routers do not let in, and those of a prefix that the provider took back."""
    rows = [line.split() for line in text_or_empty(Path("/proc/self/net/if_inet6")).splitlines()]
    return {ipaddress.IPv6Address(int(row[0], 16)) for row in rows if int(row[4], 16) & (TEMPORARY | DEPRECATED)}


async def watch_addresses(changed: Callable[[], None]) -> None:
    """Call `changed` whenever this machine has other addresses than before, and after the first poll: one may have
    come since the caller started. Ends by cancellation."""
    known: list[tuple[str, str]] | None = None
    with closing(NetworkMonitor()) as monitor:
        is_due = True
        while True:
            if monitor.has_changed() or is_due:
                is_due = True
                with suppress(OSError):  # no descriptor or memory is free for the question: it is asked again
                    found = own_addresses("0.0.0.0")
                    if found != known:
                        changed()
                    known, is_due = found, False
            await sleep_about(POLL_SECONDS)


def _type_of(address: Address, adapter: str) -> str:
    is_tunnel = text_or_empty(INTERFACES / adapter / "type").strip() == TUNNEL  # "": it went away this moment
    return "vpn" if is_tunnel else kind_of_address(str(address))


def uplink_names() -> set[str]:
    """Network interfaces through which a default route leads. Raises: OSError."""
    found = set()
    for table, name, destination, default in (
        ("route", 0, 1, "0" * 8),
        ("ipv6_route", 9, 0, "0" * 32),
    ):
        with suppress(FileNotFoundError):  # no such address family
            rows = [line.split() for line in Path("/proc/self/net", table).read_text().splitlines()]
            found |= {row[name] for row in rows if row[destination] == default}
    return found - {"lo"}


class NetworkMonitor:
    """Tells whether the network changed, without reading all interfaces, addresses and routes. Source: rtnetlink(7).

    Where the kernel reports nothing (no Linux, a sandbox, no free descriptor), it always reports a change.
    """

    def __init__(self) -> None:
        self._socket: socket.socket | None = None
        try:
            self._socket = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK, 0)
            self._socket.bind((0, GROUPS))
        except OSError, AttributeError:
            self.close()

    def has_changed(self) -> bool:
        """Whether anything may have changed since the last call, or since this object was made."""
        if self._socket is None:
            return True
        for count in range(MOST_MESSAGES):
            try:
                self._socket.recv(MESSAGE_BYTES)
            except BlockingIOError:
                return count > 0
            except OSError:  # ENOBUFS: there was more than the kernel keeps
                return True
        return True

    def close(self) -> None:
        """From now on `has_changed` is always true."""
        if self._socket is not None:
            self._socket.close()
            self._socket = None
