"""Which path to a home is used, and connections over paths that are no address to dial."""

import asyncio
import errno
import socket
from itertools import pairwise
from random import Random

import pytest
from support.clocks import ManualClock

from collective.core.address import FederatedAddress
from collective.core.errors import Unreachable
from collective.net.paths.choice import KINDS, Path, PathChoice, PathRules
from collective.net.paths.connector import Connector
from collective.net.paths.table import PathTable

LAN, DIRECT, VPN = (
    Path("lan", "192.168.1.10:8001"),
    Path("direct", "bob.example.org:8001"),
    Path("vpn", "10.8.0.2:8001"),
)
ALL = [VPN, DIRECT, LAN]
BOB = FederatedAddress("coord", "bob.media.collective")


def lose(choice: PathChoice, path: Path, now: float) -> None:
    choice.failed(path.place, now)


def test_the_order_is_lan_direct_vpn_then_the_owners_preference() -> None:
    choice = PathChoice(Random(1))
    second, first = Path("direct", "b:1", 1), Path("direct", "a:1", 5)
    assert choice.order([*ALL, second, first], 0.0) == [LAN, first, second, DIRECT, VPN]
    by_preference = PathChoice(Random(1), PathRules(prefer_local=False))
    assert by_preference.order([*ALL, second, first], 0.0) == [first, second, *ALL]
    without = PathChoice(Random(1), PathRules(fallback=False))
    assert without.order(ALL, 0.0) == [LAN]


def test_what_answered_is_used_until_it_fails_and_the_earlier_one_returns() -> None:
    """Two answers, 15 s apart, and the earlier path carries again; each later failure doubles the wait."""
    choice, now = PathChoice(Random(1)), 0.0
    waits = []
    for _ in range(12):
        assert choice.order(ALL, now)[0] == LAN
        choice.answered(LAN.place, now, 0.001)
        lose(choice, LAN, now)
        assert choice.order(ALL, now) == [DIRECT, VPN, LAN]
        choice.answered(DIRECT.place, now, 0.02)
        lost_at = now
        while choice.in_use != LAN:
            now += 1.0
            if (due := choice.due(now)) is not None:
                assert due == LAN
                choice.tried(due.place, now, 0.001)
        waits.append(now - lost_at)
    assert 30 <= waits[0] <= 35, "back within a minute of the first cut"
    assert all(later > earlier for earlier, later in pairwise(waits[:9]))
    assert waits[-1] < 3600 * 1.1 + 17


def test_a_path_that_falls_silent_again_and_again_has_failed() -> None:
    choice = PathChoice(Random(1))
    choice.order(ALL, 0.0)
    choice.answered(LAN.place, 0.0)
    assert not choice.faltered(LAN.place, 10.0)
    assert not choice.faltered(LAN.place, 10.2), "another connection over it, the same moment"
    assert not choice.faltered(LAN.place, 80.0)
    assert choice.faltered(LAN.place, 90.0)
    assert choice.order(ALL, 90.0) == [DIRECT, VPN, LAN]


@pytest.mark.parametrize("back_at", [11.0, 20.0], ids=["all rest", "the last one's rest is over"])
def test_a_home_that_was_away_whole_begins_with_its_first_path(back_at: float) -> None:
    choice = PathChoice(Random(1))
    choice.order(ALL, 0.0)
    for path, now in ((VPN, 1.0), (LAN, 10.0), (DIRECT, 10.0)):
        lose(choice, path, now)
    assert choice.order(ALL, back_at) == [LAN, DIRECT, VPN]
    choice.answered(LAN.place, back_at)
    assert choice.in_use == LAN
    assert [view.failures for view in choice.view(back_at)] == [0, 0, 0]


def test_an_indirect_path_that_answered_sooner_gives_way_to_one_that_has_not_failed() -> None:
    choice, waiting = PathChoice(Random(1)), Path("waiting", "waiting/data")
    choice.order([*ALL, waiting], 0.0)
    lose(choice, LAN, 0.0)
    used = []
    for path in (waiting, LAN, VPN, waiting, DIRECT):
        choice.answered(path.place, 1.0)
        used.append(choice.in_use)
    assert used == [waiting, waiting, VPN, VPN, VPN]


def test_laws_of_the_choice() -> None:
    """Whatever happens, every path told can still be dialled; a dead one is not in use; a tried one is earlier."""
    for seed in range(20):
        _live(Random(seed))


