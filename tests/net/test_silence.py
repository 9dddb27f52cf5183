"""Whether a connection still carries: when it is asked, left for another, given up."""

import asyncio
import socket
from random import Random

import pytest
from simulation.loop import VirtualLoop

from collective.net.data.silence import Silence, SilenceWatch, Step, TcpReport, report_of

SENDING = TcpReport(under_way=True, taken_bytes=1)


def steps(silence: Silence, now: float, until: float, received_at: float, line: TcpReport) -> list[tuple[float, Step]]:
    """What it does as its own timer says, but wait."""
    done = []
    wait = silence.begin(now)
    while (now := now + wait) < until:
        step, wait = silence.look(now, received_at, line)
        if step is not Step.WAIT:
            done.append((round(now, 2), step))
        if step is Step.END:
            break
    return done


def test_a_line_that_is_cut_is_asked_left_and_given_up() -> None:
    expected = [(0.5, Step.PING), (1.0, Step.LEAVE), (3.5, Step.END)]
    assert steps(Silence(), 0.0, 60.0, -1.0, TcpReport()) == expected
    assert steps(Silence(), 0.0, 60.0, -1.0, SENDING)[-1] == (4.0, Step.END), "a thin line that takes nothing more"


@pytest.mark.parametrize(
    ("round_trip", "variation", "left_at", "ended_at"),
    [(0.1, 0.05, 1.0, 3.5), (1.0, 0.25, 2.5, 8.5), (60, 0, 5.5, 20.5)],
)
def test_a_ping_has_the_time_of_a_round_trip(round_trip, variation, left_at, ended_at) -> None:
    line = TcpReport(round_trip_seconds=round_trip, variation_seconds=variation)
    assert steps(Silence(), 0.0, 60.0, -1.0, line) == [(0.5, Step.PING), (left_at, Step.LEAVE), (ended_at, Step.END)]


def test_packets_that_are_taken_behind_a_lost_one_are_a_sign_of_life() -> None:
    silence = Silence()
    silence.begin(0.0)
    for now in range(1, 6):
        assert silence.look(now, 0.0, TcpReport(under_way=True, taken_packets=now))[0] is Step.WAIT


def test_the_kernel_counts_taken_packets_and_the_variation_of_the_round_trip() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as client:
        report = report_of(client)
    assert report.taken_packets == 1, "the SYN"
    assert 2 * report.variation_seconds == pytest.approx(report.round_trip_seconds, abs=2e-6), "after one sample"


def test_bytes_that_were_taken_before_a_call_do_not_delay_its_failover() -> None:
    earlier = TcpReport(under_way=True, taken_bytes=1, taken_seconds=0.6)
    assert steps(Silence(), 0.0, 60.0, -1.0, earlier)[:2] == [(0.5, Step.PING), (1.0, Step.LEAVE)]


class Idle:
    """A connection without calls."""

    is_idle, pings, heard_at = True, 0, -1.0

    def ping(self) -> None:
        self.pings += 1


@pytest.mark.parametrize("answers", [True, False])
def test_an_idle_connection_that_is_probed_is_pinged_once(answers: bool) -> None:
    """One that does not answer is silent after 0.5 s, and is ended; one that does is left alone."""

    async def probe() -> tuple[int, bool, int]:
        idle, lost = Idle(), []
        watch = SilenceWatch(idle, lambda: idle.heard_at, lambda: None, lost.append, active=True)
        watch.probe()
        watch.probe()
        await asyncio.sleep(0.1)
        if answers:
            idle.heard_at = asyncio.get_running_loop().time()
        await asyncio.sleep(0.45)
        is_silent = watch.is_silent
        await asyncio.sleep(60)
        return idle.pings, is_silent, len(lost)

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        assert runner.run(probe()) == ((1, False, 0) if answers else (1, True, 1))


def test_a_thin_line_that_takes_a_large_body_is_no_silent_one() -> None:
    silence, now = Silence(), 0.0
    wait = silence.begin(now)
    for taken in range(1, 200):
        now += wait
        step, wait = silence.look(now, -1.0, TcpReport(under_way=True, taken_bytes=taken * 1000))
        assert step is Step.WAIT


def test_packets_of_an_unfinished_tls_record_are_a_sign_of_life() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as client:
        assert report_of(client).quiet_seconds < 60
    assert not steps(Silence(), 0.0, 60.0, -1.0, TcpReport(quiet_seconds=0.2))


def test_packets_behind_a_lost_one_are_a_sign_of_life_and_count_once() -> None:
    silence = Silence()
    silence.begin(0.0)
    for now in range(1, 6):
        assert silence.look(now, 0.0, TcpReport(quiet_seconds=now, early_packets=10 * now))[0] is Step.WAIT
        assert silence.flowed_at == pytest.approx(now, abs=0.05)
    silence.note(6.0, 6.0, TcpReport(received_bytes=51 * 1448, early_packets=50))
    assert silence.arrived_bytes == 51 * 1448


def test_a_handshake_counts_as_flowing_bytes_and_answers_to_pings_do_not() -> None:
    silence = Silence()
    for now in range(20):
        silence.note(now, now, TcpReport(received_bytes=2000 + 50 * now))
    assert silence.flowed_at == 0


def test_the_kernel_counts_bytes_that_were_not_read_yet() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as client:
        with server.accept()[0] as accepted:
            client.sendall(bytes(5000))
            accepted.recv(5000, socket.MSG_PEEK | socket.MSG_WAITALL)
            report = report_of(accepted)
        assert (report.received_bytes, report.early_packets) == (5000, 0)


def test_whatever_comes_and_goes() -> None:
    """It is given up 3 to 4.1 s after the last that was heard."""
    for seed in range(300):
        random = Random(seed)
        silence, now, received_at = Silence(), 0.0, 0.0
        wait = silence.begin(now)
        ends_at = random.uniform(0.0, 20.0)
        while True:
            now += wait
            if now < ends_at and random.random() < 0.4:
                received_at = now - random.uniform(0.0, wait)
            step, wait = silence.look(now, received_at, TcpReport())
            if step is Step.END:
                break
            assert wait > 0
            assert now < received_at + 4.1
        assert now - received_at >= 3.0


def test_two_percent_loss_for_ten_minutes_ends_no_line() -> None:
    """25 Mbit/s over TCP: what is lost comes a round trip later, lost again after 0.2 s, each later time twice that."""
    left = 0
    for seed in range(5):
        random = Random(seed)
        silence, now, received_at = Silence(), 0.0, 0.0
        look_at = silence.begin(now)
        for _ in range(25_000):  # lost packets in 600 s
            now += random.expovariate(25_000 / 600)
            stall, wait = 0.03, 0.2
            while random.random() < 0.02:
                stall, wait = stall + wait, wait * 2
            speaks_at = now + stall
            while look_at < speaks_at:
                step, seconds = silence.look(look_at, max(received_at, min(now, look_at)), TcpReport())
                assert step is not Step.END
                left += step is Step.LEAVE
                look_at += seconds
            now = received_at = speaks_at
    assert left < 5, "and hardly a read is repeated over another path"


def test_a_connection_that_ended_as_it_was_made_says_nothing() -> None:
    class Closed:
        """As uvloop's sockets are then."""

        def getsockopt(self, *asked: object) -> bytes:
            raise ValueError("negative file descriptor")

    assert report_of(Closed()) == TcpReport()
