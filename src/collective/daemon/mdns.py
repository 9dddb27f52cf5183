"""mDNS: announces this home in the local network, and looks for other members there, or for a home to join.

    a member's instance   NAME-HASH._collective._tcp.local.     HASH of the federation's root and the member's domain
      SRV  gRPC port, at NAME-HASH.local. with this machine's addresses
      TXT  address=coord@alice.media.collective  root=SHA-256 of the root certificate  lane=PORT

Every device on the network can answer: an answer is a hint where to dial, and proves nothing. A flood of packets blocks
the event loop for 40 ms at most (measured). Source: RFC 6762, RFC 6763.
"""

import asyncio
import contextlib
import ipaddress
import logging
import random
import re
import socket
from dataclasses import dataclass
from pathlib import Path

import ifaddr
from blake3 import blake3
from zeroconf import (  # type: ignore[attr-defined]
    DNSAddress,
    DNSQuestionType,
    DNSService,
    Error,
    RecordUpdate,
    RecordUpdateListener,
    ServiceStateChange,
    Zeroconf,
)
from zeroconf.asyncio import AsyncServiceBrowser, AsyncServiceInfo, AsyncZeroconf

from collective.core.errors import Unreachable
from collective.core.file_lookup import exists
from collective.core.full_seconds import sleep_about
from collective.core.observe import Observer
from collective.daemon.own_addresses import NetworkMonitor, uplink_names
from collective.net.endpoints import EVERYWHERE, LAST_PORT, Address, is_loopback, join_host_port, numeric_address

SERVICE = "_collective._tcp.local."
INSTANCE_CONTEXT = "collective 2026 mdns instance 1"
NAME_CHARACTERS = 40  # of a member's name, for people; with the hash they fit a label of 63
ASK_SECONDS = 1.5  # two queries, in case one is lost; a responder repeats a record only after 1 s (RFC 6762, 6)
MAX_PLACES = 8
MAX_ANSWERS = 64  # addresses that one query collects
MAX_ADDRESSES = 16  # of this machine; more would not fit one packet beside the rest
POLL_SECONDS = 10.0  # until a changed address of this machine is noticed
ANSWER_SECONDS = 4.0
RETRY_SECONDS = 10.0  # where there is no multicast, or no network yet

Interface = ipaddress.IPv4Interface | ipaddress.IPv6Interface
SEARCH_SECONDS = 1.5
MAX_HOMES = 16


def is_wanted(configured: bool | None, host: str) -> bool:
    """Whether to announce a home that listens on `host`: as configured, else when others can reach it there."""
    return not is_loopback(host) if configured is None else configured


