"""What bob removes from alice's DataStore while she is away. In virtual time."""

import asyncio
import errno
import math
import os
import time
from pathlib import Path

import pytest
from home_in_memory import Mount
from support.catalogs import operation_id, plan_path, put
from support.memory import tmp_path as tmp_path
from test_flush_model import small_chunks_and_no_threads as small_chunks_and_no_threads
from test_write_queue_model import append, drained, library, play
from test_writing import file, folder, top
from virtual_homes import Homes, now

from collective.catalog import datastores
from collective.catalog.commit import outbox
from collective.catalog.limits import DAY_SECONDS
from collective.catalog.tree.operations import RENAME_NO_REPLACE
from collective.core.errors import Refused
from collective.wire import control_pb2


def make_append_only(homes: Homes, *, age_seconds: float = 0) -> None:
    """Alice's next entries have that age for a mount, whose clock is the real one."""
    clock = homes.federation.clock
    clock.advance(time.time() - age_seconds - clock.wall())
    limits = control_pb2.DataStoreLimits(append_only=True, keep_seconds=DAY_SECONDS)
    request = control_pb2.CreateDataStoreRequest(path=b"/media", limits=limits)
    datastores.configure_datastore(homes.alice.catalog.writer, request)
    homes.federation.sync()


async def alices_contents(homes: Homes) -> dict[str, bytes | None]:
    tree = await library(homes, homes.alice.catalog.reader)
    return {path: content for path, (_, _, content) in tree.items() if content}


def test_a_complete_file_is_kept_while_its_content_is_queued(tmp_path: Path) -> None:
    """Alice has had it for an hour, but empty. It is young when its content arrives, so it may still be renamed."""

    async def story(homes: Homes) -> None:
        make_append_only(homes, age_seconds=3600)
        async with homes.bob.mounted(tmp_path / "journals") as mount:
            node = await append(mount, part := (top(mount), b"film.unfinished"), b"")
            await drained(homes, mount)
            homes.away_until["owner"] = math.inf
            await append(mount, part, b"film")
            await append(mount, other := (top(mount), b"other"), b"other")
            await mount.settled()
            for attempt in (
                lambda: mount.files.open(node.ino, os.O_WRONLY),
                lambda: mount.files.unlink(*part),
                lambda: mount.files.rename(other, part, 0),
            ):
                with pytest.raises(PermissionError, match="append-only") as refused:
                    await attempt()
                assert refused.value.errno == errno.EPERM
            await mount.files.rename(part, (top(mount), b"film"), 0)
            homes.federation.clock.advance(3600)
            homes.away_until["owner"] = 0
            await drained(homes, mount)
        assert outbox.pending(homes.bob.catalog.writer) == []
        assert await alices_contents(homes) == {"film": b"film", "other": b"other"}

    play(tmp_path, story)


def test_rm_refuses_a_queued_file_unless_it_is_unfinished_or_a_lock(tmp_path: Path) -> None:
    async def story(homes: Homes) -> None:
        def remove(path: bytes) -> None:
            plan_path(homes.bob.catalog.writer, operation_id(), control_pb2.RemovePath(path=path, recursive=True), "")

        make_append_only(homes)
        async with homes.bob.mounted(tmp_path / "journals") as mount:
            homes.away_until["owner"] = math.inf
            await append(mount, (top(mount), b"config"), b"of restic")
            for name in (b"data", b"locks"):
                await append(mount, ((await mount.files.make(top(mount), name, folder())).ino, b"1a"), name)
            await mount.settled()
            opened, _ = await mount.files.create(top(mount), b"open", file(), os.O_WRONLY)
            await mount.files.write(opened.handle, 0, b"a beginning")
            await mount.writing.write_back.wait()
            assert homes.bob.catalog.reader.tree.resolve(b"/media/open").size_bytes
            for path in (b"/media/data/1a", b"/media/data"):
                with pytest.raises(Refused, match="append-only"):
                    remove(path)
            remove(b"/media/locks/1a")
            remove(b"/media/open")
            mount.files.release(opened.handle)

    play(tmp_path, story)


async def move_to_trash(mount: Mount, name: bytes) -> tuple[int, bytes]:
    files = mount.files.lookup(mount.files.lookup(mount.files.root_ino, b".Trash-0").ino, b"files").ino
    await mount.files.rename((top(mount), name), (files, name), 0)
    return files, name


@pytest.mark.parametrize("is_emptied", [False, True])
def test_a_file_that_the_owner_has_changed_stays_out_of_the_trash(tmp_path: Path, is_emptied: bool) -> None:
    """Bob's own changes, queued or still in his mount, keep no file out of it."""

    async def story(homes: Homes) -> None:
        names = b"hers", b"unchanged", b"queued", b"unsent"
        for name in names:
            put(homes.alice.catalog, b"/media/" + name, b"old")
        homes.federation.sync()
        async with homes.bob.mounted(tmp_path / "journals") as mount:
            homes.away_until["owner"] = math.inf
            await append(mount, (top(mount), b"queued"), b"er")
            await mount.settled()
            await append(mount, (top(mount), b"unsent"), b"er")
            for name in names:
                trashed = await move_to_trash(mount, name)
                if is_emptied:
                    await mount.files.unlink(*trashed)
            put(homes.alice.catalog, b"/media/hers", b"new")
            homes.away_until["owner"] = 0
            await drained(homes, mount)
            assert mount.files.lookup(top(mount), b"hers")
        in_trash = {} if is_emptied else {"unchanged": b"old", "queued": b"older", "unsent": b"older"}
        expected = {f".Trash-0-bob/files/{name}": content for name, content in in_trash.items()}
        assert await alices_contents(homes) == {"hers": b"new", **expected}

    play(tmp_path, story)


def test_a_file_whose_edit_was_refused_can_be_trashed(tmp_path: Path) -> None:
    async def story(homes: Homes) -> None:
        put(homes.alice.catalog, b"/media/notes", b"old")
        homes.federation.sync()
        async with homes.bob.mounted(tmp_path / "journals") as mount:
            homes.away_until["owner"] = math.inf
            await append(mount, (top(mount), b"notes"), b"er" * 1000)
            await mount.settled()
            limits = control_pb2.DataStoreLimits(quota_bytes=1000)
            request = control_pb2.CreateDataStoreRequest(path=b"/media", limits=limits)
            datastores.configure_datastore(homes.alice.catalog.writer, request)
            homes.away_until["owner"] = 0
            await drained(homes, mount)
            await move_to_trash(mount, b"notes")
            await drained(homes, mount)
        assert await alices_contents(homes) == {".Trash-0-bob/files/notes": b"old"}

    play(tmp_path, story)


def test_without_its_coordinator_a_mount_waits_for_it_once(tmp_path: Path) -> None:
    """GNU `mv` renames each file without replacing, which the owner decides while it can be asked."""

    async def story(homes: Homes) -> None:
        names = [b"%d" % number for number in range(20)]
        for name in names:
            put(homes.alice.catalog, b"/media/" + name, name)
        homes.federation.sync()
        async with homes.bob.mounted(tmp_path / "journals") as mount:
            await homes.bob.kill()
            await asyncio.sleep(1.5)  # until the mount has noticed
            began = now()
            for name in names:
                await mount.files.rename((top(mount), name), (top(mount), b"moved " + name), RENAME_NO_REPLACE)
            assert now() - began < 4
            homes.bob.start()
            await drained(homes, mount)
        assert await alices_contents(homes) == {f"moved {name.decode()}": name for name in names}

    play(tmp_path, story)
