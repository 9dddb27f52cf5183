"""`cp | mv`, within one DataStore."""

import posixpath
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress

import click

from collective.cli.arguments import current_folder, shown_name
from collective.cli.calls import ask_mounts, commit, places_of
from collective.cli.mount_flush import UNSENT_HINT, flush_mounts
from collective.cli.printing import note
from collective.core.address import quoted_address
from collective.core.errors import NotFound, Refused, Unreachable
from collective.core.printable import quote
from collective.daemon.commands.control import open_control
from collective.daemon.home_folder import HomeFolder
from collective.daemon.runtime import run
from collective.wire import control_pb2


@click.command()
@click.argument("sources", nargs=-1, metavar="SOURCE...")
@click.argument("destination")
def mv(sources: tuple[str, ...], destination: str) -> None:
    """Rename SOURCE to DESTINATION within one DataStore, or move several into the folder DESTINATION."""
    home = current_folder()

    def move(source: str, source_path: bytes, destination_path: bytes, owner: str) -> None:
        commit(home, move_path=control_pb2.MovePath(source=source_path, destination=destination_path, owner=owner))

    _for_each_source(home, sources, destination, "fetch it and put it there, then remove the source", move)


@click.command()
@click.argument("sources", nargs=-1, metavar="SOURCE...")
@click.argument("destination")
@click.option("-r", "recursive", is_flag=True, help="Copy folders with everything in them.")
@click.option(
    "--resume", is_flag=True, help="Complete an interrupted copy, which DESTINATION names: copy only what it lacks."
)
def cp(sources: tuple[str, ...], destination: str, recursive: bool, resume: bool) -> None:
    """Copy SOURCE to DESTINATION within one DataStore, or several into the folder DESTINATION. A copy shares the stored
    data: it takes no time and no space."""
    if resume and len(sources) > 1:
        raise click.UsageError("--resume takes one SOURCE")
    home = current_folder()
    home.check()

    def copy(source: str, source_path: bytes, destination_path: bytes, owner: str) -> None:
        if reason := flush_mounts(home, source_path, owner):
            raise Unreachable(f"nothing was copied of {source}: a mount cannot send its changes: {reason}", UNSENT_HINT)
        change = control_pb2.CopyPath(source=source_path, destination=destination_path, owner=owner, resume=resume)
        change.recursive = recursive and not resume
        target = destination_path.rstrip(b"/")
        if change.recursive and run(_is_folder(home, target, owner)):
            target += b"/" + source_path.rpartition(b"/")[2]
        try:
            commit(home, is_large=recursive or resume, catch_up=resume, copy_path=change)
        except KeyboardInterrupt, Unreachable:
            if recursive or resume:  # the same command again would copy into the folder that this one has made
                words = f"{quote(source)} {quoted_address(target, owner)}"
                note(f"a part may be copied. To copy the rest: {home.command_line} cp --resume {words}")
            raise

    _for_each_source(home, sources, destination, "fetch it and put it there", copy)


def _for_each_source(
    home: HomeFolder,
    sources: Sequence[str],
    destination: str,
    remedy: str,
    change: Callable[[str, bytes, bytes, str], None],
) -> None:
    """Change the sources in order, up to the first error. `change` takes a source as typed, and what `places_of`
    returns. Raises: NotFound, Refused, before any change, if one source would replace another."""
    if not sources:  # click has taken the only argument for the destination
        raise click.UsageError("Missing argument 'DESTINATION'.")
    several = len(sources) > 1
    folder = destination.rstrip("/") + "/" if several else destination  # so it cannot become a file's name meanwhile
    places = {source: places_of(home, source, folder, remedy) for source in sources}
    if several:
        [(name, count)] = Counter(posixpath.basename(path) for path, _, _ in places.values()).most_common(1)
        if count > 1:
            raise Refused(f"{count} sources have the name {shown_name(name)}", "give them different destinations")
        for target, owner in {(target.rstrip(b"/") or b"/", owner) for _, target, owner in places.values()}:
            if not run(_is_folder(home, target, owner)):
                hint = "several sources go into a folder: make it with collective mkdir"
                raise NotFound(f"there is no folder {shown_name(target, owner)}", hint)
    for done, (source, place) in enumerate(places.items()):
        try:
            change(source, *place)
        except BaseException:
            if several:
                note(f"stopped at {source}; {done} of {len(places)} sources are done")
            raise


async def _is_folder(home: HomeFolder, path: bytes, owner: str) -> bool:
    """Also one that a mount has just made."""
    async with open_control(home) as control:
        if control.running:
            with suppress(Refused):  # an older coordinator
                await ask_mounts(control, control_pb2.FlushMountsRequest(paths=[path], owner=owner))
        with suppress(NotFound, Refused):
            pages = control.stream(control_pb2.ListFilesRequest(path=path, owner=owner), control_pb2.ListFilesReply)
            return (page := await anext(pages, None)) is None or page.files[0].path != path
    return False
