"""The web server: who may ask, what probes and Prometheus get, and that it costs nothing until somebody comes."""

import asyncio
import errno
import subprocess
import sys
from collections.abc import AsyncIterator, Mapping
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import aiohttp
import pytest
from prometheus_client.parser import text_string_to_metric_families

from collective.core.errors import Conflict
from collective.core.observe import SILENT
from collective.daemon.coordinator.http_service import HttpService
from collective.net.paths.choice import Path, PathView
from collective.web import StatusSources, listen_http
from collective.web.server import is_own_name

TOKEN = "the-token-of-the-link"
STRANGE = 'a"b\\c\nd</script>'
REPORT: dict[str, Any] = {
    "address": "coord@alice.media.collective",
    "health": "HEALTH_WARN",
    "findings": [
        {"severity": "warning", "message": "", "mend": "", "kind": "member-down", "subject": "bob.media.collective"}
    ],
    "certificates": {},
    "pending": [],
    "transfers": [],
    "relayed_bytes": 7,
    "nodes": [
        {"address": "node-01@alice.media.collective", "answers": True, "capacity_bytes": 100, "used_bytes": 40},
        {"address": "node-02@alice.media.collective", "answers": False},
    ],
    "peers": [
        {"member": "bob.media.collective", "state": "dead", "connected": False, "heard_seconds_ago": None},
        {"member": "carol.media.collective", "state": "invited", "connected": False, "heard_seconds_ago": None},
    ],
    "datastores": [{"path": f"/{STRANGE}", "owner": "bob.media.collective", "files": 3, "below_target": 1}],
}


class World:
    """What the pages are made of."""

    def __init__(self) -> None:
        self.not_ready = ""

    async def report(self) -> Mapping[str, Any]:
        return REPORT

    def sources(self) -> StatusSources:
        paths = [
            ("bob.media.collective", PathView(Path("lan", "192.168.1.10:8001"), True, 0.002, 0, 0.0, True)),
            ("bob.media.collective", PathView(Path("vpn", "100.64.0.7:8001"), False, 0.03, 1, 9.0, False)),
            ("bob.media.collective", PathView(Path("forwarded", "forwarded/calls"), False, None, 0, 0.0)),
        ]
        return StatusSources(
            self.report, lambda: self.not_ready, lambda: TOKEN, self.report, lambda: 0.0, dict, lambda: paths, dict
        )


@pytest.fixture
async def served() -> AsyncIterator[tuple[World, str]]:
    world = World()
    async with listen_http("127.0.0.1:0", world.sources(), ["nas.lan"], SILENT) as address:
        yield world, address


def read_samples(text: str) -> dict[tuple[str, ...], float]:
    """What Prometheus' own parser reads: values by name and labels."""
    return {
        (sample.name, *sample.labels.values()): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }


async def ask(address: str, path: str, **headers: str) -> tuple[int, str]:
    async with (
        aiohttp.ClientSession() as session,
        session.get(f"http://{address}{path}", headers=headers) as response,
    ):
        return response.status, await response.text()


async def test_probes_say_whether_it_lives_and_serves(served: tuple[World, str]) -> None:
    world, address = served
    assert await ask(address, "/healthz") == (200, "ok\n")
    assert await ask(address, "/readyz") == (200, "ready\n")
    world.not_ready = "the storage node has not started yet"
    assert await ask(address, "/readyz") == (503, "the storage node has not started yet\n")
    assert (await ask(address, "/healthz"))[0] == 200


async def test_metrics_are_what_prometheus_reads(served: tuple[World, str]) -> None:
    """Its own parser takes them; what nobody knows has no value, and a strange name stays one label."""
    _, address = served
    status, text = await ask(address, "/metrics", Authorization=f"Bearer {TOKEN}")
    assert status == 200
    samples = read_samples(text)
    assert all(name.startswith("collective_") for name, *_ in samples)
    assert samples["collective_health",] == 1
    assert samples["collective_node_up", "node-02@alice.media.collective"] == 0
    assert ("collective_node_used_bytes", "node-02@alice.media.collective") not in samples
    assert samples["collective_datastore_files", f"/{STRANGE}", "bob.media.collective"] == 3
    assert ("collective_member_up", "carol.media.collective") not in samples
    assert samples["collective_relayed_bytes_total",] == 7
    own, vpn = (
        (place, "bob.media.collective", kind)  # labels come in the order of their names
        for kind, place in (("lan", "192.168.1.10:8001"), ("vpn", "100.64.0.7:8001"))
    )
    assert samples["collective_member_path_latency_seconds", *own] == 0.002
    assert ("collective_member_path_latency_seconds", *vpn) not in samples, "what it was before it failed says nothing"
    assert [samples[f"collective_member_path_{state}", *vpn] for state in ("up", "in_use")] == [0, 0]
    assert "forwarded" not in text


