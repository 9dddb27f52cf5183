"""The mDNS process on this machine's loopback: found by name, gone on time, and what liars and floods can do to it."""

import asyncio
import json
import os
import signal
import socket
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any

import ifaddr
import pytest
from support.writing import Events
from zeroconf import DNSAddress, DNSOutgoing, DNSPointer, DNSService, DNSText, RecordUpdate
from zeroconf.asyncio import AsyncServiceInfo

from collective.core.observe import SILENT
from collective.daemon.mdns import (
    MAX_ADDRESSES,
    MAX_PLACES,
    SERVICE,
    LocalDiscovery,
    _Answers,
    _home,
    is_wanted,
    own_interfaces,
)

ROOT = "5a" * 32
GROUP = ("224.0.0.251", 5353)
RESPONSE, IN, FLUSH, A, SRV, TXT, PTR = 0x8400, 1, 0x8000, 1, 33, 16, 12
FOR_EVER = 2**31 - 1


def discovery(name: str, root: str = ROOT) -> LocalDiscovery:
    return LocalDiscovery(f"{name}.media.collective", root, SILENT)


class Child:
    """An mDNS process and the lines it is asked and tells."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self.process = process

    async def told(self) -> dict[str, Any]:
        assert self.process.stdout is not None
        line = await self.process.stdout.readline()
        assert line, "the process ended"
        return dict(json.loads(line))

    async def ask(self, name: str) -> list[str]:
        assert self.process.stdin is not None
        self.process.stdin.write(json.dumps({"member": f"{name}.media.collective"}).encode() + b"\n")
        answer = await self.told()
        assert answer["member"] == f"{name}.media.collective"
        return list(answer["places"])

    async def end(self) -> int:
        """Nobody asks any more: the exit code."""
        assert self.process.stdin is not None
        self.process.stdin.close()
        return await self.process.wait()

    def resident_bytes(self) -> int:
        return int(Path(f"/proc/{self.process.pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


@asynccontextmanager
async def running(name: str, port: int) -> AsyncIterator[Child]:
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        "-m",
        "collective.cli.main",
        "mdns",
        "--member",
        f"{name}.media.collective",
        "--root",
        ROOT,
        "--host",
        "127.0.0.1",
        "--port",
        str(port),
        "--lane",
        str(port + 1),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
    )
    child = Child(process)
    try:
        assert await child.told() == {"announced": ["127.0.0.1"]}
        yield child
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()


@contextmanager
def sender() -> Iterator[socket.socket]:
    """Somebody on this network who sends what he likes."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as made:
        made.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, socket.inet_aton("127.0.0.1"))
        yield made


def lie(instance: str, port: int, *addresses: str, seconds: int = FOR_EVER) -> bytes:
    """A packet that says where a member is, and that nothing else is true."""
    out, host = DNSOutgoing(RESPONSE), f"{instance}.local."
    name = f"{instance}.{SERVICE}"
    out.add_answer_at_time(DNSPointer(SERVICE, PTR, IN, seconds, name), 0)
    out.add_answer_at_time(DNSService(name, SRV, IN | FLUSH, seconds, 0, 0, port, host), 0)
    out.add_answer_at_time(DNSText(name, TXT, IN | FLUSH, seconds, b""), 0)
    for address in addresses:
        out.add_answer_at_time(DNSAddress(host, A, IN | FLUSH, seconds, socket.inet_aton(address)), 0)
    (packet,) = out.packets()
    return packet


async def repeating(packets: list[bytes], pause_seconds: float) -> None:
    with sender() as sending:
        while True:
            for packet in packets:
                sending.sendto(packet, GROUP)
            await asyncio.sleep(pause_seconds)


@asynccontextmanager
async def meanwhile(work: Any) -> AsyncIterator[None]:
    task = asyncio.create_task(work)
    await asyncio.sleep(0)  # it has begun
    try:
        yield
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


