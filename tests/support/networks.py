"""Several hosts on one machine: network namespaces joined by a bridge, lines that a test cuts with nftables.

    net = Network(); alice = net.host("alice"); net.cut("alice", "bob"); net.heal()
    net.line(Line(rtt_ms=140, mbit=40)); net.line(Line(rtt_ms=5), "alice", "bob")  # as between homes far apart
    net.host("carol", router=True)  # behind a home router, which lets in what `forward` names; see support.routers

Everything is made by the test and taken away by `close`; traffic never leaves these namespaces.
"""

import fcntl
import itertools
import json
import os
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Iterator
from dataclasses import asdict, dataclass, field
from pathlib import Path

import pytest
from support.routers import router_rules

_SERIAL = itertools.count(1)
LAN_ADDRESS = "192.168.1.10"  # of every host behind a router, as real homes share their networks' addresses


def require_namespaces() -> None:
    """Skip on a machine without root, ip or nft; CI must have them."""
    missing = [tool for tool in ("ip", "nft", "nsenter") if shutil.which(tool) is None]
    if os.geteuid() != 0 or missing or not Path("/proc/self/ns/net").exists():
        reason = f"network namespaces need root, ip, nft and nsenter (missing: {', '.join(missing) or 'root'})"
        if os.environ.get("CI"):
            pytest.fail(reason)
        pytest.skip(reason)


def _run(*words: str, text: str | None = None) -> str:
    return subprocess.run(words, input=text, check=True, capture_output=True, text=True, timeout=30).stdout


def _limit(namespace: str, device: str, mbit: float) -> None:
    _run(*f"tc -n {namespace} qdisc replace dev {device} root tbf rate {mbit}mbit burst 32k latency 200ms".split())


@dataclass(frozen=True)
class Line:
    """What lies between two hosts. `mbit` each way, 0: no limit; packets wait for `buffer_ms`, then they are lost."""

    rtt_ms: float = 0.0
    jitter_ms: float = 0.0  # up to so much more, each way
    mbit: float = 0.0
    buffer_ms: float = 200.0
    loss_percent: float = 0.0


@dataclass(frozen=True)
class Host:
    """One namespace: its name for `nsenter --net=/run/netns/NAME`, its own address, and the one that others see."""

    namespace: str
    address: str
    address_6: str = ""
    public_address: str = ""

    @property
    def prefix(self) -> list[str]:
        """Words before a command that shall run there; unlike `ip netns exec` they leave its mounts alone."""
        return ["nsenter", f"--net=/run/netns/{self.namespace}", "--"]


