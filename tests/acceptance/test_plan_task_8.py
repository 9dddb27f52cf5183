"""The plan's lines for task 8: two homes with three lines between them, of which some fail."""

import re
from pathlib import Path

import pytest
from support.networks import Line
from support.newcomers import Newcomer
from support.three_lines import ThreeLines
from support.three_lines import lines as lines

PORTS = [8001, 8002]


@pytest.mark.long
def test_the_lines_of_the_plan(lines: ThreeLines, tmp_path: Path) -> None:
    """Without the internet alice's home goes on by VPN, and says so; also when a call back answers sooner."""
    lines.set("vpn", Line(rtt_ms=200, mbit=45))
    alice, bob = (Newcomer(lines.hosts[name], tmp_path / name) for name in ("alice", "bob"))
    told = {
        name: " ".join(f"--endpoint {endpoint}" for endpoint in lines.endpoints(name, PORTS))
        for name in ("alice", "bob")
    }
    try:
        alice.type(f"collective federation init --domain media.collective --member alice {told['alice']}")
        alice.type("collective coordinator --federation --storage 25TB")
        shown = alice.type("collective federation invite create")
        code = re.search(r"[0-9A-Z]{4}(?:-[0-9A-Z]{4}){3}", shown)
        assert code, shown
        invite = f"{code[0]}@192.168.7.1:8002"
        bob.type(f"collective federation join --invite {invite} --domain bob.garage.collective {told['bob']}")
        bob.type("collective coordinator --federation --storage 20TB")
        lines.cut("lan")
        said = alice.type("collective test network --fail-direct --member bob@garage.collective --duration 4s")
        assert re.search(r"out of use: direct\n(.*\n)*.* s  vpn 10\.8\.0\.2:8001", said), said
        lines.cut("direct")
        shown = alice.type("collective status --show-connections")
        assert re.search(r"\* vpn +10\.8\.0\.2:8001 .* in use", shown), shown
    finally:
        for person in (alice, bob):
            person.leave()
