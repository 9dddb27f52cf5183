"""The alert rules and the Grafana dashboard: valid, and made of metrics that exist."""

import json
import re
import shutil
import subprocess
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from prometheus_client.exposition import generate_latest

from collective.transfer.peers.answer_times import PathTimes
from collective.web.metrics import _Scrape, families, word_for

TOP = Path(__file__).resolve().parents[2]
RULES = TOP / "deploy" / "prometheus" / "collective-alerts.yml"
DASHBOARD = TOP / "deploy" / "grafana" / "collective.json"
PROMTOOL = shutil.which("promtool")
needs_promtool = pytest.mark.skipif(PROMTOOL is None, reason="promtool is not installed (Debian's package prometheus)")
REPORT: dict[str, Any] = {
    "address": "coord@alice.media.collective",
    "health": "HEALTH_WARN",
    "findings": [{"kind": "member-down", "subject": 'b"o\nb', "severity": "warning"}],
    "certificates": {"coordinator": 1.0},
    "relayed_bytes": 0,
    "pending": [],
    "nodes": [{"address": "node-01@alice", "answers": True}],
    "peers": [{"member": "bob", "state": "alive", "connected": True}],
    "transfers": [{"member": "bob", "files": 1, "left_bytes": 5}],
    "datastores": [{"path": "/media", "owner": "alice", "files_by_copies": {"2": 7}, "opened_by_member": {"bob": 1}}],
}


def samples() -> Iterator[str]:
    """The names under which Prometheus stores what `/metrics` tells."""
    for metric in families(REPORT, {}, [], {}):
        if metric.type == "histogram":
            yield from (f"{metric.name}_{part}" for part in ("bucket", "sum", "count"))
        else:
            yield f"{metric.name}_total" if metric.type == "counter" else metric.name


@pytest.mark.parametrize("file", [RULES, DASHBOARD], ids=lambda path: path.name)
def test_every_metric_that_is_asked_for_exists(file: Path) -> None:
    named = set(re.findall(r"\bcollective_[a-z0-9_]+", file.read_text()))
    assert len(named) > 8
    assert named <= set(samples())


def test_changes_that_wait_in_several_mounts_are_added_up() -> None:
    pending = [{"owner": "alice", "state": "unsent", "changes": changes} for changes in (3, 4)]
    found = {metric.name: metric for metric in families({**REPORT, "pending": pending}, {}, [], {})}
    assert [sample.value for sample in found["collective_pending_changes"].samples] == [7]


def test_panels_do_not_overlap() -> None:
    """Grafana would move them apart, one below the other."""
    taken = set()
    for panel in json.loads(DASHBOARD.read_text())["panels"]:
        place = panel["gridPos"]
        cells = {
            (x, y)
            for x in range(place["x"], place["x"] + place["w"])
            for y in range(place["y"], place["y"] + place["h"])
        }
        assert not cells & taken, panel["title"]
        assert place["x"] + place["w"] <= 24
        taken |= cells


@needs_promtool
@pytest.mark.parametrize("hide_with", [b"", b"key"], ids=["named", "without names"])
def test_promtool_takes_rules_configuration_and_metrics(tmp_path: Path, hide_with: bytes) -> None:
    """And the rules fire when they should, also for who brings no token and gets words in place of names."""
    assert PROMTOOL is not None
    shutil.copytree(RULES.parent, tmp_path, dirs_exist_ok=True)
    story = Path(__file__).with_name("alerts_test.yml").read_text()
    for name in ("bob.media.collective", "/backups", "/new") if hide_with else ():
        story = story.replace(name, word_for(name, hide_with))
    (tmp_path / "alerts_test.yml").write_text(story)
    times = defaultdict(PathTimes)
    times["bob", "lan"].note(0.003)
    scrape = _Scrape(families(REPORT, times, [], {("Gossip", "ok"): 3}), hide_with)
    for arguments, text in (
        (["check", "config", "prometheus.yml"], b""),
        (["test", "rules", "alerts_test.yml"], b""),
        (["check", "metrics"], generate_latest(scrape)),
    ):
        done = subprocess.run([PROMTOOL, *arguments], cwd=tmp_path, input=text, capture_output=True, check=False)
        assert done.returncode == 0, f"{arguments}: {done.stdout.decode()}{done.stderr.decode()}"


def test_a_mount_point_that_is_not_utf8_does_not_fail_the_scrape() -> None:
    findings = [{"kind": "mount-ended", "subject": "/mnt/f\udcfcr", "severity": "error"}]
    scrape = _Scrape(families({**REPORT, "findings": findings}, {}, [], {}), b"")
    assert b'subject="/mnt/f' in generate_latest(scrape)


def test_a_home_without_the_key_expects_no_backup() -> None:
    """It cannot see when the last one was made."""
    stores = [
        {"path": f"/{key}", "owner": "alice", "readable": key, "backup_within_seconds": 9} for key in (True, False)
    ]
    found = {metric.name: metric for metric in families({**REPORT, "datastores": stores}, {}, [], {})}
    assert [sample.labels["datastore"] for sample in found["collective_backup_within_seconds"].samples] == ["/True"]
