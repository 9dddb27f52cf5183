"""What the processes of a home tell each other by the files in it."""

import errno
import json
import os
import socket
import subprocess
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest
from google.protobuf.json_format import MessageToDict
from support.power import synced_inodes

from collective.catalog import FolderHeadKeeper
from collective.chunks.disk import MARKER
from collective.core.errors import Conflict, Full, Misconfigured
from collective.core.processes import process_start
from collective.daemon import service_manager
from collective.daemon.dashboard_link import dashboard_token, make_dashboard_token
from collective.daemon.founding import found_by_environment
from collective.daemon.home import Home
from collective.daemon.home_folder import LAST_FILE, HomeFolder
from collective.daemon.joining import keep_request, kept_request
from collective.daemon.node import NodeSettings, _open_disk
from collective.daemon.own_disks import note_disk, own_disks
from collective.daemon.runtime import SystemClock
from collective.net.paths.choice import PathRules
from collective.wire import admission_pb2, feed_pb2


def saved(place: str) -> dict[str, list[feed_pb2.Endpoint]]:
    return {"bob.media.collective": [feed_pb2.Endpoint(type="lan", grpc=place)]}


def test_a_peer_directory_that_was_saved_again_is_told_once(tmp_path: Path) -> None:
    """Also when there was none before; one that is broken, or gone, tells nothing."""
    home = Home(tmp_path)
    saved_since = home.peers_saved_since()
    assert saved_since() is None
    for place in ("192.0.2.1:8001", "192.0.2.2:8001"):
        home.save_peers(saved(place))
        assert saved_since() == saved(place)
        assert saved_since() is None
    unheard_of = MessageToDict(saved("192.0.2.9:8001")["bob.media.collective"][0]) | {"ofALaterVersion": 1}
    for broken in ("{", '{"bob.media.collective": null}', '{"bob.media.collective": [{"grpc": 5}]}', "[]"):
        (tmp_path / "peers.json").write_text(broken)
        assert saved_since() is None
    (tmp_path / "peers.json").write_text(json.dumps({"bob.media.collective": [unheard_of]}))
    assert saved_since() == saved("192.0.2.9:8001")
    (tmp_path / "peers.json").unlink()
    assert saved_since() is None
    home.save_peers(saved("192.0.2.3:8001"))
    assert saved_since() == saved("192.0.2.3:8001")


@pytest.mark.parametrize("storage", ["disk", "s3://films/alice"])
def test_no_home_is_founded_where_the_storage_may_be_another_ones(storage: str, tmp_path: Path) -> None:
    """The disk of that home is not mounted, say: a new one would give up all that the old one stored."""
    (tmp_path / "disk").mkdir()
    (tmp_path / "disk" / MARKER).touch()
    place = storage if "://" in storage else str(tmp_path / storage)
    variables = {"FEDERATION_DOMAIN": "media.collective", "MEMBER_DOMAIN": "alice.media.collective"}
    with pytest.raises(Misconfigured, match="the storage of one"):
        found_by_environment(Home(tmp_path / "home"), SystemClock(), place, variables)
    assert not (tmp_path / "home").exists()


def test_a_node_starts_also_where_its_folder_cannot_be_noted(tmp_path: Path) -> None:
    """A full disk, say: films are on it all the same. What was noted before stays."""
    home = Home(tmp_path)
    (tmp_path / "node-02.folder").mkdir()
    note_disk(home, "node-02", tmp_path / "disk")
    note_disk(home, "node-01", tmp_path / "disk")
    assert own_disks(home) == [tmp_path / "disk"]


def test_a_process_that_ended_is_none() -> None:
    """Also before its parent has asked how it ended."""
    child = subprocess.Popen(["sleep", "60"])
    assert process_start(child.pid) > 0
    child.kill()
    os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
    assert process_start(child.pid) == -1
    child.wait()
    assert process_start(child.pid) == -1


def test_the_choice_of_paths_follows_the_file_that_is_in_order(tmp_path: Path) -> None:
    """A mount or command goes on whatever was written there."""
    home = Home(tmp_path)
    assert home.path_rules() == PathRules()
    home.config_path.write_text('{"network": {"open_ports": true}}')
    assert home.path_rules() == PathRules()
    home.config_path.write_text('{"network": {"fallback_enabled": false}}')
    assert home.path_rules() == PathRules(fallback=False)
    home.config_path.write_text('{"network": {"fallback_enabled": "perhaps"}}')
    assert home.path_rules() == PathRules()


