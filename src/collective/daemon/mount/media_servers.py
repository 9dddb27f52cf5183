"""Tells media servers which folders changed, since the kernel reports changes of other homes to no program.

Changes are gathered until there are none for five seconds, a minute at most. By then the mount shows them. A server
that does not answer is notified later.
"""

import asyncio
import json
import os
import re
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path, PurePosixPath
from urllib.parse import parse_qsl, urlencode, urlsplit

from collective.catalog import Reader
from collective.catalog.queries.changed_folders import ChangedFolders
from collective.core.clock import Clock
from collective.core.disk_threads import DiskThreads
from collective.core.errors import CollectiveError, Refused
from collective.core.mount_table import real_directory
from collective.core.observe import Observer
from collective.core.tasks import is_set_within
from collective.mount import MountSettings
from collective.mount.merged.origins import MergedPath, Origins
lazy from collective.daemon.config_notify import MediaServerConfig  # 10 MB that a mount without media servers saves
lazy from collective.daemon.web_requests import call_web, read_secret

type Servers = Sequence[MediaServerConfig]  # an alias: `dataclass` would evaluate the annotation, and so load it

QUIET_SECONDS = 5.0
MOST_SECONDS = 60.0
AGAIN_SECONDS = 60.0
TOKEN_KEYS = ("x-plex-token", "api_key", "apikey")
MOST_FOLDERS = 200  # more are replaced by their common ancestor
NO_TEXT = re.compile("[\ud800-\udfff]")  # what `os.fsdecode` makes of bytes that are not UTF-8


@dataclass
class MediaServers:
    """Those of one mount. `open_reader`: the library's names, for a thread of its own."""

    servers: Servers
    settings: MountSettings
    open_reader: Callable[[], Reader]
    observer: Observer
    clock: Clock
    failures: dict[tuple[str, str], str] = field(default_factory=dict)  # by type and URL; written on the thread
    _changed: asyncio.Event = field(default_factory=asyncio.Event)
    _tops: set[int] = field(default_factory=set)  # the folders that the top of a merged mount united at the last look

    def __post_init__(self) -> None:
        if self.servers:
            _ = call_web  # loaded now: before the first change, an upgrade may replace the program's files

    def changed(self) -> None:
        """The library did."""
        self._changed.set()

    async def run(self) -> None:
        """Ends by cancellation."""
        # The only thread that uses the reader. An unmount does not wait for it: a server that is off takes minutes.
        thread = DiskThreads(1)
        reader = await asyncio.wrap_future(thread.submit(self.open_reader))
        try:
            folders = ChangedFolders(reader)

            def look() -> set[str]:
                return set(self._shown(reader, folders))

            await asyncio.wrap_future(thread.submit(look))
            owed: list[set[str]] = [set() for _ in self.servers]
            while True:
                await self._gather(has_owed=any(owed))
                found = await asyncio.wrap_future(thread.submit(look))
                for number, server in enumerate(self.servers):
                    owed[number] |= found
                    if owed[number]:
                        telling = thread.submit(partial(self._tell, server, owed[number]))
                        owed[number] = await asyncio.wrap_future(telling)
        finally:
            thread.submit(reader.close)
            thread.close()

    async def _gather(self, *, has_owed: bool) -> None:
        """Return some time after a change, or when a server is to be asked again."""
        await is_set_within(self._changed, AGAIN_SECONDS if has_owed else None)
        with suppress(TimeoutError):
            async with asyncio.timeout(MOST_SECONDS):
                while self._changed.is_set():
                    self._changed.clear()
                    await asyncio.sleep(QUIET_SECONDS)

    def _shown(self, reader: Reader, folders: ChangedFolders) -> Iterable[str]:
        """The changed folders, as paths within the mount."""
        if paths := [MergedPath(*path) for path in self.settings.merged]:
            before = self._tops
            self._tops = {origin.ino for origin in Origins(reader, paths, self.clock).find() if not origin.names}
            if self._tops != before:
                yield ""
        for folder in folders.next():
            if not self.settings.merged:
                yield os.fsdecode(folder.shown_path).lstrip("/")
            for top, _ in self.settings.merged:
                if (folder.own_path + b"/").startswith(top.rstrip(b"/") + b"/"):
                    yield os.fsdecode(folder.own_path[len(top.rstrip(b"/")) :]).lstrip("/")

    def _name(self, server: MediaServerConfig) -> str:
        """With host and port where several are of one type. The rest of a URL may be secret."""
        if sum(other.type == server.type for other in self.servers) == 1:
            return server.type
        return f"{server.type} at {urlsplit(server.url).netloc.rpartition('@')[2]}"

    def _tell(self, server: MediaServerConfig, folders: set[str]) -> set[str]:
        """The notifications that the server has not received yet."""
        top = PurePosixPath(server.seen_as or self.settings.mountpoint)
        if len(folders) > MOST_FOLDERS:
            folders = {os.path.commonpath([f"/{folder}" for folder in folders])[1:]}
        paths = sorted({_as_text(str(top / folder)) for folder in folders})
        try:
            tell(server, paths, top)
        except CollectiveError as error:
            self.observer.warning("notify.failed", server=server.type, reason=error.message, hint=error.hint)
            reason = "; ".join(filter(None, [error.message, error.hint]))
            self.failures[server.type, server.url] = f"{self._name(server)} was not notified of new files: {reason}"
            return folders
        self.failures.pop((server.type, server.url), None)
        self.observer.info("notify.told", server=server.type, folders=len(paths))
        return set()


