"""What routers are asked and answer: the packets of the RFCs, and whatever else may come."""

import asyncio
import errno
import http.server
import itertools
import json
import socket
import struct
import threading
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock
from urllib.parse import urlsplit
from xml.etree import ElementTree

import pytest
from hypothesis import given
from hypothesis import strategies as st

from collective.core.errors import CollectiveError, Corrupt, Refused, Unreachable
from collective.core.observe import SILENT
from collective.daemon import router_ports
from collective.daemon.home import Home
from collective.net.port_mapping import ask, igd, upnp
from collective.net.port_mapping.gateways import Gateway, parse_ipv4_routes, parse_ipv6_routes
from collective.net.port_mapping.packets import (
    OpenedPort,
    UnsupportedVersion,
    natpmp_address,
    natpmp_opened,
    natpmp_request,
    pcp_opened,
    pcp_request,
)
from collective.net.port_mapping.public import BEHIND_ANOTHER, is_public, public_addresses
from collective.net.port_mapping.upnp import description_of

NONCE = bytes(range(12))
OUTSIDE = "203.0.113.7"
MAPPED = bytes(10) + b"\xff\xff"


def pcp_answer(result: int = 0, internal: int = 8001, external: int = 18001, nonce: bytes = NONCE) -> bytes:
    head = struct.pack(">BBBBII12x", 2, 0x81, 0, result, 900, 4711)
    return head + nonce + struct.pack(">B3xHH", 6, internal, external) + MAPPED + bytes([203, 0, 113, 7])


def test_a_request_of_pcp_is_as_the_rfc_draws_it() -> None:
    """The common header, then the MAP request of RFC 6887."""
    asked = pcp_request("192.168.1.10", 8001, 8001, 900, NONCE)
    own = MAPPED + bytes([192, 168, 1, 10])
    head = bytes([2, 1, 0, 0]) + (900).to_bytes(4, "big") + own
    assert asked == head + NONCE + bytes([6, 0, 0, 0]) + b"\x1f\x41\x1f\x41" + MAPPED + bytes(4)


def test_a_request_of_natpmp_is_as_the_rfc_draws_it() -> None:
    """Whoever withdraws a port names none outside."""
    assert natpmp_request(8001, 8001, 900) == bytes([0, 2, 0, 0]) + b"\x1f\x41\x1f\x41" + (900).to_bytes(4, "big")
    assert natpmp_request(8001, 8001, 0) == bytes([0, 2, 0, 0]) + b"\x1f\x41\0\0" + bytes(4)


def test_what_a_router_opened_is_read() -> None:
    """Also when it gives another port; answers to others' questions are let go."""
    assert pcp_opened(pcp_answer(), 8001, NONCE) == OpenedPort(8001, 18001, OUTSIDE, 900)
    assert pcp_opened(pcp_answer(nonce=bytes(12)), 8001, NONCE) is None
    assert pcp_opened(pcp_answer(), 8002, NONCE) is None
    opened = bytes([0, 130, 0, 0]) + struct.pack(">IHHI", 4711, 8001, 18001, 900)
    assert natpmp_opened(opened, 8001) == OpenedPort(8001, 18001, "", 900)
    assert natpmp_address(bytes([0, 128, 0, 0]) + bytes(4) + bytes([203, 0, 113, 7])) == OUTSIDE


def test_what_a_router_refuses_is_said() -> None:
    """In words, and a router of the older protocol is asked again in it."""
    with pytest.raises(Refused, match="does not allow"):
        pcp_opened(pcp_answer(result=2), 8001, NONCE)
    with pytest.raises(UnsupportedVersion):
        pcp_opened(bytes([0, 0x81, 0, 1, 0, 0, 0, 0]), 8001, NONCE)


def _flip(answer: bytes) -> st.SearchStrategy[bytes]:
    def changed(edits: list[tuple[int, int]]) -> bytes:
        raw = bytearray(answer)
        for place, value in edits:
            raw[place % len(raw)] = value
        return bytes(raw)

    return st.lists(st.tuples(st.integers(0, 200), st.integers(0, 255)), max_size=4).map(changed)