def test_a_home_that_runs_is_not_made_again(tmp_path: Path) -> None:
    """Its coordinator holds the lock; what is wrong is that the home exists."""
    home = Home(tmp_path)
    home.identity.mkdir()
    (home.identity / LAST_FILE).touch()
    with home.locked(), pytest.raises(Misconfigured, match="is the home of a member already"), home.being_made():
        pass


def test_a_home_that_lost_its_keys_is_only_recovered(tmp_path: Path) -> None:
    """A new home in its folder would replace its database, and delete its chunks."""
    home = Home(tmp_path)
    home.database.write_bytes(b"names")
    home.note_listening(feed_pb2.Endpoint(grpc="127.0.0.1:1"))
    with pytest.raises(Misconfigured, match="has lost its keys"):
        home.check()
    with pytest.raises(Misconfigured, match="has lost its keys"), home.being_made():
        pass
    with home.being_made(recovering=True) as made:
        (made.identity / LAST_FILE).touch()
    assert home.is_made
    assert home.database.read_bytes() == b"names"


def test_only_what_an_interrupted_attempt_added_is_deleted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A key that was there before stays, and so do a database restored since and a key that may be admitted since."""
    home, kept = Home(tmp_path), ["identity/root-ca.key", "identity/member-ca.key", "catalog.db"]
    home.identity.mkdir(0o700)
    (tmp_path / kept[0]).touch()

    def interrupt(folder: Path) -> None:
        if folder == home.identity:
            monkeypatch.undo()
            raise KeyboardInterrupt

    monkeypatch.setattr("collective.daemon.home.sync_folder", interrupt)
    with suppress(KeyboardInterrupt), home.being_made() as made:
        for name in (*kept, "peers.json", f"identity/{LAST_FILE}"):
            (made.path / name).touch()
    os.utime(home.database, (1, 1))
    with home.being_made(recovering=True):
        assert [name for name in (*kept, "peers.json") if (tmp_path / name).exists()] == kept


def test_a_new_home_is_durable_without_waiting_for_other_disks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    synced = synced_inodes(monkeypatch)
    monkeypatch.delattr(os, "sync")
    with Home(tmp_path / "new" / "home").being_made() as made:
        made.heads.mkdir()
        for path in (made.database, made.heads / "one", made.identity / LAST_FILE):
            path.write_text("kept")
    assert {path.stat().st_ino for path in (tmp_path, *tmp_path.rglob("*")) if "lock" not in path.name} <= synced


def test_a_new_homes_files_are_synced_under_their_final_names(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """mergerfs does not pass on the sync of a folder."""
    home, synced = Home(tmp_path), list[Path]()
    monkeypatch.setattr(os, "fsync", lambda descriptor: synced.append(Path(f"/proc/self/fd/{descriptor}").readlink()))
    with home.being_made() as made:
        made.database.touch()
        (made.identity / LAST_FILE).touch()
    assert synced.index(home.database) < synced.index(home.identity / LAST_FILE)


def test_a_users_own_folder_named_unfinished_stays(tmp_path: Path) -> None:
    home = Home(tmp_path)
    for path in (home.identity / LAST_FILE, home.unfinished / "download"):
        path.parent.mkdir()
        path.touch()
    with home.locked():
        assert (home.unfinished / "download").exists()


def test_a_full_disk_leaves_no_half_of_a_home(tmp_path: Path) -> None:
    with pytest.raises(Full, match="cannot be made"), Home(tmp_path).being_made():
        raise OSError(errno.ENOSPC, "No space left on device")
    assert [path.name for path in tmp_path.iterdir()] == ["lock"]


def test_a_joining_that_was_given_up_is_forgotten(tmp_path: Path) -> None:
    """Who could not join and founded a federation in the same folder has a home that starts."""
    home = Home(tmp_path)
    keep_request(home, admission_pb2.PendingJoin())
    assert kept_request(home) is not None
    home.identity.mkdir()
    (home.identity / LAST_FILE).touch()
    assert kept_request(home) is None


def test_the_coordinator_is_started_again_as_it_was(tmp_path: Path) -> None:
    home = Home(tmp_path / "my home")
    home.path.mkdir()
    assert home.start_line.endswith("my home' coordinator --federation --storage 1TB")
    typed = "coordinator --federation --storage '2 TB' --listen 0.0.0.0:8011"
    home.note_start(typed)
    home.note_start("")
    assert home.start_line == f"collective --home '{home.path}' {typed}"
    home.note_start("sudo systemctl start collective@alice")
    assert home.start_line == "sudo systemctl start collective@alice"
    (home.path / "left").touch()
    assert home.start_line == f"sudo rm '{home.path}/left' && sudo systemctl start collective@alice"
    home.note_start(typed)
    assert home.start_line == f"collective --home '{home.path}' {typed} --come-back"


@pytest.mark.parametrize(
    ("cgroup", "line"),
    [
        ("0::/system.slice/system-collective.slice/collective@alice.service", "sudo systemctl start collective@alice"),
        ("0::/user.slice/user-1000.slice/user@1000.service/app.slice/films.service", "systemctl --user start films"),
        ("0::/user.slice/user-1000.slice/session-3.scope", ""),
    ],
)
def test_the_unit_that_started_a_process(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, cgroup: str, line: str
) -> None:
    (tmp_path / "cgroup").write_text(f"{cgroup}\n")
    monkeypatch.setattr(service_manager, "_address", lambda: "/run/systemd/notify")
    assert service_manager.unit_start_line(tmp_path / "cgroup") == line
    monkeypatch.setattr(service_manager, "_address", lambda: "")
    assert service_manager.unit_start_line(tmp_path / "cgroup") == ""


KEY = bytes(32)  # the hash of a member CA's key


async def test_a_disk_that_is_not_there_is_not_written_under(tmp_path: Path) -> None:
    """The message says where the disk was, or how to go on without it."""
    home, disk = HomeFolder(tmp_path), tmp_path / "disk"
    settings = NodeSettings("node-01", "", "", disk, storage_bytes=1)
    store = await _open_disk(home, settings, KEY)
    await store.close()
    disk.rename(tmp_path / "unmounted")
    with pytest.raises(Misconfigured) as refused:
        await _open_disk(home, settings, KEY)
    assert refused.value.hint == f"mount the disk; if that disk is gone for good: rm {tmp_path}/node-01.disk"
    assert not disk.exists()
    with pytest.raises(Misconfigured, match=f"start with --storage-path {disk} as before") as refused:
        await _open_disk(home, replace(settings, storage_path=tmp_path / "other"), KEY)
    assert f"rsync -a {disk}/ {tmp_path}/other/" in refused.value.hint


@pytest.mark.parametrize("copy", ["new/disk/disk", "new"])
async def test_a_copy_that_is_one_folder_off_is_named(tmp_path: Path, copy: str) -> None:
    """Forgetting the disk would start an empty one beside all the data."""
    home, settings = HomeFolder(tmp_path), NodeSettings("node-01", "", "", tmp_path / "disk", storage_bytes=1)
    await (await _open_disk(home, settings, KEY)).close()
    os.renames(tmp_path / "disk", tmp_path / copy)
    with pytest.raises(Misconfigured) as refused:
        await _open_disk(home, replace(settings, storage_path=tmp_path / "new" / "disk"), KEY)
    assert f"start with --storage-path {tmp_path / copy};" in refused.value.hint
    await (await _open_disk(home, replace(settings, storage_path=tmp_path / copy), KEY)).close()


async def test_swapped_disks_are_told_from_a_missing_one(tmp_path: Path) -> None:
    home = HomeFolder(tmp_path)
    first, second = (NodeSettings(name, "", "", tmp_path / name, storage_bytes=1) for name in ("node-01", "node-02"))
    for settings in (first, second):
        await (await _open_disk(home, settings, KEY)).close()
    (tmp_path / "node-01").rename(tmp_path / "away")
    (tmp_path / "node-02").rename(tmp_path / "node-01")
    with pytest.raises(Misconfigured, match="another disk of this home"):
        await _open_disk(home, first, KEY)


@pytest.mark.parametrize("left", [b"", bytes(65)])
async def test_a_power_failure_leaves_nothing_to_repair_by_hand(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, left: bytes
) -> None:
    """It leaves nothing, or zeros, of each small file that was not synced."""
    home, disk, synced = Home(tmp_path), tmp_path / "disk", synced_inodes(monkeypatch)
    settings = NodeSettings("node-01", "", "", disk, storage_bytes=1)
    await (await _open_disk(home, settings, KEY)).close()
    home.save_peers(saved("192.0.2.1:8001"))
    home.note_draining(["node-02"])
    home.note_start("coordinator --storage 1GB")
    token = make_dashboard_token(home)
    home.mounts.mkdir()
    (home.mounts / "17.json").write_text("{}")
    for path in tmp_path.rglob("*"):
        if path.is_file() and path.stat().st_ino not in synced:
            path.write_bytes(left)
    assert (home.saved_peers(), home.draining(), dashboard_token(home)) == (saved("192.0.2.1:8001"), ["node-02"], token)
    assert home.start_line.endswith("--storage 1GB")
    (tmp_path / "peers.json").write_bytes(left)  # by an earlier release
    assert home.saved_peers() == {}
    assert not home.read_mounts()
    assert not list(home.mounts.iterdir())
    await (await _open_disk(home, settings, KEY)).close()
    (tmp_path / "node-01.disk").unlink()  # as on a new machine
    await (await _open_disk(home, settings, KEY)).close()
    with pytest.raises(Misconfigured, match="has the chunks of another home"):
        await _open_disk(HomeFolder(tmp_path / "bob"), settings, b"bob's")


async def test_the_heads_on_the_disk_of_another_home_are_neither_read_nor_written(tmp_path: Path) -> None:
    """Else both homes would find a feed that their database lacks, and warn that it was restored."""
    home, disk = Home(tmp_path / "bob"), tmp_path / "disk"
    variables = {"FEDERATION_DOMAIN": "media.collective", "MEMBER_DOMAIN": "bob.media.collective"}
    found_by_environment(home, SystemClock(), str(disk), variables)
    await (await _open_disk(HomeFolder(tmp_path), NodeSettings("node-01", "", "", disk, storage_bytes=1), KEY)).close()
    assert home.head_folders(str(disk))[0] == [home.heads]
    (disk / "collective-home").unlink()  # as the refusal advises a home that takes the other's place
    assert home.head_folders(str(disk))[0] == [home.heads, disk / "heads"]


async def test_heads_are_kept_on_the_accepted_disk_alone(tmp_path: Path) -> None:
    """Not below the mount point of a disk that is away, and not on another that is mounted there meanwhile."""
    home, disk = Home(tmp_path), tmp_path / "disk"
    await (await _open_disk(home, NodeSettings("node-01", "", "", disk, storage_bytes=1), KEY)).close()
    keeper = FolderHeadKeeper(*home.head_folders(str(disk)))

    def is_kept_on_disk() -> bool:
        feed_id = os.urandom(32)
        keeper.keep(feed_id, feed_pb2.Position(seq=1))
        assert (home.heads / feed_id.hex()).exists()
        return (disk / "heads" / feed_id.hex()).exists()

    assert is_kept_on_disk()
    (disk / MARKER).rename(tmp_path / MARKER)
    assert not is_kept_on_disk()
    (disk / MARKER).write_text("another")
    assert not is_kept_on_disk()
    (tmp_path / MARKER).rename(disk / MARKER)
    assert is_kept_on_disk()
    (disk / MARKER).write_text("another")
    (tmp_path / "node-01.disk").unlink()
    assert is_kept_on_disk()


async def test_a_new_home_does_not_take_another_homes_disk(tmp_path: Path) -> None:
    """It would delete what it does not know. The same home, brought back with its keys, goes on with its disk."""
    settings = NodeSettings("node-01", "", "", tmp_path / "disk", storage_bytes=1)
    for name in ("alice", "alice-back", "bob", "alice-late"):
        (tmp_path / name).mkdir()
    for name in ("alice", "alice-back"):
        await (await _open_disk(HomeFolder(tmp_path / name), settings, KEY)).close()
    bob = HomeFolder(tmp_path / "bob")
    with pytest.raises(Misconfigured, match="has the chunks of another home") as refused:
        await _open_disk(bob, settings, b"bob's")
    assert refused.value.hint.endswith(f"rm {tmp_path}/disk/collective-home")
    (tmp_path / "disk" / "collective-home").unlink()
    await (await _open_disk(bob, settings, b"bob's")).close()
    with pytest.raises(Misconfigured, match="has the chunks of another home"):
        await _open_disk(HomeFolder(tmp_path / "alice-late"), settings, KEY)


def test_who_has_the_home_is_named(tmp_path: Path) -> None:
    """A coordinator answers at the home's socket, another command does not."""
    home = Home(tmp_path)
    with home.locked():
        with pytest.raises(Conflict, match="another process"), home.locked(0.0):
            pass
        with socket.socket(socket.AF_UNIX) as coordinator:
            coordinator.bind(str(home.socket))
            coordinator.listen()
            with pytest.raises(Conflict, match="is running already"), home.locked(0.0):
                pass


