"""`put` and `get` of folders: what `cp -a` copies arrives, or is named as left out. No coordinator runs."""

import errno
import json
import os
import shlex
import sqlite3
import stat
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from datetime import UTC, datetime
from itertools import takewhile
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from click.testing import CliRunner, Result
from support.homes import wait_for
from support.memory import folder_in_memory, held_bytes
from support.power import synced_inodes
from support.terminals import shown_at_terminal

from collective.catalog import Reader
from collective.catalog.database import packed_map
from collective.catalog.queries.joined_tree import JoinedTree
from collective.cli import trash
from collective.cli.files import _print_put
from collective.cli.main import collective
from collective.cli.times import note_what_is_gone
from collective.core import spool
from collective.core.errors import Full, Misconfigured, Refused, Unreachable, moved_error
from collective.core.timestamps import EARLIEST_NS
from collective.daemon.commands import fetch_file, get, local_tree, many_files, put, put_contents, source_removal
from collective.daemon.commands.control import new_commit
from collective.daemon.home import Home
from collective.daemon.home_folder import HomeFolder
from collective.daemon.runtime import SystemClock, run
from collective.net.methods import Caller
from collective.transfer.api import path_changes
from collective.wire.control_pb2 import (
    AwaitLevelReply,
    CommitReply,
    CommitRequest,
    EmptyTrashReply,
    EmptyTrashRequest,
    MakeDirectory,
)

YEAR_1601_NS = -11_644_473_600 * 10**9
LONG_NAME = "漢" * 83 + ".mkv"  # 253 bytes
ERASE_LINE = "\x1b[2K"


class Library:
    """One home and its DataStore /media, used by commands in this process."""

    def __init__(self, folder: Path) -> None:
        self.home = folder / "home"
        self.run("federation", "init", "--domain", "media.collective", "--member", "alice", "--no-datastores")
        self.run("datastore", "create", "/media", "--replicas", "1")

    def run(self, *words: object, fails: bool = False) -> Result:
        result = CliRunner().invoke(collective, ["--home", str(self.home), *map(str, words)])
        assert (result.exception is not None) == fails, (result.output, result.exception)
        return result

    def told(self, *words: object, fails: bool = False) -> Any:
        return json.loads(self.run(*words, "--json", fails=fails).stdout.splitlines()[-1])

    def entries(self) -> int:
        with Home(self.home).reading() as reader:
            return reader.head(reader.tree.datastore_at(b"/media")[0].feed_id).seq


@pytest.fixture
def library(tmp_path: Path) -> Iterator[Library]:
    with folder_in_memory(tmp_path) as folder:
        yield Library(folder)


@pytest.fixture
def source() -> Iterator[Path]:
    """A folder on a file system that keeps every date."""
    with tempfile.TemporaryDirectory(dir="/dev/shm") as folder:
        yield Path(folder)


def shape(top: Path) -> dict[bytes, tuple[object, ...]]:
    """What `cp -a` keeps, by name: kind and mode, time, content or target, and which names are one file."""
    found: dict[bytes, tuple[object, ...]] = {}
    first_names: dict[int, bytes] = {}
    for path in [top, *sorted(top.rglob("*"))]:
        status = path.lstat()
        name = os.fsencode(path.relative_to(top))
        inside: object = None
        if stat.S_ISLNK(status.st_mode):
            inside = path.readlink()
        elif stat.S_ISREG(status.st_mode):
            inside = path.read_bytes(), first_names.setdefault(status.st_ino, name)
        found[name] = (oct(status.st_mode), status.st_mtime_ns, inside)
    return found


