"""Two homes joined by three lines at once, as real ones are: an own network, the internet, a VPN.

    lines = ThreeLines({"lan": Line(1, mbit=200), "direct": Line(30, mbit=60), "vpn": Line(60, mbit=40)})
    lines.cut("lan"); lines.mend("lan"); lines.set("direct", Line(30, loss_percent=2))

Each home is one network namespace with one device for each line; traffic never leaves them.
"""

import json
import os
import subprocess
import sys
from collections.abc import Iterator, Mapping
from dataclasses import asdict
from pathlib import Path

import pytest
from support.networks import Host, Line, require_namespaces

__all__ = ["KINDS", "ThreeLines", "lines"]

KINDS = ("lan", "direct", "vpn")
NETWORKS = {"lan": "192.168.7", "direct": "203.0.113", "vpn": "10.8.0"}
HOMES = ("alice", "bob")
CUT = Line(loss_percent=100.0)


@pytest.fixture
def lines() -> Iterator[ThreeLines]:
    """As many homes have them: a fast own network, a thinner way over the internet, a slow VPN."""
    require_namespaces()
    made = ThreeLines(
        {"lan": Line(rtt_ms=2, mbit=150), "direct": Line(rtt_ms=30, mbit=60), "vpn": Line(rtt_ms=70, mbit=45)},
        f"t{os.getpid() % 100_000}",
    )
    yield made
    made.close()


def _run(*words: str, text: str | None = None) -> str:
    return subprocess.run(words, input=text, check=True, capture_output=True, text=True, timeout=30).stdout


class ThreeLines:
    """The namespaces and what carries their packets."""

    def __init__(self, lines: Mapping[str, Line], tag: str) -> None:
        self._lines = dict(lines)
        self._cut: set[str] = set()
        self._middle = f"{tag}-middle"
        self.hosts = {home: Host(f"{tag}-{home}", "0.0.0.0") for home in HOMES}
        _run("ip", "netns", "add", self._middle)
        for number, home in enumerate(HOMES, 1):
            namespace = self.hosts[home].namespace
            _run("ip", "netns", "add", namespace)
            _run("ip", "-n", namespace, "link", "set", "lo", "up")
            for kind in KINDS:
                _run(
                    "ip",
                    "-n",
                    self._middle,
                    "link",
                    "add",
                    f"{home}-{kind}",
                    "type",
                    "veth",
                    "peer",
                    "name",
                    kind,
                    "netns",
                    namespace,
                )
                _run("ip", "-n", self._middle, "link", "set", f"{home}-{kind}", "promisc", "on", "up")
                _run("ip", "-n", namespace, "addr", "add", f"{NETWORKS[kind]}.{number}/24", "dev", kind)
                _run("ip", "-n", namespace, "link", "set", kind, "gso_max_segs", "1", "up")
        self._carrier = subprocess.Popen(
            [
                "nsenter",
                f"--net=/run/netns/{self._middle}",
                "--",
                sys.executable,
                str(Path(__file__).with_name("carry_packets.py")),
            ],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self._tell()

    def endpoints(self, home: str, ports: list[int]) -> list[str]:
        """What the home tells others of itself."""
        number = HOMES.index(home) + 1
        return [f"{kind}:{NETWORKS[kind]}.{number}:{ports[0]},{ports[1]}" for kind in KINDS]

    def cut(self, *kinds: str) -> None:
        """Lose everything on these lines, without a word to anybody."""
        self._cut.update(kinds)
        self._tell()

    def mend(self, *kinds: str) -> None:
        self._cut.difference_update(kinds)
        self._tell()

    def set(self, kind: str, line: Line) -> None:
        self._lines[kind] = line
        self._tell()

    def drop_one_way(self, kind: str, receiver: str) -> None:
        """What comes to a home over this line is lost; what it sends arrives. Until `heal`."""
        rules = f'table ip cut {{ chain in {{ type filter hook input priority 0; iifname "{kind}" drop; }}; }}'
        _run(*self.hosts[receiver].prefix, "nft", "-f", "-", text=rules)

    def drop_contents(self, kind: str) -> None:
        """Connections are accepted over this line, and what is sent on them is lost. Until `heal`."""
        rule = f'iifname "{kind}" ip length > 80 drop'
        rules = f"table ip cut {{ chain in {{ type filter hook input priority 0; {rule}; }}; }}"
        for host in self.hosts.values():
            _run(*host.prefix, "nft", "-f", "-", text=rules)

    def forget_connections(self) -> None:
        """As routers that restart: what the open connections send is lost on all lines, new ones pass. Until `heal`.
        The kernel tracks connections only while a rule asks for it, so it takes the open ones for new."""
        rule = "ct state new tcp flags & syn == 0 drop"
        chains = (
            f'chain in {{ type filter hook input priority 0; iifname != "lo" {rule}; }}; '
            f'chain out {{ type filter hook output priority 0; oifname != "lo" {rule}; }};'
        )
        for host in self.hosts.values():
            _run(*host.prefix, "nft", "-f", "-", text=f"table ip cut {{ {chains} }}")

    def heal(self) -> None:
        """Take back the rules that lose packets."""
        for host in self.hosts.values():
            _run(*host.prefix, "nft", "flush", "ruleset")

    def passed_bytes(self, kind: str) -> int:
        """Bytes that alice sent and received over this line so far."""
        shown = _run("ip", "-j", "-s", "-n", self._middle, "link", "show", f"alice-{kind}")
        both = json.loads(shown)[0]["stats64"]
        return int(both["rx"]["bytes"]) + int(both["tx"]["bytes"])

    def close(self) -> None:
        self._carrier.communicate()  # it ends with its input
        for namespace in (*(host.namespace for host in self.hosts.values()), self._middle):
            _run("ip", "netns", "delete", namespace)

    def _tell(self) -> None:
        ports = {f"{home}-{kind}": f"{home}-{kind}" for home in HOMES for kind in KINDS}
        lines = {f"alice-{kind} bob-{kind}": asdict(CUT if kind in self._cut else self._lines[kind]) for kind in KINDS}
        assert self._carrier.stdin is not None
        assert self._carrier.stdout is not None
        self._carrier.stdin.write(json.dumps({"ports": ports, "line": asdict(CUT), "lines": lines}) + "\n")
        self._carrier.stdin.flush()
        assert self._carrier.stdout.readline() == "ready\n"
