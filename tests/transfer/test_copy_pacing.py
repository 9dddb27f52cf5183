"""How copies share a home's uplink with each other and with readers."""

import asyncio
import math
from contextlib import ExitStack
from statistics import mean
from unittest.mock import Mock

import pytest
from simulation.loop import VirtualLoop

from collective.core.layout import MAX_ENCRYPTED_CHUNK_BYTES
from collective.core.tasks import end_all
from collective.identity import ComponentKind
from collective.identity.tickets import TICKET_SECONDS
from collective.transfer.nodes.uplink import Uplink
from collective.transfer.replicas.pacing import AWAITED_SHARE, LEAST_SHARE, CopyPacer, SpareCapacity
from collective.transfer.replicas.sender import RENEW_SECONDS

MB = 1_000_000


class SharedLine:
    """Divided as by TCP, between one reader and so many connections with copies."""

    def __init__(self, connections=3):
        self.connections, self.spare, self.now = connections, SpareCapacity(), 0

    def run(self, seconds, capacity, wanted, least_share=LEAST_SHARE):
        """The mean rates of the copies and of the reader."""
        rates = []
        for _ in range(seconds):
            limit = self.spare.bytes_per_second(self.now, least_share)
            read = min(wanted, max(capacity / (self.connections + 1), capacity - limit))
            rates.append((min(limit, capacity - read), read))
            self.now += 1
            self.spare.sample(self.now, *rates[-1])
        return tuple(map(mean, zip(*rates, strict=True)))


@pytest.mark.parametrize("connections", [1, 3, 9, 18])
def test_a_reader_gets_its_rate_within_seconds_and_gives_it_back(connections):
    line = SharedLine(connections)
    assert line.run(20, MB, 0) == (MB, 0)
    line.run(5, MB, 0.8 * MB)
    assert line.run(20, MB, 0.8 * MB) == (0.1 * MB, 0.8 * MB)
    line.run(4, MB, 0)
    assert line.spare.bytes_per_second(line.now) == math.inf


@pytest.mark.parametrize("least_share", [LEAST_SHARE, AWAITED_SHARE])
def test_copies_keep_their_share_beside_an_endless_download(least_share):
    copied, read = SharedLine().run(3600, MB, math.inf, least_share)
    assert copied >= least_share * MB
    assert read >= 0.85 * (1 - least_share) * MB


@pytest.mark.parametrize("capacity", [5 * MB, 100 * MB])
def test_a_low_estimate_is_corrected_and_does_not_shrink_during_a_film(capacity):
    line = SharedLine()
    line.run(20, 1.1 * MB, MB)
    line.run(40, capacity, MB)
    assert line.run(3600, capacity, MB)[0] >= capacity - 2 * MB


def test_a_line_that_slows_down_is_noticed():
    line = SharedLine()
    line.run(20, 100 * MB, 0)
    line.run(130, MB, 0.8 * MB)
    assert line.run(80, MB, 0.8 * MB)[1] > 0.7 * MB


def test_what_was_read_while_no_copy_was_sent_limits_nothing():
    line = SharedLine()
    line.run(20, MB, MB)
    line.now += 60
    assert line.spare.bytes_per_second(line.now) == math.inf
    line.spare.sample(line.now, 1, 60 * MB)
    assert line.run(20, MB, 0) == (MB, 0)


def test_another_copy_slows_those_under_way():
    uplink, first = Uplink(), Mock(sent_bytes=0, is_closed=False)
    pacer = CopyPacer(Mock(uplink=uplink), Mock(monotonic=lambda: 0.0), lambda: MB)
    with pacer.share():
        uplink.pace(first)
        first.limit_rate.assert_called_with(MB)
        with pacer.share() as rate:
            assert rate == MB // 2
            first.limit_rate.assert_called_with(rate)


def paced(wanted, *, bwlimit=0, read=0, status_seconds=0.0, instance_id=b"id"):
    """The bytes copied in each second, if each connection could carry what `wanted` lists for that second."""

    async def copy():
        uplink, copied = Uplink(), []
        nodes = Mock(uplink=uplink, status_age_seconds=status_seconds)
        nodes.all = lambda: [Mock(status=Mock(instance_id=instance_id)), Mock(status=None)]
        nodes.refresh_soon = lambda: asyncio.create_task(asyncio.sleep(0))
        pacer = CopyPacer(nodes, Mock(monotonic=asyncio.get_running_loop().time), lambda: bwlimit)
        running = asyncio.create_task(pacer.run())
        for rates in wanted:
            with ExitStack() as shares:
                for _ in rates:
                    shares.enter_context(pacer.share())
                await asyncio.sleep(0.5)
                copied.append(sum(min(rate, uplink.bytes_per_second or rate) for rate in rates))
                uplink.copies.counted_bytes += copied[-1]
                uplink.reads.counted_bytes += read
                await asyncio.sleep(0.5)
        await end_all([running])
        return copied

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        return runner.run(copy())


def test_slow_statuses_do_not_prolong_a_probe():
    assert paced([[MB]] * 300, read=MB, status_seconds=1.0)[60:].count(MB) == 4


SLOW_HOST, FAST_HOST = [10_000] * 3, [100 * MB] * 3


def test_a_fast_host_gets_what_slow_ones_leave_of_the_limit():
    assert paced([SLOW_HOST * 2 + FAST_HOST] * 10, bwlimit=MB)[-1] == pytest.approx(MB, rel=0.05)


@pytest.mark.parametrize("seconds", [1, 2, 30])
def test_hosts_that_stall_and_resume_never_get_ahead_of_the_limit(seconds):
    copied = paced(([SLOW_HOST * 2] * seconds + [FAST_HOST * 2] * seconds) * 3, bwlimit=MB)
    assert all(sum(copied[:end]) <= end * MB for end in range(len(copied)))
    assert sum(rate > 1.01 * MB for rate in copied) <= 3


def test_an_unused_share_does_not_outlast_the_copies():
    assert paced([SLOW_HOST] * 9 + [[]] * 9 + [FAST_HOST], bwlimit=MB)[-1] <= MB


def test_shares_stay_even_beside_a_node_that_counts_no_copies():
    assert paced([SLOW_HOST + FAST_HOST] * 10, bwlimit=MB, instance_id=b"")[-1] < 0.6 * MB


def test_a_chunk_arrives_before_its_ticket_ends_however_many_share_a_low_limit():
    pacer = CopyPacer(Mock(uplink=Uplink()), Mock(monotonic=lambda: 0.0), lambda: MB // 10)
    with ExitStack() as shares:
        rate = min(shares.enter_context(pacer.share()) for _ in range(12))
    assert MAX_ENCRYPTED_CHUNK_BYTES / rate < TICKET_SECONDS - RENEW_SECONDS


@pytest.mark.parametrize(
    ("kind", "domain", "counted"),
    [(ComponentKind.CLIENT, "bob", 30), (ComponentKind.CLIENT, "alice", 0), (ComponentKind.COORDINATOR, "bob", 0)],
)
def test_only_the_programs_of_other_members_count_as_readers(kind, domain, counted):
    uplink, connection = Uplink(), Mock(sent_bytes=500, is_closed=False)
    for _ in range(3):
        uplink.note_reader(Mock(connection=connection, peer=Mock(kind=kind, member_domain=domain)), "alice")
        connection.sent_bytes += 10
    connection.is_closed = True
    assert [uplink.reads.take(), uplink.reads.take()] == [counted, 0]
    assert not uplink.reads.connections
