"""Real processes: who is left out, or is just being rebuilt, is treated so by every process of the other homes."""

import asyncio
import json
import os
from functools import partial
from pathlib import Path

import pytest
from support.homes import Federation, Home, wait_for

from collective.core.address import FederatedAddress
from collective.core.errors import CollectiveError
from collective.daemon.home import Home as HomeFiles
from collective.daemon.library_client import open_read_side
from collective.daemon.runtime import SystemClock
from collective.identity import Credentials, TrustStore
from collective.net.data.connection import DataConnection
from collective.net.data.dial import Dialer
from collective.net.paths.table import PathTable

pytestmark = [pytest.mark.timeout(120), pytest.mark.long]

SECONDS = 10.0  # until a process has heard whom its home refuses
SIZE_BYTES = 100_000
FILMS = 5


async def connect(caller: Home, component: str, called: Home, part: str) -> DataConnection:
    """A data connection as a program of the caller's own would open it, to `coord` or `node-01`."""
    credentials = Credentials.load(caller.path / "identity", component)
    trust = TrustStore(credentials.root, credentials.identity.member_domain)
    dial = Dialer(credentials, trust, PathTable(SystemClock()), SystemClock())
    port = called.ports[1 if part == "coord" else 2]
    return await dial(FederatedAddress(part, f"{called.name}.media.collective"), f"127.0.0.1:{port}")


def test_members_that_are_not_trusted_are_left_out(federation: Federation, tmp_path: Path) -> None:
    """`federation.trusted_domains` holds in both directions, at calls and at disks; the others notice nothing."""
    alice = federation.found("alice")
    bob, carol = federation.join("bob"), federation.join("carol")
    for home in (alice, bob, carol):
        home.start()
    federation.connected()
    settings = {"federation": {"trusted_domains": ["bob.media.collective"]}}
    (alice.path / "config.json").write_text(json.dumps(settings))
    alice.stop()
    alice.start()
    alice.ok("datastore", "create", "/media", "--replicas", "2")
    alice.ok("datastore", "grant", "/media", "read", "*@media.collective")
    (tmp_path / "film").write_bytes(os.urandom(SIZE_BYTES))
    alice.ok("put", tmp_path / "film", "/media/film", "--level", "two")
    assert "does not deal with carol.media.collective" in (alice.path / "coordinator.log").read_text()
    wait_for(lambda: bob.run("ls", "/media").out == "film\n", "bob to see the film")

    refused = carol.run("ping", "alice")
    assert refused.code != 0
    assert "not among those that alice.media.collective trusts" in refused.err
    assert "does not trust carol" in alice.run("ping", "carol").err
    wait_for(lambda: "trusted_domains" in str(alice.status()["findings"]), "the remedy")
    assert "trusted_domains" in alice.ok("federation", "invite", "create").err
    assert "write,delete" in bob.run("rm", "/media/film").err
    bob.ok("ping", "alice")
    bob.ok("ping", "carol")

    async def is_refused(part: str) -> bool:
        try:
            connection = await connect(carol, "coord", alice, part)
        except CollectiveError:
            return True
        await asyncio.wait_for(connection.closed.wait(), SECONDS)
        return True

    assert asyncio.run(is_refused("coord"))
    assert asyncio.run(is_refused("node-01"))
    # as the manual says: what she was granted she reads at homes that hold copies
    wait_for(lambda: carol.run("get", "/media/film", tmp_path / "got").code == 0, "carol to read bob's copy")
    assert (tmp_path / "got").read_bytes() == (tmp_path / "film").read_bytes()


def test_a_revoked_machine_is_cut_in_the_middle(federation: Federation, tmp_path: Path) -> None:
    """Connections that are open at that time end, at the coordinator and at the node."""
    alice = federation.found("alice")
    alice.start()
    line = alice.ok("enroll", "token", "--as", "laptop", "--json").json["enroll"]
    laptop = Home(tmp_path / "laptop", "laptop")
    laptop.ok("enroll", "--token", line.split()[-1])
    with asyncio.Runner() as runner:
        connections = [runner.run(connect(laptop, "laptop", alice, part)) for part in ("coord", "node-01")]
        assert not any(connection.is_closed for connection in connections)
        alice.ok("enroll", "revoke", "laptop")
        for connection in connections:
            runner.run(asyncio.wait_for(connection.closed.wait(), SECONDS))
        for part in ("coord", "node-01"):
            with pytest.raises(CollectiveError, match="revoked"):
                runner.run(connect(laptop, "laptop", alice, part))


async def test_mounts_and_commands_do_not_trust_a_revoked_node(federation: Federation, tmp_path: Path) -> None:
    alice = federation.found("alice")
    alice.start()
    line = alice.ok("enroll", "token", "--as", "node-02", "--json").json["enroll"]
    Home(tmp_path / "stolen", "stolen").ok("enroll", "--token", line.split()[-1])
    stolen, clock = Credentials.load(tmp_path / "stolen" / "identity", "node-02").certificate, SystemClock()
    async with open_read_side(HomeFiles(alice.path), clock) as side:
        side.trust.verify(stolen, now=clock.wall())
        before = side.reader.counters().joined
        alice.ok("enroll", "revoke", "node-02")
        assert side.reader.counters().joined != before, "upon this a mount refreshes its trust"
        side.refresh_trust()
        with pytest.raises(CollectiveError, match="revoked"):
            side.trust.verify(stolen, now=clock.wall())


def is_whole(home: Home) -> bool:
    """Its entries are back, and the lists of chunks after them: the other home's database may go now."""
    return not {"old-database", "lists-of-chunks"} & {finding["kind"] for finding in home.status()["findings"]}


def test_a_home_that_is_rebuilt_refuses_nobody(federation: Federation, tmp_path: Path) -> None:
    """bob reads on while alice's home has lost its database, and while his has: no audit log has a refusal."""
    alice, bob = federation.found("alice"), federation.join("bob")
    alice.start()
    bob.start()
    federation.connected()
    alice.ok("datastore", "create", "/media", "--replicas", "2")
    alice.ok("datastore", "grant", "/media", "read", "bob@media.collective")
    for number in range(FILMS):
        (tmp_path / f"film-{number}").write_bytes(os.urandom(SIZE_BYTES))
    films = [tmp_path / f"film-{number}" for number in range(FILMS)]
    alice.ok("put", *films, "/media/", "--level", "two")
    wait_for(lambda: len(bob.run("ls", "/media").out.split()) == FILMS, "bob to see the films")
    for lost, other in ((alice, bob), (bob, alice)):
        lost.kill()
        for path in lost.path.glob("catalog.db*"):
            path.unlink()
        lost.start()
        for number in range(FILMS):  # meanwhile
            got = other.run("get", f"/media/film-{number}", tmp_path / f"{other.name}-{number}")
            assert got.code in (0, 3), got.err  # it may be away for a moment
        wait_for(partial(is_whole, lost), "the home to be whole again")
        lost.ok("get", "/media/film-0", tmp_path / f"again-{lost.name}")
    for home in (alice, bob):
        rows = home.ok("audit", "--json").json["entries"]
        assert not [row for row in rows if "refused" in str(row)], home.name