@given(
    st.binary(max_size=80) | _flip(pcp_answer()) | _flip(bytes([0, 130, 0, 0]) + struct.pack(">IHHI", 1, 8001, 1, 9))
)
def test_no_answer_breaks_the_readers(answer: bytes) -> None:
    """Whatever comes is a port, nothing, or an error of ours."""
    for read in (
        lambda: pcp_opened(answer, 8001, NONCE),
        lambda: natpmp_opened(answer, 8001),
        lambda: natpmp_address(answer),
    ):
        try:
            found = read()
        except CollectiveError:
            continue
        if isinstance(found, OpenedPort):
            assert found.internal_port == 8001
            assert found.external_port or not found.lifetime_seconds


FOUND = b"HTTP/1.1 200 OK\r\nST: x\r\nLocation: %s\r\n\r\n"


@pytest.mark.parametrize(
    ("answer", "url"),
    [
        (FOUND % b"http://192.168.1.1:5000/root.xml", "http://192.168.1.1:5000/root.xml"),
        (FOUND % b"http://203.0.113.5/root.xml", ""),  # of another machine
        (FOUND % b"http://192.168.1.1@203.0.113.5/", ""),
        (FOUND % b"file:///etc/passwd", ""),
        (FOUND % b"http://[192.168.1.1/", ""),
        (b"NOTIFY * HTTP/1.1\r\nLocation: http://192.168.1.1/\r\n\r\n", ""),
        (b"", ""),
    ],
)
def test_only_the_router_describes_itself(answer: bytes, url: str) -> None:
    """Anybody in the network may answer a search, and name any address."""
    assert description_of(answer, "192.168.1.1") == url


@given(st.binary(max_size=300).map(lambda text: FOUND % (b"http://" + text)))
def test_no_answer_to_a_search_breaks_its_reader(answer: bytes) -> None:
    """What is taken leads to the router."""
    url = description_of(answer, "192.168.1.1")
    assert not url or urlsplit(url).hostname == "192.168.1.1"


def test_routers_are_read_from_the_routing_tables() -> None:
    """The preferred default route first; routes without a next hop, and to networks, are none."""
    head = "Iface Destination Gateway Flags RefCnt Use Metric Mask MTU Window IRTT\n"
    table = (
        "wlan0 00000000 0101A8C0 0003 0 0 600 00000000 0 0 0\n"
        "eth0 00000000 FE01A8C0 0003 0 0 100 00000000 0 0 0\n"
        "eth0 0001A8C0 00000000 0001 0 0 100 00FFFFFF 0 0 0\n"
        "ppp0 00000000 00000000 0001 0 0 50 00000000 0 0 0\n"
    )
    assert parse_ipv4_routes(head + table) == ["192.168.1.254", "192.168.1.1"]
    zero = "0" * 32
    linked = f"{zero} 00 {zero} 00 fe80{'0' * 27}1 00000400 1 0 00000003 eth0\n"
    unreachable = f"{zero} 00 {zero} 00 {zero} ffffffff 1 0 00200200 lo\n"
    assert parse_ipv6_routes(linked + unreachable) == ["fe80::1%eth0"]


def test_most_members_know_the_public_address() -> None:
    """One that lies does not hide what the router says; home networks' addresses lead nowhere."""
    seen = {"bob": OUTSIDE, "carol": OUTSIDE, "mallory": "198.51.100.1", "dave": "192.168.1.10"}
    assert public_addresses(seen, "100.64.3.2") == [OUTSIDE]
    assert public_addresses({"mallory": "198.51.100.1"}, OUTSIDE) == ["198.51.100.1", OUTSIDE]
    assert public_addresses({}, "") == []
    assert not any(map(is_public, ("10.1.2.3", "100.64.0.1", "fd00::1", "fe80::1", "::1", "", "router")))
    assert is_public("2001:db8::1")


class _Router(asyncio.DatagramProtocol):
    """Answers each packet with what `answers` says."""

    def __init__(self, answers: Callable[[bytes], list[bytes]]) -> None:
        self._answers = answers

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport

    def datagram_received(self, data: bytes, addr: object) -> None:
        for answer in self._answers(data):
            self._transport.sendto(answer, addr)  # type: ignore[attr-defined]


async def ask_router(answers: Callable[[bytes], list[bytes]], monkeypatch: pytest.MonkeyPatch) -> OpenedPort:
    loop = asyncio.get_running_loop()
    router, _ = await loop.create_datagram_endpoint(lambda: _Router(answers), local_addr=("127.0.0.1", 0))
    monkeypatch.setattr(ask, "SERVER_PORT", router.get_extra_info("sockname")[1])
    monkeypatch.setattr(ask, "WAITS_SECONDS", (0.05, 0.1))
    try:
        return await ask.open_port(Gateway("127.0.0.1", "127.0.0.1"), 8001, 8001, 900, NONCE)
    finally:
        router.close()


