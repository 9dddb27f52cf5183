"""A storage node dies for good after it has taken a file's chunks, and before the file is committed."""

import os
import signal
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from support.homes import Federation, Home, chunks_of, wait_for

from collective.cli.main import collective
from collective.daemon.commands import put

pytestmark = pytest.mark.long
FILES = {"film": os.urandom(9 << 20), **{f"photo-{number}": os.urandom(100_000) for number in range(20)}}


class TwoDisks:
    """A home with two nodes that nothing restarts, and a folder to import."""

    def __init__(self, home: Home, source: Path) -> None:
        self.home, self.source = home, source
        home.ok("datastore", "create", "/media", "--replicas", "1")
        home.start()
        home.storage = "200MB"
        self.machines = [home.add_node(), home.add_node()]
        source.mkdir()
        for name, content in FILES.items():
            (source / name).write_bytes(content)

    def chunk_counts(self) -> list[int]:
        return [len(chunks_of(machine)) for machine in self.machines]

    def end_fuller_node(self, number: int = signal.SIGKILL) -> None:
        counts = self.chunk_counts()
        self.home.nodes[counts.index(max(counts))].send_signal(number)

    def move_and_end_node_at_commit(self, patch: pytest.MonkeyPatch, number: int = signal.SIGKILL) -> int:
        """The exit code of `put --move`."""
        request = put._Put._request

        def first_request(*arguments: Any) -> Any:
            patch.setattr(put._Put, "_request", request)
            self.end_fuller_node(number)
            return request(*arguments)

        patch.setattr(put._Put, "_request", first_request)
        return CliRunner().invoke(collective, self.home._words("put", "--move", self.source, "/media/in")).exit_code


@pytest.fixture
def disks(federation: Federation, tmp_path: Path) -> TwoDisks:
    return TwoDisks(federation.found(storage=""), tmp_path / "in")


def contents_of(folder: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in folder.iterdir()}


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "suspended"])
def test_put_sends_again_to_another_node(disks: TwoDisks, monkeypatch: pytest.MonkeyPatch, number: int) -> None:
    assert disks.move_and_end_node_at_commit(monkeypatch, number) == 0
    assert not disks.source.exists()
    assert disks.chunk_counts() == [22, 22]
    disks.home.ok("get", "/media/in", disks.source)
    assert contents_of(disks.source) == FILES


def test_move_keeps_sources_that_were_stored_before(disks: TwoDisks, monkeypatch: pytest.MonkeyPatch) -> None:
    """Their commit names no chunks."""
    disks.home.ok("put", disks.source, "/media/in")
    assert disks.move_and_end_node_at_commit(monkeypatch) != 0
    assert contents_of(disks.source) == FILES


@pytest.mark.usefixtures("need_fuse")
def test_a_mount_sends_again_to_another_node(disks: TwoDisks, tmp_path: Path) -> None:
    home, media = disks.home, tmp_path / "mount" / "media"
    assert home.coordinator is not None
    media.parent.mkdir()
    home.ok("mount", media.parent)
    (media / "film").write_bytes(FILES["photo-0"])
    home.ok("get", "/media/film", tmp_path / "old")
    with (media / "film").open("r+b", buffering=0) as file:
        file.write(FILES["film"][:1])
        os.kill(home.coordinator.pid, signal.SIGSTOP)
        file.write(FILES["film"][1:])
    wait_for(lambda: len(list(tmp_path.glob("**/storage/chunks/**/*-*"))) == 3, "the upload")
    disks.end_fuller_node()
    os.kill(home.coordinator.pid, signal.SIGCONT)
    home.ok("umount", media.parent)
    assert sorted(disks.chunk_counts()) == [2, 3]
    home.ok("get", "/media", tmp_path / "got")
    assert contents_of(tmp_path / "got") == {"film": FILES["film"]}
