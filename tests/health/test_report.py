"""What the report says of safety: copies, silence, availability, the age of backups; and what its exit code is."""

import ast
import json
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import click
import pytest
from support.catalogs import TestFederation, a_layout, operation_id, put, put_versions
from support.memory import tmp_path as tmp_path
from support.reports import status_service

from collective.catalog import Catalog, datastores, holdings, proofs
from collective.catalog.commit import outbox
from collective.catalog.snapshots import create, truncate
from collective.cli.main import collective
from collective.cli.printing import say
from collective.cli.report_text import _complete, finding_lines, pledge_lines, safety_lines
from collective.cli.status import _authority_line
from collective.cli.storage import _node_lines
from collective.core.address import parse_address
from collective.gossip import State
from collective.health import Finding
from collective.health.finding import exit_code, summary
from collective.health.history import DAY_SECONDS, HealthHistory
from collective.health.node_findings import node_findings
from collective.health.peer_findings import slow_findings
from collective.health.store_safety import (
    BACKUP_WITHIN,
    StoreSafety,
    assess,
    backup_findings,
    copy_findings,
)
from collective.transfer.feeds.gossip_view import PeerState
from collective.transfer.nodes.record import NodeRecord
from collective.transfer.peers.answer_times import PathTimes
from collective.wire import feed_pb2, lane_pb2

ALICE, BOB, CAROL = (f"{name}.media.collective" for name in ("alice", "bob", "carol"))
SOURCE = Path(__file__).resolve().parents[2] / "src" / "collective"


def assessed(alice: Catalog, store_id: bytes, long_silent: Iterable[str]) -> StoreSafety:
    history = HealthHistory(silent_seconds=dict.fromkeys(long_silent, DAY_SECONDS))
    return assess(alice, alice.reader.store(store_id), None, history)


@pytest.fixture
def federation(tmp_path: Path) -> Iterator[TestFederation]:
    made = TestFederation(tmp_path)
    for name in ("alice", "bob", "carol"):
        made.add(name)
    yield made
    made.close()


def backup(alice: Catalog, strategy: int = feed_pb2.BACKUP) -> bytes:
    return datastores.create_datastore(alice.writer, b"/backups", strategy, 2, {BACKUP_WITHIN: "2d"}).feed_id


def test_a_datastore_survives_as_many_homes_as_its_rarest_file_has_copies(federation: TestFederation) -> None:
    """Copies that nobody stated do not count, nor those at homes that were silent for a day."""
    alice, bob, carol = federation.catalogs.values()
    store_id = backup(alice)
    assert assessed(alice, store_id, ()).survives == ""
    versions = put_versions(alice, store_id, 3, [ALICE, BOB, CAROL])
    federation.sync()
    assert assessed(alice, store_id, ()).survives == "no home (3 files have no second copy)"
    holdings.hold(bob.writer, store_id, versions)
    holdings.hold(carol.writer, store_id, versions)
    federation.sync()
    safety = assessed(alice, store_id, ())
    assert (safety.survives, safety.files_by_copies) == ("any 2 homes except its owner's", {3: 3})
    assert assessed(alice, store_id, [BOB]).survives == "any one home except its owner's"