def _live(random: Random) -> None:
    told = [
        Path(random.choice(KINDS), f"place-{number}:1", random.randrange(3)) for number in range(random.randint(1, 6))
    ]
    choice, now = PathChoice(random), 0.0
    for _ in range(150):
        now += random.expovariate(0.2)
        order = choice.order(told, now)
        assert sorted(map(str, order)) == sorted(map(str, told))
        if choice.in_use is not None:
            assert order[0] == choice.in_use
        path = random.choice(told)
        due = choice.due(now)
        if due is not None:
            assert choice.in_use is not None
            assert due.rank <= choice.in_use.rank
            choice.tried(due.place, now, random.choice([None, 0.01]))
        elif random.random() < 0.5:
            choice.answered(path.place, now, random.random())
            assert choice.in_use is not None
        else:
            choice.failed(path.place, now)
            assert choice.in_use != path
        assert all(view.rests_seconds <= 3600 * 1.1 for view in choice.view(now))


def test_places_are_of_the_kind_that_was_told_or_looks_right() -> None:
    """10.8.0.2 is a VPN's when its owner says so; 100.64/10 always."""
    paths = PathTable(ManualClock(), known=lambda domain: {"10.8.0.2": ("vpn", 0)})
    ways = paths.to(BOB)
    told = ["100.64.0.7:8002", "10.8.0.2:8002", "bob.example.org:8002", "192.168.1.10:8002", "forwarded/carol"]
    assert ways.order(told) == [told[3], told[2], told[0], told[1], told[4]]
    assert [view.path.kind for view in ways.view()] == ["lan", "direct", "vpn", "vpn", "forwarded"]
    paths.blocked = lambda domain: {"lan", "direct"}
    assert ways.order(told) == [told[0], told[1], told[4]]


async def test_a_line_that_is_no_address_is_dialled_at_a_local_port() -> None:
    """gRPC takes no ready connection: it dials here, and each dial gets a line of its own."""
    connector = Connector()
    far: list[socket.socket] = []

    async def call_back(peer: FederatedAddress, place: str) -> socket.socket:
        assert (peer, place) == (BOB, "waiting/bob")
        near, other = socket.socketpair()
        for end in (near, other):
            end.setblocking(False)
        far.append(other)
        return near

    connector.add("waiting", call_back)
    host, _, port = connector.target(BOB, "waiting/bob").rpartition(":")
    assert connector.target(BOB, "waiting/bob") == f"{host}:{port}"
    assert connector.target(BOB, "bob.example.org:8001") == "bob.example.org:8001"
    reader, writer = await asyncio.open_connection(host, int(port))
    writer.write(b"question")
    while not far:
        await asyncio.sleep(0)
    loop = asyncio.get_running_loop()
    assert await loop.sock_recv(far[0], 100) == b"question"
    await loop.sock_sendall(far[0], b"answer")
    far[0].close()
    assert await reader.read() == b"answer"
    writer.close()
    with pytest.raises(Unreachable, match="no forwarded connections"):
        await connector.open(BOB, "forwarded/carol")
    await connector.close()


async def test_a_local_proxy_outlives_a_failed_accept(monkeypatch: pytest.MonkeyPatch) -> None:
    """The process is out of descriptors for a moment; mounts and commands go on dialling the same port."""
    loop, connector = asyncio.get_running_loop(), Connector()
    accept, failures = type(loop).sock_accept, [OSError(errno.EMFILE, "Too many open files")]

    async def failing_once(self: asyncio.AbstractEventLoop, listener: socket.socket) -> object:
        if failures:
            raise failures.pop()
        return await accept(self, listener)

    monkeypatch.setattr(type(loop), "sock_accept", failing_once)
    host, _, port = connector.target(BOB, "waiting/bob").rpartition(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    async with asyncio.timeout(5):
        assert await reader.read() == b"", "accepted, and cut off since no opener was added"
    writer.close()
    await connector.close()


def test_failures_are_forgotten_when_one_connection_has_carried_for_an_hour() -> None:
    """A line that is cut each night rests as briefly after a week as on the first day."""
    choice = PathChoice(Random(1))
    choice.order(ALL, 0.0)
    for morning, night in pairwise(range(0, 8 * 86_400, 86_400)):
        choice.answered(LAN.place, morning + 60)
        lose(choice, LAN, night)
        assert choice.view(night)[0].rests_seconds < 17


def test_without_fallback_no_other_kind_replaces_one_that_is_out_of_use() -> None:
    """`test network` shows what a broken line would do."""
    paths = PathTable(ManualClock(), rules=PathRules(fallback=False), blocked=lambda domain: {"lan"})
    assert paths.to(BOB).order([LAN.place, DIRECT.place]) == []