def test_the_name_of_a_member() -> None:
    """Everybody of a federation computes the same, as docs/protocol/discovery has it, and it is one DNS label."""
    here = discovery("alice")
    assert here.instance("bob.media.collective") == "bob-79a8915ffa2cca89"
    assert discovery("carol").instance("bob.media.collective") == here.instance("bob.media.collective")
    other = discovery("alice", root="5b" * 32)
    assert other.instance("bob.media.collective") != here.instance("bob.media.collective"), "another federation"
    assert len(here.instance(f"{'b' * 63}.media.collective")) <= 63


@pytest.mark.parametrize(
    ("configured", "host", "wanted"),
    [
        (None, "127.0.0.1", False),
        (None, "::1", False),
        (None, "localhost", False),
        (None, "0.0.0.0", True),
        (None, "192.168.1.10", True),
        (None, "nas.example.org", True),
        (True, "127.0.0.1", True),
        (False, "0.0.0.0", False),
    ],
)
def test_who_is_announced(configured: bool | None, host: str, wanted: bool) -> None:
    """A home that others can reach, unless the configuration says otherwise."""
    assert is_wanted(configured, host) is wanted


def test_own_addresses() -> None:
    """Where one listens everywhere loopback is not told to others; elsewhere it is that address alone."""
    for everywhere in ("0.0.0.0", "::"):
        assert not any(interface.ip.is_loopback for interface in own_interfaces(everywhere))
    assert [str(interface.ip) for interface in own_interfaces("127.0.0.1")] == ["127.0.0.1"]


def test_container_networks_do_not_hide_the_homes_own(monkeypatch: pytest.MonkeyPatch) -> None:
    """A machine with more bridges than addresses are told: the network that leads out comes first."""

    def adapter(name: str, address: str) -> ifaddr.Adapter:
        return ifaddr.Adapter(name, name, [ifaddr.IP(address, 24, name)])

    bridges = [adapter(f"br-{number}", f"172.{number}.0.1") for number in range(17, 37)]
    monkeypatch.setattr("ifaddr.get_adapters", lambda: [*bridges, adapter("uplink7", "192.168.1.10")])
    monkeypatch.setattr("collective.daemon.mdns.uplink_names", lambda: {"uplink7"})
    found = own_interfaces("0.0.0.0")
    assert str(found[0]) == "192.168.1.10/24"
    assert len(found) == MAX_ADDRESSES


@pytest.mark.long
async def test_found_by_name_and_gone_on_time(multicast: None) -> None:
    """Asked and answered between two processes; one that ends says so; somebody else is nobody."""
    async with running("alice", 18001) as alice, running("bob", 18101) as bob:
        assert await alice.ask("bob") == ["127.0.0.1:18101"]
        assert await bob.ask("alice") == ["127.0.0.1:18001"]
        assert await alice.ask("carol") == []
        assert await bob.end() == 0
        assert await alice.ask("bob") == []
        async with running("bob", 18102):
            assert await alice.ask("bob") == ["127.0.0.1:18102"], "the same member, at another place"
        alice.process.send_signal(signal.SIGTERM)
        assert await alice.process.wait() == 0


@pytest.mark.long
async def test_found_through_a_reflector(multicast: None) -> None:
    """Avahi's reflector passes an answer on in two packets: the port, then the address."""
    instance, later = discovery("alice").instance("bob.media.collective"), DNSOutgoing(RESPONSE)
    later.add_answer_at_time(DNSAddress(f"{instance}.local.", A, IN | FLUSH, 120, socket.inet_aton("127.0.0.7")), 0)
    packets = [lie(instance, 18101), *later.packets()]
    async with running("alice", 18001) as alice, meanwhile(repeating(packets, 0.02)):
        assert await alice.ask("bob") == ["127.0.0.7:18101"]