async def test_metrics_tell_names_only_to_who_has_the_token(served: tuple[World, str]) -> None:
    """Other users of the machine get as many figures, with words that stay the same in place of the names."""
    _, address = served
    _, named = await ask(address, "/metrics", Authorization=f"Bearer {TOKEN}")
    status, text = await ask(address, "/metrics")
    assert status == 200
    assert not any(name in text for name in ("bob", "alice", "script", "192.168", "node-0"))
    assert list(read_samples(text).values()) == list(read_samples(named).values())
    assert "member-down" in text
    assert (await ask(address, "/metrics"))[1] == text
    assert (await ask(address, "/metrics", Authorization="Basic eDp5"))[1] == text, "that is for a proxy before it"
    assert (await ask(address, "/metrics", Authorization="Bearer old"))[0] == 401


async def test_a_name_that_others_control_is_refused(served: tuple[World, str]) -> None:
    """A page of theirs in the owner's browser could read everything otherwise."""
    _, address = served
    assert (await ask(address, "/metrics", Host="evil.example"))[0] == 403
    assert (await ask(address, "/metrics", Host="NAS.lan:9090"))[0] == 200


@pytest.mark.parametrize(
    ("host", "own"),
    [
        ("localhost:9090", True),
        ("127.0.0.1", True),
        ("[::1]:9090", True),
        ("nas.lan", True),
        ("", False),
        ("[::1", False),
        ("[nas.lan]x", False),
        ("127.0.0.1.evil.example", False),
        ("lan", False),
    ],
)
def test_own_names(host: str, own: bool) -> None:
    assert is_own_name(host, {"nas.lan"}) is own


async def test_a_taken_port_is_told_and_disturbs_nobody(
    served: tuple[World, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """By default the pages move to a free port; one that the owner named is a finding and tried again."""
    world, taken = served
    with pytest.raises(Conflict):
        async with listen_http(taken, world.sources(), [], SILENT):
            pass
    monkeypatch.setattr("collective.daemon.coordinator.http_service.DEFAULT_HTTP", taken)
    default, named = HttpService(SILENT), HttpService(SILENT)
    tasks = [
        asyncio.create_task(service.run(place, [], world.sources()))
        for service, place in ((default, ""), (named, taken))
    ]
    async with asyncio.timeout(10):
        while not (default.address and named.failed):
            await asyncio.sleep(0.001)
    assert (await ask(default.address, "/healthz"))[0] == 200
    assert [note.severity for note in default.findings()] == ["note"]
    assert [finding.severity for finding in named.findings()] == ["warning"]
    assert named.address == ""
    assert "another program uses port" in next(named.findings()).message
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def test_a_server_that_failed_to_load_is_loaded_again(
    served: tuple[World, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("collective.web.http_listener.FIRST_RETRY_SECONDS", 0.0)
    monkeypatch.setattr("collective.web.server.add_dashboard", Mock(side_effect=[OSError(errno.EMFILE, ""), None]))
    assert await ask(served[1], "/healthz") == (200, "ok\n")


def test_nothing_is_loaded_before_a_visitor_comes() -> None:
    """10 MB and a third of a second for homes that nobody visits."""
    code = (
        "import sys, collective.daemon.coordinator.process;"
        "sys.exit(bool({'aiohttp', 'prometheus_client'} & set(sys.modules)))"
    )
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


async def test_a_shortage_of_descriptors_is_named_with_its_remedy() -> None:
    sources = replace(World().sources(), report=Mock(side_effect=OSError(errno.EMFILE, "")))
    async with listen_http("127.0.0.1:0", sources, [], SILENT) as address:
        status, text = await ask(address, "/metrics")
    assert status == 503
    assert "ulimit -n" in text
