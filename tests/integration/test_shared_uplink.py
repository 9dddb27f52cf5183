"""Copies to two hosts over their owner's one uplink."""

import os
import re
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
from support.homes import chunks_of, wait_for
from support.networks import Network, require_namespaces

pytestmark = pytest.mark.long

MB = 1_000_000
PACED = re.compile(r"pacing_rate \S+/")  # ss shows a socket's limit after the slash


@pytest.fixture
def network():
    require_namespaces()
    with closing(Network()) as made:
        yield made


def received(network, name):
    return network.sent_and_received_bytes(name)[1]


def start_copies(federation, network, folder, *options):
    for name in ("alice", "bob", "carol"):
        host = network.host(name)
        (federation.join if federation.homes else federation.found)(name, address=host.address, prefix=host.prefix)
    alice, bob, carol = federation.homes.values()
    alice.start(*options)
    bob.start()
    carol.start()
    federation.connected()
    network.limit_upload("alice", 16)
    for name, replicas, files, size_bytes in (("media", "1", 1, 12 * MB), ("copied", "3", 2, 60 * MB)):
        alice.ok("datastore", "create", f"/{name}", "--replicas", replicas)
        alice.ok("datastore", "grant", f"/{name}", "read", "bob@media.collective")
        for number in range(files):
            (folder / "film").write_bytes(os.urandom(size_bytes))
            alice.ok("put", folder / "film", f"/{name}/{number}")
    wait_for(lambda: min(received(network, "bob"), received(network, "carol")) > MB / 2, "both copies")


def test_bwlimit_holds_for_all_copies_together(federation, network, tmp_path):
    start_copies(federation, network, tmp_path, "--bwlimit", "4Mbit/s")
    began, before = time.monotonic(), network.sent_and_received_bytes("alice")[0]
    wait_for(lambda: network.sent_and_received_bytes("alice")[0] > before + 2 * MB, "four seconds of copies")
    sent_bytes = network.sent_and_received_bytes("alice")[0] - before
    assert sent_bytes / (time.monotonic() - began) < 0.6 * MB


def test_copies_yield_to_a_reader(federation, network, tmp_path):
    start_copies(federation, network, tmp_path)
    wait_for(lambda: received(network, "carol") > 4 * MB, "the uplink to be measured")
    bob = federation.homes["bob"]

    def is_paced():
        return bool(PACED.search(subprocess.check_output([*network.hosts["alice"].prefix, "ss", "-ti"], text=True)))

    assert not is_paced()
    with ThreadPoolExecutor() as pool:
        reading = pool.submit(bob.ok, "get", "/media/0", tmp_path / "got")
        wait_for(is_paced, "the copies to yield")
        reading.result()
    wait_for(lambda: not is_paced(), "the limit to end")
    assert len(chunks_of(federation.homes["carol"])) < 16, "the copies are still under way"