def test_settings_written_before_the_home_was_made_are_kept(tmp_path: Path) -> None:
    """As for the first start of a container. Who the member is, the new home says."""
    home = Home(tmp_path)
    settings = {
        "federation": {"member_domain": "example.media.collective"},
        "coordinator": {"storage_path": str(tmp_path / "disk"), "pledge": 0, "rereplicate_after": None},
        "alerts": {"webhooks": [{"type": "ntfy", "url": "https://ntfy.example/topic"}]},
    }
    home.config_path.write_text(json.dumps(settings))
    before = home.config()
    variables = {"FEDERATION_DOMAIN": "media.collective", "MEMBER_DOMAIN": "alice.media.collective"}
    member = found_by_environment(home, SystemClock(), home.storage_path(), variables)
    after = home.config()
    assert after.coordinator == before.coordinator.model_copy(update={"address": f"coord@{member}"})
    assert (after.alerts, after.federation.member_domain) == (before.alerts, member)


def test_mounts_follow_the_file_that_the_coordinator_was_started_with(tmp_path: Path) -> None:
    """What that file leaves out they take from config.json."""
    home, named = Home(tmp_path), tmp_path / "named.json"
    home.config_path.write_text('{"network": {"prefer_local": false}, "federation": {"trusted_domains": ["a.b.c"]}}')
    named.write_text('{"federation": {"trusted_domains": ["bob.b.c"]}}')
    coordinator = Home(tmp_path, named)
    coordinator.note_config_file()
    assert (home.trusted_domains(), home.path_rules().prefer_local) == (("bob.b.c",), False)
    assert coordinator.path_rules().prefer_local
    home.note_config_file()  # a start without --config
    assert home.trusted_domains() == ("a.b.c",)