@dataclass
class Network:
    """One bridge and its hosts."""

    hosts: dict[str, Host] = field(default_factory=dict)
    _routers: dict[str, str] = field(default_factory=dict)  # host -> the namespace of its router
    _machines: list[Host] = field(default_factory=list)  # that are not on the bridge
    _lines: dict[str, Line] = field(default_factory=dict)  # "HOST HOST", by name
    _line: Line = field(default_factory=Line)  # between all others
    _carrier: subprocess.Popen[str] | None = None
    prefix: str = "10.77.0"  # of the addresses on the bridge; "203.0.113" where they must count as public
    _tag: str = field(default_factory=lambda: f"c{os.getpid() % 100_000}x{next(_SERIAL)}")

    def __post_init__(self) -> None:
        _run("ip", "netns", "add", self._bridge)
        _run("ip", "-n", self._bridge, "link", "add", "br0", "type", "bridge")
        _run("ip", "-n", self._bridge, "link", "set", "br0", "up")

    @property
    def _bridge(self) -> str:
        return f"{self._tag}-br"

    def host(self, name: str, *, families: str = "46", router: bool = False) -> Host:
        """A new host on the bridge; with a router it stands in a network of its own, which only IPv4 leaves."""
        number = len(self.hosts) + 1
        address, address_6 = f"{self.prefix}.{number}", f"fd77::{number}"
        outside = f"{self._tag}-{name}r" if router else f"{self._tag}-{name}"
        self._attach(outside, number, "46" if router else families)
        made = Host(outside, address, address_6, address)
        if router:
            made = Host(f"{self._tag}-{name}", LAN_ADDRESS, "", address)
            self._routers[name] = outside
            self._put_behind(outside, made.namespace)
        elif "4" not in families:
            made = Host(outside, address_6, address_6, address_6)
        self.hosts[name] = made
        if self._carrier is not None:
            self._carry()
        return made

    def _attach(self, namespace: str, number: int, families: str) -> None:
        _run("ip", "netns", "add", namespace)
        _run(
            "ip",
            "-n",
            self._bridge,
            "link",
            "add",
            f"p{number}",
            "type",
            "veth",
            "peer",
            "name",
            "eth0",
            "netns",
            namespace,
        )
        _run("ip", "-n", self._bridge, "link", "set", f"p{number}", "master", "br0", "up")
        if "4" in families:
            _run("ip", "-n", namespace, "addr", "add", f"{self.prefix}.{number}/24", "dev", "eth0")
        if "6" in families:
            _run("ip", "-n", namespace, "addr", "add", f"fd77::{number}/64", "dev", "eth0", "nodad")
        for device in ("lo", "eth0"):
            _run("ip", "-n", namespace, "link", "set", device, "up")

    def _put_behind(self, router: str, namespace: str) -> None:
        _run("ip", "netns", "add", namespace)
        _run("ip", "-n", router, "link", "add", "lan", "type", "veth", "peer", "name", "eth0", "netns", namespace)
        _run("ip", "-n", router, "addr", "add", "192.168.1.1/24", "dev", "lan")
        _run("ip", "-n", router, "link", "set", "lan", "up")
        _run("ip", "-n", namespace, "addr", "add", f"{LAN_ADDRESS}/24", "dev", "eth0")
        for device in ("lo", "eth0"):
            _run("ip", "-n", namespace, "link", "set", device, "up")
        _run("ip", "-n", namespace, "route", "add", "default", "via", "192.168.1.1")
        _run("nsenter", f"--net=/run/netns/{router}", "--", "sysctl", "-qw", "net.ipv4.ip_forward=1")
        _run("nsenter", f"--net=/run/netns/{router}", "--", "nft", "-f", "-", text=router_rules())

    def second_machine(self, name: str) -> Host:
        """Another machine in the network behind a host's router. It reaches that host alone."""
        made = Host(f"{self._tag}-{name}2", "192.168.1.11")
        self._machines.append(made)
        _run("ip", "netns", "add", made.namespace)
        first = self.hosts[name].namespace
        _run("ip", "-n", first, "link", "add", "eth1", "type", "veth", "peer", "name", "eth1", "netns", made.namespace)
        _run("ip", "-n", first, "link", "set", "eth1", "up")
        _run("ip", "-n", first, "route", "add", made.address, "dev", "eth1")
        _run("ip", "-n", made.namespace, "addr", "add", f"{made.address}/24", "dev", "eth1")
        for device in ("lo", "eth1"):
            _run("ip", "-n", made.namespace, "link", "set", device, "up")
        return made

    def forward(self, name: str, ports: Iterable[int]) -> None:
        """Have a host's router let others in to these ports."""
        for port in ports:
            rule = f'add rule inet home before iifname "eth0" tcp dport {port} dnat ip to {LAN_ADDRESS}\n'
            _run("nsenter", f"--net=/run/netns/{self._routers[name]}", "--", "nft", "-f", "-", text=rule)

    def router(self, name: str) -> list[str]:
        """Words before a command that shall run on a host's router."""
        return ["nsenter", f"--net=/run/netns/{self._routers[name]}", "--"]

    def line(self, line: Line, *between: str) -> None:
        """What lies between two hosts, or, when none are named, between all that have no line of their own."""
        if between:
            self._lines[" ".join(sorted(between))] = line
        else:
            self._line = line
        self._carry()

    def limit_download(self, name: str, mbit: float) -> None:
        """What a host can receive from all others together."""
        _limit(self._bridge, f"p{list(self.hosts).index(name) + 1}", mbit)

    def limit_upload(self, name: str, mbit: float) -> None:
        """What a host can send to all others together."""
        _limit(self._routers.get(name, self.hosts[name].namespace), "eth0", mbit)

    def _carry(self) -> None:
        """Tell the program that takes the bridge's place how things stand."""
        if self._carrier is None:
            self._carrier = subprocess.Popen(
                [
                    "nsenter",
                    f"--net=/run/netns/{self._bridge}",
                    "--",
                    sys.executable,
                    str(Path(__file__).with_name("carry_packets.py")),
                ],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
            )
        ports = {f"p{number}": name for number, name in enumerate(self.hosts, 1)}
        for port, name in ports.items():
            _run("ip", "-n", self._bridge, "link", "set", port, "nomaster", "promisc", "on")
            # packets of the size that a line carries, not the large ones that a kernel hands to itself
            outside = self._routers.get(name, self.hosts[name].namespace)
            _run("ip", "-n", outside, "link", "set", "eth0", "gso_max_segs", "1")
        told = {
            "ports": ports,
            "line": asdict(self._line),
            "lines": {pair: asdict(line) for pair, line in self._lines.items()},
        }
        assert self._carrier.stdin is not None
        assert self._carrier.stdout is not None
        self._carrier.stdin.write(json.dumps(told) + "\n")
        self._carrier.stdin.flush()
        assert self._carrier.stdout.readline() == "ready\n"

    def passed_bytes(self, name: str) -> int:
        """Bytes that a host sent and received on the bridge so far."""
        return sum(self.sent_and_received_bytes(name))

    def sent_and_received_bytes(self, name: str) -> tuple[int, int]:
        counters = _run("ip", "-j", "-s", "-n", self._bridge, "link", "show", f"p{list(self.hosts).index(name) + 1}")
        both = json.loads(counters)[0]["stats64"]
        return int(both["rx"]["bytes"]), int(both["tx"]["bytes"])

    def move(self, name: str, address: str) -> None:
        """Give a host another address, or none; its `Host` keeps the one it was made with."""
        namespace = self.hosts[name].namespace
        _run("ip", "-n", namespace, "addr", "flush", "dev", "eth0", "scope", "global")
        if address:
            _run("ip", "-n", namespace, "addr", "add", f"{address}/24", "dev", "eth0")

    def cut(self, one: str, other: str) -> None:
        """Drop everything between two hosts, both ways, without a word to either."""
        self.cut_one_way(one, other)
        self.cut_one_way(other, one)

    def cut_one_way(self, sender: str, receiver: str) -> None:
        """Drop what `sender` sends to `receiver`; answers of the receiver still pass."""
        rules = (
            "table ip cut {\nchain in {\ntype filter hook input priority 0\n}\n}\n"
            f"add rule ip cut in ip saddr {self.hosts[sender].address} drop\n"
        )
        _run(*self.hosts[receiver].prefix, "nft", "-f", "-", text=rules)

    def drop_large_packets(self, receiver: str, mtu: int) -> None:
        """Lose larger ones on their way to a host, without a word to the sender. It takes a `line`: no offloading."""
        rule = f'iifname "eth0" meta length > {mtu} drop'
        rules = f"table inet mtu {{ chain in {{ type filter hook prerouting priority -400; {rule}; }}; }}"
        namespace = self._routers.get(receiver, self.hosts[receiver].namespace)
        _run("nsenter", f"--net=/run/netns/{namespace}", "--", "nft", "-f", "-", text=rules)

    def heal(self) -> None:
        """Remove every cut."""
        for host in self.hosts.values():
            _run(*host.prefix, "nft", "flush", "ruleset")

    def close(self) -> None:
        """Take everything away; what still runs in a namespace keeps it until it ends."""
        if self._carrier is not None:
            self._carrier.communicate()  # it ends with its input
        hosts = [host.namespace for host in (*self.hosts.values(), *self._machines)]
        for namespace in [*hosts, *self._routers.values(), self._bridge]:
            _run("ip", "netns", "delete", namespace)


@pytest.fixture
def multicast() -> Iterator[None]:
    """Loopback's multicast, for one test of this machine at a time; skips where there is none, CI must have it."""
    with (Path(tempfile.gettempdir()) / f"multicast-{os.getuid()}.lock").open("w") as turn:
        fcntl.flock(turn, fcntl.LOCK_EX)
        _require_multicast()
        yield


def _require_multicast() -> None:
    with (
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as receiver,
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender,
    ):
        here, group = socket.inet_aton("127.0.0.1"), socket.inet_aton("224.0.0.251")
        try:
            receiver.bind(("", 0))
            receiver.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, group + here)
            receiver.settimeout(2)
            sender.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, here)
            sender.sendto(b"there", ("224.0.0.251", receiver.getsockname()[1]))
            receiver.recv(16)
        except OSError as error:
            if os.environ.get("CI"):
                pytest.fail(f"there is no multicast on this machine's loopback: {error}")
            pytest.skip(f"there is no multicast on this machine's loopback: {error}")