def test_the_owners_home_may_be_lost_only_while_others_have_all_that_recovers_it(federation: TestFederation) -> None:
    """The copies of the files are there all the time."""
    alice, bob, _ = federation.catalogs.values()
    store_id, service = backup(alice), status_service(alice)
    alice.writer.publish(feed_pb2.KeyBackup(words_key=bytes(32), encrypted=bytes(99), keys_hash=bytes(32)))

    def survives() -> str:
        report: Any = service.document([], {})
        return str(report["datastores"][0]["survives"])

    def bob_confirms(*versions: bytes) -> str:
        federation.sync()
        holdings.hold(bob.writer, store_id, versions)
        federation.sync()
        heads = [feed_pb2.FeedHead(feed_id=feed, head=head) for feed, head in bob.reader.heads().items()]
        alice.writer.member_responses.note_heads(BOB, heads)
        return survives()

    assert bob_confirms(*put_versions(alice, store_id, 1, [ALICE, BOB])) == "any one home"
    put(alice, b"/backups/small")
    assert survives() == "any one home except its owner's (no other home has confirmed its latest changes)"
    assert bob_confirms() == "any one home"

    datastores.grant(alice.writer, b"/backups", [feed_pb2.READ], "bob@media.collective")
    assert "latest grants" in survives()
    (grant,) = alice.reader.grants_of(ALICE)
    for change in (feed_pb2.GrantWithdrawal(grant_id=grant.id), feed_pb2.Revocation(public_key_hash=bytes(32))):
        assert bob_confirms() == "any one home"
        alice.writer.publish(change)
        assert "revocations" in survives()

    base, layouts = create.fold(alice.writer, store_id), [a_layout(members=[ALICE, BOB]) for _ in range(2)]
    create.point_to(alice.writer, store_id, base, *layouts)
    assert bob_confirms() == "any one home"
    truncate.drop_entries(alice.writer, store_id, base.seq)
    assert "snapshot" in survives()
    assert bob_confirms(*(layout.version_id for layout in layouts)) == "any one home"

    create.point_to(alice.writer, store_id, create.fold(alice.writer, store_id), a_layout(), a_layout())
    assert "snapshot" in bob_confirms(), "an earlier release offers only the newest"
    updated = bob.reader.own_member_record()
    updated.chunk_format = 1
    bob.writer.publish(updated)
    assert bob_confirms() == "any one home"

    for clock_error_seconds in (-3600, 3600):
        wall_milliseconds = int((alice.clock.wall() + clock_error_seconds) * 1000)
        alice.writer.publish(feed_pb2.RecoveryNotice(member_domain=BOB, wall_milliseconds=wall_milliseconds))
        assert survives() == ""
        put(alice, b"/backups/%d" % clock_error_seconds)
        assert bob_confirms() == "any one home"


def test_a_snapshot_without_a_copy_is_no_file_and_matters_once_the_log_is_truncated(federation: TestFederation) -> None:
    alice = federation.catalogs["alice"]
    store_id = backup(alice)

    def warnings(homes: int) -> list[str]:
        return [one.kind for one in copy_findings(assessed(alice, store_id, []), {}, homes, set())]

    base = create.fold(alice.writer, store_id)
    create.point_to(alice.writer, store_id, base, a_layout(members=[ALICE]), a_layout(members=[ALICE]))
    assert not warnings(homes=3)
    assert not holdings.held_here(alice.writer)
    truncate.drop_entries(alice.writer, store_id, base.seq)
    assert warnings(homes=3) == ["snapshot-missing"]
    assert not warnings(homes=1)


def test_no_loss_is_said_to_be_survived_while_own_copies_are_being_checked(federation: TestFederation) -> None:
    """A recovered home states all that its lost disks had."""
    alice, bob, _ = federation.catalogs.values()
    store_id = backup(alice)
    versions = put_versions(alice, store_id, 1, [ALICE, BOB])
    federation.sync()
    holdings.hold(bob.writer, store_id, versions)
    federation.sync()
    service: Any = status_service(alice)
    assert service.document([], {})["datastores"][0]["survives"]
    service.chunk_repair.losses.unchecked = lambda: {store_id: 1}
    assert not service.document([], {})["datastores"][0]["survives"]


@pytest.mark.parametrize("strategy", [feed_pb2.BACKUP, feed_pb2.MEDIA])
def test_a_backup_is_as_old_as_its_newest_change_with_all_copies(federation: TestFederation, strategy: int) -> None:
    """Whatever the strategy: photos are backups too when their owner asks to be warned."""
    alice, bob, _ = federation.catalogs.values()
    store_id = backup(alice, strategy)
    now = federation.clock.wall()
    (missing,) = backup_findings(assessed(alice, store_id, ()), now)
    assert "does not exist" in missing.message
    versions = put_versions(alice, store_id, 1, [ALICE, BOB])
    federation.sync()
    assert assessed(alice, store_id, ()).backup_at is None
    holdings.hold(bob.writer, store_id, versions)
    federation.sync()
    safety = assessed(alice, store_id, ())
    assert safety.backup_at is not None
    assert not list(backup_findings(safety, safety.backup_at + 2 * DAY_SECONDS))
    (old,) = backup_findings(safety, safety.backup_at + 3 * DAY_SECONDS)
    assert (old.kind, old.subject) == ("backup-old", "/backups")


