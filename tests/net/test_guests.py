"""Questions without a certificate: one each, small and short, and members are not kept out by them."""

import asyncio
import contextlib
import copy
import socket
import ssl
import struct

import pytest
from support.clocks import ManualClock

from collective.core.errors import Corrupt, Unreachable
from collective.net.data import guests
from collective.net.data.guests import MAX_QUESTION_BYTES, QUESTIONS_PER_MINUTE, GuestService, ask_as_guest
from collective.net.tls import server_context


@pytest.fixture
async def served(park, recorder):
    """(port, questions heard): a data connection that answers guests with what they asked, backwards."""
    heard: list[bytes] = []

    async def answer(question: bytes) -> bytes:
        heard.append(question)
        return question[::-1]

    _, port = await park.serve({}, guests=GuestService(answer, ManualClock(), recorder))  # no minute ends
    return port, heard


async def test_a_question_and_its_answer(park, served) -> None:
    port, heard = served
    answer, (leaf, intermediates) = await ask_as_guest("127.0.0.1", port, b"who are you")
    assert answer == b"uoy era ohw"
    assert heard == [b"who are you"]
    assert leaf == park.federation.credentials("alice", "node-01").certificate
    assert len(intermediates) == 1


async def _connect(port: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return await asyncio.open_connection("127.0.0.1", port, ssl=context)


@pytest.mark.parametrize("sent", [struct.pack(">I", MAX_QUESTION_BYTES + 1), struct.pack(">I", 2) + b"abc"])
async def test_what_is_no_question_is_cut(served, sent: bytes) -> None:
    port, heard = served
    reader, writer = await _connect(port)
    writer.write(sent)
    with pytest.raises((ConnectionError, asyncio.IncompleteReadError)):
        await reader.readexactly(1)
    writer.close()
    assert heard == []


async def test_who_says_nothing_is_cut(served, monkeypatch) -> None:
    monkeypatch.setattr(guests, "QUESTION_SECONDS", 0.05)
    reader, writer = await _connect(served[0])
    with pytest.raises((ConnectionError, asyncio.IncompleteReadError)):
        await reader.readexactly(1)
    writer.close()


async def test_an_address_asks_so_often(park, served) -> None:
    """Then it waits for the next minute, and members are served meanwhile."""
    port, heard = served
    for _ in range(QUESTIONS_PER_MINUTE):
        await ask_as_guest("127.0.0.1", port, b"x")
    with pytest.raises(Unreachable, match="closed the connection"):
        await ask_as_guest("127.0.0.1", port, b"x")
    assert len(heard) == QUESTIONS_PER_MINUTE
    await park.connect(port)


async def test_health_checks_use_up_no_questions(served) -> None:
    """Behind a proxy they come from the same address as everybody."""
    for _ in range(QUESTIONS_PER_MINUTE):
        _, writer = await _connect(served[0])
        writer.close()
        await writer.wait_closed()
    assert (await ask_as_guest("127.0.0.1", served[0], b"ab"))[0] == b"ba"


async def test_a_home_that_hangs_after_the_handshake_costs_no_more_than_the_timeout(federation, monkeypatch) -> None:
    """It does not answer the closing words of TLS either, for which the event loop would wait half a minute."""
    monkeypatch.setattr(guests, "ANSWER_SECONDS", 0.05)
    context = server_context(federation.credentials("alice", "coord"))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        asking = asyncio.create_task(ask_as_guest(*listener.getsockname(), b"who are you"))
        with await asyncio.to_thread(lambda: context.wrap_socket(listener.accept()[0], server_side=True)):
            done, _ = await asyncio.wait([asking], timeout=5)
    with pytest.raises(Unreachable, match="did not answer in time"):
        await asking
    assert done


async def test_a_server_with_a_damaged_certificate_is_named_and_hung_up_on(federation) -> None:
    credentials = copy.copy(federation.credentials("alice", "coord"))
    der = ssl.PEM_cert_to_DER_cert(credentials.root_pem.decode())
    unknown_version = der.replace(bytes.fromhex("a003020102"), bytes.fromhex("a003020106"), 1)
    credentials.chain_pem += ssl.DER_cert_to_PEM_cert(unknown_version).encode()
    context = server_context(credentials)

    def serve_until_closed() -> None:
        with listener.accept()[0] as accepted, contextlib.suppress(ConnectionError, ssl.SSLError):
            accepted.settimeout(5)
            with context.wrap_socket(accepted, server_side=True) as connection:
                assert connection.recv(1) == b""

    with socket.create_server(("127.0.0.1", 0)) as listener:
        serving = asyncio.create_task(asyncio.to_thread(serve_until_closed))
        with pytest.raises(Corrupt, match=r"the home at .* no certificate that can be read"):
            await ask_as_guest(*listener.getsockname(), b"who are you")
        await serving


async def test_an_ipv6_address_is_named_in_brackets() -> None:
    with socket.socket(socket.AF_INET6) as not_listening:
        not_listening.bind(("::1", 0))
        port = not_listening.getsockname()[1]
        with pytest.raises(Unreachable, match=rf"the home at \[::1\]:{port}"):
            await ask_as_guest("::1", port, b"who are you")
