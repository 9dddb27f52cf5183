"""Places to dial and to listen on."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from collective.core.errors import Misconfigured
from collective.net.endpoints import (
    ENDPOINT_TYPES,
    NetworkEndpoint,
    join_host_port,
    parse_endpoint,
    parse_endpoints,
    parse_host_port,
    reached_from_here,
)

hosts = st.sampled_from(["localhost", "10.0.0.7", "home.example.org", "::1", "fd00::12"])


@given(kind=st.sampled_from(ENDPOINT_TYPES), host=hosts, port=st.integers(1, 65534), data_host=st.none() | hosts)
def test_round_trip(kind, host, port, data_host):
    """What is printed can be read; data connections to the next port need not be named."""
    endpoint = NetworkEndpoint(kind, host, port, join_host_port(data_host, 9) if data_host else "")
    found = parse_endpoint(str(endpoint))
    assert (found.type, found.address, found.data_address) == (endpoint.type, endpoint.address, endpoint.data_address)
    assert parse_host_port(endpoint.address) == (host, port)


@given(host=hosts, port=st.integers(0, 65535))
def test_who_listens_there_is_reached_there(host, port):
    assert parse_host_port(reached_from_here(host, port)) == (host, port)


def test_who_listens_everywhere_is_reached_by_loopback():
    assert reached_from_here("0.0.0.0", 8001) == "127.0.0.1:8001"
    assert reached_from_here("::", 8001) == "127.0.0.1:8001"


@pytest.mark.parametrize(
    ("text", "type_", "address", "lane"),
    [
        ("home.example.org:8101", "direct", "home.example.org:8101", "home.example.org:8101"),
        (" LAN: 192.168.1.10:8001 ", "lan", "192.168.1.10:8001", "192.168.1.10:8001"),
        ("lan:192.168.1.10", "lan", "192.168.1.10:8001", "192.168.1.10:8001"),
        ("vpn:[FD00::0012]", "vpn", "[fd00::12]:8001", "[fd00::12]:8001"),
        ("lan:10.0.0.7:8001, 9002", "lan", "10.0.0.7:8001", "10.0.0.7:9002"),
        ("lan:10.0.0.7:8001,10.0.0.8:9002", "lan", "10.0.0.7:8001", "10.0.0.8:9002"),
        ("müller.example.org", "direct", "xn--mller-kva.example.org:8001", "xn--mller-kva.example.org:8001"),
    ],
)
def test_how_people_write_endpoints(text, type_, address, lane):
    """Spaces and capitals do not matter; type, port and data lane may be left out."""
    endpoint = parse_endpoint(text)
    assert (endpoint.type, endpoint.address, endpoint.data_address) == (type_, address, lane)


def test_several_in_one_text():
    found = parse_endpoints("direct:alice.example.com:8001, vpn:10.0.0.1:8001,9002,lan:192.168.1.10,")
    assert [str(endpoint) for endpoint in found] == [
        "direct:alice.example.com:8001",
        "vpn:10.0.0.1:8001,10.0.0.1:9002",
        "lan:192.168.1.10:8001",
    ]


@pytest.mark.parametrize(
    "text",
    [
        "",
        "host",
        "host:",
        ":8001",
        "host:port",
        "host:65536",
        "host:-1",
        "a b:1",
        "::1:8001",
        "http://h:1",
        "h:²",
        "192.168.1:8001",
        "192.168.1.300:8001",
        "[::1:8001",
        "[host]:8001",
        "“h”:1",
        "8001:8001",
        "a..b:1",
        "host:" + 5000 * "9",
    ],
)
def test_not_host_port(text):
    """Refused with an example of how it is written."""
    with pytest.raises(Misconfigured, match="HOST:PORT") as raised:
        parse_host_port(text)
    assert raised.value.hint


@pytest.mark.parametrize(
    "text",
    [
        "",
        "lan",
        "lan:",
        "wan:host:8001",
        "lan:::1",
        "lan:fd00::12",
        "lan:host:0",
        "lan:8001",
        "lan:0.0.0.0:8001",
        "direct:[::]",
        "lan:host:8001,0",
        "lan:host:8001,x y",
        pytest.param("lan:host:8001," + "1" * 5000, id="5000 digits"),
        "direct:http://host:8001/",
    ],
)
def test_not_an_endpoint(text):
    """Nobody could reach anything there; told with what to write."""
    with pytest.raises(Misconfigured, match="is not an endpoint") as raised:
        parse_endpoint(text)
    assert raised.value.hint


def test_a_port_alone_lacks_its_host() -> None:
    """People give one to `--listen` and `--http`; the remedy keeps it."""
    with pytest.raises(Misconfigured) as refused:
        parse_host_port("8021")
    assert refused.value.hint.endswith("on all addresses 0.0.0.0:8021")