@pytest.mark.parametrize("content", [b"small", None])
def test_a_file_dated_in_the_future_is_not_the_newest_backup(federation: TestFederation, content: bytes | None) -> None:
    """A camera with a wrong clock would switch the warning off for years."""
    alice, _, _ = federation.catalogs.values()
    store_id = datastores.create_datastore(alice.writer, b"/backups", feed_pb2.BACKUP, 1, {}).feed_id
    put_versions(alice, store_id, 2, [ALICE])
    change = ", version_id = NULL" if content else ""
    with alice.database.change() as connection:
        last = "(SELECT max(number) FROM inodes)"
        connection.execute(f"UPDATE inodes SET ctime_ns = ?{change} WHERE number = {last}", (2**62,))
    assert assessed(alice, store_id, ()).backup_at == pytest.approx(federation.clock.wall(), abs=60)


def test_changes_that_wait_are_not_said_to_have_copies() -> None:
    report = {"findings": [], "healthy": True, "available": True, "pending": [{"changes": 3}]}
    assert summary(report).endswith("its copies, apart from 3 changes that only this home has.")
    for state, words in ("waiting", "100 changes"), ("unsent", "100 or more changes"):
        assert words in summary(report | {"pending": [{"changes": 100, "state": state}]})


def test_availability_counts_what_was_looked_at_and_survives_a_restart() -> None:
    """43 minutes in 30 days are the tolerance; a month later they are forgotten."""
    history = HealthHistory()
    today = 20_000 * DAY_SECONDS
    for day in range(30):
        history.note(today + day * DAY_SECONDS, DAY_SECONDS, {"films": True, "new": None}, {BOB: True})
    history.note(today + 29 * DAY_SECONDS, 40 * 60, {"films": False, "new": None}, {BOB: False})
    again = HealthHistory.read(json.loads(json.dumps(history.to_document())))
    share = again.availability("films")
    assert share is not None
    assert 0.999 < share < 0.9992
    assert again.availability("new") is None
    assert list(safety_lines({"availability_30_days": share})) == ["readable 99.907 % of the last 30 days"]
    again.note(today + 60 * DAY_SECONDS, 300, {"films": True}, {BOB: False})
    row = {"availability_30_days": again.availability("films"), "watched_seconds": again.watched_seconds("films")}
    assert list(safety_lines(row)) == ["readable 100.000 % of the 5 minutes measured"]
    assert list(safety_lines({**row, "unreadable_now": 1})) == ["readable 99.999 % of the 5 minutes measured"]


def test_silence_is_counted_in_running_time() -> None:
    history = HealthHistory()
    history.note(0, 20 * 3600, {}, {BOB: False, CAROL: False})
    history.note(1e9, 60, {}, {BOB: False, CAROL: True})  # the clock was set right
    assert list(history.long_silent()) == []
    history.note(1e9, 5 * 3600, {}, {BOB: False, CAROL: False})
    assert list(history.long_silent()) == [BOB]


def test_who_is_off_each_night_is_often_away_until_that_ends() -> None:
    history = HealthHistory()

    def live(days: int, hours_off: int) -> None:
        for hour in range(24 * days):
            history.note(0, 3600, {}, {BOB: hour % 24 >= hours_off, CAROL: True})

    live(1, 12)
    history.note(0, 9 * DAY_SECONDS, {}, {BOB: False, CAROL: False})
    assert not history.often_away(), "one outage of his, and a long one of this home's line"
    live(7, 7)
    history = HealthHistory.read(json.loads(json.dumps(history.to_document())))
    assert history.often_away() == {BOB}
    live(21, 0)
    assert not history.often_away()


def test_a_home_whose_own_line_is_down_holds_nobody_for_gone() -> None:
    history = HealthHistory()
    history.note(0, 30 * 3600, {}, {BOB: False, CAROL: False})
    assert not history.gone(24 * 3600)
    history.note(0, 23 * 3600, {}, {BOB: False, CAROL: True})
    again = HealthHistory.read(json.loads(json.dumps(history.to_document())))
    assert not again.gone(24 * 3600)
    again.note(0, 3600, {}, {BOB: False, CAROL: True})
    assert again.gone(24 * 3600) == {BOB}
    again.note(0, 60, {}, {BOB: True, CAROL: True})
    assert not again.gone(24 * 3600)
    assert again.gone_lately(24 * 3600) == {BOB}
    again.note(40 * DAY_SECONDS, 60, {}, {BOB: True, CAROL: True})
    assert not again.gone_lately(24 * 3600)