@pytest.mark.parametrize("to_pcp", [[bytes([0, 0x81, 0, 1]) + bytes(4)], []])
async def test_a_router_of_the_older_protocol_opens_a_port(monkeypatch: pytest.MonkeyPatch, to_pcp) -> None:
    """It answers PCP with its own version or not at all, and to the second question."""

    def answers(asked: bytes) -> list[bytes]:
        if asked[0] == 2:
            return to_pcp
        if asked[1] == 0:
            return [bytes([0, 128, 0, 0]) + bytes(4) + bytes([203, 0, 113, 7])]
        return [bytes([0, 130, 0, 0]) + struct.pack(">IHHI", 1, 8001, 18001, 900)]

    assert await ask_router(answers, monkeypatch) == OpenedPort(8001, 18001, OUTSIDE, 900)


async def test_nonsense_before_the_answer_is_let_go(monkeypatch: pytest.MonkeyPatch) -> None:
    """And nonsense alone is an error."""
    opened = await ask_router(lambda asked: [b"\x02\x01", pcp_answer(nonce=bytes(12)), pcp_answer()], monkeypatch)
    assert opened.external_port == 18001
    with pytest.raises(Corrupt):
        await ask_router(lambda asked: [b"\x02\x01"], monkeypatch)
    with pytest.raises(Unreachable):
        await ask_router(lambda asked: [], monkeypatch)


class _Igd(http.server.BaseHTTPRequestHandler):
    """A router's UPnP: two connections to the internet, of which one is in use."""

    def do_GET(self) -> None:
        service = "<service><serviceType>{}</serviceType><controlURL>{}</controlURL></service>"
        kinds = (igd.KINDS[1] + "1", "/ppp"), (igd.KINDS[0] + "1", "/ip"), (igd.KINDS[0] + "1", "http://192.0.2.1/else")
        self._answer(200, f"<root xmlns='x'><device>{''.join(service.format(*kind) for kind in kinds)}</device></root>")

    def do_POST(self) -> None:
        body = ElementTree.fromstring(self.rfile.read(int(self.headers["Content-Length"])))
        said = {str(element.tag).rpartition("}")[2]: element.text or "" for element in body.iter()}
        action = self.headers["SOAPAction"].strip('"').rpartition("#")[2]
        assert action in said
        code, values = self.server.router.answer(self.path, action, said)  # type: ignore[attr-defined]
        fault = f"<UPnPError><errorCode>{code}</errorCode><errorDescription>no</errorDescription></UPnPError>"
        content = fault if code else "".join(f"<{name}>{value}</{name}>" for name, value in values.items())
        self._answer(500 if code else 200, f"<s:Envelope xmlns:s='y'><s:Body>{content}</s:Body></s:Envelope>")

    def _answer(self, status: int, text: str) -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text.encode())

    def log_message(self, *arguments: object) -> None:
        return None


@dataclass
class UpnpRouter:
    """`refuses`: errors of AddPortMapping by external port, and by "lease" for mappings that end."""

    refuses: dict[int | str, int] = field(default_factory=dict)
    address: str = OUTSIDE
    opened: dict[int, tuple[str, int, int]] = field(default_factory=dict)

    def answer(self, path: str, action: str, said: dict[str, str]) -> tuple[int, dict[str, object]]:
        if action == "GetStatusInfo":
            return 0, {"NewConnectionStatus": "Connected" if path == "/ip" else "Disconnected"}
        assert path == "/ip", "only the connection that is in use"
        if action == "GetExternalIPAddress":
            return 0, {"NewExternalIPAddress": self.address}
        port = int(said["NewExternalPort"])
        if action == "AddPortMapping":
            lease = int(said["NewLeaseDuration"])
            if code := self.refuses.get(port) or (lease and self.refuses.get("lease")):
                return code, {}
            self.opened[port] = said["NewInternalClient"], int(said["NewInternalPort"]), lease
        elif port not in self.opened:
            return 714, {}
        elif action == "DeletePortMapping":
            del self.opened[port]
        else:
            return 0, {"NewInternalClient": self.opened[port][0], "NewInternalPort": self.opened[port][1]}
        return 0, {}


