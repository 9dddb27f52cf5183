"""A journal that cannot be read is reported, is not taken for empty, and does not hold up the others."""

import errno
import json
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from click.testing import CliRunner
from support.catalogs import TestFederation
from support.unreadable import unreadable

from collective.admission.leave import LeaveService
from collective.cli import members, mount_flush, mounts, versions
from collective.core.errors import Unreachable
from collective.core.observe import SILENT
from collective.daemon.commands import save_pending
from collective.daemon.coordinator import services
from collective.daemon.coordinator.services import JournalDiskGauge, unsent_bases
from collective.daemon.home_folder import HomeFolder
from collective.health.home_findings import journal_findings
from collective.mount.journal.directory import (
    UNREADABLE_SECONDS,
    JournalWatch,
    journals_bytes,
    unfinished_journals,
    unreadable_journals,
    unreadable_notes,
)
from collective.mount.journal.recovery import recover
from collective.transfer.writes.lease_service import LeaseService
from collective.wire import control_pb2


@pytest.fixture
def home(tmp_path: Path) -> HomeFolder:
    (tmp_path / "mounts/journal-1").mkdir(parents=True)
    (tmp_path / "mounts/journal-1/00000001.segment").touch()
    return HomeFolder(tmp_path)


@pytest.mark.parametrize("name", ["", "journal-1", "journal-1/lock"])
def test_pending_and_purge_name_it(home: HomeFolder, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for module, reply in (versions, control_pb2.ListPendingReply()), (members, control_pb2.PurgeMemberReply()):
        monkeypatch.setattr(module, "current_folder", lambda: home)
        monkeypatch.setattr(module, "call", Mock(return_value=reply))
    with unreadable(home.mounts / name, errno.EACCES):
        listed = CliRunner().invoke(versions.pending)
        assert (listed.exit_code, listed.stdout) == (0, "Whether anything is held up is not known.\n")
        assert "cannot be read" in listed.stderr
        assert "cannot be read" in CliRunner().invoke(members.purge, ["alice"]).output
        assert json.loads(CliRunner().invoke(versions.pending, ["--json"]).stdout)["incomplete"]


def test_pending_fails_on_a_failing_disk(home: HomeFolder, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(versions, "current_folder", lambda: home)
    monkeypatch.setattr(versions, "call", Mock(return_value=control_pb2.ListPendingReply()))
    with unreadable(home.mounts, errno.EIO):
        assert isinstance(CliRunner().invoke(versions.pending).exception, Unreachable)


async def test_save_lists_it_as_failed(home: HomeFolder, monkeypatch: pytest.MonkeyPatch) -> None:
    side = Mock(reader=TestFederation(home.path).add("alice").reader)
    monkeypatch.setattr(save_pending, "open_read_side", lambda *_: nullcontext(side))
    with unreadable(journal := home.mounts / "journal-1", errno.EACCES):
        _, failures = await save_pending.save_pending(home, home.path / "saved", Mock())
    assert [name for name, _ in failures.errors] == [str(journal)]


async def test_leave_names_it(home: HomeFolder) -> None:
    alice, nobody = TestFederation(home.path).add("alice"), AsyncMock(return_value=set())
    service = LeaveService(alice, Mock(), Mock(), Mock(), Mock(), int, nobody, lambda: unreadable_notes(home.mounts))
    with unreadable(home.mounts):
        assert "cannot be read" in str((await service.leave(Mock(), control_pb2.LeaveRequest())).means)


@pytest.mark.parametrize(("number", "is_noted"), [(errno.EACCES, False), (errno.ETIMEDOUT, True)])
async def test_a_command_waits_for_mounts_and_names_a_journal_that_fails(
    home: HomeFolder, number: int, is_noted: bool, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Another user's journal does not fail."""
    monkeypatch.setattr(mount_flush, "ask_mounts", ask := AsyncMock())
    with unreadable(home.mounts, number):
        await mount_flush.flush_before_put(home, "", Mock(), [b"/media/film"])
    ask.assert_awaited_once()
    assert ("may not see a mount's unsent changes" in capsys.readouterr().err) == is_noted


@pytest.mark.parametrize(("number", "bases"), [(errno.EACCES, set()), (errno.EIO, None), (errno.ENOTCONN, None)])
def test_the_coordinator_warns_and_goes_on(home: HomeFolder, number: int, bases: set[bytes] | None) -> None:
    (other := home.mounts / "journal-2").mkdir()
    with unreadable(other, number):
        assert (unfinished_journals(home.mounts), journals_bytes(home.mounts)) == ({1: False}, 0)
        (finding,) = journal_findings(home.mounts, unreadable_journals(home.mounts))
        assert finding.kind == "journal-unreadable"
        (home.mounts / "journal-1/00000001.segment").unlink()
        assert unsent_bases(Mock(bases=set()), home.mounts) == bases


def test_no_chunk_is_deleted_between_the_return_of_a_disk_and_the_next_look(home: HomeFolder) -> None:
    watch, clock = JournalWatch(home.mounts), Mock(monotonic=lambda: 0.0)
    leases = LeaseService(clock, SILENT, out_before=False, mark=Mock(), space=Mock(), journals=lambda: watch.look(0))
    with unreadable(home.mounts, errno.ETIMEDOUT):
        leases.look()
    assert unsent_bases(leases, home.mounts) is None


def test_a_lack_of_descriptors_does_not_hide_an_orphaned_journal(home: HomeFolder) -> None:
    with unreadable(home.mounts, errno.EMFILE), pytest.raises(Unreachable, match="too many files"):
        unfinished_journals(home.mounts)


def test_a_slow_disk_fails_no_renewal_of_leases(home: HomeFolder, monkeypatch: pytest.MonkeyPatch) -> None:
    gauge = JournalDiskGauge(home.mounts)
    last = gauge.read()
    monkeypatch.setattr(services, "unless_hung", Mock(side_effect=[TimeoutError(), OSError(errno.EIO, "")]))
    assert gauge.read() is last
    with pytest.raises(Unreachable, match="does not tell its free space"):
        gauge.read()


def test_a_mount_does_not_resume_it_as_empty(home: HomeFolder) -> None:
    with unreadable(home.mounts / "journal-1"), pytest.raises(Unreachable, match="cannot be read"):
        recover(home.mounts / "journal-1", SILENT)


def test_status_does_without_the_records_of_mounts(home: HomeFolder, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Path, "glob", Mock(side_effect=OSError(errno.EIO, "")))
    assert (home.read_mounts(), home.unserved_mounts()) == ([], {})


@pytest.mark.parametrize("number", [errno.EIO, errno.EACCES])
def test_umount_names_it(home: HomeFolder, number: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mounts, "current_folder", lambda: home)
    monkeypatch.setattr(mounts, "unmount", Mock(return_value=[]))
    with unreadable(home.mounts / "journal-1", number):
        result = CliRunner().invoke(mounts.umount, ["library"])
    assert "may hold unsent changes" in result.stderr
    assert isinstance(result.exception, Unreachable) == (number == errno.EIO)


@pytest.mark.parametrize("name", ["", "journal-1", "journal-1/lock"])
def test_a_transient_error_does_not_hide_an_orphaned_journal(home: HomeFolder, name: str) -> None:
    watch = JournalWatch(home.mounts)
    watch.look(0)
    with unreadable(home.mounts / name):
        assert [watch.look(now) for now in (1, 2, UNREADABLE_SECONDS)] == [{1: False}, {1: False}, {}]
    assert watch.look(100) == {1: False}
    (home.mounts / "journal-1/00000001.segment").unlink()
    assert watch.look(101) == {}