@pytest.mark.parametrize(
    ("report", "code"),
    [
        ({"available": True, "findings": []}, 0),
        ({"available": True, "findings": [{"kind": "member-down"}]}, 1),
        ({"available": False, "findings": [{"kind": "unreadable"}]}, 2),
        ({"available": True, "findings": [{"kind": "files-lost"}]}, 2),
        ({"available": True, "findings": [{"kind": "copies-checked"}]}, 3),
        ({"available": True, "findings": [{"kind": "copies-checked"}, {"kind": "member-down"}]}, 1),
        ({"available": None, "findings": []}, 3),
        ({"available": True, "findings": [], "running": False}, 3),
    ],
)
def test_exit_codes(report: dict[str, Any], code: int) -> None:
    assert exit_code(report) == code


def test_a_silent_node_is_not_called_fine() -> None:
    """Which files lie on it alone is not known, so it is not said that everything can be read."""
    report = {"available": True, "healthy": True, "findings": [{"kind": "node-down"}]}
    assert "What lies on it alone cannot be read now" in summary(report)


@pytest.mark.parametrize(("path", "words"), [("s3://films/a", "may be out of reach"), ("/mnt", "Everything can")])
def test_a_failing_object_store_is_not_called_readable(path: str, words: str) -> None:
    """Its node answers all the same. A disk's errors are counted since the start, a store's while they last."""
    status = lane_pb2.NodeStatusReply(disk_errors=1, last_disk_error="refused", storage_path=path)
    node = NodeRecord(parse_address("node-01@alice.media.collective"), 0, {}, [], [], status=status)
    report = {"available": True, "healthy": True, "findings": [{"kind": "disk-errors"}]}
    assert words in summary({**report, "object_store_errors": bool(node.store_read_error)})


@pytest.mark.parametrize(
    ("fault", "is_silent"),
    [("STORE_FAULT_UNSPECIFIED", True), ("ONLY_CHANGES", False), ("SOME_READS", False)],
)
def test_other_homes_learn_of_an_object_store_that_cannot_be_read(fault: str, is_silent: bool) -> None:
    status = lane_pb2.NodeStatusReply(last_disk_error="403", store_fault=fault, storage_path="s3://films/a")
    node = NodeRecord(parse_address("node-01@alice.media.collective"), 0, {}, [], [], status=status)
    assert node.is_silent_to_others == is_silent


def test_the_list_of_nodes_says_why_the_embedded_one_has_not_started() -> None:
    findings = [vars(one) for one in node_findings([], {}, "node.log", ("403", "look at the key"))]
    lines = _node_lines({"running": True, "nodes": [], "notes": [], "findings": findings})
    assert [*lines] == ["  the storage node has not started yet: 403", "    look at the key"]


def test_the_list_of_nodes_shows_the_drain_of_a_silent_one() -> None:
    node = {"address": "node-02@alice.media.collective", "answers": False, "draining": True}
    lines = _node_lines({"running": True, "nodes": [node], "notes": [], "findings": []})
    assert [*lines] == ["  node-02  does not answer; its drain waits for it"]


def commands_named(text: str) -> Iterator[list[str]]:
    for found in re.finditer(r"\bcollective ((?:[a-z-]+ ?)+)", text):
        yield found.group(1).split()


def test_every_remedy_names_commands_that_exist() -> None:
    """What is typed from a remedy is found by the command line, with its options."""
    checked = 0
    for path in [*SOURCE.glob("health/*.py"), SOURCE / "daemon/coordinator/http_service.py"]:
        for node in ast.walk(ast.parse(path.read_text())):
            if not (isinstance(node, ast.Constant) and isinstance(node.value, str)) or "`" in node.value:
                continue
            for words in commands_named(node.value):
                command: click.Command | None = collective
                context = click.Context(collective)
                while words and isinstance(command, click.Group):
                    command = command.get_command(context, words.pop(0))
                assert command is not None, f"{path.name}: {node.value}"
                options = {option for parameter in command.params for option in parameter.opts}
                assert {word for word in words if word.startswith("--")} <= options, f"{path.name}: {node.value}"
                checked += 1
    assert checked > 5


def test_a_report_of_another_version_is_read() -> None:
    row = {"severity": "warning", "message": "m", "mend": "n", "colour": "red"}
    assert Finding.read(row) == Finding("warning", "m", "n")


