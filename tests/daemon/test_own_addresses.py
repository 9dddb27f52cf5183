"""Which of this machine's addresses a home tells others, when its owner named none."""

import asyncio

import ifaddr
import pytest

from collective.daemon import own_addresses as subject
from collective.daemon.own_addresses import MAX_ADDRESSES, NetworkMonitor, own_addresses, watch_addresses


@pytest.fixture
def machine(monkeypatch: pytest.MonkeyPatch) -> None:
    """A home server: a cable, Tailscale, IPv6, more addresses than anybody needs."""
    addresses = [
        ("lo", "127.0.0.1", 8),
        ("cable7", "192.168.1.10", 24),
        ("tail7", "100.101.102.103", 32),
        ("cable7", "169.254.3.4", 16),
        ("out7", "203.0.114.9", 24),
    ]
    more = [("cable7", f"10.0.0.{number}", 24) for number in range(1, 20)]
    adapters = [ifaddr.Adapter(name, name, [ifaddr.IP(ip, prefix, name)]) for name, ip, prefix in addresses + more]
    six = ifaddr.IP(("2001:db9::10", 0, 0), 64, "cable7")
    monkeypatch.setattr("ifaddr.get_adapters", lambda: [*adapters, ifaddr.Adapter("cable7", "cable7", [six])])


def test_who_listens_everywhere_is_at_all_addresses(machine: None) -> None:
    """Each with its type; not at those that mean nothing to others, and not at endlessly many."""
    found = own_addresses("0.0.0.0")
    assert found[:3] == [("lan", "192.168.1.10"), ("vpn", "100.101.102.103"), ("direct", "203.0.114.9")]
    assert len(found) == MAX_ADDRESSES


def test_who_listens_at_one_address_is_there(machine: None) -> None:
    assert own_addresses("192.168.1.10") == [("lan", "192.168.1.10")]
    assert own_addresses("127.0.0.1") == []


def test_ipv6_where_there_is_nothing_else(monkeypatch: pytest.MonkeyPatch) -> None:
    six = ifaddr.IP(("2001:db9::10", 0, 0), 64, "cable7")
    monkeypatch.setattr("ifaddr.get_adapters", lambda: [ifaddr.Adapter("cable7", "cable7", [six])])
    assert own_addresses("::") == [("direct", "2001:db9::10")]


def test_temporary_and_deprecated_addresses_are_left_out(monkeypatch: pytest.MonkeyPatch) -> None:
    flags = {"1": "01", "2": "21", "3": "a0", "4": "80"}
    table = "".join(f"20010db9{last:0>24} 02 40 00 {bits} cable7\n" for last, bits in flags.items())
    ips = [ifaddr.IP((f"2001:db9::{last}", 0, 0), 64, "cable7") for last in flags]
    monkeypatch.setattr("ifaddr.get_adapters", lambda: [ifaddr.Adapter("cable7", "cable7", ips)])
    monkeypatch.setattr(subject, "text_or_empty", lambda path: table if path.name == "if_inet6" else "")
    assert own_addresses("::") == [("direct", "2001:db9::4")]
    del ips[-1]
    assert len(own_addresses("::")) == 3, "they are better than none"


async def test_a_look_that_fails_changes_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    """A process without a free descriptor cannot ask; it goes on with what it knew. The first answer is news: an
    address may have come while the process started."""
    answers: list[list[tuple[str, str]] | OSError] = [
        OSError(24, "Too many open files"),
        [("lan", "a")],
        OSError(24, "Too many open files"),
        [("lan", "a")],
        [("lan", "b")],
        [("lan", "b")],
    ]
    changes: list[int] = []

    def look(host: str) -> list[tuple[str, str]]:
        answer = answers.pop(0)
        if isinstance(answer, OSError):
            raise answer
        return answer

    async def sleep(seconds: float) -> None:
        if not answers:
            raise asyncio.CancelledError

    monkeypatch.setattr(subject, "own_addresses", look)
    monkeypatch.setattr(NetworkMonitor, "has_changed", lambda self: True)
    monkeypatch.setattr(subject, "sleep_about", sleep)
    with pytest.raises(asyncio.CancelledError):
        await watch_addresses(lambda: changes.append(len(answers)))
    assert changes == [4, 1]