@pytest.mark.parametrize("unset", ["null", "[]"])
def test_an_empty_key_in_the_coordinators_file_does_not_widen_trust(tmp_path: Path, unset: str) -> None:
    home, named = Home(tmp_path), tmp_path / "named.json"
    home.config_path.write_text('{"federation": {"trusted_domains": ["a.b.c"]}}')
    named.write_text('{"federation": {"trusted_domains": UNSET}}'.replace("UNSET", unset))
    Home(tmp_path, named).note_config_file()
    assert home.trusted_domains() == ("a.b.c",)
    named.unlink()
    assert home.trusted_domains() == ("a.b.c",)


def test_a_process_with_its_own_file_ignores_the_noted_one(tmp_path: Path) -> None:
    """A full disk keeps the note of the start before."""
    earlier = Home(tmp_path, tmp_path / "earlier.json")
    earlier.config_path.write_text('{"federation": {"trusted_domains": ["a.b.c"]}}')
    earlier.note_config_file()
    assert Home(tmp_path, tmp_path / "named.json").trusted_domains() == ()


def test_a_missing_home_may_be_on_a_disk_that_is_not_mounted(tmp_path: Path) -> None:
    with pytest.raises(Misconfigured, match="mount its disk"):
        HomeFolder(tmp_path / "usb" / "home").check()


