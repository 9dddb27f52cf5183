"""Home routers of `support.networks`: how they translate addresses, what makes them forget, and UPnP on them.

set_nat(net.router("alice"), "random")       preserving: a connection keeps its port; random: the router picks one;
                                             closed: keeps it, but answers unasked packets with a reset
forget_connections(net.router("alice"))      as at a restart
with port_opener(net.router("alice"), tmp_path): ...     UPnP, NAT-PMP and PCP
"""

import contextlib
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

__all__ = ["forget_connections", "port_opener", "renumber", "router_rules", "set_nat"]

PACKAGE = "miniupnpd-nftables"
RULES = """
table inet home
delete table inet home
table inet home {{
    chain before {{ type nat hook prerouting priority -100; jump opened_before; }}
    chain after {{ type nat hook postrouting priority 100; meta nfproto ipv4 oifname "eth0" {translate}; }}
    chain arriving {{
        type filter hook input priority 0; policy drop;
        ct state established,related accept
        iifname {{ "lan", "lo" }} accept
        meta l4proto icmp accept
        meta l4proto tcp {refuse}
    }}
    chain through {{
        type filter hook forward priority 0; policy drop;
        ct state established,related accept
        ct status dnat accept
        iifname "lan" accept
    }}
    chain opened {{ }}
    chain opened_before {{ }}
    chain opened_after {{ }}
}}
"""
FLUSH = """
import socket, struct
with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, 12) as netfilter:  # NETLINK_NETFILTER
    body = struct.pack("=BBH", socket.AF_INET, 0, 0)
    netfilter.send(struct.pack("=IHHII", 16 + len(body), 0x102, 5, 1, 0) + body)  # delete all, and say so
    assert struct.unpack_from("=i", netfilter.recv(4096), 16)[0] == 0
"""
# It refuses private and documentation addresses as its own, so it is told another, to which nobody sends anything.
DAEMON = """
ext_ifname=eth0
ext_ip=192.0.1.11
listening_ip=lan
enable_natpmp={natpmp}
enable_upnp={upnp}
secure_mode=yes
upnp_table_name=home
upnp_nat_table_name=home
upnp_forward_chain=opened
upnp_nat_chain=opened_before
upnp_nat_postrouting_chain=opened_after
allow 1024-65535 192.168.1.0/24 1024-65535
deny 0-65535 0.0.0.0/0 0-65535
"""


def router_rules(mode: str = "preserving") -> str:
    """What a router's kernel is told. `mode` as above."""
    return RULES.format(
        translate="masquerade fully-random" if mode == "random" else "masquerade",
        refuse="reject with tcp reset" if mode == "closed" else "drop",
    )


def set_nat(router: Sequence[str], mode: str) -> None:
    """Change how it translates; what was opened is closed, connections go on."""
    _run(router, "nft", "-f", "-", text=router_rules(mode))


def forget_connections(router: Sequence[str]) -> None:
    """It loses all its mappings."""
    _run(router, sys.executable, "-c", FLUSH)


def renumber(router: Sequence[str], address: str) -> None:
    """The provider gives it another address."""
    _run(router, "ip", "-4", "addr", "flush", "dev", "eth0")
    _run(router, "ip", "addr", "add", f"{address}/24", "dev", "eth0")


@contextlib.contextmanager
def port_opener(router: Sequence[str], folder: Path, *, upnp: bool = True, natpmp: bool = True) -> Iterator[None]:
    """A router on which programs may open ports. `natpmp`: NAT-PMP and PCP."""
    said = {"upnp": "yes" if upnp else "no", "natpmp": "yes" if natpmp else "no"}
    settings, log = folder / "miniupnpd.conf", folder / "miniupnpd.log"
    settings.write_text(DAEMON.format(**said))
    with log.open("wb") as out:
        daemon = subprocess.Popen(
            [*router, str(_program()), "-d", "-f", str(settings), "-P", str(folder / "miniupnpd.pid")],
            stdout=out,
            stderr=out,
        )
    try:
        yield
    finally:
        daemon.terminate()
        daemon.wait(10)


def _program() -> Path:
    """Debian's daemon, taken out of its package: installing it would start it on this machine."""
    if installed := shutil.which("miniupnpd"):
        return Path(installed)
    folder = Path(tempfile.gettempdir()) / f"{PACKAGE}-{os.getuid()}"
    program = folder / "usr/sbin/miniupnpd"
    if not program.exists():
        with tempfile.TemporaryDirectory() as download:
            try:
                try:
                    _run((), "apt-get", "download", "-qq", PACKAGE, cwd=download)
                except subprocess.CalledProcessError:  # no lists of packages yet
                    _run((), "apt-get", "update", "-qq")
                    _run((), "apt-get", "download", "-qq", PACKAGE, cwd=download)
                (package,) = Path(download).glob("*.deb")
                _run((), "dpkg", "-x", str(package), str(folder))
            except (OSError, ValueError, subprocess.SubprocessError) as error:
                if os.environ.get("CI"):
                    pytest.fail(f"{PACKAGE} cannot be had: {error}")
                pytest.skip(f"{PACKAGE} cannot be had: {error}")
    return program


def _run(router: Sequence[str], *words: str, text: str | None = None, cwd: str | None = None) -> None:
    subprocess.run([*router, *words], input=text, check=True, capture_output=True, text=True, timeout=60, cwd=cwd)