def test_what_get_has_fetched_survives_a_power_cut(
    library: Library, source: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A small file too, which would else be empty in the place of the one before; and all names."""
    (source / "letters").mkdir()
    (source / "letters" / "first").write_text("Dear Bob")
    library.run("put", source, "/media/all")
    synced = synced_inodes(monkeypatch)
    library.run("get", "/media/all", tmp_path / "back")
    assert {path.stat().st_ino for path in (tmp_path, tmp_path / "back", *(tmp_path / "back").rglob("*"))} <= synced


def test_a_folder_comes_back_as_it_was(library: Library, source: Path, tmp_path: Path) -> None:
    """Empty folders, links of both kinds, a pipe, names of every kind and length, modes, times, attributes."""
    for name in (LONG_NAME, "🎬.txt", os.fsdecode(b"not UTF-8 \xff"), "dated 1970", "private"):
        (source / name).write_text(name.encode(errors="surrogateescape").hex())
    (source / "private").chmod(0o600)
    os.utime(source / "dated 1970", ns=(0, 0))
    (source / "empty" / "emptier").mkdir(parents=True)
    (source / "empty").chmod(0o2750)
    (source / "empty file").touch()
    (source / "film").symlink_to("private")
    (source / "folder").symlink_to("empty")
    (source / "dangling").symlink_to("/nowhere/" + "x" * 300)
    os.link(source / "private", source / "empty" / "private too")
    os.mkfifo(source / "pipe", 0o640)
    os.utime(source / "empty" / "emptier", ns=(0, 123_456_789_987_654_321))
    os.utime(source / "empty", ns=(0, 123_456_789_123_456_789))
    put = library.told("put", source, "/media/copy")
    assert (put["skipped"], put["failed"], put["notes"]) == (0, [], [])
    with tempfile.TemporaryDirectory(dir="/dev/shm") as back:
        got = library.told("get", "/media/copy", Path(back, "copy"))
        assert (got["failed"], got["notes"]) == ([], [])
        assert shape(Path(back, "copy")) == shape(source)


def test_extended_attributes_of_folders_go_along(library: Library, tmp_path: Path) -> None:
    (tmp_path / "music" / "album").mkdir(parents=True)
    try:
        os.setxattr(tmp_path / "music" / "album", "user.mood", b"fine")
    except OSError:
        pytest.skip("this file system keeps no attributes")
    library.run("put", tmp_path / "music", "/media/music")
    library.run("get", "/media/music", tmp_path / "back")
    assert os.getxattr(tmp_path / "back" / "album", "user.mood") == b"fine"


def test_extended_attributes_go_along(library: Library, tmp_path: Path) -> None:
    (tmp_path / "song").write_text("la")
    try:
        os.setxattr(tmp_path / "song", "user.mood", b"fine")
    except OSError:
        pytest.skip("this file system keeps no attributes")
    library.run("put", tmp_path / "song", "/media/song")
    library.run("get", "/media/song", tmp_path / "back")
    assert os.getxattr(tmp_path / "back", "user.mood") == b"fine"
    (tmp_path / "link").symlink_to("song")
    library.run("put", tmp_path / "link", "/media/followed")
    library.run("get", "/media/followed", tmp_path / "followed")
    assert os.getxattr(tmp_path / "followed", "user.mood") == b"fine"


def test_nobody_gets_a_program_that_runs_with_their_rights(library: Library, tmp_path: Path) -> None:
    """A file belongs to whoever fetches it, so it loses the bits that would let others run it as them."""
    (tmp_path / "in").mkdir()
    (tmp_path / "in" / "shell").write_text("#!/bin/sh")
    (tmp_path / "in" / "shell").chmod(0o6755)
    library.run("put", tmp_path / "in", "/media/in")
    got = library.told("get", "/media/in", tmp_path / "out")
    assert stat.S_IMODE((tmp_path / "out" / "shell").stat().st_mode) == 0o755
    assert "set-user-ID" in got["notes"][0]


def test_dates_before_1677_are_stored_as_the_earliest(library: Library, source: Path, tmp_path: Path) -> None:
    (source / "photo").write_text("none")
    os.utime(source / "photo", ns=(YEAR_1601_NS, YEAR_1601_NS))
    library.run("put", source / "photo", "/media/photo")
    assert library.told("ls", "/media/photo")["files"][0]["mtime_nanoseconds"] == EARLIEST_NS
    assert "1677" in library.run("ls", "-l", "/media/photo").stdout
    library.run("versions", "/media/photo")
    library.run("get", "/media/photo", tmp_path / "back")


def test_files_do_not_go_where_a_link_of_an_earlier_get_leads(library: Library, tmp_path: Path) -> None:
    """A folder that was a link before replaces the link: nothing is written through it."""
    outside, first, second = (tmp_path / name for name in ("outside", "first", "second"))
    for folder in (outside, first, second / "etc"):
        folder.mkdir(parents=True)
    (first / "etc").symlink_to(outside)
    (second / "etc" / "passwd").write_text("mine")
    library.run("put", first, "/media/x")
    library.run("get", "/media/x", tmp_path / "back")
    library.run("rm", "/media/x/etc")
    library.run("put", second, "/media/x")
    library.run("get", "/media/x", tmp_path / "back")
    assert list(outside.iterdir()) == []
    assert (tmp_path / "back" / "etc" / "passwd").read_text() == "mine"


def test_what_cannot_be_copied_keeps_nothing_else_back(library: Library, tmp_path: Path) -> None:
    """A file where a folder stands is named, in both directions; everything around it is copied."""
    (tmp_path / "in" / "b").mkdir(parents=True)
    (tmp_path / "in" / "b" / "inside").write_text("stays")
    library.run("put", tmp_path / "in", "/media/in")
    (tmp_path / "new").mkdir()
    for name in "abc":
        (tmp_path / "new" / name).write_text(name)
    put = library.told("put", tmp_path / "new", "/media/in", fails=True)
    assert (put["files"], put["failed"]) == (2, [str(tmp_path / "new" / "b")])
    assert library.run("ls", "/media/in").stdout.split() == ["a", "b/", "c"]
    (tmp_path / "out" / "a").mkdir(parents=True)
    got = library.told("get", "/media/in", tmp_path / "out", fails=True)
    assert (got["files"], got["failed"]) == (2, [str(tmp_path / "out" / "a")])
    assert (tmp_path / "out" / "b" / "inside").read_text() == "stays"
    assert not [path.name for path in tmp_path.rglob("*.part*")]


def test_many_files_are_few_entries_and_none_when_nothing_changed(library: Library, tmp_path: Path) -> None:
    """300 names do not cost 300 signatures and syncs; the same folder again is no new version of anything."""
    (tmp_path / "in").mkdir()
    for number in range(300):
        (tmp_path / "in" / str(number)).write_text(str(number))

    def entries() -> int:
        reader = Reader.open(Home(library.home).database, "alice.media.collective")
        try:
            return sum(position.seq for position in reader.heads().values())
        finally:
            reader.close()

    before = entries()
    assert library.told("put", tmp_path / "in", "/media/in")["files"] == 300
    after = entries()
    assert after - before <= 8
    library.run("put", tmp_path / "in", "/media/in")
    assert entries() == after


def test_a_file_at_the_top_is_not_taken_for_a_new_datastore(library: Library, tmp_path: Path) -> None:
    (tmp_path / "film.mkv").touch()
    assert "as in /media/film.mkv" in library.run("put", tmp_path / "film.mkv", "/", fails=True).exception.hint


def test_folders_that_are_datastores_or_lead_to_them_stay_as_they_are(library: Library, tmp_path: Path) -> None:
    """A copy of several DataStores goes back above them; what lies in none is refused before anything is done."""
    library.run("datastore", "create", "/shelf/films", "--replicas", "1")
    (tmp_path / "in" / "films" / "empty").mkdir(parents=True)
    (tmp_path / "in" / "films" / "first").touch()
    (tmp_path / "in" / "films").chmod(0o700)
    assert library.told("put", tmp_path / "in", "/shelf")["files"] == 1
    assert library.run("ls", "-R", "/shelf/films").stdout.split() == ["empty/", "first"]
    assert library.told("ls", "/shelf")["files"][0]["mode"] != stat.S_IFDIR | 0o700
    (tmp_path / "in" / "books").mkdir()
    (tmp_path / "in" / "films" / "second").touch()
    assert "/shelf/books lies in no DataStore" in str(
        library.run("put", tmp_path / "in", "/shelf", fails=True).exception
    )
    assert library.run("ls", "-R", "/shelf/films").stdout.split() == ["empty/", "first"]


def test_several_files_go_into_one_folder(library: Library, source: Path) -> None:
    """As a shell writes them for `*.mkv`. An unset variable is not the present folder."""
    for name in ("one", "two"):
        (source / name).touch()
    library.run("put", source / "one", source / "two", "/media/films")
    assert library.run("ls", "/media/films").stdout.split() == ["one", "two"]
    assert "a variable in it not set" in library.run("put", "", "/media/all", fails=True).output


def test_one_source_never_replaces_another(library: Library, source: Path) -> None:
    """With --move the first would be gone from both places a month later. cp and mv refuse it too."""
    for folder in ("disk1", "disk2"):
        (source / folder).mkdir()
        (source / folder / "film").write_text(folder)
    twice = source / "disk1/film", source / "disk2/film"
    assert "the same name" in str(library.run("put", "--move", *twice, "/media/", fails=True).exception)
    assert all(path.exists() for path in twice)


def test_a_move_names_the_file_that_it_replaces(library: Library, source: Path) -> None:
    for content in ("one camera", "the other camera"):
        (source / "IMG_1.jpg").write_text(content)
        moved = library.run("put", "--move", source / "IMG_1.jpg", "/media/")
        assert ("replaced a file of the same name" in moved.stderr) == ("other" in content)


def test_a_source_that_is_missing_keeps_no_other_back(library: Library, source: Path) -> None:
    """Nor does it spoil the one JSON object. What a move has to leave is a failure."""
    for name in ("one", "two", "open"):
        (source / name).write_text(name)
    with (source / "open").open("a"):
        sources = (source / name for name in ("one", "absent", "open", "two"))
        result = library.run("put", "--move", *sources, "/media/all", "--json", fails=True)
    told = json.loads(result.stdout)
    assert (told["files"], told["removed"], told["kept"]) == (3, 2, 1)
    assert "absent" in result.stderr
    assert "could not be removed" in str(result.exception)
    assert [path.name for path in source.iterdir()] == ["open"]


@pytest.mark.parametrize("options", [(), ("--move",)])
def test_small_files_that_are_named_one_by_one_share_an_entry(
    library: Library, source: Path, options: tuple[str]
) -> None:
    for name in "abcdefg":
        (source / name).write_text(name)
    os.link(source / "a", source / "h")
    library.run("mkdir", "/media/all")
    before = library.entries()
    told = library.told("put", *options, *source.iterdir(), "/media/all")
    assert (told["files"], told["removed"]) == (8, 8 * len(options))
    assert library.entries() <= before + 2  # one may lease inode numbers
    assert library.run("ls", "/media/all").stdout.split() == [*"abcdefgh"]


@pytest.mark.parametrize("options", [(), ("--move",)])
@pytest.mark.parametrize("obstacle", [("mkdir",), ("datastore", "create")])
def test_a_named_file_that_fails_keeps_no_other_back(
    library: Library, source: Path, obstacle: tuple[str], options: tuple[str]
) -> None:
    for name in "abc":
        (source / name).write_text(name)
    library.run(*obstacle, "/media/b")
    told = library.told("put", *options, *sorted(source.iterdir()), "/media/", fails=True)
    assert (told["files"], told["removed"], told["failed"]) == (2, 2 * len(options), [str(source / "b")])
    assert library.run("ls", "/media").stdout.split() == ["a", "b/", "c"]


@pytest.mark.parametrize("options", [(), ("--move",)])
def test_named_files_are_stored_until_the_quota_is_reached(library: Library, source: Path, options: tuple[str]) -> None:
    for name in "abcd":
        (source / name).write_text(name * 4000)
    library.run("datastore", "set", "/media", "--quota", "10kB")
    result = library.run("put", *options, *sorted(source.iterdir()), "/media/", fails=True)
    assert isinstance(result.exception, Full)
    assert result.stdout.count("Stored 1 file") == 2
    assert library.run("ls", "/media").stdout.split() == ["a", "b"]
    assert sorted(os.listdir(source)) == [*("cd" if options else "abcd")]


@pytest.mark.parametrize("error", [moved_error(), Full("no room")])
def test_a_batch_that_ends_early_does_not_miss_what_it_has_moved(
    library: Library, source: Path, monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    """A batch is committed in parts if one of its files is refused, or if they have grown since it was formed."""
    commit = put._Put._commit

    async def fail_after_first(self: put._Put, ready: list[put_contents.UploadedFile]) -> None:
        await commit(self, [one for one in ready if one.file.source.name == "a"])
        raise error

    for name in "abc":
        (source / name).write_text(name)
    monkeypatch.setattr(put._Put, "_commit", fail_after_first)
    result = library.run("put", "--move", *sorted(source.iterdir()), "/media/", fails=True)
    assert str(result.exception) == str(error)
    assert "removed here so far: 1 file" in result.output
    assert "there is no" not in result.output
    assert sorted(os.listdir(source)) == ["b", "c"]


def test_a_link_among_named_files_is_not_moved(library: Library, source: Path) -> None:
    for name in "ac":
        (source / name).write_text(name)
    (source / "b").symlink_to("c")
    told = library.told("put", "--move", *sorted(source.iterdir()), "/media/", fails=True)
    assert (told["removed"], told["failed"]) == (2, [str(source / "b")])


def test_names_in_one_folder_are_made_and_removed_together(library: Library, monkeypatch: pytest.MonkeyPatch) -> None:
    paths, before = [f"/media/in/{number}" for number in range(20)], library.entries()
    library.run("mkdir", "-p", *paths)
    assert len(library.told("ls", "/media/in")["files"]) == 20
    library.run("rm", *paths)
    assert library.told("ls", "/media/in")["files"] == []
    assert library.entries() <= before + 3  # one may lease inode numbers
    monkeypatch.setattr(trash, "list_datastores", listed := Mock(wraps=trash.list_datastores))
    assert library.run("trash", "restore", *paths[:2]).stdout.count("Restored") == 2
    assert listed.call_count == 1


@pytest.mark.parametrize(
    ("words", "said", "left"),
    [
        ("rm /media/a /media/x /media/c", "there is no /media/x", "b/ c/ d/"),
        ("rm /media/a /media/a/ /media/c", "there is no /media/a", "b/ c/ d/"),
        ("rm /media/a /media/b /media/c", "/media/b is not empty", "b/ c/ d/"),
        ("rm /media/a typo /media/c", "not a path", "b/ c/ d/"),
        ("rm -r /media/a /media/d /media/c", "/media/d is a DataStore", "b/ c/ d/"),
        ("rm -r /media/a /media/b /media/b/in /media/c", "there is no folder /media/b", "c/ d/"),
        ("rm /media/b/in /media/b /media/a", "", "c/ d/"),
        ("mkdir /media/e /media/a /media/f", "/media/a is there already", "a/ b/ c/ d/ e/"),
        ("mkdir /media/e /media/f /media/e /media/g", "/media/e is there already", "a/ b/ c/ d/ e/ f/"),
        ("mkdir -p /media/e /media/a /media/e /media/d /media/f", "", "a/ b/ c/ d/ e/ f/"),
    ],
)
def test_names_are_changed_in_order_up_to_the_first_error(library: Library, words: str, said: str, left: str) -> None:
    library.run("mkdir", "/media/a", "/media/b", "/media/b/in", "/media/c")
    library.run("datastore", "create", "/media/d")
    assert said in str(library.run(*words.split(), fails=bool(said)).exception)
    assert library.run("ls", "/media").stdout.split() == left.split()


def test_a_removal_that_append_only_refuses_ends_rm(library: Library, source: Path) -> None:
    for name, text in (("a", ""), ("b", "kept"), ("c", "")):
        (source / name).write_text(text)
    library.run("put", source, "/media")
    library.run("datastore", "set", "/media", "--append-only")
    library.run("rm", "/media/a", "/media/b", "/media/c", fails=True)
    assert library.run("ls", "/media").stdout.split() == ["b", "c"]


def test_mkdir_p_goes_on_when_another_makes_one_of_its_folders(
    library: Library, monkeypatch: pytest.MonkeyPatch
) -> None:
    plan = path_changes.PathChangeService._plan

    async def overtaken(service: path_changes.PathChangeService, request: CommitRequest, actor: str) -> Any:
        monkeypatch.undo()
        planned = await plan(service, request, actor)
        await service.commit(Caller(identity=None), new_commit(make_directory=MakeDirectory(path=b"/media/b")))
        return planned

    monkeypatch.setattr(path_changes.PathChangeService, "_plan", overtaken)
    library.run("mkdir", "-p", "/media/a", "/media/b", "/media/c")
    assert library.run("ls", "/media").stdout.split() == ["a/", "b/", "c/"]


def test_paths_that_no_shell_has_completed(library: Library, source: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """`~` in quotes or behind `=`, and `..`, which is no name to store a folder under."""
    (source / "inside").mkdir()
    (source / "film").touch()
    monkeypatch.setenv("HOME", str(source))
    library.run("put", "~/film", "/media/")
    assert library.run("ls", "/media").stdout.split() == ["film"]
    monkeypatch.chdir(source / "inside")
    library.run("put", "..", "/media/all/")
    assert library.run("ls", "/media/all").stdout.split() == ["film", "inside/"]


def test_a_terminal_that_cannot_show_a_name(library: Library, source: Path) -> None:
    (source / "Söhne").touch()
    library.run("put", source / "Söhne", "/media/")
    command = [sys.executable, "-m", "collective.cli.main", "--home", str(library.home), "ls", "/media"]
    shown = subprocess.run(command, env={**os.environ, "PYTHONIOENCODING": "ascii"}, capture_output=True, check=True)
    assert shown.stdout == b"S\\xf6hne\n"


def test_what_stands_in_the_way_is_named(library: Library, source: Path) -> None:
    """Not the folder that it lies in, which nobody should remove for it."""
    (source / "film").touch()
    library.run("put", source / "film", "/media/")
    assert "mkdir -p" in str(library.run("mkdir", "/media/old/film", fails=True).exception)
    library.run("mkdir", "-p", "/media/old/film")
    for command in ("cp", "mv"):
        error = library.run(command, "/media/film", "/media/old", fails=True).exception
        assert "/media/old/film is there already" in str(error)
    assert "are one file" in str(library.run("cp", "/media/film", "/media/", fails=True).exception)


def test_nothing_goes_for_good_without_a_yes(library: Library, source: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Where nobody can be asked either. And a dry run refuses what the command itself does."""
    (source / "film").write_text("content")
    library.run("put", source / "film", "/media/")
    refused = [library.run("datastore", "delete", "/media", *more, fails=True) for more in ([], ["--dry-run"])]
    assert str(refused[0].exception) == str(refused[1].exception)
    assert "0 of 1" in str(library.run("pending", "--discard", "1", "--dry-run", fails=True).exception)
    emptied = []

    def call(home: object, request: EmptyTrashRequest, *more: object, need_running: bool) -> EmptyTrashReply:
        emptied.append(not request.dry_run)
        return EmptyTrashReply(contents=1)

    monkeypatch.setattr(trash, "call", call)
    assert "add --yes" in str(library.run("trash", "empty", fails=True).exception)
    assert not any(emptied)
    library.run("trash", "empty", "--yes")
    assert any(emptied)


def test_what_is_meant_for_another_members_datastore_leaves_the_own_one_alone(
    library: Library, source: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both have /media, and `ls /` shows the other one as `/media@bob.media.collective`."""
    library.run("federation", "bundle", "--member", "bob", "--out", source / "bundle")
    (source / "film").write_text("content")
    library.run("put", source / "film", "/media/")
    emptied = []

    def call(home: object, request: EmptyTrashRequest, *more: object, need_running: bool) -> EmptyTrashReply:
        emptied.append(request.path)
        return EmptyTrashReply()

    monkeypatch.setattr(trash, "call", call)
    for words in (["datastore", "delete", "-r"], ["datastore", "delete", "--undo"], ["trash", "empty", "--yes"]):
        refused = library.run(*words, "/media@bob.media.collective", fails=True)
        assert "bob@media.collective, who alone can" in str(refused.exception)
    assert (library.run("ls", "/media").stdout, emptied) == ("film\n", [])
    library.run("trash", "empty", "--yes", "/media@alice.media.collective")
    assert emptied == [b"/media"]
    library.run("datastore", "delete", "-r", "/media@alice.media.collective")


def test_a_move_waits_in_vain_for_a_second_home_once(
    library: Library, source: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Not ten minutes for each of a library's thousands of portions."""
    for number in range(250):
        (source / str(number)).touch()
    waited = []

    async def nobody_answers(control: object, stored: object, timeout_seconds: float, result: put.PutResult) -> None:
        waited.append(timeout_seconds)
        result.level = "local"

    monkeypatch.setattr(put, "_await_level", nobody_answers)
    told = library.told("put", "--move", source, "/media/all", "--level", "two", fails=True)
    assert (told["removed"], told["kept"]) == (0, 250)
    assert waited[0] == 600.0
    assert len(waited) > 2
    assert max(waited[1:]) == put.SHORT_WAIT_SECONDS


def test_a_time_from_which_not_all_is_kept_is_no_quiet_half(
    library: Library, capsys: pytest.CaptureFixture[str]
) -> None:
    library.run("datastore", "set", "/media", "--keep", "2h")
    home = HomeFolder(library.home)
    for path, age in ((b"/", 7300), (b"/media/films", 7300), (b"/media", 7100), (b"/other", 7300)):
        note_what_is_gone(home, path, time.time() - age)
        assert ("kept for 2 hours" in capsys.readouterr().err) == (path != b"/other" and age > 7200)


@pytest.mark.parametrize(("level_seconds", "is_said"), [(1.5, False), (100.0, True)])
def test_put_says_when_copies_took_long(
    level_seconds: float, is_said: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    """Its rate is that of storing in this home."""
    _print_put(put.PutResult(files=1, seconds=1.0, level_seconds=level_seconds, level="two"))
    assert ("then waited 99 s for copies" in capsys.readouterr().out) == is_said


@pytest.mark.parametrize("changed", ["a", "b", "ab"])
def test_names_that_are_one_file_no_more_keep_their_own_contents(library: Library, source: Path, changed: str) -> None:
    """An editor that saves by renaming ends a hard link. While the names are one file, it keeps its versions."""
    (source / "a").write_text("first")
    os.link(source / "a", source / "b")
    library.run("put", source, "/media/in")
    (source / "a").write_text("shared")
    library.run("put", source, "/media/in")
    assert len(library.told("versions", "/media/in/a")["versions"]) == 2
    for name in changed:
        (source / name).unlink()
        (source / name).write_text(name)
    library.run("put", "--move", source, "/media/in")
    source.mkdir()
    for name in "ab":
        library.run("get", f"/media/in/{name}", source)
        assert (source / name).read_text() == (name if name in changed else "shared")


def test_a_further_name_fails_with_the_first_in_put(
    library: Library, source: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It does not become a name of the older file that stands at the first."""
    (source / "a").write_text("old")
    library.run("put", source, "/media/in")
    (source / "a").write_text("new")
    os.link(source / "a", source / "b")
    monkeypatch.setattr(put_contents, "read_small", Mock(side_effect=Misconfigured("cannot read it")))
    told = library.told("put", "--move", source, "/media/in", fails=True)
    assert (told["removed"], told["failed"]) == (0, [str(source / "a"), str(source / "b")])
    assert library.run("ls", "/media/in").stdout == "a\n"


def test_a_further_name_fails_with_the_first_in_get(
    library: Library, source: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It does not become a name of whatever this machine has at the first."""
    (source / "a").write_text("stored")
    os.link(source / "a", source / "b")
    library.run("put", source, "/media/in")
    for name in "ab":
        (tmp_path / name).write_text(name)
    monkeypatch.setattr(get, "fetch_file", Mock(side_effect=Misconfigured("cannot write it")))
    told = library.told("get", "/media/in", tmp_path, fails=True)
    assert ((tmp_path / "b").read_text(), told["files"], len(told["failed"])) == ("b", 0, 2)


@pytest.mark.parametrize("fails", [False, True])
def test_get_keeps_neither_a_path_nor_an_error_in_memory_for_each_hard_link(
    library: Library, source: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fails: bool
) -> None:
    monkeypatch.setattr(packed_map, "PLAIN_ITEMS", 1)
    monkeypatch.setattr(spool, "PAGE_ITEMS", 4)
    for number in range(30):
        (first := source / os.fsdecode(b"a\xff%d" % number)).write_text(str(number))
        os.link(first, source / f"b{number}")
    library.run("put", source, "/media/in")
    copies: list[Any] = []
    monkeypatch.setattr(get._Copy, "_sync_names", lambda copy, top: copies.append(copy))
    if fails:
        monkeypatch.setattr(get, "fetch_file", Mock(side_effect=Unreachable("bob is away")))
    told = library.told("get", "/media/in", tmp_path / "back", fails=fails)
    assert held_bytes(copies[0]._first_names, copies[0]._errors) < 30 * 150
    assert (told["files"], len(told["failed"])) == ((0, 60) if fails else (60, 0))
    assert fails or shape(tmp_path / "back") == shape(source)


def test_put_keeps_no_list_of_queued_files_in_memory(
    library: Library, source: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(spool, "PAGE_ITEMS", 16)
    monkeypatch.setattr(Reader, "has_queued", lambda *_: True)
    monkeypatch.setattr(put, "_add_late_answers", late := Mock())
    for number in range(200):
        (source / str(number)).touch()
    library.run("put", source, "/media/in")
    _, *lists, _, _ = late.call_args.args
    assert held_bytes(lists) < 200 * 80


def test_put_lists_and_orders_hard_links_in_little_memory(source: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(packed_map, "PLAIN_ITEMS", 1)
    for number in range(100):
        (source / f"{number}a").touch()
        for letter in "bcd":
            os.link(source / f"{number}a", source / f"{number}{letter}")
    (source / "last").mkdir()
    listing: Any = local_tree.read_tree(source, b"/in", many_files.LeftOut(), many_files.Failures())
    files = list(takewhile(lambda file: file.path != b"/in/last", listing))
    assert held_bytes(listing.gi_frame.f_locals["first_names"]) < 100 * 20
    ordered: Any = local_tree.with_links_together(files)
    assert next(ordered).is_folder
    text_bytes = sum(len(file.source_text) + len(file.path) for file in files if file.same_file)
    assert held_bytes(ordered.gi_frame.f_locals["links"]) < 4 * text_bytes
    assert [(one.source, one.path, one.same_file) for one in ordered] == [
        (one.source, one.path, one.same_file) for one in files[1:]
    ]


def test_a_file_whose_first_name_is_blocked_is_fetched_under_its_others(
    library: Library, source: Path, tmp_path: Path
) -> None:
    (source / "a").write_text("stored")
    for name in "bc":
        os.link(source / "a", source / name)
    library.run("put", source, "/media/in")
    (tmp_path / "a").mkdir()
    told = library.told("get", "/media/in", tmp_path, fails=True)
    assert (told["files"], told["failed"]) == (2, [str(tmp_path / "a")])
    assert (tmp_path / "b").read_text() == "stored"
    assert (tmp_path / "b").samefile(tmp_path / "c")


def test_get_fetches_all_contents_onto_a_disk_without_links_modes_and_times(
    library: Library, source: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As exFAT that was mounted for another user."""
    (source / "a").write_text("stored")
    os.link(source / "a", source / "b")
    (source / "c").symlink_to("a")
    library.run("put", source, "/media/in")
    with monkeypatch.context() as exfat:
        for call in ("link", "symlink", "chmod", "fchmod", "utime"):
            exfat.setattr(os, call, Mock(side_effect=OSError(errno.EPERM, "")))
        said = library.run("get", "/media/in", tmp_path / "usb", fails=True).stderr
    assert {path.name: path.read_text() for path in (tmp_path / "usb").iterdir()} == {"a": "stored", "b": "stored"}
    for words in ("a separate copy", f"refuses to set: {tmp_path}/usb/a and 2 more", "takes no symbolic links"):
        assert words in said


def test_get_names_the_links_to_folders_that_it_replaces(library: Library, source: Path, tmp_path: Path) -> None:
    """Whoever made them expects the files on the disk that they lead to. Its own of an earlier run are no news."""
    (source / "films").mkdir()
    (source / "notes").touch()
    (source / "link").symlink_to("films")
    library.run("put", source, "/media/in")
    (tmp_path / "disk").mkdir()
    for name in ("films", "notes"):
        (tmp_path / name).symlink_to("disk")
    (said,) = library.told("get", "/media/in", tmp_path)["notes"]
    assert said.endswith(f"{tmp_path / 'films'} -> disk and 1 more")
    assert not library.told("get", "/media/in", tmp_path)["notes"]


def test_a_file_named_like_a_partial_one_is_left_alone(library: Library, source: Path, tmp_path: Path) -> None:
    (source / "notes").write_text("stored")
    library.run("put", source / "notes", "/media/")
    (tmp_path / ".notes.part").write_text("another program's")
    library.run("get", "/media/notes", tmp_path)
    assert (tmp_path / ".notes.part").read_text() == "another program's"


@pytest.mark.long
def test_library_files_named_like_partial_ones_are_fetched(library: Library, source: Path, tmp_path: Path) -> None:
    """As in a folder that was stored after an interrupted `get`."""
    for name in ("a", "b", "c", ".a.part-collective", ".a.part-collective~1", ".hard.part-collective"):
        (source / name).write_text(name)
    (source / "hard").hardlink_to(source / "a")
    (source / ".c.part-collective").mkdir()
    for name in ("link", "LINK", ".b.part-collective", ".link.part-collective", ".LINK.part-collective"):
        (source / name).symlink_to("a")
    library.run("put", source, "/media/in")
    for _ in range(2):
        library.run("get", "/media/in", tmp_path / "got")
        assert sorted(os.listdir(tmp_path / "got")) == sorted(os.listdir(source))


def test_get_replaces_no_pipe_or_device_that_it_is_named(library: Library, source: Path) -> None:
    """As root, `get FILE /dev/null` would leave a regular file there."""
    (source / "film").write_text("content")
    library.run("put", source / "film", "/media/")
    os.mkfifo(source / "pipe")
    assert "stdout" in str(library.run("get", "/media/film", source / "pipe", fails=True).exception)
    assert (source / "pipe").is_fifo()


def test_a_restore_and_get_go_on_after_a_link_or_attribute_with_nul(
    library: Library, source: Path, tmp_path: Path
) -> None:
    """Owners of earlier versions took them from any writer."""
    (source / "film").write_text("content")
    os.setxattr(source / "film", "user.note", b"text")
    (source / "link").symlink_to("film")
    library.run("put", source, "/media/all")
    with closing(sqlite3.connect(library.home / "catalog.db")) as database, database:
        database.execute("UPDATE inodes SET symlink_target = ? WHERE symlink_target IS NOT NULL", [b"a\0b"])
        database.execute("UPDATE xattrs SET name = ?", [b"user.a\0b"])
    library.run("rm", "-r", "/media/all")
    library.run("trash", "restore", "/media/all")
    assert len(library.told("get", "/media/all", tmp_path / "back")["notes"]) == 2
    assert os.listdir(tmp_path / "back") == ["film"]


def test_a_destination_with_a_slash_is_a_folder(library: Library, source: Path) -> None:
    """Else each file that is moved into a mistyped folder replaces the one before."""
    for name in "ab":
        (source / name).write_text(name)
    library.run("put", source, "/media/in")
    for command in ("mv", "cp"):
        for destination in ("/media/in/b/", "/media/in/missing/"):
            library.run(command, "/media/in/a", destination, fails=True)
    for destination in ("b", "missing"):
        library.run("get", "/media/in/a", f"{source}/{destination}/", fails=True)
    assert {path.name: path.read_text() for path in source.iterdir()} == {"a": "a", "b": "b"}
    library.run("mv", "/media/in", "/media/new/")
    library.run("cp", "/media/new/a", "/media/")
    library.run("mv", "/media/a", "/media/new/")
    assert library.run("ls", "-R", "/media").stdout.split() == ["new/", "new/a", "new/b"]


@pytest.mark.parametrize("command", ["mv", "cp -r"])
def test_several_sources_go_into_a_folder(library: Library, source: Path, command: str) -> None:
    (source / "sub").mkdir()
    for name in ("a", "b", "sub/a"):
        (source / name).write_text(name)
    library.run("put", source, "/media/in")
    library.run("mkdir", "/media/out")

    def into(destination: str, *names: str, fails: bool = False) -> Result:
        return library.run(*command.split(), *(f"/media/in/{name}" for name in names), destination, fails=fails)

    before = library.entries()
    assert "no folder /media/missing" in str(into("/media/missing", "sub", "a", fails=True).exception)
    assert "no folder /media/in/b" in str(into("/media/in/b", "a", "sub", fails=True).exception)
    assert "2 sources have the name a" in str(into("/media/out", "a", "b", "sub/a", fails=True).exception)
    assert library.entries() == before
    assert "stopped at /media/in/gone" in into("/media/out", "a", "gone", "b", fails=True).stderr
    assert library.run("ls", "/media/out").stdout.split() == ["a"]
    into("/media/out", "sub/", "b")
    assert library.run("ls", "-R", "/media/out").stdout.split() == ["a", "b", "sub/", "sub/a"]
    assert bool(library.run("ls", "/media/in").stdout) == (command != "mv")


@pytest.mark.parametrize(("command", "name"), [("restore", "a"), ("trash restore", "a"), ("trash restore", "b too")])
def test_a_file_is_restored_into_a_destination_with_a_slash(
    library: Library, source: Path, command: str, name: str
) -> None:
    """As by cp: it neither replaces a file of that name, nor takes the name of a folder that is missing."""
    (source / "folder").mkdir()
    for file in "ab":
        (source / file).write_text(file)
    os.link(source / "b", source / "b too")
    library.run("put", source, "/media/in")
    library.run("rm", f"/media/in/{name}")
    before = library.told("ls", "-R", "/media")
    restore = [*command.split(), f"/media/in/{name}", "--as"]
    for destination, said in (("/media/in/b/", "is not a folder"), ("/media/missing/", "there is no folder")):
        assert said in str(library.run(*restore, destination, fails=True).exception)
    assert library.told("ls", "-R", "/media") == before
    for folder in ("/media/in/folder/", "/media/"):
        assert name in library.run(*restore, folder).stdout
        library.run("get", folder + name, source / "back")
        assert (source / "back").read_text() == name[0]


def test_a_file_is_not_restored_over_another_unnoticed(library: Library, source: Path) -> None:
    """Only `restore` replaces one, only one that is named, and it says how that comes back."""
    for folder in ("old", "new"):
        (source / "plan").write_text(folder)
        library.run("put", source / "plan", f"/media/{folder}/")
    library.run("rm", "/media/old/plan")
    for command in (["restore"], ["trash", "restore"]):
        refusal = str(library.run(*command, "/media/old/plan", "--as", "/media/new/", fails=True).exception)
        assert "/media/new/plan is there already" in refusal
        assert "restore it elsewhere" not in refusal
    assert "replaced" not in library.run("restore", "/media/old/plan", "--as", "/media/beside").stderr
    said = library.run("restore", "/media/old/plan", "--as", "/media/new/plan").stderr
    library.run(*said.partition(": collective ")[2].split())
    library.run("get", "/media/new/plan", source / "back")
    assert (source / "back").read_text() == "new"


def test_a_restored_file_has_its_permissions(library: Library, source: Path) -> None:
    """A private file does not come back readable by all."""
    for text in ("first", "second"):
        (source / "key").write_text(text)
        (source / "key").chmod(0o700)
        library.run("put", source / "key", "/media/")
    first = library.told("versions", "/media/key")["versions"][-1]["version"]
    library.run("restore", "/media/key", "--as", "/media/beside")
    library.run("rm", "/media/key")
    library.run("restore", "/media/key", "--version", first, "--as", "/media/first")
    library.run("restore", "/media/key")
    assert [stat.S_IMODE(file["mode"]) for file in library.told("ls", "/media")["files"]] == [0o700] * 3


@pytest.mark.parametrize("command", ["restore", "trash restore"])
def test_the_folders_above_a_restored_file_have_their_permissions(library: Library, source: Path, command: str) -> None:
    """A private folder does not come back open to all; of several that stood at its path the last one counts."""
    (source / "private").mkdir()
    (source / "private" / "diary").write_text("content")
    source.chmod(0o750)
    for mode in (0o777, 0o700):
        (source / "private").chmod(mode)
        library.run("put", source, "/media/in")
        library.run("rm", "-r", "/media/in")
    library.run(*command.split(), "/media/in/private/diary")
    assert [stat.S_IMODE(file["mode"]) for file in library.told("ls", "-R", "/media")["files"]][:2] == [0o750, 0o700]


def test_a_folder_as_it_was_has_the_datastores_inside_it(library: Library, source: Path, tmp_path: Path) -> None:
    (source / "f").write_text("then")
    for path in ("/media/photos", "/media/old/films"):
        library.run("datastore", "create", path, "--replicas", "1")
        library.run("put", source / "f", f"{path}/")
    at_ns = time.time_ns()
    library.run("rm", "/media/photos/f")
    run(get.get_path(Home(library.home), b"/media", "", tmp_path / "out", lambda *done: None, SystemClock(), at_ns))
    assert [(tmp_path / "out" / name).read_text() for name in ("photos/f", "old/films/f")] == ["then"] * 2


def test_get_goes_on_in_a_read_only_folder_of_its_own(library: Library, source: Path, tmp_path: Path) -> None:
    """The first run has given the folder its mode, whether or not all files came."""
    (source / "f").write_text("content")
    source.chmod(0o555)
    library.run("put", source, "/media/in")
    (tmp_path / "out").mkdir(0o555)
    as_a_user = ["setpriv", "--bounding-set=-dac_override"] if os.geteuid() == 0 else []
    command = [*as_a_user, sys.executable, "-m", "collective.cli.main", "--home", str(library.home)]
    subprocess.run([*command, "get", "/media/in", str(tmp_path / "out")], check=True)
    assert shape(tmp_path / "out") == shape(source)


def test_a_removed_folder_whose_path_a_datastore_has_is_not_restored_a_level_up(library: Library, source: Path) -> None:
    """Every DataStore's top has the same inode number."""
    (source / "photos").mkdir()
    for name in ("photos/inside", "beside"):
        (source / name).write_text(name)
    library.run("put", source, "/media")
    library.run("rm", "-r", "/media/photos", "/media/beside")
    library.run("datastore", "create", "/media/photos", "--replicas", "1")
    library.run("trash", "restore", "/media")
    assert library.run("ls", "-R", "/media").stdout.split() == ["beside", "photos/"]


@pytest.mark.parametrize("typed", ["to-folder", "to-folder/", "to-folder/.", "to-file", "to-itself"])
def test_a_link_that_is_named_is_not_moved(library: Library, source: Path, typed: str) -> None:
    """Nor is what it leads to. Shells add the slash by themselves."""
    (source / "films").mkdir()
    (source / "films" / "film").write_text("content")
    for name, target in (("to-folder", "films"), ("to-file", "films/film"), ("to-itself", "to-itself")):
        (source / name).symlink_to(target)
    before = shape(source)
    assert "is a link" in str(library.run("put", "--move", f"{source}/{typed}", "/media/in", fails=True).exception)
    assert (shape(source), library.run("ls", "/media").stdout) == (before, "")


def test_a_move_removes_only_folders_that_the_library_has(library: Library, source: Path) -> None:
    """Also the one that a DataStore stands for."""
    (source / "taken").touch()
    library.run("put", "--move", source, "/media")
    for name in ("taken", "stored"):
        (source / name).mkdir(parents=True)
    library.run("put", "--move", source, "/media", fails=True)
    assert [path.name for path in source.iterdir()] == ["taken"]
    (source / "taken").rmdir()
    library.run("put", "--move", source, "/media")
    assert not source.exists()


@pytest.mark.parametrize(
    ("kind", "is_share"), [("cifs", True), ("never-heard-of", True), ("nfs4", False), ("zfs", False)]
)
def test_a_move_from_a_share_leaves_what_may_be_the_librarys_own(
    library: Library, source: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str, is_share: bool
) -> None:
    """A share of the library shows its very files. What is new to the library goes; from other disks all does."""
    for name in ("empty", "emptied"):
        (source / name).mkdir()
    (source / "film").write_text("content")
    (source / "link").symlink_to("film")
    library.run("put", source, "/media/in")
    (source / "emptied" / "new").touch()
    device = source.stat().st_dev
    (tmp_path / "mounts").write_text(f"9 1 {os.major(device)}:{os.minor(device)} / /mnt rw - {kind} nas:/x rw\n")
    monkeypatch.setattr(local_tree, "MOUNT_TABLE", tmp_path / "mounts")
    monkeypatch.setattr(source_removal, "PROBE_SECONDS", 0.02)
    monkeypatch.setattr(source_removal, "QUIET_SECONDS", 0.1)
    find, probes = JoinedTree.find, []

    def with_probes(tree: JoinedTree, path: bytes, owner: str | None = None) -> object:
        if b"probe" not in path:
            return find(tree, path, owner)
        probes.append(path)
        return (is_share and (source / os.fsdecode(path.removeprefix(b"/media/in/"))).is_dir()) or None

    monkeypatch.setattr(JoinedTree, "find", with_probes)
    told = library.told("put", "--move", source, "/media/in", fails=is_share)
    assert bool(probes) == (kind != "zfs")
    assert (told["removed"], told["kept"]) == ((1, 2) if is_share else (3, 0))
    assert {path.name for path in source.glob("*")} == ({"empty", "film", "link"} if is_share else set())


def test_a_link_does_not_replace_the_file_that_it_leads_to(library: Library, source: Path, tmp_path: Path) -> None:
    """People leave links into the mount where their files were, and import the folder again."""
    for name in ("film", "other"):
        (source / name).write_text("content")
    library.run("put", "--move", source, "/media/in")
    source.mkdir()
    for name in ("film", "other"):
        (source / name).symlink_to(tmp_path / "library/media/in/film")
    assert library.told("put", source, "/media/in", fails=True)["failed"] == [str(source / "film")]
    assert [stat.S_ISREG(file["mode"]) for file in library.told("ls", "/media/in")["files"]] == [True, False]


def test_a_folder_that_cannot_be_made_keeps_nothing_else_back(library: Library, source: Path, tmp_path: Path) -> None:
    for name in "abc":
        (source / name).mkdir()
        (source / name / "inside").write_text(name)
    library.run("put", source, "/media/in")
    (tmp_path / "b").write_text("in the way")
    told = library.told("get", "/media/in", tmp_path, fails=True)
    assert (told["files"], told["failed"]) == (2, [str(tmp_path / "b")])


def test_a_destination_that_holds_other_things_keeps_its_permissions(
    library: Library, source: Path, tmp_path: Path
) -> None:
    """As root, `get FOLDER /tmp` would shut all others out."""
    (source / "film").touch()
    library.run("put", source, "/media/in")
    (tmp_path / "tmp").mkdir()
    for destination, mode in ((tmp_path, 0o750), (tmp_path / "tmp", 0o1777)):
        destination.chmod(mode)
        library.run("get", "/media/in", destination)
        assert stat.S_IMODE(destination.stat().st_mode) == mode


def test_names_that_differ_in_case_do_not_replace_each_other(
    library: Library, source: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both are fetched where the disk tells them apart; elsewhere the second is named."""
    for name in ("IMG.jpg", "img.jpg"):
        (source / name).write_text(name)
    library.run("put", source, "/media/in")
    library.run("get", "/media/in", tmp_path / "ext4")
    assert shape(tmp_path / "ext4") == shape(source)
    monkeypatch.setattr(fetch_file, "_partial_name", lambda path, end: path.with_name(f".{path.name}{end}".lower()))
    assert library.told("get", "/media/in", tmp_path / "fat", fails=True)["failed"] == [str(tmp_path / "fat/img.jpg")]
    assert [path.read_text() for path in (tmp_path / "fat").iterdir()] == ["IMG.jpg"]


def test_get_replaces_neither_a_link_to_its_output_nor_a_pipe_with_a_link(library: Library, source: Path) -> None:
    """As root, `get FILE /dev/stdout >out` would leave a regular file in /dev, and nothing in `out`."""
    (source / "film").write_text("content")
    (source / "stdout").symlink_to("/proc/self/fd/1")
    library.run("put", source, "/media/in")
    command = [sys.executable, "-m", "collective.cli.main", "--home", str(library.home), "get", "/media/in/film"]
    with (source / "out").open("w") as out:
        assert subprocess.run([*command, str(source / "stdout")], stdout=out, check=False).returncode
    os.mkfifo(source / "pipe")
    library.run("get", "/media/in/stdout", source / "pipe", fails=True)
    assert (source / "stdout").is_symlink()
    assert stat.S_ISFIFO((source / "pipe").lstat().st_mode)


def test_a_hard_link_is_not_lost_when_its_first_name_is_replaced(
    library: Library, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After the listing. It would be stored as a name of the new file, and removed as unchanged."""
    folder = tmp_path / "linked"
    folder.mkdir()
    (folder / "a").write_text("old")
    (folder / "b").hardlink_to(folder / "a")

    def then_replace(*arguments: Any) -> list[local_tree.LocalFile]:
        found = list(local_tree.read_tree(*arguments))
        (folder / "a").unlink()
        (folder / "a").write_text("new")
        return found

    monkeypatch.setattr(put, "read_tree", then_replace)
    library.run("put", "--move", folder, "/media/linked", fails=True)
    assert (folder / "b").read_text() == "old"
    library.run("get", "/media/linked/b", tmp_path / "b", fails=True)


def test_hard_links_between_datastores_are_stored_in_each(library: Library, source: Path, tmp_path: Path) -> None:
    library.run("datastore", "create", "/media/films", "--replicas", "1")
    (source / "films").mkdir()
    (source / "download").write_text("a film")
    for name in "ab":
        os.link(source / "download", source / "films" / name)
    library.run("put", "--move", source, "/media")
    library.run("get", "/media", tmp_path / "back")
    assert (tmp_path / "back/download").read_text() == (tmp_path / "back/films/a").read_text() == "a film"
    assert (tmp_path / "back/films/a").samefile(tmp_path / "back/films/b")


@pytest.mark.parametrize("portions_done", [4, 5])
def test_an_interrupted_move_keeps_hard_links(
    library: Library, source: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, portions_done: int
) -> None:
    for folder in "ab":
        (source / folder).mkdir()
    (source / "film").write_text("content")
    for folder in "ab":
        (source / folder / "film").hardlink_to(source / "film")
    remove, calls = source_removal.SourceRemoval.remove, iter(range(1, 9))

    def remove_then_fail(*arguments: Any) -> None:
        remove(*arguments)
        if next(calls) == portions_done:
            raise Misconfigured("interrupted")

    with monkeypatch.context() as patch:
        patch.setattr(many_files, "PORTION_FILES", 1)
        patch.setattr(source_removal.SourceRemoval, "remove", remove_then_fail)
        library.run("put", "--move", source, "/media/in", fails=True)
    library.run("put", "--move", source, "/media/in")
    library.run("get", "/media/in", tmp_path / "back")
    assert ((tmp_path / "back/film").stat().st_nlink, source.exists()) == (3, False)


def test_a_file_stays_while_its_hard_link_cannot_be_stored(library: Library, source: Path) -> None:
    library.run("put", source, "/media/in/b")
    (source / "a").write_text("content")
    (source / "b").hardlink_to(source / "a")
    result = library.told("put", "--move", source, "/media/in", fails=True)
    assert (result["kept"], (source / "b").stat().st_nlink) == (1, 2)


def after_listing(monkeypatch: pytest.MonkeyPatch, change: Callable[[], object]) -> None:
    def read_tree(*arguments: Any) -> Iterator[local_tree.LocalFile]:
        yield from local_tree.read_tree(*arguments)
        change()

    monkeypatch.setattr(put, "read_tree", read_tree)


def test_a_move_names_a_file_that_came_meanwhile(
    library: Library, source: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else the user deletes the folder, taking it for moved."""
    after_listing(monkeypatch, (source / "late").touch)
    assert str(source / "late") in library.run("put", "--move", source, "/media/in").stderr


def test_what_changed_after_the_listing_is_not_stored_as_it_was_listed(
    library: Library, source: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A new content has its own mode and time, and a link in a file's place is not followed."""
    for name in ("edited", "link"):
        (source / name).write_text("public")

    def change() -> None:
        (source / "edited").write_text("private")
        (source / "edited").chmod(0o600)
        (source / "link").unlink()
        (source / "link").symlink_to("edited")

    after_listing(monkeypatch, change)
    assert library.told("put", source, "/media/in", fails=True)["failed"] == [str(source / "link")]
    library.run("get", "/media/in", tmp_path / "back")
    assert shape(tmp_path / "back")[b"edited"] == shape(source)[b"edited"]


def test_a_move_fails_when_its_source_is_renamed_after_it_was_stored(
    library: Library, source: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (source / "a").write_text("content")
    remove = source_removal.SourceRemoval.remove

    def rename_then_remove(*arguments: Any) -> None:
        if (source / "a").exists():
            (source / "a").rename(source / "b")
        remove(*arguments)

    monkeypatch.setattr(source_removal.SourceRemoval, "remove", rename_then_remove)
    result = library.run("put", "--move", source, "/media/in", fails=True)
    assert isinstance(result.exception, Refused)
    assert "removed or renamed here by another program" in result.stderr
    assert "stayed" not in f"{result.stderr}{result.exception}"


def test_private_folders_are_private_while_get_fills_them(
    library: Library, source: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (source / "mail").mkdir(mode=0o700)
    (source / "mail/letter").touch()
    library.run("put", source, "/media/in")
    monkeypatch.setattr(get, "fetch_each", Mock(side_effect=Refused("interrupted")))
    library.run("get", "/media/in", tmp_path / "out", fails=True)
    assert [stat.S_IMODE((tmp_path / name).stat().st_mode) for name in ("out", "out/mail")] == [0o700, 0o700]


def test_get_names_files_and_folders_whose_attributes_the_disk_refuses(
    library: Library, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (source := tmp_path / "source").mkdir()
    for name in ("plain", "tagged"):
        (source / name).touch()
    for path in (source, source / "tagged"):
        os.setxattr(path, "user.rating", b"5")
    library.run("put", source, "/media/in")
    monkeypatch.setattr(os, "setxattr", Mock(side_effect=OSError(errno.EOPNOTSUPP, "")))
    said = library.run("get", "/media/in", tmp_path / "usb").stderr
    assert f"extended attributes, which that disk refuses to set: {tmp_path}/usb/tagged and 1 more" in said


@pytest.mark.long
@pytest.mark.parametrize("make", [Path.touch, lambda path: path.symlink_to("elsewhere")], ids=["file", "link"])
def test_put_says_what_to_do_about_a_folder_that_became_a_file(
    library: Library, source: Path, make: Callable[[Path], None]
) -> None:
    (source / "a").mkdir()
    library.run("put", source, "/media/in")
    (source / "a").rmdir()
    make(source / "a")
    error = library.run("put", source, "/media/in", fails=True).exception
    assert "rename or remove that folder" in str(error)
    library.run("mv", "/media/in/a", "/media/in/old")
    library.run("put", source, "/media/in")


def set_acl(path: Path, text: str, kind: str = "access") -> None:
    """`text` as for setfacl, in the kernel's order, with numbers for names and permissions."""
    tags = {"u:": 1, "u:7": 2, "g:": 4, "g:7": 8, "m:": 16, "o:": 32}
    entries = [struct.pack("<HHI", tags[entry[:-2]], int(entry[-1]), 7) for entry in text.split(",")]
    try:
        os.setxattr(path, f"system.posix_acl_{kind}", struct.pack("<I", 2) + b"".join(entries))
    except OSError as error:
        if error.errno != errno.ENOTSUP:
            raise
        pytest.skip("this file system has no ACLs")


def test_a_copy_allows_no_more_than_the_acl_of_its_source(library: Library, tmp_path: Path) -> None:
    modes = {
        "u::6,u:7:6,g::0,m::6,o::0": 0o600,  # shared with one user; stat(2) says 660
        "u::6,g::4,g:7:6,m::6,o::4": 0o644,
        "u::6,u:7:6,g::6,m::4,o::6": 0o644,
        "u::6,u:7:0,g::4,m::4,o::4": 0o600,  # all but one user
        "u::6,g::4,g:7:0,m::4,o::4": 0o640,
    }
    (source := tmp_path / "source").mkdir()
    for acl in modes:
        (source / acl).touch()
        set_acl(source / acl, acl)
    set_acl(source, "u::7,u:7:7,g::5,m::7,o::0")
    result = library.told("put", source, "/media/all")
    assert (["ACL" in note for note in result["notes"]], result["skipped"]) == ([True], 0)
    library.run("get", "/media/all", back := tmp_path / "back")
    assert {file.name: stat.S_IMODE(file.stat().st_mode) for file in back.iterdir()} == modes
    assert stat.S_IMODE(back.stat().st_mode) == 0o750


def test_a_file_whose_acl_cannot_be_read_is_stored_as_private(
    library: Library, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (letter := tmp_path / "letter").touch()
    set_acl(letter, "u::6,u:7:0,g::4,m::4,o::4")
    monkeypatch.setattr(os, "getxattr", Mock(side_effect=OSError(errno.EOPNOTSUPP, "")))
    assert "ACLs are left out" in library.run("put", letter, "/media/letter").stderr
    library.run("get", "/media/letter", back := tmp_path / "back")
    assert stat.S_IMODE(back.stat().st_mode) == 0o600


def test_a_default_acl_is_noted(library: Library, tmp_path: Path) -> None:
    (source := tmp_path / "source").mkdir()
    set_acl(source, "u::7,g::0,o::0", "default")
    assert library.run("put", source, "/media/all").stderr.count("ACLs are left out") == 1


def test_new_permissions_are_stored_in_an_append_only_datastore(library: Library, tmp_path: Path) -> None:
    library.run("datastore", "create", "/vault", "--replicas", "1", "--append-only")
    (letter := tmp_path / "letter").write_text("Dear Bob")
    for mode in (0o660, 0o600):
        letter.chmod(mode)
        library.run("put", letter, "/vault/letter")
    library.run("get", "/vault/letter", tmp_path / "back")
    assert shape(tmp_path / "back") == shape(letter)


def test_an_attribute_with_nul_in_its_name_is_left_out(tmp_path: Path) -> None:
    assert not get.set_xattrs(tmp_path, {b"user.a\0b": b"", b"user.rating": b"5"})
    assert os.getxattr(tmp_path, "user.rating") == b"5"


@pytest.mark.parametrize("at_once", [2, 128])
def test_a_restore_that_a_quota_stops_leaves_no_file_without_its_attributes(
    library: Library, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, at_once: int
) -> None:
    monkeypatch.setattr(path_changes, "OPERATIONS_AT_ONCE", at_once)
    (album := tmp_path / "album").mkdir()
    for name in "ab":
        (album / name).write_bytes(bytes(1000))
        os.setxattr(album / name, "user.tag", bytes(500))
    library.run("put", album, "/media/")
    library.run("rm", "-r", "/media/album")
    library.run("datastore", "set", "/media", "--quota", "2800")
    library.run("trash", "restore", "/media/album", fails=True)
    assert library.run("ls", "/media/album").stdout.split() == ["a"]
    library.run("datastore", "set", "/media", "--quota", "none")
    library.run("trash", "restore", "/media/album")
    library.run("get", "/media/album", tmp_path / "back")
    assert [os.getxattr(tmp_path / "back" / name, "user.tag") for name in "ab"] == [bytes(500)] * 2


@pytest.mark.parametrize("others", ["between", "before", "failing"])
def test_a_changed_file_with_hard_links_keeps_its_versions(
    library: Library, source: Path, monkeypatch: pytest.MonkeyPatch, others: str
) -> None:
    """Wherever its names are in the listing, and also when another file of their commit fails."""
    monkeypatch.setattr(many_files, "PORTION_FILES", 4)
    (source / "c").write_text("first")
    os.link(source / "c", source / "z")
    for name in {"between": "defghijk", "before": "ab", "failing": "a"}[others]:
        (source / name).touch()
    library.run("put", source, "/media/in")
    (source / "c").write_text("second")
    if others == "failing":
        (source / "a").unlink()
        (source / "a").mkdir()
    library.run("put", source, "/media/in", fails=others == "failing")
    assert len(library.told("versions", "/media/in/c")["versions"]) == 2


def test_a_name_stays_when_the_quota_refuses_the_file_that_would_replace_it(library: Library, source: Path) -> None:
    """A hard link that is removed is not in the trash. The file before it takes the room."""
    library.run("datastore", "set", "/media", "--quota", "5kB")
    (source / "b").write_text("1" * 2000)
    os.link(source / "b", source / "c")
    library.run("put", source, "/media/in")
    (source / "b").unlink()
    for name in "ab":
        (source / name).write_text("2" * 2000)
    assert "quota" in str(library.run("put", source, "/media/in", fails=True).exception)
    assert library.run("ls", "/media/in").stdout.split() == ["a", "b", "c"]


def test_new_times_are_stored_in_an_append_only_datastore(library: Library, source: Path, tmp_path: Path) -> None:
    """As `touch` and `ln -sf` leave them. Another content is refused."""
    library.run("datastore", "set", "/media", "--append-only")
    (source / "file").write_text("content")
    (source / "link").symlink_to("file")
    library.run("put", source, "/media/in")
    for path in source.iterdir():
        os.utime(path, (0, 10**9), follow_symlinks=False)
    library.run("put", source, "/media/in")
    stored = shape(source)
    (source / "file").write_text("changed")
    library.run("put", source, "/media/in", fails=True)
    library.run("get", "/media/in", tmp_path / "back")
    assert shape(tmp_path / "back") == stored


def test_exact_copies_keep_what_had_another_type(library: Library, source: Path, tmp_path: Path) -> None:
    for name in ("to file", "to link"):
        (source / name).mkdir()
        (source / name / "inside").write_text("old")
    (source / "to folder").write_text("old")
    library.run("put", source, "/media/in")
    library.run("get", "/media/in", old := tmp_path / "old")
    (new := tmp_path / "new").mkdir()
    (new / "to file").write_text("new")
    (new / "to link").symlink_to("to file")
    (new / "to folder" / "inside").mkdir(parents=True)
    assert [len(library.told("put", "--exact", new, "/media/in")["notes"]) for _ in range(2)] == [3, 0]
    library.run("get", "/media/in", fresh := tmp_path / "fresh")
    library.run("put", new, "/media/new")
    assert "and 2 more" in library.run("get", "--exact", "/media/new", old).stderr
    for copy in (fresh, old):
        assert {name for name, _ in shape(new).items() - shape(copy).items()} <= {b"."}
        kept = [*copy.glob("* (conflict *)/inside"), *copy.glob("to folder (conflict *)")]
        assert [file.read_text() for file in kept] == ["old"] * 3


def test_what_an_exact_put_does_not_rename(library: Library, source: Path) -> None:
    """Its destination, the way to a DataStore, and the folder that a link leads to through a mount."""
    library.run("mkdir", "/media/above")
    library.run("mkdir", "/media/films")
    library.run("datastore", "create", "/media/above/nested", "--replicas", "1")
    (source / "above").touch()
    (source / "films").symlink_to("/mnt/library/media/films")
    library.run("put", source / "above", "/media/file")
    for what, where in ((source / "above", "/media/films"), (source, "/media/file"), (source, "/media")):
        library.run("put", "--exact", what, where, fails=True)
    assert library.run("ls", "/media").stdout.split() == ["above/", "file", "films/"]


def test_only_exact_copies_lose_extended_attributes(
    library: Library, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """And not because those of the source cannot be listed."""
    (album := tmp_path / "album").mkdir()
    (album / "song").touch()
    try:
        for path in (album, album / "song"):
            os.setxattr(path, "user.mood", b"")
    except OSError:
        pytest.skip("this file system keeps no attributes")

    def fetched(*options: str) -> list[bool]:
        library.run("get", *options, "/media/in", back := tmp_path / "back")
        return ["user.mood" in os.listxattr(path) for path in (back, back / "song")]

    library.run("put", "--exact", album, "/media/in")
    for path in (album, album / "song"):
        os.removexattr(path, "user.mood")
    library.run("put", album, "/media/in")
    with monkeypatch.context() as patch:
        patch.setattr(os, "listxattr", Mock(side_effect=OSError(errno.EIO, "")))
        library.run("put", "--exact", album, "/media/in", fails=True)
        patch.setattr(os, "listxattr", Mock(side_effect=OSError(errno.ENOTSUP, "")))
        library.run("put", "--exact", album, "/media/in")
    assert fetched("--exact") == [True, True]
    library.run("put", "--exact", album, "/media/in")
    assert (fetched(), fetched("--exact")) == ([True, False], [False, False])


def test_an_exact_put_splits_hard_links(library: Library, source: Path, tmp_path: Path) -> None:
    (source / "a").write_text("equal")
    for name in "bcd":
        os.link(source / "a", source / name)
    library.run("put", source, "/media/in")
    subprocess.run("rm c d && cp -p a c && ln c d", shell=True, cwd=source, check=True)
    library.run("put", "--exact", source, "/media/in")
    library.run("get", "/media/in", tmp_path / "back")
    assert shape(tmp_path / "back") == shape(source)


def test_an_exact_put_renames_nothing_for_an_unreadable_source(
    library: Library, source: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    library.run("mkdir", "/media/name")
    (source / "name").touch(0)
    access = os.access  # root may read everything
    monkeypatch.setattr(os, "access", lambda path, *more, **named: path != source / "name" and access(path, *more))
    assert "cannot read" in library.run("put", "--exact", source, "/media", fails=True).stderr
    assert library.run("ls", "/media").stdout.split() == ["name/"]


@pytest.mark.parametrize("name", ["above", "above/home", "above/home/identity", "disk"])
def test_an_exact_get_does_not_rename_the_home_or_its_storage(
    source: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    library = Library(source / "above")
    (storage := source / "disk" / "storage").mkdir(parents=True)
    monkeypatch.setattr(local_tree, "own_disks", lambda home: [storage])
    (tmp_path / "file").touch()
    library.run("put", tmp_path / "file", f"/media/{name}")
    assert library.told("get", "--exact", "/media", source, fails=True)["failed"] == [str(source / name)]
    assert (source / name).is_dir()


def test_a_name_stays_when_the_quota_refuses_the_file_that_it_would_link_to(library: Library, source: Path) -> None:
    library.run("datastore", "set", "/media", "--quota", "3kB")
    (source / "z").write_text("old")
    library.run("put", source, "/media/in")
    (source / "a").write_bytes(bytes(4000))
    subprocess.run(["ln", "-f", "a", "z"], cwd=source, check=True)
    library.run("put", source, "/media/in", fails=True)
    assert library.run("ls", "/media/in").stdout.split() == ["z"]
    library.run("datastore", "set", "/media", "--quota", "5kB")
    assert library.told("put", "--move", source, "/media/in")["removed"] == 2


def test_put_goes_on_after_the_owner_refuses_a_large_file_with_hard_links(
    library: Library, source: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(put_contents, "LEAST_SKIPPED_BYTES", 4000)
    monkeypatch.setattr(many_files, "PORTION_BYTES", 4000)
    library.run("datastore", "set", "/media", "--quota", "3kB")
    subprocess.run("truncate -s 4000 a; echo >b; ln a c; ln b d", shell=True, cwd=source, check=True)
    result = library.run("put", source, "/media", fails=True)
    assert library.run("ls", "/media").stdout.split() == ["b", "d"]
    assert "2 files could not be stored" in str(result.exception)


def passed_moment() -> str:
    """For --at: entries have their times in milliseconds."""
    moment = datetime.now(UTC)
    wait_for(lambda: time.time() > moment.timestamp() + 0.002, "a later millisecond")
    return moment.isoformat()


@pytest.mark.parametrize(
    "change", ["rm a; echo new >a", "ln -f other b", "rm a b; echo 1 >a; echo 2 >b", "rm b; echo 1 >a; echo 2 >b", ""]
)
def test_hard_links_come_back_as_they_were(library: Library, source: Path, tmp_path: Path, change: str) -> None:
    subprocess.run("echo old >a; ln a b; echo other >other", shell=True, cwd=source, check=True)
    library.run("put", source, "/media/in")
    before, then = shape(source), passed_moment()
    subprocess.run(change, shell=True, cwd=source, check=True)
    library.run(*(("put", source) if change else ("rm", "-r")), "/media/in")
    assert not library.told("get", "--at", then, "/media/in", tmp_path / "back")["notes"]
    assert shape(tmp_path / "back") | {b".": before[b"."]} == before


def test_get_at_undoes_renames(library: Library, source: Path, tmp_path: Path) -> None:
    """Ransomware overwrites each file and renames it. A later path still leads to the content of that time."""
    subprocess.run("mkdir folder; echo 1 >folder/a; echo 2 >b", shell=True, cwd=source, check=True)
    library.run("put", source, "/media/in")
    before, then = shape(source), passed_moment()
    (source / "b").write_text("encrypted")
    library.run("put", source, "/media/in")
    library.run("mkdir", "/media/in/later")
    for old, new in (("b", "later/b.locked"), ("folder", "b")):
        library.run("mv", f"/media/in/{old}", f"/media/in/{new}")
    assert not library.told("get", "--at", then, "/media/in", tmp_path / "back")["notes"]
    assert shape(tmp_path / "back") | {b".": before[b"."]} == before
    (note,) = library.told("get", "--at", then, "/media/in/later", tmp_path / "later")["notes"]
    assert "that path is newer" in note
    assert (tmp_path / "later/b.locked").read_text() == "2\n"


@pytest.mark.parametrize(("stored", "local"), [(Path.touch, Path.mkdir), (Path.mkdir, Path.touch)])
def test_get_names_the_remedy_for_another_file_type(
    library: Library, source: Path, tmp_path: Path, stored, local
) -> None:
    stored(source / "name")
    library.run("put", source, "/media/in")
    (back := tmp_path / "back").mkdir()
    local(back / "name")
    assert "--exact" in library.run("get", "/media/in", back, fails=True).exception.hint


@pytest.mark.parametrize("number", [errno.E2BIG, errno.ERANGE, errno.EIO])
def test_files_whose_attributes_cannot_be_listed_are_copied_but_not_moved(
    library: Library, source: Path, monkeypatch: pytest.MonkeyPatch, number: int
) -> None:
    (source / "song").touch()
    monkeypatch.setattr(os, "listxattr", Mock(side_effect=OSError(number, "")))
    assert library.run("put", source, "/media/in").stderr.count("cannot be listed") == 1
    assert library.run("ls", "/media/in").stdout.split() == ["song"]
    assert "cannot read" in library.run("put", "--move", source, "/media/in", fails=True).stderr
    assert (source / "song").exists()


@pytest.mark.parametrize(("destination", "copy"), [("/media/a b", "/media/a b"), ("/media/old", "/media/old/in")])
def test_an_interrupted_cp_names_the_command_that_completes_it(
    library: Library, source: Path, monkeypatch: pytest.MonkeyPatch, destination: str, copy: str
) -> None:
    subprocess.run("mkdir -p a/b c; touch a/1 a/b/2 c/3; ln -s a link", shell=True, cwd=source, check=True)
    library.run("put", source, "/media/in")
    library.run("mkdir", "/media/old")
    with monkeypatch.context() as patch:
        patch.setattr(path_changes, "OPERATIONS_AT_ONCE", 5)
        patch.setattr(path_changes.PathChangeService, "_apply_outcomes", Mock(side_effect=Unreachable("it ended")))
        said = library.run("cp", "-r", "/media/in", destination, fails=True).stderr
    whole = library.run("ls", "-R", "/media/in").stdout
    assert "" != library.run("ls", "-R", copy).stdout != whole
    for _ in range(2):
        library.run(*shlex.split(said.partition(str(library.home))[2]))
        assert library.run("ls", "-R", copy).stdout == whole


async def test_put_names_the_holders_of_the_content_and_not_of_the_last_entry() -> None:
    """Every host has the entries; a last batch of folders says nothing about who holds the files."""

    async def call(request: Any, *_: object) -> AwaitLevelReply:
        return AwaitLevelReply(level="two", holders=["alice", "bob"] if request.version_id else ["alice", "carol"])

    batches = [put._CommittedBatch(CommitReply(), versions) for versions in ([b"film"], [])]
    await put._await_level(Mock(call=call), batches, 1, result := put.PutResult(asked="two"))
    assert result.holders == ["alice", "bob"]


def test_deleting_an_append_only_datastore_names_the_way_out(library: Library, source: Path) -> None:
    (source / "film").write_text("film")
    library.run("put", source / "film", "/media/")
    library.run("datastore", "set", "/media", "--append-only")
    for options in ((), ("--recursive",)):
        error = library.run("datastore", "delete", "/media", *options, fails=True).exception
        assert "datastore set /media --no-append-only" in error.hint


def test_the_progress_bar_goes_and_spares_a_printed_file(library: Library, source: Path) -> None:
    (source / "letter").write_text("Dear Bob,\nno newline")
    library.run("put", source / "letter", "/media/")
    get = [sys.executable, "-m", "collective.cli.main", "--home", str(library.home), "get", "/media/letter"]
    assert shown_at_terminal([*get, "-"]) == "Dear Bob,\r\nno newline"
    bar, _, left = shown_at_terminal([*get, str(source / "back")]).rpartition(ERASE_LINE)
    assert "letter" in bar
    assert left.startswith("Fetched 1 file")


def test_get_fails_when_standard_output_is_closed(library: Library, source: Path) -> None:
    (source / "letter").write_text("Dear Bob")
    library.run("put", source / "letter", "/media/")
    get = [sys.executable, "-m", "collective.cli.main", "--home", str(library.home), "get", "/media/letter", "-"]
    done = subprocess.run(["sh", "-c", '"$@" >&-', "sh", *get], capture_output=True, text=True, check=False)
    assert done.returncode
    assert "standard output is closed" in done.stderr


def test_a_current_folder_that_is_gone_is_named(library: Library, source: Path) -> None:
    (gone := source / "gone").mkdir()
    command = [sys.executable, "-m", "collective.cli.main", "--home", str(library.home), "put", ".", "/media/x"]
    done = subprocess.run(
        ["sh", "-c", 'rmdir "$PWD"; exec "$@"', "-", *command], cwd=gone, capture_output=True, check=False
    )
    assert b"the current folder does not exist any more" in done.stderr