@pytest.fixture
def upnp_router(monkeypatch: pytest.MonkeyPatch) -> Iterator[UpnpRouter]:
    """It answers searches and calls on 127.0.0.1."""
    with (
        http.server.ThreadingHTTPServer(("127.0.0.1", 0), _Igd) as server,
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as search,
    ):
        server.router = router = UpnpRouter()  # type: ignore[attr-defined]
        search.bind(("127.0.0.1", 0))
        monkeypatch.setattr(upnp, "GROUP", search.getsockname())

        def answer_searches() -> None:
            while (asked := search.recvfrom(1000))[0] != b"end":
                search.sendto(FOUND % f"http://127.0.0.1:{server.server_port}/root.xml".encode(), asked[1])

        threads = [
            threading.Thread(target=server.serve_forever, args=(0.01,)),
            threading.Thread(target=answer_searches),
        ]
        for thread in threads:
            thread.start()
        yield router
        server.shutdown()
        search.sendto(b"end", search.getsockname())
        for thread in threads:
            thread.join()


def ask_upnp(lifetime_seconds: int = 900, external: int = 8001) -> dict[str, Any]:
    return upnp.reply(
        {"gateway": "127.0.0.1", "own": "127.0.0.1", "lifetime_seconds": lifetime_seconds, "ports": [[8001, external]]}
    )


@pytest.mark.parametrize("code", [725, 402])
def test_a_router_that_knows_no_end_opens_a_port_for_good(upnp_router: UpnpRouter, code: int) -> None:
    """Some say so, others call the lease an invalid argument. The connection in use is asked, and closes it again."""
    upnp_router.refuses["lease"] = code
    assert ask_upnp() == {"opened": [[8001, 8001, 0]], "address": OUTSIDE}
    assert upnp_router.opened == {8001: ("127.0.0.1", 8001, 0)}
    assert ask_upnp(0) == {"opened": []}
    assert upnp_router.opened == {}


def test_no_port_stays_open_for_good_when_the_next_is_refused(upnp_router: UpnpRouter) -> None:
    upnp_router.refuses |= {"lease": 725, 8002: 501}
    request = {"gateway": "127.0.0.1", "own": "127.0.0.1", "lifetime_seconds": 900}
    assert "501" in upnp.reply(request | {"ports": [[8001, 8001], [8002, 8002]]})["error"]
    assert upnp_router.opened == {}


@pytest.mark.parametrize("code", [718, 729, 606])
def test_a_port_that_the_router_needs_is_left_to_it(upnp_router: UpnpRouter, code: int) -> None:
    """Another one is opened."""
    upnp_router.refuses[8001] = code
    ((internal, external, lease),) = ask_upnp()["opened"]
    assert (internal, lease) == (8001, 900)
    assert external in upnp.OTHER_PORTS
    assert upnp_router.opened == {external: ("127.0.0.1", 8001, 900)}


def test_a_port_of_another_machine_stays_with_it(upnp_router: UpnpRouter) -> None:
    """It is neither taken over nor closed, and a refusal is said with its number."""
    upnp_router.opened[8001] = others = ("192.168.1.99", 8001, 0)
    assert ask_upnp()["opened"][0][1] != 8001
    assert ask_upnp(0) == {"opened": []}
    assert upnp_router.opened[8001] == others
    upnp_router.refuses[9001] = 501
    assert "501" in ask_upnp(external=9001)["error"]


@pytest.fixture
def silent_port() -> Iterator[int]:
    with socket.socket(type=socket.SOCK_DGRAM) as silent:
        silent.bind(("127.0.0.1", 0))
        yield silent.getsockname()[1]


