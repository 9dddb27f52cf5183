"""Lets commands wait for this home's mounts."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from collective.cli.calls import ask_mounts
from collective.cli.printing import note
from collective.core.errors import CollectiveError, Unreachable
from collective.daemon.commands.control import open_control
from collective.daemon.commands.many_files import portions
from collective.daemon.coordinator_calls import CoordinatorCalls
from collective.daemon.home_folder import HomeFolder
from collective.daemon.runtime import run
from collective.daemon.unsent_changes import read_waiting
from collective.mount.journal.directory import scan_journals
from collective.wire import control_pb2

UNSENT_HINT = "`collective pending` lists them with the remedy; until then copy from the mount itself"


def flush_mounts(
    home: HomeFolder,
    path: bytes,
    owner: str,
    *,
    awaits_uploads: bool = True,
    names_only: bool = False,
    no_writers: bool = False,
) -> str:
    """Wait until the library has what programs saved at and below a path through this home's mounts. Returns why some
    of it is missing, else ""; prints a note if that is unknown. Without `awaits_uploads` it gives up when uploads
    stall. With `no_writers` a file that is open for writing is a reason too."""
    request = control_pb2.FlushMountsRequest(
        paths=[path],
        owner=owner,
        recursive=True,
        awaits_uploads=awaits_uploads,
        awaits_backlog=True,
        names_only=names_only,
        no_writers=no_writers,
    )

    async def ask() -> str:
        async with open_control(home, need_running=True) as control:
            return await ask_mounts(control, request)

    with _noting_unsent(home):
        if _may_have_unsent(home) or no_writers:
            return run(ask())
    return ""


async def flush_before_put(home: HomeFolder, owner: str, control: CoordinatorCalls, paths: Iterable[bytes]) -> None:
    """Wait for uploads at exactly these paths. What cannot be sent does not stop a put, which may replace a damaged
    file."""
    with _noting_unsent(home):
        if not control.running:
            raise Unreachable("no coordinator is running")
        for some in portions(paths if _may_have_unsent(home) else (), len):
            request = control_pb2.FlushMountsRequest(paths=some, owner=owner, open_files=True, awaits_uploads=True)
            if await ask_mounts(control, request):
                return


def _may_have_unsent(home: HomeFolder) -> bool:
    """Prints a note about a journal that fails: after a while the coordinator stops waiting for it."""
    if home.client_name:
        return True
    unfinished, unreadable = scan_journals(home.mounts)
    for path, error in unreadable.items():
        if not isinstance(error, PermissionError):  # another user's, which the coordinator can read
            note(f"{path} cannot be read ({error.strerror}): this command may not see a mount's unsent changes")
    return bool(unfinished or unreadable)


@contextmanager
def _noting_unsent(home: HomeFolder) -> Iterator[None]:
    try:
        yield
    except CollectiveError as error:  # no coordinator, or an older one
        if home.client_name and isinstance(error, Unreachable):  # the next call would take as long to fail
            raise
        if read_waiting(home.mounts):
            note("this command does not see a mount's unsent changes; `collective pending` lists them")
