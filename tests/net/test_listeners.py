"""Listening on every address of a host, and what a failed bind says."""

import socket

import pytest

from collective.core.errors import Misconfigured
from collective.net.listeners import open_listeners, ports_named_by


@pytest.mark.parametrize("host", ["0.0.0.0", "::"])
def test_everywhere_is_both_address_families(host):
    """Data is taken wherever gRPC takes calls, which listens on both for either."""
    listeners = open_listeners(host, 0)
    port = listeners[0].getsockname()[1]
    for address in ("127.0.0.1", "::1"):
        with socket.create_connection((address, port), timeout=5):
            pass
    for listener in listeners:
        listener.close()


def test_a_port_in_use_is_named():
    """The owner learns which port, and how to see who has it."""
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        with pytest.raises(Misconfigured, match=f"port {port} on 127.0.0.1 is already in use") as raised:
            open_listeners("127.0.0.1", port)
        other = f"choose another port: --listen 127.0.0.1:{port + 10}"
        with pytest.raises(Misconfigured, match=other), ports_named_by("--listen"):
            open_listeners("127.0.0.1", port)
    assert f":{port}" in raised.value.hint


@pytest.mark.parametrize("host", ["192.0.2.1", "no-such-host.invalid"])
def test_a_foreign_address_is_named(host):
    with pytest.raises(Misconfigured, match=host):
        open_listeners(host, 0)


def test_every_address_of_a_host_gets_the_same_port():
    """`localhost` may be 127.0.0.1 and ::1; both are listened on."""
    listeners = open_listeners("localhost", 0)
    assert len({listener.getsockname()[1] for listener in listeners}) == 1
    for listener in listeners:
        with socket.create_connection(listener.getsockname()[:2], timeout=5):
            pass
        listener.close()