class LocalDiscovery:
    """Announces one home and looks up other members. Without multicast it finds none, and nothing else fails."""

    def __init__(self, member: str, root_sha256: str, observer: Observer) -> None:
        """`root_sha256`: 64 hex digits, of the federation's root certificate."""
        self._member = member
        self._root = root_sha256
        self._observer = observer
        self._zeroconf: Zeroconf | None = None  # while this home is announced …
        self._interfaces: list[Interface] = []  # … on these
        self._settled = asyncio.Event()  # clear only during the first attempt to announce it
        self._settled.set()
        self._unavailable = ""

    def instance(self, member: str) -> str:
        """The name under which a member of this federation is announced; computing it needs no trust."""
        digest = blake3(f"{self._root} {member}".encode(), derive_key_context=INSTANCE_CONTEXT).hexdigest(8)
        return f"{member.partition('.')[0][:NAME_CHARACTERS]}-{digest}"

    async def run(self, host: str, port: int, data_port: int) -> None:
        """Announce this home, which listens on `host`, gRPC on `port`. Ends only by cancellation.

        Announces it again when this machine's addresses change, and keeps retrying while there is no multicast.
        """
        self._settled.clear()
        while True:
            try:
                await self._announce(host, port, data_port)
            except (OSError, RuntimeError, Error, Unreachable) as error:
                if str(error) != self._unavailable:  # reported once
                    self._unavailable = str(error)
                    hint = "others are found by address or DNS alone"
                    self._observer.warning("mdns.unavailable", reason=str(error), hint=hint)
                self._settled.set()
                await asyncio.sleep(RETRY_SECONDS)

    async def _announce(self, host: str, port: int, data_port: int) -> None:
        """Until this machine's addresses change. Raises: OSError, Unreachable (no multicast)."""
        self._interfaces = here = own_interfaces(host)
        if not here:
            raise Unreachable("this machine has no address but its own loopback")
        logging.getLogger("zeroconf").setLevel(logging.CRITICAL)  # what matters is reported here, in our words
        ipv4 = [str(interface.ip) for interface in here if interface.version == 4]
        zeroconf = AsyncZeroconf(interfaces=ipv4 or [str(interface.ip) for interface in here])
        try:
            await zeroconf.zeroconf.async_wait_for_start()
            if not zeroconf.zeroconf.engine.senders:
                raise Unreachable("no network interface takes multicast")
            instance = self.instance(self._member)
            info = AsyncServiceInfo(
                SERVICE,
                f"{instance}.{SERVICE}",
                port=port,
                properties={"address": f"coord@{self._member}", "root": self._root, "lane": str(data_port)},
                server=_host_of(instance),
                parsed_addresses=[str(interface.ip) for interface in here],
            )
            # no probing for name conflicts: the other responder would be this member, or an impostor
            await (await zeroconf.async_register_service(info, cooperating_responders=True))
            self._zeroconf, self._unavailable = zeroconf.zeroconf, ""
            self._observer.info("mdns.announced", addresses=", ".join(str(one.ip) for one in here))
            self._settled.set()
            await _address_changed(host, here)
        finally:
            self._zeroconf = None
            await zeroconf.async_close()

    async def places(self, domain: str) -> list[str]:
        """HOST:PORT of the gRPC ports of all devices that claim to be this member now."""
        with contextlib.suppress(TimeoutError, Error):  # an `Error`: the network was left meanwhile
            async with asyncio.timeout(ANSWER_SECONDS):
                await self._settled.wait()
                if self._zeroconf is not None:
                    return await self._ask(self._zeroconf, self.instance(domain))
        return []

    async def _ask(self, zeroconf: Zeroconf, instance: str) -> list[str]:
        """HOST:PORT of all devices that claim to be this instance, own networks first, at most `MAX_PLACES`.

        Asked anew each time: earlier answers may be stale, or false ones with a long lifetime.
        """
        name, host, cache = f"{instance}.{SERVICE}", _host_of(instance), zeroconf.cache
        for known in (name, host):
            cache.async_remove_records(cache.async_entries_with_name(known))
        answers = _Answers(name, host)
        zeroconf.async_add_listener(answers, None)
        try:
            # by multicast: an answer to this address alone may reach another responder of this machine, like avahi
            ask = AsyncServiceInfo(SERVICE, name).async_request(zeroconf, ASK_SECONDS * 1000, DNSQuestionType.QM)
            await asyncio.gather(ask, asyncio.sleep(ASK_SECONDS))  # the first answer may be forged
        finally:
            zeroconf.async_remove_listener(answers)
        found = [place for place in answers.places if self._is_plausible(place[0])]
        random.shuffle(found)
        found.sort(key=lambda place: not self._is_on_link(place[0]))
        return [join_host_port(str(address), port) for address, port in found[:MAX_PLACES]]

    def _is_plausible(self, address: Address) -> bool:
        """Only addresses of this network count: a forged answer must not send a home elsewhere, or to itself."""
        if address.is_loopback != all(interface.ip.is_loopback for interface in self._interfaces):
            return False
        if address.is_unspecified or address.is_multicast or address.is_reserved:
            return False
        if address.version == 6 and address.is_link_local:
            return False
        return address.is_private or self._is_on_link(address)

    def _is_on_link(self, address: Address) -> bool:
        return any(address in interface.network for interface in self._interfaces)


async def _address_changed(host: str, here: list[Interface]) -> None:
    with contextlib.closing(NetworkMonitor()) as monitor:
        is_due = True  # they may have changed before the monitor was opened
        while True:
            await sleep_about(POLL_SECONDS)
            if (monitor.has_changed() or is_due) and own_interfaces(host) != here:
                return
            is_due = not numeric_address(host)  # netlink does not report that a host name resolves differently


class _Answers(RecordUpdateListener):
    """Collects the answers about one instance as they arrive. zeroconf's cache keeps the records with the longest TTL,
    which favours forged ones."""

    def __init__(self, name: str, host: str) -> None:
        self._name, self._host = name.lower(), host.lower()
        self._ports: list[int] = []  # of the last packet that had some
        self._early: list[DNSAddress] = []  # of the last packet that had some, while no port is known
        self.places: list[tuple[Address, int]] = []

    def async_update_records(self, zc: Zeroconf, now: float, records: list[RecordUpdate]) -> None:
        """One packet: one home's ports and addresses. Avahi's reflector passes them on in separate packets."""
        said = [update.new for update in records]
        ports = [record.port for record in said if isinstance(record, DNSService) and record.key == self._name]
        self._ports = ports = ports or self._ports
        hosts = [record for record in said if isinstance(record, DNSAddress) and record.key == self._host]
        if not ports:
            self._early = hosts or self._early
            return
        hosts, self._early = hosts + self._early, []
        for record in hosts[:MAX_ADDRESSES]:
            place = ipaddress.ip_address(record.address), ports[0]
            if place not in self.places:
                if len(self.places) >= MAX_ANSWERS:  # at random, so that a flood cannot always hide the true one
                    self.places.pop(random.randrange(MAX_ANSWERS))
                self.places.append(place)


