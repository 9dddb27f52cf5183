"""Lets commands wait for this home's mounts."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from collective.cli.calls import LARGE_CHANGE_SECONDS
from collective.cli.printing import note
from collective.core.errors import CollectiveError, Unreachable
from collective.daemon.commands.control import open_control
from collective.daemon.home_folder import HomeFolder
from collective.daemon.runtime import run
from collective.daemon.unsent_changes import read_unsent
from collective.mount.journal.directory import unfinished_journals
from collective.wire import control_pb2

NOTABLE_WAIT_SECONDS = 2.0
UNSENT_HINT = "`collective pending` lists them with the remedy; until then copy from the mount itself"


def flush_mounts(home: HomeFolder, path: bytes, owner: str, *, awaits_uploads: bool = True) -> str:
    """Wait until the library has what programs saved at and below a path through this home's mounts. Returns why it
    lacks some of that, else ""; prints a note where that is not known. Unless it `awaits_uploads`, these get only
    a few seconds."""
    return flush_paths(home, [path], owner, awaits_uploads=awaits_uploads)


def flush_paths(home: HomeFolder, paths: Sequence[bytes], owner: str, *, awaits_uploads: bool = True) -> str:
    """As `flush_mounts`, for several paths in one call."""
    request = control_pb2.FlushMountsRequest(paths=paths, owner=owner, recursive=True, awaits_uploads=awaits_uploads)

    async def ask() -> str:
        async with open_control(home, need_running=True) as control:
            asyncio.get_running_loop().call_later(NOTABLE_WAIT_SECONDS, note, "waiting for a mount to send its changes")
            try:
                return (await control.call(request, control_pb2.FlushMountsReply, LARGE_CHANGE_SECONDS)).unsent_reason
            except Unreachable as error:
                return error.message

    try:
        return run(ask()) if home.client_name or unfinished_journals(home.mounts) else ""
    except CollectiveError:  # no coordinator, or an older one
        if read_unsent(home.mounts):
            note("this command does not see a mount's unsent changes; `collective pending` lists them")
        return ""