def reads_mount(server: MediaServerConfig, mountpoint: Path) -> bool:
    """Whether it is to hear of changes in this `real_directory`."""
    return not server.mount or real_directory(Path(server.mount)) == mountpoint


def _as_text(folder: str) -> str:
    """The folder, or the lowest above it whose path is UTF-8: servers refuse a message with any other, all of it."""
    text = NO_TEXT.split(folder, 1)[0]
    return folder if text == folder else text.rpartition("/")[0]


def tell(server: MediaServerConfig, folders: Sequence[str], top: PurePosixPath) -> None:
    """Have a server look at these folders of the mount `top`, all named as it sees them. Raises: CollectiveError."""
    address, _, query = server.url.partition("?")
    url, token = address.rstrip("/"), read_secret(server.token_file) if server.token_file else ""
    if server.type != "webhook":  # users copy such URLs from the server's own pages
        token = token or next((value for key, value in parse_qsl(query) if key.lower() in TOKEN_KEYS), "")
    match server.type:
        case "jellyfin":  # source: api.jellyfin.org, PostUpdatedMedia
            headers = {"Authorization": f'MediaBrowser Token="{token}"'}
            updates = [{"Path": folder, "UpdateType": "Modified"} for folder in folders]
            call_web(f"{url}/Library/Media/Updated", headers, {"Updates": updates}).check()
        case "plex":
            _tell_plex(url, {"X-Plex-Token": token, "Accept": "application/json"}, folders, top)
        case "webhook":
            call_web(server.url, {"Authorization": f"Bearer {token}"} if token else {}, {"folders": folders}).check()


def _tell_plex(url: str, headers: dict[str, str], folders: Sequence[str], top: PurePosixPath) -> None:
    """Each library has folders of its own, and takes paths below them. Source: support.plex.tv, "URL Commands"."""
    answer = call_web(f"{url}/library/sections", headers)
    answer.check()
    try:
        libraries = [
            (str(library["key"]), PurePosixPath(place["path"]))
            for library in json.loads(answer.body)["MediaContainer"].get("Directory", ())
            for place in library.get("Location", ())
        ]
    except (ValueError, KeyError, TypeError) as error:
        raise Refused("it does not answer as Plex does") from error
    if not any(top.is_relative_to(place) or place.is_relative_to(top) for _, place in libraries):
        hint = "if it sees the mount elsewhere, name that in `seen_as`; if it reads another mount, in `mount`"
        raise Refused(f"it has no library in {top}", hint)
    for folder in map(PurePosixPath, folders):
        for key, place in libraries:
            if folder.is_relative_to(place) or place.is_relative_to(folder):
                path = urlencode({"path": str(max(folder, place, key=lambda one: len(one.parts)))})
                call_web(f"{url}/library/sections/{key}/refresh?{path}", headers).check()
