"""With `--json` stdout is one JSON object, whichever options a command has besides."""

import json
from pathlib import Path
from typing import Any

import click
import pytest
from click.testing import CliRunner

from collective.cli import versions
from collective.cli.main import collective
from collective.cli.printing import json_option, print_result, say
from collective.transfer.replicas.loss_detection import LossDetector


def printed(home: Path, *words: object) -> Any:
    result = CliRunner().invoke(collective, ["--home", str(home), *map(str, words), "--json"], catch_exceptions=False)
    return json.loads(result.stdout)


@pytest.fixture
def home(tmp_path: Path) -> Path:
    printed(tmp_path / "home", "federation", "init", "--domain", "media.collective", "--member", "alice")
    return tmp_path / "home"


def test_discarding_prints_how_many(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert printed(home, "pending", "--discard", "--all") == {"discarded": 0}
    monkeypatch.setattr(versions, "_discard", lambda home, numbers: len(numbers))
    assert printed(home, "pending", "--discard", "3,4") == {"discarded": 2}


def test_pending_counts_what_a_mount_is_sending(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(versions, "read_unsent", lambda mounts: [versions.UnsentJournal(mounted=True, changes=7)])
    assert printed(home, "pending") == {"pending": [], "on_the_way": 7}


def test_a_request_to_join_prints_its_file(tmp_path: Path) -> None:
    file, home = tmp_path / "bob.request", tmp_path / "bob"
    document = printed(home, "federation", "join", "--request", file, "--member", "bob")
    assert document == {"request": str(file), "home": str(home)}


def test_verifying_the_audit_log_prints_its_lines(home: Path) -> None:
    before = printed(home, "audit", "--verify")["verified_lines"]
    printed(home, "datastore", "create", "/photos")
    assert printed(home, "audit", "--verify")["verified_lines"] == before + 1
    (home / "audit.jsonl").rename(home / "audit.older.jsonl")
    printed(home, "datastore", "create", "/films")
    assert printed(home, "audit", "--verify")["verified_lines"] == before + 2
    assert [entry["path"] for entry in printed(home, "audit")["entries"][-2:]] == ["/photos", "/films"]


def test_the_option_of_a_group_counts_for_its_commands() -> None:
    """As in `enroll --json token`."""
    group = json_option(click.Group())
    group.add_command(json_option(click.Command("inner", callback=lambda: print_result({}, ["text"]))))
    assert CliRunner().invoke(group, ["--json", "inner"]).stdout == "{}\n"
    assert CliRunner().invoke(group, ["inner"]).stdout == "text\n"


def test_the_verdict_of_a_home_that_left_has_its_reasons(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Copies are not checked while no coordinator runs, so they are neither a finding nor a reason for a warning."""
    monkeypatch.setattr(LossDetector, "unchecked", lambda self: {b"store": 2})
    (home / "left").touch()
    report = printed(home, "status")
    assert (report["health"], report["findings"]) == ("HEALTH_OK", [])


def test_lines_for_people_stay_out_of_the_document() -> None:
    command = json_option(click.Command("one", callback=lambda: (say("text"), say("note", err=True), print_result({}))))
    result = CliRunner().invoke(command, ["--json"])
    assert (result.stdout, result.stderr) == ("{}\n", "note\n")


def test_health_alone_is_health_check(home: Path) -> None:
    assert printed(home, "health")["exit_code"] == 3
    for words in ("health -v", "health check -v", "health -v check"):
        result = CliRunner().invoke(collective, ["--home", str(home), *words.split()])
        assert (result.exit_code, "Processes" in result.stdout) == (3, True)