def test_a_coordinator_from_before_an_upgrade_is_understood() -> None:
    """The command is new, the process that answers it is not."""
    store = {"healthy": True, "unreadable_now": 2}
    report = _complete({"findings": [], "peers": [{"member": BOB}], "datastores": [store], "running": True})
    assert exit_code(report) == 2
    assert not list(finding_lines(report))


def test_names_in_a_report_cannot_steer_a_terminal(capsys: pytest.CaptureFixture[str]) -> None:
    """Nor look like a line of the report."""
    say("peer \x1b[2Jbob\nHEALTH_OK\u202e ünï")
    assert capsys.readouterr().out == "peer \\x1b[2Jbob\\nHEALTH_OK\\u202e ünï\n"


def test_what_version_1_stored_is_read() -> None:
    """And written again as it was, with what is kept beside it since."""
    stored = json.loads((SOURCE.parents[1] / "tests" / "golden" / "health" / "health-1.json").read_text())
    history = HealthHistory.read(stored)
    assert json.loads(json.dumps(history.to_document())) == {
        **stored,
        "missed_seconds": {},
        "missed_by_day": {},
        "key_backups": {},
        "attendance": {},
    }
    with pytest.raises(ValueError, match="format 2"):
        HealthHistory.read({**stored, "format": 2})


def test_a_member_that_answers_slowly_for_minutes_is_a_problem() -> None:
    """One slow answer is none, nor is what was slow before it went away."""
    times = defaultdict(PathTimes)
    for seconds in [0.01] * 30 + [3.0] * 9:
        times[BOB, "direct"].note(seconds)
    there = {BOB: PeerState(State.ALIVE, "", 0.0, 0, 0, "")}
    assert not list(slow_findings(times, there))
    for _ in range(10):
        times[BOB, "direct"].note(3.0)
    (slow,) = slow_findings(times, there)
    assert (slow.kind, slow.subject) == ("member-slow", BOB)
    assert not list(slow_findings(times, {BOB: PeerState(State.DEAD, "", 0.0, 0, 0, "")}))


def test_who_admits_members_is_not_its_own_deputy() -> None:
    """As after a take-over."""
    ends = {"member-ca": 2e9, "root-ca": 2e9}
    line = _authority_line({"admits_members": BOB, "deputies": [BOB, CAROL], "certificates": ends})
    assert "bob@media.collective admits members (deputies: carol@media.collective)" in line


def test_one_change_that_waits_is_one(federation: TestFederation, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outbox, "pending_totals", lambda writer: [(BOB, "waiting", 1, 0, "")])
    report = status_service(next(iter(federation.catalogs.values()))).document([], {})
    assert f"1 change waits for {BOB}" in [finding["message"] for finding in report["findings"]]


@pytest.mark.parametrize(
    ("given_bytes", "said"), [(30_000_000, ""), (12_000_000, "in common"), (50_000_000, "unfinished")]
)
def test_a_total_for_others_that_is_not_the_sum_of_the_members_is_explained(given_bytes: int, said: str) -> None:
    members = [{"member": name, "given_bytes": 15_000_000, "used_bytes": 0, "pledged_bytes": 0} for name in "ab"]
    lines = pledge_lines({"given_bytes": given_bytes, "pledged_bytes": 0, "members": members})
    assert len(lines) == 3 + bool(said)
    assert said in lines[-1]


def test_warnings_about_a_member_end_with_its_removal(federation: TestFederation) -> None:
    """It is never asked again, so nothing else would end them."""
    alice = federation.catalogs["alice"]
    proofs.note_examined(alice.writer, BOB, proofs.ExaminedMember(0.0, failed=True))
    service = replace(status_service(alice), outdated=lambda: {BOB: alice.clock.wall()})

    def about_bob() -> set[str]:
        return {one["kind"] for one in service.document([], {})["findings"] if one["subject"] == BOB}

    assert about_bob() == {"member-lacks-copies", "member-outdated"}
    removal = feed_pb2.RemoveMember(member_domain=BOB)
    alice.writer.append_root([feed_pb2.RootOperation(id=operation_id(), remove_member=removal)])
    assert not about_bob()


def test_a_home_that_lost_its_database_does_not_call_all_files_readable() -> None:
    """It knows no DataStore, so none counts as unavailable."""
    report = {"available": True, "healthy": True, "findings": [{"kind": "old-database"}], "doubt": {"feeds": ["all"]}}
    assert (exit_code(report), "cannot be read now" in summary(report)) == (1, True)