async def test_what_an_earlier_run_opened_for_good_is_closed(
    upnp_router: UpnpRouter, silent_port: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also when the owner no longer wants open ports; of a router elsewhere the note stays."""

    async def ask_here(gateway: Gateway, wanted: Mapping[int, int], lifetime_seconds: int) -> list[OpenedPort]:
        request = {"gateway": gateway.address, "own": gateway.own_address, "lifetime_seconds": lifetime_seconds}
        answer = await asyncio.to_thread(upnp.reply, {**request, "ports": list(wanted.items())})
        return [OpenedPort(*opened[:2], answer["address"], opened[2]) for opened in answer["opened"]]

    monkeypatch.setattr(router_ports, "_ask_by_upnp", ask_here)
    monkeypatch.setattr(ask, "SERVER_PORT", silent_port)
    monkeypatch.setattr(ask, "WAITS_SECONDS", (0.01,))
    here, elsewhere = Gateway("127.0.0.1", "127.0.0.1"), Gateway("192.0.2.1", "192.0.2.2")
    home = Home(tmp_path)
    home.save_lasting_ports({elsewhere: {8001: 8001}})
    upnp_router.refuses["lease"] = 725

    def ports_of(*ports: int) -> router_ports.RouterPorts:
        return router_ports.RouterPorts(NONCE, SILENT, lambda: None, home, ports, lambda: [here])

    crashed = ports_of(8001, 8002)
    monkeypatch.setattr(crashed, "_withdraw", AsyncMock())
    running = asyncio.create_task(crashed.run())
    async with asyncio.timeout(20):
        while len(home.lasting_ports()) < 2:
            await asyncio.sleep(0.01)
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)
    assert upnp_router.opened.keys() == {8001, 8002}
    await ports_of().run()
    assert upnp_router.opened == {}
    assert home.lasting_ports() == {elsewhere: {8001: 8001}}


async def test_a_question_leaves_from_the_address_that_it_names(monkeypatch: pytest.MonkeyPatch) -> None:
    """A router refuses others: RFC 6887, 8.2."""
    seen = []
    loop = asyncio.get_running_loop()

    class Router(_Router):
        def datagram_received(self, data: bytes, addr: object) -> None:
            seen.append(addr)
            super().datagram_received(data, addr)

    router, _ = await loop.create_datagram_endpoint(
        lambda: Router(lambda asked: [pcp_answer()]), local_addr=("127.0.0.1", 0)
    )
    monkeypatch.setattr(ask, "SERVER_PORT", router.get_extra_info("sockname")[1])
    await ask.open_port(Gateway("127.0.0.1", "127.0.0.2"), 8001, 8001, 900, NONCE)
    router.close()
    assert {address for address, _ in seen} == {"127.0.0.2"}


async def test_a_router_that_was_off_is_asked_again_soon(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """After a power cut it starts later than this machine; one that has opened ports once is not given up."""
    opened, off = [OpenedPort(port, port, OUTSIDE, 900) for port in (8001, 8002)], Unreachable("no answer")
    ports = router_ports.RouterPorts(
        NONCE, SILENT, lambda: None, Home(tmp_path), [8001, 8002], lambda: [Gateway("192.0.2.1", "192.0.2.2")]
    )
    monkeypatch.setattr(ports, "_ask", AsyncMock(side_effect=[*[off] * 9, opened, *[off] * 6, asyncio.CancelledError]))
    pauses, timeout = [], asyncio.timeout
    monkeypatch.setattr(asyncio, "timeout", lambda seconds: pauses.append(seconds) or timeout(0))
    with pytest.raises(asyncio.CancelledError):
        await ports.run()
    assert pauses[:9] == [15, 30, 60, 120, 240, 480, 960, 1800, 1800]
    assert pauses[9:16] == [120, 15, 30, 60, 120, 120, 120]


async def run_here(module: str, words: list[str], request: bytes, seconds: float) -> bytes:
    return json.dumps(await asyncio.to_thread(upnp.reply, json.loads(request))).encode()


@pytest.fixture
def started(upnp_router, tmp_path, monkeypatch):
    """Starts the port mapping of one home at `upnp_router`, and returns it after its first round."""
    monkeypatch.setattr(router_ports, "open_ports", AsyncMock(side_effect=Unreachable("no PCP")))
    monkeypatch.setattr(router_ports, "output_of", run_here)
    monkeypatch.setattr(router_ports, "is_set_within", AsyncMock(side_effect=EOFError))

    async def start():
        here = [Gateway("127.0.0.1", "127.0.0.1")]
        ports = router_ports.RouterPorts(NONCE, SILENT, lambda: None, Home(tmp_path), [8001, 8002, 8003], lambda: here)
        ports._withdraw = AsyncMock()
        with pytest.raises(EOFError):
            await ports.run()
        return ports

    return start


async def test_a_substitute_port_is_kept_across_restarts(upnp_router, started) -> None:
    upnp_router.opened[8001] = ("192.168.1.99", 8001, 0)
    (first,) = (await started()).endpoints()
    assert first.grpc != f"{OUTSIDE}:8001"
    upnp_router.opened.clear()
    assert (await started()).endpoints() == [first]


@pytest.mark.parametrize("members", [[], ["bob"]])
async def test_a_lost_port_is_asked_for_until_a_member_hears_of_the_new_one(upnp_router, started, members) -> None:
    known = (await started()).endpoints()
    upnp_router.opened[8001] = ("192.168.1.99", 8001, 900)  # this machine's earlier address
    ports = await started()
    substitute = ports.endpoints()
    await ports._renew()
    assert ports.endpoints() == substitute != known
    ports.connected = lambda: members
    del upnp_router.opened[8001]
    await ports._renew()
    assert ports.endpoints() == (await started()).endpoints() == (substitute if members else known)
    assert len(upnp_router.opened) == 3


async def test_a_port_that_stays_lost_is_given_up(upnp_router, started) -> None:
    """Invites name the substitute."""
    await started()
    upnp_router.opened[8001] = ("192.168.1.99", 8001, 0)
    ports = await started()
    substitute = ports.endpoints()
    for _ in range(router_ports.REGAIN_ATTEMPTS + 1):
        await ports._renew()
    del upnp_router.opened[8001]
    await ports._renew()
    assert ports.endpoints() == substitute


async def test_a_router_that_chooses_ports_itself_is_asked_once_for_the_old_ones(started, monkeypatch) -> None:
    table, free = {}, itertools.count(40_000)

    async def open_ports(gateway, wanted, lifetime, nonce):
        for port in wanted:
            table.setdefault(port, next(free)) if lifetime else table.pop(port)
        return [OpenedPort(port, table.get(port, 0), OUTSIDE, lifetime) for port in wanted]

    monkeypatch.setattr(router_ports, "open_ports", open_ports)
    await started()
    table.clear()
    ports, seen = await started(), set()
    for _ in range(4):
        await ports._renew()
        seen.add(ports.endpoints()[0].grpc)
    assert len(seen) == 1


async def test_the_port_of_the_node_is_optional(upnp_router, started, monkeypatch) -> None:
    upnp_router.refuses[8003] = 501
    assert (await started()).endpoints()[0].grpc == f"{OUTSIDE}:8001"
    opened = [OpenedPort(port, port, OUTSIDE, 900) for port in (8001, 8002)]
    monkeypatch.setattr(ask, "open_port", AsyncMock(side_effect=[*opened, Refused("no"), opened[0], Refused("no")]))
    asked = Gateway("127.0.0.1", "127.0.0.1"), {8001: 8001, 8002: 8002, 8003: 8003}, 900, NONCE
    assert await ask.open_ports(*asked) == opened
    with pytest.raises(Refused):
        await ask.open_ports(*asked)


@pytest.mark.parametrize(("granted", "pause"), [(900, 120), (60, 30), (1, 5), (0, 120)])
async def test_a_short_lease_is_renewed_at_its_half(started, monkeypatch, granted, pause) -> None:
    opened = [OpenedPort(port, port, OUTSIDE, granted) for port in (8001, 8002)]
    monkeypatch.setattr(router_ports, "open_ports", AsyncMock(return_value=opened))
    await started()
    assert router_ports.is_set_within.call_args.args[1] == pause


@pytest.mark.parametrize(("address", "is_behind"), [("", True), ("100.64.3.9", True), (OUTSIDE, False)])
async def test_a_refusing_router_without_a_public_address_is_named(upnp_router, started, address, is_behind) -> None:
    upnp_router.refuses[8001], upnp_router.address = 501, address
    assert (BEHIND_ANOTHER in (await started()).problem) == is_behind


async def test_a_port_opened_for_good_is_used_again_after_the_router_was_silent(
    upnp_router: UpnpRouter, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else each silence would leave one open that nothing closes."""
    monkeypatch.setattr(router_ports, "open_ports", AsyncMock(side_effect=Unreachable("no PCP")))
    upnp_router.refuses |= {"lease": 725, 8001: 718}
    here = Gateway("127.0.0.1", "127.0.0.1")
    ports = router_ports.RouterPorts(NONCE, SILENT, lambda: None, Home(tmp_path), [8001, 8002], lambda: [here])
    for program in (run_here, AsyncMock(side_effect=TimeoutError), run_here):
        monkeypatch.setattr(router_ports, "output_of", program)
        await ports._renew()
    assert len(upnp_router.opened) == 2


def test_a_search_that_cannot_be_sent_says_why(monkeypatch: pytest.MonkeyPatch) -> None:
    """As behind a firewall that rejects multicast. A traceback would be reported as an unreadable answer."""
    monkeypatch.setattr(upnp, "_search", Mock(side_effect=OSError(errno.EPERM, "Operation not permitted")))
    assert "Operation not permitted" in ask_upnp()["error"]
