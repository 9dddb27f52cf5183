"""Machines without AES instructions: which they are, and what they get for a data connection."""

import ssl

import pytest
from net.conftest import COORDINATOR, Federation
from OpenSSL import SSL

from collective.net import processor
from collective.net.tls import server_context

INTEL = "processor\t: 0\nflags\t\t: fpu sse2 {}pclmulqdq avx\nbugs\t\t: spectre_v1\n"
RASPBERRY_4 = "processor\t: 0\nBogoMIPS\t: 108.00\nFeatures\t: fp asimd evtstrm crc32 cpuid\nCPU part\t: 0xd08\n"
RASPBERRY_5 = RASPBERRY_4.replace("crc32", "aes pmull sha1 sha2 crc32")
CHACHA, AES = "TLS_CHACHA20_POLY1305_SHA256", "TLS_AES_256_GCM_SHA384"


@pytest.mark.parametrize(
    ("cpuinfo", "is_without"),
    [
        (INTEL.format("aes "), False),
        (INTEL.format(""), True),
        (RASPBERRY_4, True),
        (RASPBERRY_5, False),
        ("processor\t: 0\nisa\t\t: rv64imafdc\n", False),
        ("", False),
    ],
)
def test_the_processors_features_say_whether_it_has_aes(cpuinfo: str, is_without: bool) -> None:
    assert processor._is_without(cpuinfo) is is_without


@pytest.mark.parametrize(
    ("mask", "is_without"),
    [
        ("", False),
        ("~0x200000200000000", True),
        ("~0x1200000200000000:0", True),
        ("~0x2:~0x0", False),
        ("0x0", True),
        (hex(1 << 57), False),
        ("none", False),
    ],
)
def test_openssl_can_be_told_to_do_without(mask: str, is_without: bool) -> None:
    assert processor._masks_aes(mask) is is_without


@pytest.mark.parametrize(("offered", "chosen"), [([CHACHA, AES], CHACHA), ([AES, CHACHA], AES)])
def test_a_client_that_has_chacha20_first_gets_it(federation: Federation, offered: list[str], chosen: str) -> None:
    """Servers have AES first, and follow a client that has no instructions for it."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    server = server_context(federation.credentials("alice", COORDINATOR)).wrap_bio(
        to_server, to_client, server_side=True
    )
    context = SSL.Context(SSL.TLS_CLIENT_METHOD)
    context.set_tls13_ciphersuites(":".join(offered).encode())
    client = SSL.Connection(context)
    client.set_connect_state()
    with pytest.raises(SSL.WantReadError):
        client.do_handshake()
    to_server.write(client.bio_read(65_536))
    with pytest.raises(ssl.SSLWantReadError):
        server.do_handshake()
    client.bio_write(to_client.read())
    client.do_handshake()
    assert client.get_cipher_name() == chosen
