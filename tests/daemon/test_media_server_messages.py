"""What media servers are told, without a mount."""

import asyncio
import os
import socket
import threading
from pathlib import Path, PurePosixPath
from types import SimpleNamespace

import pytest

from collective.catalog.queries.changed_folders import ChangedFolder
from collective.core.errors import Misconfigured, Refused
from collective.core.observe import SILENT
from collective.daemon.config_notify import MediaServerConfig
from collective.daemon.mount import media_servers
from collective.daemon.runtime import SystemClock
from collective.mount import MountSettings


def test_a_folder_without_a_readable_name_keeps_no_other_from_being_told(monkeypatch: pytest.MonkeyPatch) -> None:
    """Old names are often Latin-1, which neither JSON nor an address can hold."""
    told: list[str] = []
    monkeypatch.setattr(media_servers, "tell", lambda server, folders, top: told.extend(folders))
    server = MediaServerConfig(type="jellyfin", url="http://127.0.0.1:8096", seen_as="/data")
    servers = media_servers.MediaServers([server], MountSettings(Path("/library")), lambda: None, SILENT, SystemClock())  # type: ignore[arg-type,return-value]
    folders = {"films/One", os.fsdecode(b"films/Am\xe9lie/extras"), os.fsdecode(b"films/\xc9t\xe9")}
    assert servers._tell(server, folders) == set()
    assert told == ["/data/films", "/data/films/One"]
    assert [one.encode() for one in told]


async def test_a_silent_server_does_not_keep_a_mount_from_ending(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its process ends when no thread is left but those that nobody waits for."""
    changed = iter([[], [ChangedFolder(b"/media/films", b"/media/films")]])
    monkeypatch.setattr(media_servers, "ChangedFolders", lambda reader: SimpleNamespace(next=lambda: next(changed)))
    monkeypatch.setattr(media_servers, "QUIET_SECONDS", 0.0)
    before = set(threading.enumerate())
    with socket.create_server(("127.0.0.1", 0)) as jellyfin:
        url = f"http://127.0.0.1:{jellyfin.getsockname()[1]}"
        server = MediaServerConfig(type="webhook", url=url)
        reader = SimpleNamespace(close=lambda: None)
        servers = media_servers.MediaServers(
            [server], MountSettings(Path("/library")), lambda: reader, SILENT, SystemClock()
        )  # type: ignore[arg-type,return-value]
        running = asyncio.create_task(servers.run())
        servers.changed()
        asked, _ = await asyncio.to_thread(jellyfin.accept)
        await asyncio.get_running_loop().shutdown_default_executor()
        running.cancel()
        await asyncio.wait([running])
        async with asyncio.timeout(5):
            while any(not thread.daemon for thread in set(threading.enumerate()) - before):
                await asyncio.sleep(0.01)
        asked.close()


def test_a_plex_without_a_library_in_the_mount_is_not_told_in_silence(monkeypatch: pytest.MonkeyPatch) -> None:
    body = '{"MediaContainer": {"Directory": [{"key": "1", "Location": [{"path": "/data/films"}]}]}}'
    monkeypatch.setattr(media_servers, "call_web", lambda url, headers: SimpleNamespace(check=str, body=body))
    server = MediaServerConfig(type="plex", url="http://127.0.0.1:32400")
    media_servers.tell(server, ["/data/backups"], PurePosixPath("/data"))
    with pytest.raises(Refused, match="no library in /library"):
        media_servers.tell(server, ["/library/films"], PurePosixPath("/library"))


def test_a_token_that_cannot_be_sent_is_not_shown(tmp_path: Path) -> None:
    """Whoever saved two lines finds the reason in the log, and nobody else the token."""
    (tmp_path / "token").write_text("SECRET\nof Jellyfin\n")
    with socket.create_server(("127.0.0.1", 0)) as jellyfin:
        url = f"http://127.0.0.1:{jellyfin.getsockname()[1]}"
        server = MediaServerConfig(type="jellyfin", url=url, token_file=str(tmp_path / "token"))
        with pytest.raises(Misconfigured, match="in one line") as raised:
            media_servers.tell(server, ["/films"], PurePosixPath("/"))
    assert "SECRET" not in str(raised.value)
    assert raised.value.__suppress_context__


@pytest.mark.parametrize(
    ("named", "is_told"), [("library", True), ("library/", True), ("link", True), ("other", False)]
)
def test_a_server_hears_of_its_mount_however_that_is_written(tmp_path: Path, named: str, is_told: bool) -> None:
    (tmp_path / "link").symlink_to("library")
    server = MediaServerConfig(type="plex", url="http://127.0.0.1:32400", mount=f"{tmp_path}/{named}")
    assert media_servers.reads_mount(server, tmp_path.resolve() / "library") is is_told
