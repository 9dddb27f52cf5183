"""Group durability: data before names, names before the answer; few syncs for many; nothing half kept on failure."""

import errno
import os
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from collective.chunks import group_commit
from collective.chunks.file_sync import sync_file_system
from collective.chunks.group_commit import FEW_FILES, GroupCommitter, WrittenFile
from collective.core.errors import CollectiveError, Full, Misconfigured, Unreachable
from collective.core.whole_files import sync_folder


class Bench:
    """A committer on a folder, its syncs and renames written down in order, its answers kept."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.folder = folder
        self.steps: list[str] = []
        self.answers: dict[str, CollectiveError | None] = {}
        self.fail_at: dict[str, OSError] = {}
        self.sync_allowed = threading.Event()
        self.sync_allowed.set()
        self.sync_begun = threading.Event()
        self._settled = threading.Condition()
        real_file_system, real_folder, real_fsync = sync_file_system, sync_folder, os.fsync
        real_rename = os.rename

        def file_system(descriptor: int) -> None:
            self._step("syncfs")
            real_file_system(descriptor)

        def folder_sync(path: Path) -> None:
            self._step(f"folder {path.name}")
            real_folder(path)

        def fsync(descriptor: int) -> None:
            name = Path(os.readlink(f"/proc/self/fd/{descriptor}")).name
            if name.endswith(".tmp"):
                self.sync_begun.set()
                assert self.sync_allowed.wait(20)
            if name not in ("a", "b"):
                self._step(f"data {name}")
            real_fsync(descriptor)

        def rename(path: str, target: str) -> None:
            self._step(f"rename {Path(path).name}")
            real_rename(path, target)

        monkeypatch.setattr(group_commit, "sync_file_system", file_system)
        monkeypatch.setattr(group_commit, "sync_folder", folder_sync)
        monkeypatch.setattr(os, "fsync", fsync)
        monkeypatch.setattr(os, "rename", rename)
        for name in ("a", "b"):
            (folder / name).mkdir()
        self.committer = GroupCommitter(folder)

    def _step(self, step: str) -> None:
        self.steps.append(step)
        if step.split()[0] in self.fail_at:
            raise self.fail_at[step.split()[0]]

    def submit(self, name: str, into: str = "a") -> None:
        temporary = self.folder / f"{name}.tmp"
        descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT)
        os.write(descriptor, name.encode())

        def settle(error: CollectiveError | None) -> None:
            with self._settled:
                self.steps.append(f"answer {name}")
                self.answers[name] = error
                self._settled.notify_all()

        self.committer.submit(WrittenFile(str(temporary), str(self.folder / into / name), 1, descriptor, settle))

    def wait_for(self, count: int) -> None:
        with self._settled:
            assert self._settled.wait_for(lambda: len(self.answers) >= count, 20)


@pytest.fixture
def bench(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Bench]:
    bench = Bench(tmp_path, monkeypatch)
    yield bench
    bench.sync_allowed.set()
    bench.committer.close()


def test_a_lone_writer_is_answered_without_company_data_then_name_then_folder(bench: Bench) -> None:
    bench.submit("one")
    bench.wait_for(1)
    assert bench.steps == ["data one.tmp", "rename one.tmp", "folder a", "answer one"]
    assert (bench.folder / "a" / "one").read_bytes() == b"one"


def test_those_who_come_while_a_sync_runs_share_the_next_one(bench: Bench) -> None:
    bench.sync_allowed.clear()
    bench.submit("first")
    assert bench.sync_begun.wait(20)
    many = [f"n{number}" for number in range(FEW_FILES + 6)]
    for number, name in enumerate(many):
        bench.submit(name, "ab"[number % 2])
    bench.sync_allowed.set()
    bench.wait_for(1 + len(many))
    group = bench.steps[bench.steps.index("answer first") + 1 :]
    assert group[0] == "syncfs"
    assert group[1 : 1 + len(many)] == [f"rename {name}.tmp" for name in many]
    assert group[1 + len(many) :] == ["syncfs", *(f"answer {name}" for name in many)]


def test_where_syncfs_is_not_believed_each_file_is_synced_before_and_after_its_rename(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(group_commit, "syncs_as_one", lambda descriptor: False)
    bench = Bench(tmp_path, monkeypatch)
    names = [f"n{number}" for number in range(FEW_FILES + 1)]
    bench.sync_allowed.clear()
    for name in names:
        bench.submit(name)
    bench.sync_allowed.set()
    bench.wait_for(len(names))
    bench.committer.close()
    assert "syncfs" not in bench.steps
    for name in names:
        mine = [step for step in bench.steps if step.split()[-1] in (f"{name}.tmp", name)]
        assert mine == [f"data {name}.tmp", f"rename {name}.tmp", f"data {name}", f"answer {name}"]


@pytest.mark.parametrize("step", ["data", "rename", "folder"])
def test_a_failed_step_is_a_failed_write_and_leaves_nothing(bench: Bench, step: str) -> None:
    bench.fail_at[step] = OSError(errno.EIO, "Input/output error")
    bench.submit("one")
    bench.wait_for(1)
    assert isinstance(bench.answers["one"], Misconfigured)
    assert not (bench.folder / "a" / "one").exists()
    assert not (bench.folder / "one.tmp").exists()
    bench.fail_at.clear()
    bench.submit("two")  # the committer goes on
    bench.wait_for(2)
    assert bench.answers["two"] is None


def test_syncs_are_still_shared_after_a_lack_of_descriptors(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    bench.fail_at["folder"] = OSError(errno.EMFILE, "Too many open files")
    bench.submit("one")
    bench.wait_for(1)
    monkeypatch.setattr(group_commit, "FEW_FILES", 0)
    bench.submit("two")
    bench.wait_for(2)
    assert "syncfs" in bench.steps


def test_a_full_disk_is_told_as_full_to_the_whole_group(bench: Bench) -> None:
    bench.sync_allowed.clear()
    bench.submit("first")
    assert bench.sync_begun.wait(20)
    bench.fail_at["syncfs"] = OSError(errno.ENOSPC, "No space left on device")
    for number in range(FEW_FILES + 1):
        bench.submit(f"n{number}")
    bench.sync_allowed.set()
    bench.wait_for(FEW_FILES + 2)
    assert bench.answers.pop("first") is None
    assert all(isinstance(answer, Full) for answer in bench.answers.values())
    assert [path.name for path in (bench.folder / "a").iterdir()] == ["first"]


def test_closing_answers_all_who_wait_and_refuses_who_comes_later(bench: Bench) -> None:
    for number in range(20):
        bench.submit(f"n{number}")
    bench.committer.close()
    assert bench.answers == {f"n{number}": None for number in range(20)}
    bench.submit("late")
    assert isinstance(bench.answers["late"], Unreachable)
    assert not (bench.folder / "late.tmp").exists()


def test_after_a_failed_sync_of_the_file_system_each_file_is_asked_itself(bench: Bench) -> None:
    """It was told of once, and may have been one of a file that came with the next group."""
    many = [f"n{number}" for number in range(FEW_FILES + 2)]
    bench.fail_at["syncfs"] = OSError(errno.EIO, "Input/output error")
    for count, group in enumerate(("first", "second"), 1):
        bench.sync_allowed.clear()
        bench.sync_begun.clear()
        bench.submit(group)
        assert bench.sync_begun.wait(20)
        for name in many:
            bench.submit(f"{group}-{name}")
        bench.sync_allowed.set()
        bench.wait_for(count * (1 + len(many)))
    assert bench.steps.count("syncfs") == 1
    assert all(isinstance(bench.answers[f"first-{name}"], Misconfigured) for name in many)
    assert all(bench.answers[f"second-{name}"] is None for name in many)