def _host_of(instance: str) -> str:
    """A host name for this service alone, independent of the machine's own."""
    return f"{instance}.local."


def own_interfaces(host: str) -> list[Interface]:
    """Where a home that listens on `host` is reached, with the networks: all but loopback for 0.0.0.0 and ::.

    The home's own network first, then other cables and radios, then bridges of containers and the like, of which there
    may be more than fit. Raises: OSError, for a name that does not resolve.
    """
    uplinks = uplink_names()
    ranks: dict[Interface, int] = {}
    for adapter in ifaddr.get_adapters():
        hardware = exists(Path("/sys/class/net", adapter.nice_name, "device"))
        rank = 0 if adapter.nice_name in uplinks else 1 if hardware else 2
        found = (_interface(address) for address in adapter.ips)
        ranks |= {interface: rank for interface in found if not _is_loopback_or_link_local(interface.ip)}
    if host not in EVERYWHERE:
        resolved = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
        named = {ipaddress.ip_address(str(address[0]).partition("%")[0]) for *_, address in resolved}
        known = {interface: rank for interface, rank in ranks.items() if interface.ip in named}
        ranks = known or {ipaddress.ip_interface(address): 0 for address in named}
    return sorted(ranks, key=lambda interface: (ranks[interface], interface.version, interface.ip.packed))[
        :MAX_ADDRESSES
    ]


def _interface(address: ifaddr.IP) -> Interface:
    ip = address.ip[0] if isinstance(address.ip, tuple) else address.ip
    return ipaddress.ip_interface(f"{ip}/{address.network_prefix}")


def _is_loopback_or_link_local(address: Address) -> bool:
    """Such addresses are useless to other machines: an IPv6 link-local one lacks its scope."""
    return address.is_loopback or (address.version == 6 and address.is_link_local)


@dataclass(frozen=True)
class AnnouncedHome:
    """What an announcement says of a home: member's domain, root's SHA-256 in hex, HOST:PORT for calls and for data."""

    member: str
    root: str
    calls: list[str]
    data: list[str]


async def find_homes() -> list[AnnouncedHome]:
    """The homes that are announced on this network, for a machine that has no key yet. An answer proves nothing."""
    logging.getLogger("zeroconf").setLevel(logging.CRITICAL)
    try:
        zeroconf = AsyncZeroconf()
    except OSError, RuntimeError:  # no network that takes multicast
        return []
    names: dict[str, None] = {}

    def on_change(zeroconf: Zeroconf, service_type: str, name: str, state_change: ServiceStateChange) -> None:
        if state_change is ServiceStateChange.Added and len(names) < MAX_HOMES:
            names[name] = None

    try:
        browser = AsyncServiceBrowser(zeroconf.zeroconf, SERVICE, handlers=[on_change])
        await asyncio.sleep(SEARCH_SECONDS)
        await browser.async_cancel()
        found = [AsyncServiceInfo(SERVICE, name) for name in names]
        await asyncio.gather(*(info.async_request(zeroconf.zeroconf, SEARCH_SECONDS * 1000) for info in found))
        return [home for info in found if (home := _home(info)) is not None]
    except OSError, Error:
        return []
    finally:
        await zeroconf.async_close()


def _home(info: AsyncServiceInfo) -> AnnouncedHome | None:
    texts = {name: (value or b"").decode(errors="replace") for name, value in info.properties.items()}
    data_port = texts.get(b"lane", "")
    if not re.fullmatch("[0-9]{1,5}", data_port) or int(data_port) > LAST_PORT or not info.port:
        return None
    addresses = [ipaddress.ip_address(text) for text in info.parsed_addresses()]
    hosts = [str(one) for one in addresses if not one.is_link_local]
    return AnnouncedHome(
        member=texts.get(b"address", "").partition("@")[2],
        root=texts.get(b"root", ""),
        calls=[join_host_port(host, info.port) for host in hosts],
        data=[join_host_port(host, int(data_port)) for host in hosts],
    )