@pytest.mark.parametrize("order", [list, reversed])
def test_port_and_address_may_arrive_in_either_order(order) -> None:
    """zeroconf drops repeated packets for 0.8 s, each by itself, so the port of an answer may be the later one."""
    name, host = f"bob.{SERVICE}", "bob.local."
    port = DNSService(name, SRV, IN, 120, 0, 0, 18101, host)
    answers = _Answers(name, host)
    for record in order([port, DNSAddress(host, A, IN, 120, socket.inet_aton("127.0.0.7"))]):
        answers.async_update_records(None, 0.0, [RecordUpdate(record)])
    assert [(str(address), port) for address, port in answers.places] == [("127.0.0.7", 18101)]


@pytest.mark.long
async def test_a_liar_hides_nobody_and_sends_nobody_away(multicast: None) -> None:
    """Others' answers for a member come beside its own, as places on this network alone."""
    away = ("8.8.8.8", "224.0.0.1", "0.0.0.0", "255.255.255.255", "192.168.1.66")
    async with running("alice", 18001) as alice, running("bob", 18101):
        instance = discovery("alice").instance("bob.media.collective")
        async with meanwhile(repeating([lie(instance, 666, "127.0.0.66", *away), lie(instance, 22)], 0.02)):
            for _ in range(3):
                found = await alice.ask("bob")
                assert "127.0.0.1:18101" in found
                assert set(found) <= {"127.0.0.1:18101", "127.0.0.66:666", "127.0.0.66:22"}, found
        assert await alice.ask("bob") == ["127.0.0.1:18101"], "what was told for ever is asked again"
        with sender() as sending:
            for port in range(1000, 1500):
                sending.sendto(lie(f"{instance}", port, "127.0.0.66"), GROUP)
        assert len(await alice.ask("bob")) <= MAX_PLACES


@pytest.mark.long
async def test_a_flood_is_survived(multicast: None) -> None:
    """Tens of thousands of announcements and broken packets: memory stays bounded, and members are found after it."""
    async with running("alice", 18001) as alice, running("bob", 18101):
        await alice.ask("bob")
        before = alice.resident_bytes()
        with sender() as sending:
            for number in range(30_000):
                sending.sendto(lie(f"x{number}", number % 60_000 + 1, "127.0.0.66"), GROUP)
                if number % 3 == 0:
                    sending.sendto(os.urandom(number % 1400), GROUP)
                if number % 100 == 0:
                    await asyncio.sleep(0)
        for _ in range(5):
            if await alice.ask("bob") == ["127.0.0.1:18101"]:
                break
        else:
            pytest.fail("bob is not found any more")
        assert alice.resident_bytes() - before < 40 << 20


@pytest.mark.long
async def test_the_asking_side(multicast: None) -> None:
    """Before and after it runs nobody is found and nothing is amiss; while it runs, who is there."""
    events = Events()
    alice = LocalDiscovery("alice.media.collective", ROOT, events)
    assert await alice.places("bob.media.collective") == []
    async with running("bob", 18101), meanwhile(alice.run("127.0.0.1", 18001, 18002)):
        assert await alice.places("bob.media.collective") == ["127.0.0.1:18101"]
        both = await asyncio.gather(alice.places("bob.media.collective"), alice.places("bob.media.collective"))
        assert both == [["127.0.0.1:18101"]] * 2
    assert events.named("mdns.announced") == [{"addresses": "127.0.0.1"}]
    assert await alice.places("bob.media.collective") == []


@pytest.mark.parametrize(("port", "is_listed"), [("8002", True), ("65536", False), ("\u0668", False), ("", False)])
def test_a_home_without_a_valid_data_port_is_not_listed(port: str, is_listed: bool) -> None:
    """One malformed address would end a `join` before any other home is asked."""
    info = AsyncServiceInfo(SERVICE, f"bob.{SERVICE}", 8001, properties={"lane": port}, parsed_addresses=["127.0.0.1"])
    assert (_home(info) is not None) is is_listed
