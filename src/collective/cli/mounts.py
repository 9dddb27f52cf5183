"""`mount` and `umount`; and journal recovery (`heir`), which the coordinator starts after a mount has died."""

import os
from pathlib import Path

import click

from collective.cli.arguments import NamedPath, current_folder, current_home, typed_options, unsent_lines
from collective.cli.calls import place_of
from collective.cli.printing import note, say, say_lines
from collective.core.mount_table import find_mount, real_directory
from collective.core.printable import quote
from collective.core.processes import maps_one_user
from collective.core.sizes import parse_size
from collective.daemon.mount.mounting import bind_mounts, mount_in_background, unmount
from collective.daemon.runtime import SystemClock, die_with_parent, logging_failure, run
from collective.mount import MountSettings
from collective.mount.journal.directory import check_journal_disk, unreadable_notes
lazy from collective.daemon.mount.journal_upload import recover_journals
lazy from collective.daemon.mount.process import run_mounter  # all that reads and writes the library

MEMORY_CACHE, DISK_CACHE = "128MiB", "50GiB"


def _permission_bits(context: click.Context, parameter: click.Parameter, value: str | None) -> int | None:
    """Permission bits as people write them, in octal."""
    if value is None:
        return None
    try:
        bits = int(value, 8)
    except ValueError:
        raise click.BadParameter(f"{value!r} is not an octal number, such as 022") from None
    if not 0 <= bits <= 0o777:
        raise click.BadParameter(f"{value!r} is not between 0 and 777")
    return bits


@click.command()
@click.argument("directory", type=NamedPath(path_type=Path, readable=False))
@click.option("--foreground", is_flag=True, help="Do not return before it is unmounted (for service managers).")
@click.option("--read-only", is_flag=True, help="Refuse all changes.")
@click.option(
    "--merged",
    multiple=True,
    metavar="PATH",
    help="Show, as one read-only folder, what all homes have at PATH, such as /media. May be repeated.",
)
@click.option("--allow-other", is_flag=True, help="Let other users of this machine see it, such as Plex and Jellyfin.")
@click.option(
    "--cache-dir",
    type=NamedPath(path_type=Path, file_okay=False),
    metavar="DIR",
    help="Keep what is read of other homes' files on this disk: it starts at once, and plays while they are away.",
)
@click.option(
    "--vfs-cache-max-size",
    metavar="SIZE",
    help="How much that may take (default: 50GiB); without --cache-dir the same as --memory-cache-size.",
)
@click.option("--memory-cache-size", metavar="SIZE", help="Memory for cached file contents (default: 128MiB).")
@click.option(
    "--vfs-read-ahead",
    default="32MiB",
    metavar="SIZE",
    help="How far to fetch ahead of a reader, at most.",
    show_default=True,
)
@click.option(
    "--vfs-write-buffer",
    default="4GiB",
    metavar="SIZE",
    help="Disk space for what was written and is not uploaded yet.",
    show_default=True,
)
@click.option(
    "--uid",
    type=click.IntRange(0),
    help="Show this user as the owner of everything (default: an ordinary user who mounts).",
)
@click.option(
    "--gid",
    type=click.IntRange(0),
    help="Show this group on everything (default: that of an ordinary user who mounts).",
)
@click.option(
    "--umask",
    metavar="BITS",
    callback=_permission_bits,
    help="Permission bits to hide from all files, in octal: 022 for no writing by others.",
)
@click.option(
    "--file-perms",
    metavar="BITS",
    callback=_permission_bits,
    help="Show all files with these permissions, in octal, instead of the stored ones: 644 lets all users read.",
)
@click.option(
    "--dir-perms",
    metavar="BITS",
    callback=_permission_bits,
    help="Show all folders with these permissions, in octal, instead of the stored ones: 755 lets all users enter.",
)
@click.option("--ready-descriptor", type=int, default=-1, hidden=True)
def mount(
    directory: Path,
    foreground: bool,
    read_only: bool,
    merged: tuple[str, ...],
    allow_other: bool,
    cache_dir: Path | None,
    vfs_cache_max_size: str | None,
    memory_cache_size: str | None,
    vfs_read_ahead: str,
    vfs_write_buffer: str,
    uid: int | None,
    gid: int | None,
    umask: int | None,
    file_perms: int | None,
    dir_perms: int | None,
    ready_descriptor: int,
) -> None:
    """Show the library as the folder DIRECTORY, and return when it can be used."""
    folder = current_folder()
    # The kernel would refuse writes: to an ordinary user in root's DataStores, and in a namespace to unmapped owners.
    if os.geteuid() or maps_one_user():
        uid = os.geteuid() if uid is None else uid
        gid = os.getegid() if gid is None else gid
    in_memory = memory_cache_size or (None if cache_dir else vfs_cache_max_size) or MEMORY_CACHE
    settings = MountSettings(
        mountpoint=real_directory(directory),
        allow_other=allow_other,
        cache_size_bytes=parse_size(in_memory),
        cache_folder=cache_dir.absolute() if cache_dir else None,
        disk_cache_bytes=parse_size(vfs_cache_max_size or DISK_CACHE),
        read_ahead_bytes=parse_size(vfs_read_ahead),
        read_only=read_only or bool(merged),
        journal_bytes=parse_size(vfs_write_buffer),
        uid=uid,
        gid=gid,
        umask=umask,
        file_perms=file_perms,
        dir_perms=dir_perms,
        merged=tuple(place_of(folder, address) for address in merged),
    )
    if foreground:
        home = current_home()
        with logging_failure(home.path, "mount"):
            run(run_mounter(home, settings, SystemClock(), ready_descriptor))
    else:
        bits = {"umask": umask, "file_perms": file_perms, "dir_perms": dir_perms}
        in_octal = {name: f"{value or 0:o}" for name, value in bits.items()}
        options = typed_options(directory=None, cache_dir=settings.cache_folder, **in_octal)
        if warning := mount_in_background(folder, settings, options):
            say(f"warning: {warning}", err=True)
        where = directory.absolute()
        say(f"The library is at {where}. Unmount it with: collective umount {quote(str(where))}")
        if not allow_other:
            say("Only this user can enter it. For others, such as Plex and Jellyfin, mount with --allow-other.")


@click.command("heir", hidden=True)
@click.option("--parent", type=int, required=True)
def recover_orphaned(parent: int) -> None:
    """Send what mounts that died left in their journals, then end."""
    die_with_parent(parent)
    run(recover_journals(current_home(), SystemClock()))


@click.command()
@click.argument("directory", type=NamedPath(path_type=Path, readable=False))
@click.option(
    "--lazy",
    is_flag=True,
    help="Unmount even while programs use it; they can go on with the files that they have open.",
)
def umount(directory: Path, lazy: bool) -> None:
    """Unmount the library from DIRECTORY. What was written to it and is not sent yet is sent afterwards."""
    others = bind_mounts(current_folder(), directory)
    unsent = unmount(current_folder(), directory, lazy=lazy)
    say(f"{directory} is unmounted.")
    for other in filter(find_mount, others):  # one that propagation made has gone too
        outcome = "keeps its process running" if lazy else "gives errors now"
        note(f"{other} is a bind mount of it, and {outcome}; take it away: umount {quote(str(other))}")
    for journal in unsent:
        say("Not in the library yet, kept in this home until it is:", err=True)
        say_lines(unsent_lines(journal), err=True)
    say_lines(unreadable_notes(mounts := current_folder().mounts), err=True)
    check_journal_disk(mounts)
