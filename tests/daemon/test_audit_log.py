"""The audit log: a chain of lines that goes on after restarts, crashes and full files, and shows what was changed."""

import asyncio
import errno
import json
import os
import resource
import stat
from collections.abc import Callable
from pathlib import Path
from unittest.mock import patch

import pytest
from google.protobuf.message import Message
from support.clocks import ManualClock
from support.power import synced_inodes

from collective.cli.main import main
from collective.core.address import FederatedAddress
from collective.core.errors import NotFound
from collective.daemon import audit_log
from collective.daemon.audit_log import AuditLog, read_audit, verify_audit
from collective.daemon.auditor import ADMINISTRATIVE, audited
from collective.identity import ComponentKind, PeerIdentity
from collective.net.methods import RPC, Caller
from collective.wire import admission_pb2, control_pb2, feed_pb2


@pytest.fixture(autouse=True)
def _wait_for_each_line(monkeypatch: pytest.MonkeyPatch) -> None:
    """A busy machine takes long for the syncs of a rotation."""
    monkeypatch.setattr("collective.daemon.write_behind.WAIT_SECONDS", 60.0)


def entries(folder: Path) -> list[dict[str, object]]:
    return [json.loads(line) for line in read_audit(folder)]


def test_lines_follow_each_other(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Through a restart, a line cut in half, and files that are full; the oldest files go."""
    monkeypatch.setattr(audit_log, "FILE_BYTES", 1000)
    monkeypatch.setattr(audit_log, "FILES_KEPT", 3)
    clock = ManualClock()
    log = AuditLog(tmp_path, clock)
    log.note("GrantRights", by="coord@alice.media.collective", path="/media/f\u00fcr dich", rights=["read"])
    log.note("first")
    with (tmp_path / "audit.jsonl").open("ab") as file:
        file.write(b'{"time": "2026-')
    log = AuditLog(tmp_path, clock)
    log.note("second")
    assert [entry["event"] for entry in entries(tmp_path)] == ["GrantRights", "first", "second"]
    assert entries(tmp_path)[0]["path"] == "/media/f\u00fcr dich"
    assert verify_audit(read_audit(tmp_path)) == (3, "")
    for number in range(60):
        clock.advance(1)
        log.note("more", number=number)
    kept = entries(tmp_path)
    assert len(list(tmp_path.glob("audit-*.jsonl"))) == 3
    assert kept[-1]["number"] == 59
    assert verify_audit(read_audit(tmp_path)) == (len(kept), "")


def test_a_copy_beside_the_log_is_no_part_of_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(audit_log, "FILE_BYTES", 1)
    (tmp_path / "audit-2026-12-01.jsonl").write_text("{}\n")
    AuditLog(tmp_path, ManualClock()).note("first")
    assert [entry["event"] for entry in entries(tmp_path)] == ["first"]


def test_what_was_changed_shows(tmp_path: Path) -> None:
    log = AuditLog(tmp_path, ManualClock())
    for number in range(5):
        log.note("event", number=number)
    lines = list(read_audit(tmp_path))
    assert "line 4" in verify_audit([*lines[:2], lines[2].replace(b'"number": 2', b'"number": 7'), *lines[3:]])[1]
    assert "line 3" in verify_audit([*lines[:2], *lines[3:]])[1]
    assert "line 2 cannot be read" in verify_audit([lines[0], b"oops\n"])[1]


def test_a_player_is_noted_once(tmp_path: Path) -> None:
    """While it reads."""
    clock = ManualClock()
    log = AuditLog(tmp_path, clock)
    for _ in range(5):
        log.note_opened("client@bob", [b"version"], lambda version: "/media/film")
        clock.advance(60)
    clock.advance(3600)
    log.note_opened("client@bob", [b"version"], lambda version: "/media/film")
    log.note_opened("coord@bob", [b"version"], lambda version: "/media/film")
    assert [entry["outcome"] for entry in entries(tmp_path)] == ["opened", "opened", "opened to check or copy it"]


def test_refusals_are_counted(tmp_path: Path) -> None:
    """A member that tries a thousand files has a line for the first, and one for all others."""
    clock = ManualClock()
    log = AuditLog(tmp_path, clock)
    for number in range(1000):
        log.note_refused("coord@bob", b"store", lambda number=number: f"/media/{number}")
    log.note_refused("coord@carol", b"store", lambda: "/media/film")
    clock.advance(3600)
    log.sum_up()
    first, other, rest = entries(tmp_path)
    assert (first["path"], first["outcome"], other["by"]) == ("/media/0", "refused", "coord@carol")
    assert (rest["event"], rest["by"], rest["files"]) == ("files.refused", "coord@bob", 999)


@pytest.mark.parametrize(("error", "lines"), [(NotFound("not here"), 0), (NotFound("", was_refused=True), 1)])
def test_what_is_not_here_was_not_refused(tmp_path: Path, error: NotFound, lines: int) -> None:
    """A home that is being rebuilt has nothing yet; those who ask it did nothing wrong."""

    async def answer(caller: Caller, request: Message) -> Message:
        raise error

    async def ask() -> None:
        handlers = audited({"OpenVersion": answer}, AuditLog(tmp_path, ManualClock()), "alice", lambda *_: "/film")
        address, nothing = FederatedAddress("coord", "bob.media.collective"), frozenset[str]()
        bob = PeerIdentity(address, address.domain, "media.collective", ComponentKind.COORDINATOR, nothing, b"")
        with pytest.raises(NotFound):
            await handlers["OpenVersion"](Caller(bob), control_pb2.OpenVersionRequest())
        await asyncio.sleep(0)

    asyncio.run(ask())
    assert len(entries(tmp_path)) == lines


def test_the_chain_goes_on_after_a_full_file_and_a_restart(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(audit_log, "FILE_BYTES", 1)
    synced = synced_inodes(monkeypatch)
    AuditLog(tmp_path, ManualClock()).note("fills the file")
    assert {path.stat().st_ino for path in tmp_path.iterdir()} <= synced, "or a power cut breaks the chain"
    assert not (tmp_path / "audit.jsonl").exists()
    monkeypatch.undo()
    AuditLog(tmp_path, ManualClock()).note("after the restart")
    assert verify_audit(read_audit(tmp_path)) == (2, "")


def test_a_question_about_a_removal_is_not_noted_as_one(tmp_path: Path) -> None:
    """`federation remove` without `--now` and `enroll revoke --dry-run` change nothing."""

    async def answer(caller: Caller, request: Message) -> Message:
        return request

    log = AuditLog(tmp_path, ManualClock())
    handlers = {"RemoveMember": answer, "RevokeMachine": answer}
    noted = audited(handlers, log, "alice.media.collective", lambda *_: "")
    remove, revoke = noted["RemoveMember"], noted["RevokeMachine"]
    for really in (False, True):
        asyncio.run(remove(Caller(None), control_pb2.RemoveMemberRequest(member="bob", really=really)))
        asyncio.run(revoke(Caller(None), control_pb2.RevokeMachineRequest(name="node-02", dry_run=not really)))
    assert [entry["outcome"] for entry in entries(tmp_path)] == ["only asked what it means"] * 2 + ["done"] * 2


def test_what_was_set_is_noted(tmp_path: Path) -> None:
    """That a DataStore is append-only no longer is what an owner looks for after files were deleted."""

    async def answer(caller: Caller, request: Message) -> Message:
        return request

    log = AuditLog(tmp_path, ManualClock())
    handlers = audited({"CreateDataStore": answer}, log, "alice.media.collective", lambda *_: "")
    limits = control_pb2.DataStoreLimits(append_only=False, keep_seconds=1)
    asyncio.run(
        handlers["CreateDataStore"](Caller(None), control_pb2.CreateDataStoreRequest(path=b"/safe", limits=limits))
    )
    (entry,) = entries(tmp_path)
    assert (entry["path"], entry["append_only"], entry["keep_seconds"]) == ("/safe", False, 1)


def test_every_command_that_changes_something_is_noted() -> None:
    """But for changes of files, whose authors the feeds name, and pins, which lose nothing."""
    changing = {name.partition("/")[2] for name, one in RPC.items() if name.startswith("Control/") and one.changes}
    assert changing - ADMINISTRATIVE == {"Commit", "Pin"}


@pytest.mark.parametrize(("waits_for", "outcome"), [([], "done"), (["bob is away"], "incomplete: bob is away")])
def test_emptying_the_trash_is_noted_with_its_outcome(tmp_path: Path, waits_for: list[str], outcome: str) -> None:
    async def answer(caller: Caller, request: Message) -> Message:
        return control_pb2.EmptyTrashReply(waits_for=waits_for)

    handlers = audited({"EmptyTrash": answer}, AuditLog(tmp_path, ManualClock()), "alice", lambda *_: "")
    asyncio.run(handlers["EmptyTrash"](Caller(None), control_pb2.EmptyTrashRequest(path=b"/media", with_versions=True)))
    noted = [(one["event"], one["path"], one["with_versions"], one["outcome"]) for one in entries(tmp_path)]
    assert noted == [("EmptyTrash", "/media", True, outcome)]


def test_a_disk_that_was_full_leaves_the_chain_whole(tmp_path: Path, monkeypatch) -> None:
    """Half a line would swallow the next one, and pass for tampering for as long as the file is kept."""
    log = AuditLog(tmp_path, ManualClock())
    log.note("before")
    monkeypatch.setattr("collective.daemon.audit_log.UNWRITTEN_BYTES", 200)
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, ((tmp_path / "audit.jsonl").stat().st_size + 20, limits[1]))
    try:
        for number in range(5):
            log.note(f"full {number}")
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    log.close()
    log.note("after")
    assert verify_audit(read_audit(tmp_path)) == (5, "")
    assert [one["event"] for one in entries(tmp_path)] == ["before", "full 0", "full 1", "audit.dropped", "after"]
    assert entries(tmp_path)[3]["lines"] == 3


async def test_an_interrupted_command_has_a_line(tmp_path: Path) -> None:
    """Its change may have been made."""

    async def answer(caller: Caller, request: Message) -> Message:
        command.cancel()
        return await asyncio.Future()

    handlers = audited({"RemoveMember": answer}, AuditLog(tmp_path, ManualClock()), "alice", lambda *_: "")
    request = control_pb2.RemoveMemberRequest(member="bob", really=True)
    command = asyncio.create_task(handlers["RemoveMember"](Caller(None), request))
    await asyncio.wait([command])
    assert [(one["member"], one["outcome"]) for one in entries(tmp_path)] == [("bob", "interrupted, perhaps done")]


def test_full_files_stay_in_order_when_the_clock_is_set_back(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Else the chain seems forged, and the newest file is deleted first."""
    monkeypatch.setattr(audit_log, "FILE_BYTES", 1)
    clock = ManualClock()
    log = AuditLog(tmp_path, clock)
    for wall in (3000.0, 1000.0, 2000.0):
        monkeypatch.setattr(clock, "wall", lambda wall=wall: wall)
        log.note("file.opened")
    assert verify_audit(read_audit(tmp_path)) == (3, "")


def test_changes_outlast_the_scans_of_nine_friends(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """They keep their times, in a chain of their own, which is bounded too."""
    monkeypatch.setattr(audit_log, "FILE_BYTES", 2000)
    monkeypatch.setattr(audit_log, "FILES_KEPT", 2)
    clock, written = ManualClock(), []
    for event in ("GrantRights", "RevokeRights"):
        log = AuditLog(tmp_path, clock)
        log.note(event, path='/"event": "file.opened"')
        written.append((event, entries(tmp_path)[-1]["time"]))
        for friend in range(9):
            clock.advance(60)
            log.note_opened(f"client@{friend}", [bytes([number]) for number in range(20)], bytes.hex)
    assert {entry["event"] for entry in entries(tmp_path)} == {"file.opened"}
    older = list(read_audit(tmp_path, audit_log.OLDER))
    assert [(entry["event"], entry["time"]) for entry in map(json.loads, older)] == written
    assert verify_audit(older) == (2, "")
    for _ in range(8):
        log.note("ShareRights", outcome="refused" * 300)
    assert len(list(tmp_path.iterdir())) <= 6


@pytest.fixture
def full_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AuditLog:
    """Its next line moves three changes to the older log."""
    log = AuditLog(tmp_path, ManualClock())
    log.note("GrantRights")
    log.note("GrantRights")
    monkeypatch.setattr(audit_log, "FILE_BYTES", 1)
    monkeypatch.setattr(audit_log, "FILES_KEPT", 1)
    log.note("RevokeRights")
    monkeypatch.setattr(audit_log, "FILE_BYTES", 2000)
    return log


def changes(folder: Path) -> list[str]:
    older = list(read_audit(folder, audit_log.OLDER))
    assert not verify_audit(older)[1]
    return [one["event"] for one in map(json.loads, [*older, *read_audit(folder)]) if one["event"] != "file.opened"]


@pytest.mark.parametrize("lost_bytes", [0, 10])
def test_a_crash_while_changes_move_repeats_none(full_log: AuditLog, tmp_path: Path, lost_bytes: int) -> None:
    with patch.object(Path, "unlink", side_effect=MemoryError), pytest.raises(MemoryError):
        full_log.note("file.opened", path="x" * 2000)
    older = tmp_path / "audit.older.jsonl"
    os.truncate(older, older.stat().st_size - lost_bytes)
    AuditLog(tmp_path, ManualClock())
    assert changes(tmp_path) == ["GrantRights", "GrantRights", "RevokeRights"]


@pytest.mark.parametrize("is_kind", [stat.S_ISREG, stat.S_ISDIR])
def test_a_file_stays_until_its_changes_are_synced(full_log: AuditLog, is_kind: Callable[[int], bool]) -> None:
    def fsync(descriptor: int) -> None:
        if is_kind(os.fstat(descriptor).st_mode):
            raise OSError(errno.ENOSPC, "full")

    with patch("os.fsync", fsync):
        full_log.note("file.opened", path="x" * 2000)
    assert entries(full_log.folder)[0]["event"] == "GrantRights"


def test_the_log_is_bounded_while_changes_cannot_move(full_log: AuditLog, tmp_path: Path) -> None:
    (tmp_path / "audit.older.jsonl").mkdir()
    for _ in range(4):
        full_log.note("file.opened", path="x" * 2000)
    assert len(list(tmp_path.glob("audit-*"))) == 2


def test_new_hashes_do_not_hide_that_a_line_was_changed(full_log: AuditLog, tmp_path: Path) -> None:
    (old,) = tmp_path.glob("audit-*")
    old.write_bytes(old.read_bytes().replace(b"Grant", b"Revoke", 1))
    full_log.note("file.opened", path="x" * 2000)
    assert "audit.damaged" in changes(tmp_path)


def test_damaged_lines_do_not_hide_the_others(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """A flipped bit mostly leaves valid JSON."""
    (tmp_path / "identity").mkdir()
    (tmp_path / "identity" / "coord.crt").touch()
    line = '{"time": "2999-01-01T00:00:00Z", "event": "Leave"}'
    damaged = [line.replace("time", "tame"), line.replace("event", "evenu"), line.replace("-01T", "-41T"), "7"]
    (tmp_path / "audit.jsonl").write_text("\n".join([*damaged, line]))
    main(["--home", str(tmp_path), "audit", "--since", "1d"])
    assert capsys.readouterr().out == "2999-01-01T00:00:00Z  Leave\n"


@pytest.fixture
def home(tmp_path: Path) -> Path:
    (tmp_path / "identity").mkdir()
    (tmp_path / "identity" / "coord.crt").touch()
    log = AuditLog(tmp_path, ManualClock())
    log.note("GrantRights", by="coord@alice.media.collective", path="/media", subject="bob@media.collective")
    log.note("file.moved", by="client@bob.media.collective", path="/media/a", new_path="/media/films/b")
    log.note("file.opened", by="client@bobby.media.collective", path="/media/bob")
    return tmp_path


@pytest.mark.parametrize(
    ("option", "expected"),
    [
        *(
            (f"--member={name}", "GrantRights file.moved")
            for name in ("Bob", "bob@media.collective", "bob.media.collective")
        ),
        ("--member=ob", ""),
        ("--path=media/films/", "file.moved"),
        ("--path=/media/a/inside", "file.moved"),
        ("--path=/", "GrantRights file.moved file.opened"),
    ],
)
def test_entries_are_found_however_people_write_a_name(
    home: Path, capsys: pytest.CaptureFixture[str], option: str, expected: str
) -> None:
    main(["--home", str(home), "audit", option])
    assert [line.split()[1] for line in capsys.readouterr().out.splitlines()] == expected.split()


def test_a_missing_beginning_is_found(home: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """And the printed hash is the one that the next line carries."""
    main(["--home", str(home), "audit", "--verify", "--json"])
    AuditLog(home, ManualClock()).note("Leave")
    assert json.loads(capsys.readouterr().out) == {"verified_lines": 3, "last_hash": entries(home)[-1]["previous"]}
    (home / "audit.jsonl").write_bytes(b"".join([*read_audit(home)][1:]))
    with pytest.raises(SystemExit):
        main(["--home", str(home), "audit", "--verify"])
    assert "are missing" in capsys.readouterr().err


def test_the_rights_of_an_invite_and_settings_are_noted(tmp_path: Path) -> None:
    async def answer(caller: Caller, request: Message) -> Message:
        return request

    grant = admission_pb2.InviteGrant(path=b"/media", rights=[feed_pb2.READ, feed_pb2.WRITE])
    requests = {
        "CreateInvite": admission_pb2.CreateInviteRequest(grants=[grant]),
        "CreateDataStore": control_pb2.CreateDataStoreRequest(metadata={"backup_within": "2d"}),
    }
    handlers = audited(dict.fromkeys(requests, answer), AuditLog(tmp_path, ManualClock()), "alice", lambda *_: "")
    for name, request in requests.items():
        asyncio.run(handlers[name](Caller(None), request))
    invite, setting = entries(tmp_path)
    assert (invite["grants"], setting["metadata"]) == (["/media:read+write"], ["backup_within:2d"])


def test_lines_before_since_are_not_parsed(home: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """A line counts also if older ones follow it: the clock may have been set back."""
    new, old = (json.dumps({"time": f"{year}-01-01T00:00:00Z", "event": "Leave"}) + "\n" for year in (2999, 2020))
    (home / "audit.jsonl").write_text(old + new + old)
    with patch("json.loads", wraps=json.loads) as parsed:
        main(["--home", str(home), "audit", "--since", "1d"])
    assert capsys.readouterr().out == "2999-01-01T00:00:00Z  Leave\n"
    parsed.assert_called_once_with(new.encode())


@pytest.mark.parametrize("options", [[], ["--json"]])
def test_entries_are_printed_as_they_are_read(
    home: Path, capsys: pytest.CaptureFixture[str], options: list[str]
) -> None:
    """Full logs would take more memory than a small server has."""
    entry = {"time": "2020-01-01T00:00:00Z", "event": "Leave"}
    printed = []

    def read_audit(*_: object):
        yield json.dumps(entry).encode()
        printed.append(capsys.readouterr().out)

    with patch("collective.cli.audit.read_audit", read_audit):
        main(["--home", str(home), "audit", *options])
    assert [text.count("Leave") for text in printed] == [1, 1]
    assert not options or json.loads("".join(printed) + capsys.readouterr().out) == {"entries": [entry, entry]}