def test_an_unreadable_note_of_the_coordinators_address_fails_no_reader(tmp_path: Path) -> None:
    """A mount asks for it during reads, also while it has no free descriptor."""
    home = Home(tmp_path)
    home.listening_file.mkdir()
    assert home.listening() == []


def test_an_ended_mounts_record_on_a_read_only_disk_is_skipped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    home = HomeFolder(tmp_path)
    home.mounts.mkdir()
    (home.mounts / "17.json").write_text(json.dumps({"pid": os.getpid(), "started": 0, "directory": "/gone"}))
    monkeypatch.setattr(Path, "unlink", Mock(side_effect=OSError(errno.EROFS, "Read-only file system")))
    assert home.read_mounts() == []


async def test_a_corrupt_note_of_the_disk_is_named(tmp_path: Path) -> None:
    (tmp_path / "node-01.disk").write_bytes(b"\xff" * 33)
    with pytest.raises(Misconfigured) as refused:
        await _open_disk(HomeFolder(tmp_path), NodeSettings("node-01", "", "", tmp_path / "disk", storage_bytes=1), KEY)
    assert "node-01.disk" in refused.value.hint


def test_deleting_the_lock_file_lets_no_second_process_in(tmp_path: Path) -> None:
    home = HomeFolder(tmp_path)
    with home.locked():
        home.lock.unlink()
        with pytest.raises(Conflict, match="another process"), home.locked(0.0):
            pass
    with home.locked(0.0):
        assert home.lock.exists()
